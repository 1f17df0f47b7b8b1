//! The typed status of a member: it agrees with the metrics, and tells no caller more than they do.

use daymark_admin::Access;
use daymark_admin::cluster::{Connection, probe};
use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::{Peer, TenantTotals};
use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_client::Config;
use daymark_diagnostics::health::from_metrics;
use daymark_tests::cluster::{Cluster, Probe, free_url};
use daymark_tests::process::{http_get_within, http_post};
use daymark_tests::wait::{Deadline, WAIT_MAX, eventually_async};
use serde_json::Value;

/// What `daymark status` learns from the first member without a login.
async fn typed(cluster: &Cluster) -> MemberStatus {
    let endpoint = cluster.endpoint(0);
    let connection = Connection::new(Access::new(Config::new([endpoint.clone()])), WAIT_MAX);
    let deadline = Deadline::after(WAIT_MAX);
    loop {
        let status = probe::report(&connection, &endpoint).await.facts;
        // A status that was converted from metrics lacks this.
        if status.keys.is_some() {
            return status;
        }
        deadline.tick_async(|| format!("a typed status in place of {status:?}")).await;
    }
}

fn metrics(cluster: &Cluster) -> String {
    http_get_within(cluster.client_port(0), "/metrics", WAIT_MAX).expect("the metrics").1
}

/// The names of the listed fields in which two statuses differ.
macro_rules! differing {
    ($one:ident, $other:ident: $($field:ident)*) => {
        Vec::from_iter([$(($one.$field != $other.$field).then_some(stringify!($field))),*].into_iter().flatten())
    };
}

#[tokio::test]
async fn the_status_agrees_with_the_metrics() {
    let cluster = Cluster::builder(2).start();
    for line in ["bookmark create b a", "put a 1", "tenant create blue --allow-unprotected"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    let activation = r#"{"action": "ACTIVATE", "memberID": 7, "alarm": "NOSPACE"}"#;
    http_post(cluster.client_port(0), "/v3/maintenance/alarm", activation);

    // Indexes and lags may change between the two readings.
    eventually_async("the two agree", async || {
        let mut status = typed(&cluster).await;
        // The servers whose metrics are converted do not time their peers.
        for peer in &mut status.peers {
            *peer = Peer { id: peer.id, is_connected: peer.is_connected, ..Peer::default() };
        }
        let converted = from_metrics::status(&metrics(&cluster));
        let fields = differing!(status, converted:
            member_id cluster_id name version api_version is_waiting has_leader is_leader committed_index applied_index
            recent_elections members peers revision data_bytes quota_bytes file_bytes alarms disk_reserve_bytes
            is_disk_full certificates troubled_calls slow_watchers bookmarks tenants);
        println!("differing: {fields:?}");
        fields.is_empty()
    })
    .await;
    let status = typed(&cluster).await;
    assert_eq!(status.alarms, [AlarmMember { member_id: 7, alarm: AlarmType::Nospace.into() }]);
    assert_eq!(status.peers.len(), 1);
    assert_eq!(status.bookmarks.map(|totals| totals.lagging.len()), Some(1));

    // A misspelt name would agree with a figure that is 0, so the same page is read again with 1 for each figure.
    let page = metrics(&cluster);
    let lines = page.lines().filter_map(|line| Some(format!("{} 1\n", line.rsplit_once(' ')?.0)));
    let ones = from_metrics::status(&lines.collect::<String>());
    assert!(ones.is_leader && ones.is_disk_full, "{ones:?}");
    assert_eq!([ones.disk_free_bytes, ones.resident_bytes, Some(ones.slow_watchers)], [Some(1); 3]);
    assert_eq!(ones.start_unix_seconds, Some(1.0));
    assert_eq!(ones.troubled_calls.len(), 8);
    let totals = TenantTotals {
        count: 1,
        suspended: 1,
        at_quota: 1,
        corrupt: 1,
        lost_bookmarks: 1,
        near_quota: 1,
        bytes: 1,
        quota_bytes: 1,
        fill_seconds: 1,
    };
    assert_eq!(ones.tenants, Some(totals));
    let bookmarks = ones.bookmarks.expect("bookmarks");
    let lag = bookmarks.lagging[0].lag.expect("a lag");
    assert_eq!([bookmarks.lost as i64, lag.revisions, lag.bytes, lag.seconds], [1; 4]);
}

#[tokio::test]
async fn a_port_that_serves_only_grpc_has_the_status() {
    let flag = format!("--listen-client-http-urls={}", free_url("http"));
    let cluster = Cluster::builder(1).in_memory().flags(&[&flag]).probe(Probe::Command).start();
    assert!(typed(&cluster).await.is_leader);
}

#[tokio::test]
async fn with_users_the_status_names_no_address_or_tenant() {
    let mut cluster = Cluster::builder(2).start();
    assert!(typed(&cluster).await.members.iter().all(|member| !member.client_urls.is_empty()));
    let port = cluster.client_port(0);
    let post = |path: &str, body: &str| serde_json::from_str::<Value>(&http_post(port, path, body)).expect("JSON");
    assert_eq!(post("/v3/diagnostics/status", "{}")["status"]["name"], cluster.name(0));
    cluster.ask(0, "tenant create blue --allow-unprotected").expect(0, &[]);
    post("/v3/auth/user/add", r#"{"name": "root", "password": "secret"}"#);
    post("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#);
    post("/v3/auth/enable", "{}");
    assert_eq!(post("/v3/diagnostics/status", "{}")["message"], "etcdserver: user name is empty");

    cluster.kill(1);
    eventually_async("the member has lost its peer and its leader", async || {
        let status = typed(&cluster).await;
        !status.has_leader && !status.unreachable.is_empty()
    })
    .await;
    let status = typed(&cluster).await;
    assert_eq!(status.tenants.map(|totals| totals.count), Some(1));
    let text = format!("{status:?}");
    assert!(!text.contains("127.0.0.1") && !text.contains("blue"), "{text}");
}
