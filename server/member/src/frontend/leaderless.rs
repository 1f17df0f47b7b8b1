//! A client can require a leader for its stream (etcd's `WithRequireLeader`). This file decides when a member has been
//! without a leader for so long that such streams must end. Each thread that serves clients checks regularly whether
//! there is a leader, and records the result in its [`LeaderlessChecks`].

use std::time::Duration;

use daymark_core::limits;

/// Counts how many checks in a row have found no leader. There is one check in each `STREAM_CHECK_INTERVAL`. As in
/// etcd, the member counts checks and does not measure time. Otherwise, a suspension of the process would count as time
/// without a leader.
#[derive(Default)]
pub struct LeaderlessChecks {
    /// How many checks in a row have found no leader.
    without: u32,
    /// The applied index at the last check.
    applied: u64,
}

impl LeaderlessChecks {
    /// Whether a leader that this check finds has to prove its quorum: the last check has found none, and nothing was
    /// applied since. Call it once in each check.
    pub fn doubts_leader(&mut self, applied: u64) -> bool {
        std::mem::replace(&mut self.applied, applied) == applied && self.without > 0
    }

    /// Records that a check has waited `time` for a leader in vain. It counts as that many intervals.
    pub fn record_wait(&mut self, time: Duration) {
        self.without = self.without.saturating_add(time.div_duration_f32(limits::STREAM_CHECK_INTERVAL) as u32);
    }

    /// Records the result of a check. Returns true if there has been no leader for at least three times `election`, the
    /// election timeout.
    pub fn record(&mut self, has_leader: bool, election: Duration) -> bool {
        self.without = if has_leader { 0 } else { self.without.saturating_add(1) };
        !has_leader && self.without * limits::STREAM_CHECK_INTERVAL >= 3 * election
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_is_back_is_doubted_unless_it_commits() {
        let mut checks = LeaderlessChecks::default();
        assert!(!checks.doubts_leader(0));
        checks.record(false, Duration::from_secs(1));
        assert!(checks.doubts_leader(0));
        assert!(!checks.doubts_leader(1));
    }

    #[test]
    fn a_leader_is_missing_after_enough_checks() {
        let election = Duration::from_secs(1);
        let mut checks = LeaderlessChecks::default();
        for _ in 0..2 {
            assert!(!checks.record(true, election));
            // The time since the previous check does not matter.
            for number in 1..12 {
                assert!(!checks.record(false, election), "check {number}");
            }
            assert!(checks.record(false, election));
        }
    }
}
