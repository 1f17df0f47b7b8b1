//! What an operator does with tenants: create, change, suspend, rename, delete, branch and fill.

use daymark_api::{
    daymark::v1::{self, FillChange, FillTenantRequest, TenantSettings},
    etcdserverpb as pb,
    mvccpb::KeyValue,
};
use daymark_tests::{
    caller::{Caller, get, put},
    wait::eventually_async,
};
use tonic::Code;

use super::{
    COMPACTED, Host, NO_TENANT, bookmark, bound_to, branch, closed, code, compaction, creation, deletion, enable_auth,
    get_at, leases, login, names, open, put_leased, rename, resume, start, told, update, usage,
};

#[tokio::test]
async fn tenants_are_created_listed_and_changed() {
    let (_server, root, [blue, green]) = start(&[], ["blue", "green"]).await;
    assert_eq!(code(&root.refused(creation("blue", closed())).await), Code::FailedPrecondition);
    for name in ["", "Blue", "-blue", "a/b", "a b", &"a".repeat(129)] {
        assert_eq!(code(&root.refused(creation(name, closed())).await), Code::InvalidArgument, "{name:?}");
        assert!(name.is_empty() || code(&root.refused(rename("blue", name)).await) == Code::InvalidArgument);
    }
    root.refused(rename("blue", "green")).await;
    assert_eq!(code(&root.refused(deletion("unknown")).await), Code::NotFound);
    assert_eq!(code(&root.refused(update("unknown", open())).await), Code::NotFound);

    let changed = root.ok(v1::UpdateTenantRequest { version: 1, ..update("blue", open()) }).await.tenant.expect("it");
    let settings = changed.settings.expect("settings");
    assert_eq!((changed.version, settings.open, settings.quota_bytes, settings.weight), (2, true, 2 << 30, 1));
    root.refused(v1::UpdateTenantRequest { version: 1, ..update("blue", closed()) }).await;
    root.refused(v1::DeleteTenantRequest { name: "green".into(), id: changed.id }).await;

    blue.put("key", "small").await;
    green.put("key", &"large".repeat(1000)).await;
    put_leased(&green, "leased", 7, 600).await;
    eventually_async("the keys are counted", async || usage(&root, "green").await.keys == 2).await;
    let used = usage(&root, "green").await;
    assert_eq!((used.revision, used.compact_revision, used.leases), (3, -1, 1));
    let order = v1::list_tenants_request::Order::Largest as i32;
    let list = root.ok(v1::ListTenantsRequest { order, limit: 1, ..Default::default() }).await;
    assert_eq!((list.count, list.quota_bytes, list.bytes), (2, 4 << 30, used.bytes + usage(&root, "blue").await.bytes));
    assert_eq!(Vec::from_iter(list.tenants.into_iter().map(|listed| listed.tenant.expect("it").name)), ["green"]);
}

#[tokio::test]
async fn a_change_of_access_ends_the_streams_of_that_tenant() {
    let (_server, root, [green]) = start(&[], ["green"]).await;
    let mut neighbour = green.watch(0).await;
    let suspended = TenantSettings { suspended: true, ..closed() };
    let changes = [update("a", open()), update("b", closed()), update("c", suspended), rename("d", "new")];
    for (name, change) in ["a", "b", "c", "d", "e"].into_iter().zip(changes.map(Some).into_iter().chain([None])) {
        let client_names = if name == "b" { vec!["client".into()] } else { vec![] };
        let settings = TenantSettings { client_names, ..closed() };
        root.create_tenant(name, settings.clone()).await;
        let tenant = root.tenant(name);
        tenant.ok(bookmark("feed")).await;
        let mut watcher = tenant.watch(0).await;
        root.ok(update(name, TenantSettings { quota_bytes: 1 << 20, ..settings })).await;
        put_leased(&tenant, "key", 7, 600).await;
        assert_eq!(watcher.events(1).await.len(), 1, "a new quota ends nothing");
        let mut feed = tenant.stream(resume("feed")).await.expect("a stream");
        let mut renewals = tenant.stream(pb::LeaseKeepAliveRequest { id: 7 }).await.expect("a stream");
        tokio::join!(feed.message(), renewals.message());
        match change {
            Some(change) => root.ok(change).await,
            None => root.ok(deletion(name)).await,
        };
        for end in [watcher.end().await, feed.end().await, renewals.end().await] {
            assert_eq!(code(&end), Code::Unavailable, "{name}: {end:?}");
        }
    }
    green.put("key", "").await;
    assert_eq!(neighbour.events(1).await.len(), 1);
}

