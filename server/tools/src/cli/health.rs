//! `daymark health`: checks whether members can serve requests, and reports that by its exit code. The command is meant
//! for scripts and the health checks of containers. It reads each member's `/health` page, which needs no password. If
//! a member's port has no such page, or with `--tenant`, the command asks for the alarms by gRPC instead.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{anyhow, bail, ensure};
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_core::error::Error;
use daymark_core::messages::member_name;
use daymark_core::text;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::connection::{Connection, ConnectionArgs};
use super::{http, output};
use crate::client_flags::server_error;

#[derive(Args)]
pub struct HealthArgs {
    /// Check all members of the cluster, not only --endpoints.
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl HealthArgs {
    /// Checks the members concurrently and prints the result for each. The exit code is 1 if any member is unhealthy.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        self.connection.run(async |connection| {
            let targets: Vec<(Option<String>, Option<String>)> = if self.cluster {
                let members = connection.members(false).await?.members;
                members.iter().map(|member| (Some(member_name(member)), member.client_ur_ls.first().cloned())).collect()
            } else {
                connection.endpoints().iter().map(|endpoint| (None, Some(endpoint.clone()))).collect()
            };
            let checks = targets.iter().map(async |(name, endpoint)| {
                let begun = Instant::now();
                let outcome = match endpoint {
                    Some(endpoint) => tokio::time::timeout(connection.timeout, check(connection, endpoint))
                        .await
                        .unwrap_or_else(|_| Err(ClientError::TimedOut(connection.timeout).into())),
                    None => Err(anyhow!("it has never started")),
                };
                let (error, took_ms) = (outcome.err().map(|error| format!("{error:#}")), begun.elapsed().as_millis());
                let label = text::name(match (name, endpoint) {
                    (Some(name), Some(endpoint)) => format!("{name} ({endpoint})"),
                    _ => name.clone().or(endpoint.clone()).unwrap_or_default(),
                });
                let line = match &error {
                    None => format!("{label} is healthy: it answered in {took_ms} ms\n"),
                    Some(error) => format!("{label} is unhealthy: {error}\n"),
                };
                let healthy = error.is_none();
                let json = json!({
                    "name": name, "endpoint": endpoint, "healthy": healthy, "took_ms": took_ms, "error": error,
                });
                (line, json)
            });
            let (text, members): (String, Vec<Value>) = join_all(checks).await.into_iter().unzip();
            let healthy = members.iter().all(|member| member["healthy"] == true);
            self.connection.write_out.print(&text, &json!({ "healthy": healthy, "members": members }))?;
            Ok(output::exit_code(healthy))
        })
    }
}

/// A member is healthy if it has a leader, has no alarm, and serves a linearizable read.
pub async fn check(connection: &Connection, endpoint: &str) -> anyhow::Result<()> {
    // The page knows nothing of a tenant.
    if let Some(name) = connection.tenant() {
        check_by_grpc(connection, endpoint).await?;
        // Only root of the cluster gets this far in a suspended tenant, and only root gets an answer here.
        let listed = connection.outside(endpoint)?.tenants().get(name).await.ok().flatten();
        ensure!(!listed.and_then(|it| it.tenant?.settings).is_some_and(|it| it.suspended), "the tenant is suspended");
        return Ok(());
    }
    let dialer = connection.dialer(endpoint)?;
    let page = http::get(&dialer, dialer.connect().await?, "/health", "daymark-health").await;
    let Some(page) = page.ok().and_then(|(_, body)| serde_json::from_str::<Value>(&body).ok()) else {
        return check_by_grpc(connection, endpoint).await;
    };
    match page["reason"].as_str().unwrap_or("it gives no reason") {
        _ if page["health"] == "true" => Ok(()),
        "RAFT NO LEADER" => bail!("it has no leader"),
        "ALARM NOSPACE" => bail!("it refuses writes: its disk is full, or the data has reached its quota"),
        "ALARM CORRUPT" => bail!("the alarm CORRUPT is active: the data of the members differs"),
        reason => bail!("{reason}"),
    }
}

/// Checks a tenant, or a member whose client port serves only gRPC and has no `/health` page. That is the case if the
/// member has `--listen-client-http-urls`.
async fn check_by_grpc(connection: &Connection, endpoint: &str) -> anyhow::Result<()> {
    let alarms = connection.client(endpoint)?.maintenance().alarm_list().await;
    match alarms.map(|answer| answer.alarms.first().map(pb::AlarmMember::alarm)) {
        Ok(None) => Ok(()),
        Ok(Some(alarm)) => bail!("the alarm {} is active", alarm.as_str_name()),
        Err(error) if connection.tenant().is_none() && server_error(&error) == Some(Error::UserNameEmpty) => {
            bail!("this port has no page /health: give --user, or an address of --listen-client-http-urls")
        }
        Err(error) => Err(error.into()),
    }
}
