//! A split tenant as Kubernetes uses it, and what its home must never show again.

use std::collections::BTreeMap;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::caller::{Caller, get, put};
use daymark_tests::cluster::Cluster;

use super::{CELL_FLAGS, Fleet, assert_says, list, revision_of, watch};
use crate::restore::running::{client, run};

const POD: &str = "/registry/pods/default/a";
const SECRET: &str = "/registry/secrets/default/a";
const ACROSS: &str = "these keys are in several parts";
const MOVED: &str = "has moved";

fn progress() -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) }
}

#[tokio::test]
async fn a_part_has_the_history_and_the_leases_of_its_keys() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    big.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    for number in 0..600 {
        big.ok(pb::PutRequest { lease: number % 2, ..put(&format!("/registry/pods/many/{number}"), "pod") }).await;
    }
    let compacted = big.put(SECRET, "1").await;
    big.ok(pb::CompactionRequest { revision: compacted, physical: false }).await;
    let first = big.put(POD, "1").await;
    big.put("/registry/podsecuritypolicies/a", "stays").await;
    big.put(POD, "2").await;
    let (last, pods) = (big.put(SECRET, "2").await, big.ok(list("/registry/pods/")).await.kvs);

    fleet.refuses("fleet split big pod --to c1", "has no keys below /registry/pod/").await;
    fleet.refuses("fleet split big pods/default --to c1", "is no resource").await;
    fleet.run("fleet split big pods --to c1").await;
    let listed = big.ok(list("/registry/pods/")).await;
    let home = big.header().await;
    assert!(home.raft_term > 0);
    assert_eq!(listed.header.map(|it| (it.cluster_id, it.raft_term)), Some((home.cluster_id, 0)), "one id, one term");
    assert_eq!((revision_of(listed.header), listed.kvs), (last, pods));
    let mut history = big.stream(watch("/registry/pods/", first)).await.expect("a stream");
    assert_eq!(Vec::from_iter(history.events(2).await.into_iter().map(|pair| pair.value)), ["1", "2"]);
    assert_eq!(big.put(POD, "3").await, last + 1);
    assert_eq!(revision_of(big.ok(get("/registry/pods")).await.header), last + 1, "a consistent list reads this key");
    assert_eq!(big.value("/registry/podsecuritypolicies/a").await.as_deref(), Some("stays"));
    let left = client(&fleet.cells[0]).in_tenant("big").expect("a name").as_host().aware_of_parts().kv();
    assert_eq!(left.get(KeyRange::prefix("/registry/pods/")).await.expect("the host reads").count, 0);
    assert!(!fleet.run("get /registry/ --prefix --cell c1 --tenant big.pods").await.contains("secrets"));

    big.ok(pb::LeaseGrantRequest { id: 2, ttl: 3 }).await;
    big.ok(pb::PutRequest { lease: 2, ..put(POD, "expires") }).await;
    assert_eq!(history.events(3).await[2].version, 0, "its lease ends");
    assert_says(&big.refused(pb::PutRequest { lease: 3, ..put(POD, "") }).await, "lease not found");

    assert_says(&big.refused(list("/registry/")).await, ACROSS);
    let compare = [POD, SECRET].map(|key| pb::Compare { key: key.into(), ..Default::default() }).into();
    assert_says(&big.refused(pb::TxnRequest { compare, ..Default::default() }).await, ACROSS);
    assert_says(&big.refused(pb::LeaseRevokeRequest { id: 1 }).await, "is split");
    fleet.refuses("fleet split big pods --to c0", "is a part already").await;
    fleet.refuses("tenant delete big.pods --fleet", "cannot do without it").await;

    // The home keeps its fence through a move, and the two may share a cell.
    fleet.run("fleet move big --to c1").await;
    assert_eq!(big.header().await.raft_term, 0);
    let direct = Caller::connect(&fleet.cells[1].endpoint()).await.tenant("big");
    assert_says(&direct.refused(get(POD)).await, MOVED);
    fleet.run("tenant suspend big --fleet").await;
    assert_says(&big.refused(get(POD)).await, "suspended");
    fleet.run("tenant delete big --fleet").await;
    assert_eq!(fleet.tenants_in("c1").await, [""; 0]);
}

