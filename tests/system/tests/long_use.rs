//! A store that is rewritten, deleted and compacted for long: it stays within its quota, its space returns by itself,
//! and neither a full volume nor a quota of the file system ends a member.

use std::fs;
use std::time::{Duration, Instant};

use daymark_client::watch::{Update, WatchOptions};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::cluster::Cluster;
use daymark_tests::powercut::LoopDisk;
use daymark_tests::process::{Program, Server, http_get};
use daymark_tests::wait::eventually;
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, soak};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{faults::fill, waiting::daymark_with};

const WAIT_MAX: Duration = Duration::from_secs(120);

/// Makes writes to RocksDB's tables fail with EDQUOT as long as the file `MARKER` exists. Before that, they hang
/// as long as `MARKER.hang` exists, too.
const EXCEEDED_QUOTA: &str = r#"
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t write(int file, const void *bytes, size_t count) {
    char link[32], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = access("MARKER", F_OK) == 0 ? readlink(link, path, sizeof path) : 0;
    if (length > 4 && memcmp(path + length - 4, ".sst", 4) == 0) {
        while (access("MARKER.hang", F_OK) == 0) usleep(10000);
        errno = EDQUOT;
        return -1;
    }
    return syscall(SYS_write, file, bytes, count);
}"#;

/// The value of a metric without labels.
pub fn metric(port: u16, name: &str) -> f64 {
    let metrics = http_get(port, "/metrics").expect("an answer").1;
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("no metric {name}"))
}

fn client(endpoint: &str) -> Client {
    Client::new(Config { request_timeout: Some(WAIT_MAX), ..Config::new([endpoint]) }).expect("a valid endpoint")
}

/// A value that does not compress.
fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    StdRng::seed_from_u64(seed).fill(&mut value[..]);
    value
}

/// `python3 -m harness.bench.soak` is the long form.
#[test]
fn a_soak_fits_where_it_fits_into_etcd() {
    const QUOTA_BYTES: u64 = 32 << 20;
    let Some(etcd) = etcd::oracle_or_skip("a_soak_fits_where_it_fits_into_etcd") else { return };
    let soak = |program: &Program, quota_bytes: u64, passes: u64| {
        // No election may fail a call of the load.
        let cluster = Cluster::builder(3)
            .program(program)
            .flags(&[&format!("--quota-backend-bytes={quota_bytes}"), "--election-timeout=3000"])
            .start();
        let endpoints = [0, 1, 2].map(|member| cluster.endpoint(member));
        let figures =
            runtime().block_on(soak::run(&endpoints, QUOTA_BYTES, &|written| written >= passes * QUOTA_BYTES));
        (cluster, figures.expect("no call fails"))
    };
    // With so small a quota, etcd's own overhead could raise its alarm.
    let of_etcd = soak(&etcd, 4 * QUOTA_BYTES, 1).1;
    let (cluster, figures) = soak(&Program::daymark(), QUOTA_BYTES, 3);
    println!("{figures:?}\netcd: {of_etcd:?}");
    assert!(figures.size_bytes_max <= of_etcd.size_bytes_max);
    let of_all = |name| [0, 1, 2].map(|member| metric(cluster.client_port(member), name));
    eventually("all members count the same", || {
        let sizes = of_all("etcd_mvcc_db_total_size_in_bytes");
        sizes == [sizes[0]; 3]
    });
    // The rest is garbage below the thresholds of three column families.
    let bytes_max = (figures.live_bytes * 3 / 2 + (24 << 20)) as f64;
    eventually("the space returns", || of_all("daymark_state_files_bytes").iter().all(|bytes| *bytes < bytes_max));
}

/// Their previous values are more than apply reads for events, so the watchers get them from history.
#[test]
fn watchers_see_a_delete_of_many_large_values() {
    let server = Server::start(&Program::daymark(), &[]);
    runtime().block_on(async {
        let client = client(&server.endpoint());
        for number in 0..30 {
            client.kv().put(format!("k{number:02}"), noise(number, 500_000)).await.expect("put");
        }
        eventually("the format is raised", || metric(server.client_port(), "daymark_format_version") >= 3.0);
        let mut watchers = Vec::new();
        for prev_kv in [false, true] {
            let options = WatchOptions { prev_kv, ..WatchOptions::default() };
            watchers.push((prev_kv, client.watch().start(KeyRange::prefix("k"), options).await.expect("a watch")));
        }
        for number in 0..30 {
            client.kv().put(format!("k{number:02}"), noise(30 + number, 500_000)).await.expect("put");
        }
        client.kv().delete(KeyRange::prefix("k")).await.expect("deleted");
        for (prev_kv, mut watcher) in watchers {
            let mut previous = Vec::new();
            while previous.len() < 60 {
                let update = tokio::time::timeout(WAIT_MAX, watcher.next()).await.expect("in time").expect("no error");
                if let Some(Update::Events(events)) = update {
                    previous.extend(events.into_iter().map(|event| event.prev_kv.map(|kv| kv.value.to_vec())));
                }
            }
            assert!(previous.into_iter().eq((0..60).map(|seed| prev_kv.then(|| noise(seed, 500_000)))));
        }
    });
}

