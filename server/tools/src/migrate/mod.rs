//! `daymark migrate` moves the data of a running cluster into a new cluster, from etcd to Daymark or back. The command
//! preserves every revision number, and uses only etcd's API on both sides, except to copy bookmarks.
//!
//! The command saves a snapshot of the old cluster, and the operator restores the new cluster from that snapshot. The
//! command watches the old cluster and replays each later revision as one transaction in the new cluster. So each
//! revision gets the same number in both clusters.
//!
//! The last step is the switch: the command stops all writes to the old cluster, waits until the new one has caught up,
//! and tells the operator to move the clients. To stop the writes, the command raises the alarm CORRUPT in the old
//! cluster. This alarm is the only means in etcd that also stops deletes and the expiry of leases.
//!
//! Either side may be a tenant. `daymark tenant move` is this migration, with the additions in the module `tenants`.

mod backlog;
mod bookmarks;
mod compare;
mod leases;
mod pace;
mod replay;
mod tenants;
mod transaction;
mod users;

use std::cell::Cell;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use daymark_api::etcdserverpb::{AlarmMember, AlarmType, ResponseHeader};
use daymark_client::{Client, ClientError, Config, tenant::is_unknown};
use daymark_core::error::Error as ServerError;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use self::backlog::{Backlog, WatchedHistory};
use self::replay::Replay;
use self::tenants::Arrival;
pub use self::tenants::NewTenant;
use self::users::Users;
use crate::blocking::Background;
use crate::client_flags::{Caller, ClientFlags, TargetFlags, server_error};
use crate::etcd_snapshot::input::TemporaryFile;
use crate::etcd_snapshot::output::Output;
use crate::etcd_snapshot::reader::{Checksum, EtcdFile};
use crate::etcd_snapshot::save::{self, NEEDS_ROOT};
use crate::{source, tenant_fill};

/// The advice in the error message when the new cluster is not a copy of the old one.
const START_AGAIN: &str = "the new cluster cannot follow: remove its data, and start again with --snapshot";

/// Time between two lines about the progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The switch begins only when the new cluster is at most this far behind.
const LAG_MAX: Duration = Duration::from_millis(500);
/// How long the switch waits for the new cluster to catch up while writes are stopped. After this time, the old cluster
/// takes writes again.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How much longer the end of the switch may take for each lease, whose TTL it compares.
const PAUSE_OF_LEASE: Duration = Duration::from_millis(1);
/// How much longer it may take for each bookmark.
const PAUSE_OF_BOOKMARK: Duration = Duration::from_millis(10);
/// How long the command tries to disarm its alarm in the old cluster, for example during an election.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between attempts to reach the new cluster. It is short because leases there may expire two seconds after
/// its start, and must be renewed before that.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The flags of `daymark migrate`.
#[derive(Args, Clone, Debug)]
pub struct MigrateArgs {
    /// Save a snapshot here, and wait for a new cluster that is restored from it. Without it, continue a migration.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    #[command(flatten)]
    switch: SwitchFlags,
    #[command(flatten, next_help_heading = "New cluster")]
    target: TargetFlags,
    #[command(flatten, next_help_heading = "Old cluster")]
    source: ClientFlags,
}

/// The flags for the end of a migration.
#[derive(Args, Clone, Debug)]
pub struct SwitchFlags {
    /// Switch as soon as the new cluster has caught up. Default: when the line "switch" is typed.
    #[arg(long = "switch")]
    at_once: bool,
    /// A shell command that leads the clients to the new cluster. It runs right after the switch.
    #[arg(long, value_name = "COMMAND")]
    then: Option<String>,
}

/// The two clusters.
struct Clusters {
    runtime: Background,
    old: Client,
    old_endpoints: Vec<String>,
    new: Client,
    new_endpoints: Vec<String>,
    /// The alarm that this command has raised to stop the old cluster, until it is disarmed.
    fence: Cell<Option<AlarmMember>>,
    /// The number of bookmarks that the switch has to copy.
    bookmark_count: Cell<usize>,
    /// Whether the command is `daymark tenant move`.
    is_tenant_move: bool,
}

impl MigrateArgs {
    /// Runs the migration, and returns after the switch. Progress goes to stderr, and the final result to stdout.
    ///
    /// If `--command-timeout` expires, the migration ends without cleaning up, as after Ctrl-C. If the switch has begun
    /// by then, the old cluster keeps the alarm CORRUPT and refuses writes. The timeout does not interrupt the shell
    /// command given with `--then`. That shell command runs after the switch, when the clients must move to the new
    /// cluster.
    pub fn run(&self) -> anyhow::Result<()> {
        self.run_into(None)
    }

