//! Facts that help an operator find out why a cluster does not form or commit: whether this member serves clients yet,
//! signs that members were configured for different clusters, and whether its log takes entries. They go into the
//! member's status, which `daymark status` reads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::MemberStatus;
use daymark_core::status::{self, Audience};
use daymark_storage::wal::Wal;
use parking_lot::Mutex;

/// Requests for the member list belong to one series if they are at most this far apart. A member of another cluster
/// asks every 5 s.
const QUESTION_GAP_MAX: Duration = Duration::from_secs(12);

/// A jump of the clock is reported for this long.
const CLOCK_JUMP_MEMORY: Duration = Duration::from_mins(15);

/// The facts for `daymark status`. The member's behaviour does not depend on them.
#[derive(Default)]
pub struct Diagnosis {
    is_serving: AtomicBool,
    /// Cause and remedy, by the member whose peer URL leads to another cluster.
    other_clusters: Mutex<BTreeMap<u64, (String, String)>>,
    /// The times of the first and the last request in the latest series of requests for the member list.
    questions: Mutex<Option<(Instant, Instant)>>,
    /// When the clock has last jumped, and by how many seconds.
    clock_jump: Mutex<Option<(Instant, f64)>>,
    log: OnceLock<Wal>,
    /// Weak, because the source holds the published state.
    status: OnceLock<Weak<status::Source>>,
}

/// Whether the member's log takes entries.
#[derive(Default)]
pub struct LogHealth {
    /// The disk has no space for the next segment. Entries are taken until the present one is full.
    pub is_full: bool,
    /// At least 1 while anything else waits, such as a vote. A member accepts no entries before its vote is durable.
    pub unsynced_entries: u64,
    /// For at least this long, these have waited and none has become durable.
    pub stalled_for: Duration,
}

impl Diagnosis {
    /// Sets the source of [`Diagnosis::member_status`].
    pub fn follow_status(&self, source: &Arc<status::Source>) {
        self.status.get_or_init(|| Arc::downgrade(source));
    }

    /// The current status of the member. It is empty unless the net threads run.
    pub fn member_status(&self, audience: Audience) -> MemberStatus {
        self.status.get().and_then(Weak::upgrade).map(|source| source(audience)).unwrap_or_default()
    }

    /// Sets the log that [`Diagnosis::log_health`] looks at.
    pub fn follow_log(&self, log: Wal) {
        self.log.get_or_init(|| log);
    }

    /// The number of the log's syncs so far, and the time that they have taken.
    pub fn log_syncs(&self) -> (u64, Duration) {
        self.log.get().map(Wal::stats).map(|stats| (stats.sync_count, stats.sync_total)).unwrap_or_default()
    }

    /// Looks at the log.
    pub fn log_health(&self, now: Instant) -> LogHealth {
        let Some(log) = self.log.get() else { return LogHealth::default() };
        let (end, stats) = (log.last().map_or(0, |last| last.index + 1), log.stats());
        let unsynced_entries = end.saturating_sub(log.durable_end()).max(stats.unfinished_ops.min(1));
        LogHealth { is_full: log.check_space().is_err(), unsynced_entries, stalled_for: log.stalled_for(now) }
    }

    /// Records that the member serves clients from now on.
    pub fn note_serving(&self) {
        self.is_serving.store(true, Ordering::Relaxed);
    }

    /// Whether the member has finished its start and serves clients.
    pub fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    /// Records that the peer URL of `member_id` leads to a member of another cluster. `cause` and `remedy` are texts
    /// for the operator.
    pub fn note_other_cluster(&self, member_id: u64, cause: &str, remedy: &str) {
        self.other_clusters.lock().insert(member_id, (cause.to_owned(), remedy.to_owned()));
    }

    /// The cause and the remedy that were last recorded for `member_id` by [`Diagnosis::note_other_cluster`].
    pub fn other_cluster(&self, member_id: u64) -> Option<(String, String)> {
        self.other_clusters.lock().get(&member_id).cloned()
    }

    /// Records that the clock has just jumped forward by `secs`, or back if that is negative.
    pub fn note_clock_jump(&self, secs: f64, now: Instant) {
        *self.clock_jump.lock() = Some((now, secs));
    }

    /// The seconds of the last jump of the clock within 15 minutes, or zero.
    pub fn recent_clock_jump_secs(&self, now: Instant) -> f64 {
        self.clock_jump
            .lock()
            .filter(|(at, _)| now.duration_since(*at) < CLOCK_JUMP_MEMORY)
            .map_or(0.0, |(_, secs)| secs)
    }

    /// Records that a process outside the cluster has asked this member for the member list.
    pub fn note_member_list_request(&self, now: Instant) {
        let mut questions = self.questions.lock();
        let series = questions.filter(|(_, last)| now.duration_since(*last) <= QUESTION_GAP_MAX);
        *questions = Some((series.map_or(now, |(first, _)| first), now));
    }

    /// Returns how long processes outside the cluster have kept asking for the member list, or zero if they have
    /// stopped. A new member asks only while it starts. A long time therefore points to a member of another cluster.
    /// Such a member keeps asking as long as it mistakes this member for one of its peers.
    pub fn asked_for(&self, now: Instant) -> Duration {
        let series = self.questions.lock().filter(|(_, last)| now.duration_since(*last) <= QUESTION_GAP_MAX);
        series.map_or(Duration::ZERO, |(first, last)| last - first)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use daymark_storage::sim_disk::SimDisk;
    use daymark_storage::wal::{Identity, Vote, WalOptions};

    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant serves")]
    fn a_vote_that_is_not_written_stalls_the_log() {
        let identity = Identity { cluster_id: 1, member_id: 2 };
        let options = WalOptions { segment_bytes: 64 << 10, ..WalOptions::new("/log", identity) };
        let (log, mut worker, _) = Wal::open(Arc::new(SimDisk::new(1)), options).expect("a log");
        let (diagnosis, begun) = (Diagnosis::default(), Instant::now());
        diagnosis.follow_log(log.clone());
        let look = |secs| {
            let health = diagnosis.log_health(begun + Duration::from_secs(secs));
            (health.unsynced_entries, health.stalled_for.as_secs())
        };
        log.save_vote(Vote { term: 7, voted_for: Some(2), committed: false }, Box::new(|_| ())).expect("queued");
        assert_eq!([look(0), look(5)], [(1, 0), (1, 5)]);
        worker.step().expect("written");
        assert_eq!(look(6), (0, 0));
    }
}
