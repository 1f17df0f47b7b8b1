//! The watch metrics of one net thread (a thread that serves client connections). Each net thread has a watch engine,
//! which delivers events to the watchers of the thread's connections. No other thread can access the engine, so the net
//! thread periodically copies the engine's [`Stats`] into atomics. The code that reports metrics adds up the values of
//! all threads.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Stats;

/// A copy of the [`Stats`] of one watch engine. The engine's net thread updates the copy, and every thread can read it.
#[derive(Default)]
pub struct WatchGauges {
    /// Open watch streams.
    pub streams: AtomicU64,
    pub watchers: AtomicU64,
    /// Watchers that are not up to date.
    pub behind: AtomicU64,
    /// Events sent since the member started, counted once per watcher.
    pub events_sent: AtomicU64,
    /// The current revision of the store minus the last revision that the engine has processed, or 0 without watchers.
    /// The net thread computes this difference, because another thread would read the two revisions at different times.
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