    /// The arguments of `daymark tenant move`. `target` must name a tenant.
    pub fn of_tenant(source: ClientFlags, target: TargetFlags, switch: SwitchFlags) -> Self {
        Self { snapshot: None, switch, target, source }
    }

    /// As [`run`](Self::run), but creates the `new` tenant from the snapshot instead of waiting for a restore.
    pub fn move_into(&self, new: &NewTenant<'_>) -> anyhow::Result<()> {
        self.run_into(Some(new)).map_err(|error| {
            // The remedies are written for the flags of `daymark migrate`.
            let text = format!("{:#}", tenant_fill::explain(&self.source, error))
                .replace("remove its data, and start again with --snapshot", "delete the new tenant, and start again")
                .replace("without --snapshot", "with --resume");
            anyhow!(text)
        })
    }

    fn run_into(&self, tenant: Option<&NewTenant<'_>>) -> anyhow::Result<()> {
        let runtime = Background::start()?;
        runtime.wait(self.source.within_timeout(self.migrate(&runtime, tenant))).context(
            "not switched; if the switch had begun, the old cluster refuses writes until daymark alarm disarm",
        )?
    }

    async fn migrate(&self, runtime: &Background, tenant: Option<&NewTenant<'_>>) -> anyhow::Result<()> {
        let (old, caller) = self.source.settings()?;
        let new = Config { backoff_max: POLL_INTERVAL, ..self.target.settings(&old)? };
        let new_caller = self.target.caller(caller);
        let clusters = Clusters {
            runtime: runtime.clone(),
            old_endpoints: old.endpoints.clone(),
            old: source::connect(old.clone(), caller)?,
            new: source::connect(new.clone(), new_caller)?,
            new_endpoints: new.endpoints.clone(),
            fence: Cell::default(),
            bookmark_count: Cell::default(),
            is_tenant_move: tenant.is_some(),
        };
        // Transactions keep their order only on one connection.
        let member = |endpoint: &String| {
            source::connect(Config { endpoints: vec![endpoint.clone()], ..new.clone() }, new_caller)
        };
        let members = new.endpoints.iter().map(member).collect::<Result<_, _>>()?;

        let begun = source::header(&clusters.old).await.map_err(|error| self.source.explain(error, NEEDS_ROOT))?;
        tenants::check_none(&clusters.old).await?;
        let mut arrival = None;
        if let Some((tenant, name)) = tenant.zip(new_caller.tenant) {
            let root = |config, caller| source::connect(config, Caller { tenant: None, ..caller });
            let old = Some(root(old, caller)?).zip(caller.tenant);
            arrival = Some(Arrival::plan(root(new.clone(), new_caller)?, name, tenant, old).await?);
        }
        let (mut users, mut saved) = (Users::default(), None);
        if self.snapshot.is_some() || tenant.is_some_and(|tenant| !tenant.exists) {
            let alarms = clusters.old.maintenance().alarm_list().await?.alarms;
            ensure!(
                alarms.is_empty(),
                "the old cluster has an alarm, which a snapshot would copy: see daymark alarm list"
            );
            // The watch begins first, so a compaction during the restore does no harm.
            let backlog = Backlog::after(&clusters.old, begun.cluster_id, begun.revision).await?;
            let file = match &self.snapshot {
                Some(path) => clusters.save(path).await?,
                None => clusters.download(&clusters.old, &clusters.old_endpoints).await?,
            };
            users = Users::copied(file.auth()?);
            saved = Some((backlog, file.revision()?));
            if let Some(arrival) = &arrival {
                arrival.fill(runtime, file).await?;
            } else if let Some(path) = &self.snapshot {
                errln!("{}", next_steps(path, new_caller.tenant));
            }
        }
        let found = clusters.wait_for_new(saved.is_some()).await?;
        ensure!(found.cluster_id != begun.cluster_id, "--to and --endpoints lead to the same cluster");
        let leases = leases::Leases::keep(&clusters.old, &clusters.new).await?;
        let alarms = clusters.new.maintenance().alarm_list().await?.alarms;
        ensure!(alarms.is_empty(), "the new cluster has an alarm: see daymark alarm list");
        if clusters.is_stopped().await? {
            errln!("the old cluster refuses writes already; that ends only with daymark alarm disarm");
        }
        // Nothing is written before it is sure that this cluster is a copy.
        let (backlog, compared) = match saved {
            Some((backlog, revision)) => {
                let hint = "restore it from this snapshot with daymark snapshot restore, without --bump-revision";
                let at = found.revision;
                ensure!(at == revision, "the new cluster is at revision {at}, the snapshot at {revision}: {hint}");
                (backlog, None)
            }
            None => {
                let backlog = Backlog::after(&clusters.old, begun.cluster_id, found.revision).await?;
                let epoch = backlog.history.epoch();
                (backlog, clusters.compare_unwritten(found.revision).await?.then_some(epoch))
            }
        };
        let ((position, applied), history) = (watch::channel(found.revision), backlog.history.clone());
        let mut replay = Replay::new(&clusters.old, members, backlog, leases, position);
        let switch = async {
            let paused_at = tokio::select! {
                // This branch ends once the old cluster is stopped and its last revision is replayed.
                stopped = self.stop_old(&clusters, applied.clone(), users, &history, compared) => stopped?,
                Err(error) = replay.follow() => return Err(error),
                never = clusters.report(applied.clone()) => match never {},
            };
            let limit = PAUSE_MAX + PAUSE_OF_LEASE.saturating_mul(replay.lease_count().try_into().unwrap_or(u32::MAX));
            timeout(limit, replay.finish()).await.context("the new cluster does not answer")??;
            let count = clusters.bookmark_count.get().try_into().unwrap_or(u32::MAX);
            let copied = bookmarks::finish(&clusters.old, &clusters.new);
            timeout(2 * PAUSE_MAX + PAUSE_OF_BOOKMARK.saturating_mul(count), copied)
                .await
                .context("the bookmarks were not copied in time: run this command again without --snapshot")??;
            Ok(paused_at)
        };
        let paused_at = match switch.await {
            Ok(paused_at) => paused_at,
            Err(error) => {
                clusters.release().await.with_context(|| format!("{error:#}"))?;
                return Err(error.context("not switched"));
            }
        };
        if let Some(arrival) = &arrival {
            arrival.finish().await;
        }
        let (revision, pause) = (*applied.borrow(), paused_at.elapsed().as_secs_f64());
        let end = if caller.tenant.is_some() { "delete the old tenant" } else { "stop the old one" };
        outln!("switched at revision {revision} after {pause:.2} s: lead the clients to the new cluster, and {end}");
        self.switch.then.as_deref().map_or(Ok(()), run_command)
    }

