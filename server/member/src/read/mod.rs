//! The read path. Services use a [`Reader`] to answer `Range` requests and read-only transactions from this member's
//! copy of the data. Permissions are checked elsewhere.
//!
//! A linearizable read first waits for a read barrier. That means that the reader gets a read index from Raft, and
//! waits until this member has applied that index. The read is then tried on the net thread, the thread that serves the
//! client's connection. If the read takes too long there, or needs a file, it continues on a [`Pool`] of threads.
//!
//! ```text
//! read barrier -> view of the current revision -> scan on the net thread -> if too long or cold, scan on the pool
//! ```

pub mod rehearsal;
pub mod scan;

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::context::Deadline;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Context, Reply};
use daymark_core::response::{Reservation, ResponseMemory};
use daymark_raft::Handle;
use daymark_state::apply::state::bookmarks;
use daymark_state::published::Published;
use daymark_state::published::headers::Responder;
pub use daymark_state::published::headers::header;
use daymark_state::published::members::Role;
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::{Keyspace, ReadTxn};
use tokio::time::Instant;

use crate::config::requests::Settings;
use crate::pool::Pool;
use scan::{Bounds, ListRead, Read, TxnRead};

/// A read barrier that takes longer is logged and counted, as in etcd.
pub const READ_INDEX_SLOW: Duration = Duration::from_millis(500);
/// How many times a read of the current revision is tried if a compaction removes that revision meanwhile.
pub const READ_TRIES_MAX: usize = 8;

/// Why a read cannot end on the net thread.
#[derive(Copy, Clone)]
enum Obstacle {
    /// See [`lacks_room`].
    NoRoom,
    NeedsDisk,
    TakesLong,
}

/// Gives one net thread access to the member's state. A reader reads keys, waits for read barriers and builds response
/// headers.
pub struct Reader {
    /// The keyspace, users, members and applied index. The apply thread, which executes committed Raft entries, shares
    /// this state with the other threads.
    published: Arc<Published>,
    responder: Responder,
    raft: Handle,
    settings: Arc<Settings>,
    /// Where long reads run.
    pool: Pool,
    thread: usize,
    /// Tasks that wait until the applied index reaches the given one. The readers of all tenants share the list.
    waiting: Rc<RefCell<Vec<(u64, Waker)>>>,
}

impl Reader {
    /// The reader of net thread number `thread`.
    pub fn new(published: Arc<Published>, raft: Handle, settings: Arc<Settings>, pool: Pool, thread: usize) -> Self {
        Self { responder: published.responder(), published, raft, settings, pool, thread, waiting: Rc::default() }
    }

    /// Creates the reader of the tenant of `published`, on the same thread.
    pub fn for_tenant(&self, published: Arc<Published>, pool: Pool) -> Self {
        let own = Self::new(published, self.raft.clone(), self.settings.clone(), pool, self.thread);
        Self { waiting: self.waiting.clone(), ..own }
    }

    /// The keyspace of this member.
    pub fn keyspace(&self) -> &Keyspace {
        &self.published.keyspace
    }

    /// A response header with the current revision.
    pub fn current_header(&self) -> Option<pb::ResponseHeader> {
        header(self.keyspace().current_revision())
    }

    /// The complete response header for `revision`.
    pub fn full_header(&self, revision: i64) -> pb::ResponseHeader {
        self.responder.header(revision, self.raft.term_and_leader())
    }

    /// Whether this member knows a leader. A replica that is so far behind that linearizable reads time out has none,
    /// even if heartbeats arrive. Nor has a member that is blocked by its disk. Their watchers would otherwise wait in
    /// silence.
    pub fn has_leader(&self) -> bool {
        let is_left_behind = || {
            self.raft.is_blocked_by_disk()
                || self.published.role() == Role::Replica && self.raft.lag().time > self.settings.request_timeout()
        };
        self.raft.read_barrier_now().is_some() || (self.raft.status().leader.is_some() && !is_left_behind())
    }