#[tokio::test]
async fn a_suspended_tenant_refuses_and_its_leases_stand_still() {
    const SUSPENDED: (Code, &str) = (Code::Unavailable, "daymark: the tenant is suspended");
    let host = Host::start_secure_too(&[]).await;
    let (as_root, clock) = (host.create("blue", bound_to("client")).await, host.create("clock", closed()).await);
    let client = host.certificate("client").await;
    put_leased(&client, "key", 7, 3).await;
    host.root_caller.ok(update("blue", TenantSettings { suspended: true, ..bound_to("client") })).await;
    assert_eq!(told(&client.refused(get("key")).await), SUSPENDED);
    assert_eq!(told(&client.refused(put("key", "")).await), SUSPENDED);
    assert_eq!(told(&as_root.refused(put("key", "")).await), SUSPENDED);
    as_root.snapshot().await.expect("root may read");

    put_leased(&clock, "key", 7, 4).await;
    eventually_async("a later lease expires", async || clock.value("key").await.is_none()).await;
    assert!(as_root.value("key").await.is_some());
    host.root_caller.ok(update("blue", bound_to("client"))).await;
    assert!(client.value("key").await.is_some());
    eventually_async("the lease goes on", async || client.value("key").await.is_none()).await;
}

#[tokio::test]
async fn data_follows_a_rename_and_goes_with_a_delete() {
    let (_server, root, [blue]) = start(&[], ["blue"]).await;
    put_leased(&blue, "key", 7, 600).await;
    blue.ok(bookmark("feed")).await;
    let header = blue.header().await;
    root.ok(rename("blue", "green")).await;
    let green = root.tenant("green");
    assert_eq!(told(&blue.refused(get("key")).await), NO_TENANT);
    assert_eq!((green.header().await, green.all(0).await.len()), (header, 1));
    enable_auth(&green, "secret").await;

    let deleted = root.ok(deletion("green")).await.tenant.expect("a tenant");
    assert_eq!(told(&green.refused(get("key")).await), NO_TENANT);
    assert!(root.create_tenant("green", closed()).await.id > deleted.id);
    assert_eq!(
        (green.header().await.revision, green.all(0).await, leases(&green).await),
        (header.revision + 2, vec![], vec![])
    );
    assert_eq!(green.ok(v1::ListRequest::default()).await.bookmarks, []);
    assert_eq!(green.ok(pb::AuthUserListRequest {}).await.users, [""; 0]);
    assert_ne!(green.header().await.cluster_id, header.cluster_id);
}

#[tokio::test]
async fn a_branch_is_an_independent_copy_of_a_revision() {
    let host = Host::start_secure_too(&[]).await;
    let (root, blue) =
        (&host.root_caller, host.create("blue", TenantSettings { max_leases: 9, ..bound_to("client") }).await);
    // More than one part of a copy holds.
    for number in 0..30 {
        blue.put(&format!("large {}", number % 25), &number.to_string().repeat(20_000)).await;
    }
    put_leased(&blue, "leased", 7, 600).await;
    blue.put("deleted before", "").await;
    blue.ok(pb::DeleteRangeRequest { key: "deleted before".into(), ..Default::default() }).await;
    let revision = blue.put("key", "then").await;
    blue.put("key", "now").await;
    blue.ok(pb::DeleteRangeRequest { key: "large 1".into(), ..Default::default() }).await;
    enable_auth(&blue, "in blue").await;

    let settings = root.ok(branch("blue", "then", revision)).await.tenant.and_then(|tenant| tenant.settings);
    assert_eq!(settings.map(|settings| (settings.client_names, settings.max_leases)), Some((vec![], 9)));
    root.ok(branch("blue", "now", 0)).await;
    let (then, now) = (root.tenant("then"), root.tenant("now"));
    assert!(then.all(0).await == blue.all(revision).await && now.all(0).await == blue.all(0).await);
    assert_eq!((then.header().await.revision, now.header().await.revision), (revision, revision + 2));
    assert_eq!(told(&then.refused(get_at("key", revision - 1)).await), COMPACTED);

    let anybody = host.anybody.tenant("then");
    let original_token = login(&host.anybody.tenant("blue"), "root", "in blue").await;
    anybody.token(&original_token).refused(get("key")).await;
    let owner = anybody.token(&login(&anybody, "root", "in blue").await);
    let mut watcher = owner.watch(revision + 1).await;
    owner.ok(pb::LeaseRevokeRequest { id: 7 }).await;
    assert_eq!(watcher.events(1).await[0].key, "leased");
    assert!(blue.value("leased").await.is_some());

    blue.ok(compaction(revision)).await;
    assert_eq!(told(&root.refused(branch("blue", "old", revision - 1)).await), COMPACTED);
    assert_eq!(code(&root.refused(branch("blue", "future", revision + 9)).await), Code::OutOfRange);
    assert_eq!(code(&root.refused(branch("blue", "now", 0)).await), Code::FailedPrecondition);
    root.ok(deletion("blue")).await;
    assert_eq!(names(root).await, ["now", "then"]);
    assert_eq!(now.value("key").await.as_deref(), Some("now"));
}

