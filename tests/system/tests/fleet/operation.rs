//! The commands of an operator: placement, moves, drains, balances, deletes and restores.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use daymark_api::etcdserverpb as pb;
use daymark_api::v3lockpb::{LockRequest, UnlockRequest};
use daymark_tests::caller::{get, put};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Program, Server};
use daymark_tests::registers::Registers;

use super::{CELL_FLAGS, Fleet, Operator, assert_says, list, revision_of, watch};
use crate::restore::running::run;

#[tokio::test]
async fn a_move_keeps_revisions_leases_watchers_and_locks() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create blue --fleet --cell c0").await;
    let proxy = fleet.proxy().await;
    let blue = proxy.tenant("blue").await;
    for id in [1, 2] {
        blue.ok(pb::LeaseGrantRequest { id, ttl: 600 }).await;
    }
    blue.ok(pb::PutRequest { lease: 1, ..put("a", "1") }).await;
    let held = blue.ok(LockRequest { name: "lock".into(), lease: 1 }).await;
    let waiter = blue.clone();
    let waiting = tokio::spawn(async move { waiter.ok(LockRequest { name: "lock".into(), lease: 2 }).await });
    while blue.ok(list("lock/")).await.count < 2 {}
    let mut quiet = blue.stream(watch("quiet/", 0)).await.expect("a stream");
    assert!(quiet.message().await.created);
    blue.put("a", "2").await;
    let (before, pairs) = (blue.header().await, blue.all(0).await);

    fleet.run("fleet move blue --to c1").await;
    assert_eq!(revision_of(quiet.message().await.header), before.revision, "it learns the last revision");
    while let Ok(Some(_)) = quiet.next().await {}
    let after = blue.header().await;
    assert_eq!((after.cluster_id, blue.all(before.revision).await), (before.cluster_id, pairs));
    assert_eq!(blue.ok(pb::RangeRequest { revision: 2, ..get("a") }).await.kvs[0].value, "1");
    assert!(!waiting.is_finished());
    blue.ok(UnlockRequest { key: held.key }).await;
    waiting.await.expect("it gets the lock");
    assert_eq!((fleet.tenants_in("c0").await, fleet.tenants_in("c1").await), (vec![], vec!["blue".to_owned()]));
    assert!(fleet.run("get a --fleet --tenant blue").await.contains('2'));
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn a_drain_and_a_balance_fail_no_call() {
    let fleet = Fleet::start(3).await;
    fleet.run("tenant create checked --fleet --cell c0").await;
    fleet.run("tenant create a b c d e f g h --fleet").await;
    let counts = async || {
        let cells = fleet.json("fleet status").await["cells"].take();
        Vec::from_iter(cells.as_array().expect("cells").iter().map(|cell| cell["tenants"].as_u64().expect("a count")))
    };
    assert_eq!(counts().await, [3, 3, 3]);
    let proxy = fleet.proxy().await;
    let registers = Registers::start_in(Some("checked"), &[proxy.endpoint()], 2).await;
    fleet.refuses("fleet remove-cell c0", "fleet drain c0").await;
    assert_eq!(fleet.json("fleet drain c0 --dry-run").await["moves"].as_array().map(Vec::len), Some(3));
    fleet.run("fleet drain c0").await;
    assert_eq!(fleet.tenants_in("c0").await, [""; 0]);
    fleet.refuses("fleet move a --to c0", "is drained").await;
    fleet.refuses("tenant create i --fleet --cell c0", "no open cell").await;
    let verdict = registers.finish().await;
    assert!(verdict.wrong.is_empty() && verdict.failed == 0, "{:?} {:?}", verdict.wrong, verdict.failures);
    assert!(verdict.checked > 0);

    fleet.run("tenant delete checked --fleet").await;
    fleet.run("fleet undrain c0").await;
    fleet.run("fleet balance").await;
    let mut balanced = counts().await;
    balanced.sort_unstable();
    assert_eq!(balanced, [2, 3, 3]);
    fleet.run("fleet drain c1").await;
    fleet.run("fleet remove-cell c1").await;
    assert_eq!(counts().await, [4, 4]);
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn names_are_unique_and_never_use_a_revision_again() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create blue --fleet --cell c0 --client-name one").await;
    fleet.refuses("tenant create blue --fleet", "has a tenant blue already").await;
    fleet.refuses("tenant create red --fleet --client-name one", "leads to the tenant blue").await;
    fleet.refuses("tenant create Red --fleet", "lower-case").await;
    fleet.refuses(&format!("fleet add-cell twin --at {}", fleet.cells[0].endpoint()), "as the cell c0").await;

    let other = Server::start(&Program::daymark(), &CELL_FLAGS);
    let (alone, add) = (Operator::at(&other.endpoint()), format!("fleet add-cell c2 --at {}", other.endpoint()));
    fleet.refuses(&add, "--allow-unprotected").await;
    alone.run("tenant create blue --allow-unprotected").await;
    fleet.refuses(&add, "has a tenant blue already, in the cell c0").await;
    alone.run("tenant rename blue green").await;
    alone.run("put a kept --tenant green").await;
    fleet.run(&add).await;
    let proxy = fleet.proxy().await;
    assert_eq!(proxy.tenant("green").await.value("a").await.as_deref(), Some("kept"));

    let blue = proxy.tenant("blue").await;
    let last = blue.put("a", "of the first").await;
    fleet.run("tenant delete blue --fleet").await;
    assert_says(&blue.refused(get("a")).await, "no such tenant");
    fleet.run("tenant create blue --fleet --cell c1").await;
    let mut resumed = blue.stream(watch("a/", last + 1)).await.expect("a stream");
    assert!(resumed.message().await.created && resumed.message().await.compact_revision > last);
}

