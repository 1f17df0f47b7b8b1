//! Plain HTTP over HTTP/2, which needs an encrypted connection.

use std::future::poll_fn;

use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};

use super::tls::{Authority, Connect, Files, run, serve};
use super::*;

/// Runs a test with a client that is connected.
fn with_client<F: Future<Output = ()>>(test: impl FnOnce(Client) -> F) {
    let (authority, files) = (Authority::new("ca"), Files::new());
    let server = serve(&files.options(&authority.issue("server", |_| {})));
    run(server, |server| async move {
        let stream = Connect::new(&authority).to(&server).await.expect("handshake");
        test(Client::over(stream).await).await;
    });
}

impl Client {
    async fn ask(&self, request: ::http::request::Builder, ends: bool) -> (ResponseFuture, SendStream<Bytes>) {
        let mut send = self.send.clone().ready().await.expect("ready");
        send.send_request(request.body(()).expect("a request"), ends).expect("sent")
    }
}

async fn body_bytes(response: ::http::Response<RecvStream>) -> usize {
    let (mut body, mut bytes) = (response.into_body(), 0);
    while let Some(data) = body.data().await {
        bytes += data.expect("data").len();
    }
    bytes
}

#[test]
fn who_asks_for_the_head_gets_no_body() {
    with_client(async |client| {
        // As in etcd, the version is for those who GET it.
        for (path, status) in [("metrics", 200), ("version", 405)] {
            let (response, _) = client.ask(::http::Request::head(format!("https://localhost/{path}")), true).await;
            let response = response.await.expect("a head");
            assert_eq!(response.status().as_u16(), status);
            assert_ne!(response.headers()["content-length"], "0");
            assert!(response.headers().contains_key("date"));
            assert_eq!(body_bytes(response).await, 0, "{path}");
        }
    });
}

/// Some clients read the response only after they have sent the whole request, and take a reset for a failure.
#[test]
fn a_refused_request_can_be_sent_to_its_end() {
    with_client(async |client| {
        for (path, status) in [("v3/nothing", 404), ("v3/kv/put", 400), ("version", 405), ("v3//x", 307)] {
            let (response, mut send) =
                client.ask(::http::Request::post(format!("https://localhost/{path}")), false).await;
            // More than all windows. No JSON.
            let mut left = 8 << 20;
            while left > 0 {
                send.reserve_capacity(left);
                let room = poll_fn(|cx| send.poll_capacity(cx)).await.expect("it is open").expect("it is not reset");
                send.send_data(vec![b'x'; room].into(), room == left).expect("it is not reset");
                left -= room;
            }
            let response = response.await.expect("an answer");
            assert_eq!(response.status().as_u16(), status, "{path}");
            body_bytes(response).await;
        }
    });
}

#[test]
fn a_client_may_wait_until_its_body_is_wanted() {
    with_client(async |client| {
        for (path, statuses) in [("kv/put", &[100, 200][..]), ("nothing", &[404])] {
            let request =
                ::http::Request::post(format!("https://localhost/v3/{path}")).header("expect", "100-continue");
            let (mut response, mut send) = client.ask(request, false).await;
            let mut seen = Vec::new();
            if statuses.len() > 1 {
                let interim = poll_fn(|cx| response.poll_informational(cx)).await.expect("one").expect("a head");
                seen.push(interim.status().as_u16());
                send.send_data(r#"{"key":"YQ=="}"#.into(), true).expect("sent");
            }
            seen.push(response.await.expect("an answer").status().as_u16());
            assert_eq!(seen, statuses, "{path}");
        }
    });
}
