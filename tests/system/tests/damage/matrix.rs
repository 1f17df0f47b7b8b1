//! The matrix of faults: each fault on each kind of file, on a lone member, on one of three and on two of three.
//! Each cell begins with the files of killed members, and ends in a right response, a repair or a clear refusal.
//!
//! The gate runs a few cells. `DAYMARK_ALL_CELLS=1` runs all.

use std::{collections::BTreeMap, fs, path::PathBuf};

use daymark_tests::wait::eventually_async;

use super::{
    Outcome, Store,
    files::{Fault, Part, Target, copy},
};

/// The cells of the gate, for each number of damaged members.
const QUICK: [(Target, Fault); 4] = [
    (Target::Log, Fault::ZeroedSector(Part::End)),
    (Target::Table, Fault::FlippedBit(Part::Middle)),
    (Target::Manifest, Fault::Truncated(Part::Middle)),
    (Target::Current, Fault::Deleted),
];

fn kept(store: &Store, place: usize, name: &str) -> PathBuf {
    store.members.data_dir(place).with_extension(name)
}

fn keep(store: &Store, name: &str) {
    (0..store.members.size()).for_each(|place| copy(&store.members.data_dir(place), &kept(store, place, name)));
}

/// Members with keys in tables, in history and only in the log, whose files are kept as `stale` and as `killed`. In a
/// cluster, all but the first have a state from a snapshot, and a log that begins behind it.
async fn prepare(size: usize, seed: u64) -> Store {
    let mut store = Store::start(size, seed, &[]).await;
    store.write(20).await;
    store.stop().await;
    store.run(0..size).await;
    for place in 1..size {
        store.members.terminate_async(place).await;
        store.write(10).await;
        assert!(store.serves_all(3 - place).await);
        Fault::Deleted.apply(&Target::Current.find(&store.members.data_dir(place)), None);
        store.members.spawn(place);
        assert_eq!(store.outcome(place, 0).await, Outcome::Repaired);
    }
    store.stop().await;
    keep(&store, "stale");
    store.run(0..size).await;
    store.write(100).await;
    store.stop().await;
    store.run(0..size).await;
    store.write(10).await;
    for place in 0..size {
        assert!(store.serves_all(place).await);
        let data_dir = store.members.data_dir(place);
        let value = &store.states.last().expect("written").1[&b"key/009"[..]].0;
        eventually_async("the mark of the last write", async || {
            let mark = fs::read(data_dir.join("member/wal/durable-mark")).unwrap_or_default();
            let Some(position) = mark.get(8..16) else { return false };
            let position = u64::from_le_bytes(position.try_into().expect("8 bytes")) as usize;
            let log = fs::read(Target::Log.find(&data_dir)).expect("the log");
            log[position..position + 48] == [0; 48] && log[..position].windows(value.len()).any(|bytes| bytes == value)
        })
        .await;
    }
    // Otherwise the last ones would notice the end of the others, and write a vote.
    (0..size).for_each(|place| store.members.pause(place));
    (0..size).for_each(|place| store.members.kill(place));
    keep(&store, "killed");
    store
}

/// Runs the cells in which the last `damaged` of `size` members have the same fault.
async fn run(size: usize, damaged: usize) {
    let mut store = prepare(size, 1).await;
    let stranger = if size == 1 { Some(prepare(1, 2).await) } else { None };
    let mut cells = QUICK.to_vec();
    if daymark_tests::setting("DAYMARK_ALL_CELLS", 0) > 0 {
        let targets = Target::ALL.into_iter().filter(|target| size > 1 || *target != Target::Snapshot);
        cells = targets.flat_map(|target| Fault::all().into_iter().map(move |fault| (target, fault))).collect();
    }
    let (intact, victims) = (0..size - damaged, size - damaged..size);
    let (mut tally, mut calls) = (BTreeMap::<Outcome, usize>::new(), 0);
    for (target, fault) in cells {
        let cell = format!("{damaged} of {size}: {target:?} {fault:?}");
        println!("{cell} ...");
        (0..size).for_each(|place| copy(&kept(&store, place, "killed"), &store.members.data_dir(place)));
        for place in victims.clone() {
            let other = match (fault, &stranger) {
                (Fault::Swapped, Some(stranger)) => kept(stranger, 0, "killed"),
                (Fault::Swapped, None) => kept(&store, 3 - place, "killed"),
                _ => kept(&store, place, "stale"),
            };
            fault.apply(&target.find(&store.members.data_dir(place)), Some(&target.find(&other)));
        }
        let load = if intact.len() > size / 2 {
            store.run(intact.clone()).await;
            store.load(intact.clone())
        } else {
            intact.clone().for_each(|place| store.members.spawn(place));
            store.load(0..0)
        };
        let repairs: Vec<_> = (0..size).map(|place| store.repairs(place)).collect();
        victims.clone().for_each(|place| store.members.spawn(place));
        let mut outcomes = Vec::new();
        for place in victims.clone() {
            outcomes.push(store.outcome(place, repairs[place]).await);
        }
        calls += load.end().await;
        let worst = outcomes.into_iter().max().expect("a damaged member");
        println!("{cell}: {worst:?}");
        assert!(worst != Outcome::Refused || size == 1 || target.is_of_log(), "{cell}: it needs an operator");
        if damaged == 1 || worst != Outcome::Refused {
            for place in intact.clone() {
                assert_eq!(store.outcome(place, repairs[place]).await, Outcome::Right, "{cell}: m{place}");
            }
        }
        *tally.entry(worst).or_default() += 1;
        (0..size).for_each(|place| store.members.kill(place));
    }
    println!("{damaged} of {size} damaged: {tally:?}; {calls} calls at the others, of which none has failed");
}

#[tokio::test]
async fn a_lone_member_is_right_or_refuses() {
    run(1, 1).await;
}

#[tokio::test]
async fn one_of_three_is_right_repaired_or_refuses() {
    run(3, 1).await;
}

#[tokio::test]
async fn two_of_three_are_right_repaired_or_refuse() {
    run(3, 2).await;
}
