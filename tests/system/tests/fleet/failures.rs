//! Members, cells and the directory fail under proxies.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::{get, put};
use daymark_tests::cluster::Cluster;
use daymark_tests::nemesis::Nemesis;
use daymark_tests::process::{Program, Server, http_get};
use daymark_tests::registers::Registers;
use daymark_tests::{seed, setting};
use rustix::process::Signal;

use super::{CELL_FLAGS, Fleet, Operator, assert_says, watch};
use crate::restore::running::run;
use crate::stops::assert_finite_streams_finish;

#[tokio::test]
async fn a_dead_cell_or_directory_fails_no_call_elsewhere() {
    let mut fleet = Fleet::start(2).await;
    fleet.run("tenant create checked --fleet --cell c0").await;
    fleet.run("tenant create unlucky --fleet --cell c1").await;
    let proxy = fleet.proxy().await;
    let (unlucky, registers) =
        (proxy.tenant("unlucky").await, Registers::start_in(Some("checked"), &[proxy.endpoint()], 2).await);
    let more_calls = async || {
        let wanted = registers.checked() + 200;
        while registers.checked() < wanted && !registers.is_wrong() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    unlucky.put("a", "1").await;
    fleet.cells[1].kill();
    more_calls().await;
    fleet.refuses("fleet status", "daymark status --cell c1").await;
    fleet.directory.kill();
    let held = tokio::spawn(async move { unlucky.call(get("a")).await });
    more_calls().await;
    assert_says(&proxy.tenant("unknown").await.refused(get("a")).await, "the fleet directory does not answer");
    let metrics = http_get(proxy.port, "/metrics").expect("metrics").1;
    assert!(
        metrics.contains("daymark_proxy_directory_up 0") && !metrics.contains("links_down{cell=\"c1\"} 0"),
        "{metrics}"
    );
    fleet.cells[1].restart();
    assert_eq!(held.await.expect("no panic").expect("the call has waited for its cell").count, 1);
    more_calls().await;
    let verdict = registers.finish().await;
    assert!(verdict.wrong.is_empty() && verdict.failed == 0, "{:?} {:?}", verdict.wrong, verdict.failures);
}

#[tokio::test]
async fn a_lost_directory_is_rebuilt_from_the_cells() {
    let mut fleet = Fleet::start(2).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    let running = fleet.proxy().await;
    let big = running.tenant("big").await;
    big.put("/registry/pods/a", "1").await;
    fleet.run("fleet split big pods --to c1").await;
    fleet.directory.kill();
    std::fs::remove_dir_all(fleet.directory.data_dir()).expect("removed");
    fleet.directory.restart();
    while !http_get(running.port, "/metrics").expect("metrics").1.contains("daymark_proxy_directory_up 0") {}
    while !http_get(running.port, "/metrics").expect("metrics").1.contains("daymark_proxy_directory_up 1") {}
    big.put("/registry/pods/a", "2").await;
    // The part comes before its home.
    for cell in [1, 0] {
        fleet.add_cell(&format!("c{cell}"), &fleet.cells[cell].endpoint()).await;
        // The proxy has to follow.
        tokio::time::sleep(Duration::from_millis(300)).await;
        big.put("home", "").await;
    }
    fleet.run("fleet status").await;
    assert_eq!(fleet.proxy().await.tenant("big").await.value("/registry/pods/a").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn calls_and_streams_leave_a_member_that_hangs() {
    let (fleet, mut cell) = (Fleet::start(0).await, Cluster::builder(3).relays().flags(&CELL_FLAGS).start());
    fleet.add_cell("three", &cell.endpoints().join(",")).await;
    fleet.run("tenant create blue --fleet").await;
    let proxy = fleet.proxy().await;
    let follower = (cell.wait_leader().await + 1) % 3;
    let id = cell.wait_status(follower).await.id;
    let blue = loop {
        let blue = proxy.tenant("blue").await;
        if blue.header().await.member_id == id {
            break blue;
        }
    };
    let mut stream = blue.stream(watch("a/", 0)).await.expect("a stream");
    assert_eq!(stream.message().await.header.expect("a header").member_id, id, "a client stays with one member");
    cell.pause(follower);
    let (read, written) = tokio::join!(blue.call(get("a")), blue.call(put("a", "once")));
    assert!(read.is_ok(), "a read is repeated: {read:?}");
    assert_says(&written.expect_err("a write is not"), "possibly due to connection lost");
    assert_eq!(stream.end().await.code, tonic::Code::Unavailable as u16);
    assert_ne!(blue.ok(put("b", "")).await.header.expect("a header").member_id, id);
}

#[tokio::test]
async fn a_client_that_does_not_read_stalls_nobody() {
    let fleet = Fleet::start(1).await;
    fleet.run("tenant create slow other --fleet").await;
    let mut proxy = fleet.proxy_with("http", &["--daymark-net-threads=1".to_owned()]).await;
    let (writer, other) = (proxy.tenant("slow").await, proxy.tenant("other").await);
    let mut unread = Vec::new();
    for _ in 0..20 {
        unread.push(proxy.tenant("slow").await.watch(0).await);
    }
    let (mut read, value) = (other.watch(0).await, "x".repeat(100_000));
    for _ in 0..200 {
        writer.put("a", &value).await;
        other.put("a", "").await;
        read.events(1).await;
    }
    let versions = unread[0].events(200).await.into_iter().map(|pair| pair.version);
    assert!(versions.eq(1..=200));
    let large = writer.ok(pb::RangeRequest { revision: 2, ..get("a") }).await;
    assert_eq!(large.kvs[0].value, value);
    drop(unread);
    proxy.process.signal(Signal::TERM);
    assert_says(&read.end().await, "server stopped");
    assert!(proxy.process.end().await.success());
}

#[tokio::test]
async fn finite_streams_outlast_the_stop_of_a_proxy_or_its_member() {
    let fleet = Fleet::start(1).await;
    fleet.run("tenant create blue green --fleet").await;
    let tenants = Some(["blue", "green"]);
    let mut proxy = fleet.proxy().await;
    assert_finite_streams_finish(&proxy.endpoint(), tenants, || proxy.process.terminate()).await;
    assert!(proxy.process.end().await.success());

    let proxy = fleet.proxy().await;
    assert_finite_streams_finish(&proxy.endpoint(), tenants, || fleet.cells[0].signal(Signal::TERM)).await;
}

/// The chaos test through two proxies, while the tenant moves to and fro. `DAYMARK_CHAOS_SECONDS` (40) sets twice its time.
#[tokio::test]
async fn a_tenant_that_moves_loses_nothing_under_faults() {
    let (seed, seconds) = (seed(), setting("DAYMARK_CHAOS_SECONDS", 40) / 2);
    println!("seed {seed}, {seconds} s");
    let directory = Server::start(&Program::daymark(), &[]);
    let operator = Operator::at(&directory.endpoint());
    let mut first = Cluster::builder(3).relays().flags(&CELL_FLAGS).start();
    let mut second = Cluster::builder(3).relays().flags(&CELL_FLAGS).start();
    operator.add_cell("c0", &first.endpoints().join(",")).await;
    operator.add_cell("c1", &second.endpoints().join(",")).await;
    operator.run("tenant create checked --fleet --cell c0").await;
    let proxies = [operator.proxy().await, operator.proxy().await];
    let registers = Registers::start_in(Some("checked"), &proxies.each_ref().map(super::Proxy::endpoint), 4).await;
    let (mut nemeses, is_over) = ([Nemesis::new(seed), Nemesis::new(seed + 1)], std::cell::Cell::new(false));
    let faults = async {
        let ([one, other], time) = (&mut nemeses, Duration::from_secs(seconds));
        tokio::join!(
            one.run(&mut first, time, || registers.is_wrong()),
            other.run(&mut second, time, || registers.is_wrong())
        );
        is_over.set(true);
    };
    let moves = async {
        let (mut made, mut failed) = (0, 0);
        // A command may fail under faults. It is then repeated, as its message says.
        while !is_over.get() || made < 2 {
            let next = tokio::time::sleep(Duration::from_secs(2));
            match run(&mut operator.command(&format!("fleet move checked --to c{}", (made + 1) % 2))).await {
                Ok(_) => made += 1,
                Err(said) if is_over.get() && failed > seconds => panic!("{said}"),
                Err(said) => {
                    println!("{}", said.lines().last().unwrap_or_default());
                    failed += 1;
                }
            }
            next.await;
        }
        (made, failed)
    };
    let ((), (made, failed)) = tokio::join!(faults, moves);
    operator.run("fleet settle checked").await;
    let verdict = registers.finish().await;
    let seen = nemeses.iter().map(|nemesis| nemesis.seen.len()).sum::<usize>();
    println!(
        "{seen} faults, {made} moves, {failed} failed commands; {} calls checked, {} failed",
        verdict.checked, verdict.failed
    );
    assert!(verdict.wrong.is_empty(), "{:#?}", verdict.wrong);
    assert!(verdict.checked >= 100 && seen > 0, "too little has happened");
}
