//! A buffer of the most recent events. Each thread that serves clients has a watch engine, which delivers events to
//! watchers. The engine adds every [`AppliedBatch`] (the events of one write batch) to its [`Ring`]. Watchers that have
//! fallen slightly behind catch up from the ring; those that need older events have to read history from disk.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::published::mailbox::AppliedBatch;

/// The newest applied batches, with consecutive revisions. The oldest batches are dropped when the total size exceeds
/// `bytes_max`, but the newest one is always kept.
pub struct Ring {
    batches: VecDeque<Arc<AppliedBatch>>,
    bytes: usize,
    bytes_max: usize,
}

impl Ring {
    /// An empty ring.
    pub fn new(bytes_max: usize) -> Self {
        Self { batches: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Adds the next batch. If revisions are missing before the batch, the ring is emptied first, so that the ring has
    /// no gaps.
    pub fn push(&mut self, batch: Arc<AppliedBatch>) {
        if self.batches.back().is_some_and(|newest| newest.last_revision + 1 != batch.first_revision) {
            self.clear();
        }
        self.bytes += batch.bytes;
        self.batches.push_back(batch);
        while self.bytes > self.bytes_max && self.batches.len() > 1 {
            if let Some(oldest) = self.batches.pop_front() {
                self.bytes -= oldest.bytes;
            }
        }
    }

    /// Removes the batch that contains `revision`, and all earlier ones.
    pub fn remove_through(&mut self, revision: i64) {
        while let Some(oldest) = self.batches.pop_front_if(|batch| batch.first_revision <= revision) {
            self.bytes -= oldest.bytes;
        }
    }

    /// Removes everything.
    pub fn clear(&mut self) {
        self.batches.clear();
        self.bytes = 0;
    }

    /// The oldest revision in the ring, or `None` if the ring is empty.
    pub fn first_revision(&self) -> Option<i64> {
        self.batches.front().map(|batch| batch.first_revision)
    }

    /// Returns the first and the last revision that watchers can get from the ring, or `None` if the ring is empty. The
    /// last one is at most `cursor`, the revision up to which the engine has delivered events.
    pub fn span(&self, cursor: i64) -> Option<(i64, i64)> {
        let last = self.batches.back()?.last_revision;
        Some((self.first_revision()?, last.min(cursor)))
    }

    /// Returns the batch that contains `revision` and all later batches, oldest first. Returns `None` if the ring is
    /// empty or begins after `revision`.
    pub fn from(&self, revision: i64) -> Option<impl Iterator<Item = &Arc<AppliedBatch>>> {
        if self.first_revision()? > revision {
            return None;
        }
        let start = self.batches.partition_point(|batch| batch.last_revision < revision);
        Some(self.batches.iter().skip(start))
    }
}
