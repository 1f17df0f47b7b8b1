//! A member stays within the memory of a small container. It reads the limit from files that the test has made, so the
//! kernel kills nothing.

use std::{fs, time::Duration};

use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{
    command::{Run, daymark},
    process::{Program, Server},
    wait::WAIT_MAX,
};
use futures_util::future::join_all;

const LIMIT_BYTES: u64 = 192 << 20;

/// The memory that the kernel cannot take back from a process.
fn anonymous_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
    kibibytes.expect("Linux has it").parse::<u64>().expect("a number") << 10
}

#[tokio::test]
async fn large_lists_at_once_stay_within_a_small_container() {
    let groups = tempfile::tempdir().expect("a directory");
    fs::create_dir(groups.path().join("memory")).expect("made");
    for name in ["memory.max", "memory/memory.limit_in_bytes"] {
        fs::write(groups.path().join(name), LIMIT_BYTES.to_string()).expect("written");
    }
    let test = "large_lists_at_once_stay_within_a_small_container";
    let Some(program) = Program::daymark().with_mount_or_skip(test, groups.path(), "/sys/fs/cgroup") else { return };
    let server = Server::start(&program, &[]);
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
            assert!(list.as_ref().map_or_else(|error| error.to_string().contains("memory"), |keys| *keys == 4000));
        }
    }
    assert!(peak < LIMIT_BYTES, "{} MiB", peak >> 20);
    assert_eq!(writer.get(KeyRange::prefix("pods/")).await.expect("one list alone is served").kvs.len(), 4000);

    for number in 0..40 {
        writer.put(format!("large/{number}"), vec![7; 1_000_000]).await.expect("a put");
    }
    let delete = ["del", "large/", "--prefix", "--command-timeout=30s", "--endpoints", &server.endpoint()];
    daymark(&[&delete[..], &["--prev-kv"]].concat()).run().expect(1, &["memory"]);
    daymark(&delete).run().expect(0, &["40"]);
}
