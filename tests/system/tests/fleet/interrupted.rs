//! Commands that end at the worst moments. `lives` hits these by chance, and the tests here on purpose.

use std::time::{Duration, UNIX_EPOCH};

use daymark_api::daymark::v1::fence::State;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_api::daymark::v1::{Fence, FenceRequest, ListTenantsRequest, Tenant};
use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::{Caller, put};
use daymark_tests::command::Running;
use daymark_tests::process::http_get;
use rustix::process::Signal;
use tokio::time::timeout;

use super::{Fleet, Proxy, assert_says, list, watch};

const POD: &str = "/registry/pods/default/a";

async fn record(cell: &Caller, name: &str) -> Tenant {
    let mut listed = cell.ok(ListTenantsRequest { name: name.into(), ..Default::default() }).await.tenants;
    listed.pop().and_then(|listed| listed.tenant).expect("a tenant")
}

async fn in_directory(fleet: &Fleet, name: &str) -> serde_json::Value {
    let record =
        Caller::connect(&fleet.directory.endpoint()).await.value(&format!("/daymark/fleet/tenants/{name}")).await;
    record.expect("a record").parse().expect("JSON")
}

fn step(id: u64, action: Action, fence: Fence) -> FenceRequest {
    FenceRequest { id, action: action.into(), fence: Some(fence), ..Default::default() }
}

/// Kills `line` once it has a complete `copy` of the tenant `big`, and makes the hand-over in its place.
async fn dies_after_the_hand_over(line: &str, copy: &str, hand_over: Action) -> (Fleet, Proxy) {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create big --fleet --cell c0").await;
    let (old, new) =
        (Caller::connect(&fleet.cells[0].endpoint()).await, Caller::connect(&fleet.cells[1].endpoint()).await);
    let proxy = fleet.proxy().await;
    let big = proxy.tenant("big").await;
    let (revision, id, store) =
        (big.put(POD, "before").await, record(&old, "big").await.id, big.header().await.cluster_id);
    let in_the_way = Fence { attempt: 1, hold_millis: 300_000, ..Default::default() };
    old.ok(step(id, Action::Freeze, in_the_way.clone())).await;
    Running::start(&mut fleet.command(line)).says("another attempt has frozen", 1).await;
    old.ok(step(id, Action::Thaw, in_the_way)).await;

    let (destination, destination_epoch) = (copy.to_owned(), record(&new, copy).await.epoch);
    let fence =
        Fence { attempt: 2, revision, destination, destination_epoch, hold_millis: 300_000, ..Default::default() };
    old.ok(step(id, Action::Freeze, fence.clone())).await;
    // A proxy gets no receipt before the hand-over, opens nothing without one, and can take no other step.
    let as_proxy = async |cell: &Caller, name: &str, action| {
        let guess = Fence { destination_epoch: destination_epoch ^ 1, ..fence.clone() };
        cell.forwarding("- 0 - - -")
            .call(FenceRequest { key: name.to_owned().into(), ..step(store, action, guess) })
            .await
    };
    let shown = as_proxy(&old, "big", Action::Read).await.expect("an answer").tenant.and_then(|tenant| tenant.fence);
    assert_eq!(shown, Some(Fence { state: State::Frozen.into(), ..Default::default() }));
    assert_says(&as_proxy(&new, copy, Action::Open).await.expect_err("no receipt"), "another state");
    assert_says(&as_proxy(&old, "big", Action::HandOver).await.expect_err("no right"), "denied");
    assert_eq!(record(&new, copy).await.fence.map(|fence| fence.state()), Some(State::Arriving));
    old.ok(FenceRequest { key: "/registry/pods".into(), ..step(id, hand_over, fence) }).await;

    let mut watcher = big.stream(watch("/registry/pods/", revision)).await.expect("a stream");
    assert_eq!(big.put(POD, "after").await, revision + 1);
    assert_eq!(Vec::from_iter(watcher.events(2).await.into_iter().map(|pair| pair.value)), ["before", "after"]);
    assert!(http_get(proxy.port, "/metrics").expect("metrics").1.contains("daymark_proxy_unsettled_switches 1"));
    fleet.refuses("backup restore --fleet --from none --tenant big --into-tenant look", "fleet settle big").await;
    (fleet, proxy)
}

