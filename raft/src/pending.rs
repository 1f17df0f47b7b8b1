//! Tracks this member's command batches until they are committed. A batch holds the commands for one log entry, and has
//! a [`Waiter`], which stands for the clients that wait for the outcome. The module `proposals` enters each batch into
//! [`Pending`] and sends the batch to the leader, which may be this member. When the batch's entry is committed, the
//! state machine takes the waiter out of `Pending`. The server's apply thread then gets the waiter and answers the
//! clients. If the outcome of a batch cannot be known, its waiter gets an error.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::batch::{BatchId, Observer, Proposal, ProposeError, RefusalHandler, SealedBatch, Stage, Waiter};
use crate::runtime::{self, Instant};

/// Bytes of batches that may wait for their commit. Further batches stay in the queue, and the server proposes no more
/// until earlier ones are answered. The largest ordinary use is many concurrent writes of 1.5 MB. Each thread of the
/// server has at most 64 MiB of those under way.
const PENDING_BYTES_MAX: usize = 128 << 20;

/// How long a batch is held after its leader has refused it, unless the leader changes before. Doubles each time the
/// same leader refuses it, up to [`REFUSAL_PAUSE_MAX`].
const REFUSAL_PAUSE: Duration = Duration::from_millis(10);
const REFUSAL_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The table of pending batches. A proposal is a batch that has no id yet. A batch is "held" while it waits here to be
/// sent to a leader.
///
/// ```text
///              admit, this member leads
///   proposal ---------------------------->  sent to a leader  --- commit --->  apply has the waiter
///      |                                      ^         |
///      | admit, another member leads   take_held        +--- its outcome cannot be known --->  the waiter fails
///      v                                      |         |
///    held  -----------------------------------+         |
///      ^                                                |
///      +------------------  refused  -------------------+
/// ```
///
/// Commands may not be idempotent, so a batch is sent again only after a refusal, which proves that the batch is in no
/// log. Otherwise the batch stays in the table until any leader commits its entry. This member's state machine sees
/// every committed entry and finds the waiter by the batch id. A waiter fails early in three cases. First, a later
/// leader has committed its first entry, the batch was not committed before that entry, and no refusal is to be
/// expected any more. Second, the connection to the leader was lost. Third, the batch has timed out.
///
/// The table's lock is not contended: in normal operation only the thread "raft", which runs openraft, takes it.
pub(crate) struct Pending {
    member_id: u64,
    timeout: Duration,
    /// How long after a batch was forwarded its refusal may still be on the way.
    refusal_wait: Duration,
    table: Mutex<BatchTable>,
    /// Whether any batch has had an observer. Until then, appends do not look into the table.
    is_observed: AtomicBool,
    /// Notified when a batch enters the table.
    admitted: Notify,
    /// Notified when a batch is held.
    held: Notify,
    /// Notified when the leader or the term changes, including when the leader is lost.
    pub(crate) leader_changed: Notify,
}

/// Invariants:
/// - `slots[i]` belongs to sequence `first + i` (wrapping), and the first slot is never empty;
/// - deadlines never decrease from front to back, because all batches have the same timeout;
/// - `bytes` is the sum of the payloads in `slots`.
struct BatchTable {
    first: u64,
    slots: VecDeque<Option<PendingBatch>>,
    /// Sequences of the batches that wait for a leader, or for space on the connection to it, in order. Some may have
    /// left `slots`.
    held: VecDeque<u64>,
    bytes: usize,
    /// The latest term whose leader is known to have committed an entry.
    settled_term: u64,
    /// The term of a leader that seems to be leaving, and until when nothing is forwarded to it.
    leaving: Option<(u64, Instant)>,
    is_stopped: bool,
}

struct PendingBatch {
    batch: SealedBatch,
    waiter: Box<dyn Waiter>,
    /// The term of the leader that the batch was sent to; 0 while it is held.
    sent_term: u64,
    /// The number of the connection that it was sent on; 0 if this member led.
    sent_on: u64,
    /// Until when a refusal may arrive. `None` unless it was sent on a connection that is still open.
    refusal_due: Option<Instant>,
    /// Whether it was forwarded to a leader that had already committed in its term.
    is_with_settled_leader: bool,
    /// The term of the leader that refused it last, and how often that leader has refused it before.
    refused: (u64, u32),
    deadline: Instant,
}

