//! A minimal HTTP client with which `daymark health` and `daymark status` read a member's `/health` and `/metrics`
//! pages. Unlike gRPC calls, these pages need no login, so they can be read even if the cluster has no quorum.

use std::io;

use bytes::Bytes;
use daymark_api::daymark::v1::MemberStatus;
use daymark_client::dial::{Dialer, Stream};
use daymark_core::metrics::admission::{OPERATOR_MARK, STATUS_MARK};
use daymark_core::status;
use daymark_diagnostics::health::from_metrics;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;

/// The largest page that is read. Even with `--metrics=extensive`, the metrics of a member are below 1 MiB.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// Sends a GET request for `path` over `stream`, an open connection to the address of `dialer`, and returns the status
/// and the body. The caller has to apply a timeout. `agent` is the value of the `User-Agent` header. A member that is
/// still starting recognizes `daymark status` by this header. The header is sent only without TLS. With TLS,
/// `daymark status` identifies itself in the handshake, by an ALPN protocol name.
pub async fn get(dialer: &Dialer, stream: Stream, path: &str, agent: &str) -> io::Result<(StatusCode, String)> {
    // With TLS, the handshake has negotiated HTTP/2. Without TLS, etcd treats all HTTP/2 as gRPC, so use HTTP/1.
    let response = exchange(dialer, stream, dialer.scheme() == "https", path, agent).await.map_err(io::Error::other)?;
    Ok((response.status(), String::from_utf8_lossy(response.body()).into_owned()))
}

/// Reads what a member tells without a login. The result is empty if that fails, as on a port that serves only gRPC.
pub(super) async fn facts(dialer: &Dialer, stream: Stream, is_http2: bool) -> MemberStatus {
    let Ok(response) = exchange(dialer, stream, is_http2, status::PAGE, STATUS_MARK).await else {
        return MemberStatus::default();
    };
    match response.headers().get(header::CONTENT_TYPE).is_some_and(|it| it == status::CONTENT_TYPE) {
        true => MemberStatus::decode(response.into_body()).unwrap_or_default(),
        false => from_metrics::status(&String::from_utf8_lossy(response.body())),
    }
}

async fn exchange(
    dialer: &Dialer,
    stream: Stream,
    is_http2: bool,
    path: &str,
    agent: &str,
) -> Result<Response<Bytes>, Box<dyn std::error::Error + Send + Sync>> {
    let stream = TokioIo::new(stream);
    let response = if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        if agent == STATUS_MARK {
            builder.max_header_list_size(OPERATOR_MARK);
        }
        let (mut sender, connection) = builder.handshake(stream).await?;
        tokio::spawn(connection);
        let request = Request::get(format!("https://{}{path}", dialer.authority()));
        sender.send_request(request.body(Empty::<Bytes>::new())?).await?
    } else {
        let (mut sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        let request = Request::get(path).header(header::HOST, dialer.authority()).header(header::USER_AGENT, agent);
        sender.send_request(request.body(Empty::<Bytes>::new())?).await?
    };
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, Limited::new(body, PAGE_BYTES_MAX).collect().await?.to_bytes()))
}
