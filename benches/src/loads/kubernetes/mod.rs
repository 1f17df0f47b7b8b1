//! `daymark bench kubernetes` plays the API servers of a cluster with a given number of nodes, by the model of
//! `docs/guides/scaling.md`. Its operations are their writes: of Leases, Nodes, Pods and Events. Meanwhile each API server watches
//! the first three with previous values, and the module `chores` lists and compacts. With `--realistic`, a get follows
//! each write, some updates conflict, and Pods are larger.

mod chores;
mod objects;

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Arg, Args};
use daymark_api::{
    etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, RangeRequest, WatchCreateRequest, request_op::Request},
    mvccpb::{Event, event::EventType},
};
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{Address, CallError, Client, Connection},
    guarded, interrupt,
    keys::fraction,
    report::Report,
    stalls::{Observer, Stalls},
    store::{Growth, Leases, put_bytes},
    target,
    watchers::Watchers,
};
use chores::{Chores, Plan, Times};
use objects::{PODS_IN_NAMESPACE, Resource};

const LEASE_BYTES: u32 = 512;
const NODE_BYTES: u32 = 10 << 10;
const POD_BYTES: u32 = 5 << 10;
const EVENT_BYTES: u32 = 1 << 10;
const KEY_BYTES: u32 = 70;
pub const PODS_ON_NODE: usize = 30;

/// Pods with sidecars and managed fields.
const REALISTIC_POD_BYTES: RangeInclusive<u32> = 10 << 10..=20 << 10;
/// What the gets read in turn, as places in [`Kubernetes::watched`]: two Leases and two Pods for each Node.
const REALISTIC_GETS: [usize; 5] = [0, 2, 0, 2, 1];
/// The share of the updates whose first attempt has an outdated revision.
const REALISTIC_CONFLICT_SHARE: f64 = 0.1;

/// A store carries a control plane if its latencies stay below these.
const WRITE_P99_MAX: Duration = Duration::from_millis(100);
const EVENT_P99_MAX: Duration = Duration::from_secs(1);

/// What is written.
#[derive(Copy, Clone, PartialEq, Debug)]
enum Write {
    Lease,
    Node,
    CreatePod,
    UpdatePod,
    DeletePod,
    Event,
}

impl Write {
    fn value_bytes(self, pod_bytes: u32) -> u32 {
        match self {
            Self::Lease => LEASE_BYTES,
            Self::Node => NODE_BYTES,
            Self::CreatePod | Self::UpdatePod => pod_bytes,
            Self::DeletePod => 0,
            Self::Event => EVENT_BYTES,
        }
    }
}

/// The writes for one node in an hour: its Lease every 10 s, its Node every 5 minutes, and the lives of 5 of its Pods.
const IN_AN_HOUR: [(Write, u64); 6] = [
    (Write::Lease, 360),
    (Write::Node, 12),
    (Write::DeletePod, 5),
    (Write::UpdatePod, 25),
    (Write::CreatePod, 5),
    (Write::Event, 15),
];
const WRITES_IN_AN_HOUR: u64 = 422;
/// Steps through an hour's writes so that their kinds mix. It has no divisor in common with their number.
const STRIDE: u64 = 261;
/// The API servers answer one consistent list a second for so many nodes, and at least one.
const NODES_PER_LIST: f64 = 500.0;
/// As in kube-apiserver: Events live for an hour, and so many share a lease.
const EVENT_TTL_SECS: i64 = 3660;
const EVENTS_PER_LEASE: u64 = 1000;
/// How long to wait for the next event after the last write.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `bench kubernetes`.
#[derive(Args, Clone, Debug, Serialize)]
#[command(
    mut_arg("conns", |flag| flag.default_value("12")),
    // A new flag, because the default of the shared one depends on --rate.
    mut_arg("clients", |flag| {
        let new = Arg::new("clients").long("clients").value_name("CLIENTS").help("Number of clients, spread over the connections");
        new.value_parser(flag.get_value_parser().clone()).default_value("600")
    }),
    mut_arg("total", |flag| flag.default_value("0")),
    mut_arg("duration", |flag| flag.default_value("60")),
    mut_arg("rate", |flag| flag.help("Operations per second, in place of those of --nodes").long_help(None))
)]
pub struct KubernetesArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Nodes of the cluster. Each has 160 KB of objects, and causes a write every 8.5 s. Objects that an earlier run has
    /// not left are written first.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=2_000_000))]
    nodes: u32,
    /// Store the Nodes and Pods of only so many nodes. The writes stay as many, and meet these objects more often.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    stored_nodes: Option<u32>,
    /// API servers. Each watches Leases, Nodes and Pods on a connection of its own.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    api_servers: u32,
    /// Compact the whole store so often, and after a quarter of a shorter run; 0: never. Only with 0 may the store have
    /// other keys.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    compact_every: u32,
    /// Let an API server list all objects so often, as at its start, and after half of a shorter run; 0: never.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    restart_every: u32,
    /// Write as fast as the store answers, whatever --nodes is.
    #[arg(long, conflicts_with = "rate")]
    full_speed: bool,
    /// Make each write an update of a Pod, as in a large rollout.
    #[arg(long)]
    only_pods: bool,
    /// Follow each write with a get of a Lease, Pod or Node, let a tenth of the updates conflict and retry, and give
    /// Pods 10 to 20 KB instead of 5. Gets count as operations, and each stored node has 470 KB of objects.
    #[arg(long)]
    realistic: bool,
}

