//! A member stays within the memory of a small container. It reads the limit from files that the test has made, so the
//! kernel kills nothing.

use std::{fs, time::Duration};

use daymark_api::etcdserverpb::{self as pb, request_op::Request as Op};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{
    caller::{self, Caller},
    command::{Run, daymark},
    process::{Program, Server},
    wait::WAIT_MAX,
};
use futures_util::future::join_all;
use tempfile::TempDir;

const LIMIT_BYTES: u64 = 192 << 20;

/// The memory that the kernel cannot take back from a process.
fn anonymous_bytes(pid: u32) -> u64 {
    status_bytes(pid, "RssAnon:")
}

fn status_bytes(pid: u32, label: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let kibibytes = status.lines().find_map(|line| line.strip_prefix(label)?.trim().strip_suffix(" kB"));
    kibibytes.expect("Linux has it").parse::<u64>().expect("a number") << 10
}

/// A member in such a container, and the files that describe it.
fn start(test: &str) -> Option<(Server, TempDir)> {
    start_with_limit(test, LIMIT_BYTES)
}

/// Changes the limit in the files of [`start_with_limit`].
pub fn set_limit(groups: &TempDir, limit_bytes: u64) {
    for name in ["memory.max", "memory/memory.limit_in_bytes"] {
        // The member must not find an empty file.
        fs::write(groups.path().join("next"), limit_bytes.to_string()).expect("written");
        fs::rename(groups.path().join("next"), groups.path().join(name)).expect("renamed");
    }
}

pub fn start_with_limit(test: &str, limit_bytes: u64) -> Option<(Server, TempDir)> {
    let groups = tempfile::tempdir().expect("a directory");
    fs::create_dir(groups.path().join("memory")).expect("made");
    set_limit(&groups, limit_bytes);
    let program = Program::daymark().with_mount_or_skip(test, groups.path(), "/sys/fs/cgroup")?;
    // The request timeout follows from this one.
    Some((Server::start(&program, &["--election-timeout=30000"]), groups))
}

#[tokio::test]
async fn writes_and_events_return_more_values_than_fit_into_memory() {
    const KEYS: usize = 60;
    let Some((server, _groups)) = start("writes_and_events_return_more_values_than_fit_into_memory") else { return };
    let caller = Caller::connect(&server.endpoint()).await;
    let value = "v".repeat(1_000_000);
    for number in 0..KEYS {
        caller.put(&format!("k{number}"), &value).await;
    }
    let branch = |op| vec![pb::RequestOp { request: Some(op) }];
    let create = pb::TxnRequest {
        compare: vec![pb::Compare {
            key: "k0".into(),
            target_union: Some(pb::compare::TargetUnion::Version(0)),
            ..Default::default()
        }],
        success: branch(Op::RequestPut(caller::put("k0", ""))),
        failure: branch(Op::RequestRange(caller::get("k0"))),
    };
    for mut conflict in join_all((0..200).map(|_| caller.ok(create.clone()))).await {
        let read = conflict.responses.remove(0).response;
        assert!(matches!(read, Some(pb::response_op::Response::ResponseRange(range)) if range.kvs[0].value == value));
    }

    let watch = pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), prev_kv: true, ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(watch)) };
    let other = Caller::connect(&server.endpoint()).await;
    let _stalled = other.stream(watch.clone()).await.expect("a stream");
    let mut reading = caller.stream(watch).await.expect("a stream");
    assert!(reading.message().await.created);
    caller.ok(pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false }).await;
    let events = reading.message().await.events;
    assert_eq!(events.iter().flat_map(|event| &event.prev_kv).filter(|kv| kv.value == value).count(), KEYS);
}

#[tokio::test]
async fn large_lists_at_once_stay_within_a_small_container() {
    let Some((server, _groups)) = start("large_lists_at_once_stay_within_a_small_container") else { return };
    let config = Config { request_timeout: Some(WAIT_MAX), read_retries: 0, ..Config::new([server.endpoint()]) };
    let kv = || Client::new(config.clone()).expect("a valid endpoint").kv();
    let writer = kv();
    for hundreds in 0..40 {
        let put = |number| writer.put(format!("pods/{hundreds}/{number}"), vec![7; 5000]);
        join_all((0..100).map(put)).await.into_iter().for_each(|put| drop(put.expect("a put")));
    }
    let mut peak = 0;
    for _ in 0..3 {
        let list = |_| {
            let kv = kv();
            tokio::spawn(async move { kv.get(KeyRange::prefix("pods/")).await.map(|list| list.kvs.len()) })
        };
        let lists: Vec<_> = (0..16).map(list).collect();
        while lists.iter().any(|list| !list.is_finished()) {
            peak = peak.max(anonymous_bytes(server.pid()));
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        for list in join_all(lists).await.into_iter().map(|list| list.expect("no panic")) {
            assert_eq!(list.expect("every list is served"), 4000);
        }
    }
    assert!(peak < LIMIT_BYTES, "{} MiB", peak >> 20);

    let put = |number| writer.put(format!("pods/large/{number}"), vec![7; 16_000]);
    join_all((0..1000).map(put)).await.into_iter().for_each(|put| drop(put.expect("a put")));
    daymark(&["del", "pods/", "--prefix", "--command-timeout=30s", "--endpoints", &server.endpoint()])
        .run()
        .expect(0, &["5000"]);

    for number in 0..40 {
        writer.put(format!("large/{number}"), vec![7; 1_000_000]).await.expect("a put");
    }
    let delete = ["del", "large/", "--prefix", "--command-timeout=30s", "--endpoints", &server.endpoint()];
    daymark(&[&delete[..], &["--prev-kv"]].concat()).run().expect(0, &["large/39"]);
}

/// The most memory that a process has ever had, without that of mapped files.
fn peak_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:") - status_bytes(pid, "RssFile:")
}

