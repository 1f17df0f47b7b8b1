//! One of the two stores of a comparison, and how a load runs on it.
//!
//! A program gets a new cluster for each run. Runs are then independent, as the statistics assume, and a server that
//! has written more in one load does not carry more data into the next. An existing cluster is always treated as one
//! in use: the keys have a prefix and are deleted after each run, and nothing is compacted.

use std::{path::PathBuf, thread, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use daymark_client::Config;

use super::{
    plan::{self, Case, Preset, Settings},
    say,
    servers::{Program, Servers, wait_for_rest},
};
use crate::{
    cli::{Command, CommonArgs, Target},
    interrupt,
    report::Report,
    store::{self, Scope, Store},
};

/// Where the search for the capacity begins, and how it goes on.
const FIRST_NODES: u32 = 500;
const NODES_STEP: f64 = 1.25;

/// A store that is compared.
#[allow(clippy::large_enum_variant, reason = "a comparison has two")]
pub enum Side {
    Started { program: Program, members: u32, directory: PathBuf },
    Existing { target: Target, pids: Vec<u32>, prefix: String },
}

/// A command line of `daymark bench`.
#[derive(Parser)]
#[command(no_binary_name = true)]
struct Line {
    #[command(subcommand)]
    command: Command,
}

/// Parses a load of the plan, in which quotes only mark a word that may be empty.
pub fn parse(line: &str) -> Result<Command> {
    Ok(Line::try_parse_from(line.split_whitespace().map(|word| word.trim_matches('\'')))?.command)
}

/// The most that one run of `case` adds to a store.
pub fn bytes_max(case: &Case) -> Result<u64> {
    let bytes = |line: &String| Ok(parse(line)?.growth().map_or(0, |growth| growth.bytes_max()));
    case.prepare.iter().chain([&case.command]).map(bytes).sum()
}

impl Side {
    /// What the keys of its loads begin with.
    pub fn prefix(&self) -> &str {
        match self {
            Self::Started { .. } => "",
            Self::Existing { prefix, .. } => prefix,
        }
    }

    /// Checks that the side works, and that an existing cluster has room for `bytes`. Returns what it says of itself.
    pub fn examine(&self, bytes: u64) -> Result<Store> {
        self.with_cluster(bytes, |cluster| Ok(cluster.store.clone()))
    }

    /// Runs one load, and cleans up.
    pub fn measure(&self, case: &Case, settings: &Settings) -> Result<Report> {
        let bytes = if matches!(self, Self::Existing { .. }) { bytes_max(case)? } else { 0 };
        self.with_cluster(bytes, |cluster| {
            if settings.preset == Preset::Capacity {
                return cluster.find_capacity(settings);
            }
            if let Some(line) = &case.prepare {
                cluster.prepare(line, settings)?;
            }
            cluster.run(&case.command)
        })
    }

    fn with_cluster<T>(&self, bytes: u64, work: impl FnOnce(&Cluster) -> Result<T>) -> Result<T> {
        match self {
            Self::Started { program, members, directory } => {
                let mut servers = Servers::start(program, *members, directory)?;
                let target = Target { config: Config::new(&servers.endpoints), ..Target::default() };
                let outcome = Cluster::survey(target, servers.pids(), "").and_then(|cluster| work(&cluster));
                servers.check_running()?;
                outcome
            }
            Self::Existing { target, pids, prefix } => {
                let cluster = Cluster::survey(target.clone(), pids.clone(), prefix)?;
                let endpoints = target.config.endpoints.join(",");
                // This fails before anything is written if the cluster does not answer, or refuses this user.
                store::clean_up(&cluster.args).with_context(|| format!("cannot use {prefix} at {endpoints}"))?;
                cluster.store.check_room(bytes).with_context(|| {
                    format!(
                        "the comparison is too large for {endpoints}, so lower --rounds or --seconds, or choose --loads"
                    )
                })?;
                let outcome = work(&cluster);
                if outcome.is_err() || interrupt::is_requested() {
                    // Writes that were abandoned may still be applied.
                    thread::sleep(interrupt::GRACE);
                }
                store::clean_up(&cluster.args).with_context(|| {
                    format!("keys may remain at {endpoints}: remove them with `daymark del --prefix {prefix}`")
                })?;
                outcome
            }
        }
    }
}

/// A cluster during one run.
struct Cluster {
    /// Its target, its processes and the scope.
    args: CommonArgs,
    store: Store,
}

impl Cluster {
    fn survey(target: Target, pid: Vec<u32>, prefix: &str) -> Result<Self> {
        let defaults = parse("put")?.common().context("a load has flags")?.clone();
        let scope = Scope { prefix: prefix.to_owned(), ..Scope::default() };
        let mut args = CommonArgs { target, pid, scope, ..defaults };
        let store = Store::survey(&args)?;
        // A lone client uses the first endpoint, and would be slower at a follower.
        args.target.config.endpoints.sort_by_key(|endpoint| Some(endpoint) != store.leader.as_ref());
        Ok(Self { args, store })
    }

    fn run(&self, line: &str) -> Result<Report> {
        let mut command = parse(line)?;
        let common = command.common().context("a load has flags")?;
        let CommonArgs { target, pid, scope, .. } = self.args.clone();
        // The scope is settled, so the load has nothing to find out.
        *common = CommonArgs { target, pid, scope, disposable: true, ..common.clone() };
        let report = command.measure()?;
        if let Some(why) = report.stopped {
            bail!(why);
        }
        Ok(Report { product: self.store.product.clone(), ..report })
    }

    fn prepare(&self, line: &str, settings: &Settings) -> Result<()> {
        let report = self.run(line)?;
        // At full speed, a few of the writes that age a store may time out.
        ensure!(report.failed * 100 < report.succeeded, "cannot write the data: {:?}", report.errors);
        wait_for_rest(&self.args.pid, Duration::from_secs_f64(settings.seconds));
        Ok(())
    }

    /// Returns the largest run that has passed, or else the first, which has failed.
    fn find_capacity(&self, settings: &Settings) -> Result<Report> {
        let probe = |before, nodes| {
            self.prepare(&plan::ageing(before, nodes), settings)?;
            let run = || {
                let report = self.run(&settings.control_plane(nodes))?;
                say(&format!("    {nodes} nodes: {}", report.verdict));
                anyhow::Ok(report)
            };
            run().and_then(|report| if report.verdict.passed { Ok(report) } else { run() })
        };
        let mut nodes = FIRST_NODES.min(settings.nodes);
        let mut carried = probe(0, nodes)?;
        while carried.verdict.passed && nodes < settings.nodes {
            let more = ((f64::from(nodes) * NODES_STEP).ceil() as u32).min(settings.nodes);
            match probe(nodes, more) {
                Ok(report) if report.verdict.passed => (nodes, carried) = (more, report),
                Ok(report) => return Ok(Report { generator_limited: report.generator_limited, ..carried }),
                Err(error) if interrupt::is_requested() => return Err(error),
                Err(error) => {
                    say(&format!("    {more} nodes: {error:#}"));
                    break;
                }
            }
        }
        Ok(carried)
    }
}
