//! Combines commands (encoded write requests) into batches, so that many commands share one Raft log entry. Each net
//! thread (a thread that serves client connections) has one [`Batcher`]. The thread's services submit commands to the
//! batcher through a `Proposer`. The batcher gives the caller of each command its answer when the batch has been
//! applied. It proposes a command again only if Raft has proved that its batch is lost, and its caller still waits.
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
//!
//! Between distant members a batch spends its time on the wire, and waiting for it gains nothing. Further batches then
//! follow at short intervals, for as long as the earlier ones are answered on time; see the module `distance`.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use daymark_core::budget::{Budget, Share};
use daymark_core::command::{self, Identity, Kind};
use daymark_core::context::Deadline;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::memory;
use daymark_core::queue_pace::QueuePace;
use daymark_core::timeline::{BatchClock, Timeline};
use daymark_raft::{BATCH_HEADER_BYTES, CommandBatch};
use daymark_state::published::mailbox::{Answer, BatchOutcome, BatchReplies, CommandResult, Mailbox, ReplyTo};
use prost::Message;
use tokio::sync::{Mutex, Notify, oneshot};
use tokio::time::Instant;

use super::COMMAND_BATCH_COUNT_MAX;
use super::distance::Distance;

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

/// The memory of a waiting call, in addition to its command.
const CALL_BYTES: usize = 1536;
/// So many full batches keep the log busy. Further ones would only use up their request timeout.
const FULL_BATCHES_WANTED: usize = 4;
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The callback that passes a finished batch to Raft.
pub type Propose = Box<dyn Fn(ClosedBatch)>;

/// A batch on its way to Raft.
pub struct ClosedBatch {
    /// See [`CommandBatch::payload`].
    pub payload: Vec<u8>,
    pub reply_to: ReplyTo,
    pub commands: usize,
    pub weight: usize,
    /// Whether it must neither wait for other threads' batches, nor share their entry.
    pub goes_alone: bool,
}

impl From<ClosedBatch> for CommandBatch {
    fn from(batch: ClosedBatch) -> Self {
        Self { payload: batch.payload, waiter: Box::new(batch.reply_to) }
    }
}

/// Collects the commands of one net thread into batches, proposes them, and hands out the answers.
pub struct Batcher {
    propose: Propose,
    mailbox: Arc<Mailbox>,
    timeout: Duration,
    revokes_first: bool,
    weight_max: Cell<usize>,
    ticks: Cell<u64>,
    state: RefCell<Batches>,
    /// Notified when there may be a batch to propose.
    work: Notify,
    /// The callers of [`Self::wait_for_room`], in their order.
    held_back: Mutex<()>,
}

/// Invariant: `in_flight` has at most `COMMAND_BATCHES_IN_FLIGHT_MAX` batches, unless `distance` allows more.
#[derive(Default)]
struct Batches {
    open: Batch,
    /// Closed batches that wait until fewer are in flight.
    full: VecDeque<Batch>,
    /// The pace of `full`. Full batches are alike, and each may take long: until the pace is known, four times the load
    /// adds three batches for each one that leaves.
    backlog: QueuePace<2>,
    /// The bytes of `open` and `full`.
    waiting_bytes: usize,
    /// The memory of `full`, together with that of the other net threads.
    memory: Arc<Budget>,
    in_flight: VecDeque<InFlight>,
    distance: Distance,
    next_number: u64,
    /// When the first command of this turn arrived. All commands of a turn use this time, which saves reading the
    /// clock.
    turn: Option<Instant>,
    raft: RaftState,
}

/// What Raft would do with a batch now.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum RaftState {
    #[default]
    Ready,
    /// Commands wait in the batcher and not in Raft, because only the batcher knows whether their callers still wait.
    /// If a caller gives up during this wait, its command must not be proposed later. The command could overwrite what
    /// other clients have written in the meantime.
    Leaderless,
    /// This member cannot apply a batch before its disk is back. Commands are refused, so that clients move on.
    BlockedByDisk,
}

