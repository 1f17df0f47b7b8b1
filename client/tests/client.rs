//! The client library against a server that misbehaves: what is repeated, what is not, and how a watch goes on.

mod fake_server;

use std::{
    net::TcpListener,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use daymark_api::{
    etcdserverpb::{
        AuthenticateRequest, AuthenticateResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseTimeToLiveResponse, PutResponse, RangeResponse, ResponseHeader, SnapshotResponse, WatchCreateRequest,
        WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    mvccpb::{Event, KeyValue},
};
use daymark_client::{
    Client, ClientError, Config, KeyRange,
    config::Tls,
    kv::Kv,
    watch::{Update, WatchOptions},
};
use daymark_test_support::{HANG_TIMEOUT, time_limit};
use fake_server::{Call, FakeServer, Outgoing, free_port};
use h2::Reason;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::mpsc,
};

const UNAVAILABLE: u32 = 14;
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// Where nobody listens.
const NOBODY: &str = "127.0.0.1:1";

fn client(server: &FakeServer) -> Client {
    let backoff_min = Duration::from_millis(1);
    let config = Config { backoff_min, ..Config::new([server.address()]) };
    Client::new(config).expect("valid configuration")
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

fn event(key: &'static str, mod_revision: i64) -> Event {
    Event { kv: Some(KeyValue { key: key.into(), mod_revision, ..Default::default() }), ..Default::default() }
}

fn events(revision: i64, events: Vec<Event>) -> WatchResponse {
    WatchResponse { header: header(revision), events, ..Default::default() }
}

fn created(revision: i64) -> WatchResponse {
    WatchResponse { header: header(revision), created: true, ..Default::default() }
}

/// Answers a call with "unavailable" twice and then with `answer`; counts the calls.
async fn third_time_lucky(call: Call, calls: Arc<AtomicU32>, answer: impl prost::Message) {
    match calls.fetch_add(1, Ordering::Relaxed) {
        0 | 1 => call.refuse(UNAVAILABLE, "etcdserver: leader changed"),
        _ => call.answer(&answer),
    }
}

#[tokio::test]
async fn a_read_is_repeated_while_unavailable() {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let server = FakeServer::start(move |call| {
        third_time_lucky(call, counter.clone(), RangeResponse { count: 7, ..Default::default() })
    });
    let answer = client(&server).kv().get("k").await.expect("the third attempt succeeds");
    assert_eq!(answer.count, 7);
    assert_eq!(calls.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_write_is_attempted_once() {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let server = FakeServer::start(move |call| third_time_lucky(call, counter.clone(), PutResponse::default()));
    let error = client(&server).kv().put("k", "v").await.expect_err("not repeated");
    assert!(matches!(&error, ClientError::Unavailable(text) if text == "etcdserver: leader changed"), "{error}");
    assert!(error.outcome_unknown());
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_stream_that_breaks_is_no_refusal() {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let server = FakeServer::start(move |call: Call| {
        let number = counter.fetch_add(1, Ordering::Relaxed);
        async move {
            match number {
                0 => call.open().reset(),
                1 => call.answer(&RangeResponse { count: 7, ..Default::default() }),
                _ => call.open().reset_for(Reason::ENHANCE_YOUR_CALM),
            }
        }
    });
    let kv = client(&server).kv();
    assert_eq!(kv.get("k").await.expect("the second attempt succeeds").count, 7);
    let error = kv.put("k", "v").await.expect_err("not repeated");
    assert!(matches!(error, ClientError::Unavailable(_)) && error.outcome_unknown(), "{error:?}");
    assert_eq!(calls.load(Ordering::Relaxed), 3);
}

/// RFC 9113, 8.7: such a call has not been processed, so that also a write may be sent again.
#[tokio::test]
async fn a_refused_write_is_sent_again() {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let server = FakeServer::start(move |call: Call| {
        let number = counter.fetch_add(1, Ordering::Relaxed);
        async move { if number < 2 { call.refuse_stream() } else { call.answer(&PutResponse::default()) } }
    });
    client(&server).kv().put("k", "v").await.expect("the third attempt succeeds");
    assert_eq!(calls.load(Ordering::Relaxed), 3);

    let server = FakeServer::start(async |call: Call| call.refuse_stream());
    let error = client(&server).kv().put("k", "v").await.expect_err("never taken");
    assert!(matches!(error, ClientError::Unreachable(_)) && !error.outcome_unknown(), "{error:?}");
}

/// A way to `server` on whose first connection a GOAWAY says that no call has been looked at.
/// In between, `resets` connections end unread, as those do that wait at a listener when it is closed.
async fn leaves_once(server: String, resets: usize) -> String {
    const HEAD_BYTES: usize = 9;
    const EMPTY_SETTINGS: [u8; HEAD_BYTES] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const GO_AWAY: [u8; HEAD_BYTES + 8] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let listener = free_port().listen(16).expect("nobody else listens there");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.expect("the client");
        socket.write_all(&EMPTY_SETTINGS).await.expect("it reads");
        let mut preface = [0; 24];
        socket.read_exact(&mut preface).await.expect("a preface");
        let is_call = |kind| kind == 1;
        let mut head = [0; HEAD_BYTES];
        while !is_call(head[3]) {
            socket.read_exact(&mut head).await.expect("a frame");
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            socket.read_exact(&mut vec![0; length as usize]).await.expect("its content");
        }
        socket.write_all(&GO_AWAY).await.expect("it reads");
        for _ in 0..resets {
            let (socket, _) = listener.accept().await.expect("the client");
            socket.readable().await.expect("it writes");
            // Time for a call to follow the preface.
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        loop {
            let (mut socket, _) = listener.accept().await.expect("the client");
            let mut behind = TcpStream::connect(&server).await.expect("the server");
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut socket, &mut behind).await });
        }
    });
    address
}

#[tokio::test]
async fn writes_that_a_leaving_server_has_not_taken_are_sent_again() {
    for resets in [0, 1] {
        let (server, calls) = put_server(free_port());
        let client = Client::new(Config::new([leaves_once(server.address(), resets).await])).expect("valid");
        put_at_once(&client.kv(), 4).await;
        assert_eq!(calls.load(Ordering::Relaxed), 4, "each was done once");
    }
}

/// Answers puts and counts them.
fn put_server(port: TcpSocket) -> (FakeServer, Arc<AtomicU32>) {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let server = FakeServer::start_at(port, move |call: Call| {
        counter.fetch_add(1, Ordering::Relaxed);
        async move { call.answer(&PutResponse::default()) }
    });
    (server, calls)
}

async fn put_at_once(kv: &Kv, count: usize) {
    let puts = futures_util::future::join_all((0..count).map(|_| kv.put("k", "v"))).await;
    assert!(puts.iter().all(Result::is_ok), "{puts:?}");
}

#[tokio::test]
async fn a_member_that_is_gone_costs_no_call() {
    let (server, calls) = put_server(free_port());
    let config = Config { read_retries: 0, ..Config::new([NOBODY.to_owned(), server.address()]) };
    let kv = Client::new(config).expect("valid configuration").kv();
    put_at_once(&kv, 20).await;
    for _ in 0..20 {
        kv.put("k", "v").await.expect("the other member is there");
    }
    assert_eq!(calls.load(Ordering::Relaxed), 40, "each once");
}

#[tokio::test]
async fn a_member_that_comes_back_gets_calls_again() {
    let (other, _) = put_server(free_port());
    let port = free_port();
    let address = port.local_addr().expect("bound").to_string();
    let backoff_max = Duration::from_millis(10);
    let config = Config { read_retries: 0, backoff_max, ..Config::new([address, other.address()]) };
    let kv = Client::new(config).expect("valid configuration").kv();
    put_at_once(&kv, 4).await;
    let (_back, calls) = put_server(port);
    let found = async {
        while calls.load(Ordering::Relaxed) == 0 {
            kv.put("k", "v").await.expect("one of them answers");
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, found).await.expect("it is found again");
}

/// A member that takes connections and says nothing on them, which takes as long as if its machine were off; its
/// address.
fn silent_member() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = format!("https://{}", listener.local_addr().expect("bound"));
    (listener, address)
}

fn any_server() -> Tls {
    Tls { insecure_skip_verify: true, ..Tls::default() }
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn the_certificates_of_the_system_can_be_used() {
    let tls = Tls::system_roots().expect("the system has CA certificates");
    Client::new(Config::new([NOBODY]).with_tls(tls)).expect("all of them can be read");
}

#[tokio::test]
async fn calls_wait_once_for_a_member_that_is_silent() {
    let (_silent, silent_at) = silent_member();
    let (server, _) = put_server(free_port());
    let connect_timeout = Duration::from_millis(500);
    let config = |endpoints: Vec<String>| {
        Config { connect_timeout, read_retries: 0, ..Config::new(endpoints) }.with_tls(any_server())
    };
    let kv = |endpoints| Client::new(config(endpoints)).expect("valid configuration").kv();
    let begun = Instant::now();
    put_at_once(&kv(vec![silent_at.clone(), format!("http://{}", server.address())]), 40).await;
    let nowhere_else = kv(vec![silent_at]);
    let puts = futures_util::future::join_all((0..20).map(|_| nowhere_else.put("k", "v"))).await;
    assert!(puts.iter().all(|put| matches!(put, Err(ClientError::Unreachable(_)))), "{puts:?}");
    assert!(begun.elapsed() < time_limit(12 * connect_timeout), "{:?}", begun.elapsed());
}

/// The system takes connections for a process that is frozen, so that it looks well until it is asked.
#[tokio::test]
async fn reads_leave_a_member_that_is_frozen() {
    let (_frozen, frozen_at) = silent_member();
    let frozen_at = frozen_at.replace("https", "http");
    let server = FakeServer::start(async |call: Call| call.answer(&RangeResponse { count: 7, ..Default::default() }));
    let limit = Duration::from_secs(8);
    let config = Config {
        request_timeout: Some(limit),
        backoff_max: Duration::from_millis(50),
        connect_timeout: Duration::from_millis(200),
        ..Config::new([frozen_at, server.address()])
    };
    let kv = Client::new(config).expect("valid configuration").kv();
    let begun = Instant::now();
    for _ in 0..100 {
        assert_eq!(kv.get("k").await.expect("the other one answers").count, 7);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(begun.elapsed() < time_limit(limit), "one read waits for a quarter of it: {:?}", begun.elapsed());
}

#[tokio::test]
async fn a_write_that_was_never_sent_has_not_happened() {
    let config = Config { backoff_min: Duration::from_millis(1), ..Config::new([NOBODY]) };
    let error =
        Client::new(config).expect("valid configuration").kv().put("k", "v").await.expect_err("nobody is there");
    assert!(matches!(error, ClientError::Unreachable(_)) && !error.outcome_unknown(), "{error:?}");
}

/// A second attempt would be cut off, and nobody could say whether that one had been sent.
#[tokio::test]
async fn a_write_to_a_silent_member_has_not_happened() {
    let (_silent, silent_at) = silent_member();
    let connect_timeout = Duration::from_secs(2);
    let request_timeout = Some(2 * connect_timeout);
    let config = Config { connect_timeout, request_timeout, ..Config::new([silent_at]) }.with_tls(any_server());
    let error = Client::new(config).expect("valid configuration").kv().put("k", "v").await.expect_err("no answer");
    assert!(matches!(error, ClientError::Unreachable(_)), "{error:?}");
}

#[tokio::test]
async fn a_write_without_a_login_has_not_happened() {
    let server = FakeServer::start(|call: Call| async move { call.refuse(UNAVAILABLE, "etcdserver: no leader") });
    let config = Config { backoff_min: Duration::from_millis(1), ..Config::new([server.address()]) };
    let kv = Client::new(config.with_user("alice", "secret")).expect("valid configuration").kv();
    let error = kv.put("k", "v").await.expect_err("no login");
    assert!(matches!(&error, ClientError::Unreachable(why) if why.contains("no leader")), "{error:?}");
}

#[tokio::test]
async fn answers_of_all_services_may_be_large() {
    let server = FakeServer::start(|call: Call| async move {
        let keys = vec![Bytes::from(vec![0; 5 << 20])];
        call.answer(&LeaseTimeToLiveResponse { keys, ..Default::default() });
    });
    let answer = client(&server).lease().time_to_live(7, true).await.expect("an answer of 5 MiB");
    assert_eq!(answer.keys.len(), 1);
}

#[tokio::test]
async fn a_call_without_answer_times_out() {
    let server = FakeServer::start(|call| async move {
        std::future::pending::<()>().await;
        drop(call);
    });
    let config = Config { request_timeout: Some(Duration::from_millis(50)), ..Config::new([server.address()]) };
    let error = Client::new(config).expect("valid").kv().put("k", "v").await.expect_err("no answer");
    assert!(matches!(error, ClientError::TimedOut(_)), "{error}");
}

#[tokio::test]
async fn a_snapshot_has_the_time_that_it_takes_to_make() {
    let server = FakeServer::start(|call: Call| async move {
        tokio::time::sleep(Duration::from_millis(300)).await;
        call.answer(&SnapshotResponse { blob: "state".into(), ..Default::default() });
    });
    let config = Config { request_timeout: Some(Duration::from_millis(50)), ..Config::new([server.address()]) };
    let mut file = Vec::new();
    let each = |piece: Bytes, _| {
        file.extend_from_slice(&piece);
        Ok(())
    };
    let client = Client::new(config).expect("valid configuration");
    client.maintenance().snapshot(&server.address(), each).await.expect("it has come");
    assert_eq!(file, b"state");
}

/// Gives out the tokens `1`, `2` and so on, the first after a refusal for being busy, and takes only the newest.
#[tokio::test]
async fn many_calls_with_an_old_token_share_one_login() {
    let (logins, valid) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(1)));
    let counters = (logins.clone(), valid.clone());
    let server = FakeServer::start(move |mut call| {
        let (logins, valid) = counters.clone();
        async move {
            if call.path == AUTHENTICATE {
                let login: AuthenticateRequest = call.incoming.message().await.expect("a login");
                assert_eq!((login.name.as_str(), login.password.as_str()), ("alice", "secret"));
                match logins.fetch_add(1, Ordering::Relaxed) {
                    0 => call.refuse(2, "etcdserver: too many requests"),
                    number => call.answer(&AuthenticateResponse { header: header(1), token: number.to_string() }),
                }
            } else if call.token == Some(valid.load(Ordering::Relaxed).to_string()) {
                call.answer(&PutResponse::default());
            } else {
                call.refuse(16, "etcdserver: invalid auth token");
            }
        }
    });
    let config = Config { backoff_min: Duration::from_millis(1), ..Config::new([server.address()]) };
    let kv = Client::new(config.with_user("alice", "secret")).expect("valid configuration").kv();
    let put_many = || futures_util::future::join_all((0..50).map(|_| kv.put("k", "v")));
    for round in 1..=3 {
        valid.store(round, Ordering::Relaxed);
        let puts = put_many().await;
        assert!(puts.iter().all(Result::is_ok), "round {round}: {puts:?}");
        assert_eq!(logins.load(Ordering::Relaxed), round + 1, "one login a round, and the refused one");
    }
    // No token helps any more: each call says so after one more attempt, and none goes on for ever.
    valid.store(u32::MAX, Ordering::Relaxed);
    let puts = put_many().await;
    assert!(puts.iter().all(|put| matches!(put, Err(ClientError::Refused { .. }))), "{puts:?}");
    assert!(logins.load(Ordering::Relaxed) <= 4 + 50);
}

#[tokio::test]
async fn calls_that_wait_for_a_login_fail_with_it() {
    let logins = Arc::new(AtomicU32::new(0));
    let counter = logins.clone();
    let server = FakeServer::start(move |call: Call| {
        counter.fetch_add(1, Ordering::Relaxed);
        async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            call.refuse(3, "etcdserver: authentication failed, invalid user ID or password");
        }
    });
    // Where nobody is, each login takes some attempts with pauses between them.
    for address in [server.address(), NOBODY.to_owned()] {
        let kv = Client::new(Config::new([address]).with_user("alice", "wrong")).expect("valid configuration").kv();
        let begun = Instant::now();
        let puts = futures_util::future::join_all((0..200).map(|_| kv.put("k", "v"))).await;
        assert!(puts.iter().all(|put| matches!(put, Err(error) if !error.outcome_unknown())), "{puts:?}");
        assert!(begun.elapsed() < time_limit(Duration::from_secs(5)), "{:?}", begun.elapsed());
    }
    assert!(logins.load(Ordering::Relaxed) <= 2, "{logins:?} logins");
}

