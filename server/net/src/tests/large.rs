//! Answers that do not fit into one frame. They arrive completely, and count as memory while they wait to be read.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, ThreadId};

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::budget::Budget;
use daymark_core::error::Error;
use daymark_core::request::{MessageParts, Sink};
use daymark_test_support::size;
use prost::Message;

use super::{Client, Seen, Server, answer, eventually, frame, put_request, status, with_server};

/// A value that notes which thread drops it.
struct Value {
    bytes: Vec<u8>,
    maker: ThreadId,
    seen: Arc<Seen>,
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Value {
    fn drop(&mut self) {
        if thread::current().id() != self.maker {
            self.seen.let_go_aside.fetch_add(1, Ordering::SeqCst);
        }
    }
}

pub(super) fn value(bytes: usize, seen: &Arc<Seen>) -> Bytes {
    Bytes::from_owner(Value { bytes: vec![7; bytes], maker: thread::current().id(), seen: seen.clone() })
}

/// A snapshot of more than sockets hold, in messages that are printed on the pool. Its reader is given up after a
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

/// On the net thread, others would wait for both.
#[test]
fn large_answers_are_encoded_and_let_go_of_on_the_pool() {
    with_server(async |server| {
        let client = server.connect().await;
        for (bytes, let_go_aside) in [(1_000_000, 0), (3_000_000, 1)] {
            let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: bytes, ..Default::default() };
            let answer = client.call("/etcdserverpb.KV/Range", &range).await;
            assert!(answer.body.len() > bytes as usize);
            assert_eq!(server.seen.let_go_aside.load(Ordering::SeqCst), let_go_aside, "{bytes} bytes");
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
            assert!(used > BYTES && used < BYTES + 100, "{used}");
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
fn answers_that_wait_for_their_reader_stay_within_their_memory() {
    const BOUND: usize = 1_000_000;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    // The second kind is too large to be compressed, and said to be perhaps.
    for (bytes, headers) in [(50_000, &[][..]), (300_000, &[("grpc-encoding", "gzip")][..])] {
        let waiting_max = BOUND / (bytes + 100);
        let answers = Budget::new(BOUND, BOUND);
        let server =
            Server::start_within(answers.clone(), &["http://127.0.0.1:0"], Server::transport(), Vec::new(), None);
        runtime.block_on(async {
            let socket = tokio::net::TcpStream::connect(server.address).await.expect("connect");
            let client = h2::client::Builder::new().initial_window_size(0).handshake(socket).await;
            let (send, connection) = client.expect("handshake");
            let driver = tokio::spawn(connection);
            let ask = async |path: &str, message: Bytes| {
                let mut send = send.clone().ready().await.expect("ready");
                let (response, mut stream) = send.send_request(Client::head(path, headers), false).expect("sent");
                stream.send_data(message, true).expect("sent");
                response.await.expect("an answer")
            };
            let range = pb::RangeRequest { key: Bytes::from_static(b"k"), limit: bytes as i64, ..Default::default() };
            let mut waiting = Vec::new();
            let refused = loop {
                let answer = ask("/etcdserverpb.KV/Range", frame(&range)).await;
                assert!(answers.used() <= BOUND);
                if answer.headers().contains_key("grpc-status") {
                    break status(answer.headers());
                }
                waiting.push(answer);
                assert!(waiting.len() <= waiting_max, "more than there is memory for");
            };
            assert_eq!((refused.0, waiting.len()), (8, waiting_max), "{}", refused.1);
            if headers.is_empty() {
                // A small answer is sent nevertheless. A write is not reported as refused.
                let small = ask("/etcdserverpb.KV/Put", frame(&put_request("k"))).await;
                assert!(!small.headers().contains_key("grpc-status"));
                let previous = ask("/etcdserverpb.KV/Put", frame(&put_request("previous"))).await;
                assert_eq!(status(previous.headers()), (9, Error::AnswerLost.text().into()));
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
    let answers = Budget::new(1 << 30, 1 << 30);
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
    let answers = Budget::new(1000, 1000);
    let mut others = answers.share();
    others.grow(1000).expect("all of it");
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
