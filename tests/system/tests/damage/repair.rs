//! Self-repair and the scrub: what starts a repair, what it keeps and reports, and where it ends.

use std::{fs, time::Duration};

use daymark_tests::{
    command::{Run, daymark},
    syscalls::Injection,
    wait::eventually_async,
};

use super::{
    Outcome, Store,
    files::{Fault, Part, Target},
};
use crate::long_use::metric;

const SCRUB: &str = "--daymark-scrub-interval=1ms";

/// Running members whose keys are in tables.
async fn flushed(size: usize, flags: &[&str]) -> Store {
    let mut store = Store::start(size, 1, flags).await;
    store.write(100).await;
    for place in 0..size {
        assert!(store.serves_all(place).await);
    }
    store.stop().await;
    store.run(0..size).await;
    store
}

fn flip_a_bit(store: &Store, place: usize) {
    Fault::FlippedBit(Part::Middle).apply(&Target::Table.find(&store.members.data_dir(place)), None);
}

fn second_of_day(log_line: &str) -> f64 {
    let line: serde_json::Value = serde_json::from_str(log_line).expect("JSON");
    let time = line["ts"].as_str().and_then(|time| time.split(['T', 'Z']).nth(1)).expect("a time");
    time.split(':').fold(0.0, |seconds, part| seconds * 60.0 + part.parse::<f64>().expect("a number"))
}

fn delete_current(store: &Store, place: usize) {
    Fault::Deleted.apply(&Target::Current.find(&store.members.data_dir(place)), None);
}

#[tokio::test]
async fn the_scrub_repairs_a_leader_while_the_others_serve() {
    let mut store = flushed(3, &[SCRUB]).await;
    let leader = store.members.wait_leader().await;
    let load = store.load((0..3).filter(|place| *place != leader));
    flip_a_bit(&store, leader);
    eventually_async("the repair", async || store.repairs(leader) == 1).await;
    assert_eq!(store.outcome(leader, 0).await, Outcome::Repaired);
    assert!(load.end().await > 0);
    // A write is seldom on its way to the leader at the transfer, so also check that the leader has stayed to refuse it.
    let log = store.members.log(leader);
    let mut earlier = log.lines().rev().skip_while(|line| !line.contains("the member stops serving"));
    let restart = second_of_day(earlier.next().expect("the restart is logged"));
    let transfer = earlier.find(|line| line.contains("leadership transfer finished")).map(second_of_day);
    assert!(transfer.is_none_or(|transfer| (restart - transfer).abs() >= 0.1), "it has left at once");
    assert!(store.members.data_dir(leader).join("member/damaged-state/CURRENT").exists());
    assert_eq!(metric(store.members.client_port(leader), "daymark_repairs_total"), 1.0);
    let status = store.members.ask(0, "status").stdout;
    assert!(status.contains(&format!("m{leader} has repaired its damaged database")), "{status}");
    // The new state belongs to the log.
    store.members.kill(leader);
    store.members.spawn(leader);
    assert_eq!(store.outcome(leader, 1).await, Outcome::Right);
}

#[tokio::test]
async fn the_fourth_repair_of_a_day_is_refused() {
    let mut store = flushed(3, &[]).await;
    // The others are known from the last run.
    store.members.forget_founding(2);
    for repairs in 0..4 {
        store.members.terminate_async(2).await;
        store.write(5).await;
        assert!(store.serves_all(1).await);
        match repairs {
            // The first repair has reset the log, which cannot rebuild the state any more.
            1 => fs::remove_dir_all(Target::Current.find(&store.members.data_dir(2)).parent().expect("the state"))
                .expect("removed"),
            _ => delete_current(&store, 2),
        }
        store.members.spawn(2);
        assert_eq!(store.outcome(2, repairs).await, if repairs < 3 { Outcome::Repaired } else { Outcome::Refused });
    }
    assert!(store.members.log(2).contains("is not repaired any more"));
}

/// The sender finds its damage, and needs a repair itself.
#[tokio::test]
async fn a_damaged_snapshot_replaces_nothing() {
    let mut store = flushed(2, &[]).await;
    store.members.terminate_async(1).await;
    let table = Target::Table.find(&store.members.data_dir(1));
    flip_a_bit(&store, 0);
    delete_current(&store, 1);
    store.members.spawn(1);
    for place in [1, 0] {
        let refusal = store.last_words(place);
        assert!(refusal.contains("no other member has sent an intact one"), "{refusal}");
    }
    assert!(table.exists() && store.members.log(0).contains("checksum"));
    // With the bit restored, the sender starts with its state as it is, and the repair is completed.
    flip_a_bit(&store, 0);
    fs::remove_file(store.members.data_dir(0).join("member/repair-due")).expect("it has left a note");
    store.members.spawn(0);
    store.members.spawn(1);
    assert_eq!(store.outcome(1, 0).await, Outcome::Repaired);
}

