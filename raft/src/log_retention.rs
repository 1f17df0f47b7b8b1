//! Decides how much of the Raft log may be released, that is, dropped (openraft says "purged"). An entry may be
//! released once its effect on the applied state is durable and no other member needs the entry. The server reports the
//! last entry with a durable effect, the durable position, through `Handle::release_log`. The module `driver` then
//! calls [`LogRetention::update`], and asks openraft to purge the log up to [`LogRetention::releasable`].

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;
use tokio::sync::watch;

use daymark_storage::LogId;
use daymark_storage::wal::Wal;

use crate::runtime::Instant;
use crate::types::{TypeConfig, log_id};

/// Bytes of log that a leader keeps for members that lag behind it. A member that needs more and does not catch up gets
/// a snapshot.
pub const LOG_KEPT_FOR_PEERS_BYTES: u64 = 512 << 20;

/// Bytes of log that a follower keeps. It does not know which entries the others lack, but it may become the leader.
/// Without this margin, members that are slightly behind would need a snapshot, and the quorum might have to wait for
/// it.
const LOG_KEPT_BY_FOLLOWERS_BYTES: u64 = 64 << 20;

/// A member whose lag exceeds the limit for peers gets a snapshot after this time without progress.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Decides which entries may be released.
///
/// A leader keeps the log for members that are behind, up to a number of bytes. The leader exceeds this limit for a
/// member that is still catching up. A member that has just received a large snapshot may lack more bytes than the
/// limit. Without the exception, that member would need one snapshot after the other. Once the member makes no
/// progress, the leader stops keeping the log for that member and sends a snapshot.
///
/// Invariant: `released <= min(durable state, entries that every peer has, snapshots that are being sent)`. A peer or a
/// snapshot does not count if the leader has stopped keeping the log for it.
pub(crate) struct LogRetention {
    /// The last entry that the state contains durably. Reporting the same value again also notifies the receivers,
    /// because openraft ignores a request for a snapshot while it is making one.
    durable: watch::Sender<Option<LogId>>,
    /// The newest entry that no peer needs, as far as this member knows.
    unneeded_by_peers: Mutex<Option<LogId>>,
    for_peers_bytes: AtomicU64,
    for_snapshots_bytes: AtomicU64,
}

impl Default for LogRetention {
    fn default() -> Self {
        Self {
            durable: watch::Sender::new(None),
            unneeded_by_peers: Mutex::new(None),
            for_peers_bytes: AtomicU64::new(LOG_KEPT_FOR_PEERS_BYTES),
            for_snapshots_bytes: AtomicU64::new(u64::MAX),
        }
    }
}

impl LogRetention {
    /// See [`Handle::set_log_retention`](crate::Handle::set_log_retention).
    pub(crate) fn set_limits(&self, for_peers_bytes: u64, for_snapshots_bytes: u64) {
        self.for_peers_bytes.store(for_peers_bytes, Ordering::Relaxed);
        self.for_snapshots_bytes.store(for_snapshots_bytes, Ordering::Relaxed);
    }

    /// Records that the state is durable up to `durable`. Logs an error and does nothing if that entry is beyond
    /// `committed_index`.
    pub(crate) fn note_durable(&self, durable: LogId, committed_index: Option<u64>) {
        if committed_index < Some(durable.index) {
            tracing::error!(%durable, "asked to release log entries that were not applied");
            return;
        }
        self.durable.send_if_modified(|known| {
            let is_later = *known <= Some(durable);
            *known = (*known).max(Some(durable));
            is_later
        });
    }

    /// Returns a receiver of the durable position. It is also notified when the same position is reported again.
    pub(crate) fn durable_changed(&self) -> watch::Receiver<Option<LogId>> {
        self.durable.subscribe()
    }

    /// The newest entry that may be released; `None` until the server has reported a durable position.
    /// `snapshot_in_use` is the last entry of the oldest snapshot that is being sent. The member that receives this
    /// snapshot needs all later entries. They are kept unless their size in `log` exceeds the limit
    /// `for_snapshots_bytes`. `log` is `None` only in tests.
    pub(crate) fn releasable(&self, log: Option<&Wal>, snapshot_in_use: Option<LogId>) -> Option<LogId> {
        let durable = (*self.durable.borrow())?;
        let kept_bytes = self.for_snapshots_bytes.load(Ordering::Relaxed);
        let may_keep = |snapshot: &LogId| log.is_none_or(|log| log.bytes_after(snapshot.index) <= kept_bytes);
        let snapshot = snapshot_in_use.filter(may_keep);
        [snapshot, *self.unneeded_by_peers.lock(), Some(durable)].into_iter().flatten().min()
    }

