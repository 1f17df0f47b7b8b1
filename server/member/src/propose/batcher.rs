//! Combines commands (encoded write requests) into batches, so that many commands share one Raft log entry. Each net
//! thread (a thread that serves client connections) has one [`Batcher`]. The thread's services submit commands to the
//! batcher through a `Proposer`. The batcher proposes each batch at most once, and gives the caller of each command its
//! answer when the batch has been applied.
//!
//! A turn is one round of the thread's event loop: it ends when all tasks that were ready have run. Commands that
//! arrive in the same turn join the same batch, which is called the open batch.
//!
//! ```text
//! submit -> open batch -> (at the end of the turn, or when full) -> in flight, at most K batches -> answers -> callers
//! ```
//!
//! K is `COMMAND_BATCHES_IN_FLIGHT_MAX`. While K batches are in flight (proposed but not answered), new
//! commands join the open batch. So batches grow with the load, without a timer.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use daymark_core::backlog::{self, Backlog};
use daymark_core::command::{self, Identity, Kind};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::timeline::{BatchClock, Timeline};
use daymark_raft::{BATCH_HEADER_BYTES, CommandBatch};
use daymark_state::published::mailbox::{Answer, BatchReplies, CommandResult, Mailbox, ReplyTo};
use prost::Message;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::COMMAND_BATCH_COUNT_MAX;

/// Command batches of one net thread that are proposed and not answered: one is written to the log while the previous
/// one is applied. Later commands join the next batch, so batches grow with the load. A lone client never waits for an
/// earlier batch. With more batches in flight, each would be smaller, and each batch wakes Raft, the log writer and
/// apply once.
pub const COMMAND_BATCHES_IN_FLIGHT_MAX: usize = 2;
/// The most memory that a new command batch reserves. Up to this bound, a batch reserves the size of the previous
/// batch.
pub const COMMAND_BATCH_RESERVED_BYTES_MAX: usize = 256 << 10;
/// The request timeout divided by this number is the longest time for which a waiting batch accepts new commands. Later
/// commands begin a new batch. All commands of a batch time out together, so a command that joined an old batch would
/// have little time left.
pub const COMMAND_BATCH_AGE_SHARE: u32 = 3;

/// The callback that passes a finished batch to Raft.
pub type Propose = Box<dyn Fn(CommandBatch)>;

/// Collects the commands of one net thread into batches, proposes them, and hands out the answers.
pub struct Batcher {
    propose: Propose,
    mailbox: Arc<Mailbox>,
    timeout: Duration,
    revokes_first: bool,
    /// The commands of one batch write at most this many single keys, unless the batch has only one command.
    keys_max: Cell<usize>,
    state: RefCell<Batches>,
    /// Notified when there may be a batch to propose.
    work: Notify,
}

/// Invariant: `in_flight` has at most `COMMAND_BATCHES_IN_FLIGHT_MAX` batches.
#[derive(Default)]
struct Batches {
    open: Batch,
    /// Closed batches that wait until fewer are in flight.
    full: VecDeque<Batch>,
    /// The pace of `full`. Full batches are alike, and each may take long: until the pace is known, four times the load
    /// adds three batches for each one that leaves.
    backlog: Backlog<2>,
    /// The bytes of `open` and `full`.
    waiting_bytes: usize,
    in_flight: VecDeque<InFlight>,
    next_number: u64,
    /// When the first command of this turn arrived. All commands of a turn use this time, which saves reading the
    /// clock.
    turn: Option<Instant>,
    is_leaderless: bool,
}

#[derive(Default)]
struct Batch {
    /// Space for the batch id of raft, followed by the commands. Empty if there are none.
    bytes: Vec<u8>,
    /// In the order of the commands.
    callers: Vec<Caller>,
    /// The commands write at most this many single keys.
    keys: usize,
    /// When the first command arrived.
    since: Option<Instant>,
    /// Set if a command is traced.
    clock: Option<Arc<BatchClock>>,
}

/// A proposed batch without an answer.
struct InFlight {
    number: u64,
    callers: Vec<Caller>,
    since: Option<Instant>,
}

/// The caller of one command.
struct Caller {
    answer: oneshot::Sender<Answer>,
    terms: Terms,
}

/// What accompanies a command while it waits.
#[derive(Default)]
pub struct Terms {
    /// A guard for resources that the command needs. It is dropped when the command is answered or removed, even if the
    /// caller has gone before.
    pub reserved: Option<Box<dyn Any>>,
    /// From [`Batcher::admit`]. If the command reaches the head of a backlog too late for it, it is refused after all.
    pub deadline: Option<std::time::Instant>,
}

