//! Runs the merges that free the space of garbage, for all stores. Daymark calls a RocksDB compaction a merge, to
//! distinguish it from etcd's compaction of the key history. The caller chooses what to merge.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use daymark_state::published::Published;
use daymark_storage::mvcc::Merge;

/// Merges take at most this part of all cores. So on a smaller host, each is followed by a pause unless it was urgent.
const CORES_PER_MERGE: usize = 8;
/// The pause after a merge that has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// Runs one merge at a time, with pauses in between.
pub struct Merger {
    /// The thread of the running merge. It returns when the next one may begin, or `None` after a failure. A merge may
    /// take minutes, so a member that stops aborts it.
    running: Option<JoinHandle<Option<Instant>>>,
    paused_until: Instant,
}

impl Default for Merger {
    fn default() -> Self {
        Self { running: None, paused_until: Instant::now() }
    }
}

impl Merger {
    /// If a merge has ended since the last call, returns whether it has succeeded.
    pub fn take_ended(&mut self) -> Option<bool> {
        let next = self.running.take_if(|running| running.is_finished())?.join().ok().flatten();
        self.paused_until = next.unwrap_or_else(|| Instant::now() + FAILURE_PAUSE);
        Some(next.is_some())
    }

    /// Whether the last merge and the pause after it are over.
    pub fn is_free(&self) -> bool {
        self.running.is_none() && Instant::now() >= self.paused_until
    }

    /// Starts `merge` on a new thread. `zero` is the state of tenant zero, whose backend has the rows of all stores.
    pub fn start(&mut self, zero: &Published, merge: Merge, is_urgent: bool) {
        let merges = zero.keyspace.merges();
        let work = move || {
            let (begun, family) = (Instant::now(), merge.family.name());
            let failed = |error: &_| tracing::warn!(%error, family, "garbage stays in the files, to be tried again");
            merges.run(&merge).inspect_err(failed).ok()?;
            tracing::debug!(family, took = ?begun.elapsed(), "merged files with garbage");
            let factor = (CORES_PER_MERGE.div_ceil(daymark_storage::cores::count().max(2)) - 1) as u32;
            Some(Instant::now() + if is_urgent { Duration::ZERO } else { factor * begun.elapsed() })
        };
        match thread::Builder::new().name("merge".into()).spawn(work) {
            Ok(running) => self.running = Some(running),
            Err(error) => tracing::warn!(%error, "the thread \"merge\" could not be started"),
        }
    }
}
