//! The watch metrics of one net thread (a thread that serves client connections). Only that thread can access its watch
//! engine, so it periodically copies the engine's [`Stats`] into atomics. The code that reports metrics adds up the
//! values of all threads.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Stats;

/// A copy of the [`Stats`] of a net thread, which that thread updates periodically. Every thread can read it.
#[derive(Default)]
pub struct WatchGauges {
    /// Open watch streams.
    pub streams: AtomicU64,
    pub watchers: AtomicU64,
    /// Watchers that are not up to date.
    pub behind: AtomicU64,
    /// Events sent since the member started, counted once per watcher.
    pub events_sent: AtomicU64,
    /// The number of revisions that readers can already see, but that the engine has not delivered yet. The net thread
    /// computes the difference itself, because another thread would compare values from different moments.
    pub pending: AtomicU64,
}

impl WatchGauges {
    /// Copies the values from `stats`.
    pub fn store(&self, stats: &Stats) {
        self.streams.store(stats.streams as u64, Ordering::Relaxed);
        self.watchers.store(stats.watchers as u64, Ordering::Relaxed);
        self.behind.store(stats.behind as u64, Ordering::Relaxed);
        self.events_sent.store(stats.events_sent, Ordering::Relaxed);
        self.pending.store(stats.pending, Ordering::Relaxed);
    }
}
