//! The data structure inside the [`Lessor`](super::lessor::Lessor), which tracks when leases expire. The structure
//! holds the deadline of every lease, a queue of expiries and a queue of checkpoints. A checkpoint records a lease's
//! remaining time in the replicated lease table, so that a new leader does not restart the full TTL. Each lease also
//! has a grant number, which distinguishes it from earlier and later leases with the same id.
//!
//! The lessor locks this structure and reads the clock. Every `now` here is in milliseconds on the lessor's monotonic
//! clock.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use daymark_core::command::LeaseCheckpoint;
use daymark_state::published::leases::{LeaseChange, LeaseRecord};
use hashbrown::{HashMap, HashSet};

use super::LEASE_CHECK_INTERVAL;
use super::lessor::{GrantedLease, Remaining, Renewal};

/// A leader calls [`LeaseTimes::lead`] at each check. A longer pause means that the whole process was suspended.
const PAUSE_MAX_MS: u64 = 4 * LEASE_CHECK_INTERVAL.as_millis() as u64;

/// The time of one lease.
#[derive(Copy, Clone)]
struct Timed {
    ttl_secs: i64,
    grant: u64,
    deadline_ms: u64,
    /// Whether the lease has expired. Renewals are then refused.
    is_expired: bool,
    /// The time of its entry in [`LeaseTimes::ends`]. A renewal does not move the entry. It moves when it is due.
    queued_ms: u64,
    /// The remaining time in the last checkpoint; 0 if there is none, or a renewal has reset it.
    /// Below 0 after some of its keys were deleted.
    checkpoint_secs: i64,
    proposed: Proposed,
}

/// The last checkpoint that this member has proposed for a lease.
#[derive(Copy, Clone, PartialEq)]
enum Proposed {
    /// The table has it, or there was none.
    Seen,
    /// It may still reach the table.
    UnderWay,
    /// It may still reach the table, but only after the command by which a renewal has reset it.
    Overtaken,
}

/// The deadlines and checkpoint schedule of all leases. The queues are filled only while this member is the leader.
#[derive(Default)]
pub(super) struct LeaseTimes {
    leases: HashMap<i64, Timed>,
    /// While this member leads, the time at which each lease is checked, and its id. Leases whose end is being
    /// replicated have no entry.
    ends: BTreeSet<(u64, i64)>,
    /// Expired leases whose revocation waits until the disk has space for deleting their keys.
    pub without_space: HashSet<GrantedLease>,
    /// The term for which the deadlines hold; 0 if this member has never led.
    term: u64,
    /// Whether this member leads now.
    leads: bool,
    /// When [`LeaseTimes::lead`] was last called.
    led_ms: u64,
    /// The interval of checkpoints; `None` if there are none.
    checkpoint_ms: Option<u64>,
    /// The time of the next checkpoint of each lease. All leases wait equally long, so the entries are ordered by
    /// time. While this member leads, each lease whose TTL is longer than the interval has one entry.
    checkpoints: VecDeque<(u64, GrantedLease)>,
    /// Leases whose checkpoint reached the table after the renewal that had reset it. It must be reset again.
    overtaken: Vec<GrantedLease>,
}

impl LeaseTimes {
    /// Creates an instance without leases. `checkpoint_ms` is the time between checkpoints; `None` turns them off.
    pub fn new(checkpoint_ms: Option<u64>) -> Self {
        Self { checkpoint_ms, ..Self::default() }
    }