impl Caller {
    fn is_waiting(&self) -> bool {
        !self.answer.is_closed()
    }

    fn answer(self, answer: Answer) {
        // This fails if the caller has stopped waiting.
        let _ = self.answer.send(answer);
    }
}

fn fail_all(callers: Vec<Caller>, error: &Error) {
    callers.into_iter().for_each(|caller| caller.answer(Err(error.clone()).into()));
}

impl Batch {
    /// Replaces the batch with an empty one of the same capacity, so that the next one rarely has to grow.
    fn take(&mut self) -> Self {
        let bytes = Vec::with_capacity(self.bytes.len().min(COMMAND_BATCH_RESERVED_BYTES_MAX));
        let callers = Vec::with_capacity(self.callers.len());
        std::mem::replace(self, Self { bytes, callers, keys: 0, since: None, clock: None })
    }

    /// Removes the commands of the callers that are not wanted, and returns those callers.
    fn retain(&mut self, is_wanted: impl Fn(&Caller) -> bool) -> Vec<Caller> {
        let wanted: Vec<bool> = self.callers.iter().map(is_wanted).collect();
        if !wanted.contains(&true) {
            return std::mem::take(self).callers;
        }
        if wanted.contains(&false) {
            let mut commands = wanted.iter();
            let is_wanted = || *commands.next().expect("each command has a caller");
            command::retain(&mut self.bytes, BATCH_HEADER_BYTES + 1, is_wanted);
        }
        let mut wanted = wanted.into_iter();
        self.callers.extract_if(.., |_| wanted.next() == Some(false)).collect()
    }
}

impl Batcher {
    /// Creates a batcher that proposes through `propose`. The answers arrive in `mailbox`, and the owner of the batcher
    /// must pass them to [`Self::handle_replies`]. `timeout` bounds the time from the arrival of a batch's first
    /// command until the batch is answered.
    pub fn new(mailbox: Arc<Mailbox>, timeout: Duration, propose: Propose) -> Self {
        Self {
            propose,
            mailbox,
            timeout,
            revokes_first: false,
            keys_max: Cell::new(COMMAND_BATCH_COUNT_MAX),
            state: RefCell::default(),
            work: Notify::new(),
        }
    }

    /// Sets whether lease revocations have priority under overload. If so, they have a higher limit on queued bytes,
    /// and are still accepted when other commands fail with `TooManyRequests`.
    pub fn with_revokes_first(self, revokes_first: bool) -> Self {
        Self { revokes_first, ..self }
    }

    /// The maximum number of puts and single-key deletes in all commands of one batch. This maximum bounds the memory
    /// that is needed to apply the batch. A command that exceeds the maximum gets a batch of its own.
    pub fn keys_max(&self) -> usize {
        self.keys_max.get()
    }

    /// Sets [`Self::keys_max`]. The new value applies to commands that are submitted from now on.
    pub fn set_keys_max(&self, keys: usize) {
        self.keys_max.set(keys);
    }

    /// Sets whether the cluster has no leader. Call this whenever the leader may have changed. Without a leader,
    /// commands wait in the batcher and not in Raft, because only the batcher knows whether their callers still wait.
    /// If a caller gives up during this wait, its command must not be proposed later. The command could overwrite what
    /// other clients have written in the meantime.
    pub fn set_leaderless(&self, is_leaderless: bool) {
        let mut state = self.state.borrow_mut();
        state.is_leaderless = is_leaderless;
        // This runs even if the flag did not change: the cluster may have lost a leader and found one between two
        // updates.
        if !is_leaderless {
            state.remove_abandoned();
            self.work.notify_one();
        }
    }

    /// Fails with `TooManyRequests` if the write of the current caller would wait until it times out. Otherwise returns
    /// the caller's deadline, if it has one.
    #[inline]
    pub fn admit(&self) -> Result<Option<std::time::Instant>, Error> {
        let Some(backlog::Caller { deadline }) = backlog::Caller::current() else { return Ok(None) };
        if !self.state.borrow().full.is_empty() {
            let now = self.state.borrow().turn.unwrap_or_else(Instant::now).into_std();
            self.admit_within(deadline.map(|deadline| deadline.saturating_duration_since(now)))?;
        }
        Ok(deadline)
    }

