//! A member without clients rests: its threads wake rarely and it holds little memory. The tests count wake-ups, which
//! do not depend on the speed of the machine. Under a light load, the threads of its request path share one core.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_tests::{
    changing::eventually,
    process::{Program, Server},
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

/// The threads that a request passes.
const REQUEST_PATH: [&str; 4] = ["net-0", "raft", "wal", "apply"];

/// A file in the /proc directory of the thread with this name; empty if the kernel has no such file.
fn thread_file(server: &Server, name: &str, file: &str) -> String {
    let mut threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs").flatten();
    let is_named = |comm: String| comm.trim_end() == name;
    let thread = threads.find(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(is_named));
    fs::read_to_string(thread.expect("the thread runs").path().join(file)).unwrap_or_default()
}

/// The cores that the thread with this name may use, as a list such as `0-3`.
fn cores_of(server: &Server, name: &str) -> String {
    let status = thread_file(server, name, "status");
    status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("a list").trim().to_owned()
}

/// Whether the kernel reports that the request path has waited for a core less than a fifth as long as it has run.
fn has_found_idle_cores(server: &Server) -> bool {
    let sum = |field: usize| -> u64 {
        let nanos = |name| thread_file(server, name, "schedstat").split(' ').nth(field)?.parse::<u64>().ok();
        REQUEST_PATH.into_iter().filter_map(nanos).sum()
    };
    5 * sum(1) < sum(0)
}

#[test]
fn the_request_path_shares_a_core_under_a_light_load() {
    let start = |flags| Server::start(&Program::daymark(), flags);
    let (shared, free) = (start(&[]), start(&["--daymark-share-core=false"]));
    let (all, runtime, begun) = (cores_of(&free, "apply"), runtime(), Instant::now());
    let path = || REQUEST_PATH.map(|name| cores_of(&shared, name));
    let is_one_core = |cores: [String; 4]| cores[0].parse::<usize>().is_ok() && cores.iter().all(|of| *of == cores[0]);
    let mut is_pinned = false;
    while !is_pinned && begun.elapsed() < Duration::from_secs(30) {
        for server in [&shared, &free] {
            runtime.block_on(async {
                let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
                client.kv().put("key", "value").await.expect("it serves");
            });
        }
        thread::sleep(Duration::from_millis(20));
        is_pinned = is_one_core(path());
    }
    if !all.contains(['-', ',']) || !is_pinned && !has_found_idle_cores(&shared) {
        let why = "the machine has no second idle core, or its kernel has no scheduler statistics";
        return daymark_tests::skip::unable("the_request_path_shares_a_core_under_a_light_load", why);
    }
    assert!(is_pinned, "{:?}", path());
    assert_eq!([cores_of(&shared, "upkeep"), cores_of(&free, "apply")], [&all[..], &all[..]]);
    eventually("an idle member has all cores", || path().iter().all(|cores| *cores == all));
}

#[test]
fn a_new_member_holds_little_memory() {
    let server = Server::start(&Program::daymark(), &["--daymark-net-threads=2"]);
    let kib = status_number(&format!("/proc/{}", server.pid()), "RssAnon:");
    let huge_pages = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    if huge_pages.contains("[always]") {
        return daymark_tests::skip::unable("a_new_member_holds_little_memory", "the kernel gives out huge pages");
    }
    assert!((1..=ANONYMOUS_KIB_MAX).contains(&kib), "{kib} KiB");
}