/// Waits for the next second, and returns it as `--time` takes it.
async fn moment() -> String {
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs();
    let date = std::process::Command::new("date").args(["-u", "+%FT%TZ", "-d", &format!("@{now}")]).output();
    tokio::time::sleep(Duration::from_millis(2100)).await;
    String::from_utf8(date.expect("date runs").stdout).expect("text").trim().to_owned()
}

#[tokio::test]
async fn a_tenant_is_restored_from_wherever_it_was() {
    const KEYS: [&str; 2] = ["/registry/pods/a", "/registry/secrets/a"];
    let (mut fleet, place) = (Fleet::start(3).await, tempfile::tempdir().expect("a directory"));
    let place = place.path().display();
    fleet.run("tenant create big --fleet --cell c0").await;
    let back_up =
        |cell| Running::start(&mut fleet.command(&format!("backup run --cell {cell} --every 1s --to {place}/{cell}")));
    let mut backups = ["c0", "c1", "c2"].map(back_up);
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    let write = async |value| {
        for key in KEYS {
            big.put(key, value).await;
        }
    };
    let mut moments = Vec::new();
    for (value, step) in
        [("whole", "fleet move big --to c1"), ("moved", "fleet split big pods --to c2"), ("split", "fleet status")]
    {
        write(value).await;
        // The backups have to find the tenant in its new cell.
        moment().await;
        moments.push((value, moment().await));
        fleet.run(step).await;
    }
    write("latest").await;
    moment().await;
    for backup in &mut backups {
        backup.terminate();
        backup.end().await;
    }
    let restore = format!("backup restore --fleet --from {place}/{{cell}} --tenant big --into-tenant big");
    fleet.refuses(&restore, "give --replace").await;
    for (value, time) in &moments {
        let before = revision_of(big.ok(get(KEYS[0])).await.header);
        fleet.run(&format!("{restore} --replace --time {time}")).await;
        for key in KEYS {
            assert_eq!(big.value(key).await.as_deref(), Some(*value), "{key}");
        }
        assert!(revision_of(big.ok(get(KEYS[0])).await.header) > before);
        fleet.run("fleet status").await;
    }

    fleet.refuses("fleet remove-cell c2 --lost", "it is not lost").await;
    fleet.cells[2].kill();
    fleet.run("fleet remove-cell c2 --lost").await;
    fleet.refuses("fleet status", "big.pods has no cell").await;
    fleet
        .run(&format!("backup restore --fleet --from {place}/{{cell}} --tenant big.pods --into-tenant big.pods"))
        .await;
    assert_eq!(big.value(KEYS[0]).await.as_deref(), Some("latest"));
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn the_demo_of_a_fleet_does_what_it_prints() {
    let mut demo = Running::start(&mut daymark(&["demo", "--cells=2", "--load", "--port=24791"]));
    demo.says("quit  ", 1).await;
    let said = demo.said();
    let commands: Vec<_> = said.lines().filter_map(|line| line.strip_prefix("  daymark ")).skip(1).collect();
    assert_eq!(commands.len(), 3, "{said}");
    for line in commands {
        run(&mut daymark(&Vec::from_iter(line.split(' ')))).await.unwrap_or_else(|said| panic!("{line}: {said}"));
    }
    demo.type_line("quit");
    assert!(demo.end().await.success() && !demo.said().contains("fail"), "{}", demo.said());
}

/// Both clients use the same connection from the proxy to the member, but only the first has requested progress when
/// the second begins.
#[tokio::test]
async fn a_read_through_a_proxy_notifies_only_who_waits() {
    let fleet = Fleet::start(1).await;
    fleet.run("tenant create blue --fleet").await;
    let proxy = fleet.proxy_with("http", &["--daymark-net-threads=1".to_owned()]).await;
    for _ in 0..2 {
        crate::progress::assert_notifies_only_who_waits(proxy.tenant("blue").await).await;
    }
}