impl KubernetesArgs {
    /// The name and the sizes of the Pods. The names differ, so that no run takes over the Pods of the other mix.
    fn pods(&self) -> (&'static str, RangeInclusive<u32>) {
        if self.realistic { ("large-pods", REALISTIC_POD_BYTES) } else { ("pods", POD_BYTES..=POD_BYTES) }
    }

    fn ops_per_write(&self) -> u64 {
        1 + u64::from(self.realistic)
    }

    pub fn growth(&self) -> Growth {
        let pod_bytes = *self.pods().1.end();
        let bytes = |value_bytes| put_bytes(KEY_BYTES, value_bytes);
        let of_stored_node = bytes(NODE_BYTES) + PODS_ON_NODE as u64 * bytes(pod_bytes);
        let objects = u64::from(self.nodes) * bytes(LEASE_BYTES)
            + u64::from(self.stored_nodes.unwrap_or(self.nodes)) * of_stored_node;
        let in_an_hour =
            IN_AN_HOUR.iter().map(|(write, count)| count * bytes(write.value_bytes(pod_bytes))).sum::<u64>();
        let per_write = if self.only_pods { bytes(pod_bytes) } else { in_an_hour.div_ceil(WRITES_IN_AN_HOUR) };
        Growth::new(&self.writes(), objects, per_write.div_ceil(self.ops_per_write()))
            .compacting(self.compact_every > 0)
    }

    /// The shared flags, with the rate and the latency limits of the model.
    fn writes(&self) -> CommonArgs {
        let mut common = self.common.clone();
        if self.full_speed {
            return common;
        }
        if common.rate == 0.0 {
            // Rounded for the report.
            let ops_in_an_hour = WRITES_IN_AN_HOUR * self.ops_per_write();
            common.rate = (f64::from(self.nodes) * ops_in_an_hour as f64 / 36.0).round() / 100.0;
        }
        common.max_p99.get_or_insert(WRITE_P99_MAX);
        common.max_event_p99.get_or_insert(EVENT_P99_MAX);
        common
    }
}

struct Kubernetes {
    /// Leases, Nodes and Pods.
    watched: [Arc<Resource>; 3],
    /// How many writes of each have begun, and how many events they have caused.
    begun: [AtomicU64; 3],
    changes: [AtomicU64; 3],
    /// Pods that were deleted, and will be created again.
    deleted: Mutex<Vec<usize>>,
    events: Resource,
    /// The number of the next Event, and the lease that it gets.
    next_event: AtomicU64,
    event_lease: AtomicI64,
    leases: Leases,
    watchers: Watchers,
    api_servers: u64,
    only_pods: bool,
    realistic: bool,
    seed: u64,
}

fn write_of(op: u64) -> Write {
    let mut place = op % WRITES_IN_AN_HOUR * STRIDE % WRITES_IN_AN_HOUR;
    for (write, count) in IN_AN_HOUR {
        match place.checked_sub(count) {
            Some(rest) => place = rest,
            None => return write,
        }
    }
    unreachable!("the writes add up to those of an hour")
}