    /// Recomputes how much of the log is kept for other members. `snapshot_kept` is the last entry of the oldest
    /// snapshot whose transfer is running or may be resumed.
    ///
    /// Returns the ids of the members that lag too far, make no progress, and keep openraft from releasing the log. The
    /// caller closes the connection that carries entries to each such member, so that the member gets a snapshot.
    /// Returns `None` if the log is too short to release anything.
    pub(crate) fn update(
        &self,
        laggards: &mut Laggards,
        positions: &Positions,
        wal: &Wal,
        snapshot_kept: Option<LogId>,
        now: Instant,
    ) -> Option<Vec<u64>> {
        let kept_bytes = self.for_peers_bytes.load(Ordering::Relaxed);
        let cut_off = laggards.update(positions, kept_bytes, *self.durable.borrow(), now);
        let margin_bytes = if positions.are_unknown { kept_bytes.min(LOG_KEPT_BY_FOLLOWERS_BYTES) } else { 0 };
        let before_margin = wal.last_followed_by(margin_bytes)?;
        let snapshot = snapshot_kept.filter(|snapshot| wal.bytes_after(snapshot.index) <= kept_bytes);
        *self.unneeded_by_peers.lock() = positions.matched(&cut_off).chain(snapshot).chain([before_margin]).min();
        Some(cut_off.into_iter().filter(|id| positions.delays_release(*id)).collect())
    }
}

/// The state of replication at one moment: how much of the log this member has released and, on a leader, how much of
/// the log each other member has.
pub(crate) struct Positions {
    /// The last entry that openraft has purged from the log.
    pub(crate) released: Option<LogId>,
    /// Up to where openraft wants to release the log.
    to_release: Option<LogId>,
    others: Vec<Position>,
    /// Whether there are other members whose positions are unknown, because this member does not lead.
    are_unknown: bool,
}

struct Position {
    id: u64,
    /// The last entry that it has, once that is known.
    matched: Option<LogId>,
    /// Bytes of this member's log that the other member lacks.
    lacks_bytes: u64,
}

impl Positions {
    /// Reads the positions from openraft's metrics. `own_id` is the id of this member.
    pub(crate) fn new(metrics: &RaftMetrics<TypeConfig>, wal: &Wal, own_id: u64) -> Self {
        let has_others = metrics.membership_config.membership().nodes().any(|(id, _)| *id != own_id);
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != own_id);
        let others = others.map(|(id, matched)| {
            let matched = matched.as_ref().map(log_id);
            Position { id: *id, matched, lacks_bytes: wal.bytes_after(matched.unwrap_or_default().index) }
        });
        Self {
            released: metrics.purged.as_ref().map(log_id),
            to_release: metrics.snapshot.as_ref().map(log_id),
            others: others.collect(),
            are_unknown: has_others && metrics.replication.is_none(),
        }
    }

    /// The members that can continue with the present log. The others need a snapshot anyway.
    fn log_readers(&self) -> impl Iterator<Item = &Position> {
        self.others.iter().filter(|other| other.matched.is_none() || other.matched >= self.released)
    }

    /// The last entry of each log reader, except for those in `cut_off`.
    fn matched(&self, cut_off: &[u64]) -> impl Iterator<Item = LogId> {
        let kept = self.log_readers().filter(|other| !cut_off.contains(&other.id));
        kept.map(|other| other.matched.unwrap_or_default())
    }

    /// Whether openraft may be waiting for member `id` before it releases more.
    fn delays_release(&self, id: u64) -> bool {
        let is_awaited = |other: &Position| other.id == id && other.matched < self.to_release;
        self.released < self.to_release && self.log_readers().any(is_awaited)
    }
}

/// The members whose lag exceeds the bytes of log that a leader keeps for peers, and the progress of each. The caller
/// keeps this value between calls of [`LogRetention::update`].
#[derive(Default)]
pub(crate) struct Laggards(BTreeMap<u64, Progress>);