    /// As [`Self::admit`], for a client that has `time_left`, or no deadline.
    #[inline]
    pub fn admit_within(&self, time_left: Option<Duration>) -> Result<(), Error> {
        let state = self.state.borrow();
        if state.full.is_empty() || state.is_leaderless {
            return Ok(());
        }
        // The write is answered after those in flight, those that wait, and its own batch.
        let batches = state.in_flight.len() + state.full.len() + 1;
        state.backlog.admit(batches, time_left.map_or(self.timeout, |left| left.min(self.timeout)))
    }

    /// Adds a command to the open batch, and returns a future for the result of applying it. Fails with
    /// `TooManyRequests` if too many bytes are queued. If the caller drops the future, the command still takes effect,
    /// unless the command is waiting for a leader.
    ///
    /// `kind` says which type of request `message` is, and `identity` is the authenticated user, if there is one.
    /// `keys` is the number of puts and single-key deletes in the command. `reserved` is [`Terms::reserved`].
    pub fn submit(
        &self,
        kind: Kind,
        keys: usize,
        identity: Option<&Identity>,
        message: &impl Message,
        reserved: Option<Box<dyn Any>>,
    ) -> Result<Submitted, Error> {
        self.submit_in(0, kind, keys, identity, message, Terms { reserved, deadline: None })
    }

    /// As [`Self::submit`], for the tenant with the id `tenant`. All tenants share the batches.
    pub fn submit_in(
        &self,
        tenant: u64,
        kind: Kind,
        keys: usize,
        identity: Option<&Identity>,
        message: &impl Message,
        terms: Terms,
    ) -> Result<Submitted, Error> {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        let revokes = matches!(kind, Kind::LeaseRevoke | Kind::LeaseExpire);
        let waiting_bytes_max = match self.revokes_first && revokes {
            true => limits::REVOKES_WAITING_BYTES_MAX,
            false => limits::COMMANDS_WAITING_BYTES_MAX,
        };
        if state.waiting_bytes > waiting_bytes_max {
            return Err(Error::TooManyRequests);
        }
        let since = *state.turn.get_or_insert_with(|| {
            self.work.notify_one();
            Instant::now()
        });
        // All commands of a batch time out together, so a new command must not join old ones.
        let age_max = self.timeout / COMMAND_BATCH_AGE_SHARE;
        let is_old = state.open.since.is_some_and(|begun| since - begun > age_max);
        let has_no_room = !state.open.callers.is_empty() && state.open.keys + keys > self.keys_max.get();
        if is_old || has_no_room {
            state.close_open();
        }
        let open = &mut state.open;
        let before = open.bytes.len();
        if before == 0 {
            // Refusals keep `full` nearly empty under overload, so the pace is forgotten only when all work is done.
            if state.full.is_empty() && state.in_flight.is_empty() {
                state.backlog.clear();
            }
            open.since = Some(since);
            open.bytes.resize(BATCH_HEADER_BYTES, 0);
            command::begin(&mut open.bytes);
        }
        command::append_in(&mut open.bytes, tenant, kind, identity, message);
        if let Some(timeline) = Timeline::current() {
            timeline.write(open.clock.get_or_insert_default());
        }
        let (answer, result) = oneshot::channel();
        open.callers.push(Caller { answer, terms });
        open.keys += keys;
        let is_full =
            open.bytes.len() >= limits::COMMAND_BATCH_BYTES_MAX || open.callers.len() >= COMMAND_BATCH_COUNT_MAX;
        state.waiting_bytes += open.bytes.len() - before;
        if is_full {
            state.close_open();
        }
        drop(guard);
        self.seal(false);
        Ok(Submitted { result, since })
    }

    /// Proposes the open batch at the end of each turn that has added commands. Never returns.
    pub async fn run(&self) {
        loop {
            self.work.notified().await;
            // The tasks that were ready have run by now. Under load, what their sockets have got meanwhile belongs to
            // the same turn. A lone command does not wait for that system call.
            if self.state.borrow().open.callers.len() > 1 {
                daymark_core::threads::yield_turn().await;
            }
            self.state.borrow_mut().turn = None;
            self.seal(true);
        }
    }

    /// Passes the answers of one batch to its callers. Ignores the answers of a batch that has already timed out.
    pub fn handle_replies(&self, replies: BatchReplies) {
        let mut state = self.state.borrow_mut();
        let Some(place) = state.in_flight.iter().position(|batch| batch.number == replies.batch) else { return };
        let batch = state.in_flight.remove(place).expect("found just now");
        match replies.results {
            Ok(answers) => {
                assert_eq!(answers.len(), batch.callers.len(), "apply answers every command of a batch");
                batch.callers.into_iter().zip(answers).for_each(|(caller, answer)| caller.answer(answer));
            }
            Err(error) => fail_all(batch.callers, &error),
        }
        self.notify_if_waiting(&state);
    }

