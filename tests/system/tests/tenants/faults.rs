//! Tenants survive restarts, kills, a change of the leader and the installation of a snapshot.

use std::time::{Duration, Instant};

use daymark_api::{daymark::v1, etcdserverpb as pb};
use daymark_tests::{
    caller::{Caller, put},
    cluster::Cluster,
    links::Cut,
    process::{Program, Server, http_get},
    retry,
    wait::{WAIT_MAX, eventually_async},
};
use tonic::Code;

use super::{
    add_user, alarms, bookmark, branch, closed, code, compaction, creation, deletion, leases, names, put_leased,
    resume, update, usage,
};

/// Makes tenants with every kind of state. Their names end in `round`.
async fn populate(root: &Caller, round: &str) {
    let [blue, full, gone, copy, filling] =
        ["blue", "full", "gone", "copy", "filling"].map(|name| format!("{name}{round}"));
    for name in [&blue, &gone, &full] {
        root.create_tenant(name, closed()).await;
        let tenant = root.tenant(name);
        // A tenant at its quota gives its bookmarks up, at a time that the test does not know.
        if *name != full {
            tenant.ok(bookmark("feed")).await;
        }
        put_leased(&tenant, "leased", 7, 600).await;
        add_user(&tenant, name, "secret", "role").await;
        for number in 0..9 {
            tenant.put(&format!("key {}", number % 4), &name.repeat(2000 + number)).await;
        }
        tenant.ok(compaction(6)).await;
    }
    root.ok(update(&full, v1::TenantSettings { quota_bytes: 1000, ..closed() })).await;
    root.tenant(&full).refused(put("key", "too much")).await;
    root.ok(branch(&gone, &copy, 8)).await;
    root.ok(deletion(&gone)).await;
    root.ok(v1::CreateTenantRequest { fill: true, ..creation(&filling, closed()) }).await;
}

/// All that is replicated, as a member shows it. One line describes one tenant.
async fn state(root: &Caller) -> Vec<String> {
    let mut lines = vec![format!("{:?}", root.all(0).await)];
    for listed in root.ok(v1::ListTenantsRequest::default()).await.tenants {
        let record = listed.tenant.expect("a tenant");
        lines.push(format!("{record:?}"));
        if record.filling {
            continue;
        }
        let tenant = root.tenant(&record.name);
        let pairs = Vec::from_iter(tenant.all(0).await.into_iter().map(|pair| (pair.key, pair.mod_revision)));
        let v1::TenantUsage { revision, compact_revision, bytes, held_bytes, cluster_id, .. } =
            usage(root, &record.name).await;
        let hash = tenant.ok(pb::HashKvRequest::default()).await.hash;
        let users = tenant.ok(pb::AuthUserListRequest {}).await.users;
        let held = match tenant.ok(v1::ListRequest::default()).await.bookmarks.pop().and_then(|feed| feed.lag) {
            Some(lag) => {
                tenant.stream(resume("feed")).await.expect("a stream").events(lag.revisions as usize).await.len()
            }
            None => 0,
        };
        let old = tenant.all(compact_revision).await.len();
        let numbers = (revision, compact_revision, bytes, held_bytes, cluster_id, hash, held, old);
        lines.push(format!("{numbers:?} {pairs:?} {users:?} {:?} {:?}", leases(&tenant).await, alarms(&tenant).await));
    }
    lines
}

#[tokio::test]
async fn tenants_in_a_used_store_survive_stops_and_kills() {
    let mut server = Server::start(&Program::daymark(), &["--bcrypt-cost=4"]);
    let mut root = Caller::connect(&server.endpoint()).await;
    root.ok(bookmark("feed")).await;
    put_leased(&root, "leased", 7, 600).await;
    root.ok(compaction(root.put("key", "from before").await)).await;
    server.terminate();
    server.restart();
    root = Caller::connect(&server.endpoint()).await;
    let outside = root.all(0).await;
    for round in ["-killed", "-stopped", "-flushed", "-killed-again"] {
        populate(&root, round).await;
        if round == "-flushed" {
            root.ok(pb::DefragmentRequest {}).await;
        }
        let before = state(&root).await;
        match round {
            "-stopped" => _ = server.terminate(),
            _ => server.kill(),
        }
        server.restart();
        root = Caller::connect(&server.endpoint()).await;
        assert_eq!(state(&root).await, before, "{round}");
    }
    assert_eq!((root.all(0).await, leases(&root).await), (outside, vec![7]));

    // Leases end in a tenant that no client has used since the start.
    put_leased(&root.tenant("blue-killed"), "short", 8, 2).await;
    server.terminate();
    server.restart();
    let root = Caller::connect(&server.endpoint()).await;
    put_leased(&root, "clock", 9, 5).await;
    eventually_async("a later lease expires", async || root.value("clock").await.is_none()).await;
    assert_eq!(root.tenant("blue-killed").value("short").await, None);
}