/// The smallest distance from the end of the log that a member has reached, and since when it has come no closer.
struct Progress {
    lacks_bytes: u64,
    since: Instant,
}

impl Laggards {
    /// Returns the members that have made no progress for too long.
    fn update(&mut self, positions: &Positions, kept_bytes: u64, durable: Option<LogId>, now: Instant) -> Vec<u64> {
        let mut before = mem::take(&mut self.0);
        let is_laggard = |other: &&Position| other.matched < durable && other.lacks_bytes > kept_bytes;
        for other in positions.log_readers().filter(is_laggard) {
            // Once its position is known, that counts as progress.
            let lacks_bytes = other.matched.map_or(u64::MAX, |_| other.lacks_bytes);
            let progress = before.remove(&other.id).filter(|progress| progress.lacks_bytes <= lacks_bytes);
            self.0.insert(other.id, progress.unwrap_or(Progress { lacks_bytes, since: now }));
        }
        let is_stuck = |progress: &Progress| now.duration_since(progress.since) >= CATCH_UP_TIMEOUT;
        self.0.iter().filter(|(_, progress)| is_stuck(progress)).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;

    const KEPT_BYTES: u64 = 5000;

    fn id(index: u64) -> Option<LogId> {
        Some(LogId { term: 1, index })
    }

    /// A log that begins behind entry 100, with ten bytes an entry, and what the members 2, 3, ... have of it.
    fn positions(last: u64, matched: &[Option<LogId>]) -> Positions {
        let lacks_bytes = |matched: &Option<LogId>| 10 * (last - matched.map_or(100, |id| id.index.max(100)));
        let other = |(id, matched): (u64, &Option<LogId>)| Position {
            id,
            matched: *matched,
            lacks_bytes: lacks_bytes(matched),
        };
        let others = (2..).zip(matched).map(other).collect();
        Positions { released: id(100), to_release: id(100), others, are_unknown: false }
    }

    #[test]
    fn only_a_member_far_behind_without_progress_is_cut_off() {
        let (mut laggards, start) = (Laggards::default(), runtime::now());
        let timeout = CATCH_UP_TIMEOUT.as_secs();
        for second in 0..3 * timeout {
            let last = 2000 + 100 * second;
            let (follows, catches_up, falls_behind) = (id(last - 500), id(last - 900 + second), id(1000 + 90 * second));
            let unknown_and_too_far_behind = [None, id(99)];
            let matched = [&[follows, catches_up, falls_behind][..], &unknown_and_too_far_behind].concat();
            let now = start + Duration::from_secs(second);
            let cut_off = laggards.update(&positions(last, &matched), KEPT_BYTES, id(last), now);
            assert_eq!(cut_off, if second < timeout { &[][..] } else { &[4, 5] }, "after {second} s");
        }
        let (last, now) = (id(9000), start + 3 * CATCH_UP_TIMEOUT);
        let known = positions(9000, &[id(8000); 5]);
        assert_eq!(laggards.update(&known, KEPT_BYTES, last, now), [4], "a snapshot has brought the others closer");
        assert_eq!(laggards.update(&known, KEPT_BYTES, id(8000), now), [], "nothing could be released without them");
    }

    #[test]
    fn the_log_is_kept_for_members_that_can_continue_with_it() {
        let matched = |matched: &[Option<LogId>], cut_off: &[u64]| positions(1000, matched).matched(cut_off).min();
        assert_eq!(matched(&[id(300), id(200)], &[]), id(200));
        assert_eq!(matched(&[id(300), id(200)], &[3]), id(300));
        assert_eq!(matched(&[id(300), id(99)], &[]), id(300), "what it needs is already released");
        assert_eq!(matched(&[id(300), None], &[]), Some(LogId::default()), "its position is not known yet");
        assert_eq!(matched(&[], &[]), None);
    }

    #[test]
    fn only_a_member_that_delays_a_release_is_disconnected() {
        let mut positions = positions(1000, &[id(300), id(700), id(99)]);
        assert!(!positions.delays_release(2), "everything is released that can be");
        positions.to_release = id(500);
        assert_eq!([2, 3, 4].map(|id| positions.delays_release(id)), [true, false, false]);
    }
}
