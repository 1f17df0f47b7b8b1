//! The flags and the output of `daymark backup`. The crate `daymark-backup` does the work.

mod flags;
mod list;
mod metrics;
mod past_flags;
mod restore;
mod verify;

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, Subcommand};
use daymark_backup::{Access, Error, ErrorKind, Event, INCOMPLETE, Progress, Recorder, RecorderEvent, Schedule};
use tokio::signal::unix::{SignalKind, signal};

pub use self::flags::BackupsFlags;
use self::flags::{EncryptFlags, StoreFlags};
use self::list::ListArgs;
pub use self::past_flags::PastFlags;
use self::restore::RestoreArgs;
use self::verify::VerifyArgs;
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, duration};
use crate::etcd_snapshot::save::NEEDS_ROOT;

/// How long the recorder may take to write its last changes after `--command-timeout` has passed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The sub-commands of `daymark backup`.
#[derive(Subcommand, Clone, Debug)]
pub enum BackupCommand {
    /// Take a full backup of Daymark or etcd, then incremental backups until stopped.
    Run(Box<RunArgs>),
    /// Show which times and revisions can be restored.
    List(ListArgs),
    /// Create the data directory of one member from backups. For a cluster, repeat it for each member.
    Restore(Box<RestoreArgs>),
    /// Restore into a scratch directory, and compare the result with the hash that the cluster had.
    Verify(Box<VerifyArgs>),
}

/// The flags of `daymark backup run`.
#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    /// A directory, or s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Use one place for one cluster.
    #[arg(long, value_name = "PLACE")]
    to: String,
    /// Time between two files of changes. A disaster loses at most this much.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration)]
    every: Duration,
    /// Most time between two full backups.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration)]
    full_every: Duration,
    /// How far back a restore can go. Older files are deleted.
    #[arg(long, value_name = "DURATION", default_value = "168h", value_parser = duration)]
    keep: Duration,
    /// Save what has changed since the last run, and exit. For cron and other schedulers.
    #[arg(long)]
    once: bool,
    /// Do not record the changes of tenants. A restore then has them as they were at the last full backup.
    #[arg(long, conflicts_with = "selected_tenant")]
    without_tenants: bool,
    /// Serve the time of the last success at /metrics on this address, as in 0.0.0.0:2383.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "once")]
    listen_metrics: Option<SocketAddr>,
    #[command(flatten)]
    store: StoreFlags,
    #[command(flatten)]
    keys: EncryptFlags,
    #[command(flatten, next_help_heading = "Connection")]
    reach: ClientFlags,
}

impl BackupCommand {
    /// Runs the sub-command. The result goes to stdout, messages go to stderr.
    pub fn run(&self) -> anyhow::Result<()> {
        let runtime = Background::start()?;
        match self {
            Self::Run(args) => run(args, &runtime),
            Self::List(args) => list::list(args, &runtime),
            Self::Restore(args) => restore::restore(args, &runtime),
            Self::Verify(args) => verify::verify(args, &runtime),
        }
    }
}

/// [`record`] blocks, so this runs it on another thread. The end of `--command-timeout` acts like an interrupt: a
/// backup with `--once` ends immediately, and a continuous backup first writes its last changes.
fn run(args: &RunArgs, runtime: &Background) -> anyhow::Result<()> {
    let (stop, stopped) = mpsc::channel();
    let work = {
        let (args, runtime, stop) = (args.clone(), runtime.clone(), stop.clone());
        move || record(&args, &runtime, stop, stopped)
    };
    let ended = runtime.wait(async {
        let mut recording = tokio::task::spawn_blocking(work);
        let ended = args.reach.within_timeout(&mut recording).await;
        if ended.is_err() && !args.once {
            // Without a receiver, the recorder has just ended.
            let _ = stop.send(());
            match tokio::time::timeout(STOP_TIMEOUT, recording).await {
                Ok(Ok(Ok(()))) => {}
                Ok(Ok(Err(error))) => errln!("{error:#}"),
                Ok(Err(_)) | Err(_) => errln!("{INCOMPLETE}"),
            }
        }
        ended
    });
    ended??
}

/// Backs up the cluster. `stop` and `stopped` are the channel that ends [`Recorder::run`].
fn record(
    args: &RunArgs,
    runtime: &Background,
    stop: mpsc::Sender<()>,
    stopped: mpsc::Receiver<()>,
) -> anyhow::Result<()> {
    let schedule = Schedule::new(args.every, args.full_every, args.keep)?;
    ensure!(
        !args.reach.is_fleet(),
        "a backup does not follow a tenant to its next cell: back up each cell, with --cell"
    );
    ensure!(
        !args.reach.reads_moved_copy(),
        "a backup has to be current; archive a moved copy with `daymark tenant save`"
    );
    let mut to = args.store.location(&args.to, runtime);
    to.recipients = args.keys.recipients()?.map(Arc::new);
    to.progress = with_remedies(&to.progress, args.reach.clone());
    let (config, caller) = args.reach.settings()?;
    let mut recorder = Recorder::new(&Access::of(config, caller), &to, schedule)?;
    if args.without_tenants {
        recorder.exclude_tenants();
        errln!("warning: with --without-tenants, only the full backups have the tenants");
    } else if let Some(name) = args.reach.tenant() {
        errln!("backing up only the tenant {name}");
    }
    if let Some(address) = args.listen_metrics {
        metrics::serve(runtime, address, recorder.last_success())?;
    }
    if args.once {
        return recorder.run_once().map_err(|error| explain(&args.reach, error));
    }
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let mut signals = runtime.wait(async { signal(kind) })?;
        let stop = stop.clone();
        runtime.spawn(async move { while signals.recv().await.is_some() && stop.send(()).is_ok() {} });
    }
    recorder.run(stopped).map_err(|error| explain(&args.reach, error))
}

/// Adds remedies to the failed calls that the recorder of the cluster reports to `display`.
fn with_remedies(display: &Progress<Event>, reach: ClientFlags) -> Progress<Event> {
    use RecorderEvent::{Interrupted, TenantsUnlisted, UpkeepFailed};
    display.nested(move |mut event| {
        if let Event::Recorder { tenant: None, event } = &mut event
            && let Interrupted(error) | TenantsUnlisted(error) | UpkeepFailed(error) = event
        {
            *error = Error::new(error.kind(), format!("{:#}", explain(&reach, error.clone())));
        }
        event
    })
}

fn explain(reach: &ClientFlags, error: Error) -> anyhow::Error {
    let Some(cause) = error.client_error() else { return error.into() };
    let explained = reach.explain(cause.clone(), NEEDS_ROOT);
    if error.kind() == ErrorKind::Incomplete { explained.context(INCOMPLETE) } else { explained }
}