#[derive(Default)]
struct Batch {
    /// Space for the batch id of raft, followed by the commands. Empty if there are none.
    bytes: Vec<u8>,
    /// In the order of the commands.
    callers: Vec<Submitter>,
    /// The sum of the weights of the commands.
    weight: usize,
    /// The hashes of the keys that [`Batcher::note_rewrite`] has got.
    rewritten: Vec<u64>,
    /// When the first command arrived.
    since: Option<Instant>,
    /// Set if a command is traced.
    clock: Option<Arc<BatchClock>>,
    /// Its memory, once it is closed.
    share: Option<Share>,
}

/// A proposed batch without an answer.
struct InFlight {
    number: u64,
    /// Without its bytes, which Raft has.
    batch: Batch,
    /// Known only between distant members.
    proposed: Option<Instant>,
}

/// The caller of one command.
struct Submitter {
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
    /// As in the [`Context`](daymark_core::request::Context) of the call.
    pub may_have_gone: Option<Rc<Cell<bool>>>,
    pub trace: Option<Rc<Timeline>>,
}

impl Submitter {
    fn is_waiting(&self) -> bool {
        !self.answer.is_closed()
    }

    /// Whether it waits, and its client has not closed the connection either.
    fn is_present(&self) -> bool {
        self.is_waiting() && !self.terms.may_have_gone.as_ref().is_some_and(|it| it.get())
    }

    fn answer(self, answer: Answer) {
        // This fails if the caller has stopped waiting.
        let _ = self.answer.send(answer);
    }
}

fn fail_all(callers: Vec<Submitter>, error: &Error) {
    callers.into_iter().for_each(|caller| caller.answer(Err(error.clone()).into()));
}

impl Batch {
    /// Replaces the batch with an empty one of the same capacity, so that the next one rarely has to grow.
    fn take(&mut self) -> Self {
        let bytes = Vec::with_capacity(self.bytes.len().min(COMMAND_BATCH_RESERVED_BYTES_MAX));
        let callers = Vec::with_capacity(self.callers.len());
        std::mem::replace(self, Self { bytes, callers, ..Self::default() })
    }

