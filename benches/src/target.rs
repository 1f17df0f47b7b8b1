//! The servers that a benchmark runs against. This file turns `--endpoints` and the TLS flags into addresses to connect
//! to, and fetches each server's status for the report.

use anyhow::{Context, Result};
use daymark_client::{Client, Config, dial::Dialer};
use serde::Serialize;

use crate::cli::CommonArgs;

/// Returns a dialer for each of `--endpoints`, in order. Fails if an endpoint or a TLS setting is invalid.
pub fn addresses(args: &CommonArgs) -> Result<Vec<Dialer>> {
    let tls = args.tls();
    args.endpoints.iter().map(|endpoint| Ok(Dialer::new(endpoint, tls.as_ref())?)).collect()
}

/// The status of one server after a run, from etcd's `Status` call.
#[derive(Clone, Debug, Serialize)]
pub struct Member {
    pub endpoint: String,
    pub version: String,
    pub revision: i64,
    pub db_size_bytes: i64,
    pub db_size_in_use_bytes: i64,
}

/// Asks every server for its status, and fails if one does not answer. It blocks, so it must not be called inside a
/// tokio runtime.
pub fn status(args: &CommonArgs) -> Result<Vec<Member>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let config = Config { tls: args.tls(), ..Config::new(&args.endpoints) };
        let maintenance = Client::new(config)?.maintenance();
        let mut members = Vec::new();
        for endpoint in &args.endpoints {
            let status = maintenance.status(endpoint).await;
            let status = status.with_context(|| format!("{endpoint} does not answer a status request"))?;
            members.push(Member {
                endpoint: endpoint.clone(),
                version: status.version,
                revision: status.header.map_or(0, |header| header.revision),
                db_size_bytes: status.db_size,
                db_size_in_use_bytes: status.db_size_in_use,
            });
        }
        Ok(members)
    })
}
