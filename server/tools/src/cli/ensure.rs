//! `daymark member ensure`: prepares the start of a voter, whatever has happened to its volume. The Helm chart runs it
//! before each start of a pod. [`EnsureArgs`] has the cases, and `founding.rs` decides whether a cluster is new.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;
use daymark_core::error::Error;
use daymark_core::messages::member_name;
use daymark_core::text;
use daymark_core::values::{Founders, parse_founders};
use daymark_member::bootstrap::identity::refuse_unusable;
use daymark_member::bootstrap::recovery_request::RecoveryRequests;
use daymark_member::member::{WAL_SEGMENT_BYTES, stored_voters};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::snapshot;
use daymark_storage::wal::{Identity, Wal, WalOptions};
use futures_util::future::join_all;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::connection::{Connection, ConnectionArgs, Contact};
use super::founding::{Founding, LOST_MAJORITY, Obstacle};
use super::health;
use super::member_changes::{StartingMember, settled};
use crate::client_flags::{duration, server_error};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The chart uses this instead of the flag, because a change of its pods' arguments would restart them all.
const RECOVER_VARIABLE: &str = "DAYMARK_RECOVER";

/// A voter without its log has forgotten its votes and the entries that it has acknowledged. So it must come back with
/// a new id, and it must not found the cluster again.
///
/// | the volume | the cluster | step |
/// |---|---|---|
/// | has a log | is not asked | none, unless `--recover` names this member |
/// | is empty | lists this member as started | remove it, if all other voters are healthy |
/// | is empty | does not list this member | add it, if all other voters are healthy |
/// | is empty | lists this member as never started | create an empty log with that id |
/// | is empty | has no quorum | wait |
/// | is empty | does not answer | none if no initial member has data, so that the member founds it; else wait |
///
/// Each step leads to the next row, and the command remembers nothing. So it may be killed and repeated at any point.
/// The cluster gives an added voter its vote once the voter has caught up. A member takes its id from its log, so it
/// joins even if its own `--initial-cluster-state` is `new`.
#[derive(Args)]
pub struct EnsureArgs {
    #[command(flatten)]
    member: StartingMember,
    /// The member's --initial-cluster.
    #[arg(long, value_name = "NAME=URL,...", value_parser = parse_founders)]
    initial_cluster: Founders,
    /// The member's --initial-cluster-state. With new, the member may found the cluster, once all other initial members
    /// have shown that they have no data. That needs --listen-metrics.
    #[arg(long, value_enum, default_value = "existing")]
    initial_cluster_state: ClusterState,
    /// The address of the member's --listen-metrics-urls, as in 0.0.0.0:2381. There this command shows the others that
    /// the member has no data, and it asks them at the same port.
    #[arg(long, value_name = "ADDRESS", required_if_eq("initial_cluster_state", "new"))]
    listen_metrics: Option<SocketAddr>,
    /// How long to wait for the other members. Default: try once.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// After the loss of a majority: let the member NAME continue alone, if all other initial members show that they
    /// have no data. ID is any number, and each acts only once. Needs --listen-metrics. Default: DAYMARK_RECOVER.
    #[arg(long, value_name = "NAME/ID", value_parser = parse_recovery)]
    recover: Option<Recovery>,
}

#[derive(Clone)]
struct Recovery {
    name: String,
    id: u64,
}

fn parse_recovery(text: &str) -> Result<Recovery, String> {
    let parsed =
        text.rsplit_once('/').and_then(|(name, id)| Some(Recovery { name: name.into(), id: id.parse().ok()? }));
    parsed.ok_or_else(|| "it needs a member's name, a slash and a number".to_owned())
}

#[derive(ValueEnum, Copy, Clone, PartialEq)]
enum ClusterState {
    New,
    Existing,
}

/// How the member will start.
enum Start {
    Restart(Identity),
    Recover(Identity),
    Join(Identity),
    Found,
}

