//! `daymark bench compare` runs the same loads on two stores in turn, and reports how they differ. The first store is
//! the baseline, normally etcd, and the second is the candidate, normally Daymark.
//!
//! `plan` has the loads, `side` runs one of them on one store, `capacity` searches for a limit, `results` and `stats`
//! compare the runs, and `page` and `plots` make the HTML report. `incidents` causes faults under load, with
//! signals and with `disk`, `network` and `log_pipe`.

mod capacity;
mod disk;
mod incidents;
mod log_pipe;
mod machine;
mod network;
mod page;
mod plan;
mod plots;
mod results;
mod servers;
mod side;
mod stats;
mod upkeep;

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, value_parser};
use daymark_core::version;

use crate::{
    cli::{Target, seconds},
    interrupt,
    proc::{self, Usage},
    report::Report,
    store::{self, ClusterSize, Product},
};
use incidents::{Incident, IncidentSettings, Incidents, Run, Skipped};
use machine::Machine;
use plan::{Case, MIX_SECONDS, Pair, Preset, RESOURCE_SECONDS_MIN, Settings};
use results::{Contender, Results, number};
use servers::{Equipment, Program};
use side::Side;

const INTERRUPTED: &str = "the comparison was interrupted";

/// Flags of `bench compare`.
#[derive(Args, Clone, Debug)]
pub struct CompareArgs {
    /// Which loads run.
    #[arg(long, value_enum, default_value_t = Preset::Quick)]
    preset: Preset,
    /// Run only these loads of the preset `quick`: put, lone-put, update, get, list, watch, kubernetes, realistic.
    /// Or only these incidents: defrag, leader-disk-hang, leader-disk-stalls, own-disk-stalls, leader-kill,
    /// leader-freeze, own-disk-hang, rolling-restart, own-kill, leader-pauses, blocked-log, all-disks-hang,
    /// leader-slow-link, leader-mtu, follower-cut-off.
    #[arg(long, value_delimiter = ',')]
    loads: Vec<String>,
    /// How often each load runs on each side. Default: 6 for `quick`, 3 for `capacity`, 1 for `incidents` and with
    /// --alone, otherwise 4.
    #[arg(long, value_parser = value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// The length of a run. Default: 10 for `quick` and 30 for its Kubernetes mixes, or 3 on existing clusters; 300 for
    /// `steady`; 600 for `capacity`. For `incidents`, how long a hang, a freeze or another lasting fault goes on.
    /// Default: 8.
    #[arg(long, value_parser = seconds)]
    seconds: Option<Duration>,
    /// Nodes of the Kubernetes mixes. Default: 5000 for `quick`, 2000 for `steady`. For `capacity`, it replaces the
    /// search for the first size to try; give one number, or one for each side, as in 4000,16000.
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u32).range(1..=2_000_000))]
    nodes: Vec<u32>,
    /// Threads of the load generator in the loads at full speed. Default: a quarter of the cores, at most 8.
    #[arg(long, value_parser = value_parser!(u32).range(1..=64))]
    threads: Option<u32>,
    /// Requests per second during the incidents. Default: 80.
    #[arg(long, value_parser = value_parser!(u32).range(2..=10_000))]
    rate: Option<u32>,
    /// The data that the incident `defrag` compacts and defragments. Default: 400.
    #[arg(long, value_parser = value_parser!(u32).range(1..=16_000))]
    megabytes: Option<u32>,
    /// Where the results of all runs go.
    #[arg(long, value_name = "FILE", default_value = "daymark-compare.json")]
    json: PathBuf,
    /// Where the report goes.
    #[arg(long, value_name = "FILE", default_value = "daymark-compare.html")]
    html: PathBuf,
    #[command(flatten, next_help_heading = "Servers that the command starts")]
    started: StartedArgs,
    /// Process ids of the members at --endpoints, if they run on this machine. Adds CPU time and disk traffic.
    #[arg(long, value_delimiter = ',', requires = "to_pid", help_heading = "Existing clusters")]
    pid: Vec<u32>,
    /// The same for the members at --to.
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "pid", help_heading = "Existing clusters")]
    to_pid: Vec<u32>,
}

