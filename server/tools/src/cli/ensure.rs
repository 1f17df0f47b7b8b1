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
use daymark_member::member::WAL_SEGMENT_BYTES;
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::snapshot;
use daymark_storage::wal::{Identity, Wal, WalOptions};
use futures_util::future::join_all;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::connection::{Connection, ConnectionArgs, Contact};
use super::founding::{Founding, LOST_MAJORITY};
use super::health;
use super::member_changes::{StartingMember, settled};
use crate::client_flags::{duration, server_error};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A voter without its log has forgotten its votes and the entries that it has acknowledged. So it must come back with
/// a new id, and it must not found the cluster again.
///
/// | the volume | the cluster | step |
/// |---|---|---|
/// | has a log | is not asked | none |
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
}

#[derive(ValueEnum, Copy, Clone, PartialEq)]
enum ClusterState {
    New,
    Existing,
}

/// How the member will start.
enum Start {
    Restart(Identity),
    Join(Identity),
    Found,
}

impl EnsureArgs {
    /// Succeeds once the member may start.
    pub fn run(&self, flags: &ConnectionArgs) -> anyhow::Result<ExitCode> {
        let report = |start| {
            let (start, identity, text) = match start {
                Start::Restart(identity) => ("restart", Some(identity), "The member has its data"),
                Start::Join(identity) => ("join", Some(identity), "The member will join the cluster"),
                Start::Found => ("found", None, "No initial member has data, so the member will found the cluster"),
            };
            let id = identity.map(|identity| format!("{:x}", identity.member_id));
            let known_as = id.iter().map(|id| format!("; its id is {id}")).collect::<String>();
            flags.write_out.print(&format!("{text}{known_as}.\n"), &json!({ "start": start, "id": id }))?;
            Ok(ExitCode::SUCCESS)
        };
        // Before the connection, so that a restart does not even depend on a name server.
        if let Some(owner) = self.member.owner()? {
            return report(Start::Restart(owner));
        }
        self.check_empty()?;
        ensure!(
            self.initial_urls().any(|url| self.member.peer_urls.contains(&url)),
            "--initial-cluster has no member with these --peer-urls"
        );
        flags.run(async |connection| {
            ensure!(connection.tenant().is_none(), "members belong to the whole cluster: leave out --tenant");
            // The first process of a container ignores the signals that it does not handle.
            let mut terminate = signal(SignalKind::terminate())?;
            tokio::select! {
                start = self.wait_for_start(connection) => report(start?),
                _ = terminate.recv() => bail!("stopped by SIGTERM"),
            }
        })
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
            "{} has data, but there is no log in {}: correct --wal-dir; if the log is lost, empty the data directory",
            data_dir.display(),
            self.member.wal_dir().display()
        );
        Ok(())
    }

    fn initial_urls(&self) -> impl Iterator<Item = String> {
        self.initial_cluster.iter().flat_map(|(_, urls)| urls).map(ToString::to_string)
    }

    /// Repeats [`Self::attempt`] for the time of `--wait`, and prints each new reason.
    async fn wait_for_start(&self, connection: &Connection) -> anyhow::Result<Start> {
        let founding = match self.listen_metrics {
            Some(address) => Some(Founding::listen(address, &self.initial_cluster, &self.member.peer_urls).await?),
            None => None,
        };
        let founding = founding.filter(|_| self.initial_cluster_state == ClusterState::New);
        let (begun, mut printed) = (Instant::now(), String::new());
        loop {
            let error = match self.attempt(connection, founding.as_ref()).await {
                Ok(start) => return Ok(start),
                Err(error) => error,
            };
            if begun.elapsed() >= self.wait.unwrap_or_default() || error.downcast_ref().is_some_and(is_final) {
                return Err(error);
            }
            let reason = format!("{error:#}");
            if reason != printed {
                errln!("The member has no data, and waits: {}", text::line(&reason));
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
            let obstacle = match founding {
                Some(founding) => founding.obstacle(connection).await,
                None => Some("with the cluster state `existing`, this member founds no cluster".to_owned()),
            };
            let Some(obstacle) = obstacle else { return Ok(Start::Found) };
            bail!("{obstacle}. No member serves clients ({})", silent.join("; "));
        };
        match connection.members(true).await {
            Ok(contact) => self.join(connection, contact).await.map(Start::Join),
            Err(error) if is_final(&error) => Err(error.into()),
            Err(error) => bail!(
                "the cluster has no quorum ({error}): {}. {LOST_MAJORITY}",
                self.unhealthy_voters(connection, &listed).await.join("; ")
            ),
        }
    }

    /// Makes this member one that the cluster of `contact` lists as never started, and gives it that identity.
    async fn join(&self, connection: &Connection, contact: Contact) -> anyhow::Result<Identity> {
        let Contact { client, members, cluster_id, endpoint } = contact;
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
        let checks = others.map(async |member| {
            let error = check_health(connection, member).await.err()?;
            Some(format!("{} is unhealthy: {error:#}", text::name(member_name(member))))
        });
        join_all(checks).await.into_iter().flatten().collect()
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

async fn check_health(connection: &Connection, member: &pb::Member) -> anyhow::Result<()> {
    let endpoint = member.client_ur_ls.first().context("it has never started")?;
    connection.in_time(async { Ok(health::check(connection, endpoint).await) }).await?
}

/// Whether only other flags or credentials help. The command then ends, so that its next run gets them.
fn is_final(error: &ClientError) -> bool {
    matches!(error, ClientError::Config(_))
        || matches!(
            server_error(error),
            Some(Error::UserNameEmpty | Error::AuthenticationFailed | Error::PermissionDenied)
        )
}