#[tokio::test]
async fn a_member_gets_the_tenants_in_a_snapshot() {
    let mut cluster = Cluster::builder(3).relays().flags(&["--bcrypt-cost=4"]).start();
    let leader = cluster.wait_leader().await;
    let (other, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    let (root, late) =
        (Caller::connect(&cluster.endpoint(leader)).await, Caller::connect(&cluster.endpoint(behind)).await);
    populate(&root, "-old").await;
    state(&late).await;
    let (mut kept, mut deleted) = (late.tenant("blue-old").watch(0).await, late.tenant("copy-old").watch(0).await);

    // It catches up from the log. A snapshot beneath running streams needs 512 MiB of log, or the simulation.
    cluster.isolate(behind, Cut::Loud);
    populate(&root, "-new").await;
    root.ok(deletion("copy-old")).await;
    root.tenant("blue-old").put("key", "missed").await;
    cluster.links().heal_all();
    cluster.wait_healthy_async(behind, WAIT_MAX).await;
    assert_eq!(kept.events(1).await[0].value, "missed");
    assert_eq!(code(&deleted.end().await), Code::Unavailable);
    let expected = state(&root).await;
    assert_eq!(state(&late).await, expected);

    // A member releases its log when it stops.
    for place in [leader, other] {
        cluster.terminate_async(place).await;
        cluster.spawn(place);
        cluster.wait_healthy_async(place, WAIT_MAX).await;
    }
    // An empty member gets them in a snapshot, and has them after a kill.
    cluster.kill(behind);
    cluster.wait_leader().await;
    cluster.replace(behind).await;
    cluster.wait_healthy_async(behind, WAIT_MAX).await;
    let (_, metrics) = http_get(cluster.client_port(behind), "/metrics").expect("metrics");
    assert!(metrics.contains("etcd_network_snapshot_receive_success"), "no snapshot: {}", cluster.log_tail(behind));
    assert_eq!(state(&Caller::connect(&cluster.endpoint(behind)).await).await, expected);
    cluster.kill(behind);
    cluster.spawn(behind);
    cluster.wait_healthy_async(behind, WAIT_MAX).await;
    assert_eq!(state(&Caller::connect(&cluster.endpoint(behind)).await).await, expected);
}

#[tokio::test]
async fn followers_renew_leases_and_a_new_leader_ends_them() {
    let mut cluster = Cluster::builder(3).relays().start();
    let leader = cluster.wait_leader().await;
    let root = Caller::connect(&cluster.endpoint((leader + 1) % 3)).await;
    let other = Caller::connect(&cluster.endpoint((leader + 2) % 3)).await;
    for (name, ttl) in [("long", 600), ("short", 4)] {
        root.create_tenant(name, closed()).await;
        // Another member may not have applied the creation yet.
        put_leased(&other.tenant(name), "key", 7, ttl).await;
        let tenant = root.tenant(name);
        // A renewal has the revision of the member that answers, which may be behind until a linearizable read.
        let header = tenant.header().await;
        let renewed = tenant.stream(pb::LeaseKeepAliveRequest { id: 7 }).await.expect("a stream").message().await;
        let left = tenant.ok(pb::LeaseTimeToLiveRequest { id: 7, keys: true }).await;
        assert_eq!((renewed.ttl, left.granted_ttl, left.keys), (ttl, ttl, vec!["key".into()]));
        assert_eq!([renewed.header, left.header], [Some(header); 2]);
    }
    let mut watcher = root.tenant("short").watch(3).await;
    cluster.kill(leader);
    assert_eq!(watcher.events(1).await[0].key, "key");
    assert!(root.tenant("long").value("key").await.is_some());
}

/// The leader looks after a tenant's leases only while it has some. That must not be taken for a change of the leader.
#[tokio::test]
async fn the_first_lease_of_a_tenant_ends_in_time() {
    let cluster = Cluster::builder(3).relays().start();
    let root = Caller::connect(&cluster.endpoint((cluster.wait_leader().await + 1) % 3)).await;
    let mut names = (0..).map(|number| format!("t{number}"));
    let mut tenant = async || root.tenant(&root.create_tenant(&names.next().expect("a name"), closed()).await.name);
    let asked = tenant().await;
    put_leased(&asked, "key", 7, 60).await;
    let left = asked.ok(pb::LeaseTimeToLiveRequest { id: 7, keys: false }).await;
    assert!(left.ttl <= left.granted_ttl, "{left:?}");
    retry::timing_async("the_first_lease_of_a_tenant_ends_in_time", async || {
        let (left_alone, begun) = (tenant().await, Instant::now());
        put_leased(&left_alone, "key", 7, 2).await;
        left_alone.watch(3).await.events(1).await;
        let took = begun.elapsed();
        assert!(took >= Duration::from_secs(2), "it has ended after {took:?}");
        if took < Duration::from_millis(2800) { Ok(()) } else { Err(format!("a lease of 2 s has lasted for {took:?}")) }
    })
    .await;
}

#[tokio::test]
async fn the_first_tenant_needs_only_a_quorum() {
    // A member that has never started has the format of tenants, because no version without it can join.
    let (mut cluster, absent) = (Cluster::builder(3).relays().build(), 2);
    for member in 0..absent {
        cluster.spawn(member);
    }
    cluster.wait_healthy_async(0, WAIT_MAX).await;
    let root = Caller::connect(&cluster.endpoint(0)).await;
    let first = v1::CreateTenantRequest { allow_unprotected: true, ..creation("first", closed()) };
    root.call(first).await.expect("two of three members run");
    cluster.spawn(absent);
    cluster.wait_healthy_async(absent, WAIT_MAX).await;
    assert_eq!(names(&Caller::connect(&cluster.endpoint(absent)).await).await, ["first"]);
    cluster.kill(absent);
    root.create_tenant("second", closed()).await;
    assert_eq!(names(&root).await, ["first", "second"]);
}