#[derive(Args, Clone, Debug, Default, PartialEq)]
struct StartedArgs {
    /// The program of the baseline. Default: `etcd` on PATH.
    #[arg(long, value_name = "PROGRAM")]
    etcd: Option<PathBuf>,
    /// The program of the candidate. Default: this one.
    #[arg(long, value_name = "PROGRAM")]
    daymark: Option<PathBuf>,
    /// A further flag for the baseline, as in --etcd-flag=--snapshot-count=10000. May be repeated.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    etcd_flag: Vec<String>,
    /// The same for the candidate.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    daymark_flag: Vec<String>,
    /// Members of each cluster. Default: 3 for `capacity` and `incidents`, otherwise 1.
    #[arg(long, value_parser = value_parser!(u32).range(1..=7))]
    members: Option<u32>,
    /// A directory on the disk that is to be measured. Default: $TMPDIR, or /var/tmp.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Where `steady` and `capacity` save their snapshot, for example on another volume. Default: --dir.
    #[arg(long, value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
    /// Run `steady` or `capacity` on the candidate alone, with exactly --nodes, and print the full report of each round.
    /// Writes --json, but no page.
    #[arg(long, conflicts_with_all = ["etcd", "etcd_flag", "html"])]
    alone: bool,
}

impl CompareArgs {
    fn settings(&self, has_clusters: bool) -> Result<Settings> {
        let (rounds, seconds, members, nodes) = match self.preset {
            // The history of longer runs would not fit into the default quota.
            Preset::Quick if has_clusters => (6, 3.0, 1, 5000),
            Preset::Quick => (6, RESOURCE_SECONDS_MIN, 1, 5000),
            Preset::Million => (4, 0.0, 1, 0),
            Preset::Steady => (4, 300.0, 1, 2000),
            Preset::Capacity => (3, 600.0, 3, 0),
            Preset::Incidents => (1, 8.0, 3, 0),
        };
        let is_incidents = self.preset == Preset::Incidents;
        ensure!(
            !is_incidents || !has_clusters,
            "the incidents kill members and freeze their disks, so they run only on servers that this command starts"
        );
        if has_clusters {
            ensure!(
                self.started == StartedArgs::default(),
                "--etcd, --daymark, their flags, --members, --dir, --snapshot-dir and --alone do not apply to existing clusters"
            );
            ensure!(
                matches!(self.preset, Preset::Quick | Preset::Million),
                "this preset compacts the store, so it does not run on existing clusters; on an empty one, run \
                 `daymark bench kubernetes`"
            );
        }
        ensure!(has_clusters || self.pid.is_empty(), "--pid is for existing clusters, which need --to");
        let is_fixed = self.preset == Preset::Million;
        let is_sized = self.seconds.is_some() || !self.nodes.is_empty();
        ensure!(!is_fixed || !is_sized, "this preset has no --seconds and no --nodes");
        let is_capacity = self.preset == Preset::Capacity;
        ensure!(self.nodes.len() <= 1 + usize::from(is_capacity), "--nodes takes one number, or two for the capacity");
        ensure!(self.seconds < Some(Duration::from_secs(86_400)), "--seconds must be less than a day");
        self.check_flags_of_presets()?;
        let rounds = if self.started.alone { 1 } else { rounds };
        let mix_seconds = if self.preset == Preset::Quick && !has_clusters { MIX_SECONDS } else { seconds };
        Ok(Settings {
            preset: self.preset,
            rounds: self.rounds.unwrap_or(rounds),
            seconds: self.seconds.map_or(seconds, |seconds| seconds.as_secs_f64()),
            mix_seconds: self.seconds.map_or(mix_seconds, |seconds| seconds.as_secs_f64()),
            members: (!has_clusters).then(|| self.started.members.unwrap_or(members)),
            nodes: self.nodes.first().copied().filter(|_| !is_capacity).unwrap_or(nodes),
            threads: self.threads.unwrap_or((machine::cores() as u32 / 4).clamp(1, 8)),
            sees_disks: self.pid.iter().chain(&self.to_pid).all(|pid| proc::shows_disk_traffic(*pid)),
        })
    }