impl Load for Kubernetes {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        if self.realistic && op % 2 == 1 {
            return self.get(client, op / 2).await;
        }
        let op = if self.realistic { op / 2 } else { op };
        let write = if self.only_pods { Write::UpdatePod } else { write_of(op) };
        let (place, kind) = match write {
            Write::Event => return self.write_event(client, op).await,
            Write::Lease => (0, "lease"),
            Write::Node => (1, "node"),
            Write::CreatePod | Write::UpdatePod | Write::DeletePod => (2, "pod"),
        };
        let (resource, deleted) = (&self.watched[place], || self.deleted.lock().expect("no client panicked"));
        let count = resource.revisions.len();
        let any = || (fraction(self.seed, op) * count as f64) as usize;
        let object = match write {
            // Nodes report in turn, but their order is not that of their names.
            Write::Lease | Write::Node => in_turn(self.begun[place].fetch_add(1, Ordering::Relaxed), count),
            Write::CreatePod => deleted().pop().unwrap_or_else(any),
            _ => any(),
        };
        let key = resource.key(object);
        let request = || match write {
            Write::DeletePod => {
                Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() })
            }
            _ => resource.put(object, op, 0),
        };
        let is_update = matches!(write, Write::Lease | Write::Node | Write::UpdatePod);
        let conflicts = self.realistic && is_update && fraction(!self.seed, op) < REALISTIC_CONFLICT_SHARE;
        let known = &resource.revisions[object];
        let expected = known.load(Ordering::Relaxed) - i64::from(conflicts);
        let written = guarded::write_expecting(client, &key, known, expected, request).await?;
        self.changes[place].fetch_add(written.has_event.into(), Ordering::Relaxed);
        if write == Write::DeletePod {
            deleted().push(object);
        }
        Ok(OpResult { retries: written.retries, kind: Some(kind), ..OpResult::default() })
    }

    fn settle(&self) {
        let changes: u64 = self.changes.iter().map(|changes| changes.load(Ordering::Relaxed)).sum();
        self.watchers.settle(changes * self.api_servers, SETTLE_TIMEOUT);
    }
}

/// Each of `count` numbers once in `count` turns. The factor is a prime above any count.
fn in_turn(turn: u64, count: usize) -> usize {
    (turn % count as u64 * 2_654_435_761 % count as u64) as usize
}

impl Kubernetes {
    /// The linearizable get with this number.
    async fn get(&self, client: &mut Client, number: u64) -> Result<OpResult, CallError> {
        let resource = &self.watched[REALISTIC_GETS[number as usize % REALISTIC_GETS.len()]];
        let object = (fraction(self.seed.wrapping_add(1), number) * resource.revisions.len() as f64) as usize;
        let response = client.call(&RangeRequest { key: resource.key(object), ..Default::default() }).await?;
        Ok(OpResult { keys: response.kvs.len() as u64, kind: Some("get"), ..OpResult::default() })
    }

    async fn write_event(&self, client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let number = self.next_event.fetch_add(1, Ordering::Relaxed);
        if number.is_multiple_of(EVENTS_PER_LEASE) {
            self.event_lease.store(grant(client, &self.leases).await?, Ordering::Relaxed);
        }
        let (event, lease) = (number as usize, self.event_lease.load(Ordering::Relaxed));
        let put = || self.events.put(event, op, lease);
        let written = guarded::write(client, &self.events.key(event), &AtomicI64::new(0), put).await?;
        Ok(OpResult { retries: written.retries, kind: Some("event"), ..OpResult::default() })
    }
}

async fn grant(client: &mut Client, leases: &Leases) -> Result<i64, CallError> {
    let id = client.call(&LeaseGrantRequest { ttl: EVENT_TTL_SECS, id: 0 }).await?.id;
    leases.add(id);
    Ok(id)
}

/// Writes the objects. Returns the revision after that, and the first lease for Events.
fn prepare(address: &Address, resources: &[Arc<Resource>], leases: &Leases) -> Result<(i64, i64)> {
    interrupt::block_on(async {
        let connection = Connection::open(address).await.with_context(|| format!("cannot connect to {address}"))?;
        let mut client = connection.client(None).await;
        for resource in resources {
            let hint = "cannot write the objects, which need 160 KB of the quota for each stored node, or 470 KB \
                        with --realistic";
            resource.fill(&connection).await.context(hint)?;
        }
        Ok((resources[0].store_revision(&mut client).await?, grant(&mut client, leases).await?))
    })
}

