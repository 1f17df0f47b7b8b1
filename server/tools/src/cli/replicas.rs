//! `daymark member ensure-replica` and `prune-replicas`: keep the cluster's list of replicas in step with a set of
//! numbered machines or pods, as the Helm chart has it. Both can be repeated, and neither touches a voter or a learner.
//! A replica has no votes to forget, so one that has lost its data is simply added anew.

use anyhow::{Context, ensure};
use clap::Args;
use daymark_api::etcdserverpb as pb;
use daymark_client::cluster::Cluster;
use daymark_core::messages::member_name;
use daymark_core::text;
use daymark_core::values::parse_url;
use daymark_storage::wal::Identity;
use serde_json::json;

use super::connection::{Connection, Contact};
use super::member_changes::{StartingMember, settled};
use super::output::Form;

#[derive(Args)]
pub struct EnsureReplicaArgs {
    #[command(flatten)]
    pub member: StartingMember,
}

impl EnsureReplicaArgs {
    /// Fails if the cluster does not have `owner`, whose data the directory holds. Passes if no quorum answers, so that
    /// a replica can start while the voters cannot be reached.
    pub async fn keep(&self, owner: Identity, connection: &Connection, form: Form) -> anyhow::Result<()> {
        let Identity { cluster_id, member_id: id } = owner;
        if let Ok(Contact { cluster_id: Some(theirs), members, endpoint, .. }) = connection.members(true).await {
            let wal_dir = self.member.wal_dir.iter().map(|dir| format!(" and {}", dir.display())).collect::<String>();
            // Nothing is deleted here: after a mistake with the voters, this may be the last copy of the data.
            ensure!(
                theirs == cluster_id && members.iter().any(|member| member.id == id),
                "the data directory belongs to member {id:x}, which the cluster at {endpoint} does not have: it was \
                 removed, or the cluster was restored or founded anew; if its data is not needed, empty {}{wal_dir} and \
                 repeat this command",
                self.member.data_dir.display()
            );
        }
        let text = format!("The data directory belongs to member {id:x}.\n");
        form.print(&text, &json!({ "id": format!("{id:x}"), "added": false }))
    }

    /// Leaves the cluster with a replica that has these peer URLs and has never started.
    pub async fn run(
        &self,
        cluster: &Cluster,
        members: &[pb::Member],
        replicas: &[u64],
        form: Form,
    ) -> anyhow::Result<()> {
        let mut text = String::new();
        if let Some(old) = self.member.among(members) {
            let (id, old_name) = (old.id, text::name(member_name(old)));
            ensure!(
                replicas.contains(&id),
                "{old_name} ({id:x}) has this peer URL and is no replica: if its data is lost, run \
                 `daymark member remove {id:x}`"
            );
            if old.client_ur_ls.is_empty() {
                let text = format!("Replica {id:x} was added before, and has not started yet.\n");
                return form.print(&text, &json!({ "id": format!("{id:x}"), "added": false }));
            }
            settled(async || cluster.member_remove(id).await).await?;
            text = format!("Removed {old_name} ({id:x}), whose data is gone.\n");
        }
        let added = settled(async || cluster.replica_add(&self.member.peer_urls).await).await?;
        let id = added.member.context("the answer names no member")?.id;
        form.print(&format!("{text}Added replica {id:x}.\n"), &json!({ "id": format!("{id:x}"), "added": true }))
    }
}

#[derive(Args)]
pub struct PruneArgs {
    /// The host in the peer URLs of the replicas, with {} for their number, as in 'read-{}.example.org'. Replicas at
    /// other hosts stay.
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    hosts: (String, String),
    /// How many stay: those with the numbers 0 to N - 1.
    #[arg(long, value_name = "N")]
    keep: u32,
}

fn pattern(text: &str) -> Result<(String, String), String> {
    let (before, after) = text.split_once("{}").ok_or("it needs {} in the place of the number")?;
    Ok((before.to_owned(), after.to_owned()))
}

impl PruneArgs {
    /// Removes the replicas that are not kept. It goes by their hosts, because one that has never started has no name.
    pub async fn run(
        &self,
        cluster: &Cluster,
        members: &[pb::Member],
        replicas: &[u64],
        form: Form,
    ) -> anyhow::Result<()> {
        let is_surplus = |member: &&pb::Member| {
            replicas.contains(&member.id) && member.peer_ur_ls.iter().any(|url| self.number(url) >= Some(self.keep))
        };
        let (mut text, mut removed) = (String::new(), Vec::new());
        for member in members.iter().filter(is_surplus) {
            settled(async || cluster.member_remove(member.id).await).await?;
            text.push_str(&format!("Removed {} ({:x}).\n", text::name(member_name(member)), member.id));
            removed.push(format!("{:x}", member.id));
        }
        form.print(
            if removed.is_empty() { "No replica is left over.\n" } else { &text },
            &json!({ "removed": removed }),
        )
    }

    /// The number in the host of a peer URL, if the host fits the pattern.
    fn number(&self, url: &str) -> Option<u32> {
        let url = parse_url(url).ok()?;
        let (host, _) = url.host_and_port()?;
        host.strip_prefix(&self.hosts.0)?.strip_suffix(&self.hosts.1)?.parse().ok()
    }
}
