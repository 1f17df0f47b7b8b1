//! `daymark migrate` moves the data of a running cluster into a new cluster, from etcd to Daymark or back. The command
//! preserves every revision number, and uses only etcd's API on both sides, except to copy bookmarks.
//!
//! The command saves a snapshot of the old cluster, and the operator restores the new cluster from that snapshot. The
//! command watches the old cluster and replays each later revision as one transaction in the new cluster. So each
//! revision gets the same number in both clusters.
//!
//! The last step is the switch: the command stops all writes to the old cluster with a fence, waits until the new
//! one has caught up, and tells the operator to move the clients. A command that is repeated first finds its
//! `standing.rs`.
//!
//! Either side may be a tenant. `daymark tenant move` is this migration, with the additions in the module `tenants`.

mod backlog;
mod bookmarks;
mod compare;
mod fence;
mod leases;
mod pace;
mod replay;
mod standing;
mod switch;
mod tenants;
mod transaction;
mod users;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use daymark_api::etcdserverpb::{AlarmType, ResponseHeader};
use daymark_client::tenant::{FenceState, Tenant, is_unknown};
use daymark_client::{Client, ClientError, Config, KeyRange};
use daymark_core::error::Error as ServerError;
use tokio::sync::watch;
use tokio::time::sleep;

use self::backlog::Backlog;
use self::replay::Replay;
use self::standing::Side;
use self::switch::Switch;
use self::tenants::Arrival;
pub use self::tenants::{Consent, NewPart, NewTenant, check_splittable, delete_if_there};
use self::users::Users;
use crate::blocking::Background;
use crate::client_flags::{Caller, ClientFlags, TargetFlags, server_error};
use crate::etcd_snapshot::input::TemporaryFile;
use crate::etcd_snapshot::output::Output;
use crate::etcd_snapshot::reader::{Checksum, EtcdFile};
use crate::etcd_snapshot::save::{self, NEEDS_ROOT};
use crate::{source, tenant_fill};
use daymark_admin::tenants::sieve::{PADDING_KEY, Sieve};

/// The advice in the error message when the new cluster is not a copy of the old one.
const START_AGAIN: &str = "the new cluster cannot follow: remove its data, and start again with --snapshot";

/// Time between two lines about the progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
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
    /// Undo the switch: stop the new side, if no client has written to it, and let the old one serve again.
    #[arg(long, conflicts_with = "at_once")]
    take_back: bool,
    /// With --take-back: the new side is lost for good, with its writes. The old one continues at a far higher revision.
    #[arg(long, requires = "take_back")]
    new_is_lost: bool,
}

/// The two clusters.
struct Clusters {
    runtime: Background,
    old: Client,
    old_endpoints: Vec<String>,
    new: Client,
    new_endpoints: Vec<String>,
    /// Set if the new one gets only a part of the old tenant.
    part: Option<NewPart>,
}

/// How a migration has ended.
enum Outcome {
    TakenBack {
        revision: i64,
    },
    /// An earlier run had made the switch.
    Complete {
        revision: i64,
    },
    Switched {
        revision: i64,
        pause: Duration,
    },
}

