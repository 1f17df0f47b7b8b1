//! A member keeps in memory only what is used again, lets the page cache hold the rest, and follows its machine.

use std::os::unix::fs::PermissionsExt;
use std::{
    fs,
    time::{Duration, Instant},
};

use daymark_api::etcdserverpb::{self as pb, request_op::Request as Op};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{
    caller::{self, Caller},
    command::{Run, daymark},
    process::{Program, Server, http_get},
    syscalls::Injection,
    wait::{WAIT_MAX, eventually},
    wire::runtime,
};

use crate::small_machine::{set_limit, start_with_limit};

const VALUE_BYTES: usize = 5000;

fn metric(server: &Server, name: &str) -> u64 {
    let metrics = http_get(server.client_port(), "/metrics").expect("metrics").1;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect("the metric").parse::<f64>().expect("a number") as u64
}

/// Puts so many hundreds of Pods that do not compress. Neighbours in a list lie far apart in the files.
async fn put_pods(server: &Server, hundreds: usize) {
    let caller = Caller::connect(&server.endpoint()).await;
    caller.put("first", &"v".repeat(VALUE_BYTES)).await;
    eventually("the format has risen", || server.log().contains("raised the format"));
    let mut noise = 1_u64;
    let mut next = || {
        noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (noise >> 56) as u8
    };
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| next()).collect();
    for hundred in 0..hundreds {
        let put = |number| {
            let put = pb::PutRequest {
                value: value.clone().into(),
                ..caller::put(&format!("pods/{number:02}/{hundred:03}"), "")
            };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        caller.ok(pb::TxnRequest { success: (0..100).map(put).collect(), ..Default::default() }).await;
    }
}

async fn list(server: &Server, prefix: &'static str) -> usize {
    let config = Config { request_timeout: Some(WAIT_MAX), ..Config::new([server.endpoint()]) };
    Client::new(config).expect("a client").kv().get(KeyRange::prefix(prefix)).await.expect("a list").kvs.len()
}

#[tokio::test]
async fn values_are_cached_for_repeated_lists_within_todays_limit() {
    let name = "values_are_cached_for_repeated_lists_within_todays_limit";
    let Some((server, groups)) = start_with_limit(name, 4 << 30) else { return };
    put_pods(&server, 120).await;
    for bytes in [0..1 << 20, 60_000_000..70_000_000] {
        assert_eq!(list(&server, "pods/").await, 12_000);
        let cached = metric(&server, "daymark_value_cache_bytes");
        assert!(bytes.contains(&cached), "{cached}");
    }
    set_limit(&groups, 200 << 20);
    eventually("it has the new limit", || metric(&server, "daymark_memory_limit_bytes") == 200 << 20);
    eventually("values have left", || metric(&server, "daymark_value_cache_bytes") < 24 << 20);
    assert_eq!(list(&server, "pods/").await, 12_000);
    assert!(metric(&server, "daymark_value_cache_bytes") < 24 << 20);

    set_limit(&groups, 4 << 30);
    eventually("it has the old limit", || metric(&server, "daymark_memory_limit_bytes") == 4 << 30);
    // The caches follow a moment after the metric.
    let begun = Instant::now();
    while metric(&server, "daymark_value_cache_bytes") < 60_000_000 {
        assert!(begun.elapsed() < WAIT_MAX, "the cache does not grow again");
        assert_eq!(list(&server, "pods/").await, 12_000);
    }
}

#[tokio::test]
async fn a_delete_must_fit_into_the_limit_of_the_moment() {
    let Some((server, groups)) = start_with_limit("a_delete_must_fit_into_the_limit_of_the_moment", 256 << 20) else {
        return;
    };
    let endpoints = ["--endpoints", &server.endpoint(), "--command-timeout=60s"];
    let fill = ["bench", "txn-put", "--txn-ops=100", "--total=400", "--val-size=1500", "--key-space-size=40000"];
    daymark(&[&fill[..], &["--disposable"], &endpoints[..2]].concat()).run().expect(0, &[]);
    let delete = |limit_bytes| {
        set_limit(&groups, limit_bytes);
        eventually("it has the limit", || metric(&server, "daymark_memory_limit_bytes") == limit_bytes);
        daymark(&[&["del", "--prefix", ""], &endpoints[..]].concat()).run()
    };
    delete(192 << 20).expect(1, &["memory"]);
    delete(4 << 30).expect(0, &[]);
}

#[test]
fn only_a_long_list_reads_files_through_and_only_if_they_fit() {
    const STORE_BYTES: u64 = 300 * 100 * VALUE_BYTES as u64;
    let name = "only_a_long_list_reads_files_through_and_only_if_they_fit";
    let Some((mut server, groups)) = start_with_limit(name, 4 << 30) else { return };
    runtime().block_on(put_pods(&server, 300));
    // Three hundredths of the store, and a fifth.
    let (short, long) = (&["pods/00/", "pods/01/", "pods/02/"][..], &["pods/0", "pods/1"][..]);
    for (limit_bytes, prefixes, is_read_through) in
        [(4 << 30, short, false), (192 << 20, long, false), (4 << 30, long, true)]
    {
        server.terminate();
        set_limit(&groups, limit_bytes);
        server.restart();
        let read_bytes = || {
            let counts = fs::read_to_string(format!("/proc/{}/io", server.pid())).expect("it runs");
            counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<u64>().ok()).expect("a count")
        };
        let Some(_slow) = Injection::slow_reads(name, server.pid(), Duration::from_millis(1)) else { return };
        let before = read_bytes();
        assert!(prefixes.iter().all(|prefix| runtime().block_on(list(&server, prefix)) >= 300));
        let expected = if is_read_through { STORE_BYTES / 2..STORE_BYTES * 3 / 2 } else { 0..STORE_BYTES / 3 };
        assert!(expected.contains(&(read_bytes() - before)), "{prefixes:?}, {limit_bytes}: {}", read_bytes() - before);
    }
}

#[test]
fn background_threads_are_nicer_than_a_nice_process() {
    let dir = tempfile::tempdir().expect("a directory");
    let binary = dir.path().join("nice-daymark");
    let script = format!("#!/bin/sh\nexec nice -n 7 '{}' \"$@\"\n", Program::daymark().binary.display());
    fs::write(&binary, script)
        .and_then(|()| fs::set_permissions(&binary, PermissionsExt::from_mode(0o755)))
        .expect("made");
    let server = Server::start(&Program { binary, ..Program::daymark() }, &[]);
    let nice = |name: &str| {
        let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs").flatten();
        let mut stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        stats.find_map(|stat| stat.split_once(&format!("({name}) "))?.1.split(' ').nth(16)?.parse::<i32>().ok())
    };
    assert_eq!(nice("rocksdb:low"), Some((nice("apply").expect("the thread runs") + 5).min(19)));
}