#[test]
fn deleting_and_compacting_empties_a_full_volume() {
    // Values that history copies, and large ones.
    for bytes in [12_000, 500_000] {
        let Some(disk) = LoopDisk::mount_or_skip("deleting_and_compacting_empties_a_full_volume", 384 << 20) else {
            return;
        };
        let server = Server::start_on(&Program::daymark(), &disk.root().join("data"), &["--unsafe-no-fsync"]);
        runtime().block_on(async {
            let (kv, key) = (client(&server.endpoint()).kv(), |number: u64| format!("k{number:06}"));
            let (mut stored, mut refusals) = (0, 0);
            // A merge may take the space for a moment.
            while refusals < 10 {
                match kv.put(key(stored), noise(stored, bytes)).await {
                    Ok(_) => (stored, refusals) = (stored + 1, 0),
                    Err(error) if error.to_string().contains("space exceeded") => {
                        refusals += 1;
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    Err(error) => panic!("{error}: {}", server.log()),
                }
            }
            assert!(stored * bytes as u64 > 50_000_000, "only {stored} values of {bytes} bytes");
            let (step, begun) = (8_000_000 / bytes, Instant::now());
            for first in (0..stored).step_by(step) {
                let deleted = loop {
                    match kv.delete(KeyRange::between(key(first), key(first + step as u64))).await {
                        Ok(deleted) => break deleted,
                        Err(error) => assert!(
                            error.to_string().contains("space exceeded") && begun.elapsed() < WAIT_MAX,
                            "{error}"
                        ),
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                };
                kv.compact(deleted.header.expect("a header").revision, false).await.expect("compacted");
            }
            eventually("the space returns", || metric(server.client_port(), "daymark_state_files_bytes") < 30e6);
            eventually("writes are served", || server.is_healthy());
            kv.put("again", noise(0, bytes)).await.expect("there is room");
        });
    }
}

/// Both its log and its state find the disk full.
#[tokio::test]
async fn a_follower_waits_while_its_volume_is_full() {
    let Some(disk) = LoopDisk::mount_or_skip("a_follower_waits_while_its_volume_is_full", 512 << 20) else { return };
    let data = [(2, disk.root().join("data"))];
    let flags = ["--election-timeout=3000", "--unsafe-no-fsync"];
    let mut cluster = Cluster::builder(3).relays().flags(&flags).data_dirs(&data).start();
    let (ballast, begun) = (fill(&disk), Instant::now());
    while cluster.wait_leader().await == 2 {
        assert!(begun.elapsed() < WAIT_MAX, "it still leads");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (kv, mut revision) = (client(&cluster.endpoint(cluster.wait_leader().await)).kv(), 0);
    for number in 0..120 {
        let put = kv.put(format!("k{}", number % 10), noise(number, 1_000_000)).await;
        revision = put.expect("two members have room").header.expect("a header").revision;
    }
    cluster.assert_alive(2);
    fs::remove_file(ballast).expect("make room");
    cluster.wait_healthy_async(2, WAIT_MAX).await;
    let last = client(&cluster.endpoint(2)).kv().get("k9").await.expect("it has caught up");
    assert!(last.kvs[0].mod_revision == revision && last.kvs[0].value == noise(119, 1_000_000));
}

#[test]
fn a_quota_of_the_file_system_does_not_end_a_member() {
    let directory = tempfile::tempdir().expect("a directory");
    let marker = directory.path().join("exceeded");
    let program = daymark_with(&EXCEEDED_QUOTA.replace("MARKER", &marker.to_string_lossy()), directory.path());
    let server = Server::start(&program, &[]);
    runtime().block_on(async {
        let kv = client(&server.endpoint()).kv();
        let revision = kv.put("before", "1").await.expect("put").header.expect("a header").revision;
        fs::write(&marker, "").expect("written");
        let refusal = kv.compact(revision, true).await.expect_err("its flush fails");
        assert!(refusal.to_string().contains("not enough room"), "{refusal}");
        // It is committed, and waits for the disk. Its caller gives up.
        let _ = tokio::time::timeout(Duration::from_secs(1), kv.put("during", "2")).await;
        eventually("the member says why it waits", || server.log().contains("the state waits for space"));
        eventually("it reports that", || !server.is_healthy());
        fs::remove_file(&marker).expect("removed");
        eventually("the member goes on", || server.is_healthy());
        kv.put("after", "3").await.expect("put");
        assert_eq!(kv.get(KeyRange::prefix("")).await.expect("read").kvs.len(), 3);
    });
}

/// All memtables are full, so a write waits for the flush when that fails.
#[test]
fn a_member_goes_on_after_a_slow_flush_has_found_no_space() {
    let directory = tempfile::tempdir().expect("a directory");
    let (marker, hang) = (directory.path().join("exceeded"), directory.path().join("exceeded.hang"));
    let program = daymark_with(&EXCEEDED_QUOTA.replace("MARKER", &marker.to_string_lossy()), directory.path());
    let server = Server::start(&program, &["--daymark-memory-budget-bytes=67108864", "--unsafe-no-fsync"]);
    runtime().block_on(async {
        let kv = client(&server.endpoint()).kv();
        [&hang, &marker].iter().for_each(|path| fs::write(path, "").expect("written"));
        let mut written = 0;
        while let Ok(put) =
            tokio::time::timeout(Duration::from_secs(3), kv.put(format!("k{written}"), noise(written, 500_000))).await
        {
            put.expect("a memtable has room");
            written += 1;
            assert!(written < 1000, "no write waits for the flush");
        }
        fs::remove_file(&hang).expect("removed");
        eventually("the member says why it waits", || server.log().contains("the state waits for space"));
        eventually("it reports that", || !server.is_healthy());
        fs::remove_file(&marker).expect("removed");
        eventually("the member goes on", || server.is_healthy());
        let waited = kv.get(format!("k{written}")).await.expect("read");
        assert!(waited.kvs[0].value == noise(written, 500_000));
    });
}