/// Answers logins after a while, the first one never if it `ignores_first`, and everything else as a put.
fn slow_login_server(takes: Duration, ignores_first: bool) -> FakeServer {
    let logins = Arc::new(AtomicU32::new(0));
    FakeServer::start(move |call: Call| {
        let is_login = call.path == AUTHENTICATE;
        let is_ignored = is_login && logins.fetch_add(1, Ordering::Relaxed) == 0 && ignores_first;
        async move {
            if is_ignored {
                std::future::pending::<()>().await;
            }
            if !is_login {
                return call.answer(&PutResponse::default());
            }
            tokio::time::sleep(takes).await;
            call.answer(&AuthenticateResponse { header: header(1), token: "1".to_owned() });
        }
    })
}

#[tokio::test]
async fn a_login_that_is_never_answered_holds_up_no_later_one() {
    let server = slow_login_server(Duration::from_millis(100), true);
    let config = Config { request_timeout: Some(Duration::from_millis(500)), ..Config::new([server.address()]) };
    let kv = Client::new(config.with_user("alice", "secret")).expect("valid configuration").kv();
    let (tell, mut succeeded) = mpsc::unbounded_channel();
    let begun = Instant::now();
    // Calls come all the time, so that there is always one whose time is nearly over.
    while tokio::time::timeout(Duration::from_millis(20), succeeded.recv()).await.is_err() {
        assert!(begun.elapsed() < Duration::from_secs(60), "nobody gets a login");
        let (kv, tell) = (kv.clone(), tell.clone());
        tokio::spawn(async move {
            if kv.put("k", "v").await.is_ok() {
                // One is enough.
                let _ = tell.send(());
            }
        });
    }
}