fn change(key: &'static str, create_revision: i64, mod_revision: i64, version: i64) -> FillChange {
    let value = format!("at {mod_revision}").into();
    let kv = KeyValue { key: key.into(), value, create_revision, mod_revision, version, lease: 0 };
    FillChange { kv: Some(kv), sub: 0, deleted: false }
}

fn leased(mut change: FillChange, lease: i64) -> FillChange {
    change.kv.as_mut().expect("a pair").lease = lease;
    change
}

/// Begins to fill the tenant `blue`, and returns the first request without data.
async fn begin_fill(root: &Caller, compact_revision: i64, replace: bool) -> FillTenantRequest {
    let request = v1::CreateTenantRequest { fill: true, compact_revision, replace, ..creation("blue", closed()) };
    let tenant = root.ok(request).await.tenant.expect("a tenant");
    assert!(tenant.filling);
    FillTenantRequest { id: tenant.id, version: tenant.version, ..Default::default() }
}

/// Sends a part twice, and returns the next request without data.
async fn fill(root: &Caller, part: FillTenantRequest) -> FillTenantRequest {
    let tenant = root.ok(part.clone()).await.tenant.expect("a tenant");
    assert_eq!(root.ok(part).await.tenant.as_ref(), Some(&tenant), "a call may be repeated");
    FillTenantRequest { id: tenant.id, version: tenant.version, ..Default::default() }
}

#[tokio::test]
async fn a_filled_tenant_has_history_and_leases() {
    for is_in_order in [false, true] {
        let (_server, root, _) = start(&[], ["neighbour"]).await;
        let (blue, next) = (root.tenant("blue"), begin_fill(&root, 10, false).await);
        let (a, b) = (change("a", 2, 5, 2), leased(change("b", 7, 7, 1), 8));
        let first = match is_in_order {
            true => FillTenantRequest { changes: vec![a, b], ..next },
            false => FillTenantRequest { compacted: vec![b, a], ..next },
        };
        let next = fill(&root, first).await;
        let kv = Some(KeyValue { key: "a".into(), mod_revision: 12, ..Default::default() });
        let changes =
            vec![leased(change("c", 10, 10, 1), 7), change("a", 2, 11, 3), FillChange { kv, sub: 0, deleted: true }];
        let lease = v1::FillLease { id: 7, ttl: 600, remaining_ttl: 0 };
        let next = fill(&root, FillTenantRequest { changes, leases: vec![lease], ..next }).await;
        assert_eq!(told(&blue.refused(get("a")).await), NO_TENANT);
        fill(&root, FillTenantRequest { finish: true, ..next }).await;

        let pairs = |pairs: Vec<KeyValue>| Vec::from_iter(pairs.iter().map(|pair| (pair.mod_revision, pair.lease)));
        assert_eq!(pairs(blue.all(0).await), [(7, 0), (10, 7)], "a key loses a lease that is missing");
        assert_eq!(blue.all(10).await[0], change("a", 2, 5, 2).kv.expect("a pair"));
        assert_eq!(told(&blue.refused(get_at("a", 9)).await), COMPACTED);
        assert_eq!(pairs(blue.watch(11).await.events(2).await), [(11, 0), (12, 0)]);
        assert_eq!(blue.put("d", "").await, 13);
        blue.ok(pb::LeaseRevokeRequest { id: 7 }).await;
        assert_eq!(blue.value("c").await, None);
    }
}

