//! `daymark backup`: continuous backups. `run` records every change of a cluster in a directory or an S3 bucket, and
//! `restore` creates a data directory with the state at any recorded revision or second. `run` is an ordinary client of
//! the cluster, so it can also back up etcd.
//!
//! `run` writes full backups, which are etcd snapshots, and files of changes, which hold watch events.
//!
//! ```text
//! revisions   100 ─────────── 180 ─────────── 260 ─────────── 340
//! changes     ├── 101..180 ──┤├── 181..260 ──┤├── 261..340 ──┤       one file a minute, without gaps
//! full        ▲ 100                     ▲ 231                         one file a day
//! ```
//!
//! A restore starts from the newest full backup before the wanted revision, and applies the changes that follow that
//! backup. `docs/formats/backup.md` describes the files. Each tenant has such files of its own, see `roster.rs`.

mod answer;
mod aws_variables;
mod bucket;
#[doc(hidden)]
pub mod bundle;
mod bundles;
#[doc(hidden)]
pub mod catalog;
#[doc(hidden)]
pub mod changes;
mod choice;
mod clouds;
mod compare;
mod decrypted;
mod encryption;
mod expiry;
mod list;
mod metrics;
mod newest;
mod parts;
pub mod past;
mod past_flags;
mod place;
mod recorder;
mod replay;
mod restore;
#[doc(hidden)]
pub mod roster;
mod s3;
mod scratch;
mod storage;
mod tenant_restore;
mod transport;
mod verify;

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, Subcommand};

use self::list::ListArgs;
pub use self::newest::{BackupsFlags, NewestBackup};
pub use self::past_flags::PastFlags;
use self::place::Place;
use self::recorder::{INCOMPLETE, Recorder, Schedule};
use self::restore::RestoreArgs;
use self::verify::VerifyArgs;
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, duration};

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
    store: s3::Flags,
    #[command(flatten)]
    keys: encryption::EncryptFlags,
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
    ensure!(!args.every.is_zero() && !args.full_every.is_zero(), "--every and --full-every must be above 0");
    ensure!(
        !args.reach.is_fleet(),
        "a backup does not follow a tenant to its next cell: back up each cell, with --cell"
    );
    let place = Place::open(&args.to, &args.store, runtime)?.encrypting(&args.keys)?;
    place.create()?;
    let schedule = Schedule { every: args.every, full_every: args.full_every, keep: args.keep };
    let mut recorder = Recorder::new(runtime, &args.reach, place, schedule)?;
    if args.without_tenants {
        errln!("warning: with --without-tenants, only the full backups have the tenants");
    } else if let Some(name) = args.reach.tenant() {
        errln!("backing up only the tenant {name}");
    } else {
        recorder.include_tenants(args.once)?;
    }
    if let Some(address) = args.listen_metrics {
        metrics::serve(runtime, address, recorder.last_success())?;
    }
    if args.once { recorder.run_once() } else { recorder.run(stop, stopped) }
}