/// Nobody could log in any more.
#[tokio::test]
async fn a_login_does_not_wait_for_ever_even_if_other_calls_do() {
    let server = slow_login_server(Duration::ZERO, true);
    let config = Config { request_timeout: None, ..Config::new([server.address()]) };
    let kv = Client::new(config.with_user("alice", "secret")).expect("valid configuration").kv();
    let first = tokio::time::timeout(HANG_TIMEOUT, kv.put("k", "v")).await.expect("it ends");
    assert!(matches!(&first, Err(error) if !error.outcome_unknown()), "{first:?}");
    at_once(kv.put("k", "v")).await.expect("the next login");
}

#[tokio::test]
async fn a_login_outlives_the_call_that_began_it() {
    let server = slow_login_server(Duration::from_millis(300), false);
    let config = Config::new([server.address()]).with_user("alice", "secret");
    let kv = Client::new(config).expect("valid configuration").kv();
    let moments = async {
        loop {
            if let Ok(put) = tokio::time::timeout(Duration::from_millis(100), kv.put("k", "v")).await {
                return put;
            }
        }
    };
    at_once(moments).await.expect("a login");
}

/// Serves watch streams: `script` gets the number of the stream, its create request, and the stream.
fn watch_server<F, Fut>(script: F) -> FakeServer
where
    F: Fn(usize, WatchCreateRequest, Outgoing) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    let streams = Arc::new(Mutex::new(0));
    FakeServer::start(move |mut call| {
        let (script, streams) = (script.clone(), streams.clone());
        async move {
            assert_eq!(call.path, "/etcdserverpb.Watch/Watch");
            let request: WatchRequest = call.incoming.message().await.expect("a watch begins with a request");
            let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
                panic!("a watch begins with its creation")
            };
            let number = std::mem::replace(&mut *streams.lock().expect("not poisoned"), usize::MAX);
            *streams.lock().expect("not poisoned") = number + 1;
            script(number, create, call.open()).await;
        }
    })
}

