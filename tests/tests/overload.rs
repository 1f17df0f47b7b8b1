//! Three members get four times the load that they can serve, from clients that do not slow down. They have to keep
//! serving within the clients' deadline, keep their leader, their leases and their memory, and recover at once.
//!
//! The members share one core, and `daymark bench` has another: otherwise it could not offer so much.
//! `DAYMARK_OVERLOAD_SECONDS` is the length of each overload.

use std::process::Command;
use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::Caller;
use daymark_tests::cluster::{Members, WAIT_MAX, free_url};
use daymark_tests::process::{self, Program};
use daymark_tests::{retry, setting, skip, wire::runtime};
use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::Value;
use tokio::task::spawn_blocking;

const OVERLOAD: f64 = 4.0;
/// What has to be served under overload, beside the best rate.
const SERVED_MIN: f64 = 0.7;
const DEADLINE_SECS: u64 = 2;
const LEASES: i64 = 100;
const LEASE_TTL_SECS: i64 = 3;
/// The default budget, and what `docs/limits.md` allows beside it.
const MEMORY_MAX: u64 = (400 + 145) << 20;
/// The longest write after the last call of the overload has ended.
const RECOVERY_MAX: Duration = Duration::from_millis(500);

#[test]
fn four_times_too_many_puts() {
    check("puts", &["put", "--key-space-size=10000"], 1000);
}

#[test]
fn four_times_too_many_transactions() {
    check("transactions", &["txn-put", "--txn-ops=32", "--key-space-size=10000"], 200);
}

#[test]
fn four_times_too_many_lists() {
    check("lists", &["range", "", "--prefix", "--limit=2000"], 8);
}

/// `clients` in a closed loop find the best rate of the load.
fn check(what: &str, load: &[&str], clients: u32) {
    let allowed = sched_getaffinity(None).expect("the cores");
    let cores: Vec<_> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
    let [of_members, of_load, ..] = cores[..] else {
        return skip::unable(&retry::this_test(), "it needs two cores");
    };
    retry::timing(&retry::this_test(), || {
        runtime().block_on(async {
            let mut cluster = Members::new(&Program::daymark(), &[]);
            (0..3).for_each(|member| _ = cluster.add(&format!("m{member}"), free_url("http"), free_url("http")));
            cluster.found();
            (0..3).for_each(|member| cluster.spawn(member));
            for member in 0..3 {
                cluster.wait_healthy(member, WAIT_MAX).await;
                let pid = cluster.pid(member).expect("it runs").to_string();
                run(Command::new("taskset").args(["-a", "-c", "-p", &of_members.to_string(), &pid]));
            }
            overload(&cluster, of_load, what, load, clients).await
        })
    });
}

fn run(command: &mut Command) {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the report of `daymark bench`.
async fn bench(cluster: &Members, core: usize, load: &[&str], flags: &str) -> Value {
    let (mut command, file) = (Command::new("taskset"), cluster.home().join("report.json"));
    command.args(["-c", &core.to_string()]).arg(&Program::daymark().binary).arg("bench").args(load);
    command.args(["--conns=12", "--endpoints", &cluster.endpoints().join(",")]).args(flags.split(' '));
    command.arg("--json").arg(&file);
    spawn_blocking(move || run(&mut command)).await.expect("the load ends");
    serde_json::from_slice(&std::fs::read(file).expect("a report")).expect("JSON")
}

/// The mean of the successful calls in the seconds from `first` to before `end`.
fn rate(report: &Value, first: u64, end: u64) -> f64 {
    let served = (first..end).map(|second| report["succeeded_by_second"][second as usize].as_f64().unwrap_or(0.0));
    served.sum::<f64>() / (end - first) as f64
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
async fn overload(cluster: &Members, core: usize, what: &str, load: &[&str], clients: u32) -> Result<(), String> {
    bench(cluster, core, &["put"], "--total=10000 --clients=100").await;
    let best = bench(cluster, core, load, &format!("--total=0 --duration=4 --clients={}", clients.max(12))).await;
    let (best, seconds) = (rate(&best, 1, 4), setting("DAYMARK_OVERLOAD_SECONDS", 8));

    let leader = cluster.wait_leader().await;
    let (term, caller) = (cluster.wait_status(leader).await.term, cluster.endpoint((leader + 1) % 3));
    let caller = Caller::connect(&caller).await;
    for id in 1..=LEASES {
        caller.ok(pb::LeaseGrantRequest { id, ttl: LEASE_TTL_SECS }).await;
    }
    // So many clients that the schedule never waits for one.
    let (offered, mut memory) = (OVERLOAD * best, 0);
    let clients = (offered * 1.2) as u64 * DEADLINE_SECS;
    let flags = format!(
        "--total=0 --duration={seconds} --rate={offered} --clients={clients} --call-timeout={DEADLINE_SECS} \
         --allow-errors"
    );
    let watch_memory = async {
        loop {
            let resident = (0..3).map(|member| process::resident_bytes(cluster.pid(member).expect("it runs")));
            memory = resident.fold(memory, u64::max);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let report = tokio::select! {
        report = bench(cluster, core, load, &flags) => report,
        lost = renew(&caller) => panic!("{lost}"),
        () = watch_memory => unreachable!(),
    };
    let begun = Instant::now();
    caller.put("after", "the overload").await;
    let recovery = begun.elapsed();

    // Until the first deadline has passed, even a queue without a bound serves in time.
    let served = rate(&report, DEADLINE_SECS + 1, seconds) / best;
    let calls = ["succeeded", "failed"].map(|field| report[field].as_f64().expect("a count"));
    let sent = (calls[0] + calls[1]) / seconds as f64 / best;
    let seen = format!(
        "{what}: at best {best:.0} a second; {sent:.1} times that was sent and {served:.2} served, p99 {:.2} s; {} MiB; \
         the next write took {recovery:.0?}; errors: {}",
        report["latency_micros"]["p99"].as_f64().expect("a time") / 1e6,
        memory >> 20,
        report["errors"]
    );
    println!("{seen}");
    assert_eq!(caller.ok(pb::LeaseLeasesRequest {}).await.leases.len() as i64, LEASES, "{seen}");
    for member in 0..3 {
        assert_eq!(cluster.wait_status(member).await.term, term, "there was an election: {seen}");
    }
    assert!(memory <= MEMORY_MAX, "{seen}");
    if served >= SERVED_MIN && sent >= 0.9 * OVERLOAD && recovery <= RECOVERY_MAX { Ok(()) } else { Err(seen) }
}
