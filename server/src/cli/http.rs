//! Reads a page of a member, such as `/health` or `/metrics`. These pages need neither a login nor a quorum.

use anyhow::anyhow;
use bytes::Bytes;
use daymark_client::dial::{Dialer, Stream};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};

/// The metrics of a member with `--metrics=extensive` have less than 1 MiB.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// Gets a page over a connection to the address of `dialer`. The caller limits the time.
pub async fn get(dialer: &Dialer, stream: Stream, path: &str, agent: &str) -> anyhow::Result<(StatusCode, String)> {
    let stream = TokioIo::new(stream);
    // With TLS the dialer has agreed on HTTP/2. Without it, etcd takes all of HTTP/2 for gRPC.
    let response = if dialer.scheme() == "https" {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let request = Request::get(format!("https://{}{path}", dialer.authority()));
        sender.send_request(request.body(Empty::<Bytes>::new())?).await?
    } else {
        let (mut sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        let request = Request::get(path).header(header::HOST, dialer.authority()).header(header::USER_AGENT, agent);
        sender.send_request(request.body(Empty::<Bytes>::new())?).await?
    };
    let status = response.status();
    let body = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?;
    Ok((status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
}