impl MigrateArgs {
    /// Runs the migration, and returns after the switch. Progress goes to stderr, and the final result to stdout.
    ///
    /// If `--command-timeout` expires, the migration ends without cleaning up, as after Ctrl-C. If the switch has begun
    /// by then, an old cluster without a fence keeps the alarm CORRUPT and refuses writes. The timeout does not interrupt the shell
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
                .replace(
                    "remove its data, and start again with --snapshot",
                    "delete the new tenant, which has not served, and start again",
                )
                .replace("without --snapshot", "with --resume");
            anyhow!(text)
        })
    }

    fn run_into(&self, tenant: Option<&NewTenant<'_>>) -> anyhow::Result<()> {
        let runtime = Background::start()?;
        let outcome = runtime.wait(self.source.within_timeout(self.migrate(&runtime, tenant))).context(
            "not switched; if the switch had begun, run this command again, or an old etcd refuses writes until daymark \
             alarm disarm",
        )??;
        let end = if self.source.tenant().is_some() { "delete the old tenant" } else { "stop the old one" };
        let next = format!("lead the clients to the new cluster, and {end}");
        match outcome {
            Outcome::TakenBack { revision } => {
                outln!("taken back: the old store serves again, at revision {revision}; lead the clients to it");
            }
            Outcome::Complete { revision } => {
                outln!("the move is complete; it has switched at revision {revision}: {next}")
            }
            Outcome::Switched { revision, pause } => {
                outln!("switched at revision {revision} after {:.2} s: {next}", pause.as_secs_f64());
            }
        }
        self.switch.then.as_deref().map_or(Ok(()), run_command)
    }

    /// Moves a tenant, or a part of it, between two cells of a fleet, and switches at once. Returns how long writes have
    /// waited, unless an earlier run had switched. Blocks, and leaves no task behind that would renew leases.
    pub fn switch_in_fleet(
        source: ClientFlags,
        target: TargetFlags,
        new: NewTenant<'_>,
    ) -> anyhow::Result<Option<Duration>> {
        let switch = SwitchFlags { at_once: true, then: None, take_back: false, new_is_lost: false };
        let (runtime, _scope) = Background::start_scoped()?;
        let outcome = runtime.wait(Self::of_tenant(source, target, switch).migrate(&runtime, Some(&new)));
        // The remedy is that of `daymark migrate`. A fleet starts again by itself.
        let outcome =
            outcome.map_err(|error| anyhow!(format!("{error:#}").replace(START_AGAIN, "the copy cannot follow")))?;
        Ok(if let Outcome::Switched { pause, .. } = outcome { Some(pause) } else { None })
    }

    async fn migrate(&self, runtime: &Background, tenant: Option<&NewTenant<'_>>) -> anyhow::Result<Outcome> {
        let (old, caller) = self.source.settings()?;
        let new = Config { backoff_max: POLL_INTERVAL, ..self.target.settings(&old)? };
        let new_caller = self.target.caller(caller);
        let connect = |config: &Config, caller| {
            let client = source::connect(config.clone(), caller)?.as_host().aware_of_remains();
            let is_in_fleet = tenant.is_some_and(|tenant| tenant.in_fleet.is_some());
            Ok::<_, ClientError>(if is_in_fleet { client.aware_of_parts() } else { client })
        };
        let clusters = Clusters {
            runtime: runtime.clone(),
            old_endpoints: old.endpoints.clone(),
            old: connect(&old, caller)?,
            new: connect(&new, new_caller)?,
            new_endpoints: new.endpoints.clone(),
            part: tenant.and_then(|tenant| tenant.part.cloned()),
        };
        // Transactions keep their order only on one connection.
        let member =
            |endpoint: &String| connect(&Config { endpoints: vec![endpoint.clone()], ..new.clone() }, new_caller);
        let members = new.endpoints.iter().map(member).collect::<Result<_, _>>()?;
        let explain = |error| self.source.explain(error, NEEDS_ROOT);
        let root = connect(&old, Caller { tenant: None, ..caller })?;
        let mut old = Side::find(clusters.old.clone(), root, caller.tenant, &old.endpoints).await.map_err(explain)?;
        old.fence.allows_alarm = tenant.is_none_or(|tenant| tenant.in_fleet.is_none());
        let root = connect(&new, Caller { tenant: None, ..new_caller })?;
        // Until the operator has restored it, the new cluster may not run.
        let name = new_caller.tenant.filter(|_| self.snapshot.is_none() && !self.switch.new_is_lost);
        let found = Side::find(clusters.new.clone(), root, name, &new.endpoints).await.context("the new cluster")?;

        if self.switch.take_back {
            let revision = standing::take_back(&old, (!self.switch.new_is_lost).then_some(&found)).await?;
            return Ok(Outcome::TakenBack { revision });
        }
        old.fence.read().await.map_err(explain)?;
        if let Some(revision) = standing::complete_earlier_switch(&old, &found, self.snapshot.is_some()).await? {
            return Ok(Outcome::Complete { revision });
        }
        let (revision, pause) = self.copy(&clusters, members, &old, found, tenant).await?;
        Ok(Outcome::Switched { revision, pause })
    }

    /// Copies the `old` store into the `new` one, follows it, and switches. `members` has a client for each member of the
    /// new cluster. Returns the revision of the switch, and how long it has taken.
    async fn copy(
        &self,
        clusters: &Clusters,
        members: VecDeque<Client>,
        old: &Side<'_>,
        mut new: Side<'_>,
        tenant: Option<&NewTenant<'_>>,
    ) -> anyhow::Result<(i64, Duration)> {
        let begun = source::header(&clusters.old).await.map_err(|error| self.source.explain(error, NEEDS_ROOT))?;
        tenants::check_none(&clusters.old).await?;
        let (mut arrival, mut needs_snapshot) = (None, self.snapshot.is_some());
        if let Some((tenant, name)) = tenant.zip(new.name) {
            if old.name.is_some() && old.tenant.is_none() {
                errln!(
                    "warning: the new tenant gets default settings, because only root of the cluster can read the old ones"
                );
            }
            let (root, origin) = (new.fence.root.clone(), old.as_origin().await?);
            let old = (&old.fence, old.name.filter(|_| old.tenant.is_some()));
            let planned = arrival.insert(Arrival { root, name, new: tenant, old, origin });
            needs_snapshot = planned.take_up(new.tenant.clone()).await?.is_none();
        }
        let (mut users, mut saved) = (Users::default(), None);
        if needs_snapshot {
            let alarms = clusters.old.maintenance().alarm_list().await?.alarms;
            // A tenant is filled without alarms, and may be on its way to more space.
            ensure!(
                alarms.iter().all(|alarm| arrival.is_some() && alarm.alarm() == AlarmType::Nospace),
                "the old cluster has an alarm, which a snapshot would copy: see daymark alarm list{}",
                old.name.map(|name| format!(" --tenant {name}")).unwrap_or_default()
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
                new = new.with_tenant(arrival.fill(&clusters.runtime, file).await?);
            } else if let Some(path) = &self.snapshot {
                errln!("{}", next_steps(path, self.target.tenant()));
            }
        }
        let found = clusters.wait_for_new(saved.is_some(), arrival.is_none()).await?;
        let arriving = new.tenant.as_ref().filter(|tenant| fence::state_of(tenant) == FenceState::Arriving);
        // The copy of a tenant has its cluster id.
        ensure!(
            found.cluster_id != begun.cluster_id || arriving.is_some(),
            "--to and --endpoints lead to the same cluster"
        );
        ensure!(
            arriving.is_none() || arrival.is_some(),
            "{} is the copy of a `daymark tenant move`: repeat that",
            new.place
        );
        let leases = leases::Leases::keep(&clusters.old, &clusters.new).await?;
        let alarms = clusters.new.maintenance().alarm_list().await?.alarms;
        ensure!(alarms.is_empty(), "the new cluster has an alarm: see daymark alarm list");
        if old.fence.alarm().await?.is_some() {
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
        if let Some(tenant) = arriving {
            replay.append_to(new.fence.root.tenants(), tenant.id);
        }
        if let Some(part) = &clusters.part {
            let padding = clusters.new.kv().get(KeyRange::Key(PADDING_KEY)).await?.kvs.pop();
            replay.sift(Sieve::new(part.prefix.clone(), padding));
        }
        let (new, arrival, needs_order) = (&new, arrival.as_ref(), !self.switch.at_once);
        Switch { clusters, old, new, arrival, applied, users, history, compared, needs_order }.run(&mut replay).await
    }
}