/// What comes without waiting for anybody who is silent.
async fn at_once<T>(news: impl Future<Output = T>) -> T {
    tokio::time::timeout(time_limit(Duration::from_secs(5)), news).await.expect("there is an answer")
}

/// Keeps a stream open until the client leaves.
async fn linger(mut stream: Outgoing) {
    while stream.incoming.message::<WatchRequest>().await.is_some() {}
}

#[tokio::test]
async fn a_broken_watch_goes_on_behind_the_last_event() {
    let server = watch_server(|number, create, mut stream| async move {
        match number {
            0 => {
                assert_eq!(create.start_revision, 0);
                stream.send(&created(10));
                stream.send(&events(12, vec![event("a", 11), event("b", 12)]));
                // Half of revision 13: lost with the stream, and to be sent again.
                stream.send(&WatchResponse { fragment: true, ..events(13, vec![event("a", 13)]) });
                tokio::time::sleep(Duration::from_millis(20)).await;
                stream.reset();
            }
            1 => stream.reset(),
            2 => stream.reset_for(Reason::ENHANCE_YOUR_CALM),
            _ => {
                assert_eq!(create.start_revision, 13);
                stream.send(&created(20));
                stream.send(&WatchResponse { fragment: true, ..events(20, vec![event("a", 13)]) });
                stream.send(&events(20, vec![event("b", 13)]));
                linger(stream).await;
            }
        }
    });
    let mut watcher = client(&server).watch().start(KeyRange::All, WatchOptions::default()).await.expect("created");
    assert_eq!(watcher.next_revision(), 11);
    let first = watcher.next().await.expect("events");
    assert_eq!(first, Some(Update::Events(vec![event("a", 11), event("b", 12)])));
    let second = watcher.next().await.expect("events after the break");
    assert_eq!(second, Some(Update::Events(vec![event("a", 13), event("b", 13)])), "each once, fragments joined");
    assert_eq!(watcher.next_revision(), 14);
}