impl Pending {
    /// Creates an empty table. `first` is the sequence number of the first batch. This number must be random; see
    /// [`BatchId`]. A batch fails if it is not committed within `timeout`. For `refusal_wait`, see
    /// [`end_earlier_terms`](Self::end_earlier_terms).
    pub(crate) fn new(member_id: u64, first: u64, timeout: Duration, refusal_wait: Duration) -> Self {
        let table = BatchTable {
            first,
            slots: VecDeque::new(),
            held: VecDeque::new(),
            bytes: 0,
            settled_term: 0,
            leaving: None,
            is_stopped: false,
        };
        let (is_observed, admitted, held, leader_changed) = Default::default();
        Self { member_id, timeout, refusal_wait, table: Mutex::new(table), is_observed, admitted, held, leader_changed }
    }

    /// Whether a batch of `bytes` fits into the table. An empty table takes a batch of any size.
    pub(crate) fn has_space_for(&self, bytes: usize) -> bool {
        let waiting = self.table.lock().bytes;
        waiting == 0 || waiting + bytes <= PENDING_BYTES_MAX
    }

    /// Gives the batch its id and enters it into the table. `term` is the term in which this member leads, or 0 if it
    /// does not lead.
    ///
    /// Returns the batch if the caller has to propose it now. Returns `None` if the batch is held instead, because
    /// `term` is 0 or earlier batches are held. After [`stop`](Self::stop), fails the batch and returns `None`.
    pub(crate) fn admit(&self, proposal: Proposal, term: u64) -> Option<SealedBatch> {
        let mut table = self.table.lock();
        if table.is_stopped {
            drop(table);
            // Notifies the waiter.
            drop(proposal);
            return None;
        }
        let sequence = table.first.wrapping_add(table.slots.len() as u64);
        let (batch, waiter) = proposal.seal(BatchId { member_id: self.member_id, sequence });
        if waiter.observer().is_some() {
            self.is_observed.store(true, Ordering::Relaxed);
        }
        let sent_term = if table.held.is_empty() { term } else { 0 };
        let deadline = runtime::now() + self.timeout;
        table.bytes += batch.payload_bytes();
        let pending = PendingBatch {
            batch: batch.clone(),
            waiter,
            sent_term,
            sent_on: 0,
            refusal_due: None,
            is_with_settled_leader: false,
            refused: (0, 0),
            deadline,
        };
        table.slots.push_back(Some(pending));
        self.admitted.notify_one();
        if sent_term != 0 {
            return Some(batch);
        }
        drop(table);
        self.hold(sequence);
        None
    }

    fn hold(&self, sequence: u64) {
        self.table.lock().held.push_back(sequence);
        self.held.notify_one();
    }

    /// Waits until the table has a batch.
    pub(crate) async fn wait_for_batch(&self) {
        while self.table.lock().slots.is_empty() {
            self.admitted.notified().await;
        }
    }

    /// Waits until a batch is held.
    pub(crate) async fn wait_for_held(&self) {
        while self.table.lock().held.is_empty() {
            self.held.notified().await;
        }
    }

    /// Returns the next held batch, if there is one, and records it as sent to the leader of `term`, on the connection
    /// with the number `connection`. The caller has to send the batch. If `connection` is 0, this member leads and the
    /// caller proposes the batch. If no client waits for a batch any more, this method fails that batch and takes the
    /// next one.
    pub(crate) fn take_held(&self, term: u64, connection: u64) -> Option<SealedBatch> {
        loop {
            let sequence = {
                let mut table = self.table.lock();
                let sequence = table.held.pop_front()?;
                let is_settled = term <= table.settled_term;
                let Some(pending) = table.get(sequence) else { continue };
                if !pending.waiter.is_given_up() {
                    (pending.sent_term, pending.sent_on) = (term, connection);
                    pending.refusal_due = (connection != 0).then(|| runtime::now() + self.refusal_wait);
                    pending.is_with_settled_leader = is_settled && connection != 0;
                    if let Some(observer) = pending.waiter.observer().filter(|_| connection != 0) {
                        observer(Stage::Forwarded);
                    }
                    return Some(pending.batch.clone());
                }
                sequence
            };
            self.fail(sequence, ProposeError::TimedOut);
        }
    }

