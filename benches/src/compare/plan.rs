//! What a comparison measures: the loads of each preset as command lines of `daymark bench`, and the figures that are
//! compared for each.

use clap::ValueEnum;
use serde::Serialize;

use crate::{
    loads::kubernetes::PODS_ON_NODE,
    report::{ProcessCost, Report},
};

/// The keys that the loads `get` and `list` read.
const READ_KEYS: u32 = 10_000;
/// Daymark begins to collect replaced Pods after about one update of each.
const AGEING_UPDATES_PER_POD: f64 = 1.25;
/// The shortest run that counts as long enough for memory and disk writes. In a shorter one, a server's first
/// allocations and files outweigh what the load costs.
pub const RESOURCE_SECONDS_MIN: f64 = 10.0;
/// The Kubernetes mixes need longer. They write slowly, so it takes that long until caches fill, and until the flush of
/// the objects that were stored beforehand no longer dominates the disk writes.
pub const MIX_SECONDS: f64 = 30.0;

/// A set of loads.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Preset {
    /// Puts, guarded updates, gets, lists, watches and two Kubernetes mixes. About half an hour.
    Quick,
    /// A million puts of random keys. About a quarter of an hour.
    Million,
    /// The Kubernetes mix on a store that has all its objects and has aged. About an hour.
    Steady,
    /// The most Kubernetes nodes that three members with TLS carry in every round. Three hours or more.
    Capacity,
    /// Late and failed requests during defragmentation, slow disks, bad links and failures of members. About 8 minutes.
    Incidents,
}

/// The settings of a comparison, with the defaults of its preset.
#[derive(Clone, Debug, Serialize)]
pub struct Settings {
    pub preset: Preset,
    pub rounds: u32,
    pub seconds: f64,
    /// The length of a run of the Kubernetes mixes in the preset `quick`.
    pub mix_seconds: f64,
    /// Members of each cluster; `None` for existing clusters.
    pub members: Option<u32>,
    /// The nodes of the Kubernetes mix; 0 if the preset has none, or varies them.
    pub nodes: u32,
    pub threads: u32,
    /// Whether this user may read the disk traffic of all members.
    #[serde(skip)]
    pub sees_disks: bool,
}

/// A figure of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    PerSecond,
    P50Millis,
    P99Millis,
    EventP99Millis,
    CacheFillSeconds,
    Nodes,
    CpuMicros,
    PeakMegabytes,
    AnonymousMegabytes,
    WrittenKilobytesPerOp,
    WrittenMegabytes,
    ReadMegabytes,
}

impl Metric {
    pub fn name(self) -> &'static str {
        match self {
            Self::PerSecond => "operations/s",
            Self::P50Millis => "p50, ms",
            Self::P99Millis => "p99, ms",
            Self::EventP99Millis => "event p99, ms",
            Self::CacheFillSeconds => "full list, s",
            Self::Nodes => "nodes",
            Self::CpuMicros => "CPU/operation, µs",
            Self::PeakMegabytes => "peak memory, MB",
            Self::AnonymousMegabytes => "anonymous memory, MB",
            Self::WrittenKilobytesPerOp => "disk writes/operation, KB",
            Self::WrittenMegabytes => "disk writes, MB",
            Self::ReadMegabytes => "disk reads, MB",
        }
    }

    pub fn is_higher_better(self) -> bool {
        matches!(self, Self::PerSecond | Self::Nodes)
    }

    /// Whether it is read from the processes of the servers. All others are timed by the load generator.
    pub fn is_of_processes(self) -> bool {
        matches!(self, Self::CpuMicros | Self::PeakMegabytes | Self::AnonymousMegabytes) || self.disk_total().is_some()
    }

    /// For a figure of disk traffic, the same traffic as the megabytes of a whole run.
    pub fn disk_total(self) -> Option<Self> {
        match self {
            Self::WrittenKilobytesPerOp | Self::WrittenMegabytes => Some(Self::WrittenMegabytes),
            Self::ReadMegabytes => Some(self),
            _ => None,
        }
    }

    /// Its value in `report`. That of the processes is their sum.
    pub fn of(self, report: &Report) -> Option<f64> {
        let servers = &report.cost.servers;
        let sum = |of: fn(&ProcessCost) -> f64| (!servers.is_empty()).then(|| servers.iter().map(of).sum());
        match self {
            Self::PerSecond => Some(report.per_second),
            Self::P50Millis => Some(report.latency_micros.p50 / 1e3),
            Self::P99Millis => Some(report.latency_micros.p99 / 1e3),
            Self::EventP99Millis => report.watch.map(|watch| watch.latency_micros.p99 / 1e3),
            Self::CacheFillSeconds => report.kinds.get("cache fill").map(|fill| fill.latency_micros.max / 1e6),
            Self::Nodes => report.settings["nodes"].as_f64(),
            Self::CpuMicros => sum(|server| server.cpu_micros_per_op),
            Self::PeakMegabytes => sum(|server| server.resident_bytes_peak as f64 / 1e6),
            Self::AnonymousMegabytes => sum(|server| server.anonymous_bytes_peak as f64 / 1e6),
            Self::WrittenKilobytesPerOp => {
                sum(|server| server.written_bytes as f64 / 1e3).map(|sum| sum / report.succeeded.max(1) as f64)
            }
            Self::WrittenMegabytes => sum(|server| server.written_bytes as f64 / 1e6),
            Self::ReadMegabytes => sum(|server| server.read_bytes as f64 / 1e6),
        }
    }
}