#[tokio::test]
async fn watchers_that_nobody_reads_hold_up_no_call() {
    let value = Bytes::from(vec![0; 3 << 20]);
    let large = Event { kv: Some(KeyValue { value, mod_revision: 2, ..Default::default() }), ..Default::default() };
    let sent = large.clone();
    let server = FakeServer::start(move |call: Call| {
        let large = sent.clone();
        async move {
            if call.path == "/etcdserverpb.KV/Range" {
                return call.answer(&RangeResponse::default());
            }
            let mut stream = call.open();
            stream.send(&created(1));
            stream.send(&events(2, vec![large]));
            linger(stream).await;
        }
    });
    let request_timeout = Some(HANG_TIMEOUT);
    let config = Config { request_timeout, read_retries: 0, ..Config::new([server.address()]) };
    let client = Client::new(config).expect("valid configuration");
    let mut watchers = Vec::new();
    for _ in 0..6 {
        watchers.push(client.watch().start("k", WatchOptions::default()).await.expect("created"));
    }
    for _ in 0..20 {
        client.kv().get("k").await.expect("there is room for its answer");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for watcher in &mut watchers {
        assert_eq!(watcher.next().await.expect("an event"), Some(Update::Events(vec![large.clone()])));
    }
}

#[tokio::test]
async fn many_small_events_may_wait_to_be_read() {
    const LAST: i64 = 30_000;
    let server = watch_server(|number, _, mut stream| async move {
        // The second stream is one too many: the first has no reason to break.
        let cancel_reason = if number > 0 { "asked again".to_owned() } else { String::new() };
        stream.send(&WatchResponse { canceled: number > 0, cancel_reason, ..created(1) });
        (2..=LAST).for_each(|revision| stream.send(&events(revision, vec![event("k", revision)])));
        linger(stream).await;
    });
    let mut watcher = client(&server).watch().start("k", WatchOptions::default()).await.expect("created");
    // The connection goes on to receive meanwhile.
    tokio::time::sleep(Duration::from_millis(500)).await;
    for revision in 2..=LAST {
        let update = watcher.next().await.expect("nothing has broken");
        assert_eq!(update, Some(Update::Events(vec![event("k", revision)])));
    }
}

/// As in a loop that does other things, too.
#[tokio::test]
async fn a_watch_that_is_asked_for_moments_only_comes_back() {
    let server = watch_server(|number, _, mut stream| async move {
        if number != 1 {
            stream.send(&created(1 + number as i64));
            stream.send(&events(2, vec![event("k", 2 + number as i64)]));
        }
        if number < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            return stream.reset();
        }
        linger(stream).await;
    });
    let config = Config { backoff_min: Duration::from_millis(50), ..Config::new([server.address()]) };
    let watch = Client::new(config).expect("valid configuration").watch();
    let mut watcher = watch.start("k", WatchOptions::default()).await.expect("created");
    let mut revisions = Vec::new();
    let begun = Instant::now();
    while revisions.len() < 2 {
        assert!(begun.elapsed() < HANG_TIMEOUT, "only {revisions:?}");
        if let Ok(update) = tokio::time::timeout(Duration::from_millis(20), watcher.next()).await {
            let Some(Update::Events(events)) = update.expect("it goes on") else { panic!("events") };
            revisions.extend(events.into_iter().map(|event| event.kv.expect("a pair").mod_revision));
        }
    }
    assert_eq!(revisions, [2, 4]);
}

