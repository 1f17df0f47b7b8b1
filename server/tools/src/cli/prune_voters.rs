//! `daymark member prune-voters`: removes the voters that scaling down is about to stop, so that the remaining ones keep
//! their quorum. The Helm chart runs it first, and changes nothing if it fails.

use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_core::messages::member_name;
use daymark_core::text;
use daymark_core::values::{Founders, Url, parse_founders};
use futures_util::future::join_all;
use serde_json::json;

use super::connection::{Connection, ConnectionArgs, Contact};
use super::ensure::{check_health, describe_unhealthy};
use super::member_changes::settled;

#[derive(Args)]
pub struct PruneVotersArgs {
    /// The members before scaling down, in the form of --initial-cluster. Members that are not listed stay.
    #[arg(long, value_name = "NAME=URL,...", value_parser = parse_founders)]
    from: Founders,
    /// Those of them that keep running, in the same form. --endpoints should name only these.
    #[arg(long, value_name = "NAME=URL,...", value_parser = parse_founders)]
    to: Founders,
}

impl PruneVotersArgs {
    /// Can be repeated after an interruption.
    pub fn run(&self, flags: &ConnectionArgs) -> anyhow::Result<ExitCode> {
        let report = |removed: Vec<String>| {
            let text = format!("Members removed: {}.\n", removed.len());
            flags.write_out.print(&text, &json!({ "removed": removed }))?;
            Ok(ExitCode::SUCCESS)
        };
        let leaving = self.from.iter().filter(|(name, _)| self.to.iter().all(|(kept, _)| kept != name));
        let leaving: Vec<_> = leaving.flat_map(|(_, urls)| urls).map(Url::to_string).collect();
        // Without asking the cluster, so that a rollback which stops no member also works without a quorum.
        if leaving.is_empty() {
            return report(Vec::new());
        }
        flags.run(async |connection| report(self.remove(connection, &leaving).await?))
    }

    /// Removes the members with these peer URLs, and returns their ids.
    async fn remove(&self, connection: &Connection, peer_urls: &[String]) -> anyhow::Result<Vec<String>> {
        ensure!(connection.tenant().is_none(), "members belong to the whole cluster: leave out --tenant");
        let Contact { client, members, endpoint, .. } = connection.members(true).await?;
        let is_at = |member: &pb::Member, urls: &[String]| member.peer_ur_ls.iter().any(|url| urls.contains(url));
        let (leaving, mut staying): (Vec<_>, Vec<_>) = members.iter().partition(|member| is_at(member, peer_urls));
        staying.retain(|member| !member.is_learner);
        let kept_urls: Vec<_> = self.to.iter().flat_map(|(_, urls)| urls).map(Url::to_string).collect();
        ensure!(
            staying.iter().any(|member| is_at(member, &kept_urls)),
            "the cluster at {endpoint} has no voter that --to names"
        );
        if leaving.is_empty() {
            return Ok(Vec::new());
        }
        let unhealthy = describe_unhealthy(connection, staying).await;
        ensure!(unhealthy.is_empty(), "all remaining voters must be healthy, but {}", unhealthy.join("; "));

        // Those that are down go first. Removing a healthy one before them could leave no healthy majority.
        let checks = leaving.into_iter().map(async |member| (check_health(connection, member).await.is_ok(), member));
        let mut leaving = join_all(checks).await;
        leaving.sort_by_key(|(is_healthy, _)| *is_healthy);
        let cluster = client.cluster();
        let mut removed = Vec::new();
        for (_, member) in leaving {
            settled(async || cluster.member_remove(member.id).await).await?;
            errln!("Removed {} ({:x}).", text::name(member_name(member)), member.id);
            removed.push(format!("{:x}", member.id));
        }
        Ok(removed)
    }
}
