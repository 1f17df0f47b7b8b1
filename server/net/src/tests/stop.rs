//! How net threads end, with calls in progress and work on the thread pool.

use std::os::unix::net::UnixStream;

use daymark_test_support::time_limit;
use socket2::SockRef;

use super::*;
use crate::listen::listener::{AcceptedSocket, Security};

/// A server that waits for its clients when it stops: they may be held up, too.
fn start_patient() -> Server {
    let options = NetOptions { grace: HANG_TIMEOUT, ..Server::options(Server::transport()) };
    Server::start_as(options, &["http://127.0.0.1:0"])
}

#[test]
fn stopping_ends_streams_and_answers_calls_in_progress() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    let server = start_patient();
    runtime.block_on(async {
        let client = server.connect().await;
        let mut send = client.send.clone().ready().await.expect("ready");
        let (watch, mut stream) =
            send.send_request(Client::head("/etcdserverpb.Watch/Watch", &[]), false).expect("send");
        stream.send_data(frame(&watch_create("w")), false).expect("data");
        let watch = watch.await.expect("headers");
        let (later, mut stream) = send.send_request(Client::head("/etcdserverpb.KV/Put", &[]), false).expect("send");
        stream.send_data(frame(&put_request("later")), true).expect("data");
        eventually("the call has begun", || server.seen.calls.load(Ordering::SeqCst) == 1).await;
        let stopped = tokio::task::spawn_blocking(move || server.threads.stop());
        let watch = answer(watch).await.expect("answer");
        assert_eq!((watch.code, &*watch.text), (14, "etcdserver: server stopped"));
        assert_eq!(answer(later.await.expect("headers")).await.expect("answer").code, 0);
        drop(send);
        drop(client);
        assert!(stopped.await.expect("stop"));
    });
}

#[test]
fn the_last_answer_arrives_although_the_client_goes_on_to_speak() {
    let server = start_patient();
    let mut socket = StdTcpStream::connect(server.address).expect("connect");
    socket.set_read_timeout(Some(HANG_TIMEOUT)).expect("timeout");
    let large = (1_u32 << 24).to_be_bytes();
    let hello = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        // The initial window of streams, and the connection's.
        h2_frame(4, 0, 0, &[&[0, 4][..], &large].concat()),
        h2_frame(8, 0, 0, &large),
        h2_frame(1, 4, 1, &h2_put_headers()),
        h2_frame(0, 1, 1, &frame(&put_request("previous"))),
    ];
    socket.write_all(&hello.concat()).expect("write");
    while server.seen.calls.load(Ordering::SeqCst) == 0 {
        std::thread::yield_now();
    }
    let stopped = std::thread::spawn(move || server.threads.stop());
    let mut received = 0;
    let ping = loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).expect("a frame");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let mut payload = vec![0; length];
        socket.read_exact(&mut payload).expect("a frame");
        received += length;
        if head[3] == 6 {
            break payload;
        }
    };
    socket.write_all(&h2_frame(6, 1, 0, &ping)).expect("written");
    // Now the answer comes: more than the system hands over before somebody reads.
    let mut piece = [0; 4096];
    loop {
        let length = socket.read(&mut piece).expect("no broken connection");
        if length == 0 {
            break;
        }
        received += length;
        // If it fails, the rest of the answer is missing, too.
        let _ = socket.write_all(&h2_frame(8, 0, 0, &4096_u32.to_be_bytes()));
    }
    assert!(received > PREVIOUS_BYTES, "{received}");
    drop(socket);
    assert!(stopped.join().expect("no panic"));
}

#[test]
fn the_last_document_arrives_although_its_reader_is_slow() {
    let server = start_patient();
    let (mut client, socket) = UnixStream::pair().expect("sockets");
    socket.set_nonblocking(true).expect("a socket");
    // Less than the library for HTTP/1 holds back.
    SockRef::from(&socket).set_send_buffer_size(8 << 10).expect("a socket");
    let socket = AcceptedSocket::Unix(socket);
    server.threads.connection_handover()(Accepted {
        socket,
        peer: None,
        role: Role::Client,
        security: Security::Plain,
    });
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\nconnection: close";
    let body = r#"{"key":"YQ==","limit":200000}"#;
    write!(client, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("write");
    let (mut answer, mut piece) = (Vec::new(), [0; 1024]);
    // Until the library has taken all of it.
    while answer.is_empty() || server.answers.used() > 0 {
        let length = client.read(&mut piece).expect("read");
        assert!(length > 0, "it ends with {} bytes", answer.len());
        answer.extend_from_slice(&piece[..length]);
    }
    let stopped = std::thread::spawn(move || server.threads.stop());
    // So that it stops before there is room for more.
    std::thread::sleep(Duration::from_millis(30));
    client.read_to_end(&mut answer).expect("no broken connection");
    drop(client);
    let answer = String::from_utf8(answer).expect("text");
    let (head, body) = answer.split_once("\r\n\r\n").expect("head and body");
    let length = format!("content-length: {}", body.len());
    assert!(head.lines().any(|line| line == length), "{head}, but {length}");
    assert!(stopped.join().expect("no panic"));
}

#[test]
fn stopping_does_not_wait_for_what_the_pool_does() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    let server = Server::start();
    runtime.block_on(async {
        let client = server.connect().await;
        let mut send = client.send.clone().ready().await.expect("ready");
        let (_call, mut stream) = send.send_request(Client::head("/etcdserverpb.KV/Put", &[]), false).expect("send");
        stream.send_data(frame(&put_request("deaf")), true).expect("data");
        eventually("the call has begun", || server.seen.calls.load(Ordering::SeqCst) == 1).await;
        let begun = Instant::now();
        let stopped = tokio::task::spawn_blocking(move || server.threads.stop());
        assert!(stopped.await.expect("stop"));
        assert!(begun.elapsed() < time_limit(Duration::from_secs(10)), "it took {:?}", begun.elapsed());
    });
}
