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

/// The cores that the thread with this name may use, as a list such as `0-3`.
fn cores_of(server: &Server, name: &str) -> String {
    let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs").flatten();
    let mut statuses = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
    let status = statuses.find(|status| status.starts_with(&format!("Name:\t{name}\n"))).expect("the thread runs");
    status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("a list").trim().to_owned()
}

#[test]
fn the_request_path_shares_a_core_under_a_light_load() {
    let [shared, free] =
        [&[][..], &["--daymark-share-core=false"]].map(|flags| Server::start(&Program::daymark(), flags));
    let all = cores_of(&free, "apply");
    let has_statistics = fs::read_to_string("/proc/self/schedstat").is_ok_and(|times| !times.starts_with("0 "));
    if !all.contains(['-', ',']) || !has_statistics {
        let why = "there is one core, or the kernel has no scheduler statistics";
        return daymark_tests::skip::unable("the_request_path_shares_a_core_under_a_light_load", why);
    }
    let path = |server| ["net-0", "raft", "wal", "apply"].map(|name| cores_of(server, name));
    let runtime = runtime();
    eventually("they share one core", || {
        for server in [&shared, &free] {
            runtime.block_on(async {
                let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
                client.kv().put("key", "value").await.expect("it serves");
            });
        }
        let cores = path(&shared);
        cores[0].parse::<usize>().is_ok() && cores.iter().all(|core| *core == cores[0])
    });
    assert_eq!([cores_of(&shared, "upkeep"), cores_of(&free, "apply")], [&all[..], &all[..]]);
    eventually("an idle member has all cores", || path(&shared).iter().all(|cores| *cores == all));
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
