//! [`Mailbox`], the queues from the apply thread to one net thread. The apply thread executes committed Raft entries; a
//! net thread serves client connections. Each net thread has one mailbox. The mailbox receives the events for that
//! thread's watchers, and the replies to the commands (replicated write requests) that the thread has proposed.
//!
//! The queues are lock-free, so the apply thread never waits. After each write to the database (a write batch), the
//! apply thread adds all replies and events and then wakes the net thread once.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use daymark_core::budget::Share;
use daymark_core::error::Error;
use daymark_core::request::Reply;
use daymark_core::response::Reservation;
use daymark_core::timeline::BatchClock;
use daymark_raft::{Observer, ProposeError, Stage, Waiter};
use daymark_storage::mvcc::{Event, KeyRange, KeyValue, Pin};
use tokio::sync::Notify;

use super::watched::WatchedKeys;

/// A net thread is woken for events that none of its watchers wants, once they have this many revisions or fill a
/// quarter of its queue. Until then they wait for its next tick. It must be able to take them all at once, before it
/// answers a progress request.
pub const UNWANTED_REVISIONS_MAX: i64 = 2048;

/// An applied batch: the events of one write batch. That write batch has created the revisions
/// `first_revision..=last_revision`. The events are in order. Each event includes the previous key-value pair if there
/// was one, unless it [`lacks_previous`].
#[derive(Debug)]
pub struct AppliedBatch {
    pub first_revision: i64,
    pub last_revision: i64,
    pub events: Vec<Event>,
    /// Approximate memory that the events keep in use.
    pub bytes: usize,
    /// For a tenant: these bytes in the budget of all tenants.
    pub share: Option<Share>,
}

/// Replaces the previous pair of `event` by a mark that tells watchers to read it from history.
pub fn leave_out_previous(event: &mut Event) {
    event.prev = Some(KeyValue::default());
}

/// Whether `event` has the mark of [`leave_out_previous`]. No real pair has an empty key.
#[inline]
pub fn lacks_previous(event: &Event) -> bool {
    event.prev.as_ref().is_some_and(|previous| previous.key.is_empty())
}

/// A rise of the compact revision, with a pin of the history that it gives up.
#[derive(Clone)]
pub struct Compaction {
    pub from: i64,
    pub to: i64,
    pub pin: Arc<Pin>,
}

/// The result of applying one command (a replicated write request). The header of the reply has only the revision; the
/// net thread fills in the other header fields.
pub type CommandResult = Result<Reply, Error>;

/// The result of one command, together with the memory that is reserved for it.
pub struct Answer {
    pub result: CommandResult,
    /// Counts a large reply until its connection does.
    pub held: Option<Box<Reservation>>,
}

impl From<CommandResult> for Answer {
    fn from(result: CommandResult) -> Self {
        Self { result, held: None }
    }
}

/// The replies to one command batch, that is, to the commands that a net thread has proposed as one log entry.
pub struct BatchReplies {
    /// The sequence number that the net thread gave the batch.
    pub batch: u64,
    pub outcome: BatchOutcome,
}

/// What has become of a command batch.
pub enum BatchOutcome {
    /// One reply for each command, in order.
    Applied(Vec<Answer>),
    Failed(Error),
    /// Its log entry will never be committed, so it may be proposed again. `commands` are those of that entry, and the
    /// batch begins with the one at the index `first`.
    Lost {
        commands: Bytes,
        first: usize,
    },
}

/// The return address of a command batch. Raft keeps the address while the batch is replicated. Raft then passes the
/// address to the apply thread with the committed entry, or reports a failure to the address.
pub struct ReplyTo {
    pub mailbox: Arc<Mailbox>,
    /// The sequence number that the net thread gave the batch.
    pub batch: u64,
    /// Set if a command of the batch is traced.
    pub clock: Option<Arc<BatchClock>>,
}

impl ReplyTo {
    fn tell(&self, outcome: BatchOutcome) {
        self.mailbox.push_replies(BatchReplies { batch: self.batch, outcome });
        self.mailbox.wake();
    }
}