    /// Records that this member is the leader in `term`. If the member has just become the leader, or resumes after an
    /// interruption, this method also adjusts the deadlines so that no lease expires early:
    ///
    /// - In a new term, the previous leader's renewals are unknown. Each lease gets the remaining time in its
    ///   checkpoint, or its full TTL if it has no checkpoint. `grace` is added to either time.
    /// - In the same term, all renewals are known. But clients could not renew during the interruption, because the
    ///   quorum did not answer or the process was suspended. Each deadline moves by the length of the interruption,
    ///   but at most as far as a renewal would move it: the lease may have been granted only at the interruption's end.
    ///
    /// The keys of an expired lease may be deleted in several steps. If those steps have begun, the lease gets no more
    /// time in either case, and its revocation is due at once.
    pub fn lead(&mut self, term: u64, now: u64, grace: Duration) {
        // A caller with an older term was delayed after it had read the term.
        if term < self.term {
            return;
        }
        let silence = now.saturating_sub(std::mem::replace(&mut self.led_ms, now));
        let goes_on = term == self.term;
        // After a longer pause the process was suspended, and nobody could renew a lease.
        if goes_on && self.leads && silence <= PAUSE_MAX_MS {
            return;
        }
        self.rest();
        (self.term, self.leads) = (term, true);
        let begin = now + grace.as_millis() as u64;
        let mut leases = std::mem::take(&mut self.leases);
        for (id, timed) in &mut leases {
            timed.is_expired = timed.checkpoint_secs < 0;
            timed.deadline_ms = match timed.checkpoint_secs {
                ..0 => now,
                _ if goes_on => {
                    // The grace of a new leader may still be running.
                    let latest = deadline(now, timed.ttl_secs).max(timed.deadline_ms);
                    timed.deadline_ms.saturating_add(silence).min(latest)
                }
                0 => deadline(begin, timed.ttl_secs),
                left => deadline(begin, left),
            };
            timed.queued_ms = timed.deadline_ms;
            if !timed.is_expired {
                self.schedule_checkpoint(GrantedLease { id: *id, grant: timed.grant }, timed.ttl_secs, now);
            }
        }
        self.ends = leases.iter().map(|(id, timed)| (timed.queued_ms, *id)).collect();
        self.leases = leases;
    }

    /// Records that this member does not lead, and clears the queues of expiries and checkpoints.
    pub fn rest(&mut self) {
        self.leads = false;
        self.ends.clear();
        self.without_space.clear();
        self.checkpoints.clear();
        self.overtaken.clear();
    }

    /// As [`LeaseTimes::rest`], and the leases begin anew when this member next leads, as under a new leader.
    pub fn forget_leadership(&mut self) {
        self.rest();
        self.term = self.term.saturating_sub(1);
    }

    /// Short leases need no checkpoint: they expire or are renewed before it.
    fn schedule_checkpoint(&mut self, lease: GrantedLease, ttl_secs: i64, now: u64) {
        let Some(interval) = self.checkpoint_ms else { return };
        if self.leads && (ttl_secs.max(0) as u64).saturating_mul(1000) > interval {
            self.checkpoints.push_back((now + interval, lease));
        }
    }

    /// Removes the due checkpoints of at most `max` leases from the queue, and returns them as one command. The command
    /// also resets each checkpoint that was applied after a renewal had made it stale. To reset a checkpoint, the
    /// command sets its remaining time to 0, which stands for the full TTL.
    pub fn take_checkpoints(&mut self, now: u64, max: usize) -> LeaseCheckpoint {
        let mut due = LeaseCheckpoint::default();
        while due.ids.len() < max
            && let Some(lease) = self.overtaken.pop()
        {
            // Another renewal may have reset it already.
            if self.leases.get(&lease.id).is_some_and(|timed| timed.checkpoint_secs != 0) {
                due.add(lease.id, lease.grant, 0);
            }
        }
        while due.ids.len() < max
            && let Some((_, lease)) = self.checkpoints.pop_front_if(|(at, _)| *at <= now)
        {
            let Some(timed) = self.leases.get_mut(&lease.id).filter(|timed| timed.grant == lease.grant) else {
                continue;
            };
            let left = timed.deadline_ms.saturating_sub(now).div_ceil(1000) as i64;
            // Otherwise it has expired, or was just renewed.
            if !timed.is_expired && (1..timed.ttl_secs).contains(&left) {
                timed.proposed = Proposed::UnderWay;
                due.add(lease.id, lease.grant, left);
            }
            let ttl_secs = timed.ttl_secs;
            self.schedule_checkpoint(lease, ttl_secs, now);
        }
        due
    }