    /// Waits until this member has applied every write that any member acknowledged before this call. A read that
    /// follows this wait is linearizable. Fails if there is no leader, this member is blocked by its disk, or the
    /// request timeout passes.
    pub async fn read_barrier(&self, context: &Context) -> Result<(), Error> {
        // If the leader is the only voter, it can name the read index at once.
        let index = self.raft.read_barrier_now();
        if index.is_none_or(|index| self.published.applied_index() < index) {
            // The future is boxed, so it does not enlarge the calls that need not wait.
            Box::pin(self.wait_for_read_index(context)).await?;
        }
        // The data of a closed tenant has stayed behind the applied index.
        match &self.published.tenant {
            Some(tenant) if tenant.is_closed() => Err(Error::TenantChanged),
            _ => Ok(()),
        }
    }

    async fn wait_for_read_index(&self, context: &Context) -> Result<(), Error> {
        let _step = context.step("read_index");
        let confirmed = async {
            let index = self.raft.read_barrier().await?;
            self.wait_applied_unless(index, || self.raft.is_blocked_by_disk()).await;
            let is_serving = self.published.applied_index() >= index && !self.raft.is_blocked_by_disk();
            if is_serving { Ok(()) } else { Err(Error::NoLeader) }
        };
        let begun = Instant::now();
        let result = tokio::time::timeout(self.settings.request_timeout(), confirmed).await;
        let result = result.unwrap_or(Err(Error::TimedOut));
        let failures = &self.published.failures;
        if begun.elapsed() > READ_INDEX_SLOW && failures.slow_read_index(begun.into_std()) {
            tracing::warn!(took = ?begun.elapsed(), "waiting for ReadIndex response took too long");
        }
        if result.is_err() {
            failures.read_index(begun.into_std());
        }
        result
    }

    /// Waits until the applied index reaches `index`.
    pub async fn wait_applied(&self, index: u64) {
        self.wait_applied_unless(index, || false).await;
    }