impl Waiter for ReplyTo {
    fn fail(self: Box<Self>, why: ProposeError) {
        self.tell(BatchOutcome::Failed(why.into()));
    }

    fn hand_back(self: Box<Self>, commands: Bytes) {
        self.tell(BatchOutcome::Lost { commands, first: 0 });
    }

    fn is_given_up(&self) -> bool {
        self.batch < self.mailbox.first_awaited.load(Ordering::Relaxed)
    }

    fn observer(&self) -> Option<Observer> {
        let clock = self.clock.clone()?;
        Some(Box::new(move |stage| {
            clock.stamp(|times| match stage {
                Stage::Forwarded => &mut times.forwarded,
                Stage::Appended => &mut times.appended,
                Stage::Synced => &mut times.synced,
                Stage::Committed => &mut times.committed,
            });
        }))
    }
}

/// The return addresses of an entry that has the command batches of several net threads.
pub struct JoinedReplyTo {
    /// In the order of the entry, each with the number of its commands.
    pub parts: Vec<(ReplyTo, usize)>,
    /// Dropped once the entry is answered.
    pub guard: Box<dyn Send>,
}

impl Waiter for JoinedReplyTo {
    fn fail(self: Box<Self>, why: ProposeError) {
        self.parts.into_iter().for_each(|(to, _)| Box::new(to).fail(why));
    }

    fn hand_back(self: Box<Self>, commands: Bytes) {
        let mut first = 0;
        for (to, count) in &self.parts {
            to.tell(BatchOutcome::Lost { commands: commands.clone(), first });
            first += count;
        }
    }

    fn is_given_up(&self) -> bool {
        self.parts.iter().all(|(to, _)| to.is_given_up())
    }

    fn observer(&self) -> Option<Observer> {
        let observers: Vec<_> = self.parts.iter().filter_map(|(to, _)| to.observer()).collect();
        (!observers.is_empty()).then(|| Box::new(move |stage| observers.iter().for_each(|it| it(stage))) as Observer)
    }
}

/// The incoming queues of one net thread. The apply thread adds replies and events, and Raft adds the command batches
/// that have failed or are lost.
pub struct Mailbox {
    replies: SegQueue<BatchReplies>,
    applied: SegQueue<Arc<AppliedBatch>>,
    /// Sum of the sizes in `applied`. At most `applied_bytes_max` plus one batch.
    applied_bytes: AtomicUsize,
    applied_bytes_max: usize,
    /// The last revision whose events are missing in `applied` although the thread wanted them. 0 if none are.
    left_out: AtomicI64,
    /// See [`Self::stop_after`]; otherwise `i64::MAX`.
    last_allowed: AtomicI64,
    /// Whether the thread has watchers.
    wants_events: AtomicBool,
    /// The ranges of these watchers. Without them, every event wakes the thread.
    watched: Option<Box<WatchedKeys>>,
    /// The number of watchers with `prev_kv`, and their ranges.
    previous_watchers: AtomicUsize,
    previous_watched: Option<Box<WatchedKeys>>,
    /// Allocated at the first compaction, because most tenants are idle.
    compactions: OnceLock<Box<SegQueue<Compaction>>>,
    /// The last revision for whose events the thread was woken.
    woken_at: AtomicI64,
    /// Whether reads of the thread wait for an applied index.
    wants_applied: AtomicBool,
    /// The first command batch that still has waiting callers.
    first_awaited: AtomicU64,
    wake: Notify,
}

impl Mailbox {
    /// Creates an empty mailbox that queues about `applied_bytes_max` bytes of events at most.
    pub fn new(applied_bytes_max: usize) -> Arc<Self> {
        Self::with(applied_bytes_max, Some(Box::default()))
    }

    /// Creates a mailbox for the events of one tenant. It has no summary of the watched keys, which would take more
    /// memory than all else of an idle tenant.
    pub fn of_tenant(applied_bytes_max: usize) -> Arc<Self> {
        Self::with(applied_bytes_max, None)
    }

