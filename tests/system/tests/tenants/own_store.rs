//! Each tenant is an etcd of its own: the same keys, ids and names mean different things in different tenants.

use std::{collections::BTreeSet, process::Command};

use daymark_api::{daymark::v1, etcdserverpb as pb, mvccpb::KeyValue, v3lockpb};
use daymark_tests::{
    caller::{Caller, put, watch_all},
    etcd,
    process::{Program, Server},
    wait::eventually_async,
};

use super::{
    COMPACTED, alarms, bookmark, closed, compaction, contains, get_at, leases, put_leased, resume, start, told, update,
    usage,
};

fn history(pairs: &[KeyValue]) -> Vec<String> {
    let line = |pair: &KeyValue| format!("{} {}", pair.mod_revision, String::from_utf8_lossy(&pair.value));
    pairs.iter().map(line).collect()
}

#[tokio::test]
async fn keys_revisions_and_watches_are_a_tenants_own() {
    let (_server, root, [blue, green]) = start(&[], ["blue", "green"]).await;
    let all = [(&root, "outside"), (&blue, "blue"), (&green, "green")];
    let (mut watchers, mut ids) = (Vec::new(), BTreeSet::new());
    for (caller, _) in all {
        assert_eq!((caller.header().await.revision, caller.all(0).await), (1, vec![]));
        ids.insert(caller.header().await.cluster_id);
        watchers.push(caller.watch(0).await);
    }
    assert_eq!(ids.len(), 3);
    for revision in [2, 3] {
        for (caller, name) in all {
            assert_eq!(caller.put("key", name).await, revision);
        }
    }
    for ((caller, name), watcher) in all.iter().zip(&mut watchers) {
        let written = [format!("2 {name}"), format!("3 {name}")];
        assert_eq!(history(&watcher.events(2).await), written);
        assert_eq!(history(&caller.watch(1).await.events(2).await), written);
    }
    let everything = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
    assert_eq!(blue.ok(everything).await.deleted, 1);
    assert_eq!(history(&green.all(0).await), ["3 green"]);
    assert_eq!(history(&root.all(0).await), ["3 outside"]);

    let progress = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    watchers[2].send(&pb::WatchRequest { request_union: Some(progress) });
    let response = watchers[2].message().await;
    assert_eq!((response.header, response.events), (Some(green.header().await), vec![]));
    assert_eq!(usage(&root, "green").await.cluster_id, green.header().await.cluster_id);
}

#[tokio::test]
async fn leases_expire_and_are_renewed_in_their_tenant() {
    let (_server, root, [blue, green, red]) = start(&[], ["blue", "green", "red"]).await;
    put_leased(&root, "key", 7, 600).await;
    put_leased(&green, "key", 7, 3).await;
    put_leased(&red, "key", 7, 600).await;
    put_leased(&blue, "key", 7, 4).await;
    let mut watcher = blue.watch(0).await;
    eventually_async("the lease expires", async || {
        let renewed = green.stream(pb::LeaseKeepAliveRequest { id: 7 }).await.expect("a stream").message().await;
        assert_eq!(renewed.ttl, 3);
        blue.value("key").await.is_none()
    })
    .await;
    assert_eq!(history(&watcher.events(1).await), ["3 "]);
    assert_eq!(leases(&blue).await, [0; 0]);
    for caller in [&root, &green, &red] {
        assert_eq!(caller.ok(pb::LeaseTimeToLiveRequest { id: 7, keys: true }).await.keys, ["key"]);
    }
    blue.refused(pb::PutRequest { lease: 7, ..put("key", "") }).await;
    red.ok(pb::LeaseRevokeRequest { id: 7 }).await;
    assert_eq!((red.all(0).await.len(), root.all(0).await.len()), (0, 1));
}

#[tokio::test]
async fn a_lock_excludes_only_within_its_tenant() {
    let (_server, root, [blue, green]) = start(&[], ["blue", "green"]).await;
    let lock = |lease| v3lockpb::LockRequest { name: "lock".into(), lease };
    let mut key = Default::default();
    for caller in [&root, &blue, &green] {
        for id in [1, 2] {
            caller.ok(pb::LeaseGrantRequest { id, ttl: 600 }).await;
        }
        key = caller.ok(lock(1)).await.key;
    }
    let second = blue.clone();
    let waiter = tokio::spawn(async move { second.ok(lock(2)).await });
    eventually_async("the second one is in the queue", async || blue.all(0).await.len() == 2).await;
    for caller in [&root, &green] {
        caller.ok(v3lockpb::UnlockRequest { key: key.clone() }).await;
        caller.ok(lock(2)).await;
    }
    assert!(!waiter.is_finished());
    blue.ok(v3lockpb::UnlockRequest { key }).await;
    assert_eq!(waiter.await.expect("it gets the lock").key, "lock/2");
}