#[tokio::test]
async fn small_requests_that_would_load_many_large_values_are_refused() {
    let Some((server, _groups)) = start("small_requests_that_would_load_many_large_values_are_refused") else { return };
    let endpoint = server.endpoint();
    let caller = Caller::connect(&endpoint).await;
    for number in 0..250 {
        caller.put(&format!("k{number}"), &"v".repeat(1_000_000)).await;
    }
    daymark(&["del", "k", "--prefix", "--endpoints", &endpoint]).run().expect(0, &["250"]);
    let create =
        ["bookmark", "create", "b", "k", "--prefix", "--prev-kv", "--start-revision=252", "--endpoints", &endpoint];
    daymark(&create).run().expect(1, &["16 MiB in one revision"]);
    assert!(peak_bytes(server.pid()) < LIMIT_BYTES);

    for number in 0..50 {
        caller.put(&format!("k{number}"), &"v".repeat(1_000_000)).await;
    }
    let kinds: [fn(&str) -> Op; 4] = [
        |key| Op::RequestPut(pb::PutRequest { ignore_value: true, ..caller::put(key, "") }),
        |key| Op::RequestRange(caller::get(key)),
        |key| Op::RequestPut(pb::PutRequest { prev_kv: true, ..caller::put(key, "") }),
        |key| {
            Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.to_owned().into(),
                prev_kv: true,
                ..Default::default()
            })
        },
    ];
    let txn = |kind: fn(&str) -> Op, count: usize| {
        let ops = (0..count).map(|number| kind(&format!("k{number}"))).chain([Op::RequestPut(caller::put("z", ""))]);
        pb::TxnRequest { success: ops.map(|op| pb::RequestOp { request: Some(op) }).collect(), ..Default::default() }
    };
    let refusal = caller.refused(txn(kinds[0], 50)).await;
    assert!(refusal.message.contains("bytes of memory"), "{refusal:?}");
    caller.ok(txn(kinds[0], 14)).await;
    // Values that are only returned are read while they are sent.
    for kind in &kinds[1..] {
        for number in 0..50 {
            caller.put(&format!("k{number}"), &"v".repeat(1_000_000)).await;
        }
        caller.ok(txn(*kind, 50)).await;
    }
    assert!(peak_bytes(server.pid()) < LIMIT_BYTES);
}

#[tokio::test]
async fn many_watchers_of_one_delete_stay_within_a_small_container() {
    const KEYS: usize = 6000;
    let Some((server, _groups)) = start("many_watchers_of_one_delete_stay_within_a_small_container") else { return };
    let (caller, value) = (Caller::connect(&server.endpoint()).await, "v".repeat(1900));
    let watch = async |start_revision| {
        let (key, range_end) = ("k".into(), "l".into());
        let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let own = Caller::connect(&server.endpoint()).await;
        let mut stream = own.stream(request).await.expect("a stream");
        assert!(stream.message().await.created);
        (own, stream)
    };
    for keys in Vec::from_iter((0..KEYS).map(|number| format!("k{number}"))).chunks(200) {
        join_all(keys.iter().map(|key| caller.put(key, &value))).await;
    }
    let mut watchers = join_all((0..25).map(|_| watch(0))).await;
    let deleted = caller.ok(pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false }).await;
    for _ in 0..25 {
        watchers.push(watch(deleted.header.expect("a header").revision).await);
    }
    // The last ones can be served only if the first ones, which have not read yet, give way.
    for (_, stream) in watchers.iter_mut().rev() {
        let events = stream.message().await.events;
        assert_eq!(events.iter().flat_map(|event| &event.prev_kv).filter(|kv| kv.value == value).count(), KEYS);
    }
    assert!(peak_bytes(server.pid()) < LIMIT_BYTES, "{} MiB", peak_bytes(server.pid()) >> 20);
}