    fn with(applied_bytes_max: usize, watched: Option<Box<WatchedKeys>>) -> Arc<Self> {
        Arc::new(Self {
            replies: SegQueue::new(),
            applied: SegQueue::new(),
            applied_bytes: AtomicUsize::new(0),
            applied_bytes_max,
            left_out: AtomicI64::new(0),
            last_allowed: AtomicI64::new(i64::MAX),
            wants_events: AtomicBool::new(false),
            previous_watchers: AtomicUsize::new(0),
            previous_watched: watched.is_some().then(Box::default),
            compactions: OnceLock::new(),
            watched,
            woken_at: AtomicI64::new(0),
            wants_applied: AtomicBool::new(false),
            first_awaited: AtomicU64::new(0),
            wake: Notify::new(),
        })
    }

    /// Called by the apply thread and by Raft: adds the replies to one command batch. The caller wakes the net thread
    /// afterwards.
    pub fn push_replies(&self, replies: BatchReplies) {
        self.replies.push(replies);
    }

    /// Called by the apply thread, once readers can see the new revisions: queues the events if the net thread has
    /// watchers. Returns whether to wake the net thread. If the queue is full, the events are left out, and the net
    /// thread reads them from the history on disk.
    pub fn push_applied(&self, batch: &Arc<AppliedBatch>) -> bool {
        // If apply does not see the flag of `set_wants_events` yet, the thread sees the published revision afterwards.
        if !self.wants_events.load(Ordering::SeqCst) {
            return false;
        }
        if self.applied_bytes.load(Ordering::Relaxed) >= self.applied_bytes_max {
            return self.leave_out(batch.last_revision);
        }
        let queued_bytes = self.applied_bytes.fetch_add(batch.bytes, Ordering::Relaxed) + batch.bytes;
        self.applied.push(batch.clone());
        // Either this sees a new range, or `watch` sees the batch.
        fence(Ordering::SeqCst);
        let wakes = queued_bytes >= self.applied_bytes_max / 4
            || batch.last_revision - self.woken_at.load(Ordering::Relaxed) >= UNWANTED_REVISIONS_MAX
            || self
                .watched
                .as_ref()
                .is_none_or(|watched| batch.events.iter().any(|event| watched.may_contain(&event.kv.key)));
        if wakes {
            self.woken_at.store(batch.last_revision, Ordering::Relaxed);
        }
        wakes
    }

    /// Called by the net thread for each new watcher: from now on, changes in `range` wake the thread.
    pub fn watch(&self, range: &KeyRange, prev_kv: bool) {
        if prev_kv {
            self.previous_watchers.fetch_add(1, Ordering::Relaxed);
            self.previous_watched.iter().for_each(|watched| watched.insert(range));
        }
        self.watched.iter().for_each(|watched| watched.insert(range));
        fence(Ordering::SeqCst);
        if self.has_applied() {
            self.wake();
        }
    }

    /// Called by the net thread when a watcher ends: takes back [`Self::watch`].
    pub fn unwatch(&self, range: &KeyRange, prev_kv: bool) {
        if prev_kv {
            self.previous_watchers.fetch_sub(1, Ordering::Relaxed);
            self.previous_watched.iter().for_each(|watched| watched.remove(range));
        }
        self.watched.iter().for_each(|watched| watched.remove(range));
    }

    /// Called by the apply thread, once readers can see the new revisions: records that the events up to
    /// `last_revision` were not queued, so the net thread must read them from the history on disk. Returns true if the
    /// net thread has watchers and must be woken.
    pub fn leave_out(&self, last_revision: i64) -> bool {
        if !self.wants_events.load(Ordering::SeqCst) {
            return false;
        }
        self.left_out.store(last_revision, Ordering::Release);
        true
    }

    /// Called by the apply thread: whether a watcher may want the previous value of `key`. A watcher that is created
    /// just now may be missed, and then reads the value from history.
    pub fn wants_previous(&self, key: &[u8]) -> bool {
        self.previous_watchers.load(Ordering::Relaxed) > 0
            && self.previous_watched.as_ref().is_none_or(|watched| watched.may_contain(key))
    }