#[tokio::test]
async fn compactions_and_bookmarks_are_a_tenants_own() {
    let (_server, root, [blue, green]) = start(&[], ["blue", "green"]).await;
    for (caller, name) in [(&root, "outside"), (&blue, "blue"), (&green, "green")] {
        caller.ok(bookmark("feed")).await;
        for _ in 0..3 {
            caller.put("key", name).await;
        }
    }
    blue.ok(compaction(4)).await;
    blue.ok(pb::DefragmentRequest {}).await;
    root.ok(compaction(3)).await;
    root.ok(pb::DefragmentRequest {}).await;
    assert_eq!(told(&blue.refused(get_at("key", 3)).await), COMPACTED);
    let mut late = blue.stream(watch_all(2)).await.expect("a stream");
    late.message().await;
    assert_eq!(late.message().await.compact_revision, 4);
    assert_eq!(history(&green.all(2).await), ["2 green"]);
    assert_eq!(history(&root.all(3).await), ["3 outside"]);

    green.ok(v1::AdvanceRequest { name: "feed".into(), id: 0, revision: 3 }).await;
    root.ok(v1::DeleteRequest { name: "feed".into() }).await;
    let mut feed = blue.stream(resume("feed")).await.expect("a stream");
    assert_eq!(history(&feed.events(3).await), ["2 blue", "3 blue", "4 blue"]);
    green.put("key", "new in green").await;
    blue.put("key", "new in blue").await;
    assert_eq!(history(&feed.events(1).await), ["5 new in blue"]);
    let mut feed = green.stream(resume("feed")).await.expect("a stream");
    assert_eq!(history(&feed.events(2).await), ["4 green", "5 new in green"]);
    assert!(usage(&root, "blue").await.held_bytes > 0);
}

#[tokio::test]
async fn automatic_compaction_follows_the_settings_or_the_flags() {
    let (_server, root, [by_flags]) = start(&["--auto-compaction-retention=1s"], ["by-flags"]).await;
    let all = [("never", -1, 0), ("hour", 3600, 0), ("second", 1, 0), ("revisions", -1, 0)];
    for (name, keep_seconds, keep_revisions) in all {
        root.create_tenant(name, v1::TenantSettings { keep_seconds, keep_revisions, ..closed() }).await;
    }
    for name in all.map(|(name, ..)| name).into_iter().chain(["by-flags"]) {
        for _ in 0..9 {
            root.tenant(name).put("key", "").await;
        }
    }
    // Revisions are looked at when the setting changes, and then every five minutes.
    root.ok(update("revisions", v1::TenantSettings { keep_revisions: 3, ..closed() })).await;
    for (name, revision) in [("by-flags", 10), ("second", 10), ("revisions", 7)] {
        eventually_async(name, async || usage(&root, name).await.compact_revision == revision).await;
    }
    assert_eq!(told(&by_flags.refused(get_at("key", 9)).await), COMPACTED);
    for name in ["never", "hour"] {
        assert_eq!(root.tenant(name).all(2).await.len(), 1, "{name}");
    }
}

#[tokio::test]
async fn status_hashes_and_alarms_are_a_tenants_own() {
    let (_server, root, [blue, green, twin]) = start(&[], ["blue", "green", "twin"]).await;
    for caller in [&blue, &twin, &root] {
        caller.put("key", "small").await;
    }
    green.put("key", &"large".repeat(20_000)).await;
    let hash = async |caller: &Caller| caller.ok(pb::HashKvRequest::default()).await.hash;
    assert_eq!([hash(&twin).await, hash(&root).await], [hash(&blue).await; 2]);
    assert_ne!(hash(&green).await, hash(&blue).await);
    let before = blue.ok(pb::HashRequest {}).await.hash;
    green.put("other", "").await;
    assert_eq!(blue.ok(pb::HashRequest {}).await.hash, before);

    let (small, large) = (blue.ok(pb::StatusRequest {}).await, green.ok(pb::StatusRequest {}).await);
    assert!(small.db_size < 50_000 && large.db_size >= 100_000, "{small:?} {large:?}");
    assert_eq!((large.db_size_in_use, large.db_size_quota), (large.db_size, 2 << 30));

    let member_id = root.header().await.member_id;
    for alarm in [pb::AlarmType::Nospace as i32, pb::AlarmType::Corrupt as i32] {
        blue.ok(pb::AlarmRequest { action: 1, member_id, alarm }).await;
        blue.refused(put("key", "")).await;
        assert_eq!(alarms(&blue).await.len(), 1);
        for caller in [&root, &green] {
            caller.put("key", "").await;
            assert_eq!((alarms(caller).await, caller.ok(pb::StatusRequest {}).await.errors), (vec![], vec![]));
        }
        blue.ok(pb::AlarmRequest { action: 2, member_id, alarm }).await;
        blue.put("key", "").await;
    }
}

#[tokio::test]
async fn etcd_starts_on_the_snapshot_of_a_tenant() {
    let Some(oracle) = etcd::oracle_or_skip("etcd_starts_on_the_snapshot_of_a_tenant") else { return };
    let (_server, root, [blue, green]) = start(&[], ["blue", "green"]).await;
    root.put("key", "foreign").await;
    green.put("key", "foreign").await;
    blue.put("key", "old").await;
    blue.put("key", "new").await;
    put_leased(&blue, "leased", 7, 600).await;
    let file = blue.snapshot().await.expect("a snapshot");
    assert!(!contains(&file, "foreign"));

    let home = tempfile::tempdir().expect("a directory");
    std::fs::write(home.path().join("file"), file).expect("written");
    for (tool, program, data) in
        [(etcd::tool("etcdutl"), oracle, "a"), (Program::daymark().binary, Program::daymark(), "b")]
    {
        let mut restore = Command::new(tool);
        restore.args(["snapshot", "restore", "file", "--data-dir", data]).current_dir(home.path());
        let output = restore.output().expect("it runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let restored = Server::start_on(&program, &home.path().join(data), &[]);
        let restored = Caller::connect(&restored.endpoint()).await;
        for revision in [0, 2] {
            assert_eq!(restored.all(revision).await, blue.all(revision).await);
        }
        assert_eq!(leases(&restored).await, [7]);
    }
}
