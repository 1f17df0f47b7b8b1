//! Makes a leader transfer leadership when the disk of its log hangs. The followers still receive entries and
//! heartbeats, so they would not replace the leader. But such a leader does not count towards a quorum: it cannot make
//! an entry durable or save a vote. The module `status` calls [`DiskWatch::check`] several times per election timeout.
//!
//! The new leader's disk must be several times as fast as the old leader's. The measure is the time to make one entry
//! durable. If all disks are slow, a change of leader only costs more syncs. Two equal disks differ by a factor of two
//! at most: an entry needs one sync at best, and two syncs if another sync is already in progress.
//!
//! Upstream: openraft leaves this decision to the application and only offers `Trigger::transfer_leader`, so this file
//! is permanent.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use daymark_storage::LogId;

use crate::leader_transfer;
use crate::leadership::CHECKS_PER_ELECTION;
use crate::runtime::{self, Instant};
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::types::log_id;

/// The leader's disk is too slow if an entry takes this many times as long as on another disk, plus half an election
/// timeout.
const SLOWER_MAX: u32 = 3;

/// Measures how long the leader's disk takes to make an entry durable, and transfers leadership if the disk hangs.
#[derive(Default)]
pub(crate) struct DiskWatch(Option<AwaitedEntry>);

/// An entry that is not durable on this member yet.
struct AwaitedEntry {
    entry: LogId,
    /// The term in which this member began to wait for it.
    term: u64,
    /// When the entry was seen as the last one of the log.
    since: Instant,
    /// The last durable entry at that time.
    durable: Option<LogId>,
    /// A lower bound for the time that the fastest other member needed to make the entry durable.
    taken: Option<Duration>,
}

impl DiskWatch {
    /// Called regularly on a leader that has other voters. Measures, for one entry at a time, how long the disk takes.
    /// Starts a transfer in the background if the disk is too slow and the other voters can elect a leader without this
    /// member.
    pub(crate) fn check(&mut self, raft: &DaymarkRaft, shared: &Arc<Shared>) {
        let durable = raft.watch_log_progress().get().and_then(|flushed| flushed.last_log_id).map(|id| log_id(&id));
        self.update(shared.leadership.term(), shared.last_log_id(), durable, runtime::now());
        let Some(awaited) = &mut self.0 else { return };
        let waited = runtime::now().duration_since(awaited.since);
        let has_it = |id: &u64| leader_transfer::acknowledged(raft, *id) >= Some(awaited.entry);
        let Some(to) = leader_transfer::most_advanced(raft, shared, |_| true).filter(has_it) else { return };
        // The other member may have had the entry since just after the last check.
        let taken = *awaited.taken.get_or_insert(waited.saturating_sub(shared.election / CHECKS_PER_ELECTION));
        let is_leaving = shared.leadership.is_transferring() || shared.leadership.holds_proposals();
        if waited < shared.election / 2 + SLOWER_MAX * taken || is_leaving {
            return;
        }
        if can_others_elect(raft, shared, awaited, waited) {
            let waited_ms = waited.as_millis() as u64;
            tracing::warn!(waited_ms, to = shared.label(to), "the disk of the log hangs: handing leadership over");
            let transfer = leader_transfer::hand_over_soon(raft.clone(), shared.clone(), to);
            // After a failure the next check decides again.
            runtime::spawn(async move { _ = transfer.await });
        }
    }

    /// Begins to time `last`, the last entry of the log, unless an earlier entry is still being timed.
    ///
    /// A measurement ends with its term. Nobody checks the disk while this member follows, and `durable` is `None` for
    /// a moment after each new vote, so an entry from hours ago could seem to be still waiting.
    fn update(&mut self, term: u64, last: Option<LogId>, durable: Option<LogId>, now: Instant) {
        let is_awaited = |entry: &LogId| durable < Some(*entry);
        if self.0.as_ref().is_none_or(|awaited| awaited.term != term || !is_awaited(&awaited.entry)) {
            self.0 =
                last.filter(is_awaited).map(|entry| AwaitedEntry { entry, term, since: now, durable, taken: None });
        }
    }
}

/// Whether the other members can soon elect a leader without this member, which cannot save a vote. A quorum of them
/// must have the entry, and must have answered since it was written. Members that lacked earlier entries count, too,
/// because a leader that cannot read its disk may never send them.
fn can_others_elect(raft: &DaymarkRaft, shared: &Shared, awaited: &AwaitedEntry, waited: Duration) -> bool {
    let answers = raft.metrics().borrow_watched().heartbeat.clone().unwrap_or_default();
    let is_there = |id: &u64| answers.get(id).is_some_and(|at| at.is_some_and(|at| at.elapsed() < waited));
    let can_vote = |id: &u64| {
        let acknowledged = leader_transfer::acknowledged(raft, *id);
        acknowledged >= Some(awaited.entry) || acknowledged < awaited.durable
    };
    let view = shared.leadership.view();
    let others = view.voters.iter().filter(|id| **id != shared.member_id);
    others.filter(|id| is_there(id) && can_vote(id)).count() > view.voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_ends_with_its_term() {
        let (mut watch, start) = (DiskWatch::default(), runtime::now());
        let mut timed = |term, index, secs| {
            watch.update(term, Some(LogId { term, index }), None, start + Duration::from_secs(secs));
            watch.0.as_ref().map(|awaited| (awaited.entry.index, (awaited.since - start).as_secs()))
        };
        assert_eq!(timed(2, 10, 0), Some((10, 0)));
        assert_eq!(timed(2, 11, 1), Some((10, 0)), "the first entry is still not durable");
        assert_eq!(timed(4, 90, 3600), Some((90, 3600)));
    }
}
