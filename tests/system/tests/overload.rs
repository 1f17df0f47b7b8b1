//! Three members get four times the load that they can serve, from clients that do not slow down. They have to keep
//! serving within the clients' deadline, keep their leader, their leases and their memory, and recover at once.
//!
//! The members share one core, and the load has another: otherwise it could not offer so much.
//! `DAYMARK_OVERLOAD_SECONDS` is the length of each overload.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::Caller;
use daymark_tests::cluster::Cluster;
use daymark_tests::torrent::{Pace, Tally, Torrent};
use daymark_tests::wire::{frame, runtime};
use daymark_tests::{caller, process, random, retry, setting, skip};
use prost::Message;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::task::spawn_blocking;

const OVERLOAD: f64 = 4.0;
/// What has to be served under overload, beside the best rate.
const SERVED_MIN: f64 = 0.7;
const DEADLINE_SECS: u64 = 2;
const LEASES: i64 = 100;
const LEASE_TTL_SECS: i64 = 3;
/// The default budget, and what `docs/reference/limits.md` allows beside it.
const MEMORY_MAX: u64 = (400 + 145) << 20;
/// The longest write after the last call of the overload has ended.
const RECOVERY_MAX: Duration = Duration::from_millis(500);

const KEYS: usize = 10_000;

fn torrent<M: Message>(path: &'static str, requests: impl IntoIterator<Item = M>) -> Arc<Torrent> {
    let messages = requests.into_iter().map(|request| frame(0, &request.encode_to_vec())).collect();
    Arc::new(Torrent { path, messages, deadline: Duration::from_secs(DEADLINE_SECS) })
}

/// A put of 256 bytes. Successive numbers have keys that lie far apart.
fn put(number: usize) -> pb::PutRequest {
    let value = random::bytes(256).into();
    pb::PutRequest { value, ..caller::put(&format!("{:08}", number * 7919 % KEYS), "") }
}

fn puts() -> Arc<Torrent> {
    torrent("/etcdserverpb.KV/Put", (0..KEYS).map(put))
}

#[test]
fn four_times_too_many_puts() {
    check("four_times_too_many_puts", puts, 1000);
}

#[test]
fn four_times_too_many_transactions() {
    let op = |number| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(number))) };
    let txn = |first| pb::TxnRequest { success: (first..first + 32).map(op).collect(), ..Default::default() };
    check("four_times_too_many_transactions", || torrent("/etcdserverpb.KV/Txn", (0..KEYS).step_by(32).map(txn)), 200);
}

#[test]
fn four_times_too_many_lists() {
    let list = || pb::RangeRequest { range_end: "\0".into(), limit: 2000, ..caller::get("\0") };
    check("four_times_too_many_lists", || torrent("/etcdserverpb.KV/Range", [list()]), 12);
}

/// `clients` in a closed loop find the best rate of the load.
fn check(test: &str, load: impl Fn() -> Arc<Torrent>, clients: usize) {
    let allowed = sched_getaffinity(None).expect("the cores");
    let cores: Vec<_> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
    let [of_members, of_load, ..] = cores[..] else {
        return skip::unable(test, "it needs two cores");
    };
    retry::timing(test, || {
        runtime().block_on(async {
            let cluster = Cluster::builder(3).start();
            for member in 0..3 {
                let pid = cluster.pid(member).to_string();
                run(Command::new("taskset").args(["-a", "-c", "-p", &of_members.to_string(), &pid]));
            }
            overload(&cluster, of_load, test, &load(), clients).await
        })
    });
}

fn run(command: &mut Command) {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Runs a load on `core`, with four connections to each member.
async fn pour(cluster: &Cluster, core: usize, load: &Arc<Torrent>, pace: Pace, seconds: u64) -> Tally {
    let (load, endpoints) = (load.clone(), [(); 4].map(|()| cluster.endpoints()).concat());
    let run = move || {
        let mut cores = CpuSet::new();
        cores.set(core);
        sched_setaffinity(None, &cores).expect("the core is allowed");
        load.run(&endpoints, pace, seconds)
    };
    spawn_blocking(run).await.expect("the load ends")
}

/// The mean of the successful calls in the seconds from `first` to before `end`.
fn rate(tally: &Tally, first: u64, end: u64) -> f64 {
    tally.served[first as usize..end as usize].iter().sum::<u64>() as f64 / (end - first) as f64
}

/// Renews the leases each second through one member, on one stream. Ends only if one of them is lost.
async fn renew(caller: &Caller) -> String {
    let mut stream = caller.stream(pb::LeaseKeepAliveRequest { id: 1 }).await.expect("a stream");
    stream.message().await;
    loop {
        (1..=LEASES).for_each(|id| stream.send(&pb::LeaseKeepAliveRequest { id }));
        let next = tokio::time::sleep(Duration::from_secs(1));
        for _ in 0..LEASES {
            let renewed = stream.message().await;
            if renewed.ttl <= 0 {
                return format!("the lease {} is lost", renewed.id);
            }
        }
        next.await;
    }
}

/// Returns what was too slow, and panics at anything else.
async fn overload(
    cluster: &Cluster,
    core: usize,
    what: &str,
    load: &Arc<Torrent>,
    clients: usize,
) -> Result<(), String> {
    pour(cluster, core, &puts(), Pace::Clients(1000), 2).await;
    let best = pour(cluster, core, load, Pace::Clients(clients), 4).await;
    let (best, seconds) = (rate(&best, 1, 4), setting("DAYMARK_OVERLOAD_SECONDS", 8));

    let leader = cluster.wait_leader().await;
    let (term, caller) = (cluster.wait_status(leader).await.term, cluster.endpoint((leader + 1) % 3));
    let caller = Caller::connect(&caller).await;
    for id in 1..=LEASES {
        caller.ok(pb::LeaseGrantRequest { id, ttl: LEASE_TTL_SECS }).await;
    }
    let mut memory = 0;
    let watch_memory = async {
        loop {
            let resident = (0..3).map(|member| process::resident_bytes(cluster.pid(member)));
            memory = resident.fold(memory, u64::max);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let tally = tokio::select! {
        tally = pour(cluster, core, load, Pace::Rate(OVERLOAD * best), seconds) => tally,
        lost = renew(&caller) => panic!("{lost}"),
        () = watch_memory => unreachable!(),
    };
    let begun = Instant::now();
    caller.put("after", "the overload").await;
    let recovery = begun.elapsed();

    // Until the first deadline has passed, even a queue without a bound serves in time.
    let served = rate(&tally, DEADLINE_SECS + 1, seconds) / best;
    let sent = tally.sent as f64 / seconds as f64 / best;
    let seen = format!(
        "{what}: at best {best:.0} a second; {sent:.1} times that was sent and {served:.2} served; {} MiB; \
         the next write took {recovery:.0?}; {tally:?}",
        memory >> 20
    );
    println!("{seen}");
    assert_eq!(caller.ok(pb::LeaseLeasesRequest {}).await.leases.len() as i64, LEASES, "{seen}");
    for member in 0..3 {
        assert_eq!(cluster.wait_status(member).await.term, term, "there was an election: {seen}");
    }
    assert!(memory <= MEMORY_MAX, "{seen}");
    if served >= SERVED_MIN && sent >= 0.9 * OVERLOAD && recovery <= RECOVERY_MAX { Ok(()) } else { Err(seen) }
}