impl EnsureArgs {
    /// Succeeds once the member may start.
    pub fn run(&self, flags: &ConnectionArgs) -> anyhow::Result<ExitCode> {
        let report = |start| {
            let (start, identity, text) = match start {
                Start::Restart(identity) => ("restart", Some(identity), "The member has its data"),
                Start::Recover(identity) => {
                    ("recover", Some(identity), "No other voter has data, so the member will continue alone")
                }
                Start::Join(identity) => ("join", Some(identity), "The member will join the cluster"),
                Start::Found => ("found", None, "No initial member has data, so the member will found the cluster"),
            };
            let id = identity.map(|identity| format!("{:x}", identity.member_id));
            let known_as = id.iter().map(|id| format!("; its id is {id}")).collect::<String>();
            flags.write_out.print(&format!("{text}{known_as}.\n"), &json!({ "start": start, "id": id }))?;
            Ok(ExitCode::SUCCESS)
        };
        let owner = self.member.owner()?;
        let recovery_id = self.new_recovery_id()?;
        match (owner, recovery_id) {
            // Before the connection, so that a restart does not even depend on a name server.
            (Some(owner), None) => return report(Start::Restart(owner)),
            (Some(_), Some(_)) => {}
            (None, _) => self.check_empty()?,
        }
        ensure!(
            self.initial_urls().any(|url| self.member.peer_urls.contains(&url)),
            "--initial-cluster has no member with these --peer-urls"
        );
        flags.run(async |connection| {
            ensure!(connection.tenant().is_none(), "members belong to the whole cluster: leave out --tenant");
            // The first process of a container ignores the signals that it does not handle.
            let mut terminate = signal(SignalKind::terminate())?;
            let start = async {
                match owner.zip(recovery_id) {
                    Some((owner, id)) => self.recover(connection, owner, id).await,
                    None => self.wait_for_start(connection).await,
                }
            };
            tokio::select! {
                start = start => report(start?),
                _ = terminate.recv() => bail!("stopped by SIGTERM"),
            }
        })
    }

    /// The id of `--recover`, if it names this member and has not been handled.
    fn new_recovery_id(&self) -> anyhow::Result<Option<u64>> {
        let Recovery { name, id } = match (&self.recover, std::env::var(RECOVER_VARIABLE)) {
            (Some(recovery), _) => recovery.clone(),
            (None, Ok(text)) if !text.is_empty() => {
                parse_recovery(&text).map_err(anyhow::Error::msg).context(RECOVER_VARIABLE)?
            }
            (None, _) => return Ok(None),
        };
        let named = self.initial_cluster.iter().filter(|(other, _)| *other == name);
        let is_named = named.flat_map(|(_, urls)| urls).any(|url| self.member.peer_urls.contains(&url.to_string()));
        let is_new = is_named && !RecoveryRequests::new(&RealDisk::new(), &self.member.data_dir).is_handled(id)?;
        Ok(is_new.then_some(id))
    }

    /// Grants the request only once all other voters are known to be empty. None of them can then form a second
    /// cluster, neither as a part of the old quorum nor by a recovery of its own.
    async fn recover(&self, connection: &Connection, owner: Identity, id: u64) -> anyhow::Result<Start> {
        let port = self.listen_metrics.context("--recover needs --listen-metrics")?.port();
        let disk = RealDisk::new();
        let requests = RecoveryRequests::new(&disk, &self.member.data_dir);
        let mut unlisted = stored_voters::read(&self.member.data_dir, &self.member.wal_dir(), owner)?;
        unlisted.retain(|voter| {
            voter.id != owner.member_id && !self.initial_urls().any(|url| voter.peer_urls.contains(&url))
        });
        if !unlisted.is_empty() {
            let urls = unlisted.into_iter().flat_map(|voter| voter.peer_urls).collect::<Vec<_>>().join(", ");
            errln!(
                "Recovery {id} is declined, because --initial-cluster (replicas in the Helm chart) omits voters that may \
                 have data: {}. Another attempt needs all voters and a new id.",
                text::line(&urls)
            );
            requests.handle(id, false)?;
            return Ok(Start::Restart(owner));
        }
        let others = Founding::new(port, &self.initial_cluster, &self.member.peer_urls);
        let decide = async || match others.obstacle(connection, &[]).await {
            None => Ok(Start::Recover(owner)),
            Some(Obstacle::HasData(name)) => {
                errln!("Recovery {id} is declined, because {name} has data, too. Another attempt needs a new id.");
                Ok(Start::Restart(owner))
            }
            Some(Obstacle::Unproven(members)) => {
                bail!("all other voters must show that they have no data, but {members}")
            }
        };
        let start = self.retry("The recovery waits", decide).await?;
        requests.handle(id, matches!(start, Start::Recover(_)))?;
        Ok(start)
    }

