//! Lets watchers that keep up outlive a compaction.
//!
//! A watcher can be behind through no fault of its client. A follower that catches up applies megabytes of writes and the
//! next compaction within milliseconds, and apply leaves events or their previous values to history when they take too
//! much memory. So before apply publishes a compaction, it gives each engine a pin of the history. The engine serves its
//! existing watchers from there, and drops the pin as soon as they have passed the compaction or have stopped reading.

use std::collections::VecDeque;
use std::sync::Arc;

use daymark_storage::mvcc::{Keyspace, Pin};

use super::Engine;
use super::watcher::WatcherState;
use crate::published::mailbox::{Compaction, Mailbox};

/// History is given up when the clients that need it have not read a response for so many ticks (10 s).
pub(super) const STALLED_TICKS_MAX: u64 = 100;
/// It is also given up so many ticks (5 minutes) after its compaction, so that a slow client cannot fill the disk.
const KEPT_TICKS_MAX: u64 = 3000;

/// The compactions that some watchers may not have passed.
#[derive(Default)]
pub(super) struct KeptHistory {
    /// The oldest first, each with the tick of its arrival. Each begins where the one before it ends.
    compactions: VecDeque<(Compaction, u64)>,
    ticks: u64,
    /// A sum that changes while the clients that need the oldest one read, and the tick of its last change.
    progress: (i64, u64),
}

impl KeptHistory {
    /// The oldest revision that existing watchers can get.
    pub fn floor(&mut self, keyspace: &Keyspace, mailbox: &Mailbox) -> i64 {
        // This comes first, because a compaction is in the mailbox before it is published.
        let compact_revision = keyspace.compact_revision();
        while let Some(next) = mailbox.pop_compaction() {
            if self.compactions.back().is_none_or(|(last, _)| last.to != next.from) {
                self.compactions.clear();
                self.progress = (0, self.ticks);
            }
            self.compactions.push_back((next, self.ticks));
        }
        // A snapshot, or a jump of the revision, leaves a hole in the history.
        while self.compactions.pop_front_if(|(first, _)| !first.pin.is_of(keyspace)).is_some() {}
        if self.compactions.back().is_some_and(|(last, _)| last.to < compact_revision) {
            self.compactions.clear();
        }
        self.compactions.front().map_or(compact_revision, |(first, _)| first.from)
    }

    /// A pin of all history from [`Self::floor`] on.
    pub fn pin(&mut self, keyspace: &Keyspace, mailbox: &Mailbox) -> Arc<Pin> {
        let current = keyspace.pin();
        self.floor(keyspace, mailbox);
        self.compactions.front().map_or_else(|| Arc::new(current), |(first, _)| first.pin.clone())
    }
}

/// Whether `engine` keeps compacted history. It then needs its ticks.
pub fn is_kept(engine: &Engine) -> bool {
    !engine.kept.compactions.is_empty()
}

/// Drops the history that the engine has passed, unless a watcher is behind.
#[inline]
pub(super) fn release_passed(engine: &mut Engine) {
    if !is_kept(engine) && !engine.mailbox.has_compaction() {
        return;
    }
    engine.kept.floor(&engine.keyspace, &engine.mailbox);
    if engine.stats().behind == 0 {
        let passed = if engine.watchers.is_empty() { i64::MAX } else { engine.cursor };
        engine.kept.compactions.retain(|(compaction, _)| compaction.to > passed);
    }
}

/// Drops the history that no watcher needs, or that has been kept for too long. This looks at all watchers.
pub(super) fn on_tick(engine: &mut Engine) {
    let kept = &mut engine.kept;
    kept.ticks += 1;
    while let Some((first, since)) = kept.compactions.front() {
        let mut waits_for_member = engine.cursor < first.to;
        let mut parked = None::<i64>;
        for watcher in
            engine.watchers.values().filter(|watcher| (first.from..=first.to).contains(&watcher.next_revision))
        {
            match watcher.state {
                WatcherState::Queued | WatcherState::Scanned => waits_for_member = true,
                WatcherState::Parked => {
                    let read = engine.streams[watcher.stream].sink.progress().map_or(0, i64::from);
                    parked = Some(parked.unwrap_or(0).wrapping_add(watcher.next_revision + read));
                }
                WatcherState::Live | WatcherState::Future | WatcherState::Compacted | WatcherState::HandedBack => {}
            }
        }
        if waits_for_member || parked != Some(kept.progress.0) {
            kept.progress = (parked.unwrap_or(0), kept.ticks);
        }
        let is_overdue = kept.ticks - kept.progress.1 >= STALLED_TICKS_MAX || kept.ticks - since >= KEPT_TICKS_MAX;
        if (waits_for_member || parked.is_some()) && !is_overdue {
            return;
        }
        kept.compactions.pop_front();
    }
}