/// One load of a comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Case {
    pub name: &'static str,
    pub about: String,
    /// A load that runs first, and is not measured.
    pub prepare: Option<String>,
    pub command: String,
    /// What the load generator times. [`Settings::metrics`] adds the resources.
    #[serde(skip)]
    pub metrics: &'static [Metric],
}

/// The runs of one load on both sides in one round.
#[derive(Serialize)]
pub struct Pair<T = Report> {
    pub load: &'static str,
    pub round: u32,
    pub reports: [T; 2],
}

impl Settings {
    /// The peak memory of an existing cluster is that of its own data and past, not of a load.
    pub fn measures(&self, metric: Metric) -> bool {
        match metric {
            Metric::PeakMegabytes | Metric::AnonymousMegabytes => self.members.is_some(),
            _ => self.sees_disks || metric.disk_total().is_none(),
        }
    }

    /// The figures that are compared for `case`: its own, and then the resources, which no load can choose.
    pub fn metrics(&self, case: &Case) -> Vec<Metric> {
        use Metric::*;
        let disk: &[_] = match self.preset {
            // In a given time, the faster side performs more operations.
            Preset::Quick => &[WrittenKilobytesPerOp],
            Preset::Million | Preset::Steady => &[WrittenMegabytes, ReadMegabytes],
            // The sides do not carry the same load.
            Preset::Capacity | Preset::Incidents => return case.metrics.to_vec(),
        };
        let all = [case.metrics, &[CpuMicros, PeakMegabytes, AnonymousMegabytes], disk].concat();
        all.into_iter().filter(|metric| self.measures(*metric)).collect()
    }

