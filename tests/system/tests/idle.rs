//! A member without clients rests: its threads wake rarely and it holds little memory. The tests count wake-ups, which
//! do not depend on the speed of the machine. A write wakes only the threads that it needs.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_tests::{
    process::{Program, Server},
    wait::eventually,
    wire::runtime,
};

/// All threads together wake at most this often in a second. A busy member's periodic work alone needs 60.
const WAKES_PER_SECOND_MAX: f64 = 25.0;
/// Memory of a new member, without the pages of the program's file.
const ANONYMOUS_KIB_MAX: u64 = 16 << 10;

/// The number after `name` in a status file of /proc; 0 if the thread has ended.
fn status_number(path: &str, name: &str) -> u64 {
    let status = fs::read_to_string(format!("{path}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.map_or(0, |line| line.split_whitespace().next().and_then(|number| number.parse().ok()).expect("a number"))
}

fn wakes(server: &Server) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs").flatten();
    threads.map(|thread| status_number(&thread.path().to_string_lossy(), "voluntary_ctxt_switches:")).sum()
}

fn wakes_per_second(server: &Server) -> f64 {
    let (before, begun) = (wakes(server), Instant::now());
    thread::sleep(Duration::from_secs(2));
    // A thread that has ended meanwhile takes its count with it.
    let wakes = wakes(server).checked_sub(before);
    wakes.map_or(f64::INFINITY, |wakes| wakes as f64 / begun.elapsed().as_secs_f64())
}

#[test]
fn a_lone_member_rests_after_its_start_and_after_a_write() {
    let server = Server::start(&Program::daymark(), &["--daymark-net-threads=2"]);
    eventually("it rests after its start", || wakes_per_second(&server) <= WAKES_PER_SECOND_MAX);
    runtime().block_on(async {
        let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
        client.kv().put("key", "value").await.expect("a member that rests serves");
    });
    eventually("it rests after a write", || wakes_per_second(&server) <= WAKES_PER_SECOND_MAX);
}

/// A file in the /proc directory of the thread with this name; empty if the kernel has no such file.
fn thread_file(server: &Server, name: &str, file: &str) -> String {
    let mut threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs").flatten();
    let is_named = |comm: String| comm.trim_end() == name;
    let thread = threads.find(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(is_named));
    fs::read_to_string(thread.expect("the thread runs").path().join(file)).unwrap_or_default()
}

#[test]
fn a_write_wakes_only_its_caller_and_its_watchers() {
    use daymark_client::{
        KeyRange,
        watch::{Update, WatchOptions},
    };
    const THREADS: usize = 16;
    const PUTS: u64 = 1000;
    let server = Server::start(&Program::daymark(), &[&format!("--daymark-net-threads={THREADS}")]);
    let wakes = || -> [u64; THREADS] {
        std::array::from_fn(|thread| {
            let status = thread_file(&server, &format!("net-{thread}"), "status");
            let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            count.expect("a count").trim().parse().expect("a number")
        })
    };
    runtime().block_on(async {
        // A new connection goes to the thread with the fewest, so every thread gets a watcher.
        let mut watchers = Vec::new();
        for number in 0..2 * THREADS {
            let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
            let watcher = client.watch().start(KeyRange::prefix(format!("{number}/")), WatchOptions::default()).await;
            watchers.push((watcher.expect("it starts"), client));
        }
        let (before, begun, (watcher, _)) = (wakes(), Instant::now(), &mut watchers[1]);
        let writer = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
        for _ in 0..PUTS {
            writer.kv().put("1/key", "value").await.expect("it serves");
            while !matches!(watcher.next().await.expect("it goes on"), Some(Update::Events(_))) {}
        }
        // The timers of a net thread wake it some fifteen times a second.
        let by_timers = (begun.elapsed().as_secs_f64() * 20.0) as u64;
        let woken: Vec<u64> = wakes().into_iter().zip(before).map(|(after, before)| after - before).collect();
        // Thread 0 has the member's other timers, too.
        assert!(woken.iter().filter(|wakes| **wakes > by_timers + PUTS / 10).count() <= 3, "{woken:?}");
    });
}

#[test]
fn a_new_member_holds_little_memory() {
    let server = Server::start(&Program::daymark(), &["--daymark-net-threads=2"]);
    let kib = status_number(&format!("/proc/{}", server.pid()), "RssAnon:");
    assert!((1..=ANONYMOUS_KIB_MAX).contains(&kib), "{kib} KiB");
}
