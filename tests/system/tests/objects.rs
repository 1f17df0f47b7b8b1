//! Objects of the sizes that Kubernetes has: `daymark bench kubernetes`, and a disk that has to be waited for.

use std::time::{Duration, Instant};

use daymark_client::kv::{GetOptions, PutOptions};
use daymark_client::txn::{Op, Txn};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::command::{Run, daymark};
use daymark_tests::process::{Program, Server};
use daymark_tests::syscalls::Injection;
use daymark_tests::wait::eventually;
use daymark_tests::wire::runtime;
use futures_util::future::{join_all, join3};
use serde_json::Value;

use crate::commands::lettered;

#[test]
fn a_control_plane_is_played_twice_on_one_store() {
    let (cluster, dir) = (lettered(1).start(), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("report.json");
    let load =
        format!("bench kubernetes --nodes 20 --rate 211 --clients 8 --conns 2 --duration 4 --json {}", file.display());
    for _ in 0..2 {
        cluster.ask(0, &load).expect(0, &["0 missing, 0 repeated"]);
        let report: Value = serde_json::from_slice(&std::fs::read(&file).expect("a report")).expect("JSON");
        for kind in ["lease", "node", "pod", "event", "revision", "compaction", "cache fill"] {
            assert!(report["kinds"][kind]["succeeded"].as_u64() > Some(0), "{kind}: {report}");
        }
        assert!(report["watch"]["events"].as_u64() > report["succeeded"].as_u64(), "three API servers get them");
    }
    cluster
        .ask(0, "bench kubernetes --nodes 5 --stored-nodes 6")
        .expect(1, &["--stored-nodes must not exceed --nodes"]);
    cluster.ask(0, "put /registry/pods/real value").expect(0, &[]);
    cluster.ask(0, &load).expect(1, &["the store has other keys"]);
}

/// The values would exceed the tenant's limit if they counted.
#[test]
fn many_pods_are_deleted_while_a_member_is_down() {
    let mut cluster = lettered(3).start();
    cluster.ask(0, "tenant create blue --open --allow-unprotected").expect(0, &[]);
    cluster.ask(0, "bench put --tenant=blue --total=4000 --val-size=12000 --clients=20").expect(0, &[]);
    let endpoint = cluster.endpoint(0);
    cluster.terminate(2);
    cluster.wait_healthy(0);
    let delete = ["del", "--tenant=blue", "--prefix", "", "--command-timeout=30s", "--endpoints", &endpoint];
    daymark(&delete).run().expect(0, &["4000"]);
}

/// One after the other, the reads of either part would take twice the time that is allowed.
#[test]
fn reads_and_writes_wait_for_the_disk_side_by_side() {
    const DELAY: Duration = Duration::from_millis(300);
    const CALLS: u32 = 64;
    let mut server = Server::start(&Program::daymark(), &["--daymark-net-threads=1"]);
    let connect = |server: &Server| Client::new(Config::new([server.endpoint()])).expect("a client").kv();
    let (key, value) = (|number: u32| format!("pods/{number:03}"), |number: u32| vec![number as u8; 5000]);
    runtime().block_on(async {
        let kv = connect(&server);
        kv.put("first", value(0)).await.expect("a put");
        eventually("the format has risen", || server.log().contains("raised the format"));
        for number in 0..2 * CALLS {
            kv.put(key(number), value(number)).await.expect("a put");
        }
    });
    server.terminate();
    server.restart();
    runtime().block_on(async {
        let kv = connect(&server);
        kv.get("first").await.expect("the files are open");
        let name = "reads_and_writes_wait_for_the_disk_side_by_side";
        let Some(_slow) = Injection::slow_reads(name, server.pid(), DELAY) else { return };
        let begun = Instant::now();
        let read = async |number| assert_eq!(kv.get(key(number)).await.expect("a read").kvs[0].value, value(number));
        join_all((0..CALLS).map(read)).await;
        assert!((DELAY..DELAY * CALLS / 2).contains(&begun.elapsed()), "{:?}", begun.elapsed());

        let begun = Instant::now();
        let replace = async |number| {
            let options = PutOptions { prev_kv: true, ..Default::default() };
            let replaced = kv.put_with(key(number), "new", options).await.expect("a put").prev_kv;
            assert_eq!(replaced.expect("a pair").value, value(number));
        };
        join_all((CALLS..2 * CALLS).map(replace)).await;
        assert!((DELAY..DELAY * CALLS / 2).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    });
}

/// Such a watch makes several reads, one after the other.
#[test]
fn the_watch_of_a_bookmark_holds_up_no_net_thread() {
    const DELAY: Duration = Duration::from_secs(5);
    let mut server = Server::start(&Program::daymark(), &["--daymark-net-threads=1"]);
    let connect = |server: &Server| Client::new(Config::new([server.endpoint()])).expect("a client");
    let mark = runtime().block_on(async {
        let client = connect(&server);
        let mark = client.bookmarks().create("mark", "pod", Default::default()).await.expect("a bookmark");
        // Each event fills a block of its own.
        for _ in 0..4 {
            client.kv().put("pod", vec![0; 5000]).await.expect("a put");
        }
        mark
    });
    server.terminate();
    server.restart();
    runtime().block_on(async {
        let client = connect(&server);
        let kv = client.kv();
        kv.put("warm", "").await.expect("a put");
        let Some(_slow) = Injection::slow_reads("the_watch_of_a_bookmark_holds_up_no_net_thread", server.pid(), DELAY)
        else {
            return;
        };
        let read_beside = async {
            loop {
                let read = kv.get_with("warm", GetOptions { serializable: true, ..Default::default() });
                tokio::time::timeout(DELAY * 3 / 4, read).await.expect("it waits for no disk").expect("a read");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let (begun, mut peek) = (Instant::now(), client.bookmarks().peek(&mark));
        tokio::select! {
            events = peek.next() => assert_eq!(events.expect("the events").expect("some").len(), 4),
            () = read_beside => {}
        }
        assert!(begun.elapsed() >= DELAY, "it has needed the disk");
    });
}

/// A member that has just started has next to nothing in its cache.
#[test]
fn no_net_thread_waits_for_the_disk() {
    const DELAY: Duration = Duration::from_secs(20);
    let mut server = Server::start(&Program::daymark(), &["--daymark-net-threads=1"]);
    let connect = |server: &Server| Client::new(Config::new([server.endpoint()])).expect("a client");
    let lease = runtime().block_on(async {
        let client = connect(&server);
        client.bookmarks().create("mark", "other", Default::default()).await.expect("a bookmark");
        let lease = client.lease().grant(600, 0).await.expect("a lease").id;
        client.kv().put_with("pods/a", vec![0; 5000], PutOptions { lease, ..Default::default() }).await.expect("a put");
        // The list needs this value even if the lease is revoked first.
        client.kv().put("pods/b", vec![0; 5000]).await.expect("a put");
        lease
    });
    server.terminate();
    server.restart();
    runtime().block_on(async {
        let client = connect(&server);
        let (kv, leases, bookmarks) = (client.kv(), client.lease(), client.bookmarks());
        kv.put("warm", "").await.expect("a put");
        let Some(_slow) = Injection::slow_reads("no_net_thread_waits_for_the_disk", server.pid(), DELAY) else {
            return;
        };
        let list = Op::get(KeyRange::prefix("pods/"), GetOptions::default());
        let txn = Txn::new().then([list, Op::put("warm", "", PutOptions::default())]);
        let (begun, cold) = (Instant::now(), join3(kv.txn(txn), leases.revoke(lease), bookmarks.get("mark")));
        assert!(tokio::time::timeout(Duration::from_secs(1), cold).await.is_err(), "they need the disk");
        kv.get_with("warm", GetOptions { serializable: true, ..Default::default() }).await.expect("a read");
        assert!(begun.elapsed() < DELAY);
    });
}