    /// Refuses the flags that the preset would ignore.
    fn check_flags_of_presets(&self) -> Result<()> {
        let StartedArgs { members, snapshot_dir, alone, .. } = &self.started;
        if self.preset == Preset::Incidents {
            ensure!(self.nodes.is_empty() && self.threads.is_none(), "this preset has no --nodes and no --threads");
            ensure!(members.is_none_or(|members| members >= 3), "the incidents need at least three --members");
        } else {
            ensure!(self.rate.is_none() && self.megabytes.is_none(), "--rate and --megabytes need --preset incidents");
        }
        let is_aged = matches!(self.preset, Preset::Steady | Preset::Capacity);
        ensure!(
            is_aged || (snapshot_dir.is_none() && !alone),
            "--snapshot-dir and --alone need --preset steady or capacity"
        );
        ensure!(!alone || self.nodes.len() == 1, "--alone needs one number in --nodes");
        if let Some(directory) = snapshot_dir {
            let probe = directory.join(format!("daymark-compare-{}", std::process::id()));
            check_writable(&probe).context("--snapshot-dir needs a directory that you can write to")?;
        }
        Ok(())
    }

    fn directory(&self) -> PathBuf {
        // /tmp is often in memory, where a sync costs nothing.
        let of_variable = std::env::var_os("TMPDIR").filter(|name| !name.is_empty()).map(PathBuf::from);
        self.started.dir.clone().or(of_variable).unwrap_or("/var/tmp".into())
    }

    /// `name` distinguishes the keys and the files from those of other comparisons.
    fn sides(&self, clusters: Option<[Target; 2]>, settings: &Settings, name: &str) -> Result<[Side; 2]> {
        if let Some([baseline, candidate]) = clusters {
            for (target, pids) in [(&baseline, &self.pid), (&candidate, &self.to_pid)] {
                Usage::of_each(pids)?;
                let is_complete = pids.is_empty() || pids.len() >= target.config.endpoints.len();
                ensure!(is_complete, "--pid and --to-pid need the process of every member");
            }
            let prefix = format!("{}{name}/", store::PREFIX);
            let side = |(target, pids)| Side::Existing { target, pids, prefix: prefix.clone() };
            return Ok([(baseline, self.pid.clone()), (candidate, self.to_pid.clone())].map(side));
        }
        let StartedArgs { etcd, daymark, etcd_flag, daymark_flag, .. } = self.started.clone();
        let daymark = daymark.map_or_else(std::env::current_exe, Ok).context("cannot find this program")?;
        let (members, directory) =
            (settings.members.unwrap_or(1), self.directory().join(format!("daymark-compare-{name}")));
        let has_tls = settings.preset == Preset::Capacity;
        let snapshot_directory = match &self.started.snapshot_dir {
            Some(parent) => parent.join(format!("daymark-compare-{name}-snapshot")),
            None => directory.join("snapshot"),
        };
        let side = |(path, flags)| Side::Started {
            program: Program { path, flags, has_tls, equipment: None },
            snapshot_directory: snapshot_directory.clone(),
            members,
            directory: directory.clone(),
        };
        Ok([(etcd.unwrap_or("etcd".into()), etcd_flag), (daymark, daymark_flag)].map(side))
    }

    fn incident_settings(&self, settings: &Settings) -> Option<IncidentSettings> {
        (self.preset == Preset::Incidents).then(|| IncidentSettings {
            rate: self.rate.unwrap_or(80),
            hang_seconds: settings.seconds,
            megabytes: self.megabytes.unwrap_or(400),
        })
    }

    /// Removes the incidents from `cases` whose equipment this machine or user cannot provide.
    fn skip_impossible_incidents(&self, cases: &mut Vec<Case>, side: &Side) -> Result<Vec<Skipped>> {
        let mut skipped = Vec::new();
        let Side::Started { directory, .. } = side else { return Ok(skipped) };
        for (equipment, subject) in [(Equipment::Disk, "disks"), (Equipment::Network, "links")] {
            let needs_it = |case: &Case| Incident::named(case.name).equipment() == Some(equipment);
            let Some(first) = cases.iter().find(|case| needs_it(case)) else { continue };
            let Err(error) = equipment.check(directory) else { continue };
            ensure!(self.loads.is_empty(), "{} cannot be carried out: {error:#}", first.name);
            say(&format!("The incidents of {subject} are skipped: {error:#}."));
            let impossible = cases.extract_if(.., |case| needs_it(case));
            skipped.extend(impossible.map(|case| Skipped { load: case.name, why: format!("{error:#}") }));
        }
        Ok(skipped)
    }

    fn cases(&self, settings: &Settings, prefix: &str) -> Result<Vec<Case>> {
        let mut cases = self.incident_settings(settings).map_or_else(|| settings.cases(prefix), |it| it.cases());
        let names: Vec<_> = cases.iter().map(|case| case.name).collect();
        if let Some(unknown) = self.loads.iter().find(|load| !names.contains(&load.as_str())) {
            bail!("this preset has no load {unknown:?}; choose from {}", names.join(", "));
        }
        cases.retain(|case| self.loads.is_empty() || self.loads.iter().any(|load| load == case.name));
        Ok(cases)
    }
}