/// Runs `bench kubernetes`: writes the objects, starts the watchers and the chores, writes, and returns the report.
pub fn run(args: &KubernetesArgs) -> Result<Report> {
    let (common, nodes, api_servers) = (args.writes(), args.nodes as usize, args.api_servers);
    let (stored, seed) = (args.stored_nodes.map_or(nodes, |stored| stored as usize), common.seed);
    ensure!(stored <= nodes, "--stored-nodes must not exceed --nodes");
    let (pods, pod_bytes) = args.pods();
    let watched = [
        Resource::new("leases", nodes, usize::MAX, LEASE_BYTES..=LEASE_BYTES, &common),
        Resource::new("nodes", stored, usize::MAX, NODE_BYTES..=NODE_BYTES, &common),
        Resource::new(pods, stored * PODS_ON_NODE, PODS_IN_NAMESPACE, pod_bytes, &common),
    ]
    .map(Arc::new);
    let addresses = target::addresses(&common)?;
    let (revision, event_lease) = prepare(&addresses[0], &watched, &common.scope.leases)?;

    // The watcher `number` has the resource `number / api_servers`, and the connection `number % api_servers`.
    let resource_of = move |watcher: usize| watcher / api_servers as usize;
    let watch = |watcher| {
        let (key, range_end) = watched[resource_of(watcher)].range();
        WatchCreateRequest { key, range_end, start_revision: revision + 1, prev_kv: true, ..Default::default() }
    };
    let watches: Vec<_> = (0..watched.len() * api_servers as usize).map(watch).collect();
    let resources = watched.clone();
    let latency = move |watcher: usize, event: &Event, _| match event.r#type() {
        EventType::Put => resources[resource_of(watcher)].values.read(event).map(|(latency, _)| Some(latency)),
        EventType::Delete => Ok(None),
    };
    let load = Arc::new(Kubernetes {
        watchers: Watchers::start(&common, api_servers, watches.len() as u32, &watches, latency)?,
        watched: watched.clone(),
        begun: Default::default(),
        changes: Default::default(),
        deleted: Mutex::default(),
        events: Resource::new("events", 0, PODS_IN_NAMESPACE, EVENT_BYTES..=EVENT_BYTES, &common),
        // An earlier run has written fewer Events than revisions.
        next_event: AtomicU64::new(revision as u64),
        event_lease: AtomicI64::new(event_lease),
        leases: common.scope.leases.clone(),
        api_servers: api_servers.into(),
        only_pods: args.only_pods,
        realistic: args.realistic,
        seed,
    });

    let of_total = Duration::try_from_secs_f64(common.total as f64 / common.rate).ok().filter(|_| common.total > 0);
    let length = common.duration.into_iter().chain(of_total).min().unwrap_or(Duration::MAX);
    let times = |seconds: u32, first_max: Duration| {
        let period = Duration::from_secs(seconds.into());
        (seconds > 0).then_some(Times { first: period.min(first_max), period })
    };
    let period = Duration::from_secs_f64((NODES_PER_LIST / nodes as f64).min(1.0));
    let (compactions, restarts) = (times(args.compact_every, length / 4), times(args.restart_every, length / 2));
    let log = common.scope.chores.clone();
    let observer = common.max_p99.map(|_| Observer::start(&addresses, &common.pid, length)).transpose()?;
    let plan =
        Plan { cached: watched, lists: Times { first: period, period }, compactions, restarts, revision, seed, log };
    let chores = Chores::start(&addresses[addresses.len() - 1], plan)?;
    let mut outcome = driver::run_with_alarm(&common, load.clone(), observer.as_ref().map(Observer::alarm))?;
    let observations = observer.map(Observer::finish).transpose()?;
    chores.finish(&mut outcome.recorder)?;
    let watch =
        load.watchers.report(&mut outcome, |watcher| load.changes[resource_of(watcher)].load(Ordering::Relaxed));
    let watch = Some(crate::report::WatchReport { prefixes: load.watched.len() as u32, ..watch });
    let stalls = common.max_p99.zip(observations).map(|(limit, observations)| {
        Stalls::explain(limit, &outcome.recorder.stalls, outcome.start, &common.scope.chores, &observations)
    });
    Ok(Report { watch, stalls, ..Report::new("kubernetes", &common, args, outcome) })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_hour_has_the_writes_of_the_model() {
        let hour: Vec<_> = (1000..1000 + WRITES_IN_AN_HOUR).map(write_of).collect();
        for (write, count) in IN_AN_HOUR {
            assert_eq!(hour.iter().filter(|it| **it == write).count() as u64, count, "{write:?}");
        }
        assert!(hour.windows(20).all(|writes| writes.iter().any(|write| *write != Write::Lease)));
    }

    #[test]
    fn pods_have_5_kb_or_else_10_to_20() {
        for (flags, expected) in [(&["bench"][..], 5..=5), (&["bench", "--realistic"], 10..=19)] {
            let flags = KubernetesArgs::augment_args(clap::Command::new("bench")).get_matches_from(flags);
            let args: KubernetesArgs = clap::FromArgMatches::from_arg_matches(&flags).expect("valid flags");
            let pods = Resource::new("pods", 0, PODS_IN_NAMESPACE, args.pods().1, &args.common);
            let kilobytes = |pod| match pods.put(pod, 0, 0) {
                Request::RequestPut(put) => put.value.len() >> 10,
                other => panic!("{other:?}"),
            };
            assert_eq!((0..200).map(kilobytes).collect::<BTreeSet<_>>(), expected.collect());
        }
    }

    #[test]
    fn each_node_gets_its_turn() {
        let mut nodes: Vec<_> = (5000..6000).map(|turn| in_turn(turn, 1000)).collect();
        assert!(!nodes.is_sorted());
        nodes.sort_unstable();
        assert_eq!(nodes, (0..1000).collect::<Vec<_>>());
    }
}