    /// Called by the apply thread before it publishes `compaction`, for the watchers that have not got that far.
    pub fn push_compaction(&self, compaction: &Compaction) {
        if self.wants_events() {
            self.compactions.get_or_init(Box::default).push(compaction.clone());
            self.wake();
        }
    }

    /// Called by the net thread: whether there is a compaction to take.
    #[inline]
    pub fn has_compaction(&self) -> bool {
        self.compactions.get().is_some_and(|compactions| !compactions.is_empty())
    }

    /// Called by the net thread: takes the oldest compaction.
    pub fn pop_compaction(&self) -> Option<Compaction> {
        self.compactions.get()?.pop()
    }

    /// Called by the apply thread: whether the net thread has watchers.
    pub fn wants_events(&self) -> bool {
        self.wants_events.load(Ordering::SeqCst)
    }

    /// Called by the apply thread: whether reads on the net thread are waiting for the applied index to advance. If so,
    /// the net thread must be woken after each write batch.
    pub fn wants_applied(&self) -> bool {
        self.wants_applied.load(Ordering::SeqCst)
    }

    /// Wakes the net thread.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Called by the net thread: sets whether that thread has watchers. After setting the flag, the thread must load
    /// the current revision, because the events up to that revision may not have been queued.
    pub fn set_wants_events(&self, want: bool) {
        self.wants_events.store(want, Ordering::SeqCst);
    }

    /// Called by the net thread: sets whether reads wait for an applied index. After setting the flag, the thread must
    /// load the applied index again, because an earlier change of the index does not wake the thread.
    pub fn set_wants_applied(&self, want: bool) {
        self.wants_applied.store(want, Ordering::SeqCst);
    }

    /// Called by the net thread: records that no client is waiting for any command batch with a number below `batch`.
    /// Raft then drops those batches if they are still waiting to be appended to the log or sent to the leader.
    pub fn give_up_before(&self, batch: u64) {
        self.first_awaited.store(batch, Ordering::Relaxed);
    }

    /// Called by the net thread: takes the replies to one command batch.
    pub fn pop_replies(&self) -> Option<BatchReplies> {
        self.replies.pop()
    }

    /// Called by the net thread: takes an applied batch.
    pub fn pop_applied(&self) -> Option<Arc<AppliedBatch>> {
        let batch = self.applied.pop()?;
        self.applied_bytes.fetch_sub(batch.bytes, Ordering::Relaxed);
        Some(batch)
    }

    /// Called by the net thread: whether there are applied batches.
    pub fn has_applied(&self) -> bool {
        !self.applied.is_empty()
    }

    /// Called by the net thread, after it has taken all applied batches. Returns the last revision whose events were
    /// left out of the queue, or 0 if none were. The thread must read the history on disk up to that revision.
    pub fn left_out(&self) -> i64 {
        self.left_out.load(Ordering::Acquire)
    }

    /// Called by the apply thread when a split has taken keys from the store at `revision`: after the tenant's record is
    /// published, and before any later revision is. The watchers of that moment must learn of no later one. They would
    /// see the deletes of the keys that have left, or resume in the part at a revision that means something else there.
    pub fn stop_after(&self, revision: i64) {
        self.last_allowed.fetch_min(revision, Ordering::SeqCst);
        self.wake();
    }

    /// The last revision that the present watchers may learn of, after [`Self::stop_after`].
    #[inline]
    pub fn last_allowed(&self) -> Option<i64> {
        Some(self.last_allowed.load(Ordering::SeqCst)).filter(|revision| *revision != i64::MAX)
    }

    /// Called by the net thread, right before it ends all watch streams.
    pub fn end_stop(&self) {
        self.last_allowed.store(i64::MAX, Ordering::SeqCst);
    }

    /// Called by the net thread: waits until [`Self::wake`] is called. Returns at once if `wake` was called since the
    /// last wait.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }
}
