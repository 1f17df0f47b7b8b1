//! A tenant at one of its limits is refused or waits alone, and is told whose limit it is.

use std::time::{Duration, Instant};

use daymark_api::{daymark::v1::TenantSettings, etcdserverpb as pb};
use daymark_tests::{
    caller::{Caller, Refusal, get, put, watch_all},
    cluster::Cluster,
    random,
    wait::eventually_async,
};
use futures_util::future::join_all;

use super::{NO_SPACE, alarms, closed, compaction, start, told, update, usage};

const QUOTA_BYTES: i64 = 300_000;

/// Writes until the tenant is refused.
async fn fill(tenant: &Caller) -> Refusal {
    for _ in 0..100 {
        if let Err(refusal) = tenant.call(put("key", &"x".repeat(10_000))).await {
            return refusal;
        }
    }
    panic!("the quota does not hold");
}

#[tokio::test]
async fn a_tenant_at_its_quota_is_refused_alone_on_all_members() {
    let cluster = Cluster::builder(3).relays().flags(&["--election-timeout=5000"]).start();
    let members = join_all(cluster.endpoints().iter().map(|endpoint| Caller::connect(endpoint))).await;
    let (root, blue) = (&members[0], members[0].tenant("blue"));
    root.create_tenant("blue", TenantSettings { quota_bytes: QUOTA_BYTES, ..closed() }).await;
    root.create_tenant("green", closed()).await;
    assert_eq!(told(&fill(&blue).await), NO_SPACE);
    let full = usage(root, "blue").await;
    assert!((QUOTA_BYTES - 25_000..QUOTA_BYTES + 15_000).contains(&full.bytes), "{full:?}");
    let alarm = pb::AlarmMember { member_id: 0, alarm: pb::AlarmType::Nospace as i32 };
    for member in &members {
        let blue = member.tenant("blue");
        assert_eq!(blue.header().await.revision, full.revision);
        assert_eq!((alarms(&blue).await, usage(member, "blue").await.bytes), (vec![alarm], full.bytes));
        for refusal in
            [blue.refused(put("small", "")).await, blue.refused(pb::LeaseGrantRequest { id: 0, ttl: 9 }).await]
        {
            assert_eq!(told(&refusal), NO_SPACE);
            assert_eq!(refusal.limit.as_deref(), Some("tenant=blue limit=quota_bytes"));
        }
        for other in [member, &member.tenant("green")] {
            other.put("key", "there is room").await;
            assert_eq!(alarms(other).await, []);
        }
    }
    assert!((0..3).all(|place| cluster.is_healthy(place)));

    // The tenant recovers as an etcd does.
    blue.ok(pb::DeleteRangeRequest { key: "key".into(), ..Default::default() }).await;
    blue.ok(compaction(blue.header().await.revision)).await;
    assert!(usage(root, "blue").await.bytes < QUOTA_BYTES / 3);
    blue.ok(pb::AlarmRequest { action: 2, member_id: 0, alarm: alarm.alarm }).await;
    blue.put("small", "").await;

    assert_eq!(told(&fill(&blue).await), NO_SPACE);
    root.ok(update("blue", TenantSettings { quota_bytes: 10 * QUOTA_BYTES, ..closed() })).await;
    assert_eq!(alarms(&blue).await, []);
    blue.put("key", &"x".repeat(10_000)).await;
}

#[tokio::test]
async fn the_quota_of_the_member_does_not_count_tenants() {
    let (_server, root, [blue]) = start(&["--quota-backend-bytes=1000000"], ["blue"]).await;
    // Random, so that it does not shrink on disk.
    let large = || pb::PutRequest { value: random::bytes(200_000).into(), ..put("key", "") };
    for _ in 0..15 {
        blue.ok(large()).await;
    }
    root.ok(pb::DefragmentRequest {}).await;
    root.put("key", "there is room").await;
    eventually_async("the quota is reached outside", async || root.call(large()).await.is_err()).await;
    assert_eq!(alarms(&root).await.len(), 1);
    blue.put("key", "there is room").await;
}

#[tokio::test]
async fn leases_and_watchers_are_bounded_for_each_tenant() {
    let (server, root, [blue, green]) = start(&[], ["blue", "green"]).await;
    root.ok(update("blue", TenantSettings { max_leases: 2, max_watchers: 2, ..closed() })).await;
    let grant = |id| pb::LeaseGrantRequest { id, ttl: 600 };
    let mut watchers = Vec::new();
    for id in 1..=2 {
        for tenant in [&green, &blue] {
            tenant.ok(grant(id)).await;
            watchers.push(tenant.watch(0).await);
        }
    }
    assert_eq!(blue.refused(grant(3)).await.limit.as_deref(), Some("tenant=blue limit=max_leases"));
    green.ok(grant(3)).await;
    blue.ok(pb::LeaseRevokeRequest { id: 1 }).await;
    blue.ok(grant(3)).await;

    let elsewhere = Caller::connect(&server.endpoint()).await.tenant("blue");
    let one_more = async || elsewhere.stream(watch_all(0)).await.expect("a stream").message().await;
    let refused = one_more().await;
    assert!(refused.canceled && refused.cancel_reason.contains("watchers"), "{refused:?}");
    green.watch(0).await;
    assert_eq!(usage(&root, "blue").await.watchers, 2);
    watchers.pop();
    eventually_async("the watcher's place is free", async || !one_more().await.canceled).await;
}

#[tokio::test]
async fn connections_are_bounded_for_each_tenant() {
    let (server, root, _) = start(&[], ["blue", "green"]).await;
    root.ok(update("blue", TenantSettings { max_connections: 2, ..closed() })).await;
    let connect = async || Caller::connect(&server.endpoint()).await;
    let mut connections = vec![connect().await, connect().await];
    for connection in &connections {
        connection.tenant("blue").put("key", "").await;
    }
    let third = connect().await;
    let refusal = third.tenant("blue").refused(get("key")).await;
    assert_eq!(refusal.limit.as_deref(), Some("tenant=blue limit=max_connections"));
    connect().await.tenant("green").put("key", "").await;
    assert_eq!(usage(&root, "blue").await.connections, 2);
    connections.pop();
    eventually_async("the connection's place is free", async || {
        connect().await.tenant("blue").call(get("key")).await.is_ok()
    })
    .await;
}

/// Only lower bounds of times are checked, which a slow machine cannot break.
#[tokio::test]
async fn a_tenant_above_its_rate_waits_alone() {
    let (_server, root, [blue, green, red]) = start(&[], ["blue", "green", "red"]).await;
    red.put("key", &"x".repeat(20 * (16 << 10))).await;
    for name in ["blue", "red"] {
        root.ok(update(name, TenantSettings { requests_per_second: 20, ..closed() })).await;
    }
    let begun = Instant::now();
    let many = async {
        join_all((0..80).map(|_| blue.put("key", ""))).await;
        begun.elapsed()
    };
    let large = async {
        for _ in 0..5 {
            red.value("key").await;
        }
        begun.elapsed()
    };
    let (many, large, _) = tokio::join!(many, large, join_all((0..80).map(|_| green.put("key", ""))));
    assert!(many > Duration::from_millis(2500) && large > Duration::from_millis(2500), "{many:?} {large:?}");
    let (blue, green) = (usage(&root, "blue").await, usage(&root, "green").await);
    assert!(blue.waited_seconds > 1.0 && blue.refused == 0 && blue.requests >= 80, "{blue:?}");
    assert!(green.waited_seconds == 0.0, "{green:?}");
}