#[tokio::test]
async fn only_progress_reports_move_an_idle_watch() {
    let server = watch_server(|number, create, mut stream| async move {
        if number == 0 {
            assert_eq!(create.start_revision, 5);
            stream.send(&created(90));
            // The header of an answer with events may be ahead of the watcher.
            stream.send(&events(90, vec![event("a", 6)]));
            stream.send(&events(40, vec![]));
            tokio::time::sleep(Duration::from_millis(20)).await;
            stream.reset();
        } else {
            assert_eq!(create.start_revision, 41);
            stream.send(&created(90));
            stream.send(&events(90, vec![event("a", 50)]));
            linger(stream).await;
        }
    });
    let options = WatchOptions { start_revision: 5, progress_notify: true, ..Default::default() };
    let mut watcher = client(&server).watch().start(KeyRange::All, options).await.expect("created");
    assert_eq!(watcher.next().await.expect("events"), Some(Update::Events(vec![event("a", 6)])));
    assert_eq!(watcher.next_revision(), 7);
    assert_eq!(watcher.next().await.expect("progress"), Some(Update::Progress(40)));
    assert_eq!(watcher.next().await.expect("events"), Some(Update::Events(vec![event("a", 50)])));
}

/// Other keys change meanwhile, and their history is compacted.
#[tokio::test]
async fn a_quiet_watch_asks_how_far_it_has_come() {
    let server = watch_server(|number, create, mut stream| async move {
        stream.send(&created(if number == 0 { 10 } else { 8000 }));
        if number > 0 {
            stream.send(&events(9000, vec![event("k", create.start_revision)]));
        }
        // Older etcds answer before events that are on their way.
        for revision in [5000, 6000] {
            if stream.incoming.message::<WatchRequest>().await.is_none() {
                return;
            }
            stream.send(&WatchResponse { watch_id: -1, ..events(revision, vec![]) });
        }
        stream.end();
    });
    let watch_progress_interval = Duration::from_millis(20);
    let config = Config { watch_progress_interval, ..Config::new([server.address()]) };
    let watch = Client::new(config).expect("valid configuration").watch();
    let mut watcher = watch.start("k", WatchOptions::default()).await.expect("created");
    let update = at_once(watcher.next()).await.expect("it goes on");
    assert_eq!(update, Some(Update::Events(vec![event("k", 5001)])), "and nobody has asked for progress");
    watcher.request_progress().await;
    assert_eq!(at_once(watcher.next()).await.expect("an answer"), Some(Update::Progress(5000)));
}