    /// Also returns when `gives_up` says so, which is asked whenever [`Reader::wake_applied`] wakes the task.
    async fn wait_applied_unless(&self, index: u64, gives_up: impl Fn() -> bool) {
        poll_fn(|context| {
            if self.published.applied_index() >= index || gives_up() {
                return Poll::Ready(());
            }
            self.waiting.borrow_mut().push((index, context.waker().clone()));
            self.published.threads[self.thread].set_wants_applied(true);
            // Apply may have reached the index before it could see the flag. Then the waker stays in the list, and
            // causes one needless wake.
            match self.published.applied_index() >= index {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Wakes the tasks in [`Reader::wait_applied`] whose index has been applied, and all of them if this member is
    /// blocked by its disk. The net thread calls this method after a notification from the apply thread or from Raft.
    pub fn wake_applied(&self) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            return;
        }
        let applied = if self.raft.is_blocked_by_disk() { u64::MAX } else { self.published.applied_index() };
        waiting.extract_if(.., |(index, _)| *index <= applied).for_each(|(_, waker)| waker.wake());
        if waiting.is_empty() {
            self.published.threads[self.thread].set_wants_applied(false);
        }
    }

    /// Waits until this member has caught up after its start. As leader, it must have applied what was in its log when
    /// it began to lead. As follower, it must have applied what the leader had committed. Without this wait, a
    /// restarted member could return older data than it returned before the restart.
    pub async fn wait_joined(&self) -> Result<(), Error> {
        let index = self.raft.wait_ready().await?;
        self.wait_applied(index).await;
        Ok(())
    }

    /// Waits for a read barrier, confirms that this member was the leader throughout, and returns the Raft term. Fails
    /// with [`Error::NotPrimaryLessor`] if the member does not lead or cannot confirm its leadership. That error is
    /// etcd's answer to a lease request that only the leader can serve.
    pub async fn confirm_leadership(&self, context: &Context) -> Result<u64, Error> {
        if self.raft.read_barrier_now().is_some() {
            self.read_barrier(context).await?;
            return Ok(self.raft.term());
        }
        let before = self.raft.status();
        if !before.is_leader {
            return Err(Error::NotPrimaryLessor);
        }
        // A leader that cannot confirm its leadership does not count as one.
        self.read_barrier(context).await.map_err(|error| match error {
            Error::NoLeader | Error::LeaderChanged | Error::TimedOut => Error::NotPrimaryLessor,
            error => error,
        })?;
        let after = self.raft.status();
        // The term must be the same before and after the barrier.
        if after.is_leader && after.term == before.term { Ok(after.term) } else { Err(Error::NotPrimaryLessor) }
    }

    /// Answers a `Range`. If the request is linearizable, the caller must have waited for [`Reader::read_barrier`].
    pub async fn range(&self, context: &Context, request: &pb::RangeRequest) -> Result<Reply, Error> {
        self.at_current_revision(async |now| {
            // Clients that list keys go on to watch from the revision in the header + 1. If the header were newer than
            // the data, they would miss the changes in between.
            let current = now.revision();
            let view = self.view_at(now, request.revision)?;
            let begin = || ListRead::new(view.clone(), request, self.pairs_bytes_max());
            let mut list = begin();
            if let Some(obstacle) = advance_here(context, &mut list)? {
                list = Box::pin(self.finish(context, list, obstacle, begin)).await?;
            }
            Ok(list.take_reply(header(current)))
        })
        .await
    }

    /// The number of keys in the range of `request`.
    pub async fn count(&self, context: &Context, request: &pb::RangeRequest) -> Result<i64, Error> {
        match self.range(context, request).await?.outline() {
            Reply::Range(range) => Ok(range.count),
            other => unreachable!("{other:?} is no range"),
        }
    }

    /// Answers a read-only transaction. As for [`Reader::range`], the caller is responsible for the read barrier.
    pub async fn txn(&self, context: &Context, request: pb::TxnRequest) -> Result<Reply, Error> {
        let (request, keyspace) = (Arc::new(request), &self.published.keyspace);
        self.at_current_revision(async |now| {
            let begin = || TxnRead::new(keyspace.clone(), now.clone(), request.clone(), self.pairs_bytes_max());
            Ok(self.read(context, begin).await?.into_reply(context.caller.responses()))
        })
        .await
    }

    /// The most that the pairs of a response may take. The rest of the message is small.
    pub fn pairs_bytes_max(&self) -> usize {
        self.settings.response_bytes_max - limits::MESSAGE_OVERHEAD_BYTES
    }

    /// Runs the read that `begin` makes, on whichever threads it needs.
    pub async fn read<R: Read>(&self, context: &Context, begin: impl Fn() -> R) -> Result<R, Error> {
        let mut read = begin();
        let Some(obstacle) = advance_here(context, &mut read)? else { return Ok(read) };
        Box::pin(self.finish(context, read, obstacle, begin)).await
    }

    /// Takes over from [`advance_here`].
    async fn finish<R: Read>(
        &self,
        context: &Context,
        read: R,
        obstacle: Obstacle,
        begin: impl Fn() -> R,
    ) -> Result<R, Error> {
        let again = async |memory| self.advance_on_pool(context, begin(), Some(memory)).await;
        context.retry_with_more_memory(self.advance_elsewhere(context, read, obstacle).await, again).await
    }

    /// As [`Self::read`], for a read that has begun. It fails instead of waiting for the memory of a sort.
    pub async fn advance<R: Read>(&self, context: &Context, mut read: R) -> Result<R, Error> {
        let Some(obstacle) = advance_here(context, &mut read)? else { return Ok(read) };
        self.advance_elsewhere(context, read, obstacle).await
    }

    async fn advance_elsewhere<R: Read>(&self, context: &Context, mut read: R, obstacle: Obstacle) -> Result<R, Error> {
        if let Obstacle::NoRoom = obstacle {
            return Err(Error::AnswersTooLarge(context.caller.responses().bytes_max()));
        }
        if let Obstacle::NeedsDisk = obstacle {
            self.pool.admit_cold(context)?;
            let memory = context.caller.responses().clone();
            let advance = move || Ok((read.advance(&mut Bounds::new(&memory, None)), read));
            match self.pool.run_cold(context.payer(), advance).await? {
                (Err(Error::ReadTooLong), unfinished) => read = unfinished,
                (result, read) => return result.map(|()| read),
            }
        }
        self.pool.admit(context)?;
        self.advance_on_pool(context, read, None).await
    }

    async fn advance_on_pool<R: Read>(
        &self,
        context: &Context,
        mut read: R,
        sort_memory: Option<Reservation>,
    ) -> Result<R, Error> {
        let (memory, deadline) = (context.caller.responses().clone(), context.deadline);
        let advancing = self.pool.run(context.payer(), move |caller| {
            if sort_memory.is_none() && lacks_room(&memory, deadline) {
                return Err(Error::AnswersTooLarge(memory.bytes_max()));
            }
            let mut bounds = Bounds::new(&memory, Some(caller));
            bounds.sort_memory = sort_memory;
            read.advance(&mut bounds).map(|()| read)
        });
        advancing.await
    }

    /// Runs a `read` of a few rows: on this thread if they are in memory, and otherwise again on one that may wait.
    /// It is never refused for overload, because it may be a step in the middle of a call.
    pub async fn rows<T: Send + 'static>(
        &self,
        context: &Context,
        read: impl Fn(&Keyspace) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if let Some(result) = at_once(|| read(&self.published.keyspace)) {
            return result;
        }
        let keyspace = self.published.keyspace.clone();
        Box::pin(self.pool.run_cold(context.payer(), move || read(&keyspace))).await
    }

    /// Whether a bookmark with this name exists and is not lost. The read is linearizable.
    pub async fn is_bookmark_live(&self, context: &Context, name: &str) -> Result<bool, Error> {
        self.read_barrier(context).await?;
        let name = name.to_owned();
        let record = self.rows(context, move |keyspace| Ok(bookmarks::rows::record(keyspace, &name)?)).await?;
        Ok(bookmarks::live(record.as_ref(), 0).is_ok())
    }

    /// Calls `read` with a view of the current revision. If a compaction removes that revision meanwhile, this method
    /// retries a few times with a new view, because a client that asks for the current state does not expect
    /// `Compacted`.
    pub async fn at_current_revision<T>(&self, read: impl AsyncFn(ReadTxn) -> Result<T, Error>) -> Result<T, Error> {
        let mut tries_left = READ_TRIES_MAX;
        loop {
            tries_left -= 1;
            let now = self.keyspace().read(0)?;
            match read(now.clone()).await {
                Err(Error::Compacted) if tries_left > 0 && now.revision() < self.keyspace().compact_revision() => {}
                answer => return answer,
            }
        }
    }

    /// Returns a view of `revision`. `now` is a view of the current revision, and is returned if `revision` is 0 or
    /// less. Fails if `revision` is compacted or later than the revision of `now`.
    pub fn view_at(&self, now: ReadTxn, revision: i64) -> Result<ReadTxn, Error> {
        match revision {
            ..=0 => Ok(now),
            revision if revision > now.revision() => Err(Error::FutureRevision),
            revision => Ok(self.keyspace().read(revision)?),
        }
    }
}

/// Calls that arrive together all find room for a response when they begin. So a read looks again when it has its turn.
#[inline]
fn lacks_room(memory: &ResponseMemory, deadline: Deadline) -> bool {
    !memory.has_room(0) && deadline != Deadline::Exempt
}

/// Advances `read` on this thread. Returns `None` if it is done.
#[inline]
fn advance_here(context: &Context, read: &mut impl Read) -> Result<Option<Obstacle>, Error> {
    if lacks_room(context.caller.responses(), context.deadline) {
        return Ok(Some(Obstacle::NoRoom));
    }
    match at_once(|| read.advance(&mut Bounds::new(context.caller.responses(), None))) {
        None => Ok(Some(Obstacle::NeedsDisk)),
        Some(Err(Error::ReadTooLong)) => Ok(Some(Obstacle::TakesLong)),
        Some(result) => result.map(|()| None),
    }
}
