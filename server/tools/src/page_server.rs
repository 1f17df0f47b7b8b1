//! The HTTP server with which a command that keeps running shows its metrics.

use std::convert::Infallible;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// The longest time for which a connection stays open.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Answers each request with the Prometheus text that `page` returns for its path, or with 503 if there is none.
pub async fn serve(listener: TcpListener, page: impl Fn(&str) -> Option<String> + Clone + Send + 'static) {
    let answer = move |request: Request<Incoming>| {
        let mut response = Response::new(String::new());
        match page(request.uri().path()) {
            Some(text) => *response.body_mut() = text,
            None => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
        }
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
        std::future::ready(Ok::<_, Infallible>(response))
    };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
            continue;
        };
        let service = service_fn(answer.clone());
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        tokio::spawn(tokio::time::timeout(CONNECTION_TIMEOUT, connection));
    }
}