    /// Returns the grant number of lease `id` if the lease has an applied or proposed checkpoint. A renewal must reset
    /// that checkpoint. Otherwise a new leader would shorten the renewed lease to the time in the checkpoint.
    pub fn stale_checkpoint(&self, id: i64) -> Option<u64> {
        let timed = self.leases.get(&id)?;
        (timed.checkpoint_secs != 0 || timed.proposed == Proposed::UnderWay).then_some(timed.grant)
    }

    /// Updates the deadlines after a grant, revocation or checkpoint was applied to the replicated lease table.
    pub fn handle_change(&mut self, change: LeaseChange, now: u64) {
        match change {
            LeaseChange::Granted(lease) => self.insert(lease, now),
            LeaseChange::Revoked(id) => {
                if let Some(timed) = self.leases.remove(&id) {
                    self.ends.remove(&(timed.queued_ms, id));
                }
            }
            LeaseChange::Checkpointed(lease) => self.note_checkpoint(lease, now),
        }
    }

    fn insert(&mut self, lease: LeaseRecord, now: u64) {
        let left = if lease.remaining_secs > 0 { lease.remaining_secs } else { lease.ttl_secs };
        let deadline_ms = deadline(now, left);
        let known = self.leases.remove(&lease.id);
        if let Some(known) = known {
            self.ends.remove(&(known.queued_ms, lease.id));
        }
        let timed = Timed {
            ttl_secs: lease.ttl_secs,
            grant: lease.grant,
            deadline_ms,
            is_expired: false,
            queued_ms: deadline_ms,
            checkpoint_secs: 0,
            proposed: known.map_or(Proposed::Seen, |known| known.proposed),
        };
        self.leases.insert(lease.id, timed);
        if self.leads {
            self.ends.insert((deadline_ms, lease.id));
        }
        // The same grant may be reported twice.
        if known.is_none_or(|known| known.grant != lease.grant) {
            self.schedule_checkpoint(GrantedLease { id: lease.id, grant: lease.grant }, lease.ttl_secs, now);
        }
        self.note_remainder(lease, now);
    }

    fn note_checkpoint(&mut self, lease: LeaseRecord, now: u64) {
        let Some(timed) = self.leases.get_mut(&lease.id).filter(|timed| timed.grant == lease.grant) else { return };
        // A remaining time of 0 means that the lease was just renewed. If the previous leader renewed it, the
        // deadline here may still be that of the older checkpoint.
        if lease.remaining_secs == 0 && !timed.is_expired {
            timed.deadline_ms = timed.deadline_ms.max(deadline(now, timed.ttl_secs));
        }
        self.note_remainder(lease, now);
    }

    /// Applies the remaining time that the table has for a lease.
    fn note_remainder(&mut self, lease: LeaseRecord, now: u64) {
        let Some(timed) = self.leases.get_mut(&lease.id) else { return };
        timed.checkpoint_secs = lease.remaining_secs;
        timed.proposed = match (lease.remaining_secs, timed.proposed) {
            (0, Proposed::UnderWay) => Proposed::Overtaken,
            (0, proposed) => proposed,
            (_, Proposed::Overtaken) => {
                self.overtaken.push(GrantedLease { id: lease.id, grant: lease.grant });
                Proposed::Seen
            }
            _ => Proposed::Seen,
        };
        // Some of its keys are deleted, so it must end, whatever its deadline is.
        if lease.is_expired() && !timed.is_expired {
            self.ends.remove(&(timed.queued_ms, lease.id));
            (timed.deadline_ms, timed.queued_ms, timed.is_expired) = (now, now, true);
            if self.leads {
                self.ends.insert((now, lease.id));
            }
        }
    }

