//! Answers that do not fit into one frame. They arrive completely, and count as memory while they wait to be read.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{MessageParts, Reply, Sink};
use daymark_core::response::{Piece, ResponseMemory};
use daymark_core::rpc::LongReply;
use daymark_test_support::size;
use prost::Message;

use super::{Client, Server, answer, eventually, frame, put_request, status, with_server};

/// A list of 20 pairs, of which the one with the number `broken` cannot be read.
pub(super) fn long_list(broken: i64) -> Reply {
    let pair = daymark_api::mvccpb::KeyValue { value: vec![7; 100_000].into(), ..Default::default() };
    let bytes = Bytes::from(pb::RangeResponse { kvs: vec![pair], ..Default::default() }.encode_to_vec());
    let piece = |number| {
        let result = if number == broken { Err(Error::internal("damage")) } else { Ok(bytes.clone()) };
        Piece::stored(bytes.len(), move |range| result.clone().map(|bytes| bytes.slice(range)))
    };
    Reply::Long(LongReply::new(Reply::Range(Default::default()), &mut |_, _| (1..=20).map(piece).collect()))
}

#[test]
fn a_long_answer_ends_well_only_if_all_of_it_was_read() {
    with_server(async |server| {
        let client = server.connect().await;
        for broken in [0, 1, 15] {
            let range = pb::RangeRequest { key: "long".into(), limit: broken, ..Default::default() };
            let answer = client.call("/etcdserverpb.KV/Range", &range).await;
            assert_eq!((answer.code == 0, answer.body.is_empty()), (broken == 0, broken == 1), "{}", answer.text);
            assert_eq!(answer.body.len() > 2_000_000, broken == 0);

            let (body, mut text) = (format!(r#"{{"key":"bG9uZw==","limit":{broken}}}"#), String::new());
            let head = "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\nconnection: close";
            let mut socket = std::net::TcpStream::connect(server.address).expect("connect");
            write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("write");
            socket.read_to_string(&mut text).expect("read");
            assert_eq!((text.starts_with("HTTP/1.1 200"), text.ends_with("\r\n0\r\n\r\n")), (broken != 1, broken == 0));
            assert!(text.lines().all(|chunk| chunk.len() <= 16 << 10), "a slow client would keep a whole chunk");
            eventually("it counts no more", || server.answers.used() == 0).await;
        }
    });
}

/// A snapshot of more than sockets hold. Its reader is given up after a
/// moment.
pub(super) async fn send_in_vain(sink: &Sink) {
    let response = pb::SnapshotResponse { blob: vec![7; 300_000].into(), ..Default::default() };
    let message = Bytes::from(response.encode_to_vec());
    for _ in 0..60 {
        sink.push(MessageParts::from_iter([message.clone()]));
    }
    tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    sink.give_up();
}

#[test]
fn large_answers_arrive_whole() {
    with_server(async |server| {
        let client = server.connect().await;
        for bytes in [0, 1, 900, 1500, 5000, 70_000, 3_000_000] {
            let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: bytes, ..Default::default() };
            let answer = client.call("/etcdserverpb.KV/Range", &range).await;
            let response = pb::RangeResponse::decode(answer.body.slice(5..)).expect("message");
            assert_eq!(response.kvs[0].value.len(), bytes as usize);
            assert!(response.kvs[0].value.iter().all(|byte| *byte == 7));
        }
    });
}

#[test]
fn large_answers_count_until_they_are_read_or_given_up() {
    const BYTES: usize = 3_000_000;
    with_server(async |server| {
        let client = server.connect().await;
        let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: BYTES as i64, ..Default::default() };
        let ask = async || {
            let mut send = client.send.clone().ready().await.expect("ready");
            let request = Client::head("/etcdserverpb.KV/Range", &[]);
            let (response, mut stream) = send.send_request(request, false).expect("sent");
            stream.send_data(frame(&range), true).expect("sent");
            response.await.expect("an answer")
        };
        for is_read in [true, false] {
            let answer_head = ask().await;
            let used = server.answers.used();
            assert!(used > BYTES && used < BYTES + 1000, "{used}");
            assert_eq!(client.put("k").await.code, 0, "other calls of the connection are served");
            if is_read {
                assert!(answer(answer_head).await.expect("read").body.len() > BYTES);
            } else {
                drop(answer_head);
            }
            eventually("it counts no more", || server.answers.used() == 0).await;
        }
    });
}

