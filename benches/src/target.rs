//! The servers that a benchmark runs against. This file turns `--endpoints` and the TLS flags into addresses to connect
//! to, and fetches each server's status for the report.

use anyhow::{Context, Result, anyhow};
use daymark_client::{Client, Config, dial::Dialer};
use serde::Serialize;

use crate::{cli::CommonArgs, grpc::Address};

/// Returns the address of each of `--endpoints`, in order. Fails for a bad endpoint, TLS setting or tenant.
pub fn addresses(args: &CommonArgs) -> Result<Vec<Address>> {
    if args.tenant.is_some() {
        // A server without tenants would take the load itself. The client library notices that.
        let asked = std::thread::scope(|scope| scope.spawn(|| status(args)).join());
        asked.map_err(|_| anyhow!("a thread has panicked"))??;
    }
    let (tls, tenant) = (args.tls(), args.tenant.as_deref().map(str::parse).transpose()?);
    let address = |endpoint| Ok(Address { dialer: Dialer::new(endpoint, tls.as_ref())?, tenant: tenant.clone() });
    args.endpoints.iter().map(String::as_str).map(address).collect()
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
        let client = Client::new(config)?;
        let maintenance =
            args.tenant.as_deref().map_or(Ok(client.clone()), |name| client.in_tenant(name))?.maintenance();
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