    /// Replaces all leases after this member has missed changes of the lease table. The countdown of each lease
    /// restarts at `now`. The reason is that a lease may have been revoked meanwhile and its id reused, and the new
    /// lease must not inherit the old deadline. A lease may thus expire late, but never early.
    pub fn replace(&mut self, leases: Vec<LeaseRecord>, now: u64) {
        let before = std::mem::take(&mut self.leases);
        self.ends.clear();
        self.checkpoints.clear();
        self.without_space.clear();
        for lease in leases {
            self.insert(lease, now);
            if let (Some(timed), Some(before)) = (self.leases.get_mut(&lease.id), before.get(&lease.id)) {
                timed.proposed = before.proposed;
                self.note_remainder(lease, now);
            }
        }
    }

    /// Renews a lease unless it has expired.
    pub fn renew(&mut self, id: i64, now: u64) -> Renewal {
        match self.leases.get_mut(&id) {
            None => Renewal::Unknown,
            Some(timed) if timed.is_expired || timed.deadline_ms <= now => {
                Renewal::Over(GrantedLease { id, grant: timed.grant })
            }
            Some(timed) => {
                timed.deadline_ms = deadline(now, timed.ttl_secs);
                Renewal::Renewed { ttl_secs: timed.ttl_secs }
            }
        }
    }

    /// The TTL and remaining time of a lease, or `None` if it does not exist.
    pub fn remaining(&self, id: i64, now: u64) -> Option<Remaining> {
        let timed = self.leases.get(&id)?;
        let remaining_secs = (timed.deadline_ms.saturating_sub(now) / 1000) as i64;
        Some(Remaining { granted_secs: timed.ttl_secs, remaining_secs })
    }

    /// Whether a lease with this id and grant number exists.
    pub fn contains(&self, lease: GrantedLease) -> bool {
        self.leases.get(&lease.id).is_some_and(|timed| timed.grant == lease.grant)
    }

    /// Returns `(deadline_ms, grant number, id)` for every lease, in no particular order.
    pub fn list(&self) -> Vec<(u64, u64, i64)> {
        self.leases.iter().map(|(id, timed)| (timed.deadline_ms, timed.grant, *id)).collect()
    }

    /// Removes at most `max` expired leases from the expiry queue, starting with the earliest entry. Returns them
    /// ordered by id. These leases cannot be renewed any more. The caller proposes their revocation and then calls
    /// [`LeaseTimes::put_back`].
    pub fn take_expired(&mut self, now: u64, max: usize) -> Vec<GrantedLease> {
        let mut due = Vec::new();
        while due.len() < max
            && let Some((at, id)) = self.ends.first().copied().filter(|(at, _)| *at <= now)
        {
            self.ends.remove(&(at, id));
            let timed = self.leases.get_mut(&id).expect("only leases that are there have an entry");
            if timed.deadline_ms > now {
                timed.queued_ms = timed.deadline_ms;
                self.ends.insert((timed.queued_ms, id));
            } else {
                timed.is_expired = true;
                due.push(GrantedLease { id, grant: timed.grant });
            }
        }
        due.sort_unstable();
        due
    }

    /// Puts the leases in `due` back into the expiry queue, if they still exist. Returns how many of them are gone.
    pub fn put_back(&mut self, due: &[GrantedLease]) -> usize {
        let mut gone = 0;
        for due in due {
            match self.leases.get(&due.id).filter(|timed| timed.grant == due.grant) {
                None => gone += 1,
                // Otherwise the lease has got more time.
                Some(timed) if timed.is_expired && self.leads => drop(self.ends.insert((timed.queued_ms, due.id))),
                Some(_) => {}
            }
        }
        gone
    }
}

