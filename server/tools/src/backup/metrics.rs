//! The HTTP server for `daymark backup run --listen-metrics`. It serves one Prometheus gauge, the time up to which the
//! cluster can be restored, so that an alert can fire when backups stop.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use daymark_backup::Success;
use http::{Response, header::CONTENT_TYPE};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use crate::blocking::Background;

const NAME: &str = "daymark_backup_last_success_timestamp_seconds";

/// The longest time for which a connection stays open. It is also the pause after a failed `accept`.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Listens on `address` and returns; a task on `runtime` then answers every request with the gauge.
pub fn serve(runtime: &Background, address: SocketAddr, success: Success) -> anyhow::Result<()> {
    let listener =
        runtime.wait(TcpListener::bind(address)).with_context(|| format!("could not listen on {address}"))?;
    let answer = move |_| {
        let help = "The time up to which the cluster can be restored; 0 if it cannot.";
        let value = success.unix_secs();
        let mut answer = Response::new(format!("# HELP {NAME} {help}\n# TYPE {NAME} gauge\n{NAME} {value}\n"));
        answer.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("text/plain; version=0.0.4"));
        std::future::ready(Ok::<_, Infallible>(answer))
    };
    runtime.spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(CONNECTION_TIMEOUT).await;
                continue;
            };
            let service = service_fn(answer.clone());
            let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
            tokio::spawn(tokio::time::timeout(CONNECTION_TIMEOUT, connection));
        }
    });
    Ok(())
}
