//! Tracks this member's command batches until they are committed. A batch holds the commands for one log entry, and has
//! a [`Waiter`], which stands for the clients that wait for the outcome. The module `proposals` enters each batch into
//! [`Pending`] and sends the batch to the leader, which may be this member. When the batch's entry is committed, the
//! state machine takes the waiter out of `Pending`. The server's apply thread then gets the waiter and answers the
//! clients. A batch that is certainly lost goes back to its waiter. If the outcome of a batch cannot be known, its waiter
//! gets an error. The module `attempt` tells these cases apart.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use daymark_storage::LogId;

use crate::attempt::{Attempt, ConnectionId, Route, Verdict};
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
/// How often a leader with a full disk is asked again, which takes a second. By then it has handed over, if it can.
const FULL_DISK_REPEATS: u32 = 7;

/// The table of pending batches. A proposal is a batch that has no id yet. A batch is "held" while it waits here to be
/// sent to a leader.
///
/// ```text
///              admit, this member leads
///   proposal ---------------------------->  sent to a leader  --- commit --->  apply has the waiter
///      |                                      ^         +--- it will never be committed ---->  handed back
///      | admit, another member leads   take_held        +--- its outcome cannot be known --->  the waiter fails
///      v                                      |         |
///    held  -----------------------------------+         |
///      ^                                                |
///      +------------------  refused  -------------------+
/// ```
///
/// Commands may not be idempotent, so a batch is sent again only after a refusal, which proves that the batch is in no
/// log. Otherwise the batch stays in the table until any leader commits its entry, its [`Attempt`] has a verdict, or it
/// has timed out. This member's state machine sees every committed entry and finds the waiter by the batch id.
///
/// The commands of a batch that is handed back get a new id when they are proposed again. So a refusal that arrives late
/// finds no batch, and cannot be taken for a refusal of the second one.
///
/// The table's lock is not contended: in normal operation only the thread "raft", which runs openraft, takes it.
pub(crate) struct Pending {
    member_id: u64,
    timeout: Duration,
    table: Mutex<BatchTable>,
    /// Whether any batch has had an observer. Until then, appends do not look into the table.
    is_observed: AtomicBool,
    /// Notified when a batch enters the table.
    admitted: Notify,
    /// Notified when a batch is held.
    held: Notify,
    /// Notified when a connection with batches on it has ended.
    disconnected: Notify,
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
    /// The last committed entry. No batch in the table is in the log up to there, unless it is unprovable.
    committed: LogId,
    is_stopped: bool,
}

struct PendingBatch {
    batch: SealedBatch,
    waiter: Box<dyn Waiter>,
    /// `None` while it is held, or pauses after a refusal.
    attempt: Option<Attempt>,
    /// The term of the leader that refused it last, and how often that leader has refused it before.
    refused: (u64, u32),
    deadline: Instant,
}