    /// Waits for the operator's order to switch, stops the writes of the old cluster, and waits until the new cluster
    /// has its last revision. Returns the time at which the writes were stopped.
    ///
    /// `compared` is the [epoch](WatchedHistory::epoch) of the last comparison of all keys, if any.
    async fn stop_old(
        &self,
        clusters: &Clusters,
        mut applied: watch::Receiver<i64>,
        mut users: Users,
        history: &WatchedHistory,
        mut compared: Option<u64>,
    ) -> anyhow::Result<Instant> {
        let mut orders = (!self.switch.at_once).then(orders);
        loop {
            let attempt = async {
                clusters.compare_if_due(&mut applied, history, &mut compared).await?;
                // One order is enough, also if the switch is postponed.
                if let Some(mut orders) = orders.take() {
                    errln!("ready: type switch to stop the writes of the old cluster and end the migration");
                    if orders.recv().await.is_none() {
                        let resume = if clusters.is_tenant_move { "--resume" } else { "no --snapshot" };
                        errln!("standard input has ended; to switch, start again with --switch and {resume}");
                        std::future::pending::<()>().await;
                    }
                    clusters.compare_if_due(&mut applied, history, &mut compared).await?;
                }
                let stopped = clusters.switch(&mut applied, &mut users).await?;
                history.check().await.map_err(with_remedy)?;
                ensure!(compared == Some(history.epoch()), Postponed("the watch of the old cluster was interrupted"));
                Ok(stopped)
            };
            match attempt.await {
                Ok(stopped) => return Ok(stopped),
                Err(error) if is_transient(&error) || error.is::<Postponed>() => errln!("not switched: {error:#}"),
                Err(error) => return Err(error),
            }
            clusters.release().await?;
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// The reason why the switch has to be tried again.
#[derive(Debug)]
struct Postponed(&'static str);

impl std::fmt::Display for Postponed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl Clusters {
    /// Saves a snapshot of the old cluster, and opens it.
    async fn save(&self, path: &Path) -> anyhow::Result<EtcdFile> {
        let output = Output::open(path)?;
        ensure!(output.dir().is_some(), "--snapshot needs a file");
        let (receive, path) = (self.snapshot(&self.old, &self.old_endpoints).await?, path.to_owned());
        let save = move || {
            save::save_to(output, receive)?;
            Ok(EtcdFile::open(&path, Checksum::Ignored)?.0)
        };
        tokio::task::spawn_blocking(save).await?
    }

    /// Downloads a snapshot of `cluster` into a temporary file, and opens it.
    async fn download(&self, cluster: &Client, endpoints: &[String]) -> anyhow::Result<EtcdFile> {
        let receive = self.snapshot(cluster, endpoints).await?;
        let download = move || {
            let file = TemporaryFile::create(&std::env::temp_dir())?;
            receive(&mut |piece, _| file.write(piece))?;
            Ok(file.open(Checksum::Ignored)?.0)
        };
        tokio::task::spawn_blocking(download).await?
    }

    /// A blocking function that receives a current snapshot of `cluster` from one of its `endpoints`.
    async fn snapshot(
        &self,
        cluster: &Client,
        endpoints: &[String],
    ) -> anyhow::Result<impl FnOnce(&mut save::PieceWriter) -> anyhow::Result<()> + Send + use<>> {
        let endpoint = source::member_with(cluster, endpoints, &source::header(cluster).await?).await?;
        let (runtime, client) = (self.runtime.clone(), cluster.clone());
        Ok(move |write: &mut save::PieceWriter| runtime.wait(save::receive(&client, &endpoint, write)).map(drop))
    }

    /// Returns the header of the new cluster's first response. With `may_wait`, retries until that cluster is up.
    async fn wait_for_new(&self, may_wait: bool) -> anyhow::Result<ResponseHeader> {
        let mut reported_at = Instant::now();
        // A tenant is unknown until the operator has restored it.
        let is_awaited = |error: &anyhow::Error| !self.is_tenant_move && error.downcast_ref().is_some_and(is_unknown);
        loop {
            match source::header(&self.new).await.context("the new cluster") {
                Err(error) if may_wait && (is_transient(&error) || is_awaited(&error)) => {
                    if reported_at.elapsed() >= 6 * REPORT_INTERVAL {
                        errln!("still waiting for {error:#}");
                        reported_at = Instant::now();
                    }
                    sleep(POLL_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Compares the clusters before anything is written. Returns false if a compaction has ended the comparison.
    async fn compare_unwritten(&self, revision: i64) -> anyhow::Result<bool> {
        loop {
            let Err(error) = compare::all_keys(&self.old, &self.new, revision).await else { return Ok(true) };
            match error.downcast_ref::<ClientError>() {
                Some(cause) if source::is_compacted(cause) => return Ok(false),
                Some(_) if is_transient(&error) => errln!("comparing again: {error:#}"),
                Some(cause) if server_error(cause) != Some(ServerError::FutureRevision) => return Err(error),
                _ => return Err(error.context(START_AGAIN)),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Catches up and compares all keys, unless that was done since the watch last broke. Updates `compared`, the epoch
    /// of the last comparison.
    async fn compare_if_due(
        &self,
        applied: &mut watch::Receiver<i64>,
        history: &WatchedHistory,
        compared: &mut Option<u64>,
    ) -> anyhow::Result<()> {
        // First, because a watch that is behind may not have noticed its break yet.
        while !self.catches_up(applied, LAG_MAX).await? {}
        if *compared == Some(history.epoch()) {
            return Ok(());
        }
        let (epoch, revision) = (history.epoch(), *applied.borrow());
        history.check().await.map_err(with_remedy)?;
        compare::all_keys(&self.old, &self.new, revision).await.map_err(with_remedy)?;
        *compared = Some(epoch);
        Ok(())
    }

    /// Whether the old cluster has the alarm CORRUPT.
    async fn is_stopped(&self) -> Result<bool, ClientError> {
        let alarms = self.old.maintenance().alarm_list().await?.alarms;
        Ok(alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt))
    }

    /// Whether the new cluster gets the current revision of the old one within `limit`.
    async fn catches_up(&self, applied: &mut watch::Receiver<i64>, limit: Duration) -> anyhow::Result<bool> {
        let revision = source::header(&self.old).await?.revision;
        Ok(timeout(limit, applied.wait_for(|applied| *applied >= revision)).await.is_ok())
    }

    /// Makes one attempt at the switch. Returns the time at which the writes of the old cluster were stopped.
    async fn switch(&self, applied: &mut watch::Receiver<i64>, users: &mut Users) -> anyhow::Result<Instant> {
        tenants::check_none(&self.old).await?;
        users.copy(self).await?;
        self.bookmark_count.set(bookmarks::prepare(&self.old, &self.new).await?);
        while !self.catches_up(applied, LAG_MAX).await? {}
        let fence =
            AlarmMember { member_id: source::header(&self.old).await?.member_id, alarm: AlarmType::Corrupt.into() };
        // An alarm that was raised before is never ended here: it may be that of a complete migration.
        let is_stopped = self.is_stopped().await?;
        let paused_at = Instant::now();
        if !is_stopped {
            errln!("stopping the writes of the old cluster; daymark alarm disarm would allow them again");
            self.fence.set(Some(fence));
            self.old.maintenance().alarm_activate(fence).await?;
        }
        ensure!(self.catches_up(applied, PAUSE_MAX).await?, Postponed("the new cluster has not caught up in time"));
        ensure!(users.are_current(&self.old).await?, Postponed("users or roles have just changed"));
        Ok(paused_at)
    }

    /// Disarms the alarm that this command has raised, if any, so that the old cluster takes writes again.
    async fn release(&self) -> anyhow::Result<()> {
        let Some(fence) = self.fence.get() else { return Ok(()) };
        let begun = Instant::now();
        while let Err(error) = self.old.maintenance().alarm_disarm(fence).await.map_err(anyhow::Error::from) {
            if !is_transient(&error) || begun.elapsed() > RELEASE_TIMEOUT {
                return Err(error.context("the old cluster may still refuse writes: run daymark alarm disarm there"));
            }
            sleep(POLL_INTERVAL).await;
        }
        errln!("the old cluster takes writes again");
        self.fence.set(None);
        Ok(())
    }

    /// Prints regularly how far the new cluster is behind.
    async fn report(&self, applied: watch::Receiver<i64>) -> Infallible {
        loop {
            let revision = *applied.borrow();
            match source::header(&self.old).await {
                Ok(old) => {
                    errln!("following: revision {revision} of {}, {} behind", old.revision, old.revision - revision)
                }
                Err(error) => errln!("following: revision {revision}; the old cluster does not answer: {error}"),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Whether another attempt may succeed.
fn is_transient(error: &anyhow::Error) -> bool {
    // The last two occur after a change of users or roles.
    const PASSING: [&str; 4] = ["too many requests", "has been compacted", "auth store is old", "invalid auth token"];
    error.downcast_ref::<ClientError>().is_some_and(|error| {
        error.outcome_unknown()
            || matches!(error, ClientError::Unreachable(_))
            || PASSING.iter().any(|words| source::says(error, words))
    })
}

/// Adds the remedy to the error of a comparison, unless it is a call that has failed.
fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    if error.is::<ClientError>() { error } else { error.context(START_AGAIN) }
}

fn next_steps(snapshot: &Path, tenant: Option<&str>) -> String {
    let file = daymark_core::text::shell_word(snapshot.as_os_str().as_encoded_bytes());
    if let Some(name) = tenant {
        return format!(
            "saved {file}. Leave this running. In the new cluster, run\n\n  daymark tenant restore {name} {file}\n\nKeep \
             clients away from that tenant. Waiting for the new cluster."
        );
    }
    format!(
        "saved {file}. Leave this running. For each new member, run\n\n  daymark snapshot restore {file} --data-dir DIR --name NAME \
         --initial-advertise-peer-urls URL --initial-cluster MEMBERS\n\nor the same with etcdutl, and start it. Keep clients \
         away from it. Waiting for the new cluster."
    )
}

/// Yields for each line "switch" on standard input.
fn orders() -> mpsc::UnboundedReceiver<()> {
    let (sender, orders) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(Result::ok)
            .filter(|line| line.trim() == "switch")
            .try_for_each(|_| sender.send(()))
    });
    orders
}

fn run_command(command: &str) -> anyhow::Result<()> {
    let status = std::process::Command::new("sh").args(["-c", command]).status().context("could not run sh")?;
    ensure!(status.success(), "the switch is complete, but the command of --then has failed ({status})");
    Ok(())
}
