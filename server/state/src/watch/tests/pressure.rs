//! Watchers when events are too large for memory, and when a compaction follows them closely.

use daymark_api::etcdserverpb as pb;
use daymark_core::budget::Budget;

use super::world::{Client, World, on_key, on_range};
use crate::published::mailbox::leave_out_previous;
use crate::watch::catch_up::{DEFERRALS_MAX, needs_ticks};
use crate::watch::kept_history::{STALLED_TICKS_MAX, is_kept};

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
fn large_revisions_take_turns_within_their_memory() {
    let mut world = World::new();
    let memory = Budget::new(3 << 20, usize::MAX);
    world.engine.borrow_mut().catch_up.memory = memory.clone();
    let keys = ["a1", "a2", "b1", "b2"];
    keys.iter().for_each(|key| world.put(key, &"v".repeat(5 << 18)));
    let [first, second, both] =
        [("a", "b"), ("b", "c"), ("a", "c")].map(|(from, to)| watch(&world, on_range(from, to), true));
    delete_unread(&mut world, &keys);
    world.turn();
    let plain = watch(&world, pb::WatchCreateRequest { start_revision: 6, ..on_range("a", "c") }, false);
    world.run_with_ticks();
    assert_eq!(plain.read(), ["events 0 @6: del a1 #6, del a2 #6, del b1 #6, del b2 #6"]);
    let cancelled = both.next().expect("it is told");
    assert!(cancelled.canceled && cancelled.compact_revision == 7 && cancelled.cancel_reason.contains("memory"));
    assert!(second.next().is_none(), "the unread response of the first holds the memory");
    for client in [first, second] {
        let events = client.next().expect("it is its turn").events;
        assert_eq!(events.iter().flat_map(|event| &event.prev_kv).map(|kv| kv.value.len()).sum::<usize>(), 5 << 19);
        world.run_with_ticks();
    }
    assert_eq!(memory.used(), 0);
}

#[test]
fn a_watcher_does_not_wait_forever_behind_one_that_has_stopped_reading() {
    let mut world = World::new();
    world.engine.borrow_mut().catch_up.memory = Budget::new(3 << 20, usize::MAX);
    let keys = ["a1", "a2", "b1", "b2"];
    keys.iter().for_each(|key| world.put(key, &"v".repeat(5 << 18)));
    let [_stalled, waiting] = [("a", "b"), ("b", "c")].map(|(from, to)| watch(&world, on_range(from, to), true));
    delete_unread(&mut world, &keys);
    world.run_with_ticks();
    assert!(waiting.next().is_none() && needs_ticks(&world.engine.borrow()));
    for _ in 0..DEFERRALS_MAX {
        world.tick();
        world.run_until_idle();
    }
    let cancelled = waiting.next().expect("it is told");
    assert!(cancelled.canceled && cancelled.compact_revision == 7 && cancelled.cancel_reason.contains("unread"));
}