    /// Whether any command is queued or in flight.
    pub fn has_commands(&self) -> bool {
        let state = self.state.borrow();
        state.waiting_bytes > 0 || !state.in_flight.is_empty()
    }

    /// Fails the commands whose timeout has passed at `now`. A failed command may still take effect if it was proposed.
    pub fn expire(&self, now: Instant) {
        let mut state = self.state.borrow_mut();
        let is_late =
            |since: Option<Instant>| since.is_some_and(|since| now.saturating_duration_since(since) > self.timeout);
        while state.in_flight.front().is_some_and(|batch| is_late(batch.since)) {
            let batch = state.in_flight.pop_front().expect("looked at just now");
            fail_all(batch.callers, &Error::TimedOut);
        }
        if is_late(state.open.since) {
            state.close_open();
        }
        // As in etcd, a command that could not be proposed for lack of a leader fails with `DeadlineExceeded`.
        let why = if state.is_leaderless { Error::DeadlineExceeded } else { Error::TimedOut };
        while state.full.front().is_some_and(|batch| is_late(batch.since)) {
            let batch = state.full.pop_front().expect("looked at just now");
            state.waiting_bytes -= batch.bytes.len();
            fail_all(batch.callers, &why);
        }
        // Raft may keep proposals until there is a leader, and drops those without a waiting caller.
        let first_awaited = state.in_flight.iter().find(|batch| batch.callers.iter().any(Caller::is_waiting));
        self.mailbox.give_up_before(first_awaited.map_or(state.next_number, |batch| batch.number));
        self.notify_if_waiting(&state);
    }

    fn notify_if_waiting(&self, state: &Batches) {
        if !state.open.callers.is_empty() || !state.full.is_empty() {
            self.work.notify_one();
        }
    }

    /// Proposes full batches and, at the end of a turn, the open one, as far as the limit on batches in flight allows.
    fn seal(&self, ends_turn: bool) {
        loop {
            let sealed = self.state.borrow_mut().seal(ends_turn);
            let Some((batch, payload, clock)) = sealed else { return };
            (self.propose)(CommandBatch {
                payload,
                waiter: Box::new(ReplyTo { mailbox: self.mailbox.clone(), batch, clock }),
            });
        }
    }
}

impl Batches {
    fn close_open(&mut self) {
        let batch = self.open.take();
        self.full.push_back(batch);
    }

    /// The number, the bytes and the clock of the next batch that may be proposed.
    fn seal(&mut self, ends_turn: bool) -> Option<(u64, Vec<u8>, Option<Arc<BatchClock>>)> {
        if self.is_leaderless || self.in_flight.len() >= COMMAND_BATCHES_IN_FLIGHT_MAX {
            return None;
        }
        let Batch { bytes, callers, since, clock, .. } = match self.next_full() {
            Some(batch) => batch,
            None if ends_turn && !self.open.callers.is_empty() => {
                self.backlog.pause();
                self.open.take()
            }
            None => return None,
        };
        self.waiting_bytes -= bytes.len();
        let number = self.next_number;
        self.next_number += 1;
        self.in_flight.push_back(InFlight { number, callers, since });
        Some((number, bytes, clock))
    }

    /// Takes the first full batch, without the commands that would be answered too late. The pace may have been unknown
    /// when they were admitted, or better than it is now. Work for them would make those behind them late, too.
    fn next_full(&mut self) -> Option<Batch> {
        while let Some(mut batch) = self.full.pop_front() {
            let (now, bytes) = (Instant::now().into_std(), batch.bytes.len());
            let waited = batch.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since.into_std()));
            let has_time = |deadline: std::time::Instant| {
                let left = deadline.saturating_duration_since(now);
                // The pace may be old. It refuses nobody who has not been waiting.
                left >= waited || self.backlog.admit(COMMAND_BATCHES_IN_FLIGHT_MAX, left).is_ok()
            };
            fail_all(batch.retain(|caller| caller.terms.deadline.is_none_or(has_time)), &Error::TooManyRequests);
            self.waiting_bytes -= bytes - batch.bytes.len();
            if !batch.callers.is_empty() {
                self.backlog.advance(now);
                return Some(batch);
            }
        }
        None
    }

    fn remove_abandoned(&mut self) {
        self.full.iter_mut().chain([&mut self.open]).for_each(|batch| drop(batch.retain(Caller::is_waiting)));
        self.full.retain(|batch| !batch.callers.is_empty());
        self.waiting_bytes = self.full.iter().chain([&self.open]).map(|batch| batch.bytes.len()).sum();
    }
}

