//! Graceful stops: of a leader while other members are in trouble, and of a member with open streams.

use daymark_api::{Method, daymark::v1::TenantSettings, etcdserverpb as pb};
use daymark_tests::{
    caller::{Caller, Stream, get},
    cluster::Cluster,
    etcd,
    process::{Program, Server},
    wait::{WAIT_MAX, eventually},
};
use prost::Message;
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    time::timeout,
};

/// Together, these values are more than all queues and sockets hold for a client that does not read.
const KEY_COUNT: usize = 100;
const VALUE_BYTES: usize = 100_000;

async fn connect(endpoint: &str, tenant: Option<&str>) -> Caller {
    let caller = Caller::connect(endpoint).await;
    tenant.map_or_else(|| caller.clone(), |name| caller.tenant(name))
}

async fn fill(caller: &Caller) {
    let value = "x".repeat(VALUE_BYTES);
    for number in 0..KEY_COUNT {
        caller.put(&format!("pods/{number}"), &value).await;
    }
}

/// Starts a RangeStream of all keys, and reads its first response. Returns the stream and the number of keys so far.
async fn begin_list(caller: &Caller) -> (Stream<pb::RangeStreamResponse>, usize) {
    let request = pb::RangeRequest { range_end: "\0".into(), ..get("\0") }.encode_to_vec();
    let mut list = caller.send("/etcdserverpb.KV/RangeStream", &request, true).await.expect("a stream");
    let count = key_count(list.message().await);
    (list, count)
}

fn key_count(chunk: pb::RangeStreamResponse) -> usize {
    chunk.range_response.expect("a part of the list").kvs.len()
}

/// Calls `stop` in the middle of a list, a snapshot, and a snapshot in JSON. All three are read only after a watch has
/// seen the stop, and have to be complete. A tenant gets one snapshot at a time, so the one in JSON is of a second one.
pub async fn assert_finite_streams_finish(endpoint: &str, tenants: Option<[&str; 2]>, stop: impl FnOnce()) {
    let [tenant, json_tenant] = tenants.map_or([None; 2], |names| names.map(Some));
    let caller = connect(endpoint, tenant).await;
    fill(&caller).await;
    if json_tenant.is_some() {
        fill(&connect(endpoint, json_tenant).await).await;
    }
    let mut watch = caller.watch(0).await;
    let (mut list, mut listed) = begin_list(&connect(endpoint, tenant).await).await;
    let saver = connect(endpoint, tenant).await;
    let mut snapshot = saver.send::<pb::SnapshotResponse>(pb::SnapshotRequest::PATH, &[], true).await.expect("begun");
    let mut saved_bytes = 0;
    while saved_bytes == 0 {
        saved_bytes += snapshot.message().await.blob.len();
    }
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(256 << 10).expect("a socket");
    let mut json = socket.connect(endpoint.parse().expect("an address")).await.expect("connected");
    let selection = json_tenant.map(|name| format!("daymark-tenant: {name}\r\n")).unwrap_or_default();
    let head = format!("POST /v3/maintenance/snapshot HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{selection}");
    json.write_all(format!("{head}content-length: 2\r\n\r\n{{}}").as_bytes()).await.expect("sent");
    timeout(WAIT_MAX, json.read_exact(&mut [0; 4096])).await.expect("in time").expect("the snapshot begins");

    stop();
    assert_eq!(watch.end().await.message, "etcdserver: server stopped");

    while let Some(chunk) = list.next().await.expect("the list continues") {
        listed += key_count(chunk);
    }
    assert_eq!(listed, KEY_COUNT);
    while let Some(part) = snapshot.next().await.expect("the snapshot continues") {
        saved_bytes += part.blob.len();
    }
    assert!(saved_bytes > KEY_COUNT * VALUE_BYTES, "{saved_bytes} bytes");
    let mut lines = String::new();
    timeout(WAIT_MAX, json.read_to_string(&mut lines)).await.expect("in time").expect("the snapshot in JSON continues");
    let end = &lines[lines.len().saturating_sub(200)..];
    assert!(lines.len() > saved_bytes && end.ends_with("\r\n0\r\n\r\n") && !end.contains("\"error\""), "{end}");
}

#[tokio::test]
async fn a_stopping_member_completes_finite_streams() {
    for tenants in [None, Some(["blue", "green"])] {
        let server = Server::start(&Program::daymark(), &["--daymark-net-threads=3"]);
        for name in tenants.into_iter().flatten() {
            Caller::connect(&server.endpoint()).await.create_tenant(name, TenantSettings::default()).await;
        }
        assert_finite_streams_finish(&server.endpoint(), tenants, || server.signal(Signal::TERM)).await;
    }
}

#[tokio::test]
async fn an_unread_list_delays_a_stop_only_for_the_grace_period() {
    let mut server = Server::start(&Program::daymark(), &["--heartbeat-interval=20", "--election-timeout=200"]);
    let caller = Caller::connect(&server.endpoint()).await;
    fill(&caller).await;
    let (mut list, _) = begin_list(&caller).await;
    let stopped = tokio::task::spawn_blocking(move || {
        server.terminate();
        server.log()
    });
    let log = stopped.await.expect("it has stopped");
    assert!(log.contains("closing connections whose calls have not ended"), "{log}");
    // A truncated list must not end with OK.
    list.end().await;
}

#[test]
fn a_leader_hands_over_to_a_voter_that_is_there() {
    let Some(ctl) = etcd::etcdctls("a_leader_hands_over_to_a_voter_that_is_there").pop() else { return };
    for fault in [Signal::KILL, Signal::STOP] {
        let mut cluster = Cluster::builder(3).start();
        let leader = cluster.ctl_leader(&ctl, &[0, 1, 2]);
        let (ahead, behind) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.signal(behind, Signal::STOP);
        for _ in 0..3 {
            assert_eq!(cluster.ctl(&ctl, &[leader], "put k v").code, Some(0));
        }
        // The voter with the most entries goes.
        cluster.signal(ahead, fault);
        cluster.signal(leader, Signal::TERM);
        eventually("the stop begins", || cluster.log(leader).contains("closing etcd server"));
        cluster.signal(behind, Signal::CONT);
        eventually("the stop ends", || cluster.log(leader).contains("closed etcd server"));
        let log = cluster.log(leader);
        assert!(!log.contains("leadership was not taken over in time"), "{fault:?}: {log}");
        cluster.kill(ahead);
    }
}