#[tokio::test]
async fn compaction_and_refusals_end_a_watch() {
    let server = watch_server(|_, create, mut stream| async move {
        if create.start_revision == 1 {
            stream.send(&created(90));
            stream.send(&WatchResponse { canceled: true, compact_revision: 30, ..Default::default() });
        } else {
            let cancel_reason = "etcdserver: permission denied".to_owned();
            stream.send(&WatchResponse { canceled: true, watch_id: -1, cancel_reason, ..created(90) });
        }
        linger(stream).await;
    });
    let watch = client(&server).watch();
    let options = WatchOptions { start_revision: 1, ..Default::default() };
    let mut behind = watch.start(KeyRange::All, options).await.expect("created first");
    let error = behind.next().await.expect_err("compacted");
    assert!(matches!(error, ClientError::Compacted { compact_revision: 30 }), "{error}");
    let again = at_once(behind.next()).await.expect_err("the same");
    assert!(matches!(again, ClientError::Compacted { compact_revision: 30 }), "{again}");
    let refused = watch.start(KeyRange::All, WatchOptions::default()).await.expect_err("refused");
    assert!(matches!(&refused, ClientError::WatchCanceled(why) if why.ends_with("permission denied")), "{refused}");
}

/// Else it would wait until the cluster comes to that revision again, and miss what happens before.
#[tokio::test]
async fn a_watch_ends_when_its_cluster_was_restored_from_a_backup() {
    for (revision, is_restored) in [(7, true), (13, false)] {
        let streams = Arc::new(AtomicU32::new(0));
        let server = FakeServer::start(move |mut call: Call| {
            let streams = streams.clone();
            async move {
                if call.path == "/etcdserverpb.KV/Range" {
                    return call.answer(&RangeResponse { header: header(revision), ..Default::default() });
                }
                call.incoming.message::<WatchRequest>().await.expect("a creation");
                let mut stream = call.open();
                if streams.fetch_add(1, Ordering::Relaxed) == 0 {
                    stream.send(&created(10));
                    stream.send(&events(13, vec![event("a", 13)]));
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    stream.reset();
                } else {
                    // The member is behind, or everybody is.
                    stream.send(&created(7));
                    stream.send(&events(14, vec![event("a", 14)]));
                    linger(stream).await;
                }
            }
        });
        let mut watcher = client(&server).watch().start("a", WatchOptions::default()).await.expect("created");
        assert_eq!(at_once(watcher.next()).await.expect("an event"), Some(Update::Events(vec![event("a", 13)])));
        match at_once(watcher.next()).await {
            Err(ClientError::Compacted { compact_revision: 8 }) => assert!(is_restored),
            next => {
                assert_eq!((next.expect("an event"), is_restored), (Some(Update::Events(vec![event("a", 14)])), false))
            }
        }
    }
}

