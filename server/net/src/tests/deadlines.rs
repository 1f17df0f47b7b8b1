//! Deadlines of calls.

use super::*;

#[test]
fn a_deadline_ends_a_call_and_drops_its_work() {
    with_server(async |server| {
        let client = server.connect().await;
        // A call whose deadline passes before the server gets to it begins no work.
        while server.seen.calls.load(Ordering::SeqCst) == 0 {
            let start = Instant::now();
            let body = frame(&put_request("never"));
            let answer = client.raw("/etcdserverpb.KV/Put", &[("grpc-timeout", "50m")], body).await.expect("call");
            assert_eq!((answer.code, &*answer.text), (4, "context deadline exceeded"));
            assert!(start.elapsed() >= Duration::from_millis(50));
        }
        eventually("the call is dropped", || server.seen.ended.load(Ordering::SeqCst) == 1).await;
        let body = frame(&put_request("later"));
        let answer = client.raw("/etcdserverpb.KV/Put", &[("grpc-timeout", "120S")], body).await.expect("call");
        assert_eq!(answer.code, 0, "in time");
    });
}

#[test]
fn calls_end_at_their_deadlines_whoever_asked_first() {
    with_server(async |server| {
        let client = server.connect().await;
        let start = Instant::now();
        let put = async |key, timeout: &str| {
            let answer =
                client.raw("/etcdserverpb.KV/Put", &[("grpc-timeout", timeout)], frame(&put_request(key))).await;
            (answer.expect("call").code, start.elapsed())
        };
        // The one that waits longest asks first; one that is answered in time has a deadline, too.
        let ends = tokio::join!(
            put("never", "300m"),
            put("never", "60m"),
            put("k", "120S"),
            put("never", "150m"),
            put("never", "1n"),
        );
        for ((code, after), (expected, least)) in
            [ends.0, ends.1, ends.2, ends.3, ends.4].into_iter().zip([(4, 300), (4, 60), (0, 0), (4, 150), (4, 0)])
        {
            assert_eq!(code, expected, "after {after:?}");
            assert!(after >= Duration::from_millis(least), "{after:?} instead of {least} ms");
        }
    });
}

#[test]
fn each_call_has_its_own_deadline_and_its_own_head() {
    with_server(async |server| {
        let client = server.connect().await;
        async fn put(client: &Client, key: &'static str, headers: &[(&'static str, &str)]) -> Answer {
            client.raw("/etcdserverpb.KV/Put", headers, frame(&put_request(key))).await.expect("call")
        }
        for round in 0..3 {
            // The calls differ only in their timeouts.
            for left in 0..20 {
                let left = format!("{}u", 99_999_999 - 20 * round - left);
                assert_eq!(put(&client, "k", &[("grpc-timeout", &left)]).await.code, 0);
            }
            let answer = put(&client, "token", &[("token", "one"), ("grpc-timeout", "120S")]).await;
            assert_eq!(answer.text, "one false None");
            let answer = put(&client, "token", &[("token", "two"), ("grpc-timeout", "119S")]).await;
            assert_eq!(answer.text, "two false None", "heads are not confused");
            let start = Instant::now();
            assert_eq!(put(&client, "never", &[("grpc-timeout", "30m")]).await.code, 4);
            assert!(start.elapsed() >= Duration::from_millis(30), "not another call's");
            let answer = put(&client, "k", &[("grpc-timeout", "5")]).await;
            assert_eq!((answer.code, &*answer.text), (13, "malformed grpc-timeout"));
            assert_eq!(put(&client, "k", &[("grpc-timeout", "0m")]).await.code, 4);
            assert_eq!(
                put(&client, "later", &[("grpc-timeout", "120S")]).await.code,
                0,
                "none keeps a deadline that is over"
            );
            assert_eq!(put(&client, "later", &[]).await.code, 0);
        }
    });
}

#[test]
fn a_deadline_that_is_over_begins_nothing() {
    with_server(async |server| {
        let client = server.connect().await;
        for timeout in ["0m", "0n", "1n", "00000000H"] {
            for (method, body) in [("KV/Put", frame(&put_request("k"))), ("Watch/Watch", frame(&watch_create("one")))] {
                let path = format!("/etcdserverpb.{method}");
                let answer = client.raw(&path, &[("grpc-timeout", timeout)], body).await.expect("call");
                assert_eq!((answer.code, &*answer.text), (4, "context deadline exceeded"), "{timeout} {method}");
                assert!(answer.body.is_empty());
            }
        }
        assert_eq!(server.seen.calls.load(Ordering::SeqCst), 0);
        assert_eq!(server.seen.ended.load(Ordering::SeqCst), 0, "no watch has begun either");
    });
}

/// The member is behind with the connection, and its PINGs get no answer, so it takes a new call for an old one.
#[test]
fn an_estimated_wait_does_not_end_a_call_that_has_begun() {
    const BUSY_CALLS: u32 = 900;
    let server = Server::start();
    let mut socket = StdTcpStream::connect(server.address).expect("connect");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("timeout");
    let put = |number: u32, key, more_headers: &[u8]| {
        let (stream, headers) = (2 * number + 1, [&h2_put_headers()[..], more_headers].concat());
        [h2_frame(1, 4, stream, &headers), h2_frame(0, 1, stream, &frame(&put_request(key)))].concat()
    };
    let mut bytes = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &h2_frame(4, 0, 0, &[])].concat();
    bytes.extend((0..BUSY_CALLS).flat_map(|number| put(number, "busy", &[])));
    socket.write_all(&bytes).expect("written");
    await_headers(&mut socket, BUSY_CALLS + 1);

    let sent = Instant::now();
    socket.write_all(&put(BUSY_CALLS, "never", b"\0\x0cgrpc-timeout\x023S")).expect("written");
    await_headers(&mut socket, 2 * BUSY_CALLS + 1);
    let (took, has_begun) = (sent.elapsed(), server.seen.calls.load(Ordering::SeqCst) > BUSY_CALLS as usize);
    // On a machine that pauses, the estimate may use up the whole timeout. Then nothing was begun.
    assert!(took >= Duration::from_secs(3) || !has_begun, "it was ended after {took:?} of its 3 s");
    drop(socket);
    assert!(server.threads.stop());
}
