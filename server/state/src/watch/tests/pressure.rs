//! Watchers when events are too large for memory, and when a compaction follows them closely.

use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;

use super::world::{Client, World, on_key, on_range};
use crate::published::mailbox::leave_out_previous;
use crate::watch::catch_up::needs_ticks;
use crate::watch::kept_history::{STALLED_TICKS_MAX, is_kept};
use crate::watch::stalls;

fn watch(world: &World, request: pb::WatchCreateRequest, prev_kv: bool) -> Client {
    let client = world.open_with(1);
    client.create(pb::WatchCreateRequest { prev_kv, ..request });
    assert!(client.next().expect("a response").created);
    client
}

/// Deletes `keys` in one revision. Only the first event gets its previous value.
fn delete_unread(world: &mut World, keys: &[&str]) {
    let mut batch = world.commit(&[&keys.iter().map(|key| (*key, None)).collect::<Vec<_>>()]);
    batch.events[1..].iter_mut().for_each(leave_out_previous);
    world.announce(batch);
}

#[test]
fn unread_previous_values_outlive_the_next_compactions() {
    let mut world = World::new();
    world.write(&[&[("a", Some("1")), ("b", Some("2"))]]);
    let [plain, with_prev] = [false, true].map(|prev_kv| watch(&world, on_range("a", "c"), prev_kv));
    delete_unread(&mut world, &["a", "b"]);
    for revision in [4, 5] {
        world.put("other", "");
        world.compact_and_keep(revision);
    }
    world.turn();
    assert_eq!(plain.read(), ["events 0 @3: del a #3, del b #3"], "it needs no history");
    let late = watch(&world, pb::WatchCreateRequest { start_revision: 3, ..on_key("a") }, false);
    assert_eq!(late.read(), ["compacted 0 @0: 5"]);
    world.run_with_ticks();
    assert_eq!(with_prev.read(), ["events 0 @5: del a #3 was 1, del b #3 was 2"]);
    assert!(!is_kept(&world.engine.borrow()) && world.keyspace.has_history_to_drop());
}

#[test]
fn history_is_kept_only_while_a_client_reads() {
    let mut world = World::new();
    let [reading, stalled] = [(); 2].map(|()| watch(&world, on_key("a"), false));
    (0..4).for_each(|_| world.put("a", &"v".repeat(300_000)));
    world.compact_and_keep(5);
    for revision in 2..=5 {
        (0..STALLED_TICKS_MAX / 10).for_each(|_| world.run_with_ticks());
        let events = reading.next().expect("a response").events;
        assert_eq!(events[0].kv.as_ref().expect("a pair").mod_revision, revision);
    }
    (0..STALLED_TICKS_MAX).for_each(|_| world.tick());
    assert_eq!(stalled.next().expect("it was queued").events.len(), 1);
    world.run_until_idle();
    assert_eq!(stalled.read(), ["compacted 0 @0: 5"]);
}

#[test]
fn a_jump_of_the_compact_revision_ends_kept_history() {
    let mut world = World::new();
    let client = watch(&world, on_key("a"), false);
    (0..4).for_each(|_| world.put("a", "v"));
    world.compact_and_keep(4);
    world.compact(5);
    world.run_until_idle();
    client.read();
    world.run_until_idle();
    assert_eq!(client.read(), ["compacted 0 @0: 5"]);
}

#[test]
fn a_large_revision_reaches_every_watcher_from_history() {
    let mut world = World::new();
    let keys = ["a1", "a2", "b1", "b2"];
    keys.iter().for_each(|key| world.put(key, &"v".repeat(5 << 18)));
    let [first, second, both] =
        [("a", "b"), ("b", "c"), ("a", "c")].map(|(from, to)| watch(&world, on_range(from, to), true));
    let fragmented = watch(&world, pb::WatchCreateRequest { fragment: true, ..on_range("a", "c") }, true);
    delete_unread(&mut world, &keys);
    world.turn();
    let plain = watch(&world, pb::WatchCreateRequest { start_revision: 6, ..on_range("a", "c") }, false);
    world.run_with_ticks();
    assert_eq!(plain.read(), ["events 0 @6: del a1 #6, del a2 #6, del b1 #6, del b2 #6"]);
    assert!(world.engine.borrow().stats().backlog_bytes < 4096, "no value is in memory");
    world.put("b1", "next");
    world.compact_and_keep(7);
    let next = |client: &Client| {
        let response = client.next().expect("a response");
        let previous = response.events.iter().flat_map(|event| &event.prev_kv);
        (previous.filter(|kv| kv.value.len() == 5 << 18).count(), response.fragment)
    };
    assert_eq!([&both, &second, &first].map(next), [(4, false), (2, false), (2, false)]);
    assert_eq!([&fragmented; 4].map(next), [(1, true), (1, true), (1, true), (1, false)]);
    world.run_with_ticks();
    assert_eq!(both.read(), ["events 0 @7: b1=next #7"]);
}

#[test]
fn a_large_revision_is_kept_only_while_its_client_reads() {
    let mut world = World::new();
    let keys = ["a1", "a2"];
    keys.iter().for_each(|key| world.put(key, &"v".repeat(5 << 18)));
    let [stalled, slow] = [(); 2].map(|()| watch(&world, on_range("a", "b"), true));
    delete_unread(&mut world, &keys);
    world.run_with_ticks();
    assert!(needs_ticks(&world.engine.borrow()));
    for _ in 0..stalls::TICKS_MAX {
        slow.sink.note_progress();
        world.tick();
    }
    assert_eq!(stalled.end(), Some(Err(Error::AnswerUnread)));
    assert_eq!(slow.next().expect("a response").events.len(), 2);
}
