//! What a tenant or a connection takes is counted against it, and the host and the neighbours go on.

use daymark_api::{authpb, daymark::v1::TenantSettings, etcdserverpb as pb};
use daymark_tests::{
    caller::{Caller, get, put},
    random,
    wait::eventually_async,
};

use super::{closed, start, update, usage};
use crate::tenant_host::Host;

#[tokio::test]
async fn small_calls_pass_after_a_large_list() {
    let (server, root, [blue]) = start(&[], ["blue"]).await;
    for number in 0..10 {
        blue.put(&format!("large/{number}"), &"v".repeat(1 << 20)).await;
    }
    root.ok(update("blue", TenantSettings { requests_per_second: 10, ..closed() })).await;
    let connect = async || Caller::connect(&server.endpoint()).await.tenant("blue");
    // A minute of the rate.
    let lister = connect().await;
    assert_eq!(lister.all(0).await.len(), 10);
    for caller in [lister, connect().await] {
        caller.ok(get("health")).await;
        caller.put("lease", "renewed").await;
    }
    assert_eq!(usage(&root, "blue").await.refused, 0);
}

#[tokio::test]
async fn the_host_is_not_held_to_the_limits_of_a_tenant() {
    let host = Host::start(&daymark_tests::process::Program::daymark(), "pw").await;
    let settings = TenantSettings { open: true, requests_per_second: 5, max_watchers: 1, ..closed() };
    let (inside, own) = (host.create("blue", settings).await, host.anybody.tenant("blue"));
    let _only_watcher = own.watch(0).await;
    let place = tempfile::tempdir().expect("a directory");
    let backup = format!("backup run --once --to {}", place.path().display());
    host.run(&backup).await;
    for _ in 0..10 {
        inside.put("large", &"v".repeat(1 << 20)).await;
    }
    host.run(&backup).await;
    own.put("small", "").await;
    assert_eq!(usage(&host.root_caller, "blue").await.refused, 0);
}

#[tokio::test]
async fn a_connection_beyond_the_limit_is_closed() {
    let (server, root, [blue]) = start(&[], ["blue"]).await;
    root.ok(update("blue", TenantSettings { max_connections: 1, ..closed() })).await;
    blue.put("k", "").await;
    let leaked = Caller::connect(&server.endpoint()).await;
    assert_eq!(
        leaked.tenant("blue").refused(get("k")).await.limit.as_deref(),
        Some("tenant=blue limit=max_connections")
    );
    eventually_async("the member hangs up", async || leaked.call(get("k")).await.is_err()).await;
}

#[tokio::test]
async fn roles_count_against_the_quota() {
    let (_server, root, [blue]) = start(&[], ["blue"]).await;
    root.ok(update("blue", TenantSettings { quota_bytes: 1 << 20, ..closed() })).await;
    blue.ok(pb::AuthRoleAddRequest { name: "wide".into() }).await;
    let mut granted = 0;
    for number in 0..30 {
        let perm = authpb::Permission { key: vec![number; 100_000].into(), ..Default::default() };
        let request = pb::AuthRoleGrantPermissionRequest { name: "wide".into(), perm: Some(perm) };
        granted += usize::from(blue.call(request).await.is_ok());
    }
    assert!((3..=11).contains(&granted), "{granted} permissions of 100 KB");
    blue.ok(pb::AuthRoleDeleteRequest { role: "wide".into() }).await;
}

#[tokio::test]
async fn unread_snapshots_of_tenants_leave_the_host_its_turn() {
    let host = Host::start(&daymark_tests::process::Program::daymark(), "pw").await;
    let mut unread = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let inside = host.create(name, TenantSettings { open: true, ..closed() }).await;
        for number in 0..12 {
            let value = random::bytes(1 << 20).into();
            inside.ok(pb::PutRequest { value, ..put(&format!("k{number}"), "") }).await;
        }
        let caller = Caller::connect(&host.server.endpoint()).await.tenant(name);
        let mut snapshot = caller
            .send::<pb::SnapshotResponse>("/etcdserverpb.Maintenance/Snapshot", &[], true)
            .await
            .expect("a stream");
        snapshot.message().await;
        unread.push((caller, snapshot));
    }
    host.create("small", closed()).await.snapshot().await.expect("it has a turn");
    for (_, mut snapshot) in unread {
        while snapshot.next().await.expect("none has had to give way").is_some() {}
    }
}

#[tokio::test]
async fn a_branch_keeps_the_keys_of_an_ended_lease_leased() {
    let (_server, root, [blue]) = start(&[], ["blue"]).await;
    super::put_leased(&blue, "lock", 9, 600).await;
    blue.ok(pb::LeaseRevokeRequest { id: 9 }).await;
    root.ok(super::branch("blue", "test", 2)).await;
    let branch = root.tenant("test");
    assert_eq!((branch.all(0).await[0].lease, super::leases(&branch).await), (9, vec![9]));
}
