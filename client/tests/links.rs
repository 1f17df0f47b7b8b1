//! The client over links that are slow or frozen, or that lead to another cluster after a while.

#[allow(dead_code, reason = "other tests use the rest")]
mod fake_server;

use std::{
    net::TcpListener,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use daymark_api::{
    etcdserverpb::{
        AuthenticateResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutResponse, RangeRequest, RangeResponse,
        ResponseHeader, WatchResponse,
    },
    mvccpb::KeyValue,
};
use daymark_client::{Client, Config, Refusal};
use daymark_test_support::HANG_TIMEOUT;
use fake_server::{Call, FakeServer, free_port};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tonic::Code;

/// Starts a load balancer that leads each new connection to the current `target`, and pauses after each 4 KiB of
/// responses. Returns its address.
fn relay(target: Arc<Mutex<String>>, pause: Duration) -> String {
    let listener = free_port().listen(16).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let target = target.lock().unwrap().clone();
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(target).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
            tokio::spawn(async move {
                let mut piece = [0; 4096];
                while let Ok(length @ 1..) = from_server.read(&mut piece).await
                    && to_client.write_all(&piece[..length]).await.is_ok()
                {
                    sleep(pause).await;
                }
            });
        }
    });
    address
}

async fn serve(call: Call) {
    match call.path.rsplit('/').next() {
        Some("Authenticate") => call.answer(&AuthenticateResponse { token: "token".into(), ..Default::default() }),
        Some("Watch") => call.answer(&WatchResponse { created: true, ..Default::default() }),
        Some("LeaseKeepAlive") => call.answer(&LeaseKeepAliveResponse { ttl: 60, ..Default::default() }),
        _ => call.answer(&PutResponse::default()),
    }
}

async fn hang(_call: Call) {
    std::future::pending().await
}

#[tokio::test]
async fn no_write_is_sent_to_a_member_without_a_preface() {
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = FakeServer::start(serve);
    let config = Config::new([frozen.local_addr().unwrap().to_string(), server.address()]);
    for config in [config.clone(), config.with_user("alice", "secret")] {
        let kv = Client::new(config).unwrap().kv();
        for _ in 0..4 {
            kv.put("k", "v").await.unwrap();
        }
    }
}

#[tokio::test]
async fn logins_and_renewals_pass_a_member_that_hangs() {
    let hanging = FakeServer::start(hang);
    let server = FakeServer::start(serve);
    let config = Config::new([hanging.address(), server.address()]);
    let anonymous = Client::new(config.clone()).unwrap().lease();
    let alice = Client::new(config.with_user("alice", "secret")).unwrap().lease();
    assert_eq!(tokio::try_join!(anonymous.renew(7), alice.renew(7)).unwrap(), (60, 60));
}

#[tokio::test]
async fn a_renewal_counts_although_a_later_one_was_sent() {
    // The keeper's first renewal is answered only after its second has arrived, and no later one ever is.
    let streams = Arc::new(tokio::sync::watch::Sender::new(0));
    let server = FakeServer::start(move |call: Call| {
        streams.send_modify(|count| *count += 1);
        let number = *streams.borrow();
        let mut streams = streams.subscribe();
        async move {
            let mut stream = call.open();
            match number {
                1 => stream.send(&LeaseKeepAliveResponse { ttl: 6, ..Default::default() }),
                2 => {
                    streams.wait_for(|count| *count > 2).await.unwrap();
                    stream.send(&LeaseKeepAliveResponse { ttl: 60, ..Default::default() });
                }
                _ => {}
            }
            while stream.incoming.message::<LeaseKeepAliveRequest>().await.is_some() {}
        }
    });
    let mut keeper = Client::new(Config::new([server.address()])).unwrap().lease().keep_alive(7).await.unwrap();
    assert_eq!(keeper.renewed().await.unwrap().ttl, 6);
    assert_eq!(keeper.renewed().await.unwrap().ttl, 60);
}

fn page(keys: std::ops::Range<u8>, value_bytes: usize, more: bool) -> RangeResponse {
    let pair = |key| KeyValue { key: vec![key].into(), value: vec![0; value_bytes].into(), ..Default::default() };
    let header = Some(ResponseHeader { revision: 2, ..Default::default() });
    RangeResponse { header, kvs: keys.map(pair).collect(), more, ..Default::default() }
}

fn impatient(endpoint: String) -> Client {
    Client::new(Config { request_timeout: Some(Duration::from_secs(2)), ..Config::new([endpoint]) }).unwrap()
}

#[tokio::test]
async fn a_page_that_keeps_arriving_does_not_time_out() {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let server = FakeServer::start(move |call: Call| {
        counter.fetch_add(1, Ordering::Relaxed);
        async move { call.answer(&page(1..2, 1 << 20, false)) }
    });
    let narrow = relay(Arc::new(Mutex::new(server.address())), Duration::from_millis(10));
    assert_eq!(impatient(narrow).list("").await.unwrap().len(), 1);
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn pages_shrink_after_a_timeout() {
    let server = FakeServer::start(async |mut call: Call| {
        let request: RangeRequest = call.incoming.message().await.unwrap();
        let Ok(limit) = u8::try_from(request.limit) else { return hang(call).await };
        let first = request.key[0] + 1;
        let end = first.saturating_add(limit).min(201);
        call.answer(&page(first..end, 1, end < 201));
    });
    assert_eq!(impatient(server.address()).list("").await.unwrap().len(), 200);
}

#[tokio::test]
async fn a_client_dials_again_when_its_store_has_moved() {
    const MOVED: &str = "daymark: the store has moved to another cluster";
    const CODE: u32 = Code::Unavailable as u32;
    let in_headers = FakeServer::start(async |call: Call| call.refuse(CODE, MOVED));
    let in_trailers = FakeServer::start(async |call: Call| call.open().fail(CODE, MOVED));
    let new = FakeServer::start(serve);
    for old in [in_headers, in_trailers] {
        let target = Arc::new(Mutex::new(old.address()));
        let client = Client::new(Config::new([relay(target.clone(), Duration::ZERO)])).unwrap();
        let error = client.kv().put("k", "v").await.unwrap_err();
        assert!(error.refusal() == Some(Refusal::Moved) && !error.outcome_unknown(), "{error}");
        *target.lock().unwrap() = new.address();
        timeout(HANG_TIMEOUT, client.watch().start("k", Default::default())).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_connection_error_gives_its_cause_once() {
    let ports = [free_port(), free_port(), free_port()];
    let config = Config::new(ports.iter().map(|port| port.local_addr().unwrap().to_string()));
    let error = Client::new(Config { read_retries: 0, ..config }).unwrap().kv().get("k").await.unwrap_err();
    assert_eq!(error.to_string(), "unreachable: Connection refused (os error 111)");
}
