//! Stores and events through lost members, compactions and restores.

use std::{process::Command, time::Duration};

use daymark_client::{Change, Changes, Client, Config, Error, Events};
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    process::Program,
    wait::eventually_async,
};

use super::{
    client_behind_link, connect, isolation::PeerLinks, leader_known_to, members, restore, run, set, stays_pending,
};

against_both!(
    each_change_comes_once_while_members_are_killed,
    a_compaction_in_an_outage_gives_the_difference,
    a_store_follows_a_cluster_that_was_restored,
    watches_leave_frozen_and_isolated_members,
    each_event_comes_once_while_a_member_is_cut_off,
    a_quiet_watch_outlives_compaction_and_restarts,
);

/// The next change as `key:old>new`.
async fn next(changes: &mut Changes<u32>) -> String {
    match changes.next().await.unwrap() {
        Change::Put { old: Some(old), new } => format!("{}:{}>{}", new.key, old.value, new.value),
        Change::Put { old: None, new } => format!("{}:>{}", new.key, new.value),
        Change::Deleted { old } => format!("{}:{}>", old.key, old.value),
        Change::Invalid { error: Error::InvalidValue { key, .. }, .. } => format!("{key}:invalid"),
        other => panic!("{other:?}"),
    }
}

async fn each_change_comes_once_while_members_are_killed(program: Program) {
    let mut cluster = members(&program, 3).start();
    let client = cluster.client();
    let store = client.store("k/").json::<u32>().await.unwrap();
    let (mut changes, start) = (store.changes(), store.revision());
    let writes = async {
        for number in 0..u64::MAX {
            set(&client, &format!("k/{}", number % 7), &number.to_string()).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let kills = async {
        for member in 0..3 {
            let revision = store.revision();
            eventually_async("the store advances", async || store.revision() > revision + 20).await;
            cluster.restart_async(member).await;
        }
    };
    tokio::select! {
        () = writes => {}
        () = kills => {}
    }
    let end = set(&client, "k/end", "0").await;
    let mut history = client.events("k/", start);
    let mut values = std::collections::HashMap::new();
    while history.revision() < end {
        for event in history.next().await.unwrap() {
            let new = event.entry.unwrap().json::<u32>().unwrap().value.to_string();
            let old = values.insert(event.key.clone(), new.clone()).unwrap_or_default();
            assert_eq!(next(&mut changes).await, format!("{}:{old}>{new}", event.key));
        }
    }
    assert_eq!(values.len(), 8);
}

async fn a_compaction_in_an_outage_gives_the_difference(program: Program) {
    let cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    for key in ["k/gone", "k/changed", "k/same"] {
        set(&near, key, "1").await;
    }
    let store = far.store("k/").json::<u32>().await.unwrap();
    let mut changes = store.changes();
    for expected in ["k/changed:>1", "k/gone:>1", "k/same:>1"] {
        assert_eq!(next(&mut changes).await, expected);
    }
    link.cut();
    for (key, value) in [("k/changed", "2"), ("k/changed", "3"), ("k/new", "4"), ("k/brief", "5"), ("k/text", "x")] {
        set(&near, key, value).await;
    }
    let revision = near.delete("k/gone").and(near.delete("k/brief")).await.unwrap().revision;
    near.kv().compact(revision, true).await.unwrap();
    eventually_async("the store knows that it is old", async || store.age() > Duration::from_secs(2)).await;
    assert!(stays_pending(store.sync()).await);
    link.restore();
    store.sync().await.unwrap();
    assert_eq!(store.entries().iter().map(|entry| entry.value).collect::<Vec<_>>(), [3, 4, 1]);
    set(&near, "k/text", "6").await;
    for expected in ["k/gone:1>", "k/changed:1>3", "k/new:>4", "k/text:invalid", "k/text:>6"] {
        assert_eq!(next(&mut changes).await, expected);
    }
    // Changes of other keys must not make a quiet store look old.
    let revision = set(&near, "other", "1").await;
    eventually_async("the store is current", async || {
        store.revision() == revision && store.age() < Duration::from_secs(2)
    })
    .await;
}

async fn a_store_follows_a_cluster_that_was_restored(program: Program) {
    let mut cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    let (data, backup) = (cluster.data_dir(0), cluster.data_dir(0).with_extension("backup"));
    cluster.kill(0);
    assert!(Command::new("cp").arg("-a").args([&data, &backup]).status().unwrap().success());
    cluster.restart_async(0).await;
    for (key, value) in [("k/a", "1"), ("k/b", "1"), ("k/b", "2"), ("k/b", "3")] {
        set(&near, key, value).await;
    }
    let store = far.store("k/").json::<u32>().await.unwrap();
    link.cut();
    cluster.kill(0);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    cluster.restart_async(0).await;
    // It gets the revision that the old value had.
    set(&cluster.client(), "k/a", "9").await;
    let mut changes = store.changes();
    link.restore();
    for expected in ["k/a:>1", "k/b:>3", "k/b:3>", "k/a:1>9"] {
        assert_eq!(next(&mut changes).await, expected);
    }
}

async fn watches_leave_frozen_and_isolated_members(program: Program) {
    let (mut cluster, peer_links) = PeerLinks::start(members(&program, 3));
    let faulty = cluster.follower().await;
    // A client uses its endpoints in turn, so this one watches at the faulty member. It sends no pings that could help.
    let endpoints: Vec<_> = (0..3).map(|offset| cluster.endpoint((faulty + offset) % 3)).collect();
    let open = async |cluster: &Cluster| {
        let config = Config::new(&endpoints);
        let config = Config { keepalive_interval: Duration::from_secs(3600), ..config };
        let revision = set(&cluster.client(), "k", "before").await;
        let mut events = Client::new(config).unwrap().events("k", revision - 1);
        events.next().await.unwrap();
        events
    };
    let healthy = connect([cluster.endpoint((faulty + 1) % 3)]);
    let mut events = open(&cluster).await;
    cluster.pause(faulty);
    let revision = set(&healthy, "k", "frozen").await;
    assert_eq!(events.next().await.unwrap()[0].revision, revision);
    cluster.resume(faulty);

    let mut events = open(&cluster).await;
    peer_links.isolate(&cluster, faulty);
    eventually_async("the member has no leader", async || {
        healthy.get("k").await.is_ok() && leader_known_to(&cluster, faulty).await == 0
    })
    .await;
    set(&healthy, "k", "isolated").await;
    while events.next().await.unwrap().iter().all(|event| event.entry.as_ref().unwrap().value != "isolated") {}
    let config = Config::new([cluster.endpoint(faulty)]);
    let config = Config { request_timeout: Some(Duration::from_secs(2)), ..config };
    assert!(matches!(Client::new(config).unwrap().put("k", "v").await, Err(Error::NoLeader)));
}

/// The revisions of the next events, up to `end`.
async fn revisions_until(events: &mut Events, end: i64) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|last| *last < end) {
        revisions.extend(events.next().await.unwrap().iter().map(|event| event.revision));
    }
    revisions
}

