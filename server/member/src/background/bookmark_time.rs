//! Decides which time a tick for bookmarks carries, so that a wrong wall clock loses no bookmark.
//!
//! A tick with the time `t` starts every new lag at `t`, and loses every bookmark whose deadline, the start of its lag
//! plus its limit, is at most `t`. The leader therefore measures each lag with its monotonic clock, and a tick reaches
//! a deadline only once that lag has really lasted for its limit ([`Lags`]). Only the part of a lag that has passed
//! before the election comes from wall clocks, and then from those of a majority ([`ClusterClock`]).
//!
//! The caller passes all clock readings in, so tests need no clock.

use std::collections::BTreeMap;
use std::time::Instant;

use daymark_state::apply::state::bookmarks::rows::Listing;

/// A reading of this member's clocks.
#[derive(Clone, Copy)]
pub struct LocalTime {
    pub instant: Instant,
    pub unix_secs: i64,
}

impl LocalTime {
    /// What the wall clock would show at `instant` if it never jumped.
    fn unix_secs_at(self, instant: Instant) -> i64 {
        self.unix_secs.saturating_add(instant.duration_since(self.instant).as_secs() as i64)
    }
}

/// The time according to the voters. Both bounds hold even if the clocks of a minority are wrong, and they are equal if
/// all clocks are right.
#[derive(Clone, Copy)]
pub struct ClusterTime {
    instant: Instant,
    /// It is at least this late. `None` if the clocks of a majority are not known.
    unix_secs_min: Option<i64>,
    /// It is at most this late. This member's own time if the clocks of a majority are not known.
    unix_secs_max: i64,
}

/// Combines the wall clocks of the voters.
#[derive(Default)]
pub struct ClusterClock {
    /// The first upper bound from a majority. Counted on from there, it still holds after all clocks have jumped.
    first: Option<LocalTime>,
}

impl ClusterClock {
    /// Whether the clocks of a majority have been read at least once.
    pub fn is_set(&self) -> bool {
        self.first.is_some()
    }

    /// Returns the time. `ahead_secs` says how far the known clocks of the other voters are ahead of this member's, and
    /// `voters` counts all voters.
    pub fn read(&mut self, local: LocalTime, ahead_secs: &[i64], voters: usize) -> ClusterTime {
        let instant = local.instant;
        let mut clocks: Vec<_> = ahead_secs.iter().map(|ahead| local.unix_secs.saturating_add(*ahead)).collect();
        clocks.push(local.unix_secs);
        clocks.sort_unstable();
        let majority = voters / 2 + 1;
        let Some(spare) = clocks.len().checked_sub(majority) else {
            return ClusterTime { instant, unix_secs_min: None, unix_secs_max: local.unix_secs };
        };
        let unix_secs_max = clocks[majority - 1];
        let first = self.first.get_or_insert(LocalTime { instant, unix_secs: unix_secs_max });
        let unix_secs_min = Some(clocks[spare].min(first.unix_secs_at(instant)));
        ClusterTime { instant, unix_secs_min, unix_secs_max }
    }
}

/// One lag of a bookmark, from the tick that has started it.
struct Lag {
    /// When this member first saw it.
    seen_at: Instant,
    /// For how long it had lasted by then, at least.
    earlier_secs: i64,
    limit_secs: i64,
    /// A tick with this time or a later one loses the bookmark. `None` without a limit.
    deadline: Option<i64>,
}

impl Lag {
    fn exceeds_limit(&self, instant: Instant) -> bool {
        self.earlier_secs.saturating_add(instant.duration_since(self.seen_at).as_secs() as i64) >= self.limit_secs
    }
}

/// The next tick.
pub struct Tick {
    /// The time that it must carry, whatever it is proposed for.
    pub unix_secs: i64,
    /// Whether it would start a lag or lose a bookmark.
    pub is_due: bool,
}

/// The lags of one store's bookmarks, as this member has seen them whenever it led.
#[derive(Default)]
pub struct Lags {
    /// By the id of the bookmark, and the revision and the time at which the lag has started. Those without a limit are
    /// here too, because they may get one.
    started: BTreeMap<(i64, i64, i64), Lag>,
    /// Whether a lag waits for the tick that starts it.
    has_unstarted: bool,
    /// Whether this member has led since the last update, so that any further lag has only just started.
    is_current: bool,
}

impl Lags {
    /// Notes that this member does not lead. What it has measured stays valid.
    pub fn note_following(&mut self) {
        self.is_current = false;
    }