#[tokio::test]
async fn one_watch_stream_spans_the_parts() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    fleet.run("fleet split big pods --to c1 --force").await;
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    let mut stream = big.stream(watch("/registry/pods/", 0)).await.expect("a stream");
    for prefix in ["/registry/", "/registry/secrets/", "/registry/pods/default/"] {
        stream.send(&watch(prefix, 0));
    }
    let mut created = Vec::new();
    for _ in 0..4 {
        let response = stream.message().await;
        created.push((response.watch_id, response.created, response.cancel_reason.contains(ACROSS)));
    }
    assert_eq!(created, [(0, true, false), (-1, true, true), (1, true, false), (2, true, false)]);

    let mut of_secrets = 0;
    for _ in 0..5 {
        of_secrets = big.put(SECRET, "").await;
        assert_eq!(stream.message().await.watch_id, 1);
    }
    let of_pods = big.put("/registry/pods/other/a", "").await;
    assert_eq!(stream.message().await.watch_id, 0);
    stream.send(&progress());
    let mut revisions = BTreeMap::new();
    for _ in 0..3 {
        let response = stream.message().await;
        revisions.insert(response.watch_id, revision_of(response.header));
    }
    assert_ne!(of_pods, of_secrets);
    assert_eq!(revisions, [(0, of_pods), (1, of_secrets), (2, of_pods)].into());

    stream.send(&pb::WatchRequest {
        request_union: Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 })),
    });
    let canceled = stream.message().await;
    assert_eq!((canceled.watch_id, canceled.canceled), (0, true));
    big.put(POD, "").await;
    assert_eq!(stream.message().await.watch_id, 2);
}

#[tokio::test]
async fn a_tenant_with_users_or_bookmarks_is_not_split() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create a b --fleet --cell c0").await;
    fleet.run("user add someone --no-password --fleet --tenant a").await;
    fleet.run("bookmark create consumer /registry/ --prefix --fleet --tenant b").await;
    fleet.refuses("fleet split a pods --to c1 --force", "has users").await;
    fleet.refuses("fleet split b pods --to c1 --force", "has bookmarks").await;
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn foreign_leases_beside_a_long_prefix_stop_a_split() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    let proxy = fleet.proxy().await;
    let (big, split) = (proxy.tenant("big").await, "fleet split big pods --to c1 --etcd-prefix /site/kubernetes");
    big.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    for key in ["/site/kubernetes/pods/a", "/site/cilium/node"] {
        big.ok(pb::PutRequest { lease: 1, ..put(key, "") }).await;
    }
    fleet.refuses(split, "/site/cilium/node").await;
    big.put("/site/cilium/node", "without a lease").await;
    fleet.run(split).await;
    let said =
        run(&mut fleet.command("put /site/kubernetes/pods/a 1 --fleet --tenant big")).await.expect_err("refused");
    assert!(said.contains("a part of this tenant has these keys") && !said.contains("may have taken effect"), "{said}");
}

#[tokio::test]
async fn the_alarms_of_a_part_are_listed_and_ended() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    fleet.run("fleet split big pods --to c1 --force").await;
    fleet.run("tenant update big.pods --fleet --quota-bytes 100000").await;
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    while big.call(put(POD, &"x".repeat(30_000))).await.is_ok() {}
    let alarms = async || big.ok(pb::AlarmRequest::default()).await.alarms;
    let [full] = alarms().await[..] else { panic!("not one alarm") };
    assert_eq!(full.alarm(), pb::AlarmType::Nospace);
    fleet.run("del /registry/pods/ --prefix --fleet --tenant big.pods").await;
    let action = pb::alarm_request::AlarmAction::Deactivate.into();
    assert_eq!(big.ok(pb::AlarmRequest { action, member_id: full.member_id, alarm: full.alarm }).await.alarms, [full]);
    assert_eq!(alarms().await, []);
}

/// The member sleeps through the split and the deletes, and applies both at once, with calls that have waited for it.
#[tokio::test]
async fn a_late_member_shows_nothing_of_the_keys_that_have_left() {
    let fleet = Fleet::start(1).await;
    let mut home = Cluster::builder(3).relays().flags(&CELL_FLAGS).start();
    let late = (home.wait_leader().await + 1) % 3;
    let others: Vec<_> = (0..3).filter(|place| *place != late).map(|place| home.endpoint(place)).collect();
    fleet.add_cell("home", &others.join(",")).await;
    fleet.run("tenant create big --fleet --cell home").await;
    let direct = Caller::connect(&home.endpoint(late)).await.tenant("big");
    let last = direct.put(POD, "old").await;
    let mut watcher = direct.stream(watch("/registry/pods/", 0)).await.expect("a stream");
    assert!(watcher.message().await.created);

    home.pause(late);
    fleet.run("fleet split big pods --to c0 --force").await;
    fleet.proxy().await.tenant("big").await.put(POD, "new").await;
    let resume = async {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        home.resume(late);
    };
    let (read, written, ()) = tokio::join!(direct.call(get(POD)), direct.call(put(POD, "lost")), resume);
    assert!(read.is_err() && written.is_err(), "{read:?} {written:?}");
    while let Ok(Some(response)) = watcher.next().await {
        assert!(response.events.is_empty() && revision_of(response.header) <= last, "{response:?}");
    }
    assert_says(&direct.stream(watch("/registry/pods/", last)).await.expect("a stream").end().await, MOVED);
    // Nothing but apply stops the host.
    let host = Client::new(Config::new(others))
        .and_then(|root| root.in_tenant("big"))
        .expect("a client")
        .as_host()
        .aware_of_parts();
    assert!(host.kv().put(POD, "lost").await.is_err_and(|error| error.to_string().contains(MOVED)));
    direct.put(SECRET, "still served").await;
}