    /// How much longer nothing is to be forwarded to the leader of `term`, if at all.
    ///
    /// A leader that has committed in its term and then says that it does not lead has lost its quorum, or is handing
    /// over. In the second case its process may end at any moment, and the outcome of each batch that is on the way
    /// to it would be unknown. So after one such refusal all batches wait for the next leader, for a limited time.
    pub(crate) fn pause_for(&self, term: u64) -> Option<Duration> {
        let (_, until) = self.table.lock().leaving.filter(|(leaving, _)| *leaving == term)?;
        let now = runtime::now();
        (now < until).then(|| until - now)
    }

    /// Undoes [`take_held`](Self::take_held), because the connection ended before the batch was sent.
    pub(crate) fn return_held(&self, sequence: u64) {
        let mut table = self.table.lock();
        if let Some(pending) = table.get(sequence) {
            (pending.sent_term, pending.sent_on) = (0, 0);
            table.held.push_front(sequence);
        }
    }

    /// Removes the committed batch `id` and returns its waiter. Returns `None` if the batch came from another member or
    /// has already failed.
    pub(crate) fn commit(&self, id: BatchId) -> Option<Box<dyn Waiter>> {
        if id.member_id != self.member_id {
            return None;
        }
        let waiter = self.table.lock().remove(id.sequence)?.waiter;
        if let Some(observer) = waiter.observer() {
            observer(Stage::Committed);
        }
        Some(waiter)
    }

    /// The observer of `batch`, if that is one of this member and has one.
    pub(crate) fn observer_of(&self, batch: &SealedBatch) -> Option<Observer> {
        if !self.is_observed.load(Ordering::Relaxed) || batch.id().member_id != self.member_id {
            return None;
        }
        self.table.lock().get(batch.id().sequence)?.waiter.observer()
    }

    fn fail(&self, sequence: u64, why: ProposeError) {
        let pending = self.table.lock().remove(sequence);
        fail_all(pending, why);
    }

    /// Fails the batches that were sent to leaders before `term`, with `LeaderLost`. Called when the leader of `term`
    /// has committed its first entry, and [`commit`](Self::commit) was called for every earlier entry. The outcome of
    /// these batches is unknown: an earlier leader may still have such a batch queued, and may append it after winning
    /// another election.
    ///
    /// A leader that hands over refuses the batches that reach it late, and its successor can be faster than those
    /// refusals. So a batch that was forwarded less than `refusal_wait` ago, on a connection that is still open, fails
    /// only if no refusal arrives in that time.
    pub(crate) fn end_earlier_terms(self: &Arc<Self>, term: u64) {
        let is_earlier = |pending: &PendingBatch| (1..term).contains(&pending.sent_term);
        let now = runtime::now();
        let (lost, next_due) = {
            let mut table = self.table.lock();
            table.settled_term = table.settled_term.max(term);
            let lost =
                table.remove_where(|pending| is_earlier(pending) && pending.refusal_due.is_none_or(|due| due <= now));
            let spared = table.slots.iter().flatten().filter(|pending| is_earlier(pending));
            (lost, spared.filter_map(|pending| pending.refusal_due).max())
        };
        fail_all(lost, ProposeError::LeaderLost);
        if let Some(due) = next_due {
            let pending = self.clone();
            runtime::spawn(async move {
                runtime::sleep(due - now).await;
                pending.end_earlier_terms(term);
            });
        }
    }

    /// Records that `connection` has ended, so that no refusal can arrive on it. Returns whether a batch that was sent
    /// on it still waits for its commit.
    pub(crate) fn note_closed(&self, connection: u64) -> bool {
        let mut is_used = false;
        for pending in self.table.lock().slots.iter_mut().flatten().filter(|pending| pending.sent_on == connection) {
            (pending.refusal_due, is_used) = (None, true);
        }
        is_used
    }

    /// Fails the batches that were sent on `connection`, with `ConnectionLost`.
    pub(crate) fn fail_sent_on(&self, connection: u64) {
        let lost = self.table.lock().remove_where(|pending| pending.sent_on == connection);
        fail_all(lost, ProposeError::ConnectionLost);
    }

    /// Fails all batches with `Stopped`, and also those that are admitted later.
    pub(crate) fn stop(&self) {
        let all = {
            let mut table = self.table.lock();
            table.is_stopped = true;
            table.remove_where(|_| true)
        };
        fail_all(all, ProposeError::Stopped);
    }