    /// Fails if the directory has data without a log. The member would refuse to start, so the cluster stays as it is.
    fn check_empty(&self) -> anyhow::Result<()> {
        let (disk, data_dir) = (RealDisk::new(), &self.member.data_dir);
        if let Err(error) = refuse_unusable(&disk, data_dir) {
            bail!("{}; {}", error.cause, error.remedy);
        }
        let member_dir = data_dir.join("member");
        ensure!(
            !snapshot::exists(&disk, &member_dir)? && Wal::identity_on_disk(&disk, &member_dir.join("wal"))?.is_none(),
            "{} has data, but there is no log in {}: correct --wal-dir; only if the log is lost and other members \
             have the data, empty this data directory",
            data_dir.display(),
            self.member.wal_dir().display()
        );
        Ok(())
    }

    fn initial_urls(&self) -> impl Iterator<Item = String> {
        self.initial_cluster.iter().flat_map(|(_, urls)| urls).map(ToString::to_string)
    }

    /// Decides how a member without data starts.
    async fn wait_for_start(&self, connection: &Connection) -> anyhow::Result<Start> {
        let founding = match self.listen_metrics {
            Some(address) => Some(Founding::listen(address, &self.initial_cluster, &self.member.peer_urls).await?),
            None => None,
        };
        let founding = founding.filter(|_| self.initial_cluster_state == ClusterState::New);
        self.retry("The member has no data, and waits", async || self.attempt(connection, founding.as_ref()).await)
            .await
    }