#[tokio::test]
async fn a_restored_snapshot_joins_the_parts() {
    let fleet = Fleet::start(2).await;
    let directory = tempfile::tempdir().expect("a directory");
    let files = directory.path().display();
    fleet.run("tenant create big --fleet --cell c0 --client-name api --weight 3").await;
    fleet.run("fleet split big pods --to c1 --force").await;
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    big.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    big.ok(pb::PutRequest { lease: 1, ..put(POD, "saved") }).await;
    big.put(SECRET, "saved").await;
    let saved = [big.ok(get(POD)).await.kvs, big.ok(get(SECRET)).await.kvs].concat();
    assert_eq!(saved[0].mod_revision, saved[1].mod_revision, "both pieces have used this revision");
    super::Operator::at(&proxy.endpoint()).run(&format!("snapshot save {files}/whole --tenant big")).await;
    fleet.run(&format!("tenant save big.pods {files}/part --fleet")).await;
    let seen = big.put(POD, "later").await;

    for line in ["delete big", "rename big other", "branch big other", "suspend big"] {
        fleet.refuses(&format!("tenant {line} --cell c0"), "is split").await;
    }
    fleet.refuses(&format!("tenant restore big {files}/part --fleet --replace"), "may be incomplete").await;
    fleet.run("tenant create other --fleet").await;
    fleet.run(&format!("tenant save other {files}/other --fleet")).await;
    fleet.refuses(&format!("tenant restore big.pods {files}/other --fleet --replace"), "may be incomplete").await;
    fleet.refuses(&format!("tenant restore big {files}/whole --fleet"), "give --replace").await;
    // As after a join that was interrupted.
    client(&fleet.cells[1]).aware_of_parts().tenants().delete("big.pods").await.expect("deleted");
    fleet.run(&format!("tenant restore big {files}/whole --fleet --replace")).await;
    assert!(big.put("other", "").await > seen);
    assert_eq!(big.ok(list("/registry/")).await.kvs, saved);
    assert_eq!(fleet.json("tenant show big --cell c0").await["settings"]["weight"], 3);
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn a_deleted_tenant_returns_with_the_keys_of_its_parts() {
    let fleet = Fleet::start(2).await;
    let directory = tempfile::tempdir().expect("a directory");
    let place = directory.path().display();
    fleet.run("tenant create big --fleet --cell c0").await;
    fleet.run("fleet split big pods --to c1 --force").await;
    fleet.run(&format!("put {POD} saved --fleet --tenant big.pods")).await;
    for cell in ["c0", "c1"] {
        fleet.run(&format!("backup run --once --cell {cell} --to {place}/{cell}")).await;
    }
    fleet.run("tenant delete big --fleet").await;
    let restore = format!("backup restore --fleet --tenant big --into-tenant big --from {place}");
    fleet.refuses(&format!("{restore}/c0"), "no backup of big.pods").await;
    fleet.run(&format!("{restore}/{{cell}}")).await;
    assert!(fleet.run(&format!("get {POD} --fleet --tenant big")).await.contains("saved"));
}

#[tokio::test]
async fn a_restore_mixes_no_splits_and_ignores_no_flag() {
    let fleet = Fleet::start(2).await;
    let directory = tempfile::tempdir().expect("a directory");
    let place = directory.path().display();
    let back_up = async |cell: &str| fleet.run(&format!("backup run --once --cell {cell} --to {place}/{cell}")).await;
    let create = async || {
        fleet.run("tenant create big --fleet --cell c0 --client-name api").await;
        fleet.run("fleet split big pods --to c1 --force").await;
    };
    create().await;
    back_up("c1").await;
    fleet.run("tenant delete big --fleet").await;
    // The directory counts in seconds.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    create().await;
    back_up("c0").await;
    let restore = format!("backup restore --fleet --tenant big --into-tenant big --replace --from {place}/{{cell}}");
    fleet.refuses(&restore, "since it was split off").await;

    back_up("c1").await;
    let restore = format!("{restore} --without-client-names");
    fleet.refuses(&restore, "keep its current client names").await;
    for (cell, name) in fleet.cells.iter().zip(["big", "big.pods"]) {
        client(cell).aware_of_parts().tenants().delete(name).await.expect("deleted");
    }
    fleet.run(&restore).await;
    assert_eq!(fleet.json("tenant show big --cell c0").await["settings"]["client_names"], serde_json::json!([]));
    fleet.run("fleet status").await;
}