    /// The loads, whose keys begin with `prefix`. The incidents have a plan of their own.
    pub fn cases(&self, prefix: &str) -> Vec<Case> {
        use Metric::*;
        let Self { seconds, mix_seconds, nodes, threads, .. } = *self;
        let case = |name, about: &str, command: String, metrics| Case {
            name,
            about: about.to_owned(),
            prepare: None,
            command,
            metrics,
        };
        let crowd = |conns: u32, clients: u32| {
            format!("--conns {} --clients {} --threads {threads}", conns.max(threads), clients.max(threads))
        };
        // The history stays in an existing cluster, so the size of each load has to be known before.
        let is_existing = self.members.is_none();
        let at_most = |per_second: f64| match is_existing {
            true => format!("--duration {seconds} --total {}", (per_second * seconds).ceil()),
            false => format!("--duration {seconds}"),
        };
        let steadily = format!("--conns 20 --clients 200 --rate 1000 --duration {seconds}");
        let keys = Some(format!("txn-put --txn-ops 100 --total {} --clients 4", READ_KEYS / 100));
        let stored_nodes = nodes.min(100);
        let stored_large_nodes = nodes.min(if is_existing { 20 } else { 100 });
        let kubernetes = |stored_nodes: u32| {
            let compactions = if is_existing { " --compact-every 0" } else { "" };
            format!("kubernetes --nodes {nodes} --stored-nodes {stored_nodes} --duration {mix_seconds}{compactions}")
        };
        match self.preset {
            Preset::Quick => vec![
                case(
                    "put",
                    "1,000 clients put random keys with values of 256 bytes, as fast as they are answered.",
                    format!("put {} {}", crowd(100, 1000), at_most(30_000.0)),
                    &[PerSecond],
                ),
                case(
                    "lone-put",
                    "One client puts at the leader, so each put waits for a sync of its own.",
                    format!("put {}", at_most(3000.0)),
                    &[P50Millis],
                ),
                case(
                    "update",
                    "1,000 guarded updates a second of objects of 1 KiB, which 10 watchers follow.",
                    format!("updates --objects 2000 {steadily}"),
                    &[P50Millis, P99Millis],
                ),
                Case {
                    prepare: keys.clone(),
                    ..case(
                        "get",
                        "100 clients make linearizable reads of single keys out of 10,000.",
                        format!(
                            "range --key-space-size {READ_KEYS} --must-exist {} --duration {seconds}",
                            crowd(10, 100)
                        ),
                        &[PerSecond],
                    )
                },
                Case {
                    prepare: keys,
                    ..case(
                        "list",
                        "A few clients list 10,000 keys with their values, in pages of 500. An operation is a whole list.",
                        format!(
                            "range '{prefix}' --prefix --page-size 500 --must-exist {} --duration {seconds}",
                            crowd(4, 4)
                        ),
                        &[PerSecond],
                    )
                },
                case(
                    "watch",
                    "1,000 puts a second under 100 prefixes, each of which has 10 watchers.",
                    format!("watch --watchers 1000 --streams 100 --watch-conns 10 --prefixes 100 {steadily}"),
                    &[EventP99Millis],
                ),
                case(
                    "kubernetes",
                    &format!(
                        "The writes, watches and lists of a control plane with {nodes} nodes. The Pods of {stored_nodes} \
                         nodes are stored, and are listed once."
                    ),
                    kubernetes(stored_nodes),
                    &[P99Millis],
                ),
                case(
                    "realistic",
                    &format!(
                        "A control plane with {nodes} nodes in which half of the operations are gets, a tenth of the \
                         updates conflict, and Pods have 10 to 20 KB. The Pods of {stored_large_nodes} nodes are \
                         stored, and are listed once."
                    ),
                    kubernetes(stored_large_nodes) + " --realistic",
                    &[P99Millis],
                ),
            ],
            Preset::Million => vec![case(
                "million",
                "1,000 clients put a million random keys with values of 256 bytes.",
                format!("put {} --total 1000000", crowd(100, 1000)),
                &[PerSecond, P99Millis],
            )],
            Preset::Steady => vec![Case {
                prepare: Some(ageing(0, nodes)),
                ..case(
                    "steady",
                    &format!(
                        "A control plane with all objects of {nodes} nodes, which were first aged by updates and \
                         compactions. The run includes scrapes, a snapshot, a compaction and the start of an API server."
                    ),
                    control_plane(nodes, seconds),
                    &[P50Millis, P99Millis, EventP99Millis, CacheFillSeconds],
                )
            }],
            Preset::Capacity => vec![case(
                "capacity",
                "A control plane with all objects of N nodes, which were first aged by updates and compactions. Each \
                 run includes scrapes, a snapshot, compactions and the start of an API server. N is the largest size, \
                 in steps, at which no call fails in any round, and the p99 stays below 100 ms for writes and 1 s for \
                 events.",
                control_plane("N", seconds),
                &[Nodes],
            )],
            Preset::Incidents => Vec::new(),
        }
    }
}

/// The load of a control plane with all its objects.
pub fn control_plane(nodes: impl std::fmt::Display, seconds: f64) -> String {
    format!("kubernetes --nodes {nodes} --duration {seconds}")
}

/// The load that grows a store from the objects of `before` nodes to those of `nodes`, and ages it in proportion.
pub fn ageing(before: u32, nodes: u32) -> String {
    let updates = (f64::from(nodes - before) * PODS_ON_NODE as f64 * AGEING_UPDATES_PER_POD).ceil();
    format!(
        "kubernetes --nodes {nodes} --full-speed --only-pods --total {updates} --duration 86400 --api-servers 1 \
         --clients 100 --compact-every 10 --restart-every 0 --seed {nodes}"
    )
}

#[cfg(test)]
impl Settings {
    pub fn example(preset: Preset, members: Option<u32>) -> Self {
        Self { preset, rounds: 3, seconds: 3.0, mix_seconds: 3.0, members, nodes: 5000, threads: 1, sees_disks: true }
    }
}
