//! Members that are cut off, stop listening or die: streams that want a leader end, others do not, what may be old is
//! still answered, writes that were given up are not done later, and what waits for a member that does not answer takes
//! no more memory than its bound.

use std::time::{Duration, Instant};

use daymark_api::etcdserverpb::{
    LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse, kv_client::KvClient,
    lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{cluster::Cluster, links::Cut, pace::Pace, process::resident_bytes, retry};
use futures_util::{StreamExt, stream};
use tokio::time::timeout;
use tonic::{
    Code, Request, Status, Streaming,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// etcd gives a leader up after three election time-outs without it; ours takes one and a half and its next look.
const NOTICED_MAX: Duration = Duration::from_secs(10);

fn wanting<T>(message: T, requires_leader: bool) -> Request<T> {
    let mut request = Request::new(message);
    if requires_leader {
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    }
    request
}

async fn connect(endpoint: &str) -> Channel {
    Endpoint::from_shared(format!("http://{endpoint}")).expect("an address").connect().await.expect("connect")
}

/// A watch of everything on one member, created.
pub async fn watch(endpoint: &str, requires_leader: bool) -> Streaming<WatchResponse> {
    let mut client = WatchClient::new(connect(endpoint).await);
    let create = WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // The caller's half stays open.
    let requests = stream::iter([create]).chain(stream::pending());
    let answer = client.watch(wanting(requests, requires_leader)).await.expect("a stream");
    let mut events = answer.into_inner();
    let created = events.message().await.expect("an answer").expect("an answer");
    assert!(created.created, "{created:?}");
    events
}

/// What a stream ends with; it must not bring anything before.
async fn end_of<T: std::fmt::Debug>(stream: &mut Streaming<T>) -> Status {
    let ended = timeout(NOTICED_MAX, stream.message()).await.expect("it ends in time");
    ended.expect_err("it ends with an error")
}

pub fn patient(endpoint: &str) -> Client {
    let config = Config { request_timeout: Some(WAIT_TIMEOUT), ..Config::new([endpoint]) };
    Client::new(config).expect("a valid endpoint")
}

/// Waits until this member follows a leader other than `lost`. A write sent earlier could be lost with that leader.
async fn wait_other_leader(cluster: &Cluster, place: usize, lost: u64) {
    let begun = Instant::now();
    while [0, lost].contains(&cluster.wait_status(place).await.leader) {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "no other leader is elected");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn expect_streams_end(cluster: &mut Cluster, place: usize, how: Cut) {
    let endpoint = cluster.endpoint(place);
    let mut wants = watch(&endpoint, true).await;
    let mut does_not = watch(&endpoint, false).await;
    let lease = patient(&endpoint).lease().grant(600, 0).await.expect("granted").id;
    let mut leases = LeaseClient::new(connect(&endpoint).await);
    let requests = stream::iter([LeaseKeepAliveRequest { id: lease }]).chain(stream::pending());
    let mut kept = leases.lease_keep_alive(wanting(requests, true)).await.expect("a stream").into_inner();
    kept.message().await.expect("an answer").expect("renewed");

    let id = cluster.wait_status(place).await.id;
    cluster.isolate(place, how);
    let begun = Instant::now();
    let ends = [end_of(&mut wants).await, end_of(&mut kept).await];
    println!("{how:?}: streams ended {:?} after the cut", begun.elapsed());
    for end in ends {
        assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: no leader"), "{end:?}");
    }
    let mut kv = KvClient::new(connect(&endpoint).await);
    let range = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let refused = kv.range(wanting(range.clone(), true)).await.expect_err("it has no leader");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    kv.range(wanting(range, false)).await.expect("what may be old is answered");
    let other = (place + 1) % cluster.size();
    wait_other_leader(cluster, other, id).await;
    patient(&cluster.endpoint(other)).kv().put("meanwhile", "v").await.expect("written");

    cluster.links().heal_all();
    cluster.wait_healthy_async(place, WAIT_TIMEOUT).await;
    // Who wants no leader has waited, and misses nothing.
    let answer = timeout(WAIT_TIMEOUT, does_not.message()).await.expect("in time").expect("it stands").expect("events");
    let keys: Vec<_> = answer.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.key[..]).collect();
    assert_eq!(keys, [b"meanwhile"]);
}

#[tokio::test]
async fn streams_that_want_a_leader_end_on_a_member_that_is_cut_off() {
    let mut cluster = Cluster::builder(3).relays().start();
    for how in [Cut::Silent, Cut::Loud] {
        let leader = cluster.wait_leader().await;
        expect_streams_end(&mut cluster, (leader + 1) % 3, how).await;
        let leader = cluster.wait_leader().await;
        expect_streams_end(&mut cluster, leader, how).await;
    }
}

/// The old leader goes on sending heartbeats by turns, so the follower never misses it for long.
#[tokio::test]
async fn streams_end_on_a_follower_that_is_cut_off_with_the_leader() {
    let cluster = Cluster::builder(5).relays().start();
    let leader = cluster.wait_leader().await;
    let minority = [leader, (leader + 1) % 5];
    let mut wants = watch(&cluster.endpoint(minority[1]), true).await;
    for (inside, outside) in
        minority.into_iter().flat_map(|inside| (2..5).map(move |step| (inside, (leader + step) % 5)))
    {
        cluster.links().cut(inside, outside, Cut::Silent);
        cluster.links().cut(outside, inside, Cut::Silent);
    }
    let end = timeout(3 * NOTICED_MAX, wants.message()).await.expect("it ends in time").expect_err("with an error");
    assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: no leader"));
}

/// The TTL that a renewal is answered with, on a stream of its own.
async fn renew(leases: &mut LeaseClient<Channel>, id: i64) -> i64 {
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
    let mut kept = leases.lease_keep_alive(requests).await.expect("a stream").into_inner();
    kept.message().await.expect("the stream stands").expect("an answer").ttl
}

#[tokio::test]
async fn a_renewal_under_way_to_a_leader_that_dies_is_answered_by_the_next_one() {
    let mut cluster = Cluster::builder(3).relays().start();
    let leader = cluster.wait_leader().await;
    let endpoint = cluster.endpoint((leader + 1) % 3);
    let id = patient(&endpoint).lease().grant(600, 0).await.expect("granted").id;
    let mut leases = LeaseClient::new(connect(&endpoint).await);
    assert_eq!(renew(&mut leases, id).await, 600);
    // It is asked, and does not answer any more.
    cluster.pause(leader);
    let dies = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        cluster.kill(leader);
    };
    let (renewed, ()) = tokio::join!(timeout(WAIT_TIMEOUT, renew(&mut leases, id)), dies);
    assert_eq!(renewed.expect("in time"), 600);
}

/// Less than a member waits for a leader.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(2);

#[tokio::test]
async fn a_write_that_was_given_up_while_there_was_no_leader_does_not_replace_a_newer_one() {
    let mut cluster = Cluster::builder(3).relays().start();
    let away = (cluster.wait_leader().await + 1) % 3;
    let client = |place, request_timeout| {
        let config = Config { request_timeout: Some(request_timeout), ..Config::new([cluster.endpoint(place)]) };
        Client::new(config).expect("a valid endpoint")
    };
    let (cut_off, others) = (client(away, GIVEN_UP_AFTER), client((away + 1) % 3, WAIT_TIMEOUT));
    let (healed, all) = (client(away, WAIT_TIMEOUT), [0, 1, 2].map(|place| client(place, WAIT_TIMEOUT).kv()));
    let lease = others.lease().grant(600, 0).await.expect("granted").id;

    cluster.isolate(away, Cut::Silent);
    let begun = Instant::now();
    while cluster.wait_status(away).await.leader != 0 {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "it still knows a leader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (kv, leases) = (cut_off.kv(), cut_off.lease());
    let given_up = tokio::join!(kv.put("k", "old"), kv.delete(KeyRange::prefix("k")), leases.revoke(lease));
    assert!(matches!(given_up, (Err(_), Err(_), Err(_))), "nobody takes them: {given_up:?}");
    others.kv().put("k", "new").await.expect("written");
    cluster.links().heal_all();
    cluster.wait_healthy_async(away, WAIT_TIMEOUT).await;
    // What was written through the same member before has been done by then.
    healed.kv().put("after", "").await.expect("written");
    for kv in all {
        let found = kv.get("k").await.expect("read").kvs;
        assert_eq!(found.iter().map(|kv| &kv.value[..]).collect::<Vec<_>>(), [b"new"]);
    }
    assert!(healed.lease().time_to_live(lease, false).await.expect("asked").ttl > 0);
}

const VALUE_BYTES: usize = 512 << 10;
const VALUES: usize = 400;
/// What the leader may hold beside what it holds with everybody there: appends in flight, and the same once more.
const GROWTH_BYTES_MAX: u64 = 96 << 20;

/// Writes over the same few keys; the most memory that process `pid` holds meanwhile.
async fn fill(endpoint: &str, pid: u32) -> u64 {
    let kv = patient(endpoint).kv();
    let mut most = 0;
    for number in 0..VALUES {
        kv.put(format!("bulk/{}", number % 8), vec![number as u8; VALUE_BYTES]).await.expect("written");
        most = most.max(resident_bytes(pid));
    }
    most
}

/// Stops a follower, writes, and lets it catch up. An error says that a pause of the machine delayed heartbeats.
async fn write_beside_a_stopped_member(cluster: &mut Cluster) -> Result<(), String> {
    let (pace, started) = (Pace::of(&std::env::temp_dir()), Instant::now());
    let leader = cluster.wait_leader().await;
    let away = (leader + 1) % 3;
    let (endpoint, pid) = (cluster.endpoint(leader), cluster.pid(leader));
    // Twice, so that caches are as full as they get.
    fill(&endpoint, pid).await;
    let before = fill(&endpoint, pid).await;
    cluster.pause(away);
    let during = fill(&endpoint, pid).await;
    let term = cluster.wait_status(leader).await.term;
    cluster.resume(away);
    let begun = Instant::now();
    cluster.wait_healthy_async(away, WAIT_TIMEOUT).await;
    println!("caught up after {:?}", begun.elapsed());
    let status = cluster.wait_status(leader).await;
    println!("{} MiB with everybody there, {} MiB while one is stopped", before >> 20, during >> 20);
    assert!(during <= before + GROWTH_BYTES_MAX, "{before} bytes became {during}");
    if (status.leader, status.term) == (status.id, term) {
        return Ok(());
    }
    let why = format!("somebody was elected meanwhile: {status:?} after term {term}");
    assert!(pace.was_held_up_since(started), "{why}");
    Err(why)
}

/// 200 MB that a stopped member does not take wait on the leader's disk, not in its memory; then they are sent while
/// heartbeats pass, so that nobody is elected.
#[tokio::test]
async fn what_waits_for_a_member_that_does_not_answer_is_bounded() {
    let budget = "--daymark-memory-budget-bytes=134217728";
    let mut cluster = Cluster::builder(3).relays().flags(&[budget]).start();
    retry::timing_async(&retry::this_test(), async || write_beside_a_stopped_member(&mut cluster).await).await;
}
