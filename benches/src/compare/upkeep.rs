//! What operators do to a cluster while it serves a control plane: they scrape its metrics, and take a backup.

use std::{
    fs::{self, DirBuilder},
    io::Read,
    os::unix::{ffi::OsStrExt, fs::DirBuilderExt},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use crate::{cli::CommonArgs, interrupt, stalls::ChoreLog, store, target};

const SCRAPE_PERIOD: Duration = Duration::from_secs(15);
const POLL_PERIOD: Duration = Duration::from_millis(250);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs `load` while all members are scraped. `backup` says when the first endpoint saves a snapshot, and names a
/// new directory for it. Waits for that snapshot, and fails if it fails.
pub fn beside<T>(args: &CommonArgs, backup: Option<(Duration, &Path)>, load: impl FnOnce() -> Result<T>) -> Result<T> {
    let (addresses, (running, ended)) = (target::addresses(args)?, oneshot::channel::<()>());
    let log = &args.scope.chores;
    if let Some((_, directory)) = backup {
        let created = DirBuilder::new().mode(0o700).create(directory);
        created.with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let scrapes = async {
        loop {
            sleep(SCRAPE_PERIOD).await;
            let scrape = async {
                for address in &addresses {
                    // Prometheus also goes on after a failure.
                    let _ = timeout(SCRAPE_PERIOD, store::metrics(address)).await;
                }
            };
            log.record("scrape", scrape).await;
        }
    };
    let snapshot = async {
        let Some((delay, directory)) = backup else { return Ok(()) };
        sleep(delay).await;
        timeout(SNAPSHOT_TIMEOUT, back_up(&args.target.config.endpoints[0], &directory.join("snapshot.db"), log))
            .await?
    };
    let upkeep = async {
        tokio::select! {
            (outcome, _) = async { tokio::join!(snapshot, ended) } => outcome.context("the snapshot failed"),
            () = scrapes => Ok(()),
        }
    };
    thread::scope(|scope| {
        let upkeep = scope.spawn(|| interrupt::block_on(upkeep));
        let outcome = load();
        drop(running);
        let kept = upkeep.join().map_err(|_| anyhow!("a thread has panicked"))?;
        // An interrupted snapshot leaves a part of its file.
        backup.iter().try_for_each(|(_, directory)| fs::remove_dir_all(directory))?;
        outcome.and_then(|outcome| kept.map(|()| outcome))
    })
}

async fn back_up(endpoint: &str, file: &Path, log: &ChoreLog) -> Result<()> {
    log.record("snapshot", save(endpoint, file)).await?;
    Ok(log.record("deletion of the snapshot", async { fs::remove_file(file) }).await?)
}

/// Runs the command of a backup job, whose checksum and writes load the machine, too.
async fn save(endpoint: &str, file: &Path) -> Result<()> {
    struct Job(Child);
    impl Drop for Job {
        fn drop(&mut self) {
            let _ = self.0.kill().and_then(|()| self.0.wait());
        }
    }
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["etcdctl", "--endpoints", endpoint]);
    command.args(endpoint.starts_with("https:").then_some("--insecure-skip-tls-verify"));
    command.args(["snapshot", "save"]).arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    // They may describe a real cluster.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_bytes().starts_with(b"ETCDCTL_")) {
        command.env_remove(name);
    }
    super::servers::die_with_thread(&mut command);
    let mut job = Job(command.env_remove("DAYMARK_TENANT").spawn()?);
    while job.0.try_wait()?.is_none() {
        sleep(POLL_PERIOD).await;
    }
    let mut complaint = String::new();
    job.0.stderr.take().context("it is piped")?.read_to_string(&mut complaint)?;
    ensure!(job.0.wait()?.success(), "{}", complaint.trim());
    Ok(())
}
