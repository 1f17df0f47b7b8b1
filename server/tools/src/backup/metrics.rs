//! The HTTP server for `daymark backup run --listen-metrics`. It serves one Prometheus gauge, the time up to which the
//! cluster can be restored, so that an alert can fire when backups stop.

use std::net::SocketAddr;

use anyhow::Context;
use daymark_backup::Success;
use tokio::net::TcpListener;

use crate::{blocking::Background, page_server};

const NAME: &str = "daymark_backup_last_success_timestamp_seconds";

/// Listens on `address` and returns; a task on `runtime` then answers every request with the gauge.
pub fn serve(runtime: &Background, address: SocketAddr, success: Success) -> anyhow::Result<()> {
    let listener =
        runtime.wait(TcpListener::bind(address)).with_context(|| format!("could not listen on {address}"))?;
    runtime.spawn(page_server::serve(listener, move |_| {
        let help = "The time up to which the cluster can be restored; 0 if it cannot.";
        Some(format!("# HELP {NAME} {help}\n# TYPE {NAME} gauge\n{NAME} {}\n", success.unix_secs()))
    }));
    Ok(())
}
