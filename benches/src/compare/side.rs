//! One of the two stores of a comparison, and how a load runs on it.
//!
//! A program gets a new cluster for each run. Runs are then independent, as the statistics assume, and a server that
//! has written more in one load does not carry more data into the next. An existing cluster is always treated as one
//! in use: the keys have a prefix and are deleted after each run, and nothing is compacted.

use std::{
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;

use super::{
    capacity::{ControlPlane, Search},
    incidents::{self, Incident, IncidentSettings, Run},
    plan::{self, Case, Preset, Settings},
    servers::{Program, Servers, wait_for_rest},
    upkeep,
};
use crate::{
    cli::{Command, CommonArgs, Target},
    interrupt,
    report::Report,
    store::{self, ClusterSize, Scope, Store},
};

/// How long the work that the data of an incident causes may delay that incident.
const INCIDENT_REST_MAX: Duration = Duration::from_secs(20);
/// The same for the work that the start of a cluster causes.
const START_REST_MAX: Duration = Duration::from_secs(2);

/// A store that is compared.
#[allow(clippy::large_enum_variant, reason = "a comparison has two")]
pub enum Side {
    Started { program: Program, members: u32, directory: PathBuf, snapshot_directory: PathBuf },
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

    /// Its members, if it tells them. Fails if an existing cluster has more voters than processes were named.
    pub fn size(&self) -> Result<Option<ClusterSize>> {
        match self {
            Self::Started { members, .. } => Ok(Some(ClusterSize { voters: *members as usize, learners: 0 })),
            Self::Existing { target, pids, .. } => {
                let size = ClusterSize::of(target);
                if let Some(size) = size.filter(|size| (1..size.voters).contains(&pids.len())) {
                    let endpoints = target.config.endpoints.join(",");
                    bail!("--pid and --to-pid need the process of every member, and {endpoints} has {size}");
                }
                Ok(size)
            }
        }
    }

    /// What remains if the comparison is killed.
    pub fn footprint(&self) -> String {
        match self {
            Self::Started { directory, .. } => format!("The data is in {}.", directory.display()),
            Self::Existing { prefix, .. } => format!("The keys are under {prefix}."),
        }
    }

    /// Runs one load, and cleans up.
    pub fn measure(&self, case: &Case, settings: &Settings) -> Result<Report> {
        let run = |cluster: &Cluster| {
            if let Some(line) = &case.prepare {
                cluster.prepare(line, Duration::from_secs_f64(settings.seconds))?;
            }
            match settings.preset {
                Preset::Steady => cluster.play(settings.nodes, settings.seconds, true),
                _ => cluster.run(&case.command),
            }
        };
        let Self::Started { program, members, directory, snapshot_directory } = self else {
            return self.with_cluster(bytes_max(case)?, run);
        };
        let is_writing = parse(&case.command)?.growth().is_some();
        with_servers(program, *members, directory, |servers| {
            let mut report = run(&Cluster::of(servers, snapshot_directory)?)?;
            // Daymark keeps tens of megabytes in memory until a flush, which is a cost of the writes as well. After
            // reads, a stop would only flush the keys that were prepared.
            if is_writing {
                for (cost, stop) in report.cost.servers.iter_mut().zip(servers.stop_all()?) {
                    cost.add_stop(stop, report.succeeded);
                }
            }
            Ok(report)
        })
    }

    /// See [`Search::run`].
    pub fn find_capacity(&self, settings: &Settings, first_nodes: Option<u32>, search: &mut Search) -> Result<()> {
        search.run(settings, first_nodes, |trial| self.with_cluster(0, |cluster| trial(cluster)))
    }

    /// Ages a new cluster with `nodes`, and then adds the report of each round of their control plane to `reports`.
    pub fn play_rounds(&self, settings: &Settings, nodes: u32, reports: &mut Vec<Report>) -> Result<()> {
        self.with_cluster(0, |cluster| {
            cluster.grow(0, nodes)?;
            for round in 1..=settings.rounds {
                super::say(&format!("round {round} of {}", settings.rounds));
                reports.push(cluster.play(nodes, settings.seconds, true)?);
            }
            Ok(())
        })
    }

    /// Carries out one incident on a new cluster, so that none inherits the damage of another.
    pub fn undergo(&self, case: &Case, settings: &IncidentSettings) -> Result<Run> {
        let Self::Started { program, members, directory, snapshot_directory } = self else {
            bail!("incidents do not run on existing clusters");
        };
        let incident = Incident::named(case.name);
        let program = Program { equipment: incident.equipment(), ..program.clone() };
        with_servers(&program, *members, directory, |servers| {
            match &case.prepare {
                Some(line) => Cluster::of(servers, snapshot_directory)?.prepare(line, INCIDENT_REST_MAX)?,
                None => wait_for_rest(&servers.pids(), START_REST_MAX),
            }
            incidents::perform(incident, settings, servers)
        })
    }

    fn with_cluster<T>(&self, bytes: u64, work: impl FnOnce(&Cluster) -> Result<T>) -> Result<T> {
        match self {
            Self::Started { program, members, directory, snapshot_directory } => {
                with_servers(program, *members, directory, |servers| work(&Cluster::of(servers, snapshot_directory)?))
            }
            Self::Existing { target, pids, prefix } => {
                let cluster = Cluster::survey(target.clone(), pids.clone(), prefix)?;
                let endpoints = target.config.endpoints.join(",");
                // This fails before anything is written if the cluster does not answer, or refuses this user.
                let usable = store::check_one_cluster(&cluster.args).and_then(|()| store::clean_up(&cluster.args));
                usable.with_context(|| format!("cannot use {prefix} at {endpoints}"))?;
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
                    format!(
                        "keys may remain: remove them with `daymark del --prefix {prefix} --endpoints {endpoints}` and \
                         the flags for TLS, user and tenant. The leases expire by themselves"
                    )
                })?;
                outcome
            }
        }
    }
}

