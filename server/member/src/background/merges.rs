//! Runs the merges that free the space of garbage. Daymark calls a RocksDB compaction a merge, to distinguish it from
//! etcd's compaction of the key history. The keyspace chooses the files, and [`super::upkeep`] regularly calls
//! [`Merger::step`].

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use daymark_state::published::{DiskSpace, Published};
use daymark_storage::Result;

/// Merges take at most a quarter of the time: each is followed by a pause of this many times its duration. There is no
/// pause while the disk is nearly full.
const PAUSE_FACTOR: u32 = 3;
/// The pause after a merge that has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// Runs one merge at a time, with pauses in between.
pub struct Merger {
    published: Arc<Published>,
    /// The thread of the running merge. It returns when the next one may begin. A merge may take minutes, so a member
    /// that stops aborts it.
    running: Option<JoinHandle<Instant>>,
    paused_until: Instant,
}

impl Merger {
    /// Creates a merger for the keyspace in `published`, the member's shared state.
    pub fn new(published: Arc<Published>) -> Self {
        Self { published, running: None, paused_until: Instant::now() }
    }

    /// Starts a merge on a new thread, if one is worth its cost and the disk has the space for it. Starts none while the
    /// previous merge or the pause after it lasts.
    pub fn step(&mut self) -> Result<()> {
        let (published, merges) = (&self.published, self.published.keyspace.merges());
        if let Some(ended) = self.running.take_if(|running| running.is_finished()) {
            self.paused_until = ended.join().unwrap_or_else(|_| Instant::now() + FAILURE_PAUSE);
        }
        if self.running.is_some() || Instant::now() < self.paused_until {
            // An idle member would take its next step much later.
            published.activity.note();
            return Ok(());
        }
        let is_urgent = published.disk_space() != DiskSpace::Ok;
        let Some(merge) = merges.next(published.size.held_bytes(), published.free_bytes(), is_urgent)? else {
            return Ok(());
        };
        let work = move || {
            let (begun, family) = (Instant::now(), merge.family.name());
            if let Err(error) = merges.run(&merge) {
                tracing::warn!(%error, family, "garbage stays in the files, to be tried again");
                return Instant::now() + FAILURE_PAUSE;
            }
            tracing::debug!(family, took = ?begun.elapsed(), "merged files with garbage");
            Instant::now() + if is_urgent { Duration::ZERO } else { PAUSE_FACTOR * begun.elapsed() }
        };
        match thread::Builder::new().name("merge".into()).spawn(work) {
            Ok(running) => self.running = Some(running),
            Err(error) => tracing::warn!(%error, "the thread \"merge\" could not be started"),
        }
        Ok(())
    }
}