#[test]
fn a_connection_that_does_not_read_stops_only_itself_and_loses_nothing() {
    const BOUND: usize = 1_000_000;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    // The second kind is too large to be compressed, and said to be perhaps.
    for (bytes, headers) in [(50_000, &[][..]), (300_000, &[("grpc-encoding", "gzip")][..])] {
        let answers = Arc::new(ResponseMemory::new(BOUND));
        let server =
            Server::start_within(answers.clone(), &["http://127.0.0.1:0"], Server::transport(), Vec::new(), None);
        runtime.block_on(async {
            let socket = tokio::net::TcpStream::connect(server.address).await.expect("connect");
            let client = h2::client::Builder::new().initial_window_size(1000).handshake(socket).await;
            let (send, connection) = client.expect("handshake");
            let driver = tokio::spawn(connection);
            #[allow(clippy::async_yields_async, reason = "the responses are read later")]
            let ask = async |path: &str, message: Bytes| {
                let mut send = send.clone().ready().await.expect("ready");
                let (response, mut stream) = send.send_request(Client::head(path, headers), false).expect("sent");
                stream.send_data(message, true).expect("sent");
                response
            };
            let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: bytes as i64, ..Default::default() };
            let mut calls = Vec::new();
            while !answers.has_waiters() {
                let before = answers.used();
                calls.push(ask("/etcdserverpb.KV/Range", frame(&range)).await);
                eventually("it is answered or waits", || answers.used() > before || answers.has_waiters()).await;
                assert!(answers.used() <= BOUND);
            }
            calls.push(ask("/etcdserverpb.KV/Put", frame(&put_request("previous"))).await);
            assert_eq!(server.connect().await.put("previous").await.code, 0, "another connection is served");
            for call in calls {
                let mut body = call.await.expect("an answer").into_body();
                while let Some(data) = body.data().await {
                    body.flow_control().release_capacity(data.expect("data").len()).expect("released");
                }
                assert_eq!(status(&body.trailers().await.expect("no reset").expect("an end")).0, 0);
            }
            driver.abort();
        });
        assert!(server.threads.stop());
        assert_eq!(answers.used(), 0);
    }
}

#[test]
fn a_large_answer_that_is_given_up_takes_no_other_call_along() {
    with_server(async |server| {
        let client = server.connect().await;
        let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: 3_000_000, ..Default::default() };
        for _ in 0..3 {
            let mut send = client.send.clone().ready().await.expect("ready");
            let request = Client::head("/etcdserverpb.KV/Range", &[]);
            let (response, mut stream) = send.send_request(request, false).expect("sent");
            stream.send_data(frame(&range), true).expect("sent");
            let large = response.await.expect("an answer");
            // It is answered and not sent yet.
            let (later, ()) = tokio::join!(client.put("later"), async move {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                drop((large, stream));
            });
            assert_eq!(later.code, 0);
        }
    });
}

/// A client would take a reset for its own cancellation.
#[test]
fn a_stream_that_nobody_reads_ends_with_the_reason() {
    with_server(async |server| {
        let client = server.connect().await;
        let mut send = client.send.clone().ready().await.expect("ready");
        let request = Client::head("/etcdserverpb.Maintenance/Snapshot", &[]);
        let (response, mut stream) = send.send_request(request, false).expect("sent");
        stream.send_data(frame(&pb::SnapshotRequest {}), true).expect("sent");
        let mut body = response.await.expect("an answer").into_body();
        // Nothing that has come is released, so that there is no room for the rest.
        while let Some(data) = body.data().await {
            data.expect("no reset");
        }
        let trailers = body.trailers().await.expect("no reset").expect("an end");
        assert_eq!(status(&trailers), (14, Error::AnswerUnread.text().into()));
    });
}

#[test]
fn answers_as_json_count_until_they_are_read() {
    const BYTES: usize = size(12_000_000, 50_000_000);
    let answers = Arc::new(ResponseMemory::new(1 << 30));
    let server = Server::start_within(answers.clone(), &["http://127.0.0.1:0"], Server::transport(), Vec::new(), None);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    let body = format!("{{\"key\":\"aw==\",\"limit\":{BYTES}}}");
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\nconnection: close";
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    for is_read in [true, false] {
        let mut socket = std::net::TcpStream::connect(server.address).expect("connect");
        socket.write_all(request.as_bytes()).expect("write");
        // While it is printed, the message counts, too.
        runtime.block_on(eventually("it waits", || (BYTES..2 * BYTES).contains(&answers.used())));
        if is_read {
            let mut answer = Vec::new();
            socket.read_to_end(&mut answer).expect("read");
            assert!(answer.len() > BYTES * 4 / 3, "{}", answer.len());
        }
        drop(socket);
        runtime.block_on(eventually("it counts no more", || answers.used() == 0));
    }
    assert!(server.threads.stop());
}

/// As over gRPC, however little memory there is: a write would be reported as timed out.
#[test]
fn small_answers_as_json_are_never_refused() {
    let answers = Arc::new(ResponseMemory::new(1000));
    let _others = answers.count(1000);
    let server = Server::start_within(answers.clone(), &["http://127.0.0.1:0"], Server::transport(), Vec::new(), None);
    let body = r#"{"key":"aw==","limit":2000}"#;
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\nconnection: close";
    let mut socket = std::net::TcpStream::connect(server.address).expect("connect");
    write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("write");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("read");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(server.threads.stop());
}
