//! Joins the command batches of several net threads into one log entry. Each entry wakes Raft, the log writer and apply,
//! and goes to every other member. So a member keeps as few in flight with many threads as with one.
//!
//! A batch is proposed at once unless that many entries are in flight. Otherwise it waits until one of them is applied or
//! fails, and then goes together with all that have gathered. A joined entry is no larger than one batch may be.

use std::collections::VecDeque;
use std::sync::Arc;

use daymark_core::limits;
use daymark_raft::{BATCH_HEADER_BYTES, CommandBatch, Waiter};
use daymark_state::published::mailbox::{JoinedReplyTo, ReplyTo};
use parking_lot::{Mutex, MutexGuard};

use super::COMMAND_BATCH_COUNT_MAX;
use super::batcher::{COMMAND_BATCHES_IN_FLIGHT_MAX, ClosedBatch};

/// Shared by the net threads of a member.
pub struct Combiner {
    propose: Box<dyn Fn(CommandBatch) + Send + Sync>,
    weight_max: usize,
    queue: Mutex<BatchQueue>,
}

#[derive(Default)]
struct BatchQueue {
    /// Each thread has a bound on its part of them.
    waiting: VecDeque<ClosedBatch>,
    in_flight: usize,
    /// One thread at a time passes entries to Raft, so that they stay in order.
    is_proposing: bool,
}

/// Counts an entry as in flight until it is dropped.
struct InFlight(Arc<Combiner>);

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.in_flight -= 1;
        self.0.propose_waiting(queue);
    }
}

impl Combiner {
    /// `weight_max` is that of the batchers.
    pub fn new(weight_max: usize, propose: impl Fn(CommandBatch) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { propose: Box::new(propose), weight_max, queue: Mutex::default() })
    }

    pub fn submit(self: &Arc<Self>, batch: ClosedBatch) {
        let mut queue = self.queue.lock();
        queue.waiting.push_back(batch);
        self.propose_waiting(queue);
    }

    fn propose_waiting(self: &Arc<Self>, mut queue: MutexGuard<'_, BatchQueue>) {
        if std::mem::replace(&mut queue.is_proposing, true) {
            return;
        }
        while let Some(batches) = self.take_next(&mut queue) {
            queue.in_flight += 1;
            // Raft may drop the entry within this call.
            MutexGuard::unlocked(&mut queue, || (self.propose)(join(batches, InFlight(self.clone()))));
        }
        queue.is_proposing = false;
    }

    /// The batches of the next entry, if it should go now. A full one gains nothing by waiting.
    fn take_next(&self, queue: &mut BatchQueue) -> Option<Vec<ClosedBatch>> {
        let (mut bytes, mut commands, mut weight) = (0, 0, 0);
        let fitting = queue.waiting.iter().take_while(|batch| {
            (bytes, commands, weight) = (bytes + batch.payload.len(), commands + batch.commands, weight + batch.weight);
            let fits = bytes < limits::COMMAND_BATCH_BYTES_MAX && commands < COMMAND_BATCH_COUNT_MAX;
            // Raft drops a batch that nobody waits for, but only if it is alone.
            fits && weight <= self.weight_max && !batch.goes_alone && !batch.reply_to.is_given_up()
        });
        let count = fitting.count();
        let is_due = count < queue.waiting.len() || (count > 0 && queue.in_flight < COMMAND_BATCHES_IN_FLIGHT_MAX);
        is_due.then(|| queue.waiting.drain(..count.max(1)).collect())
    }
}

fn join(batches: Vec<ClosedBatch>, in_flight: InFlight) -> CommandBatch {
    let bytes: usize = batches.iter().map(|batch| batch.payload.len()).sum();
    let (mut payload, mut parts) = (Vec::new(), Vec::<(ReplyTo, usize)>::with_capacity(batches.len()));
    for batch in batches {
        if payload.is_empty() {
            payload = batch.payload;
            payload.reserve_exact(bytes - payload.len());
        } else {
            // Without the space for the id, and the byte of the format.
            payload.extend_from_slice(&batch.payload[BATCH_HEADER_BYTES + 1..]);
        }
        parts.push((batch.reply_to, batch.commands));
    }
    CommandBatch { payload, waiter: Box::new(JoinedReplyTo { parts, guard: Box::new(in_flight) }) }
}

#[cfg(test)]
mod tests {
    use daymark_raft::ProposeError;
    use daymark_state::published::mailbox::Mailbox;

    use super::*;

    struct Scene {
        combiner: Arc<Combiner>,
        entries: Arc<Mutex<VecDeque<CommandBatch>>>,
        mailbox: Arc<Mailbox>,
    }

    impl Scene {
        /// With the batches 1 and 2 in flight.
        fn new() -> Self {
            let entries = Arc::<Mutex<VecDeque<_>>>::default();
            let proposed = entries.clone();
            let combiner = Combiner::new(10, move |entry| proposed.lock().push_back(entry));
            let scene = Self { combiner, entries, mailbox: Mailbox::new(0) };
            (1..3).for_each(|number| scene.submit(number, |_| {}));
            scene
        }

        fn submit(&self, number: u8, change: fn(&mut ClosedBatch)) {
            let reply_to = ReplyTo { mailbox: self.mailbox.clone(), batch: number.into(), clock: None };
            let payload = vec![number; BATCH_HEADER_BYTES + 2];
            let mut batch = ClosedBatch { payload, reply_to, commands: 1, weight: 1, goes_alone: false };
            change(&mut batch);
            self.combiner.submit(batch);
        }

        /// Fails the entries in turn, and returns the batches of each.
        fn fail_all(&self) -> Vec<Vec<u8>> {
            let entries = std::iter::from_fn(|| self.entries.lock().pop_front());
            let fail = |CommandBatch { payload, waiter }| {
                waiter.fail(ProposeError::LeaderLost);
                let told: Vec<_> = std::iter::from_fn(|| Some(self.mailbox.pop_replies()?.batch as u8)).collect();
                assert!(payload[BATCH_HEADER_BYTES + 1..].starts_with(&told));
                told
            };
            entries.map(fail).collect()
        }
    }

    #[test]
    fn batches_gather_while_two_entries_are_in_flight() {
        let scene = Scene::new();
        (3..6).for_each(|number| scene.submit(number, |_| {}));
        assert_eq!(scene.fail_all(), [&[1][..], &[2], &[3, 4, 5]]);
    }

    #[test]
    fn an_entry_keeps_the_bounds_of_one_batch() {
        let changes: [fn(&mut ClosedBatch); 4] = [
            |batch| batch.weight = 10,
            |batch| batch.commands = COMMAND_BATCH_COUNT_MAX,
            |batch| batch.payload.resize(limits::COMMAND_BATCH_BYTES_MAX, 0),
            |batch| batch.goes_alone = true,
        ];
        for change in changes {
            let scene = Scene::new();
            (3..6).for_each(|number| scene.submit(number, if number == 4 { change } else { |_| {} }));
            assert_eq!(scene.fail_all(), [[1], [2], [3], [4], [5]]);
        }
    }

    #[test]
    fn an_abandoned_batch_does_not_ride_with_another() {
        let scene = Scene::new();
        (3..6).for_each(|number| scene.submit(number, |_| {}));
        scene.mailbox.give_up_before(4);
        assert_eq!(scene.fail_all(), [&[1][..], &[2], &[3], &[4, 5]]);
    }
}
