//! `daymark health`: checks whether members can serve requests, and reports that by its exit code. The command is meant
//! for scripts and the health checks of containers. It reads each member's `/health` page, which needs no password. If
//! a member's port has no such page, or with `--tenant`, the command asks for the alarms by gRPC instead.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::anyhow;
use clap::Args;
use daymark_admin::cluster::health;
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_core::error::Error;
use daymark_core::messages::member_name;
use daymark_core::text;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::connection::{Connection, ConnectionArgs, failed_call};
use super::output;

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
            let targets: Vec<(Option<pb::Member>, Option<String>)> = if self.cluster {
                let members = connection.members(false).await?.members;
                members.iter().map(|member| (Some(member.clone()), member.client_ur_ls.first().cloned())).collect()
            } else {
                connection.endpoints().iter().map(|endpoint| (None, Some(endpoint.clone()))).collect()
            };
            let checks = targets.into_iter().map(async |(member, mut endpoint)| {
                let begun = Instant::now();
                let name = member.as_ref().map(member_name);
                let outcome = match &member {
                    Some(member) => check_member(connection, member).await.map(|found| endpoint = Some(found)),
                    None => tokio::time::timeout(
                        connection.timeout,
                        check(connection, endpoint.as_deref().unwrap_or_default()),
                    )
                    .await
                    .unwrap_or_else(|_| Err(ClientError::TimedOut(connection.timeout).into())),
                };
                let (error, took_ms) = (outcome.err().map(|error| format!("{error:#}")), begun.elapsed().as_millis());
                let label = text::name(match (&name, &endpoint) {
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

/// Checks the member at `endpoint`, whichever that is.
pub async fn check(connection: &Connection, endpoint: &str) -> anyhow::Result<()> {
    health::check(connection, endpoint).await.map_err(|error| explain(connection, error))
}

/// Checks `member`, and returns the address at which it has answered.
pub async fn check_member(connection: &Connection, member: &pb::Member) -> anyhow::Result<String> {
    health::check_member(connection, member).await.map_err(|error| explain(connection, error))
}

fn explain(connection: &Connection, error: daymark_admin::Error) -> anyhow::Error {
    if connection.tenant().is_none() && error.server_error() == Some(Error::UserNameEmpty) {
        return anyhow!("this port has no page /health: give --user, or an address of --listen-client-http-urls");
    }
    failed_call(error)
}