    /// Fails the batches whose deadline has passed.
    pub(crate) fn expire(&self) {
        let now = runtime::now();
        let expired = {
            let mut table = self.table.lock();
            let expired: Vec<_> = std::iter::from_fn(|| table.remove_expired(now)).collect();
            if !expired.is_empty() {
                // Without a leader nobody takes them from the queue.
                let mut held = std::mem::take(&mut table.held);
                held.retain(|sequence| table.get(*sequence).is_some());
                table.held = held;
            }
            expired
        };
        fail_all(expired, ProposeError::TimedOut);
    }
}

impl RefusalHandler for Pending {
    /// Holds the batch for another attempt after a pause, if the member that was asked does not lead or is overloaded.
    /// After any other refusal the waiter fails.
    fn refused(self: Arc<Self>, sequence: u64, why: ProposeError) {
        if why == ProposeError::NoLeader {
            self.table.lock().note_not_leading(sequence);
        }
        let may_pass = matches!(why, ProposeError::NoLeader | ProposeError::TooManyRequests);
        let pause = may_pass.then(|| self.table.lock().pause_after_refusal(sequence)).flatten();
        let Some(pause) = pause else { return self.fail(sequence, why) };
        runtime::spawn(async move {
            // A member that has just lost an election, or waits for its quorum, would refuse again at once.
            runtime::timeout(pause, self.leader_changed.notified()).await;
            self.hold(sequence);
        });
    }
}

/// Called without the lock, because a waiter may run code of the server.
fn fail_all(batches: impl IntoIterator<Item = PendingBatch>, why: ProposeError) {
    batches.into_iter().for_each(|pending| pending.waiter.fail(why));
}

impl BatchTable {
    fn get(&mut self, sequence: u64) -> Option<&mut PendingBatch> {
        let slot = usize::try_from(sequence.wrapping_sub(self.first)).ok()?;
        self.slots.get_mut(slot)?.as_mut()
    }

    fn remove(&mut self, sequence: u64) -> Option<PendingBatch> {
        let slot = usize::try_from(sequence.wrapping_sub(self.first)).ok()?;
        let removed = self.slots.get_mut(slot)?.take()?;
        self.bytes -= removed.batch.payload_bytes();
        self.drop_empty_slots();
        Some(removed)
    }

    fn remove_where(&mut self, matches: impl Fn(&PendingBatch) -> bool) -> Vec<PendingBatch> {
        let removed: Vec<_> =
            self.slots.iter_mut().filter_map(|slot| slot.take_if(|pending| matches(pending))).collect();
        self.bytes -= removed.iter().map(|pending| pending.batch.payload_bytes()).sum::<usize>();
        self.drop_empty_slots();
        removed
    }

    fn remove_expired(&mut self, now: Instant) -> Option<PendingBatch> {
        let is_expired = self.slots.front()?.as_ref().is_some_and(|pending| pending.deadline <= now);
        if is_expired { self.remove(self.first) } else { None }
    }

