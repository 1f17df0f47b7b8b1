//! Streams whose clients read slowly or not at all, and watchers that are behind. They delay no others and lose
//! nothing.

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;

use super::rules::from;
use super::world::{Bounds, Client, World, on_key, on_range};

#[test]
fn the_unread_bytes_of_all_streams_are_bounded() {
    let backlog_bytes_max = 10_000;
    let mut world = World::with(Bounds { backlog_bytes_max, ..Bounds::default() });
    let backlog = |world: &World| world.engine.borrow().stats().backlog_bytes;
    let unread: Vec<Client> = (0..20).map(|_| world.open()).collect();
    unread.iter().for_each(|client| client.create(on_range("a", "c")));
    let before = backlog(&world);
    world.put("a", &"x".repeat(3000));
    world.run_until_idle();
    assert!((3000..6000).contains(&(backlog(&world) - before)), "what they share counts once");

    // All clients but one stop reading, each with its own keys.
    let reader = world.open();
    reader.create(on_key("b"));
    reader.read();
    for number in 0..100 {
        world.put("b", &format!("{number:01000}"));
        world.run_until_idle();
        assert_eq!(reader.read().len(), 1, "who reads is held up by nobody");
        assert!(backlog(&world) < backlog_bytes_max + 5000, "{}", backlog(&world));
    }
    for client in unread {
        let mut values = Vec::new();
        while let Some(response) = client.next() {
            values.extend(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.value));
            world.run_until_idle();
        }
        assert_eq!(values.len(), 101, "nothing is lost");
    }
    assert_eq!(backlog(&world), 0);
}

#[test]
fn the_fragments_of_a_large_revision_are_shared() {
    let mut world = World::with(Bounds { fragment_bytes: 20_000, ..Bounds::default() });
    let unread: Vec<Client> = (0..50).map(|_| world.open()).collect();
    unread.iter().for_each(|client| client.create(pb::WatchCreateRequest { fragment: true, ..on_range("a", "b") }));
    let keys: Vec<String> = (0..5000).map(|number| format!("a{number}")).collect();
    world.write(&[&keys.iter().map(|key| (&key[..], Some("v"))).collect::<Vec<_>>()]);
    world.run_until_idle();
    let backlog_bytes = world.engine.borrow().stats().backlog_bytes;
    assert!(backlog_bytes < 300_000, "{backlog_bytes}: the events have about 100 kB");
    let responses: Vec<_> = std::iter::from_fn(|| unread[49].next()).collect();
    assert!(responses.len() > 3 && responses.iter().map(|response| response.events.len()).sum::<usize>() == 5000);
}

#[test]
fn progress_reaches_more_watchers_than_the_queue_holds() {
    let world = World::new();
    let client = world.open_with(500);
    (0..20).for_each(|_| client.create(pb::WatchCreateRequest { progress_notify: true, ..on_key("a") }));
    client.read();
    client.on_progress_timeout();
    // The queue is full now, so these add nothing.
    client.on_progress_timeout();
    assert_eq!(client.read().len(), 20);
}

#[test]
fn unread_streams_at_old_revisions_are_bounded() {
    let backlog_bytes_max = 10_000;
    let mut world = World::with(Bounds { backlog_bytes_max, ..Bounds::default() });
    let value = "v".repeat(1 << 10);
    for _ in 0..1000 {
        world.put("a", &value);
    }
    let unread: Vec<Client> = (2..52)
        .map(|start| {
            let client = world.open_with(1 << 18);
            client.create(from(start, on_key("a")));
            assert_eq!(client.read().len(), 1, "created");
            client
        })
        .collect();
    world.run_until_idle();
    let backlog_bytes = world.engine.borrow().stats().backlog_bytes;
    assert!(backlog_bytes < backlog_bytes_max + 50 * 1200, "{backlog_bytes}: more than one revision for each");

    // A client that reads still receives events, and history that was read from disk is reused.
    for (client, start) in [(&unread[0], 2), (&unread[49], 51)] {
        let mut revisions = Vec::new();
        while let Some(response) = client.next() {
            revisions.extend(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.mod_revision));
            world.run_until_idle();
        }
        assert_eq!(revisions, (start..=1001).collect::<Vec<i64>>());
    }
    assert_eq!(world.jobs, 1);
}