#[tokio::test]
async fn a_move_that_dies_after_the_hand_over_stops_nobody() {
    const LINE: &str = "fleet move big --to c1";
    let (fleet, proxy) = dies_after_the_hand_over(LINE, "big", Action::HandOver).await;
    fleet.cells[0].signal(Signal::STOP);
    for proxy in [&proxy, &fleet.proxy().await] {
        let big = proxy.tenant("big").await;
        // A new proxy has to find the switch first.
        let read = async { while timeout(Duration::from_secs(1), big.value(POD)).await.is_err() {} };
        timeout(Duration::from_secs(30), read).await.expect("it needs its old cell no more");
        big.put(POD, "later").await;
    }
    fleet.cells[0].signal(Signal::CONT);
    fleet.run(LINE).await;
    assert_eq!(proxy.tenant("big").await.value(POD).await.as_deref(), Some("later"));
    fleet.run("fleet status").await;
}

/// The delete of a killed command may arrive between the look of its repeat and that one's own delete.
#[tokio::test]
async fn commands_that_meet_delete_an_old_copy_together() {
    let (fleet, _proxy) = dies_after_the_hand_over("fleet move big --to c1", "big", Action::HandOver).await;
    let mut record = in_directory(&fleet, "big").await;
    record["home"] = serde_json::json!({ "cell": "c1", "left": "c0", "store": record["home"]["store"] });
    Caller::connect(&fleet.directory.endpoint()).await.put("/daymark/fleet/tenants/big", &record.to_string()).await;
    fleet.cells[0].signal(Signal::STOP);
    let commands = [(); 4].map(|()| Running::start(&mut fleet.command("fleet settle big")));
    tokio::time::sleep(Duration::from_millis(700)).await;
    fleet.cells[0].signal(Signal::CONT);
    for mut command in commands {
        assert!(command.end().await.success(), "{}", command.said());
    }
    assert_eq!(fleet.tenants_in("c0").await, [""; 0]);
}

#[tokio::test]
async fn a_split_that_dies_after_the_hand_over_stops_nobody() {
    let (fleet, proxy) = dies_after_the_hand_over("fleet split big pods --to c1", "big.pods", Action::Split).await;
    let (big, switched) = (proxy.tenant("big").await, UNIX_EPOCH.elapsed().expect("a time").as_secs());
    big.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    big.ok(pb::PutRequest { lease: 1, ..put(POD, "leased") }).await;
    assert_says(&big.refused(list("/registry/")).await, "several parts");
    assert_says(&big.refused(pb::LeaseRevokeRequest { id: 1 }).await, "no renewals");
    tokio::time::sleep(Duration::from_secs(1)).await;
    fleet.run("fleet settle big").await;
    let since = &in_directory(&fleet, "big").await["parts"][0]["since"];
    assert!((switched - 600..=switched).contains(&since.as_u64().expect("a time")), "restores go by {since}");
    assert_eq!(big.value(POD).await.as_deref(), Some("leased"));
    fleet.run("fleet status").await;
}

#[tokio::test]
async fn a_repeated_move_continues_an_intent_that_arrives_late() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create blue --fleet --cell c0").await;
    let directory = Caller::connect(&fleet.directory.endpoint()).await;
    let mut intent = in_directory(&fleet, "blue").await;
    intent["home"]["next"] = "c1".into();
    // The command reads the directory, and then waits for the cell.
    fleet.cells[1].signal(Signal::STOP);
    let mut command = Running::start(&mut fleet.command("fleet move blue --to c1"));
    tokio::time::sleep(Duration::from_millis(700)).await;
    directory.put("/daymark/fleet/tenants/blue", &intent.to_string()).await;
    fleet.cells[1].signal(Signal::CONT);
    assert!(command.end().await.success(), "{}", command.said());
    assert_eq!([fleet.tenants_in("c0").await, fleet.tenants_in("c1").await], [&[][..], &["blue"]]);
}