/// Nothing but the snapshot for the repair reads the leader's damaged block.
#[tokio::test]
async fn a_source_with_damage_of_its_own_is_repaired_too() {
    let mut store = flushed(3, &[]).await;
    let leader = store.members.wait_leader().await;
    let damaged = (leader + 1) % 3;
    let (notes, url) = (store.members.data_dir(damaged).join("member/peers"), store.members.peer_url(leader));
    let first = || fs::read_to_string(&notes).ok()?.lines().next().map(str::to_owned);
    eventually_async("the leader as the best source", async || first().is_some_and(|line| line.ends_with(&url))).await;
    store.members.terminate_async(damaged).await;
    flip_a_bit(&store, leader);
    delete_current(&store, damaged);
    store.members.spawn(damaged);
    eventually_async("both repairs", async || store.repairs(damaged) == 1 && store.repairs(leader) == 1).await;
    for place in [damaged, leader] {
        assert_eq!(store.outcome(place, 0).await, Outcome::Repaired);
    }
}

/// The newcomer has no state to repair it with.
#[tokio::test]
async fn a_lone_member_with_damage_goes_on_when_one_is_added() {
    let mut store = flushed(1, &[]).await;
    // More than the log keeps, so that the newcomer needs a snapshot.
    for _ in 0..140 {
        store.client(0).kv().put("filler", vec![0; 1_000_000]).await.expect("a put");
    }
    // A start reads the keys of up to 1,024 recent changes, and must not meet the damage.
    for _ in 0..1024 {
        store.client(0).kv().put("filler", "").await.expect("a put");
    }
    store.stop().await;
    let tables = fs::read_dir(store.members.data_dir(0).join("member/db")).expect("the state");
    let tables =
        tables.map(|file| file.expect("a file").path()).filter(|path| path.extension() == Some("sst".as_ref()));
    let value = &store.states[0].1.values().nth(50).expect("a key").0[..32];
    for table in tables {
        let mut bytes = fs::read(&table).expect("readable");
        if let Some(at) = bytes.windows(value.len()).position(|window| window == value) {
            bytes[at] ^= 1;
            fs::write(table, bytes).expect("written");
        }
    }
    store.run(0..1).await;
    let joiner = store.members.prepare_joiner(&[0]);
    let (endpoint, peer) = (store.members.endpoint(0), store.members.peer_url(joiner));
    daymark(&["member", "add", "m1", "--learner", "--peer-urls", &peer, "--endpoints", &endpoint]).run().expect(0, &[]);
    store.members.spawn(joiner);
    eventually_async("the complaint", async || store.members.log(0).contains("it is sent to nobody")).await;
    store.client(0).kv().put("other", "value").await.expect("it serves");
}

#[tokio::test]
async fn an_unreadable_sector_is_repaired() {
    let mut store = flushed(3, &[SCRUB]).await;
    let (pid, table) = (store.members.pid(2), Target::Table.find(&store.members.data_dir(2)));
    let Some(_unreadable) = Injection::unreadable("an_unreadable_sector_is_repaired", pid, &table) else { return };
    eventually_async("the repair", async || store.repairs(2) == 1).await;
    assert_eq!(store.outcome(2, 0).await, Outcome::Repaired);
}

#[tokio::test]
async fn a_repair_passes_over_a_source_whose_disk_hangs() {
    let mut store = flushed(3, &[]).await;
    store.members.terminate_async(2).await;
    store.write(5).await;
    delete_current(&store, 2);
    let sources = fs::read_to_string(store.members.data_dir(2).join("member/peers")).expect("its notes");
    let first = usize::from(sources.lines().next().is_some_and(|line| line.ends_with(&store.members.peer_url(1))));
    let (pid, for_ever) = (store.members.pid(first), Duration::from_secs(600));
    let Some(_hangs) = Injection::slow_syncs("a_repair_passes_over_a_source", pid, for_ever) else { return };
    store.members.spawn(2);
    assert_eq!(store.outcome(2, 0).await, Outcome::Repaired);
}

/// An operator may replace the member without waiting for its repair.
#[tokio::test]
async fn a_damaged_member_that_was_removed_stops_in_order() {
    let mut store = flushed(3, &[]).await;
    store.members.terminate_async(2).await;
    store.write(1).await;
    delete_current(&store, 2);
    daymark(&["member", "remove", "m2", "--command-timeout=30s", "--endpoints", &store.members.endpoint(0)])
        .run()
        .expect(0, &[]);
    store.members.spawn(2);
    assert_eq!(store.members.wait_end(2).code(), Some(0), "{}", store.members.log_tail(2));
}

#[tokio::test]
async fn the_scrub_stops_a_lone_member_only_for_damage() {
    let mut store = flushed(1, &[SCRUB]).await;
    let (port, endpoint, begun) = (store.members.client_port(0), store.members.endpoint(0), std::time::Instant::now());
    // Files come and go while the scrub reads them, for more steps than confirm damage.
    while begun.elapsed().as_secs() < 5 {
        store.write(5).await;
        store.client(0).maintenance().defragment(&endpoint).await.expect("defragmented");
    }
    let passes = metric(port, "daymark_scrubs_total");
    eventually_async("a further pass", async || metric(port, "daymark_scrubs_total") > passes).await;
    assert!(!store.members.log(0).contains("the scrub cannot read"));
    store.stop().await;
    store.run(0..1).await;
    flip_a_bit(&store, 0);
    let refusal = store.last_words(0);
    assert!(refusal.contains("scrub: corrupt data in"), "{refusal}");
}