#[tokio::test]
async fn pairs_of_one_revision_must_be_numbered() {
    for (sub, is_replaced) in [(0, false), (0, true), (1, false)] {
        let (_server, root, _) = start(&[], ["neighbour"]).await;
        let mut next = begin_fill(&root, 10, false).await;
        for pair in [change("a", 5, 5, 1), FillChange { sub, ..change("b", 5, 5, 1) }] {
            next = fill(&root, FillTenantRequest { compacted: vec![pair], ..next }).await;
        }
        let changes = Vec::from_iter(is_replaced.then(|| change("a", 5, 11, 2)));
        let finish = FillTenantRequest { finish: true, ..fill(&root, FillTenantRequest { changes, ..next }).await };
        match sub {
            0 => assert!(told(&root.refused(finish).await).1.contains("mod_revision 5 and sub 0")),
            _ => drop(root.ok(finish).await),
        }
    }
}

#[tokio::test]
async fn a_replaced_tenant_serves_until_the_fill_is_finished() {
    let (_server, root, [blue]) = start(&[], ["blue"]).await;
    root.ok(update("blue", TenantSettings { max_leases: 9, ..closed() })).await;
    root.refused(v1::CreateTenantRequest { fill: true, ..creation("blue", closed()) }).await;
    let bad = [
        vec![change("a", 3, 3, 1), change("b", 2, 2, 1)],
        vec![change("a", 2, 2, 1), change("b", 4, 4, 1)],
        vec![change("", 2, 2, 1)],
        vec![change("a", 2, -2, 1)],
        vec![FillChange::default()],
    ];
    for changes in bad {
        let request = FillTenantRequest { changes: changes.clone(), ..begin_fill(&root, 0, true).await };
        assert_eq!(code(&root.refused(request).await), Code::InvalidArgument, "{changes:?}");
    }
    let next = begin_fill(&root, 0, true).await;
    root.refused(FillTenantRequest { version: 5, finish: true, ..next.clone() }).await;
    let next = fill(&root, FillTenantRequest { changes: vec![change("key", 2, 2, 1)], ..next }).await;
    let mut watcher = blue.watch(0).await;
    blue.put("old", "").await;
    let finish = FillTenantRequest { finish: true, bump_revision: 1000, ..next };
    let settings = root.ok(finish).await.tenant.and_then(|tenant| tenant.settings);
    assert_eq!(settings.map(|settings| settings.max_leases), Some(9));
    assert_eq!(code(&watcher.end().await), Code::Unavailable);
    assert_eq!((blue.value("old").await, blue.value("key").await), (None, Some("at 2".into())));
    assert_eq!(blue.header().await.revision, 1002);
    assert_eq!(told(&blue.refused(get_at("key", 2)).await), COMPACTED);
    assert_eq!(names(&root).await, ["blue"]);
}

#[tokio::test]
async fn the_log_names_who_has_changed_a_tenant() {
    let host = Host::start_secure_too(&[]).await;
    let user = pb::AuthUserAddRequest { name: "olga".into(), password: "secret".into(), ..Default::default() };
    host.root_caller.ok(user).await;
    host.root_caller.ok(pb::AuthUserGrantRoleRequest { user: "olga".into(), role: "root".into() }).await;
    let olga = host.certificate("olga").await;
    let lines =
        |name: &str| host.server.log().lines().filter(|line| line.contains("olga") && line.contains(name)).count();
    olga.ok(creation("blue", closed())).await;
    eventually_async("the creation is logged", async || lines("blue") == 1).await;
    olga.ok(update("blue", open())).await;
    eventually_async("the change is logged", async || lines("blue") == 2).await;
    olga.ok(branch("blue", "green", 0)).await;
    eventually_async("the branch is logged", async || lines("green") > 0).await;
    let before = lines("green");
    olga.ok(deletion("green")).await;
    eventually_async("the deletion is logged", async || lines("green") > before).await;
}