/// A future for the result of a submitted command.
pub struct Submitted {
    result: oneshot::Receiver<Answer>,
    since: Instant,
}

impl Submitted {
    /// The approximate time of submission. All commands of one turn share the time of the turn's first command.
    pub fn since(&self) -> Instant {
        self.since
    }
}

impl Future for Submitted {
    type Output = CommandResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CommandResult> {
        // The batcher answers every command, unless its thread ends.
        Pin::new(&mut self.result)
            .poll(context)
            .map(|answer| answer.map_or(Err(Error::Stopped), |answer| answer.result))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use bytes::Bytes;
    use daymark_api::etcdserverpb as pb;
    use daymark_raft::ProposeError;
    use futures_util::FutureExt;

    use super::*;
    use daymark_core::request::Reply;

    type Sent = Rc<RefCell<Vec<CommandBatch>>>;

    const TIMEOUT: Duration = Duration::from_secs(7);

    fn batcher() -> (Rc<Batcher>, Arc<Mailbox>, Sent) {
        let (mailbox, sent) = (Mailbox::new(1 << 20), Sent::default());
        let to = sent.clone();
        let propose = Box::new(move |batch| to.borrow_mut().push(batch));
        (Rc::new(Batcher::new(mailbox.clone(), TIMEOUT, propose)), mailbox, sent)
    }

    fn submit(batcher: &Batcher, value_bytes: usize) -> Submitted {
        let put = pb::PutRequest { key: "k".into(), value: vec![0; value_bytes].into(), ..Default::default() };
        batcher.submit(Kind::Put, 1, None, &put, None).expect("admitted")
    }

    /// How many commands each proposed batch has.
    fn counts(sent: &Sent) -> Vec<usize> {
        let commands = |batch: &CommandBatch| Bytes::copy_from_slice(&batch.payload[BATCH_HEADER_BYTES..]);
        sent.borrow().iter().map(|batch| command::commands(commands(batch)).filter(Result::is_ok).count()).collect()
    }

    fn replies(batch: u64, revisions: &[i64]) -> BatchReplies {
        let reply = |revision: &i64| {
            let header = Some(pb::ResponseHeader { revision: *revision, ..Default::default() });
            Answer::from(Ok(Reply::Put(pb::PutResponse { header, prev_kv: None })))
        };
        BatchReplies { batch, results: Ok(revisions.iter().map(reply).collect()) }
    }

    fn revision(result: Option<CommandResult>) -> Option<i64> {
        match result? {
            Ok(Reply::Put(put)) => put.header.map(|header| header.revision),
            other => panic!("{other:?}"),
        }
    }

    /// Runs the tasks of one turn, as the loop of the net thread does.
    async fn tick() {
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
    }

    fn run(test: impl AsyncFnOnce()) {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(tokio::task::LocalSet::new().run_until(test()));
    }

    #[test]
    fn a_batch_writes_no_more_keys_than_there_is_memory_for() {
        run(async || {
            let (batcher, _mailbox, sent) = batcher();
            batcher.set_keys_max(3);
            let _singles: Vec<_> = (0..5).map(|_| submit(&batcher, 1)).collect();
            let txn = pb::TxnRequest::default();
            let _large = batcher.submit(Kind::Txn, 10, None, &txn, None).expect("alone it may");
            let _last = submit(&batcher, 1);
            assert_eq!(counts(&sent), [3, 2]);
            let state = batcher.state.borrow();
            assert_eq!((state.full.len(), state.full[0].callers.len(), state.open.callers.len()), (1, 1, 1));
        });
    }

    #[test]
    fn a_backlog_refuses_only_callers_that_would_be_late() {
        run(async || {
            let (batcher, _mailbox, _sent) = batcher();
            batcher.set_keys_max(1);
            let _queued: Vec<_> = (0..1000).map(|_| submit(&batcher, 1)).collect();
            let admit = |millis| {
                let deadline = Some(Instant::now().into_std() + Duration::from_millis(millis));
                let _current = backlog::Caller { deadline }.enter();
                batcher.admit().map(drop)
            };
            assert_eq!(admit(1), Ok(()), "a queue that stands still has no pace");
            for batch in 0..10 {
                std::thread::sleep(Duration::from_millis(1));
                batcher.handle_replies(replies(batch, &[1]));
                batcher.seal(false);
            }
            assert_eq!(admit(500), Err(Error::TooManyRequests));
            assert_eq!(batcher.admit(), Ok(None), "the member's own commands");
            batcher.state.borrow_mut().full.truncate(1);
            assert_eq!(admit(5000), Ok(()));
        });
    }

    #[test]
    fn a_command_that_reaches_the_head_of_a_backlog_too_late_is_not_proposed() {
        run(async || {
            let (batcher, _mailbox, sent) = batcher();
            batcher.set_keys_max(2);
            let within = |millis| {
                let deadline = Some(Instant::now().into_std() + Duration::from_millis(millis));
                let terms = Terms { reserved: None, deadline };
                batcher.submit_in(0, Kind::Put, 1, None, &pb::PutRequest::default(), terms).expect("admitted")
            };
            let _ahead: Vec<_> = (0..10).map(|_| submit(&batcher, 1)).collect();
            let mut behind = [1, 1, 1, 60_000, 60_000].map(within);
            for batch in 0..4 {
                std::thread::sleep(Duration::from_millis(2));
                batcher.handle_replies(replies(batch, &[1, 2]));
                batcher.seal(false);
            }
            assert_eq!(counts(&sent), [2, 2, 2, 2, 2, 1]);
            let answers = behind.each_mut().map(|submitted| submitted.now_or_never().map(Result::err));
            let refused = || Some(Some(Error::TooManyRequests));
            assert_eq!(answers, [refused(), refused(), refused(), None, None]);
            let state = batcher.state.borrow();
            assert_eq!(state.waiting_bytes, state.open.bytes.len());
        });
    }

    #[test]
    fn commands_of_one_tick_share_a_batch_and_get_their_own_answers() {
        run(async || {
            let (batcher, _mailbox, sent) = batcher();
            let running = batcher.clone();
            tokio::task::spawn_local(async move { running.run().await });
            tick().await;
            let (mut a, mut b) = (submit(&batcher, 1), submit(&batcher, 2));
            assert_eq!(sent.borrow().len(), 0, "not before the end of the tick");
            tick().await;
            assert_eq!(counts(&sent), [2]);
            assert!((&mut a).now_or_never().is_none());
            batcher.handle_replies(replies(0, &[5, 6]));
            assert_eq!(revision((&mut b).now_or_never()), Some(6));
            assert_eq!(revision((&mut a).now_or_never()), Some(5));
        });
    }

    #[test]
    fn batches_grow_while_as_many_as_allowed_are_in_flight() {
        run(async || {
            let (batcher, _mailbox, sent) = batcher();
            let running = batcher.clone();
            tokio::task::spawn_local(async move { running.run().await });
            let mut callers = Vec::new();
            for _ in 0..COMMAND_BATCHES_IN_FLIGHT_MAX + 3 {
                callers.push(submit(&batcher, 1));
                tick().await;
            }
            assert_eq!(sent.borrow().len(), COMMAND_BATCHES_IN_FLIGHT_MAX);
            batcher.handle_replies(replies(0, &[2]));
            tick().await;
            assert_eq!(counts(&sent).last().copied(), Some(3));
        });
    }

    #[test]
    fn a_full_batch_does_not_wait_for_the_end_of_the_tick() {
        let (batcher, _mailbox, sent) = batcher();
        let _big: Vec<_> = (0..5).map(|_| submit(&batcher, 300 << 10)).collect();
        assert_eq!(counts(&sent), [4]);
        let _many: Vec<_> = (0..COMMAND_BATCH_COUNT_MAX).map(|_| submit(&batcher, 1)).collect();
        assert_eq!(counts(&sent).last().copied(), Some(COMMAND_BATCH_COUNT_MAX));
    }

    #[test]
    fn callers_that_go_away_leave_nothing_behind() {
        let (batcher, _mailbox, _sent) = batcher();
        for round in 0..100 {
            let (gone, mut stays) = (submit(&batcher, 1), submit(&batcher, 1));
            assert!((&mut stays).now_or_never().is_none());
            drop(gone);
            batcher.seal(true);
            batcher.handle_replies(replies(round, &[2, 3]));
            match round % 2 {
                0 => assert_eq!(revision((&mut stays).now_or_never()), Some(3)),
                _ => drop(stays),
            }
        }
        let state = batcher.state.borrow();
        assert_eq!((state.waiting_bytes, state.in_flight.len()), (0, 0));
    }

    /// Other clients may have written since.
    #[test]
    fn what_was_given_up_while_there_was_no_leader_is_not_proposed() {
        let (batcher, _mailbox, sent) = batcher();
        batcher.set_leaderless(true);
        let a_whole_batch: Vec<_> = (0..4).map(|_| submit(&batcher, 300 << 10)).collect();
        let (gone, mut stays) = (submit(&batcher, 1), submit(&batcher, 2));
        drop((a_whole_batch, gone));
        batcher.seal(true);
        assert_eq!(sent.borrow().len(), 0, "there is nobody to take them");

        batcher.set_leaderless(false);
        batcher.seal(true);
        let commands = Bytes::copy_from_slice(&sent.borrow()[0].payload[BATCH_HEADER_BYTES..]);
        let value_bytes = |command| match command {
            Ok((None, command::Command::Put(put))) => put.value.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(command::commands(commands).map(value_bytes).collect::<Vec<_>>(), [2]);
        batcher.handle_replies(replies(0, &[5]));
        assert_eq!(revision((&mut stays).now_or_never()), Some(5));
        let state = batcher.state.borrow();
        assert_eq!((sent.borrow().len(), state.waiting_bytes, state.full.len()), (1, 0, 0));
    }

    #[test]
    fn reservations_last_until_the_command_is_answered() {
        let (batcher, _mailbox, sent) = batcher();
        let reserved = Rc::new(());
        let submit_with_it = || {
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            batcher.submit(Kind::Put, 1, None, &put, Some(Box::new(reserved.clone()))).expect("admitted")
        };
        drop(submit_with_it());
        batcher.seal(true);
        assert_eq!((sent.borrow().len(), Rc::strong_count(&reserved)), (1, 2), "it is done without its caller");
        batcher.handle_replies(replies(0, &[2]));
        assert_eq!(Rc::strong_count(&reserved), 1);

        batcher.set_leaderless(true);
        drop(submit_with_it());
        assert_eq!(Rc::strong_count(&reserved), 2);
        batcher.set_leaderless(false);
        batcher.seal(true);
        assert_eq!((sent.borrow().len(), Rc::strong_count(&reserved)), (1, 1));
    }

    #[test]
    fn a_batch_is_given_up_when_nobody_waits_for_it_any_more() {
        let (batcher, _mailbox, sent) = batcher();
        let is_given_up = |place: usize, at: Instant| {
            batcher.expire(at);
            sent.borrow()[place].waiter.is_given_up()
        };
        let (gone, stays) = (submit(&batcher, 1), submit(&batcher, 1));
        batcher.seal(true);
        drop(gone);
        assert!(!is_given_up(0, Instant::now()));
        drop(stays);
        assert!(is_given_up(0, Instant::now()));
        let _late = submit(&batcher, 1);
        batcher.seal(true);
        assert!(!is_given_up(1, Instant::now()));
        assert!(is_given_up(1, Instant::now() + TIMEOUT * 2));
    }

    #[test]
    fn a_batch_that_raft_fails_tells_every_caller_why() {
        let (batcher, mailbox, sent) = batcher();
        let (mut a, mut b) = (submit(&batcher, 1), submit(&batcher, 1));
        batcher.seal(true);
        sent.borrow_mut().pop().expect("proposed").waiter.fail(ProposeError::LeaderChanged);
        batcher.handle_replies(mailbox.pop_replies().expect("told"));
        for caller in [&mut a, &mut b] {
            assert!(matches!(caller.now_or_never(), Some(Err(Error::LeaderChanged))));
        }
    }

    #[test]
    fn who_waits_too_long_is_told_and_a_late_answer_is_dropped() {
        let (batcher, _mailbox, _sent) = batcher();
        let begin = Instant::now();
        let (mut proposed, mut waiting) = (submit(&batcher, 1), submit(&batcher, 1));
        batcher.expire(begin + TIMEOUT);
        assert!((&mut waiting).now_or_never().is_none(), "just in time");
        batcher.seal(true);
        batcher.expire(Instant::now() + TIMEOUT * 2);
        assert!(matches!((&mut proposed).now_or_never(), Some(Err(Error::TimedOut))));
        batcher.handle_replies(replies(0, &[2, 3]));
        assert!(matches!((&mut waiting).now_or_never(), Some(Err(Error::TimedOut))));
        let mut never_sealed = submit(&batcher, 1);
        batcher.expire(Instant::now() + TIMEOUT * 2);
        assert!(matches!((&mut never_sealed).now_or_never(), Some(Err(Error::TimedOut))));
        let state = batcher.state.borrow();
        assert_eq!((state.waiting_bytes, state.in_flight.len()), (0, 0));
    }

    #[test]
    fn who_waits_in_vain_for_a_leader_is_told_otherwise_than_who_was_proposed() {
        let (batcher, _mailbox, _sent) = batcher();
        let mut proposed = submit(&batcher, 1);
        batcher.seal(true);
        batcher.set_leaderless(true);
        let mut waiting = submit(&batcher, 1);
        batcher.expire(Instant::now() + TIMEOUT * 2);
        assert!(matches!((&mut proposed).now_or_never(), Some(Err(Error::TimedOut))));
        assert!(matches!((&mut waiting).now_or_never(), Some(Err(Error::DeadlineExceeded))));
    }

    #[test]
    fn who_comes_late_does_not_time_out_with_those_who_came_first() {
        let (batcher, _mailbox, sent) = batcher();
        let mut callers = Vec::new();
        for _ in 0..COMMAND_BATCHES_IN_FLIGHT_MAX {
            callers.push(submit(&batcher, 1));
            batcher.seal(true);
        }
        let mut first = submit(&batcher, 1);
        // Half of the timeout passes without an answer.
        let mut state = batcher.state.borrow_mut();
        state.open.since = state.open.since.map(|since| since - TIMEOUT / 2);
        state.turn = None;
        drop(state);
        let (mut late, mut later) = (submit(&batcher, 1), submit(&batcher, 1));
        assert_eq!(sent.borrow().len(), COMMAND_BATCHES_IN_FLIGHT_MAX);
        batcher.expire(Instant::now() + TIMEOUT * 3 / 4);
        assert!(matches!((&mut first).now_or_never(), Some(Err(Error::TimedOut))));
        assert!((&mut late).now_or_never().is_none() && (&mut later).now_or_never().is_none());
        let state = batcher.state.borrow();
        assert_eq!((state.full.len(), state.open.callers.len()), (0, 2), "they share the next batch");
    }

    /// Otherwise more and more batches would wait, until every write timed out.
    #[test]
    fn on_a_slow_disk_batches_are_not_closed_faster_than_they_are_taken() {
        let (batcher, _mailbox, sent) = batcher();
        let (mut callers, mut answered) = (Vec::new(), 0);
        // There are 70 writes in the time of a timeout, and a sync takes a seventh of that time.
        for command in 1..700 {
            let mut state = batcher.state.borrow_mut();
            state.open.since = state.open.since.map(|since| since - TIMEOUT / 70);
            state.turn = None;
            drop(state);
            callers.push(submit(&batcher, 1));
            batcher.seal(true);
            if command % 10 == 0 {
                let count = counts(&sent)[answered];
                batcher.handle_replies(replies(answered as u64, &vec![2; count]));
                answered += 1;
            }
        }
        assert_eq!(batcher.state.borrow().full.len(), 0);
    }

    #[test]
    fn too_many_waiting_bytes_are_refused() {
        let (batcher, _mailbox, _sent) = batcher();
        let mut callers = Vec::new();
        let put = pb::PutRequest { key: "k".into(), value: Bytes::from(vec![0; 1 << 20]), ..Default::default() };
        let refused = loop {
            match batcher.submit(Kind::Put, 1, None, &put, None) {
                Ok(caller) => callers.push(caller),
                Err(error) => break error,
            }
            assert!(callers.len() < 200);
        };
        assert_eq!(refused, Error::TooManyRequests);
        let revoke = pb::LeaseRevokeRequest { id: 1 };
        let refused = batcher.submit(Kind::LeaseRevoke, 0, None, &revoke, None).err();
        assert_eq!(refused, Some(Error::TooManyRequests), "no better than the others");
    }

    #[test]
    fn revokes_are_taken_when_others_are_refused_if_the_member_says_so_but_not_for_ever() {
        let batcher = Batcher::new(Mailbox::new(1 << 20), TIMEOUT, Box::new(|_| {})).with_revokes_first(true);
        let mut callers = Vec::new();
        let put = pb::PutRequest { key: "k".into(), value: Bytes::from(vec![0; 1 << 20]), ..Default::default() };
        while let Ok(caller) = batcher.submit(Kind::Put, 1, None, &put, None) {
            callers.push(caller);
            assert!(callers.len() < 200);
        }
        let revoke = pb::LeaseRevokeRequest { id: 1 };
        let first = batcher.submit(Kind::LeaseRevoke, 0, None, &revoke, None);
        assert!(first.is_ok(), "a revoke passes");
        assert!(batcher.submit(Kind::Put, 1, None, &put, None).is_err(), "nothing else does");
        batcher.state.borrow_mut().waiting_bytes += limits::REVOKES_WAITING_BYTES_MAX;
        assert!(batcher.submit(Kind::LeaseRevoke, 0, None, &revoke, None).is_err(), "bounded as well");
    }
}