async fn each_event_comes_once_while_a_member_is_cut_off(program: Program) {
    let (mut cluster, peer_links) = PeerLinks::start(members(&program, 3));
    let faulty = cluster.follower().await;
    let healthy = connect([cluster.endpoint((faulty + 1) % 3)]);
    // Only this key changes, so each revision is an event.
    let mut seen = set(&healthy, "k", "").await;
    // One watch begins at each member. The last one has no other member, so it has to wait.
    let at = |first: usize| connect((0..3).map(|next| cluster.endpoint((first + next) % 3))).events("k", seen);
    let mut watches = vec![at(0), at(1), at(2), connect([cluster.endpoint(faulty)]).events("k", seen)];
    let mut write_and_expect = async |watches: &mut [Events]| {
        let before = seen;
        for _ in 0..20 {
            seen = set(&healthy, "k", "").await;
        }
        for events in watches {
            assert_eq!(revisions_until(events, seen).await, Vec::from_iter(before + 1..=seen));
        }
        (before, seen)
    };
    write_and_expect(&mut watches).await;

    peer_links.isolate(&cluster, faulty);
    let mut waiting = watches.pop().unwrap();
    let (before, _) = write_and_expect(&mut watches).await;
    assert!(stays_pending(waiting.next()).await, "the member is cut off");

    peer_links.rejoin(&mut cluster, faulty).await;
    let (_, end) = write_and_expect(&mut watches).await;
    assert_eq!(revisions_until(&mut waiting, end).await, Vec::from_iter(before + 1..=end));
}

async fn a_quiet_watch_outlives_compaction_and_restarts(program: Program) {
    let mut cluster = members(&program, 3).start();
    let client = cluster.client();
    let mut revision = set(&client, "other", "").await;
    let mut events = client.events("k/", revision);
    let first = set(&client, "k/first", "").await;
    assert_eq!(events.next().await.unwrap()[0].revision, first);
    for _ in 0..5 {
        revision = set(&client, "other", "").await;
    }
    eventually_async("the watch has passed the changes of other keys", async || {
        assert!(stays_pending(events.next()).await);
        events.revision() >= revision
    })
    .await;
    client.kv().compact(revision, true).await.unwrap();
    // Whichever member has the watch, its stream breaks.
    for member in 0..3 {
        cluster.restart_async(member).await;
    }
    set(&client, "k/second", "").await;
    assert_eq!(events.next().await.unwrap()[0].key, "k/second");
}

/// Only Daymark has the commands for snapshots in the binary of the server.
#[tokio::test]
async fn no_watch_misses_the_restore_of_a_snapshot() {
    run(Program::daymark(), async |program| {
        // Without flags the restored revision stays below that of the watches. With them it is far above.
        for flags in [&[][..], &["--bump-revision=1000", "--mark-compacted"]] {
            let mut cluster = members(&program, 1).start();
            let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
            let saved = set(&near, "k/saved", "1").await;
            let snapshot = cluster.data_dir(0).with_extension("db").display().to_string();
            daymark(&["snapshot", "save", &snapshot, "--endpoints", &cluster.endpoint(0)]).run().expect(0, &[]);
            let mut end = saved;
            for value in ["1", "2", "3", "4", "5"] {
                end = set(&near, "k/lost", value).await;
            }
            let mut events = far.events("k/", saved);
            revisions_until(&mut events, end).await;
            let mut changes = far.store("k/").json::<u32>().await.unwrap().changes();

            link.cut();
            restore(&mut cluster, &snapshot, flags).await;
            set(&cluster.client(), "k/after", "1").await;
            link.restore();
            assert!(matches!(events.next().await, Err(Error::Compacted)), "with {flags:?}");
            for expected in ["k/lost:>5", "k/saved:>1", "k/lost:5>", "k/after:>1"] {
                assert_eq!(next(&mut changes).await, expected, "with {flags:?}");
            }
            set(&cluster.client(), "k/after", "2").await;
            assert_eq!(next(&mut changes).await, "k/after:1>2", "with {flags:?}");
        }
    })
    .await;
}