    /// Removes the commands of the callers that are not wanted, and returns those callers.
    fn retain(&mut self, is_wanted: impl Fn(&Submitter) -> bool) -> Vec<Submitter> {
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
            weight_max: Cell::new(usize::MAX),
            ticks: Cell::new(1),
            state: RefCell::default(),
            work: Notify::new(),
            held_back: Mutex::default(),
        }
    }

    /// Refuses commands while the batches that wait have used up `memory`.
    pub fn within(mut self, memory: Arc<Budget>) -> Self {
        self.state.get_mut().memory = memory;
        self
    }

    /// Sets whether lease revocations have priority under overload. If so, they have a higher limit on queued bytes,
    /// and are still accepted when other commands fail with `TooManyRequests`.
    pub fn with_revokes_first(self, revokes_first: bool) -> Self {
        Self { revokes_first, ..self }
    }

    /// The most that the commands of one batch may weigh together, see [`deletes`](super::deletes). This bounds the
    /// memory that is needed to apply the batch. A heavier command gets a batch of its own.
    pub fn weight_max(&self) -> usize {
        self.weight_max.get()
    }

    /// Sets [`Self::weight_max`].
    pub fn set_weight_max(&self, weight: usize) {
        self.weight_max.set(weight);
    }

    /// The weight of the open batch.
    pub fn open_weight(&self) -> usize {
        self.state.borrow().open.weight
    }

    /// Notes that the next command writes the stored value of `key` again. Returns whether the open batch may do so, too.
    pub fn note_rewrite(&self, key: &[u8]) -> bool {
        let rewritten = &mut self.state.borrow_mut().open.rewritten;
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(key);
        let is_repeated = rewritten.len() >= COMMAND_BATCH_COUNT_MAX || rewritten.contains(&hash);
        rewritten.extend((!is_repeated).then_some(hash));
        is_repeated
    }

    /// A number above 0 that grows with each call of [`Self::expire`]. It is much cheaper to read than the clock.
    pub fn ticks(&self) -> u64 {
        self.ticks.get()
    }

    /// Sets how long the network delays the commit of a batch.
    pub fn set_distance(&self, delay: Duration) {
        self.state.borrow_mut().distance.set(delay);
    }

    /// Sets how many syncs the log has made so far, and how long they took together.
    pub fn set_syncs(&self, syncs: (u64, Duration)) {
        self.state.borrow_mut().distance.set_syncs(syncs);
    }

    /// Call this whenever the leader or the state may have changed.
    pub fn set_raft_state(&self, raft: RaftState) {
        let mut state = self.state.borrow_mut();
        state.raft = raft;
        // This runs even if the state did not change: the cluster may have lost a leader and found one between two
        // updates.
        match raft {
            RaftState::Ready => {
                state.remove_abandoned();
                self.work.notify_one();
            }
            RaftState::Leaderless => {}
            RaftState::BlockedByDisk => {
                state.close_open();
                state.fail_where(|_| true, &Error::NoLeader);
            }
        }
    }

    /// Fails with `TooManyRequests` if a write would wait until it times out. Otherwise returns [`Terms::deadline`].
    #[inline]
    pub fn admit(&self, deadline: Deadline) -> Result<Option<std::time::Instant>, Error> {
        let deadline = match deadline {
            Deadline::Exempt => return Ok(None),
            Deadline::Never => None,
            Deadline::At(deadline) => Some(deadline),
        };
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
        if state.full.is_empty() || state.is_leaderless() {
            return Ok(());
        }
        // The write is answered after those in flight, those that wait, and its own batch.
        let batches = state.in_flight.len() + state.full.len() + 1;
        let now = state.turn.unwrap_or_else(Instant::now).into_std();
        state.backlog.admit(batches, time_left.map_or(self.timeout, |left| left.min(self.timeout)), now)
    }

    /// Whether a write is delayed instead of refused: its client has more than the request timeout, and the backlog
    /// consists of large writes, which flow control slows down.
    #[inline]
    pub fn delays(&self, time_left: impl FnOnce() -> Option<Duration>) -> bool {
        let state = self.state.borrow();
        let is_large = |batch: &Batch| batch.bytes.len() > batch.callers.len() * daymark_net::SMALL_BYTES_MAX;
        state.full.front().is_some_and(is_large)
            && !state.is_leaderless()
            && time_left().is_none_or(|left| left > self.timeout)
    }

    /// For a write that it [`delays`](Self::delays): waits until the backlog is short, but only for half of `time_left`
    /// and a few request timeouts.
    pub async fn wait_for_room(&self, time_left: Option<Duration>) {
        let mut share = self.state.borrow().memory.share();
        let has_room = || self.state.borrow().full.len() < FULL_BATCHES_WANTED && self.admit_within(None).is_ok();
        if self.state.borrow().is_out_of_memory(false) {
            return;
        }
        share.grow_unchecked(CALL_BYTES);
        let room = async {
            let _first = self.held_back.lock().await;
            while !has_room() {
                tokio::time::sleep(ROOM_CHECK_INTERVAL).await;
            }
        };
        let _ =
            tokio::time::timeout(time_left.map_or(self.timeout, |left| (left / 2).min(4 * self.timeout)), room).await;
    }

    /// Adds a command to the open batch, and returns a future for the result of applying it. Fails with
    /// `TooManyRequests` if too many bytes are queued. If the caller drops the future, the command still takes effect,
    /// unless the command is waiting for a leader.
    ///
    /// `kind` says which type of request `message` is, and `identity` is the authenticated user, if there is one.
    /// `weight` counts towards [`Self::weight_max`]. `tenant` is the id of a tenant. All tenants share the batches.
    pub fn submit(
        &self,
        tenant: u64,
        kind: Kind,
        weight: usize,
        identity: Option<&Identity>,
        message: &impl Message,
        terms: Terms,
    ) -> Result<Submitted, Error> {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        if state.raft == RaftState::BlockedByDisk {
            return Err(Error::NoLeader);
        }
        if !state.full.is_empty() {
            // The keys of a disconnected client remain until its lease is revoked.
            let has_priority = self.revokes_first && matches!(kind, Kind::LeaseRevoke | Kind::LeaseExpire);
            if state.is_out_of_memory(has_priority) {
                return Err(Error::TooManyRequests);
            }
        }
        let since = *state.turn.get_or_insert_with(|| {
            self.work.notify_one();
            Instant::now()
        });
        // All commands of a batch time out together, so a new command must not join old ones.
        let age_max = self.timeout / COMMAND_BATCH_AGE_SHARE;
        let is_old = state.open.since.is_some_and(|begun| since - begun > age_max);
        let has_no_room = !state.open.callers.is_empty() && state.open.weight + weight > self.weight_max.get();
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
        if let Some(timeline) = &terms.trace {
            timeline.write(open.clock.get_or_insert_default());
        }
        let (answer, result) = oneshot::channel();
        open.callers.push(Submitter { answer, terms });
        open.weight += weight;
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
            let open_due = self.state.borrow().open_due();
            match open_due {
                Some(due) => drop(tokio::time::timeout_at(due, self.work.notified()).await),
                None => self.work.notified().await,
            }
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
        let InFlight { batch, .. } = state.in_flight.remove(place).expect("found just now");
        match replies.outcome {
            BatchOutcome::Applied(answers) => {
                assert_eq!(answers.len(), batch.callers.len(), "apply answers every command of a batch");
                batch.callers.into_iter().zip(answers).for_each(|(caller, answer)| caller.answer(answer));
            }
            BatchOutcome::Failed(error) => fail_all(batch.callers, &error),
            BatchOutcome::Lost { commands, first } => state.queue_again(batch, &commands, first),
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
        self.ticks.set(self.ticks.get() + 1);
        let mut state = self.state.borrow_mut();
        let is_late =
            |since: Option<Instant>| since.is_some_and(|since| now.saturating_duration_since(since) > self.timeout);
        if is_late(state.open.since) {
            state.close_open();
        }
        // As in etcd, a command that could not be proposed for lack of a leader fails with `DeadlineExceeded`.
        let why = if state.is_leaderless() { Error::DeadlineExceeded } else { Error::TimedOut };
        state.fail_where(|batch| is_late(batch.since), &why);
        // Raft may keep proposals until there is a leader, and drops those without a waiting caller.
        let first_awaited = state.in_flight.iter().find(|sent| sent.batch.callers.iter().any(Submitter::is_waiting));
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
            let Some(batch) = self.state.borrow_mut().seal(ends_turn, &self.mailbox) else { return };
            (self.propose)(batch);
        }
    }
}