/// Compares `clusters`, of which the first is the baseline, or else servers that it starts. Prints the table, and
/// writes the files.
///
/// # Errors
/// Bad flags, a server that does not start or has too little room, failed operations outside incidents, an
/// incident that cannot be carried out, or an early end. The runs until then are still reported.
pub fn run(args: &CompareArgs, clusters: Option<[Target; 2]>) -> Result<()> {
    let settings = args.settings(clusters.is_some())?;
    ensure!(
        std::path::absolute(&args.json)? != std::path::absolute(&args.html)?,
        "--json and --html name the same file"
    );
    [&args.json, &args.html].into_iter().try_for_each(|path| check_writable(path))?;
    let now = jiff::Timestamp::now();
    let machine = Machine::describe(clusters.is_none().then(|| args.directory()).as_deref());
    let sides = args.sides(clusters, &settings, &format!("{:08x}", now.as_microsecond() as u32))?;
    let mut loads = args.cases(&settings, sides[0].prefix())?;
    if args.started.alone {
        return run_alone(args, &settings, &sides[1]);
    }
    let mut bytes = 0;
    if settings.members.is_none() {
        bytes = loads.iter().map(side::bytes_max).sum::<Result<u64>>()? * u64::from(settings.rounds);
    }
    let products = [sides[0].examine(bytes)?.product, sides[1].examine(bytes)?.product];
    let contenders = contenders(&sides, products, [sides[0].size()?, sides[1].size()?]);
    let incidents = match args.incident_settings(&settings) {
        Some(settings) => Some(Incidents::new(settings, args.skip_impossible_incidents(&mut loads, &sides[0])?)),
        None => None,
    };
    let mut results = Results {
        date: now.strftime("%Y-%m-%d %H:%M UTC").to_string(),
        generator_version: version::VERSION,
        notes: caveats(&machine, &settings, &sides, &contenders),
        sides: contenders,
        machine,
        settings,
        loads,
        stopped: None,
        rows: Vec::new(),
        pairs: Vec::new(),
        searches: Default::default(),
        incidents,
    };
    say(&sides[0].footprint());
    let outcome = match args.preset {
        Preset::Capacity => find_capacities(&sides, &args.nodes, &mut results),
        Preset::Incidents => cause_incidents(&sides, &mut results),
        _ => measure_loads(&sides, &mut results),
    };
    if results.is_empty() {
        return outcome;
    }
    if let Err(error) = &outcome {
        let why = if interrupt::is_requested() { INTERRUPTED.to_owned() } else { format!("{error:#}") };
        results.notes.insert(0, format!("The results are partial: {why}."));
        results.stopped = Some(why);
    }
    results.conclude();
    let published = publish(args, &results);
    outcome.and(published)?;
    let failed: u64 = results.pairs.iter().flat_map(|pair| &pair.reports).map(|report| report.failed).sum();
    ensure!(failed == 0, "{failed} operations failed");
    if let Some(broken) = results.searches.iter().flat_map(|search| &search.failed).find(|run| run.is_error) {
        bail!("a capacity may be too low, because an error has ended a run of {} nodes: {}", broken.nodes, broken.why);
    }
    results.incidents.iter().try_for_each(Incidents::check)
}

/// Runs the control plane of `--nodes` on one side. Prints the reports, and writes them to `--json` as an array.
fn run_alone(args: &CompareArgs, settings: &Settings, side: &Side) -> Result<()> {
    let nodes = args.nodes[0];
    say(&format!("{} Storing and ageing the objects of {nodes} nodes.", side.footprint()));
    let mut reports = Vec::new();
    let outcome = side.play_rounds(settings, nodes, &mut reports);
    if reports.is_empty() {
        return outcome;
    }
    let printed = reports.iter().try_for_each(|report| write!(io::stdout(), "\n{}", report.text()));
    write_file(&args.json, &serde_json::to_string_pretty(&reports)?)?;
    say(&format!("All runs are in {}.", args.json.display()));
    outcome.and(printed.context("cannot print the reports"))?;
    let failed: u64 = reports.iter().map(|report| report.failed).sum();
    ensure!(failed == 0, "{failed} operations failed");
    Ok(())
}