    /// Repeats `attempt` for the time of `--wait`, and prints each new reason after `heading`.
    async fn retry(&self, heading: &str, attempt: impl AsyncFn() -> anyhow::Result<Start>) -> anyhow::Result<Start> {
        let (begun, mut printed) = (Instant::now(), String::new());
        loop {
            let error = match attempt().await {
                Ok(start) => return Ok(start),
                Err(error) => error,
            };
            if begun.elapsed() >= self.wait.unwrap_or_default() || error.downcast_ref().is_some_and(is_final) {
                return Err(error);
            }
            let reason = format!("{error:#}");
            if reason != printed {
                let mut lines = reason.lines();
                errln!("{heading}: {}", text::line(lines.next().unwrap_or_default()));
                for line in lines {
                    errln!("  {}", text::line(line));
                }
                printed = reason;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Takes all steps that are safe now. The error says why the next one is not.
    async fn attempt(&self, connection: &Connection, founding: Option<&Founding>) -> anyhow::Result<Start> {
        let ask = async |endpoint: &String| {
            connection.in_time(connection.client(endpoint)?.cluster().member_list(false)).await
        };
        let (mut listed, mut silent) = (None, Vec::new());
        for (endpoint, answer) in
            connection.endpoints().iter().zip(join_all(connection.endpoints().iter().map(ask)).await)
        {
            match answer {
                Ok(answer) => listed = Some(answer.members),
                Err(error) if is_final(&error) => return Err(error.into()),
                Err(error) => silent.push(format!("{endpoint}: {error}")),
            }
        }
        let Some(listed) = listed else {
            let silent = format!("No member serves clients:\n{}", silent.join("\n"));
            let Some(founding) = founding else {
                bail!("with the cluster state `existing`, this member founds no cluster.\n{LOST_MAJORITY}.\n{silent}");
            };
            match founding.obstacle(connection, connection.endpoints()).await {
                None => return Ok(Start::Found),
                Some(Obstacle::HasData(name)) => {
                    bail!(
                        "{name} has data, so the cluster exists and needs its quorum back.\n{LOST_MAJORITY}.\n{silent}"
                    )
                }
                Some(Obstacle::Unproven(members)) => {
                    bail!(
                        "a cluster is founded once all initial members have shown that they have no data, but {members}"
                    )
                }
            }
        };
        match connection.members(true).await {
            Ok(contact) => self.join(connection, contact).await.map(Start::Join),
            Err(error) if is_final(&error) => Err(error.into()),
            Err(error) => bail!(
                "the cluster has no quorum ({error}): {}.\n{LOST_MAJORITY}",
                self.unhealthy_voters(connection, &listed).await.join("; ")
            ),
        }
    }

    /// Makes this member one that the cluster of `contact` lists as never started, and gives it that identity.
    async fn join(&self, connection: &Connection, contact: Contact) -> anyhow::Result<Identity> {
        let Contact { client, members, cluster_id, endpoint, .. } = contact;
        let (cluster, cluster_id) = (client.cluster(), cluster_id.context("the answer names no cluster")?);
        // A host name may still lead to the address of an earlier pod, which another cluster's pod has now.
        ensure!(
            self.initial_urls().any(|url| members.iter().any(|member| member.peer_ur_ls.contains(&url))),
            "the cluster at {endpoint} has no member of --initial-cluster"
        );
        let old = self.member.among(&members);
        if let Some(added) = old.filter(|member| member.client_ur_ls.is_empty()) {
            return self.create_log(Identity { cluster_id, member_id: added.id });
        }
        let unhealthy = self.unhealthy_voters(connection, &members).await;
        ensure!(unhealthy.is_empty(), "it joins only while all other voters are healthy, but {}", unhealthy.join("; "));
        if let Some(old) = old {
            let name = text::name(member_name(old));
            let is_running = check_health(connection, old).await.is_ok();
            ensure!(!is_running, "{name} has these peer URLs and still serves: stop it, or correct --data-dir");
            settled(async || cluster.member_remove(old.id).await).await?;
            errln!("Removed {name} ({:x}), whose data is gone.", old.id);
        }
        let added = settled(async || cluster.member_add(&self.member.peer_urls, false).await).await?;
        self.create_log(Identity { cluster_id, member_id: added.member.context("the answer names no member")?.id })
    }

    /// Describes each voter other than this one that `daymark health` would fail.
    async fn unhealthy_voters(&self, connection: &Connection, members: &[pb::Member]) -> Vec<String> {
        let own_id = self.member.among(members).map(|member| member.id);
        let others = members.iter().filter(|member| !member.is_learner && Some(member.id) != own_id);
        describe_unhealthy(connection, others.collect()).await
    }

    /// Leaves the directories as a joining member does that is killed before its first entry.
    fn create_log(&self, identity: Identity) -> anyhow::Result<Identity> {
        let disk = Arc::new(RealDisk::new());
        disk.create_dir_all(&self.member.data_dir)?;
        let _lock = disk.lock(&self.member.data_dir)?;
        let defaults = WalOptions::new(self.member.wal_dir(), identity);
        Wal::open(disk, WalOptions { segment_bytes: WAL_SEGMENT_BYTES, salt: rand::random(), ..defaults })?;
        Ok(identity)
    }
}

/// Describes each of `members` that `daymark health` would fail.
pub async fn describe_unhealthy(connection: &Connection, members: Vec<&pb::Member>) -> Vec<String> {
    let checks = members.into_iter().map(async |member| {
        let error = check_health(connection, member).await.err()?;
        Some(format!("{} is unhealthy: {error:#}", text::name(member_name(member))))
    });
    join_all(checks).await.into_iter().flatten().collect()
}

pub async fn check_health(connection: &Connection, member: &pb::Member) -> anyhow::Result<()> {
    health::check_member(connection, member).await.map(drop)
}

/// Whether only other flags or credentials help. The command then ends, so that its next run gets them.
fn is_final(error: &ClientError) -> bool {
    matches!(error, ClientError::Config(_))
        || matches!(
            server_error(error),
            Some(Error::UserNameEmpty | Error::AuthenticationFailed | Error::PermissionDenied)
        )
}