impl Batches {
    fn is_out_of_memory(&self, has_priority: bool) -> bool {
        let used = self.memory.used() / if has_priority { 2 } else { 1 };
        let bytes_max = self.memory.bytes_max();
        // Flow control keeps large requests from taking more than two thirds.
        used > bytes_max / 3 * 2 && memory::is_exhausted(used, bytes_max, CALL_BYTES)
    }

    fn is_leaderless(&self) -> bool {
        self.raft == RaftState::Leaderless
    }

    fn close_open(&mut self) {
        let batch = self.open.take();
        self.queue(self.full.len(), batch);
    }

    fn queue(&mut self, place: usize, mut batch: Batch) {
        batch.share.insert(self.memory.share()).grow_unchecked(batch.bytes.len() + batch.callers.len() * CALL_BYTES);
        self.full.insert(place, batch);
    }

    /// Queues a lost batch ahead of all younger ones, without the commands whose callers have gone or are out of time.
    /// `commands` are those of the lost entry, in which the batch began at the index `first`.
    fn queue_again(&mut self, mut batch: Batch, commands: &[u8], first: usize) {
        batch.bytes = [&[0; BATCH_HEADER_BYTES][..], commands].concat();
        let (own, mut indexes) = (first..first + batch.callers.len(), 0..);
        command::retain(&mut batch.bytes, BATCH_HEADER_BYTES + 1, || {
            indexes.next().is_some_and(|it| own.contains(&it))
        });
        let now = Instant::now().into_std();
        let is_wanted = |caller: &Submitter| caller.is_present() && caller.terms.deadline.is_none_or(|end| now < end);
        fail_all(batch.retain(is_wanted), &Error::DeadlineExceeded);
        if !batch.callers.is_empty() {
            self.waiting_bytes += batch.bytes.len();
            self.queue(self.full.partition_point(|other| other.since <= batch.since), batch);
        }
    }