/// Lets the copy of a tenant serve that is arriving or has moved, because the other side of its move is lost for good.
/// Returns the revision at which it continues.
pub async fn adopt(root: &Client, tenant: &Tenant) -> anyhow::Result<i64> {
    let fence = tenant.fence.as_ref().filter(|fence| matches!(fence.state(), FenceState::Arriving | FenceState::Moved));
    let fence = fence.with_context(|| format!("the tenant {} has neither moved nor is it arriving", tenant.name))?;
    fence::Fence::new(root.in_tenant(&tenant.name)?, root.clone(), Some(tenant.id)).open(fence, true).await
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

    /// Returns the header of the new cluster's first response. With `may_wait`, retries until that cluster is up,
    /// and if it `is_restored` by the operator, until it has the tenant.
    async fn wait_for_new(&self, may_wait: bool, is_restored: bool) -> anyhow::Result<ResponseHeader> {
        let mut reported_at = Instant::now();
        let is_awaited = |error: &anyhow::Error| is_restored && error.downcast_ref().is_some_and(is_unknown);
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

    /// Compares all keys that the new cluster gets, at `revision`.
    async fn compare(&self, revision: i64) -> anyhow::Result<()> {
        let of_part = |part: &NewPart| KeyRange::prefix([&part.prefix[..], b"/"].concat());
        compare::all_keys(&self.old, &self.new, self.part.as_ref().map_or(KeyRange::All, of_part), revision).await
    }

    /// Compares the clusters before anything is written. Returns false if a compaction has ended the comparison.
    async fn compare_unwritten(&self, revision: i64) -> anyhow::Result<bool> {
        loop {
            let Err(error) = self.compare(revision).await else { return Ok(true) };
            match error.downcast_ref::<ClientError>() {
                Some(cause) if source::is_compacted(cause) => return Ok(false),
                Some(_) if is_transient(&error) => errln!("comparing again: {error:#}"),
                Some(cause) if server_error(cause) != Some(ServerError::FutureRevision) => return Err(error),
                _ => return Err(error.context(START_AGAIN)),
            }
            sleep(REPORT_INTERVAL).await;
        }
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
    let lasts = |error: &&ClientError| server_error(error) == Some(ServerError::Moved);
    error.downcast_ref::<ClientError>().filter(|error| !lasts(error)).is_some_and(|error| {
        error.outcome_unknown()
            || matches!(error, ClientError::Unreachable(_))
            || PASSING.iter().any(|words| source::says(error, words))
    })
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

fn run_command(command: &str) -> anyhow::Result<()> {
    let status = std::process::Command::new("sh").args(["-c", command]).status().context("could not run sh")?;
    ensure!(status.success(), "the switch is complete, but the command of --then has failed ({status})");
    Ok(())
}
