//! Stores and events through lost members, compactions and restores.

use std::{process::Command, time::Duration};

use daymark_client::{Change, Changes, Client, Config, Error};

use crate::members::{Cluster, Program, connect, set, stays_pending, until};

against_both!(
    each_change_comes_once_while_members_are_killed,
    a_compaction_in_an_outage_gives_the_difference,
    a_store_follows_a_cluster_that_was_restored,
    watches_leave_frozen_and_isolated_members,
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
    let mut cluster = Cluster::start(&program, 3).await;
    let client = cluster.client();
    let store = client.store("k/").json::<u32>().await.unwrap();
    let (mut changes, start) = (store.changes(), store.revision());
    let writes = async {
        for number in 0.. {
            set(&client, &format!("k/{}", number % 7), &number.to_string()).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let kills = async {
        for member in 0..3 {
            let revision = store.revision();
            until("the store advances", async || store.revision() > revision + 20).await;
            cluster.restart(member).await;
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
    let cluster = Cluster::start(&program, 1).await;
    let ((far, proxy), near) = (cluster.client_behind_proxy().await, cluster.client());
    for key in ["k/gone", "k/changed", "k/same"] {
        set(&near, key, "1").await;
    }
    let store = far.store("k/").json::<u32>().await.unwrap();
    let mut changes = store.changes();
    for expected in ["k/changed:>1", "k/gone:>1", "k/same:>1"] {
        assert_eq!(next(&mut changes).await, expected);
    }
    proxy.cut(true);
    for (key, value) in [("k/changed", "2"), ("k/changed", "3"), ("k/new", "4"), ("k/brief", "5"), ("k/text", "x")] {
        set(&near, key, value).await;
    }
    let revision = near.delete("k/gone").and(near.delete("k/brief")).await.unwrap().revision;
    near.kv().compact(revision, true).await.unwrap();
    until("the store knows that it is old", async || store.age() > Duration::from_secs(2)).await;
    assert!(stays_pending(store.sync()).await);
    proxy.cut(false);
    store.sync().await.unwrap();
    assert_eq!(store.entries().iter().map(|entry| entry.value).collect::<Vec<_>>(), [3, 4, 1]);
    set(&near, "k/text", "6").await;
    for expected in ["k/gone:1>", "k/changed:1>3", "k/new:>4", "k/text:invalid", "k/text:>6"] {
        assert_eq!(next(&mut changes).await, expected);
    }
    // Changes of other keys must not make a quiet store look old.
    let revision = set(&near, "other", "1").await;
    until("the store is current", async || store.revision() == revision && store.age() < Duration::from_secs(2)).await;
}

async fn a_store_follows_a_cluster_that_was_restored(program: Program) {
    let mut cluster = Cluster::start(&program, 1).await;
    let ((far, proxy), near) = (cluster.client_behind_proxy().await, cluster.client());
    let (data, backup) = (cluster.data(0), cluster.data(0).with_extension("backup"));
    cluster.kill(0);
    assert!(Command::new("cp").arg("-a").args([&data, &backup]).status().unwrap().success());
    cluster.restart(0).await;
    for (key, value) in [("k/a", "1"), ("k/b", "1"), ("k/b", "2"), ("k/b", "3")] {
        set(&near, key, value).await;
    }
    let store = far.store("k/").json::<u32>().await.unwrap();
    proxy.cut(true);
    cluster.kill(0);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    cluster.restart(0).await;
    // It gets the revision that the old value had.
    set(&cluster.client(), "k/a", "9").await;
    let mut changes = store.changes();
    proxy.cut(false);
    for expected in ["k/a:>1", "k/b:>3", "k/b:3>", "k/a:1>9"] {
        assert_eq!(next(&mut changes).await, expected);
    }
}

async fn watches_leave_frozen_and_isolated_members(program: Program) {
    let cluster = Cluster::start(&program, 3).await;
    let faulty = cluster.follower().await;
    // A client uses its endpoints in turn, so this one watches at the faulty member. It sends no pings that could help.
    let open = async || {
        let endpoints = (0..3).map(|offset| cluster.endpoint((faulty + offset) % 3));
        let config = Config::new(endpoints);
        let config = Config { keepalive_interval: Duration::from_secs(3600), ..config };
        let revision = set(&cluster.client(), "k", "before").await;
        let mut events = Client::new(config).unwrap().events("k", revision - 1);
        events.next().await.unwrap();
        events
    };
    let healthy = connect([cluster.endpoint((faulty + 1) % 3)]);
    let mut events = open().await;
    cluster.freeze(faulty);
    let revision = set(&healthy, "k", "frozen").await;
    assert_eq!(events.next().await.unwrap()[0].revision, revision);
    cluster.thaw(faulty);

    let mut events = open().await;
    cluster.isolate(faulty);
    until("the member has no leader", async || {
        healthy.get("k").await.is_ok() && cluster.leader_known_to(faulty).await == 0
    })
    .await;
    set(&healthy, "k", "isolated").await;
    while events.next().await.unwrap().iter().all(|event| event.entry.as_ref().unwrap().value != "isolated") {}
    let config = Config::new([cluster.endpoint(faulty)]);
    let config = Config { request_timeout: Some(Duration::from_secs(2)), ..config };
    assert!(matches!(Client::new(config).unwrap().put("k", "v").await, Err(Error::NoLeader)));
}
