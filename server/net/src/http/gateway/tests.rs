//! The gateway over real sockets, with the handler of the network's tests.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use daymark_api::etcdserverpb::WatchResponse;
use daymark_core::memory::Use;
use daymark_test_support::{HANG_TIMEOUT, in_time};
use prost::Message as _;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{self, Message, WebSocket};

use crate::listen::socket::CLOSE_TIMEOUT;
use crate::tests::Server;

/// One exchange: status, content type, body.
fn post(server: &Server, head: &str, body: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(server.address).expect("connect");
    let head = format!("{head}\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes()).expect("write");
    stream.write_all(body.as_bytes()).expect("write");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("read");
    let (head, body) = answer.split_once("\r\n\r\n").expect("head and body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    let header = |line: &str| line.strip_prefix("content-type: ").map(str::to_owned);
    (status, head.lines().find_map(header).unwrap_or_default(), body.to_owned())
}

#[test]
fn a_document_in_a_document_out() {
    let server = Server::start();
    for (head, body, wanted) in [
        ("POST /v3/kv/put", r#"{"key":"YQ==","value":"YWJj"}"#, (200, r#"{"header":{"revision":"3"}}"#)),
        ("POST /v3beta/kv/put", r#"{"key":"YQ=="} and more"#, (200, r#"{"header":{}}"#)),
        ("POST /v3/kv/%70ut", "", (200, r#"{"header":{}}"#)),
        (
            "POST /v3/kv/put",
            r#"{"key":"ZXJyb3I="}"#,
            (400, r#"{"code":3,"message":"etcdserver: key is not provided"}"#),
        ),
        ("POST /v3/kv/put", "{", (400, r#"{"code":3,"message":"invalid JSON: it ends too early"}"#)),
        (
            "POST /v3/kv/put",
            r#"{"key":1}"#,
            (400, r#"{"code":3,"message":"invalid JSON: wrong value for field key at line 1 column 8"}"#),
        ),
        ("POST /v3/kv/compaction", "{}", (400, r#"{"code":9,"message":"etcdserver: not capable"}"#)),
        ("GET /v3/kv/put", "", (501, r#"{"code":12,"message":"Method Not Allowed"}"#)),
        ("POST /v3/kv/nothing", "", (404, r#"{"code":5,"message":"Not Found"}"#)),
        ("POST /v3//kv/put", "{}", (307, "")),
        ("POST /v3", "{}", (307, "")),
    ] {
        let (status, content_type, answer) = post(&server, &format!("{head} HTTP/1.1"), body);
        assert_eq!((status, &*answer), wanted, "{head} {body}");
        assert_eq!(content_type, if status == 307 { "" } else { "application/json" }, "{head}");
    }
    let token = "POST /v3/kv/put HTTP/1.1\r\nAuthorization: Bearer abc\r\nGrpc-Metadata-hasleader: true";
    let (status, _, answer) = post(&server, token, r#"{"key":"dG9rZW4="}"#);
    assert_eq!((status, &*answer), (500, r#"{"code":13,"message":"abc true None"}"#));
    let late = "POST /v3/kv/put HTTP/1.1\r\nGrpc-Timeout: 20m";
    let (status, _, answer) = post(&server, late, r#"{"key":"bmV2ZXI="}"#);
    assert_eq!((status, &*answer), (504, r#"{"code":4,"message":"context deadline exceeded"}"#));
    assert!(server.threads.stop());
}

#[test]
fn the_size_limit_counts_messages_not_json() {
    let server = Server::start();
    let (status, _, answer) =
        post(&server, "POST /v3/kv/put HTTP/1.1", &format!("{{\"key\":\"{}\"}}", "AAAA".repeat(699_051)));
    let text = "grpc: received message larger than max (2097158 vs. 2097152)";
    assert_eq!((status, &*answer), (429, &*format!("{{\"code\":8,\"message\":\"{text}\"}}")));
    let (status, _, answer) = post(&server, "POST /v3/kv/range HTTP/1.1", r#"{"key":"YQ==","limit":1000000}"#);
    assert_eq!(status, 200);
    assert!(answer.len() > 1_333_333 && answer.ends_with("\"}]}"), "{}", answer.len());
    assert!(server.threads.stop());
}

#[test]
fn a_refusal_repeats_little_of_its_request() {
    let server = Server::start();
    let document = format!("{{\"key\":\"{}\"}}", "!".repeat(1_000_000));
    let timeout = format!("POST /v3/kv/put HTTP/1.1\r\nGrpc-Timeout: {}", "9".repeat(10_000));
    for (head, body) in [("POST /v3/kv/put HTTP/1.1", &*document), (&*timeout, "{}")] {
        let (status, _, answer) = post(&server, head, body);
        assert!(status == 400 && answer.len() < 1024, "{status} with {} bytes", answer.len());
    }
    assert!(server.threads.stop());
}

#[test]
fn refusals_arrive_although_their_requests_go_on() {
    let server = Server::start();
    let large = format!("{{\"key\":\"{}\"}}", "AAAA".repeat(3 << 20));
    assert_eq!(post(&server, "POST /v3/kv/put HTTP/1.1", &large).0, 429);
    assert_eq!(post(&server, "POST /v3/kv/nothing HTTP/1.1", &large).0, 404);
    let endless = format!("POST /v3/kv/put HTTP/1.1\r\nlong: {}", "a".repeat(12 << 20));
    assert_eq!(post(&server, &endless, "").0, 431);
    assert!(server.threads.stop());
}

#[test]
fn a_refusal_arrives_although_its_request_goes_on_for_long() {
    // On a busy machine, the client may be delayed so long that the server takes it for silent. Only then the test is
    // tried again.
    in_time(3, "the client was delayed", |_| {
        let Err(pause) = is_told_after_a_long_request() else { return true };
        assert!(pause > CLOSE_TIMEOUT / 2, "it does not arrive, though the client paused for at most {pause:?}");
        false
    });
}

/// If the refusal does not arrive, returns the longest pause between two writes of the client.
fn is_told_after_a_long_request() -> Result<(), Duration> {
    let server = Server::start();
    let mut stream = TcpStream::connect(server.address).expect("connect");
    let head = "POST /v3/kv/nothing HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 1000000\r\n\r\n";
    stream.write_all(head.as_bytes()).expect("write");
    let (begun, mut is_read) = (Instant::now(), true);
    let (mut written, mut pause) = (begun, Duration::ZERO);
    while is_read && begun.elapsed() < 2 * CLOSE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(100));
        is_read = stream.write_all(&[b'a'; 1000]).is_ok();
        pause = pause.max(std::mem::replace(&mut written, Instant::now()).elapsed());
    }
    let mut answer = String::new();
    let is_whole = stream.read_to_string(&mut answer).is_ok();
    drop(stream);
    assert!(server.threads.stop());
    if is_read && is_whole && answer.starts_with("HTTP/1.1 404") { Ok(()) } else { Err(pause) }
}

#[test]
fn who_closes_its_sending_side_still_gets_the_answer() {
    let server = Server::start();
    for (path, body) in [
        ("/version", ""),
        ("/health", ""),
        ("/livez", ""),
        ("/metrics", ""),
        ("/v3/kv/put", r#"{"key":"bGF0ZXI="}"#),
        // The service answers only once it knows of the close.
        ("/v3/kv/put", r#"{"key":"dW50aWwgY2xvc2Vk"}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":1000000}"#),
        ("/v3/lease/keepalive", r#"{"ID":7}"#),
    ] {
        for version in ["1.0", "1.1"] {
            let mut stream = TcpStream::connect(server.address).expect("connect");
            let method = if body.is_empty() { "GET" } else { "POST" };
            let head = format!("{method} {path} HTTP/{version}\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
            stream.write_all((head + body).as_bytes()).expect("write");
            stream.shutdown(Shutdown::Write).expect("closed on one side");
            let mut answer = String::new();
            stream.read_to_string(&mut answer).expect("read");
            let (head, body) = answer.split_once("\r\n\r\n").expect("head and body");
            assert!(head.contains(" 200 OK") && !body.is_empty(), "{path} {version}: {head}");
        }
    }
    assert!(server.threads.stop());
}

#[test]
fn who_waits_for_a_lock_and_goes_does_not_get_it() {
    let server = Server::start();
    let body = r#"{"name":"aGVsZA=="}"#;
    let head = format!("POST /v3/lock/lock HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
    let mut stream = TcpStream::connect(server.address).expect("connect");
    stream.write_all((head + body).as_bytes()).expect("write");
    let wait = |what: &str, count: &AtomicUsize| {
        let begun = Instant::now();
        while count.load(Ordering::SeqCst) == 0 {
            assert!(begun.elapsed() < HANG_TIMEOUT, "{what}");
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    wait("it has begun", &server.seen.calls);
    drop(stream);
    wait("it is given up", &server.seen.ended);
    assert!(server.threads.stop());
}

/// Sends a request and leaves the connection open.
fn open(server: &Server, path: &str, body: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(server.address).expect("connect");
    let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n");
    stream.write_all(head.as_bytes()).expect("write");
    chunk(&mut stream, body);
    BufReader::new(stream)
}

fn chunk(stream: &mut TcpStream, body: &str) {
    stream.write_all(format!("{:x}\r\n{body}\r\n", body.len()).as_bytes()).expect("write");
}

/// The next line of a chunked body that is JSON.
fn line(stream: &mut BufReader<TcpStream>) -> String {
    loop {
        let mut line = String::new();
        assert!(stream.read_line(&mut line).expect("read") > 0, "it ended");
        if line.starts_with('{') {
            return line;
        }
    }
}

/// etcd3gw parses each chunk as JSON.
#[test]
fn each_line_of_a_stream_is_one_chunk() {
    let server = Server::start();
    let reason = "a".repeat(300_000);
    // The handler answers with the key, so the key is an encoded response.
    let key = WatchResponse { cancel_reason: reason.clone(), ..Default::default() }.encode_to_vec();
    let request = format!(r#"{{"create_request":{{"key":"{}"}}}}"#, BASE64_STANDARD.encode(key));
    let wanted = format!("{{\"result\":{{\"cancel_reason\":\"{reason}\"}}}}\n");
    // The first line of a response takes another way than the later ones.
    let stream = open(&server, "/v3/watch", &request.repeat(2));
    stream.get_ref().set_read_timeout(Some(HANG_TIMEOUT)).expect("a timeout");
    let mut body = stream.lines().map(|line| line.expect("read")).skip_while(|line| !line.is_empty()).skip(1);
    for _ in 0..2 {
        assert_eq!(body.next(), Some(format!("{:X}", wanted.len())), "the size of the chunk");
        assert!(body.next().is_some_and(|line| line == wanted.trim_end()), "the message");
        assert_eq!(body.next().as_deref(), Some(""), "the end of the chunk");
    }
    drop(body);
    assert!(server.threads.stop());
}

#[test]
fn a_stream_answers_line_by_line_while_requests_come() {
    let server = Server::start();
    let mut keeper = open(&server, "/v3/lease/keepalive", r#"{"ID":"7"}{"I"#);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(keeper.read_line(&mut head).expect("read") > 0, "it ended");
    }
    assert!(head.contains("\r\nx-accel-buffering: no\r\n"), "nginx would hold lines back: {head}");
    assert_eq!(line(&mut keeper), "{\"result\":{\"ID\":\"7\",\"TTL\":\"5\"}}\n");
    chunk(keeper.get_mut(), "D\":8}");
    assert_eq!(line(&mut keeper), "{\"result\":{\"ID\":\"8\",\"TTL\":\"5\"}}\n");
    keeper.get_mut().write_all(b"0\r\n\r\n").expect("end");
    let mut rest = String::new();
    keeper.read_line(&mut rest).expect("read");
    keeper.read_line(&mut rest).expect("read");
    assert!(rest.ends_with("0\r\n"), "the end of the requests ends this stream: {rest:?}");
    let mut failing = open(&server, "/v3/watch", r#"{"create_request":{"key":"ZW5k"}}"#);
    assert_eq!(line(&mut failing), "{\"error\":{\"code\":14,\"message\":\"etcdserver: no leader\"}}\n");
    assert!(server.threads.stop());
}

fn websocket(server: &Server, path: &str, protocol: Option<&'static str>) -> WebSocket<TcpStream> {
    let mut request = format!("ws://{}{path}", server.address).into_client_request().expect("a request");
    if let Some(protocol) = protocol {
        request.headers_mut().insert("sec-websocket-protocol", protocol.parse().expect("a header"));
    }
    let stream = TcpStream::connect(server.address).expect("connect");
    let (socket, response) = tungstenite::client(request, stream).expect("handshake");
    let answered = response.headers().get("sec-websocket-protocol").map(|value| value.to_str().expect("text"));
    assert_eq!(answered, protocol.map(|_| "Bearer"));
    socket
}

fn text(socket: &mut WebSocket<TcpStream>) -> String {
    socket.read().expect("a message").into_text().expect("text").to_string()
}

#[test]
fn a_websocket_carries_a_document_a_message() {
    let server = Server::start();
    let mut socket = websocket(&server, "/v3/lease/keepalive?method=GET", None);
    for id in [5, 6] {
        socket.send(Message::text(format!("{{\"ID\":{id}}}"))).expect("send");
        assert_eq!(text(&mut socket), format!("{{\"result\":{{\"ID\":\"{id}\",\"TTL\":\"5\"}}}}"));
    }
    socket.close(None).expect("close");
    let mut unary = websocket(&server, "/v3/kv/put", Some("Bearer, secret"));
    unary.send(Message::binary(r#"{"key":"dG9rZW4="}"#)).expect("send");
    assert_eq!(text(&mut unary), r#"{"code":13,"message":"secret false None"}"#);
    assert!(matches!(unary.read(), Ok(Message::Close(_))));
    let mut large = websocket(&server, "/v3/kv/put", None);
    let value = "AAAA".repeat(100_000);
    large.send(Message::text(format!("{{\"key\":\"YQ==\",\"value\":\"{value}\"}}"))).expect("send");
    assert_eq!(text(&mut large), r#"{"header":{"revision":"300000"}}"#);
    let mut large = websocket(&server, "/v3/kv/range", None);
    large.send(Message::text(r#"{"key":"YQ==","limit":1000000}"#)).expect("send");
    let answer = text(&mut large);
    assert!(answer.len() > 1_333_333 && answer.ends_with("\"}]}"), "{}", answer.len());
    let mut snapshot = websocket(&server, "/v3/maintenance/snapshot", None);
    snapshot.send(Message::text("{}")).expect("send");
    let line = text(&mut snapshot);
    assert!(line.len() > 400_000 && line.ends_with("\"}}"), "{}", line.len());
    let mut nowhere = websocket(&server, "/v3/nowhere", None);
    assert_eq!(text(&mut nowhere), r#"{"code":5,"message":"Not Found"}"#);
    let head = "GET /v3/watch HTTP/1.1\r\nupgrade: websocket\r\nsec-websocket-version: 13";
    assert_eq!(post(&server, head, "").0, 501, "without the other header it is no upgrade, and the method counts");
    assert!(server.threads.stop(), "open and silent sockets do not delay it");
}

/// The code with which the server closes a socket. Panics without a close frame.
fn close_code(mut socket: WebSocket<TcpStream>) -> u16 {
    loop {
        if let Message::Close(frame) = socket.read().expect("a close frame") {
            assert!(matches!(socket.read(), Err(tungstenite::Error::ConnectionClosed)), "a clean end");
            return frame.map_or(1005, |frame| frame.code.into());
        }
    }
}

#[test]
fn websockets_are_closed_as_both_ends_should() {
    let server = Server::start();
    let normal = || Some(CloseFrame { code: CloseCode::Normal, reason: "".into() });
    let mut silent = websocket(&server, "/v3/watch", None);
    silent.close(normal()).expect("close");
    assert_eq!(close_code(silent), 1000);
    let mut streaming = websocket(&server, "/v3/lease/keepalive", None);
    streaming.send(Message::text(r#"{"ID":7}"#)).expect("send");
    text(&mut streaming);
    streaming.close(normal()).expect("close");
    assert_eq!(close_code(streaming), 1000);
    let mut answered = websocket(&server, "/v3/kv/put", None);
    answered.send(Message::text(r#"{"key":"YQ=="}"#)).expect("send");
    assert_eq!(close_code(answered), 1000);
    let mut failed = websocket(&server, "/v3/watch", None);
    failed.send(Message::text(r#"{"create_request":{"key":"ZW5k"}}"#)).expect("send");
    assert_eq!(close_code(failed), 1000);
    let mut wrong = websocket(&server, "/v3/watch", None);
    // A kind of frame that does not exist.
    wrong.get_mut().write_all(&[0x8b, 0x80, 0, 0, 0, 0]).expect("write");
    assert_eq!(close_code(wrong), 1002);
    let silent = websocket(&server, "/v3/watch", None);
    let stopped = std::thread::spawn(move || server.threads.stop());
    assert_eq!(close_code(silent), 1001);
    assert!(stopped.join().expect("no panic"));
}

#[test]
fn half_messages_of_websockets_have_a_bound_together() {
    const SOCKETS: usize = 100;
    let options = crate::NetOptions { threads: 1, ..Server::options(Server::transport()) };
    let server = Server::start_as(options, &["http://127.0.0.1:0"]);
    let mut sockets: Vec<_> = (0..SOCKETS).map(|_| websocket(&server, "/v3/lease/keepalive", None)).collect();
    // The first half of one large frame; the rest is never sent. The mask is zero.
    let mut half = [&[0x82, 0xff][..], &4_000_000_u64.to_be_bytes(), &[0; 4], b"{\"ID\":\""].concat();
    half.resize(2_000_000, b'1');
    // The server may refuse a client and close its socket while it still writes.
    sockets.iter_mut().for_each(|socket| drop(socket.get_mut().write_all(&half)));
    let mut close_frames = 0;
    let mut is_open = |socket: &mut WebSocket<TcpStream>| {
        socket.get_mut().set_nonblocking(true).expect("a socket");
        let mut frame = [0; 64];
        let read = socket.get_mut().read(&mut frame);
        close_frames += usize::from(frame[0] == 0x88);
        read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let open_max = Use::PartialRequests.bytes() / half.len();
    let begun = Instant::now();
    loop {
        // A refused client receives one close frame. The server then waits some time for its answer.
        sockets.retain_mut(&mut is_open);
        let open = sockets.len();
        assert!(open > 0, "there is room for some");
        if open <= open_max {
            break;
        }
        assert!(begun.elapsed() < HANG_TIMEOUT, "{open} wait for the rest");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(close_frames > 0, "refused clients are told so");
    assert!(server.threads.stop());
}

#[test]
fn stopping_ends_streams_and_silent_sockets() {
    let server = Server::start();
    let mut watch = open(&server, "/v3/lease/keepalive", r#"{"ID":"7"}"#);
    line(&mut watch);
    let mut silent = websocket(&server, "/v3/kv/put", None);
    let mut asked = websocket(&server, "/v3/lease/keepalive", None);
    asked.send(Message::text("{}")).expect("send");
    text(&mut asked);
    assert!(server.threads.stop());
    assert!(matches!(silent.read(), Ok(Message::Close(_))), "closed before the end of the grace period");
    let stopped = "{\"error\":{\"code\":14,\"message\":\"etcdserver: server stopped\"}}";
    assert_eq!(line(&mut watch).trim_end(), stopped);
    assert_eq!(text(&mut asked), stopped);
}

#[tokio::test(start_paused = true)]
async fn a_long_line_waits_for_memory_instead_of_being_split() {
    let memory = std::sync::Arc::new(daymark_core::response::ResponseMemory::new(16 << 20));
    let of_others = memory.count(memory.bytes_max());
    let pieces = Box::pin(futures_util::stream::iter(["one ", "line"].map(|text| Ok(text.into()))));
    let mut line = std::pin::pin!(super::joined(pieces, 6 << 20, memory));
    assert!(tokio::time::timeout(Duration::from_secs(100), &mut line).await.is_err());
    drop(of_others);
    assert_eq!(line.await, Ok("one line".into()));
}
