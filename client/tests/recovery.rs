//! Watches, feeds and transactions go on after answers that a real cluster gives only by chance or with much set-up.

#[allow(dead_code, reason = "other tests use the rest")]
mod fake_server;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use daymark_api::{
    daymark::v1::{Bookmark, CreateResponse, ListResponse},
    etcdserverpb::{
        AuthenticateResponse, LeaseGrantResponse, LeaseKeepAliveResponse, RangeResponse, ResponseHeader, TxnRequest,
        TxnResponse, WatchResponse,
    },
    mvccpb::{Event, KeyValue},
    v3electionpb::LeaderResponse,
};
use daymark_client::{Client, Config};
use fake_server::{Call, FakeServer, Outgoing};
use tonic::Code;

const LEARNER: &str = "etcdserver: rpc not supported for learner";

fn config(servers: &[&FakeServer]) -> Config {
    Config { backoff_min: Duration::from_millis(1), ..Config::new(servers.iter().map(|server| server.address())) }
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(90), future).await.expect("it gets through")
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// The answer to a read of a key that was created at revision 2.
fn found(value: &'static str, mod_revision: i64) -> RangeResponse {
    let pair = KeyValue { value: value.into(), create_revision: 2, mod_revision, ..Default::default() };
    RangeResponse { header: header(3), kvs: vec![pair], ..Default::default() }
}

/// Confirms a watch at revision 2.
fn create_watch(call: Call) -> Outgoing {
    let mut stream = call.open();
    stream.send(&WatchResponse { header: header(2), created: true, ..Default::default() });
    stream
}

/// Sends the put of `jobs/1` at revision 3, and keeps the stream open until the client leaves.
async fn send_event(mut stream: Outgoing) {
    let pair = KeyValue { key: "jobs/1".into(), mod_revision: 3, ..Default::default() };
    let events = vec![Event { kv: Some(pair), ..Default::default() }];
    stream.send(&WatchResponse { header: header(3), events, ..Default::default() });
    while stream.incoming.message::<()>().await.is_some() {}
}

/// Answers like a member with one event, and with a feed that has not handled it yet.
async fn serve(call: Call) {
    let bookmark = Bookmark { id: 1, revision: 1, ..Default::default() };
    let method = call.path.rsplit('/').next().expect("a method").to_owned();
    match method.as_str() {
        "Authenticate" => call.answer(&AuthenticateResponse { token: "token".into(), ..Default::default() }),
        "Range" => call.answer(&found("[1,[0,0]]", 2)),
        "Txn" => call.answer(&TxnResponse { header: header(2), succeeded: true, ..Default::default() }),
        "List" => call.answer(&ListResponse { header: header(3), bookmarks: vec![bookmark] }),
        "Create" => call.answer(&CreateResponse { header: header(3), bookmark: Some(bookmark) }),
        "Watch" => send_event(create_watch(call)).await,
        "LeaseKeepAlive" => call.answer(&LeaseKeepAliveResponse { ttl: 60, ..Default::default() }),
        "Observe" | "Leader" => call.answer(&LeaderResponse::default()),
        _ => panic!("unexpected call of {method}"),
    }
}

#[tokio::test]
async fn streams_and_logins_pass_a_learner() {
    // Daymark sends the headers of a stream before it refuses the stream.
    let learner = FakeServer::start(async |call: Call| call.open().fail(Code::FailedPrecondition as u32, LEARNER));
    let voter = FakeServer::start(serve);
    let config = config(&[&learner, &voter]);
    for config in [config.clone(), config.with_user("alice", "secret")] {
        // A new client asks the learner first.
        let client = || Client::new(config.clone()).unwrap();
        assert_eq!(in_time(client().events("jobs/", 2).next()).await.unwrap()[0].key, "jobs/1");
        let mut feed = in_time(client().feed("count", "jobs/")).await.unwrap();
        assert_eq!(in_time(feed.next()).await.unwrap().events[0].key, "jobs/1");
        assert_eq!(client().lease().renew(7).await.unwrap(), 60);
        assert!(client().election().observe("e").await.unwrap().next().await.unwrap().is_some());
    }
}

#[tokio::test]
async fn watches_wait_for_a_member_that_refuses_them_for_now() {
    for (code, text) in
        [(Code::FailedPrecondition, LEARNER), (Code::ResourceExhausted, "etcdserver: too many requests")]
    {
        let streams = Arc::new(AtomicU32::new(0));
        let server = FakeServer::start(move |call: Call| {
            let is_refused = call.path.ends_with("/Watch") && streams.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
            async move { if is_refused { call.refuse(code as u32, text) } else { serve(call).await } }
        });
        let client = Client::new(config(&[&server])).unwrap();
        assert_eq!(in_time(client.events("jobs/", 2).next()).await.unwrap()[0].key, "jobs/1");
        let mut feed = client.feed("count", "jobs/").await.unwrap();
        assert_eq!(in_time(feed.next()).await.unwrap().events[0].key, "jobs/1");
    }
}

#[tokio::test]
async fn a_feed_gets_a_response_that_takes_long() {
    let server = FakeServer::start(async |call: Call| {
        if !call.path.ends_with("/Watch") {
            return serve(call).await;
        }
        let stream = create_watch(call);
        // A slow line: on each stream, the response takes longer than the 5 s that a feed waits at first.
        tokio::time::sleep(Duration::from_secs(6)).await;
        send_event(stream).await;
    });
    let mut feed = Client::new(config(&[&server])).unwrap().feed("count", "jobs/").await.unwrap();
    assert_eq!(in_time(feed.next()).await.unwrap().events[0].key, "jobs/1");
}

#[tokio::test]
async fn the_transaction_that_exceeds_the_quota_succeeds() {
    let server = FakeServer::start(async |mut call: Call| {
        if call.path.ends_with("/LeaseGrant") {
            call.answer(&LeaseGrantResponse { id: 7, ttl: 1200, ..Default::default() });
        } else if call.path.ends_with("/Range") {
            call.answer(&found("committed", 3));
        } else if call.incoming.message::<TxnRequest>().await.expect("a transaction").compare.is_empty() {
            // The first write of the marker.
            serve(call).await;
        } else {
            call.refuse(Code::ResourceExhausted as u32, "etcdserver: mvcc: database space exceeded");
        }
    });
    let client = Client::new(config(&[&server])).unwrap();
    in_time(client.stm(async |tx| tx.put_json("k", &1))).await.unwrap();
}