/// Fails now instead of after the runs.
fn check_writable(path: &Path) -> Result<()> {
    let is_new = !path.exists();
    File::options().create(true).append(true).open(path).with_context(|| format!("cannot write {}", path.display()))?;
    if is_new {
        fs::remove_file(path)?;
    }
    Ok(())
}

fn contenders(sides: &[Side; 2], products: [Option<Product>; 2], sizes: [Option<ClusterSize>; 2]) -> [Contender; 2] {
    let names = products.each_ref().map(|product| product.as_ref().map_or("server", |product| product.name));
    [0, 1].map(|at| Contender {
        label: if names[0] == names[1] { format!("{} {}", names[at], ["A", "B"][at]) } else { names[at].to_owned() },
        product: products[at].clone(),
        size: sizes[at],
        source: match &sides[at] {
            Side::Started { program, .. } => format!("{} {}", program.path.display(), program.settings().join(" ")),
            Side::Existing { target, .. } => {
                let tenant = target.tenant.as_ref().map(|name| format!(", tenant {name}"));
                target.config.endpoints.join(",") + &tenant.unwrap_or_default()
            }
        },
    })
}

/// What distorts the results, as far as that is known before the runs.
fn caveats(machine: &Machine, settings: &Settings, sides: &[Side; 2], contenders: &[Contender; 2]) -> Vec<String> {
    let mut notes = Vec::new();
    if cfg!(debug_assertions) {
        notes.push("This build of Daymark is not optimised.".to_owned());
    }
    if machine.load_average > machine.cores as f64 / 2.0 {
        notes.push(format!("The machine was busy before the start, with a load average of {}.", machine.load_average));
    }
    if matches!(machine.file_system.as_deref(), Some("tmpfs" | "ramfs")) {
        notes.push("The data was in memory, where a sync costs nothing. Give --dir a directory on a disk.".to_owned());
    }
    let is_timed = matches!(settings.preset, Preset::Quick | Preset::Steady) && settings.members.is_some();
    if is_timed && settings.seconds < RESOURCE_SECONDS_MIN {
        notes.push(format!(
            "Runs of {} s say little about memory and disk writes. Leave out --seconds.",
            settings.seconds
        ));
    }
    if !settings.sees_disks {
        notes.push("Disk traffic is not compared, because this user may not read that of every process.".to_owned());
    } else if matches!(&sides[0], Side::Existing { pids, .. } if !pids.is_empty()) {
        notes.push("Disk writes leave out what a server flushes after the run, which favours Daymark.".to_owned());
    }
    notes.extend(Contender::note_on_sizes(contenders));
    if let [Side::Existing { target: baseline, .. }, Side::Existing { target: candidate, .. }] = sides {
        for tenant in baseline.tenant.iter().chain(&candidate.tenant) {
            notes.push(format!(
                "The loads ran in the tenant {tenant}. If it has a rate limit, they have measured that."
            ));
        }
        let [first, second] = [baseline, candidate].map(|target| target.config.endpoints.len());
        if first != second {
            notes.push(format!("The loads were spread over {first} endpoints on one side, and {second} on the other."));
        }
    }
    let lone = contenders.iter().filter(|side| side.size.is_none_or(|size| size.voters == 1));
    for etcd in lone.flat_map(|side| &side.product).filter(|product| product.name == "etcd") {
        let version: Vec<u32> = etcd.version.iter().flat_map(|it| it.split('.')).flat_map(str::parse).collect();
        if matches!(version[..], [3, ..=3, _] | [3, 4, ..=20] | [3, 5, ..=4]) {
            notes.push(format!("With a single member, {etcd} answers a put before the log is synced."));
        }
    }
    notes
}

fn measure_loads(sides: &[Side; 2], results: &mut Results) -> Result<()> {
    let measure = |side: usize, case: &Case| sides[side].measure(case, &results.settings);
    let summary = |case: &Case, report: &Report| {
        let metric = case.metrics[0];
        format!("{} ({})", number(metric.of(report)), metric.name())
    };
    let mut pairs = Vec::new();
    let outcome = take_turns(results, &mut pairs, measure, summary);
    results.pairs = pairs;
    outcome
}

