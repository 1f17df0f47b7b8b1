//! Response headers name the leader that the answering member knows.

use daymark_api::daymark::v1::TenantSettings;
use daymark_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use daymark_tests::{
    caller::{get, put},
    process::{Program, http_post},
    proxy::Proxy,
    wait::eventually_async,
};
use serde_json::Value;

use super::{connect, members, ok};

fn leader_in(header: Option<pb::ResponseHeader>) -> u64 {
    header.expect("a header").leader_id
}

#[tokio::test]
async fn headers_follow_a_change_and_the_loss_of_the_leader() {
    let mut cluster = members(2).start();
    let old = cluster.wait_leader().await;
    let new = 1 - old;
    let old_id = cluster.wait_status(old).await.id;
    let new_id = cluster.wait_status(new).await.id;
    let root = connect(&cluster, old).await;
    root.create_tenant("blue", TenantSettings { open: true, ..Default::default() }).await;

    let mut stores = Vec::new();
    for caller in [root.clone(), root.tenant("blue")] {
        let id = caller.ok(pb::LeaseGrantRequest { ttl: 3600, id: 0 }).await.id;
        let mut renewals = caller.stream(pb::LeaseKeepAliveRequest { id }).await.expect("a stream");
        assert_eq!(leader_in(renewals.message().await.header), old_id);
        let mut watch = caller.watch(0).await;
        assert_eq!(leader_in(caller.ok(put("a", "1")).await.header), old_id);
        assert_eq!(leader_in(watch.message().await.header), old_id);
        stores.push((caller.clone(), id, renewals, watch));
    }

    let request = pb::MoveLeaderRequest { target_id: new_id };
    eventually_async("the leader hands over", async || root.call(request).await.is_ok()).await;
    eventually_async("it knows its successor", async || cluster.wait_status(old).await.leader == new_id).await;
    for (caller, id, renewals, watch) in &mut stores {
        assert_eq!(leader_in(caller.ok(put("a", "2")).await.header), new_id);
        assert_eq!(leader_in(watch.message().await.header), new_id);
        renewals.send(&pb::LeaseKeepAliveRequest { id: *id });
        assert_eq!(leader_in(renewals.message().await.header), new_id);
    }
    let json: Value = serde_json::from_str(&http_post(cluster.client_port(old), "/v3/kv/range", r#"{"key":"YQ=="}"#))
        .expect("a JSON response");
    assert_eq!(json["header"]["leader_id"], new_id.to_string());

    cluster.kill(new);
    eventually_async("the leader is lost", async || cluster.wait_status(old).await.leader == 0).await;
    for (caller, _, _, watch) in &mut stores {
        assert_eq!(leader_in(caller.ok(pb::RangeRequest { serializable: true, ..get("a") }).await.header), 0);
        watch.send(&pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) });
        assert_eq!(leader_in(watch.message().await.header), 0);
    }
}

#[tokio::test]
async fn a_proxy_passes_on_the_leader_of_the_cell() {
    let directory = members(1).start();
    let cell = members(1).flags(&["--daymark-proxy-names=*"]).start();
    ok(&directory, &format!("fleet add-cell c0 --at {} --allow-unprotected", cell.endpoint(0)));
    ok(&directory, "tenant create blue --fleet --cell c0");
    let proxy = Proxy::start(&Program::daymark(), &directory.endpoint(0));
    let blue = proxy.tenant("blue").await;
    let leader = cell.wait_status(0).await.id;

    let mut watch = blue.watch(0).await;
    assert_eq!(leader_in(blue.ok(put("a", "1")).await.header), leader);
    assert_eq!(leader_in(watch.message().await.header), leader);
}