    /// Fails the closed batches that `matches`: with `why` if they wait, and with a timeout if they were proposed. `full`
    /// is ordered by age, and only its oldest batches may match.
    fn fail_where(&mut self, matches: impl Fn(&Batch) -> bool, why: &Error) {
        while let Some(place) = self.in_flight.iter().position(|sent| matches(&sent.batch)) {
            let sent = self.in_flight.remove(place).expect("found just now");
            fail_all(sent.batch.callers, &Error::TimedOut);
        }
        while let Some(batch) = self.full.pop_front_if(|batch| matches(batch)) {
            self.waiting_bytes -= batch.bytes.len();
            fail_all(batch.callers, why);
        }
    }

    /// Whether another batch may be in flight.
    fn has_room(&self) -> bool {
        let is_on_time = || {
            let oldest = self.in_flight[0].proposed;
            let is_large = self.full.front().is_some_and(|batch| batch.bytes.len() >= limits::COMMAND_BATCH_BYTES_MAX);
            self.distance.allows_more(self.in_flight.len(), oldest)
                || (is_large && self.distance.allows_large(self.in_flight.len(), oldest))
        };
        !self.is_leaderless() && (self.in_flight.len() < COMMAND_BATCHES_IN_FLIGHT_MAX || is_on_time())
    }

    /// If the open batch waits only for the interval between distant batches: when that ends.
    fn open_due(&self) -> Option<Instant> {
        let is_further = self.in_flight.len() >= COMMAND_BATCHES_IN_FLIGHT_MAX && !self.open.callers.is_empty();
        self.distance.next_due().filter(|_| is_further && self.has_room())
    }

    /// The next batch that may be proposed.
    fn seal(&mut self, ends_turn: bool, mailbox: &Arc<Mailbox>) -> Option<ClosedBatch> {
        if !self.has_room() {
            return None;
        }
        let mut batch = match self.next_full() {
            Some(batch) => batch,
            None if ends_turn
                && !self.open.callers.is_empty()
                && self.open_due().is_none_or(|due| due <= Instant::now()) =>
            {
                self.backlog.pause();
                self.open.take()
            }
            None => return None,
        };
        let payload = std::mem::take(&mut batch.bytes);
        self.waiting_bytes -= payload.len();
        batch.share = None;
        let number = self.next_number;
        self.next_number += 1;
        let proposed = self.distance.note_proposed();
        let reply_to = ReplyTo { mailbox: mailbox.clone(), batch: number, clock: batch.clock.clone() };
        // Another thread may rewrite the same keys, which neither weight accounts for.
        let goes_alone = proposed.is_some() || !batch.rewritten.is_empty();
        let closed = ClosedBatch { payload, reply_to, commands: batch.callers.len(), weight: batch.weight, goes_alone };
        self.in_flight.push_back(InFlight { number, batch, proposed });
        Some(closed)
    }

    /// Takes the first full batch, without the commands that would be answered too late. The pace may have been unknown
    /// when they were admitted, or better than it is now. Work for them would make those behind them late, too.
    fn next_full(&mut self) -> Option<Batch> {
        while let Some(mut batch) = self.full.pop_front() {
            let (now, bytes) = (Instant::now().into_std(), batch.bytes.len());
            let waited = batch.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since.into_std()));
            let ahead = (self.in_flight.len() + 1).max(COMMAND_BATCHES_IN_FLIGHT_MAX);
            let has_time = |deadline: std::time::Instant| {
                let left = deadline.saturating_duration_since(now);
                // The pace may be old. It refuses nobody who has not been waiting.
                left >= waited || self.backlog.admit(ahead, left, now).is_ok()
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
        for batch in self.full.iter_mut().chain([&mut self.open]) {
            fail_all(batch.retain(Submitter::is_present), &Error::DeadlineExceeded);
        }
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
        let Ok(answer) = ready!(Pin::new(&mut self.result).poll(context)) else {
            return Poll::Ready(Err(Error::Stopped));
        };
        Poll::Ready(answer.result)
    }
}

#[cfg(test)]
mod tests;