impl Pending {
    /// Creates an empty table. `first` is the sequence number of the first batch. This number must be random; see
    /// [`BatchId`]. A batch fails if it is not committed within `timeout`.
    pub(crate) fn new(member_id: u64, first: u64, timeout: Duration) -> Self {
        let table = BatchTable {
            first,
            slots: VecDeque::new(),
            held: VecDeque::new(),
            bytes: 0,
            committed: LogId::default(),
            is_stopped: false,
        };
        Self {
            member_id,
            timeout,
            table: Mutex::new(table),
            is_observed: AtomicBool::new(false),
            admitted: Notify::new(),
            held: Notify::new(),
            disconnected: Notify::new(),
            leader_changed: Notify::new(),
        }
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
        let is_sent = term != 0 && table.held.is_empty();
        table.bytes += batch.payload_bytes();
        let pending = PendingBatch {
            batch: batch.clone(),
            waiter,
            attempt: is_sent.then(|| Attempt::new(term, Route::Local)),
            refused: (0, 0),
            deadline: runtime::now() + self.timeout,
        };
        table.slots.push_back(Some(pending));
        self.admitted.notify_one();
        if is_sent {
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

    /// When the oldest batch was admitted.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        Some(self.table.lock().slots.front()?.as_ref()?.deadline - self.timeout)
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

    /// Returns the next held batch, if there is one, and records it as sent to the leader of `term` by `route`. The
    /// caller has to send the batch. If no client waits for a batch any more, this method fails that batch and takes the
    /// next one.
    pub(crate) fn take_held(&self, term: u64, route: Route) -> Option<SealedBatch> {
        let is_forwarded = route != Route::Local;
        loop {
            let sequence = {
                let mut table = self.table.lock();
                let sequence = table.held.pop_front()?;
                let Some(pending) = table.get(sequence) else { continue };
                if !pending.waiter.is_given_up() {
                    pending.attempt = Some(Attempt::new(term, route));
                    if let Some(observer) = pending.waiter.observer().filter(|_| is_forwarded) {
                        observer(Stage::Forwarded);
                    }
                    return Some(pending.batch.clone());
                }
                sequence
            };
            self.fail(sequence, ProposeError::TimedOut);
        }
    }

    /// Undoes [`take_held`](Self::take_held), because the connection ended before the batch was sent.
    pub(crate) fn return_held(&self, sequence: u64) {
        let mut table = self.table.lock();
        if let Some(pending) = table.get(sequence) {
            pending.attempt = None;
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

    /// Records that the log is committed up to `last`. [`commit`](Self::commit) must have been called for every batch up
    /// to that entry.
    pub(crate) fn note_committed(&self, last: LogId) {
        self.decide_after(|table| table.committed = last);
    }

    /// Records that a snapshot replaces the log up to `last`. It may contain any batch that has been sent, and has no
    /// batch ids.
    pub(crate) fn note_snapshot(&self, last: LogId) {
        self.decide_after(|table| {
            table.attempts().for_each(Attempt::note_skipped_entries);
            table.committed = last;
        });
    }

    /// Records that the connection with this `number` has ended.
    pub(crate) fn note_closed(&self, number: u64) {
        self.table.lock().attempts().for_each(|attempt| attempt.note_closed(number));
        self.disconnected.notify_one();
    }

    /// Waits until a batch depends on a connection that has ended. Returns the term that the batch was sent for, and the
    /// connection that the leader of that term has to fence.
    pub(crate) async fn wait_for_unfenced(&self) -> (u64, ConnectionId) {
        loop {
            // The newest term, because the leader of an older one may never answer.
            let unfenced = self.table.lock().attempts().filter_map(|attempt| attempt.unfenced()).max();
            if let Some(unfenced) = unfenced {
                return unfenced;
            }
            self.disconnected.notified().await;
        }
    }

    /// Records that the leader of `term` has fenced `connection` when its log ended at `last_index`.
    pub(crate) fn note_fenced(&self, term: u64, connection: ConnectionId, last_index: u64) {
        self.decide_after(|table| {
            table.attempts().for_each(|attempt| attempt.note_fenced(term, connection, last_index));
        });
    }

    /// Makes a change, and then tells the waiters of all batches that have a verdict.
    fn decide_after(&self, change: impl FnOnce(&mut BatchTable)) {
        let decided = {
            let mut table = self.table.lock();
            change(&mut table);
            let committed = table.committed;
            table.remove_where(|pending| pending.attempt.as_ref()?.verdict(committed))
        };
        for (PendingBatch { batch, waiter, .. }, verdict) in decided {
            match verdict {
                Verdict::Lost => waiter.hand_back(batch.commands()),
                Verdict::Unknown => waiter.fail(ProposeError::LeaderLost),
            }
        }
    }

    /// Fails all batches with `Stopped`, and also those that are admitted later.
    pub(crate) fn stop(&self) {
        let all = {
            let mut table = self.table.lock();
            table.is_stopped = true;
            table.remove_where(|_| Some(()))
        };
        fail_all(all.into_iter().map(|(pending, ())| pending), ProposeError::Stopped);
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
    /// Holds the batch for another attempt after a pause, if the member that was asked does not lead or is overloaded,
    /// and for a while if its disk is full. After any other refusal the waiter fails.
    fn refused(self: Arc<Self>, sequence: u64, why: ProposeError) {
        let may_pass = match why {
            ProposeError::NoLeader | ProposeError::TooManyRequests => true,
            ProposeError::DiskFull => {
                self.table.lock().get(sequence).is_some_and(|pending| pending.refused.1 < FULL_DISK_REPEATS)
            }
            _ => false,
        };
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

    fn attempts(&mut self) -> impl Iterator<Item = &mut Attempt> {
        self.slots.iter_mut().flatten().filter_map(|pending| pending.attempt.as_mut())
    }

    /// Removes the batches for which `reason` has one, and returns them with it.
    fn remove_where<T>(&mut self, reason: impl Fn(&PendingBatch) -> Option<T>) -> Vec<(PendingBatch, T)> {
        let take = |slot: &mut Option<PendingBatch>| {
            let reason = reason(slot.as_ref()?)?;
            Some((slot.take()?, reason))
        };
        let removed: Vec<_> = self.slots.iter_mut().filter_map(take).collect();
        self.bytes -= removed.iter().map(|(pending, _)| pending.batch.payload_bytes()).sum::<usize>();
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

    /// Records a refusal by the present leader; returns how long the batch is held back.
    fn pause_after_refusal(&mut self, sequence: u64) -> Option<Duration> {
        let pending = self.get(sequence)?;
        let (term, refusals) = pending.refused;
        let sent_term = pending.attempt.take()?.term;
        pending.refused = (sent_term, if term == sent_term { refusals + 1 } else { 0 });
        let pause = REFUSAL_PAUSE * (1 << pending.refused.1.min(8));
        Some(pause.min(REFUSAL_PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::testing::Told::{Failed, HandedBack};
    use crate::batch::testing::{Failures, GIVEN_UP, TestWaiter, proposal};

    fn pending() -> Arc<Pending> {
        Arc::new(Pending::new(9, u64::MAX - 1, Duration::from_secs(3600)))
    }

    fn on(number: u64) -> Route {
        Route::Connection { number, id: ConnectionId(100 + number) }
    }

    fn at(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    /// Forwards a new batch in term 3.
    fn forward(pending: &Pending, number: u32, route: Route, failures: &Failures) -> SealedBatch {
        assert!(pending.admit(proposal(number, failures), 0).is_none());
        pending.take_held(3, route).unwrap()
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
        pending.note_committed(at(2, 9));
        assert_eq!(*failures.lock(), [(1, HandedBack)]);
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
            let sent = pending.take_held(3, on(7)).unwrap();
            pending.clone().refused(sent.id().sequence, ProposeError::TooManyRequests);
            runtime::timeout(Duration::from_secs(60), pending.wait_for_held()).await.expect("it is held again");
            assert_eq!(pending.take_held(3, on(7)), Some(sent));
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
        assert_eq!(*failures.lock(), [(0, Failed(ProposeError::Stopped)), (1, Failed(ProposeError::Stopped))]);
    }

    #[test]
    fn a_new_term_hands_back_only_batches_of_earlier_terms() {
        let failures = Failures::default();
        let pending = pending();
        pending.admit(proposal(1, &failures), 3).unwrap();
        let current = pending.admit(proposal(2, &failures), 4).unwrap().id();
        forward(&pending, 3, on(7), &failures);
        assert!(pending.admit(proposal(0, &failures), 0).is_none());
        pending.note_committed(at(3, 9));
        assert!(failures.lock().is_empty(), "the next leader may still commit them");
        pending.note_committed(at(4, 10));
        assert_eq!(*failures.lock(), [(1, HandedBack), (3, HandedBack)]);
        let held = pending.take_held(4, Route::Local).unwrap().id();
        assert!(pending.commit(current).is_some() && pending.commit(held).is_some());
        assert_eq!(pending.table.lock().bytes, 0);
    }

    #[test]
    fn a_batch_that_a_snapshot_may_contain_is_not_handed_back() {
        let failures = Failures::default();
        let pending = pending();
        pending.admit(proposal(0, &failures), 3).unwrap();
        pending.note_snapshot(at(3, 50));
        pending.admit(proposal(1, &failures), 3).unwrap();
        pending.note_committed(at(4, 60));
        assert_eq!(*failures.lock(), [(0, Failed(ProposeError::LeaderLost)), (1, HandedBack)]);
    }

    #[test]
    fn a_fence_hands_back_the_batches_of_its_connection() {
        let failures = Failures::default();
        let pending = pending();
        let ids = [(0, 7), (1, 8), (2, 7)].map(|(number, it)| forward(&pending, number, on(it), &failures).id());
        pending.note_closed(7);
        let (term, connection) = runtime::build().unwrap().block_on(pending.wait_for_unfenced());
        assert_eq!((term, connection), (3, ConnectionId(107)));
        pending.note_fenced(term, connection, 20);
        pending.note_committed(at(3, 19));
        assert!(failures.lock().is_empty(), "entry 20 may be one of them");
        pending.commit(ids[2]).unwrap();
        pending.note_committed(at(3, 20));
        assert_eq!(*failures.lock(), [(0, HandedBack)]);
        assert!(pending.commit(ids[1]).is_some());
    }

    /// It may still be the leader and wait for its quorum. The next leader gets the batch at once.
    #[test]
    fn a_leader_that_refuses_again_is_asked_less_often() {
        let failures = Failures::default();
        let pending = pending();
        assert!(pending.admit(proposal(0, &failures), 0).is_none());
        let refused_in = |term| {
            let sequence = pending.take_held(term, on(7)).unwrap().id().sequence;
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
        let pending = Pending::new(9, 0, Duration::ZERO);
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
        assert!(pending.take_held(3, on(7)).is_some() && pending.take_held(3, on(7)).is_none());
        assert_eq!(*failures.lock(), [(GIVEN_UP, Failed(ProposeError::TimedOut))]);
    }

    #[test]
    fn only_batches_past_their_deadline_time_out() {
        let failures = Failures::default();
        for (timeout, expired) in [(Duration::ZERO, 1), (Duration::from_secs(5), 0)] {
            let pending = Pending::new(9, 0, timeout);
            pending.admit(proposal(0, &failures), 1).unwrap();
            pending.expire();
            assert_eq!(std::mem::take(&mut *failures.lock()), [(0, Failed(ProposeError::TimedOut))][..expired]);
        }
    }
}