/// An incident that cannot be carried out is recorded, and the others still run.
fn cause_incidents(sides: &[Side; 2], results: &mut Results) -> Result<()> {
    let mut incidents = results.incidents.take().context("the preset has incidents")?;
    let undergo = |side: usize, case: &Case| match sides[side].undergo(case, &incidents.settings) {
        Err(error) if !interrupt::is_requested() && !error.is::<servers::DiskFull>() => {
            Ok(Run { error: Some(format!("{error:#}")), ..Run::default() })
        }
        outcome => outcome,
    };
    let outcome = take_turns(results, &mut incidents.pairs, undergo, |_, run| run.summary());
    results.incidents = Some(incidents);
    outcome
}

/// Runs each load on both sides, in all rounds, and adds the runs to `pairs`. The side that begins alternates, so that
/// an advantage of going first cancels out.
fn take_turns<T>(
    results: &Results,
    pairs: &mut Vec<Pair<T>>,
    measure: impl Fn(usize, &Case) -> Result<T>,
    summary: impl Fn(&Case, &T) -> String,
) -> Result<()> {
    let (begun, all) = (Instant::now(), results.settings.rounds as usize * results.loads.len());
    say(&format!("{}: {all} pairs of runs. Ctrl-C ends early and reports what is known.", results.title()));
    for round in 1..=results.settings.rounds {
        for case in &results.loads {
            let run = |side: usize| {
                ensure!(!interrupt::is_requested(), INTERRUPTED);
                measure(side, case).with_context(|| format!("{} on {}", case.name, results.sides[side].label))
            };
            let first = usize::from(round.is_multiple_of(2));
            let mut reports = [run(first)?, run(1 - first)?];
            reports.rotate_left(first);
            let done = pairs.len() + 1;
            let minutes_left = (begun.elapsed().as_secs_f64() / 60.0 * (all - done) as f64 / done as f64).ceil();
            let [baseline, candidate] =
                [0, 1].map(|side| format!("{} {}", results.sides[side].label, summary(case, &reports[side])));
            say(&format!("[{done}/{all}, {minutes_left} min left] {}: {baseline}, {candidate}", case.name));
            pairs.push(Pair { load: case.name, round, reports });
        }
    }
    Ok(())
}

/// Each side needs hours and much of the machine's memory, so they do not alternate.
fn find_capacities(sides: &[Side; 2], first_nodes: &[u32], results: &mut Results) -> Result<()> {
    say(&format!("{}. Ctrl-C ends early and reports what is known.", results.title()));
    let outcome = [first_nodes.first(), first_nodes.last()].into_iter().enumerate().try_for_each(|(side, first)| {
        let label = &results.sides[side].label;
        say(label);
        let found = sides[side].find_capacity(&results.settings, first.copied(), &mut results.searches[side]);
        found.with_context(|| format!("capacity of {label}"))
    });
    // A search that has ended early may still have found a lower bound.
    if results.searches.iter().any(|search| search.carried.is_none()) {
        return outcome;
    }
    let [baseline, candidate] = results.searches.each_mut().map(|search| std::mem::take(&mut search.unpaired));
    let (load, runs) = (results.loads[0].name, baseline.into_iter().zip(candidate));
    results.pairs = runs.zip(1..).map(|(reports, round)| Pair { load, round, reports: reports.into() }).collect();
    outcome
}

fn publish(args: &CompareArgs, results: &Results) -> Result<()> {
    // The terminal may be gone, and the files are still wanted then.
    let printed = write!(io::stdout(), "\n{}", results.text());
    write_file(&args.json, &serde_json::to_string_pretty(results)?)?;
    write_file(&args.html, &page::html(results)?)?;
    say(&format!("The report is in {}, and all runs are in {}.", args.html.display(), args.json.display()));
    printed.context("cannot print the table")
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Prints a line of progress. Unlike `eprintln`, it does not panic without a terminal, which would skip the cleanup.
fn say(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_parse_and_are_bounded_on_existing_clusters() {
        for preset in [Preset::Quick, Preset::Million, Preset::Steady] {
            for members in [Some(1), None] {
                let settings = Settings { threads: 64, ..Settings::example(preset, members) };
                for case in settings.cases("") {
                    for line in case.prepare.iter().chain([&case.command]) {
                        side::parse(line).expect(line);
                    }
                }
            }
        }
        let settings = Settings::example(Preset::Quick, None);
        let bytes: u64 = settings.cases("p/").iter().map(|case| side::bytes_max(case).expect("it parses")).sum();
        assert!(6 * bytes < 1 << 30, "six rounds of {bytes} bytes fit into half of the default quota");
    }
}