fn deadline(now: u64, ttl_secs: i64) -> u64 {
    now.saturating_add((ttl_secs.max(0) as u64).saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use daymark_state::apply::state::lease::slots_of_colliding_ids;

    fn record(id: i64, ttl_secs: i64) -> LeaseRecord {
        LeaseRecord { id, ttl_secs, grant: 1, remaining_secs: 0 }
    }

    fn due(id: i64) -> GrantedLease {
        GrantedLease { id, grant: 1 }
    }

    fn over(times: &mut LeaseTimes, now: u64, max: usize) -> Vec<i64> {
        times.take_expired(now, max).into_iter().map(|due| due.id).collect()
    }

    fn times(leases: &[(i64, i64)]) -> LeaseTimes {
        let mut times = LeaseTimes::default();
        times.lead(1, 0, Duration::ZERO);
        for (id, ttl_secs) in leases {
            times.insert(record(*id, *ttl_secs), 0);
        }
        times
    }

    fn with_checkpoints(leases: &[(i64, i64)]) -> LeaseTimes {
        let mut times = LeaseTimes { checkpoint_ms: Some(300_000), ..LeaseTimes::default() };
        times.lead(1, 0, Duration::ZERO);
        leases.iter().for_each(|(id, ttl_secs)| times.insert(record(*id, *ttl_secs), 0));
        times
    }

    #[test]
    fn clients_cannot_choose_ids_that_collide() {
        let times = LeaseTimes::default();
        assert!(slots_of_colliding_ids(times.leases.hasher()) > 950);
    }

    #[test]
    fn leases_end_at_their_deadline_and_not_before() {
        let mut times = times(&[(1, 2), (2, 3), (3, 9_000_000_000)]);
        assert_eq!(over(&mut times, 1999, 10), [0; 0]);
        assert_eq!(over(&mut times, 2000, 10), [1]);
        assert_eq!(over(&mut times, 2600, 10), [0; 0], "its end is proposed once");
        assert_eq!(over(&mut times, 60_000_000, 10), [2]);
        assert_eq!(times.remaining(3, 60_000_000).map(|left| left.remaining_secs), Some(8_999_940_000));
    }

    #[test]
    fn a_renewal_restarts_the_ttl() {
        let mut times = times(&[(1, 2)]);
        for now in (500..20_000).step_by(500) {
            assert_eq!(times.renew(1, now), Renewal::Renewed { ttl_secs: 2 });
            assert_eq!(over(&mut times, now, 10), [0; 0]);
        }
        assert_eq!(over(&mut times, 21_400, 10), [0; 0]);
        assert_eq!(over(&mut times, 21_500, 10), [1]);
    }

    #[test]
    fn an_expired_lease_cannot_be_renewed() {
        let mut times = times(&[(1, 2)]);
        assert_eq!(times.renew(1, 2000), Renewal::Over(due(1)), "no check has seen it yet, but it has expired");
        assert_eq!(over(&mut times, 2000, 10), [1]);
        assert_eq!(times.renew(1, 2001), Renewal::Over(due(1)));
        assert_eq!(times.remaining(1, 2001), Some(Remaining { granted_secs: 2, remaining_secs: 0 }));
        times.handle_change(LeaseChange::Revoked(1), 2002);
        assert_eq!(times.renew(1, 2003), Renewal::Unknown);
    }

    #[test]
    fn a_failed_proposal_is_repeated_for_existing_leases() {
        let mut times = times(&[(1, 2), (2, 2)]);
        assert_eq!(over(&mut times, 2000, 10), [1, 2]);
        times.handle_change(LeaseChange::Revoked(1), 2100);
        assert_eq!(times.put_back(&[due(1), due(2)]), 1);
        assert_eq!(over(&mut times, 2500, 10), [2]);
    }

    #[test]
    fn an_id_granted_again_does_not_inherit_the_old_deadline() {
        let mut times = times(&[(1, 2)]);
        times.handle_change(LeaseChange::Revoked(1), 1000);
        times.handle_change(LeaseChange::Granted(LeaseRecord { grant: 2, ..record(1, 2) }), 1900);
        assert_eq!(over(&mut times, 3899, 10), [0; 0]);
        assert_eq!(over(&mut times, 4000, 10), [1]);
    }

    #[test]
    fn a_new_leader_gives_the_full_ttl_and_a_grace() {
        let mut times = times(&[(1, 2)]);
        times.lead(2, 1900, Duration::from_millis(1000));
        assert_eq!(over(&mut times, 4899, 10), [0; 0]);
        assert_eq!(over(&mut times, 5000, 10), [1]);
        times.lead(3, 5000, Duration::ZERO);
        assert_eq!(times.renew(1, 5001), Renewal::Renewed { ttl_secs: 2 }, "its end was not replicated");
    }

    #[test]
    fn a_continued_leadership_adds_only_the_silent_time() {
        let mut times = times(&[(1, 2), (2, 4), (3, 1)]);
        times.lead(1, 1000, Duration::ZERO);
        assert_eq!(over(&mut times, 1000, 10), [3]);
        times.rest();
        times.lead(1, 1900, Duration::from_millis(1000));
        assert_eq!(times.renew(3, 1900), Renewal::Over(due(3)), "it had expired before");
        assert_eq!(over(&mut times, 2000, 10), [3], "its end may not have been replicated");
        assert_eq!(times.renew(2, 2500), Renewal::Renewed { ttl_secs: 4 });
        assert_eq!(over(&mut times, 2899, 10), [0; 0]);
        assert_eq!(over(&mut times, 3000, 10), [1]);
        assert_eq!(over(&mut times, 6500, 10), [2]);
    }

    #[test]
    fn a_suspended_leader_adds_the_time_of_its_suspension() {
        let mut times = times(&[(1, 2)]);
        times.lead(1, 1000, Duration::ZERO);
        // The process was suspended, and its quorum may answer again before anybody notices.
        times.lead(1, 11_000, Duration::ZERO);
        assert_eq!(times.renew(1, 11_000), Renewal::Renewed { ttl_secs: 2 });
        assert_eq!(over(&mut times, 12_500, 10), [0; 0]);
        assert_eq!(over(&mut times, 13_000, 10), [1]);
    }

    #[test]
    fn a_lease_granted_late_in_an_interruption_does_not_get_its_length() {
        let mut times = times(&[]);
        times.rest();
        // The quorum is back after an hour, and commits a grant before this member knows that it leads again.
        times.handle_change(LeaseChange::Granted(record(1, 5)), 3_600_000);
        times.lead(1, 3_600_030, Duration::from_millis(1000));
        assert_eq!(over(&mut times, 3_604_999, 10), [0; 0]);
        assert_eq!(over(&mut times, 3_605_030, 10), [1]);
    }

    #[test]
    fn an_interruption_does_not_shorten_the_grace_of_a_new_leader() {
        let mut times = times(&[(1, 2)]);
        times.lead(2, 1000, Duration::from_millis(1000));
        times.rest();
        times.lead(2, 1100, Duration::from_millis(1000));
        assert_eq!(over(&mut times, 3999, 10), [0; 0]);
        assert_eq!(over(&mut times, 4000, 10), [1]);
    }

    #[test]
    fn a_caller_with_an_old_term_changes_nothing() {
        let mut times = times(&[(1, 2)]);
        times.lead(2, 1000, Duration::ZERO);
        times.lead(1, 1600, Duration::ZERO);
        times.lead(2, 1600, Duration::ZERO);
        assert_eq!(over(&mut times, 3000, 10), [1]);
    }

    /// The end and the new grant of lease 1 were among the lost changes; lease 2 was renewed normally.
    #[test]
    fn after_lost_changes_every_lease_has_its_full_ttl() {
        let mut times = times(&[(1, 2), (2, 3), (3, 2)]);
        assert_eq!(over(&mut times, 2000, 10), [1, 3]);
        times.put_back(&[due(3)]);
        let leases = [(1, 2), (2, 3)].map(|(id, ttl_secs)| record(id, ttl_secs));
        times.replace(leases.to_vec(), 2900);
        assert_eq!(times.renew(3, 2900), Renewal::Unknown);
        assert_eq!(times.renew(1, 2900), Renewal::Renewed { ttl_secs: 2 }, "it was granted again");
        assert_eq!(over(&mut times, 4899, 10), [0; 0], "none ends early");
        assert_eq!(over(&mut times, 5000, 10), [1]);
        assert_eq!(over(&mut times, 5899, 10), [0; 0]);
        assert_eq!(over(&mut times, 6000, 10), [2]);
    }

    #[test]
    fn many_expired_leases_end_in_parts_oldest_first() {
        let leases: Vec<_> = (0..10).map(|id| (id + 1, 12 - id)).collect();
        let mut times = times(&leases);
        assert_eq!(over(&mut times, 100_000, 4), [7, 8, 9, 10]);
        assert_eq!(over(&mut times, 100_000, 4), [3, 4, 5, 6]);
        assert_eq!(over(&mut times, 100_000, 4), [1, 2]);
        assert_eq!(over(&mut times, 100_000, 4), [0; 0]);
    }

    #[test]
    fn revoked_leases_do_not_delay_the_end_of_others() {
        let leases: Vec<_> = (1..=1001).map(|id| (id, 2)).collect();
        let mut times = times(&leases);
        assert_eq!(over(&mut times, 2000, 1), [1]);
        (2..=1000).for_each(|id| times.handle_change(LeaseChange::Revoked(id), 2000));
        assert_eq!(over(&mut times, 2000, 500), [1001]);
    }

    #[test]
    fn revoked_leases_leave_no_entries() {
        let mut times = times(&[(1, 2), (2, 100)]);
        for id in 3..200_000 {
            times.insert(record(id, 86_400), 0);
            times.handle_change(LeaseChange::Revoked(id), 0);
        }
        assert_eq!(over(&mut times, 500, 10), [0; 0]);
        assert_eq!(times.ends.len(), 2);
        assert_eq!(over(&mut times, 1500, 10), [0; 0]);
        assert_eq!(over(&mut times, 2000, 10), [1]);
        assert_eq!(over(&mut times, 99_500, 10), [0; 0]);
        assert_eq!(over(&mut times, 100_000, 10), [2]);
    }

    #[test]
    fn an_end_does_not_hit_the_next_lease_with_that_id() {
        let mut times = times(&[(1, 2)]);
        assert_eq!(times.take_expired(2000, 10), [due(1)]);
        times.handle_change(LeaseChange::Revoked(1), 2100);
        times.handle_change(LeaseChange::Granted(LeaseRecord { grant: 2, ..record(1, 2) }), 2100);
        times.put_back(&[due(1)]);
        assert_eq!(times.take_expired(4000, 10), [], "not yet");
        assert_eq!(times.take_expired(4500, 10), [GrantedLease { id: 1, grant: 2 }]);
    }

    #[test]
    fn only_long_leases_get_checkpoints() {
        let mut times = with_checkpoints(&[(1, 1000), (2, 300), (3, 2000), (4, 1000)]);
        assert_eq!(times.take_checkpoints(299_999, 10).ids, [0; 0]);
        assert_eq!(times.renew(4, 300_000), Renewal::Renewed { ttl_secs: 1000 });
        let noted = times.take_checkpoints(300_000, 10);
        assert_eq!((noted.ids, noted.grants, noted.remaining_secs), (vec![1, 3], vec![1, 1], vec![700, 1700]));
        assert_eq!(times.take_checkpoints(599_999, 10).ids, [0; 0]);
        let noted = times.take_checkpoints(600_000, 10);
        // Lease 4 was renewed, so its checkpoint comes later.
        assert_eq!((noted.ids, noted.remaining_secs), (vec![1, 3, 4], vec![400, 1400, 700]));
        let mut without = self::times(&[(1, 1000)]);
        assert_eq!(without.take_checkpoints(1_000_000, 10).ids, [0; 0]);
    }

    /// A renewal resets the last checkpoint with another one.
    #[test]
    fn a_lease_has_one_checkpoint_per_interval() {
        let mut times = with_checkpoints(&[(1, 1000)]);
        times.handle_change(LeaseChange::Granted(record(1, 1000)), 0);
        let mut count = 0;
        for now in (0..24 * 3_600_000).step_by(1000) {
            if now % 333_000 == 0 {
                assert_eq!(times.renew(1, now), Renewal::Renewed { ttl_secs: 1000 });
                if times.leases[&1].checkpoint_secs != 0 {
                    times.handle_change(LeaseChange::Checkpointed(record(1, 1000)), now);
                }
            }
            for remaining_secs in times.take_checkpoints(now, 10).remaining_secs {
                count += 1;
                times.handle_change(LeaseChange::Checkpointed(LeaseRecord { remaining_secs, ..record(1, 1000) }), now);
            }
        }
        assert!((200..=24 * 12).contains(&count), "{count} in a day");
    }

    #[test]
    fn a_new_leader_continues_from_the_checkpoint() {
        let mut times = with_checkpoints(&[(1, 1000), (2, 1000)]);
        let noted = LeaseRecord { remaining_secs: 400, ..record(1, 1000) };
        times.handle_change(LeaseChange::Checkpointed(noted), 600_000);
        times.handle_change(LeaseChange::Checkpointed(LeaseRecord { grant: 7, ..noted }), 600_000);
        times.lead(2, 600_000, Duration::from_millis(1000));
        let left = |times: &LeaseTimes, id| times.remaining(id, 601_000).map(|left| left.remaining_secs);
        assert_eq!((left(&times, 1), left(&times, 2)), (Some(400), Some(1000)));
        times.handle_change(LeaseChange::Checkpointed(record(1, 1000)), 700_000);
        times.lead(3, 700_000, Duration::ZERO);
        assert_eq!(left(&times, 1), Some(1099), "it was renewed after the checkpoint");
        let leases = vec![LeaseRecord { remaining_secs: 5, ..record(1, 1000) }];
        times.replace(leases, 800_000);
        assert_eq!(times.remaining(1, 800_000).map(|left| left.remaining_secs), Some(5), "as read after a restart");
    }

    #[test]
    fn a_lease_that_has_lost_keys_cannot_be_renewed() {
        let over_for_good = LeaseRecord { remaining_secs: -1, ..record(1, 1000) };
        let mut times = with_checkpoints(&[(1, 1000)]);
        times.handle_change(LeaseChange::Checkpointed(over_for_good), 1000);
        for term in [1, 1, 2] {
            assert_eq!(times.renew(1, 1000), Renewal::Over(due(1)));
            assert_eq!(over(&mut times, 1000, 10), [1]);
            assert_eq!(over(&mut times, 1000, 10), [0; 0], "its end is proposed once");
            times.rest();
            times.lead(term, 1000, Duration::from_millis(1000));
        }
        times.replace(vec![over_for_good], 1000);
        assert_eq!(times.renew(1, 1000), Renewal::Over(due(1)), "as read after a restart");
        assert_eq!(over(&mut times, 1000, 10), [1]);
    }

    #[test]
    fn a_late_renewal_counts_for_a_new_leader() {
        let mut times = with_checkpoints(&[(1, 1000)]);
        let noted = LeaseRecord { remaining_secs: 100, ..record(1, 1000) };
        times.handle_change(LeaseChange::Checkpointed(noted), 900_000);
        times.lead(2, 950_000, Duration::from_millis(1000));
        times.handle_change(LeaseChange::Checkpointed(record(1, 1000)), 950_000);
        assert_eq!(over(&mut times, 1_100_000, 10), [0; 0]);
        assert_eq!(over(&mut times, 1_949_500, 10), [0; 0]);
        assert_eq!(over(&mut times, 1_950_000, 10), [1]);
        times.handle_change(LeaseChange::Checkpointed(record(1, 1000)), 1_950_000);
        assert_eq!(times.remaining(1, 1_950_000).map(|left| left.remaining_secs), Some(0), "its end is on the way");
    }
}