fn with_servers<T>(
    program: &Program,
    members: u32,
    directory: &Path,
    work: impl FnOnce(&mut Servers) -> Result<T>,
) -> Result<T> {
    let mut servers = Servers::start(program, members, directory)?;
    let outcome = work(&mut servers);
    servers.check_running().and(outcome).map_err(|error| servers.explain(error))
}

/// A cluster during one run.
struct Cluster {
    /// Its target, its processes and the scope.
    args: CommonArgs,
    store: Store,
    /// Where its snapshot goes, if the comparison has started it.
    snapshot_directory: Option<PathBuf>,
}

impl Cluster {
    fn of(servers: &Servers, snapshot_directory: &Path) -> Result<Self> {
        let cluster = Self::survey(Target { config: servers.config.clone(), ..Target::default() }, servers.pids(), "")?;
        Ok(Self { snapshot_directory: Some(snapshot_directory.to_owned()), ..cluster })
    }

    fn survey(target: Target, pid: Vec<u32>, prefix: &str) -> Result<Self> {
        let defaults = parse("put")?.common().clone();
        let scope = Scope { prefix: prefix.to_owned(), ..Scope::default() };
        let mut args = CommonArgs { target, pid, scope, ..defaults };
        let store = Store::survey(&args)?;
        // A lone client uses the first endpoint, and would be slower at a follower.
        args.target.config.endpoints.sort_by_key(|endpoint| Some(endpoint) != store.leader.as_ref());
        Ok(Self { args, store, snapshot_directory: None })
    }

    /// The same cluster with its current leader as the first endpoint.
    fn survey_again(&self) -> Result<Self> {
        Self::survey(self.args.target.clone(), self.args.pid.clone(), &self.args.scope.prefix)
    }

    fn run(&self, line: &str) -> Result<Report> {
        let mut command = parse(line)?;
        let common = command.common();
        let CommonArgs { target, pid, scope, .. } = self.args.clone();
        // The scope is settled, so the load has nothing to find out.
        *common = CommonArgs { target, pid, scope, disposable: true, ..common.clone() };
        let report = command.measure()?;
        if let Some(why) = report.stopped {
            bail!(why);
        }
        Ok(Report { product: self.store.product.clone(), ..report })
    }

    /// Runs a load that is not measured at the leader, and waits at most `rest_max` for the work that it has caused.
    fn prepare(&self, line: &str, rest_max: Duration) -> Result<()> {
        // A follower of etcd that falls behind refuses writes. Under a load at full speed, that is no limit of the store.
        let mut leader = self.survey_again()?;
        leader.args.target.config.endpoints.truncate(1);
        let report = leader.run(line)?;
        // At full speed, a few of the writes that age a store may time out.
        ensure!(report.failed * 100 < report.succeeded, "cannot write the data: {:?}", report.errors);
        wait_for_rest(&self.args.pid, rest_max);
        Ok(())
    }
}

impl ControlPlane for Cluster {
    fn grow(&self, before: u32, nodes: u32) -> Result<()> {
        // etcd's compactions fall behind at full speed, and would stall the beginning of the next run.
        self.prepare(&plan::ageing(before, nodes), Duration::from_millis(100) * (nodes - before))
    }

    fn play(&self, nodes: u32, seconds: f64, backs_up: bool) -> Result<Report> {
        // The leader may have changed. As the last endpoint it serves the lists, and a follower sends the snapshot.
        let mut cluster = self.survey_again()?;
        cluster.args.target.config.endpoints.reverse();
        let directory = self.snapshot_directory.as_deref().filter(|_| backs_up);
        let backup = directory.map(|directory| (Duration::from_secs_f64(seconds / 10.0), directory));
        upkeep::beside(&cluster.args, backup, || cluster.run(&plan::control_plane(nodes, seconds)))
    }
}