    /// Takes over the lags of the stored bookmarks. `listing` was read before `time`, and is `None` without bookmarks.
    pub fn update(&mut self, listing: Option<&Listing>, time: ClusterTime) {
        let known = std::mem::take(&mut self.started);
        let inherited_until = time.unix_secs_min.filter(|_| !self.is_current);
        self.is_current = true;
        self.has_unstarted = false;
        let Some(listing) = listing else { return };
        for record in &listing.records {
            let deadline = listing.journal_of(record).and_then(|journal| record.tick_due(journal));
            if record.behind_revision == 0 {
                self.has_unstarted |= deadline.is_some();
                continue;
            }
            let key = (record.bookmark.id, record.behind_revision, record.behind_unix_secs);
            // The lag may have started at the very end of its first second.
            let inherited_secs = |until: i64| until.saturating_sub(record.behind_unix_secs).max(1) - 1;
            let (seen_at, earlier_secs) = match known.get(&key) {
                Some(lag) => (lag.seen_at, lag.earlier_secs),
                None => (time.instant, inherited_until.map_or(0, inherited_secs)),
            };
            self.started.insert(key, Lag { seen_at, earlier_secs, limit_secs: record.max_lag().seconds, deadline });
        }
    }

    /// Returns the tick to propose at `time`. It carries the cluster's time, but reaches the deadlines of the lags that
    /// exceed their limits, and stays before all other deadlines. If both are not possible, a loss comes later.
    pub fn tick(&self, time: ClusterTime) -> Tick {
        let deadlines = |exceeds: bool| {
            let lags = self.started.values().filter(move |lag| lag.exceeds_limit(time.instant) == exceeds);
            lags.filter_map(|lag| lag.deadline)
        };
        let wanted_secs = deadlines(true).fold(time.unix_secs_max, i64::max);
        let unix_secs = deadlines(false).map(|deadline| deadline.saturating_sub(1)).fold(wanted_secs, i64::min);
        Tick { unix_secs, is_due: self.has_unstarted || deadlines(true).any(|deadline| deadline <= unix_secs) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use daymark_api::daymark::v1;
    use daymark_state::apply::state::bookmarks::rows::{JournalRecord, Record, Totals};

    use super::*;

    const EPOCH_SECS: i64 = 1_800_000_000;
    const LIMIT_SECS: i64 = 1800;
    const JUMPS_SECS: [i64; 4] = [7200, -7200, 600, -600];

    #[derive(Default)]
    struct Member {
        clock: ClusterClock,
        lags: Lags,
    }

    /// Members that run once a second, and the rows that they share.
    struct Cluster {
        start: Instant,
        real_secs: i64,
        members: Vec<Member>,
        /// How far the wall clock of each member is ahead of the real time.
        errors_secs: Vec<i64>,
        /// The errors as the pings of the previous second found them.
        pinged_secs: Vec<i64>,
        leader: usize,
        listing: Listing,
        /// For each bookmark, the real time at which it has to be lost, and whether it is.
        expected: Vec<(i64, bool)>,
    }

    impl Cluster {
        fn new(size: usize) -> Self {
            let totals = Totals { revisions: 1, bytes: 1 };
            let journal = JournalRecord { id: 1, totals, last_revision: 2, ..Default::default() };
            let mut cluster = Self {
                start: Instant::now(),
                real_secs: 0,
                members: (0..size).map(|_| Member::default()).collect(),
                errors_secs: vec![0; size],
                pinged_secs: vec![0; size],
                leader: 0,
                listing: Listing { records: Vec::new(), journals: vec![journal], quota_bytes: 0 },
                expected: Vec::new(),
            };
            cluster.run(10);
            cluster
        }

        /// Adds a bookmark that lags from now on.
        fn lag(&mut self, seconds: i64) {
            let max_lag = Some(v1::Lag { seconds, ..Default::default() });
            let bookmark = v1::Bookmark { id: self.expected.len() as i64, max_lag, ..Default::default() };
            self.listing.records.push(Record { bookmark, journal: 1, ..Default::default() });
            self.expected.push((self.real_secs + seconds, false));
        }

        fn run(&mut self, seconds: i64) {
            for _ in 0..seconds {
                self.real_secs += 1;
                (0..self.members.len()).for_each(|index| self.step(index));
                self.pinged_secs.clone_from(&self.errors_secs);
            }
        }

        fn step(&mut self, index: usize) {
            let instant = self.start + Duration::from_secs(self.real_secs as u64);
            let local = LocalTime { instant, unix_secs: EPOCH_SECS + self.real_secs + self.errors_secs[index] };
            let others = (0..self.members.len()).filter(|other| *other != index);
            let ahead_secs: Vec<_> = others.map(|other| self.pinged_secs[other] - self.errors_secs[index]).collect();
            let member = &mut self.members[index];
            let time = member.clock.read(local, &ahead_secs, ahead_secs.len() + 1);
            if index != self.leader {
                return member.lags.note_following();
            }
            member.lags.update(Some(&self.listing), time);
            let tick = member.lags.tick(time);
            // A tick may be proposed at any time, to delete old events.
            let has_changed = self.apply(tick.unix_secs);
            assert_eq!(has_changed, tick.is_due);
        }

        /// Does what a tick does to the rows, and fails if a bookmark is lost early. Returns whether a row has changed.
        fn apply(&mut self, unix_secs: i64) -> bool {
            let before = self.listing.records.clone();
            let journal = &self.listing.journals[0];
            self.listing.records.retain_mut(|record| {
                if record.tick_due(journal).is_none_or(|due| due > unix_secs) {
                    return true;
                }
                if record.behind_revision == 0 {
                    record.behind_revision = journal.last_revision;
                    record.behind_unix_secs = unix_secs;
                    return true;
                }
                let (due_secs, is_lost) = &mut self.expected[record.bookmark.id as usize];
                assert!(self.real_secs > *due_secs, "lost {} s early", *due_secs - self.real_secs);
                *is_lost = true;
                false
            });
            self.listing.records != before
        }

        fn move_leadership(&mut self) {
            self.leader = (self.leader + 1) % self.members.len();
        }

        fn restart(&mut self) {
            self.members.fill_with(Member::default);
        }

        /// Calls `event` every 100 seconds, until all bookmarks must be lost if none is late by more than `late_secs`.
        fn assert_all_lost(&mut self, late_secs: i64, event: impl Fn(&mut Self)) {
            let end_secs = self.expected.iter().map(|(due_secs, _)| due_secs + late_secs).max().unwrap();
            while self.real_secs < end_secs {
                event(self);
                self.run((end_secs - self.real_secs).min(100));
            }
            assert!(self.expected.iter().all(|(_, is_lost)| *is_lost), "{:?}", self.expected);
        }
    }

    #[test]
    fn right_clocks_lose_a_bookmark_at_its_limit() {
        for (size, limit_secs) in [(1, 1), (1, LIMIT_SECS), (3, LIMIT_SECS)] {
            let mut cluster = Cluster::new(size);
            cluster.lag(limit_secs);
            cluster.assert_all_lost(2, |_| {});
        }
    }

    #[test]
    fn a_jump_of_the_leaders_clock_does_not_move_the_limit() {
        for size in [1, 3] {
            for jump_secs in JUMPS_SECS {
                let mut cluster = Cluster::new(size);
                cluster.lag(LIMIT_SECS);
                cluster.run(60);
                cluster.errors_secs[0] = jump_secs;
                cluster.assert_all_lost(2, |_| {});
            }
        }
    }

    #[test]
    fn lags_from_before_during_and_after_a_jump_last_for_their_limits() {
        for size in [1, 3] {
            for jump_secs in JUMPS_SECS {
                let mut cluster = Cluster::new(size);
                for error_secs in [0, jump_secs, 0] {
                    cluster.errors_secs.fill(error_secs);
                    cluster.lag(LIMIT_SECS);
                    cluster.lag(100);
                    cluster.run(60);
                }
                cluster.assert_all_lost(10, |_| {});
            }
        }
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_limit_across_elections_and_restarts() {
        for wrong in 0..3 {
            for jump_secs in JUMPS_SECS {
                for restarts in [false, true] {
                    let mut cluster = Cluster::new(3);
                    cluster.errors_secs[wrong] = jump_secs;
                    cluster.lag(LIMIT_SECS);
                    cluster.run(60);
                    cluster.assert_all_lost(10, |cluster| {
                        cluster.move_leadership();
                        if restarts {
                            cluster.restart();
                        }
                    });
                }
            }
        }
    }

    #[test]
    fn a_jump_of_all_clocks_loses_no_bookmark_early_across_elections() {
        for jump_secs in JUMPS_SECS {
            let mut cluster = Cluster::new(3);
            cluster.lag(LIMIT_SECS);
            cluster.run(60);
            cluster.errors_secs.fill(jump_secs);
            cluster.assert_all_lost(200, Cluster::move_leadership);
        }
    }

    #[test]
    fn the_limit_holds_across_restarts_of_a_single_member() {
        let mut cluster = Cluster::new(1);
        cluster.lag(LIMIT_SECS);
        cluster.assert_all_lost(2, Cluster::restart);
    }

    #[test]
    fn a_leader_without_the_clocks_of_a_majority_counts_only_its_own_time() {
        let mut cluster = Cluster::new(1);
        cluster.lag(LIMIT_SECS);
        cluster.run(1);
        let local = LocalTime { instant: cluster.start, unix_secs: EPOCH_SECS + 7200 };
        let time = ClusterClock::default().read(local, &[], 3);
        let mut lags = Lags::default();
        lags.update(Some(&cluster.listing), time);
        let tick = lags.tick(time);
        assert!(!tick.is_due && !cluster.apply(tick.unix_secs));
    }
}
