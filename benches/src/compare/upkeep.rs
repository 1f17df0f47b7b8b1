//! What operators do to a cluster while it serves a control plane: they scrape its metrics, and take a backup.

use std::{
    io::Read,
    os::unix::ffi::OsStrExt,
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

use crate::{cli::CommonArgs, interrupt, store, target};

const SCRAPE_PERIOD: Duration = Duration::from_secs(15);
const POLL_PERIOD: Duration = Duration::from_millis(250);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs `load` while all members are scraped. `backup` says when the first endpoint saves a snapshot, and where. Waits
/// for that snapshot, and fails if it fails.
pub fn beside<T>(args: &CommonArgs, backup: Option<(Duration, &Path)>, load: impl FnOnce() -> Result<T>) -> Result<T> {
    let (addresses, (running, ended)) = (target::addresses(args)?, oneshot::channel::<()>());
    let scrapes = async {
        loop {
            sleep(SCRAPE_PERIOD).await;
            for address in &addresses {
                // Prometheus also goes on after a failure.
                let _ = timeout(SCRAPE_PERIOD, store::metrics(address)).await;
            }
        }
    };
    let backup = async {
        let Some((delay, file)) = backup else { return Ok(()) };
        sleep(delay).await;
        timeout(SNAPSHOT_TIMEOUT, save(&args.target.config.endpoints[0], file)).await?
    };
    let upkeep = async {
        tokio::select! {
            (outcome, _) = async { tokio::join!(backup, ended) } => outcome.context("the snapshot failed"),
            () = scrapes => Ok(()),
        }
    };
    thread::scope(|scope| {
        let upkeep = scope.spawn(|| interrupt::block_on(upkeep));
        let outcome = load();
        drop(running);
        let kept = upkeep.join().map_err(|_| anyhow!("a thread has panicked"))?;
        outcome.and_then(|outcome| kept.map(|()| outcome))
    })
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
    Ok(std::fs::remove_file(file)?)
}
