//! Watches the old cluster for `daymark migrate`, and queues its revisions until they are replayed.
//!
//! A broken watch resumes by revision number. If the old cluster was restored or rebuilt meanwhile, the same numbers
//! belong to other writes, and the new cluster would become a mixture of two histories. So the history is checked after
//! each break, before any further revision is queued.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daymark_client::history::{Fingerprint, Verdict};
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{Client, KeyRange};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::is_transient;
use super::transaction::Revision;
use crate::{Context, Result};

/// The memory for buffered revisions: a quarter of an hour at 1,000 writes of 1 KiB a second. When it is full, the
/// watch is no longer read, and later revisions stay in the history of the old cluster.
pub const BACKLOG_BYTES_MAX: u32 = 1 << 30;
/// The same for a shadow, which may share a machine with the old cluster, and is cheap to start again.
pub const SHADOW_BACKLOG_BYTES_MAX: u32 = 256 << 20;
/// How often a quiet watch is looked at for a break, and the pause before a check is tried again.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

type Queued = Result<(Revision, OwnedSemaphorePermit)>;

/// A queue of revisions that have arrived from the old cluster but are not replayed yet. Its memory is bounded.
pub struct Backlog {
    /// An error is the last item.
    pub revisions: mpsc::UnboundedReceiver<Queued>,
    pub history: WatchedHistory,
}

/// What the watch has seen of the old cluster. Clones share it.
#[derive(Clone)]
pub struct WatchedHistory {
    old: Client,
    /// Of the last revision that has arrived. It has no summary: a comparison of all keys does that work.
    fingerprint: Arc<Mutex<Fingerprint>>,
    epoch: Arc<AtomicU64>,
}

impl Backlog {
    /// Starts a task that watches all keys of the cluster `old` and queues every revision after `revision`.
    /// `cluster_id` is the id that this cluster has to keep, and `bytes_max` bounds the queue.
    pub async fn after(old: &Client, cluster_id: u64, revision: i64, bytes_max: u32) -> Result<Self> {
        let options = WatchOptions { start_revision: revision + 1, ..WatchOptions::default() };
        let watcher = old.watch().start(KeyRange::All, options).await.context("the old cluster")?;
        let mut fingerprint = Fingerprint::default();
        (fingerprint.cluster_id, fingerprint.revision) = (cluster_id, revision);
        let (fingerprint, epoch) = (Arc::new(Mutex::new(fingerprint)), Arc::new(AtomicU64::new(watcher.epoch())));
        let history = WatchedHistory { old: old.clone(), fingerprint, epoch };
        let ((sender, revisions), watched) = (mpsc::unbounded_channel(), history.clone());
        tokio::spawn(async move {
            tokio::select! {
                Err(error) = watched.follow(watcher, &sender, bytes_max) => drop(sender.send(Err(error))),
                () = sender.closed() => {}
            }
        });
        Ok(Self { revisions, history })
    }
}

impl WatchedHistory {
    /// The [epoch](Watcher::epoch) of the watch. A fingerprint has only samples, so a comparison of all keys counts
    /// only as long as this number stays the same.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Fails if the old cluster has another history than the one that was watched.
    pub async fn check(&self) -> Result<()> {
        let fingerprint = self.fingerprint.lock().clone();
        match self.old.history(KeyRange::All).check(&fingerprint).await.context("the old cluster")? {
            Verdict::Replaced(difference) => {
                fail!(Diverged, "the history of the old cluster was replaced: {difference}")
            }
            Verdict::Same | Verdict::Compacted { .. } => Ok(()),
        }
    }

    /// Queues revisions until the queue is dropped.
    async fn follow(&self, mut watcher: Watcher, queue: &mpsc::UnboundedSender<Queued>, bytes_max: u32) -> Result<()> {
        let memory = Arc::new(Semaphore::new(bytes_max as usize));
        while !queue.is_closed() {
            let update = timeout(CHECK_INTERVAL, watcher.next()).await;
            if self.epoch.swap(watcher.epoch(), Ordering::Relaxed) != watcher.epoch() || matches!(update, Ok(Err(_))) {
                while let Err(error) = self.check().await {
                    if !is_transient(&error) {
                        return Err(error);
                    }
                    sleep(CHECK_INTERVAL).await;
                }
            }
            let Ok(update) = update else { continue };
            let Some(Update::Events(events)) = update.context("the watch of the old cluster has ended")? else {
                continue;
            };
            self.fingerprint.lock().advance(&events);
            for revision in Revision::split(events) {
                let bytes = u32::try_from(revision.bytes()).unwrap_or(u32::MAX).min(bytes_max);
                let permit = memory.clone().acquire_many_owned(bytes).await.expect("the semaphore is never closed");
                let _ = queue.send(Ok((revision, permit)));
            }
        }
        Ok(())
    }
}