    fn drop_empty_slots(&mut self) {
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.first = self.first.wrapping_add(1);
        }
    }

    /// See [`Pending::pause_for`].
    fn note_not_leading(&mut self, sequence: u64) {
        let term = self.get(sequence).filter(|pending| pending.is_with_settled_leader).map(|pending| pending.sent_term);
        if let Some(term) = term {
            self.leaving = self.leaving.max(Some((term, runtime::now() + REFUSAL_PAUSE_MAX)));
        }
    }

    /// Records a refusal by the present leader; returns how long the batch is held back.
    fn pause_after_refusal(&mut self, sequence: u64) -> Option<Duration> {
        let pending = self.get(sequence)?;
        let (term, refusals) = pending.refused;
        pending.refused = (pending.sent_term, if term == pending.sent_term { refusals + 1 } else { 0 });
        (pending.sent_term, pending.sent_on) = (0, 0);
        let pause = REFUSAL_PAUSE * (1 << pending.refused.1.min(8));
        Some(pause.min(REFUSAL_PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::testing::{Failures, GIVEN_UP, TestWaiter, proposal};

    fn pending() -> Arc<Pending> {
        Arc::new(Pending::new(9, u64::MAX - 1, Duration::from_secs(5), Duration::from_millis(500)))
    }

    #[test]
    fn waiters_leave_in_any_order_and_the_sequence_wraps() {
        let failures = Failures::default();
        let pending = pending();
        let ids: Vec<BatchId> = (0..4).map(|n| pending.admit(proposal(n, &failures), 1).unwrap().id()).collect();
        assert_eq!(ids[3], BatchId { member_id: 9, sequence: 1 });
        for number in [2, 0, 3] {
            let waiter: Box<dyn std::any::Any> = pending.commit(ids[number]).unwrap();
            let waiter = waiter.downcast::<TestWaiter>().unwrap();
            assert_eq!(waiter.0 as usize, number);
            assert!(pending.commit(ids[number]).is_none(), "taken once");
        }
        pending.end_earlier_terms(2);
        assert_eq!(*failures.lock(), [(1, ProposeError::LeaderLost)]);
        assert_eq!(pending.table.lock().bytes, 0);
    }

    #[test]
    fn other_members_and_earlier_runs_have_no_waiter_here() {
        let failures = Failures::default();
        let pending = pending();
        let id = pending.admit(proposal(0, &failures), 1).unwrap().id();
        assert!(pending.commit(BatchId { member_id: 8, ..id }).is_none());
        assert!(pending.commit(BatchId { sequence: id.sequence - 1, ..id }).is_none());
        assert!(pending.commit(BatchId { sequence: id.sequence.wrapping_add(1), ..id }).is_none());
        assert!(pending.commit(id).is_some());
    }

    #[test]
    fn a_commit_makes_space_for_later_batches() {
        let failures = Failures::default();
        let pending = pending();
        assert!(pending.has_space_for(2 * PENDING_BYTES_MAX), "one batch always fits");
        let id = pending.admit(proposal(0, &failures), 1).unwrap().id();
        let rest = PENDING_BYTES_MAX - pending.table.lock().bytes;
        assert!(pending.has_space_for(rest) && !pending.has_space_for(rest + 1));
        pending.commit(id).unwrap();
        assert!(pending.has_space_for(rest + 1));
    }

    #[test]
    fn a_leader_whose_log_is_behind_gets_the_batch_again() {
        let failures = Failures::default();
        let (pending, proposal) = (pending(), proposal(0, &failures));
        runtime::build().unwrap().block_on(async {
            assert!(pending.admit(proposal, 0).is_none(), "held");
            let sent = pending.take_held(3, 7).unwrap();
            pending.clone().refused(sent.id().sequence, ProposeError::TooManyRequests);
            runtime::timeout(Duration::from_secs(60), pending.wait_for_held()).await.expect("it is held again");
            assert_eq!(pending.take_held(3, 7), Some(sent));
        });
        assert!(failures.lock().is_empty());
    }

    #[test]
    fn a_stopped_table_fails_present_and_later_batches() {
        let failures = Failures::default();
        let pending = pending();
        let id = pending.admit(proposal(0, &failures), 1).unwrap().id();
        pending.stop();
        assert!(pending.commit(id).is_none());
        assert!(pending.admit(proposal(1, &failures), 1).is_none());
        assert_eq!(*failures.lock(), [(0, ProposeError::Stopped), (1, ProposeError::Stopped)]);
    }

    #[test]
    fn a_new_leader_fails_only_batches_of_earlier_leaders() {
        let failures = Failures::default();
        let pending = pending();
        pending.admit(proposal(1, &failures), 3).unwrap();
        let current = pending.admit(proposal(2, &failures), 4).unwrap().id();
        assert!(pending.admit(proposal(0, &failures), 0).is_none());
        pending.end_earlier_terms(4);
        assert_eq!(*failures.lock(), [(1, ProposeError::LeaderLost)]);
        let held = pending.take_held(4, 0).unwrap().id();
        assert!(pending.commit(current).is_some() && pending.commit(held).is_some());
        assert_eq!(pending.table.lock().bytes, 0);
    }

    /// Three batches are forwarded just before a hand-over. One is refused after the next leader has committed, one gets
    /// no answer, and the connection of one has ended.
    #[test]
    fn a_refusal_may_come_after_the_next_leaders_first_entry() {
        let failures = Failures::default();
        let pending = pending();
        runtime::build().unwrap().block_on(async {
            (0..3).for_each(|n| assert!(pending.admit(proposal(n, &failures), 0).is_none()));
            let sent = [7, 7, 6].map(|connection| pending.take_held(3, connection).unwrap());
            assert!(pending.note_closed(6));
            pending.end_earlier_terms(4);
            pending.clone().refused(sent[0].id().sequence, ProposeError::NoLeader);
            assert_eq!(*failures.lock(), [(2, ProposeError::LeaderLost)]);
            pending.wait_for_held().await;
            assert_eq!(pending.take_held(4, 8).as_ref(), Some(&sent[0]));
            while failures.lock().len() < 2 {
                runtime::sleep(REFUSAL_PAUSE).await;
            }
            assert!(pending.commit(sent[0].id()).is_some());
        });
        assert_eq!(*failures.lock(), [(2, ProposeError::LeaderLost), (1, ProposeError::LeaderLost)]);
    }

    /// A new leader refuses until it has heard from its quorum, which takes only a moment.
    #[test]
    fn nothing_is_forwarded_to_a_leader_that_is_leaving() {
        let failures = Failures::default();
        let pending = pending();
        let leaving_after = |why| {
            assert!(pending.admit(proposal(0, &failures), 0).is_none());
            pending.clone().refused(pending.take_held(3, 7).unwrap().id().sequence, why);
            pending.table.lock().leaving.map(|(term, _)| term)
        };
        runtime::build().unwrap().block_on(async {
            assert_eq!(leaving_after(ProposeError::NoLeader), None);
            pending.end_earlier_terms(3);
            assert_eq!(leaving_after(ProposeError::TooManyRequests), None);
            assert_eq!(leaving_after(ProposeError::NoLeader), Some(3));
            assert_eq!(pending.pause_for(4), None, "its successor gets the batches at once");
            runtime::sleep(REFUSAL_PAUSE_MAX).await;
            assert_eq!(pending.pause_for(3), None, "it may have found its quorum again");
        });
    }

    #[test]
    fn a_lost_connection_fails_only_its_own_batches() {
        let failures = Failures::default();
        let pending = pending();
        (0..4).for_each(|n| assert!(pending.admit(proposal(n, &failures), 0).is_none()));
        let ids = [7, 8, 7, 0].map(|connection| pending.take_held(3, connection).unwrap().id());
        pending.commit(ids[2]).unwrap();
        assert!(pending.note_closed(7) && !pending.note_closed(9));
        pending.fail_sent_on(7);
        assert_eq!(*failures.lock(), [(0, ProposeError::ConnectionLost)]);
        assert!(!pending.note_closed(7) && pending.commit(ids[1]).is_some() && pending.commit(ids[3]).is_some());
    }

    /// It may still be the leader and wait for its quorum. The next leader gets the batch at once.
    #[test]
    fn a_leader_that_refuses_again_is_asked_less_often() {
        let failures = Failures::default();
        let pending = pending();
        assert!(pending.admit(proposal(0, &failures), 0).is_none());
        let refused_in = |term| {
            let sequence = pending.take_held(term, 7).unwrap().id().sequence;
            let pause = pending.table.lock().pause_after_refusal(sequence).unwrap();
            pending.hold(sequence);
            pause
        };
        let pauses = [3, 3, 3, 4, 4].map(refused_in);
        assert_eq!(pauses, [1u32, 2, 4, 1, 2].map(|times| REFUSAL_PAUSE * times));
        assert_eq!([4; 20].map(refused_in)[19], REFUSAL_PAUSE_MAX);
    }

    #[test]
    fn batches_that_have_timed_out_are_not_held() {
        let failures = Failures::default();
        let pending = Pending::new(9, 0, Duration::ZERO, Duration::ZERO);
        for number in 0..3 {
            assert!(pending.admit(proposal(number, &failures), 0).is_none());
            pending.expire();
        }
        assert_eq!(failures.lock().len(), 3);
        assert!(pending.table.lock().held.is_empty());
    }

    #[test]
    fn a_batch_that_nobody_wants_is_not_sent() {
        let failures = Failures::default();
        let pending = pending();
        [GIVEN_UP, 1].iter().for_each(|number| assert!(pending.admit(proposal(*number, &failures), 0).is_none()));
        assert!(pending.take_held(3, 7).is_some() && pending.take_held(3, 7).is_none());
        assert_eq!(*failures.lock(), [(GIVEN_UP, ProposeError::TimedOut)]);
    }

    #[test]
    fn only_batches_past_their_deadline_time_out() {
        let failures = Failures::default();
        for (timeout, expired) in [(Duration::ZERO, 1), (Duration::from_secs(5), 0)] {
            let pending = Pending::new(9, 0, timeout, timeout);
            pending.admit(proposal(0, &failures), 1).unwrap();
            pending.expire();
            assert_eq!(std::mem::take(&mut *failures.lock()), [(0, ProposeError::TimedOut)][..expired]);
        }
    }
}