#[tokio::test]
async fn a_canceled_watch_ends() {
    let server = watch_server(|_, _, mut stream| async move {
        stream.send(&WatchResponse { watch_id: 3, ..created(10) });
        let request: WatchRequest = stream.incoming.message().await.expect("a cancel");
        let Some(RequestUnion::CancelRequest(cancel)) = request.request_union else { panic!("a cancel") };
        stream.send(&WatchResponse { watch_id: cancel.watch_id, canceled: cancel.watch_id == 3, ..events(10, vec![]) });
        linger(stream).await;
    });
    let mut watcher = client(&server).watch().start("k", WatchOptions::default()).await.expect("created");
    watcher.cancel().await;
    assert_eq!(watcher.next().await.expect("a clean end"), None);
    assert_eq!(at_once(watcher.next()).await.expect("still the end"), None);
}

#[tokio::test]
async fn a_canceled_watch_ends_also_when_its_stream_breaks() {
    let server = watch_server(|_, _, mut stream| async move {
        stream.send(&created(10));
        let _: WatchRequest = stream.incoming.message().await.expect("a cancel");
        stream.reset();
    });
    let mut watcher = client(&server).watch().start("k", WatchOptions::default()).await.expect("created");
    watcher.cancel().await;
    assert_eq!(at_once(watcher.next()).await.expect("a clean end"), None);
}

#[tokio::test]
async fn a_keeper_reports_a_lease_that_is_gone() {
    let server = FakeServer::start(|call: Call| async move {
        let mut stream = call.open();
        let mut renewals = 0;
        while let Some(request) = stream.incoming.message::<LeaseKeepAliveRequest>().await {
            renewals += 1;
            // The first stream only proves that the lease is there; the keeper's own loses it at its second renewal.
            let ttl = if renewals < 2 { 1 } else { 0 };
            stream.send(&LeaseKeepAliveResponse { id: request.id, ttl, ..Default::default() });
        }
    });
    let mut keeper = client(&server).lease().keep_alive(9).await.expect("the lease is there");
    let lost = keeper.lost().await;
    assert!(matches!(lost, ClientError::LeaseNotFound(9)), "{lost}");
    assert!(matches!(keeper.lost().await, ClientError::LeaseNotFound(9)), "asked again");
}

#[tokio::test]
async fn a_keeper_leaves_a_member_that_falls_silent() {
    let (opened, mut streams) = mpsc::unbounded_channel();
    let server = FakeServer::start(move |call: Call| {
        // The test may be over.
        let _ = opened.send(());
        async move {
            let mut stream = call.open();
            let request: LeaseKeepAliveRequest = stream.incoming.message().await.expect("a renewal");
            stream.send(&LeaseKeepAliveResponse { id: request.id, ttl: 6, ..Default::default() });
            while stream.incoming.message::<LeaseKeepAliveRequest>().await.is_some() {}
        }
    });
    let mut keeper = client(&server).lease().keep_alive(9).await.expect("the lease is there");
    // The first stream only proves that the lease is there; the keeper leaves its own, the second, for a third.
    let left = async {
        for _ in 0..3 {
            streams.recv().await.expect("the server runs");
        }
    };
    tokio::select! {
        lost = keeper.lost() => panic!("{lost}"),
        () = left => {}
    }
}

#[tokio::test]
async fn a_keeper_that_hears_nothing_says_for_how_long() {
    let streams = Arc::new(AtomicU32::new(0));
    let server = FakeServer::start(move |call: Call| {
        let is_first = streams.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            if !is_first {
                std::future::pending::<()>().await;
            }
            let mut stream = call.open();
            stream.send(&LeaseKeepAliveResponse { id: 9, ttl: 1, ..Default::default() });
            stream.end();
        }
    });
    let mut keeper = client(&server).lease().keep_alive(9).await.expect("the lease is there");
    let lost = keeper.lost().await;
    assert!(matches!(lost, ClientError::TimedOut(ttl) if ttl == Duration::from_secs(1)), "{lost}");
}