#[test]
fn a_slow_stream_delays_no_other_and_loses_nothing() {
    for ring_bytes_max in [1 << 20, 1] {
        let mut world = World::with(Bounds { ring_bytes_max, ..Bounds::default() });
        let (slow, quick) = (world.open_with(100), world.open());
        slow.create(on_key("a"));
        quick.create(on_key("a"));
        quick.read();
        for number in 0..50 {
            world.put("a", &number.to_string());
            world.run_until_idle();
            assert_eq!(quick.read().len(), 1);
        }
        assert_eq!(world.engine.borrow().stats().behind, 1);
        let mut values = Vec::new();
        while let Some(response) = slow.next() {
            values.extend(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.value));
            world.run_until_idle();
        }
        let expected: Vec<Bytes> = (0..50).map(|number: i32| number.to_string().into()).collect();
        assert_eq!(values, expected);
        assert_eq!(world.engine.borrow().stats().behind, 0);
    }
}

#[test]
fn a_slow_stream_with_many_watchers_keeps_no_other_waiting() {
    const WATCHERS: usize = 5000;
    let mut world = World::new();
    let (slow, other) = (world.open_with(2000), world.open());
    (0..WATCHERS).for_each(|_| slow.create(on_key("a")));
    slow.read();
    world.put("a", "1");
    world.put("b", "2");
    world.turn();
    other.create(from(3, on_key("b")));
    assert_eq!(other.read(), ["created 0 @3"]);
    let mut received = 0;
    let turns = (1..1000).find(|_| {
        received += slow.read().len();
        world.turn();
        other.read() == ["events 0 @3: b=2 #3"]
    });
    assert!(turns.is_some_and(|turns| turns <= 5), "{turns:?}");
    loop {
        world.run_until_idle();
        let lines = slow.read().len();
        received += lines;
        if lines == 0 {
            break;
        }
    }
    assert_eq!(received, WATCHERS, "nothing is lost");
}

#[test]
fn many_watchers_behind_share_one_scan() {
    let mut world = World::new();
    for number in 0..100 {
        world.put(&format!("k{number}"), "v");
    }
    let client = world.open();
    for number in 0..100 {
        client.create(from(2 + number, on_key(&format!("k{number}"))));
    }
    client.read();
    world.turn();
    assert!(world.run_job() && !world.run_job(), "one job");
    world.turn();
    assert_eq!(client.read().len(), 100);
    assert_eq!(world.engine.borrow().stats().behind, 0);
}

#[test]
fn history_is_read_once_for_all_watchers() {
    let value = "v".repeat(10 << 10);
    // All from the same revision, then each from another one.
    let jobs = [(10, 0), (5000, 0), (1000, 2)].map(|(watchers, distance)| {
        let mut world = World::new();
        // Between the watched keys. If its values were read, there would be twenty jobs.
        for _ in 0..2000 {
            world.put("k5", &value);
        }
        world.put("k7/", "x");
        let client = world.open();
        for number in 0..watchers {
            client.create(from(2 + number * distance, on_key(&format!("k{number}/"))));
        }
        world.run_until_idle();
        assert_eq!(world.engine.borrow().stats().behind, 0);
        let lines = client.read();
        let events: Vec<&String> = lines.iter().filter(|line| line.starts_with("events")).collect();
        assert_eq!(events, ["events 7 @2002: k7/=x #2002"]);
        world.jobs
    });
    assert!(jobs[0] == jobs[1] && jobs.iter().all(|jobs| *jobs < 10), "{jobs:?}");
}

#[test]
fn history_is_kept_for_streams_without_credit() {
    let mut world = World::new();
    let value = "v".repeat(10 << 10);
    for _ in 0..90 {
        world.put("a", &value);
    }
    let client = world.open_with(1);
    client.create(from(2, on_key("a")));
    client.read();
    let (mut messages, mut revisions) = (0, Vec::new());
    loop {
        world.run_until_idle();
        let Some(response) = client.next() else { break };
        messages += 1;
        revisions.extend(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.mod_revision));
    }
    assert_eq!(revisions, (2..=91).collect::<Vec<i64>>());
    assert!(messages > 3 && world.jobs == 1, "{messages} messages, {} jobs", world.jobs);
    // It has no events of other keys.
    client.create(from(2, on_key("b")));
    assert_eq!(client.read(), ["created 1 @91"]);
    world.run_until_idle();
    assert_eq!((world.jobs, world.engine.borrow().stats().behind), (2, 0));
}

#[test]
fn one_far_behind_does_not_keep_others_waiting() {
    let mut world = World::with(Bounds { ring_bytes_max: 1, ..Bounds::default() });
    let value = "v".repeat(10 << 10);
    for _ in 0..1000 {
        world.put("a", &value);
    }
    let client = world.open();
    for start in [2, 400, 990] {
        client.create(from(start, on_key("a")));
    }
    client.read();
    world.turn();
    for _ in 0..4 {
        assert!(world.run_job());
        world.turn();
    }
    let ids: Vec<i64> = std::iter::from_fn(|| client.next()).map(|response| response.watch_id).collect();
    assert!((0..3).all(|id| ids.contains(&id)), "{ids:?}");
}
