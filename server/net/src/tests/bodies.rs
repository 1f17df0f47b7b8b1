//! Requests whose bodies do not arrive completely.

use futures_util::future::join_all;

use super::*;
use crate::grpc::compression::deflate;
use crate::http2::STREAM_WINDOW_BYTES;

/// A few kilobytes may become megabytes.
#[test]
fn partial_compressed_messages_block_nobody() {
    with_server(async |server| {
        let zeros = deflate(&[0; 256 << 10]).expect("compressed").repeat(7);
        let mut message = BytesMut::new();
        message.put_u8(1);
        message.put_u32(zeros.len() as u32);
        message.put_slice(&zeros);
        let message = message.freeze();
        let (mut clients, mut waiting) = (Vec::new(), Vec::new());
        // One for each net thread.
        for _ in 0..2 {
            let client = server.connect().await;
            for _ in 0..40 {
                let mut send = client.send.clone().ready().await.expect("ready");
                let head = Client::head("/etcdserverpb.KV/Put", &[("grpc-encoding", "gzip")]);
                let (answer, mut stream) = send.send_request(head, false).expect("sent");
                stream.send_data(message.clone(), false).expect("sent");
                waiting.push((answer, stream));
            }
            assert_eq!(client.put("k").await.code, 0);
            clients.push(client);
        }
        let body = r#"{"key":"aw=="}"#;
        for _ in 0..2 {
            let mut socket = StdTcpStream::connect(server.address).expect("connect");
            let head = "POST /v3/kv/put HTTP/1.1\r\nhost: x\r\nconnection: close";
            write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("write");
            let mut answer = String::new();
            socket.read_to_string(&mut answer).expect("read");
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        }
    });
}

/// A client sends its streams in turns, so that all of its large requests are on their way at the same time.
#[test]
fn more_large_requests_than_there_is_room_for_are_all_served() {
    const REQUESTS: usize = 200;
    with_server(async |server| {
        let client = server.connect().await;
        let value = Bytes::from(vec![7; 1_400_000]);
        assert!(REQUESTS * value.len() > Use::Requests.bytes_of_threads(2));
        let put = frame(&pb::PutRequest { value, ..put_request("k") });
        let answers = join_all((0..REQUESTS).map(|_| client.raw("/etcdserverpb.KV/Put", &[], put.clone()))).await;
        assert!(answers.iter().all(|answer| answer.as_ref().is_ok_and(|answer| answer.code == 0)), "{answers:?}");
    });
}

/// Between regions, the wait for a window would be a round trip more for each of them.
#[test]
fn further_large_requests_need_not_wait_for_a_window() {
    with_server(async |server| {
        let client = server.connect().await;
        let put = frame(&pb::PutRequest { value: vec![7; 1_000_000].into(), ..put_request("k") });
        let begin = async || {
            let mut send = client.send.clone().ready().await.expect("ready");
            send.send_request(Client::head("/etcdserverpb.KV/Put", &[]), false).expect("sent")
        };
        let (response, mut stream) = begin().await;
        stream.send_data(put.slice(..1000), false).expect("sent");
        stream.reserve_capacity(put.len());
        eventually("it has its memory", || stream.capacity() > STREAM_WINDOW_BYTES as usize).await;
        // The round trip.
        tokio::time::sleep(Duration::from_millis(50)).await;
        stream.send_data(put.slice(1000..), true).expect("sent");
        assert_eq!(answer(response.await.expect("headers")).await.expect("answer").code, 0);

        let (response, mut stream) = begin().await;
        stream.reserve_capacity(put.len());
        eventually("the window is open at once", || stream.capacity() > STREAM_WINDOW_BYTES as usize).await;
        stream.send_data(put, true).expect("sent");
        assert_eq!(answer(response.await.expect("headers")).await.expect("answer").code, 0);
    });
}

/// Their clients may be dead.
#[test]
fn large_requests_that_stop_keep_no_small_ones_out() {
    with_server(async |server| {
        let client = server.connect().await;
        let mut half = BytesMut::new();
        half.put_u8(0);
        half.put_u32(2_000_000);
        half.resize(1 << 20, 7);
        let half = half.freeze();
        let mut stopped = Vec::new();
        for _ in 0..100 {
            let mut send = client.send.clone().ready().await.expect("ready");
            let (answer, mut stream) =
                send.send_request(Client::head("/etcdserverpb.KV/Put", &[]), false).expect("sent");
            stream.send_data(half.clone(), false).expect("sent");
            stopped.push((answer, stream));
        }
        assert_eq!(client.put("k").await.code, 0);
    });
}

/// grpc-js ends a body with an empty frame, and sends that frame only while the window is open.
#[test]
fn a_window_is_left_for_the_end_of_a_large_body() {
    with_server(async |server| {
        let client = server.connect().await;
        let window = STREAM_WINDOW_BYTES as usize;
        for body_bytes in [window - 1, window, window + 1, 1_000_000] {
            // The prefix, the key, and the tag and length of the value take 12 bytes.
            let put = frame(&pb::PutRequest { value: vec![7; body_bytes - 12].into(), ..put_request("k") });
            assert_eq!(put.len(), body_bytes);
            let mut send = client.send.clone().ready().await.expect("ready");
            let (response, mut stream) =
                send.send_request(Client::head("/etcdserverpb.KV/Put", &[]), false).expect("sent");
            stream.send_data(put, false).expect("sent");
            stream.reserve_capacity(1);
            eventually(&format!("the window is open after {body_bytes} bytes"), || stream.capacity() > 0).await;
            stream.send_data(Bytes::new(), true).expect("sent");
            assert_eq!(answer(response.await.expect("headers")).await.expect("answer").code, 0);
        }
    });
}
