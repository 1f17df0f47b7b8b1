//! Watchers that start far in the past or wait for credit, and progress that follows a read.

use std::net::SocketAddr;
use std::task::Waker;

use daymark_api::etcdserverpb as pb;
use daymark_core::request::{Context, NextMessage};

use super::rules::from;
use super::world::{Change, Client, World, decode, on_key, on_range};

/// Writes one transaction for each key, with a value of `bytes`.
fn fill(world: &mut World, keys: impl Iterator<Item = String>, bytes: usize) {
    let (keys, value): (Vec<String>, _) = (keys.collect(), "v".repeat(bytes));
    let changes: Vec<[Change<'_>; 1]> = keys.iter().map(|key| [(&key[..], Some(&value[..]))]).collect();
    world.write(&changes.iter().map(|change| &change[..]).collect::<Vec<_>>());
}

/// Changes of other keys, for which a scan needs several jobs.
fn fill_others(world: &mut World) {
    fill(world, (0..10_000).map(|number| format!("other/{}", number % 100)), 4000);
}

/// The revisions of all unread events.
fn revisions(client: &Client) -> Vec<i64> {
    let events = std::iter::from_fn(|| client.next()).flat_map(|response| response.events);
    events.map(|event| event.kv.expect("a pair").mod_revision).collect()
}

fn records_read(world: &World) -> u64 {
    world.engine.borrow().keyspace.history_records_read()
}

/// Responses come from a scan, from the cache of a group, and from a revision that is read while it is sent.
#[test]
fn no_header_of_a_catch_up_is_ahead_of_its_events() {
    let mut world = World::new();
    fill(&mut world, (0..1000).map(|number| format!("a/{number}")), 3000);
    let large = "v".repeat(5 << 18);
    world.write(&[&["a/1", "a/2", "a/3", "a/4"].map(|key| (key, Some(&large[..])))]);
    world.put("a/last", "");
    let clients = [world.open(), world.open()];
    clients.iter().for_each(|client| client.create(from(2, on_range("a/", "a0"))));
    for client in &clients {
        assert!(client.next().is_some_and(|response| response.created));
        let mut received = 0;
        while received < 1003 {
            world.run_until_idle();
            let response = client.next().expect("a response");
            received = response.events.last().and_then(|event| event.kv.as_ref()).expect("an event").mod_revision;
            assert_eq!(response.header.expect("a header").revision, received);
        }
    }
}

#[test]
fn a_quiet_range_is_read_without_the_changes_of_others() {
    let mut world = World::new();
    world.put("a/1", "one");
    fill_others(&mut world);
    world.write(&[&[("a/2", Some("two")), ("a/1", None)]]);
    let client = world.open();
    client.create(from(2, pb::WatchCreateRequest { prev_kv: true, ..on_range("a/", "a0") }));
    world.run_until_idle();
    assert_eq!(client.read()[1..], ["events 0 @10003: a/1=one #2, a/2=two #10003, del a/1 #10003 was one"]);
    assert_eq!(world.jobs, 1);
    assert_eq!(records_read(&world), 5, "two keys and three changes");
}

#[test]
fn ranges_that_exceed_one_chunk_are_read_one_after_the_other() {
    let mut world = World::new();
    fill(&mut world, (0..40).map(|number| format!("{}/{number}", number % 8)), 1_000_000);
    fill_others(&mut world);
    let clients: Vec<Client> = (0..8).map(|_| world.open()).collect();
    for (number, client) in clients.iter().enumerate() {
        client.create(from(2, on_range(&format!("{number}/"), &format!("{number}0"))));
    }
    world.run_until_idle();
    for (number, client) in (0..).zip(&clients) {
        assert_eq!(revisions(client), [2, 10, 18, 26, 34].map(|first| first + number));
    }
    assert_eq!(world.jobs, 3, "three ranges fill a chunk");
}

/// Requests and Raft wait for the same thread.
#[test]
fn a_turn_encodes_only_a_part_of_a_large_chunk() {
    let mut world = World::new();
    fill(&mut world, (0..8).map(|number| number.to_string()), 600_000);
    fill_others(&mut world);
    let clients: Vec<Client> = (0..8).map(|_| world.open()).collect();
    clients.iter().enumerate().for_each(|(number, client)| client.create(from(2, on_key(&number.to_string()))));
    let mut served = Vec::new();
    for _ in 0..20 {
        world.turn();
        world.run_job();
        served.push(clients.iter().flat_map(revisions).count());
    }
    served.retain(|events| *events > 0);
    assert_eq!((served, world.jobs), (vec![2; 4], 1));
}

#[test]
fn a_busy_range_is_scanned() {
    let mut world = World::new();
    world.put("a", "one");
    fill_others(&mut world);
    let (busy, quiet) = (world.open(), world.open());
    busy.create(from(2, on_range("other/", "other0")));
    quiet.create(from(2, on_key("a")));
    world.run_until_idle();
    assert_eq!((revisions(&busy), revisions(&quiet)), ((3..=10_002).collect(), vec![2]));
    assert!(records_read(&world) > 10_000);
}

#[test]
fn a_delete_at_the_compact_revision_is_not_missed() {
    let mut world = World::new();
    world.put("a", "one");
    world.delete("a");
    fill_others(&mut world);
    world.put("a", "two");
    world.compact(3);
    world.keyspace.reclaim().expect("the tombstone is dropped");
    let client = world.open();
    client.create(from(3, on_key("a")));
    world.run_until_idle();
    assert_eq!((revisions(&client), world.jobs), (vec![3, 10_004], 2));
}

/// The stream has credit for one response at a time.
#[test]
fn watchers_that_take_turns_share_their_responses() {
    let mut world = World::new();
    let client = world.open_with(1);
    for _ in 0..10 {
        client.create(on_key("a"));
    }
    fill(&mut world, (0..3).map(|_| "a".to_owned()), 100);
    world.run_until_idle();
    (0..10).for_each(|_| assert!(client.next().is_some_and(|response| response.created)));
    let mut payloads = Vec::new();
    for _ in 0..10 {
        world.run_until_idle();
        let NextMessage::Message(parts) = client.sink.take(Waker::noop()) else { panic!("a response") };
        assert_eq!(decode(&parts).events.len(), 3);
        payloads.push(parts[1].clone());
    }
    assert!(payloads.iter().all(|payload| payload.as_ptr() == payloads[0].as_ptr()));
    drop(payloads);
    world.run_with_ticks();
    assert_eq!((client.next(), world.engine.borrow().stats().backlog_bytes), (None, 0));
}

#[test]
fn a_read_of_the_watched_prefix_brings_progress() {
    let mut world = World::new();
    let [own, other]: [SocketAddr; 2] = [1, 2].map(|port| ([127, 0, 0, 1], port).into());
    let client = world.open();
    world.engine.borrow_mut().set_caller(
        client.stream,
        &Context::from(daymark_core::request::Caller { peer: Some(own), ..Default::default() }),
    );
    client.create(on_range("pods/", "pods0"));
    client.create(pb::WatchCreateRequest { progress_notify: true, ..on_range("pods/", "pods0") });
    client.create(pb::WatchCreateRequest { progress_notify: true, ..on_key("pods") });
    client.ask_progress();
    client.read();
    let engine = world.engine.clone();
    let progress = |peer, key: &'static str| {
        engine.borrow_mut().on_read(peer, &pb::RangeRequest { key: key.into(), ..Default::default() });
        client.read()
    };
    world.put("nodes/1", "one");
    assert!(progress(other, "pods").is_empty() && progress(own, "pods/1").is_empty());
    assert_eq!(progress(own, "pods"), ["progress 1 @2"]);
    world.put("nodes/1", "two");
    assert_eq!(progress(own, "pods/"), ["progress 1 @3"]);
    world.put("nodes/1", "three");
    client.on_progress_timeout();
    assert!(client.read().contains(&"progress 1 @4".to_owned()));
    assert!(progress(own, "pods").is_empty(), "the periodic response had this revision");
    client.cancel(1);
    assert_eq!(progress(own, "pods"), ["canceled 1 @4"]);
    assert!(world.engine.borrow().readers.watchers.is_empty());
}
