//! The queues in which clients of the Lock and Election services wait. `lock.rs` and `election.rs` add the methods of
//! those services to [`Queues`].
//!
//! As in etcd, a queue consists of ordinary keys `<name>/<lease id>`, ordered by create revision. Each key is a
//! candidate, and the first candidate holds the lock or is the leader. Every other candidate waits until the key before
//! its own is deleted, so a deletion wakes only one waiter. A client can also join a queue by writing such a key
//! through the KV service.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_api::etcdserverpb::watch_create_request::FilterType;
use daymark_api::mvccpb;
use daymark_core::any_request::AnyRequest;
use daymark_core::error::Error;
use daymark_core::memory::Use;
use daymark_core::request::{Caller, Context, Reply, Request};
use daymark_state::watch::Engine;
use daymark_storage::backend::at_once;
use futures_util::future::LocalBoxFuture;
use hashbrown::HashMap;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::inner_watch::InnerWatch;
use crate::access::{Access, context_of_user};
use crate::config::requests::Settings;
use crate::read::Reader;

/// The memory of one such disconnected caller, without its key and token.
pub const WITHDRAWAL_BYTES: usize = 2048;
/// The pause between two attempts to delete the key of a disconnected caller, or to read the keys of the callers that
/// wait for a lock. The pause doubles up to `QUEUE_PAUSE_MAX`, which is shorter than the time that a request waits for
/// a leader.
pub const QUEUE_PAUSE_MIN: Duration = Duration::from_millis(100);
pub const QUEUE_PAUSE_MAX: Duration = Duration::from_secs(5);

/// As in etcd, the TTL of the lease that is granted to a caller without one. It is not renewed.
const SESSION_TTL_SECS: i64 = 60;

/// The key that represents one client in a queue.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The prefix of all keys of the queue.
    pub prefix: Bytes,
    /// The full key: `prefix` followed by the lease id.
    pub key: Bytes,
    /// The id of the lease to which the key is attached.
    pub lease: i64,
}

impl Candidate {
    /// Returns the candidate for `lease` in the queue of `name`. The key ends with the lease id in hexadecimal. As in
    /// etcd, a negative id has a minus sign.
    pub fn new(name: &[u8], lease: i64) -> Self {
        let prefix = prefix(name);
        let sign = if lease < 0 { "-" } else { "" };
        let key = [&prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into();
        Self { prefix, key, lease }
    }
}

/// The prefix of all keys in the queue of `name`.
pub fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// A request for all keys of a queue.
pub fn all(prefix: &Bytes) -> pb::RangeRequest {
    let mut end = BytesMut::from(&prefix[..]);
    *end.last_mut().expect("a prefix ends with a slash") += 1;
    pb::RangeRequest { key: prefix.clone(), range_end: end.freeze(), ..Default::default() }
}

/// A request for the first key of a queue.
pub fn first(prefix: &Bytes) -> pb::RangeRequest {
    let (sort_order, sort_target) = (SortOrder::Ascend as i32, SortTarget::Create as i32);
    pb::RangeRequest { limit: 1, sort_order, sort_target, ..all(prefix) }
}

/// The result of [`Queues::enter`]: a candidate whose key exists in its queue.
pub struct Entered {
    /// The header of the transaction that created or found the key.
    pub header: pb::ResponseHeader,
    /// The create revision of the key, which determines the candidate's position in the queue.
    pub create_revision: i64,
    /// The context in which the candidate waits. It does not depend on the caller's token, which may expire during the
    /// wait. Otherwise the caller could get an error while its key stays and keeps all others out.
    user: Context,
    /// Removes the candidate if its client disconnects.
    pub withdrawal: Withdrawal,
}

/// The key directly before a candidate.
struct Ahead {
    key: Bytes,
    create_revision: i64,
    /// A revision at which the key existed.
    seen_at: i64,
}

/// The candidates that wait on this thread, by queue and create revision. This table lets a new candidate find the key
/// before its own without reading the whole queue. Otherwise, n candidates would read n² keys together. The table is
/// only a hint: the key is looked up before a candidate waits for it, and a key that is missing here is found by
/// reading.
#[derive(Default)]
struct Waiting(RefCell<HashMap<Bytes, BTreeMap<i64, Bytes>>>);

impl Waiting {
    fn add(&self, prefix: &Bytes, create_revision: i64, key: &Bytes) {
        self.0.borrow_mut().entry(prefix.clone()).or_default().insert(create_revision, key.clone());
    }

    fn last_before(&self, prefix: &Bytes, create_revision: i64) -> Option<(i64, Bytes)> {
        let queues = self.0.borrow();
        let (before, key) = queues.get(prefix)?.range(..create_revision).next_back()?;
        Some((*before, key.clone()))
    }

    fn remove(&self, prefix: &Bytes, create_revision: i64) {
        let mut queues = self.0.borrow_mut();
        let Some(queue) = queues.get_mut(prefix) else { return };
        queue.remove(&create_revision);
        if queue.is_empty() {
            queues.remove(prefix);
        }
    }
}

/// An entry of [`Waiting`]. Dropping it removes the entry when the candidate stops waiting.
struct WaitingEntry<'a> {
    waiting: &'a Waiting,
    prefix: &'a Bytes,
    create_revision: i64,
}

impl Drop for WaitingEntry<'_> {
    fn drop(&mut self) {
        self.waiting.remove(self.prefix, self.create_revision);
    }
}

/// A guard for a candidate's key: dropping the guard deletes the key. The guard is dropped if the client disconnects
/// while its `Lock` or `Campaign` call waits. The key stays in two cases:
///
/// - The client has called again with the same lease, and now waits with the same key. This can happen because a lost
///   connection may be noticed late. The later call has rewritten the key, so the mod revision shows which call owns
///   the key.
/// - The candidate is the first in its queue. Its client may have got the lock or the leadership through another call,
///   and may rely on holding it. The key then stays until the lease ends, as in etcd.
///
/// If the write of the key returns an error, no guard is created, although the key may exist (after a timeout, for
/// example). The mod revision of that write is unknown, so a guard could not detect that a later call with the same
/// lease has rewritten the key.
pub struct Withdrawal {
    queues: Weak<Queues>,
    context: Context,
    /// The candidate, and the mod revision with which its call has written the key. `None` if the candidate stays in
    /// its queue.
    candidate: Option<(Candidate, i64)>,
}

impl Withdrawal {
    /// Disarms the guard, so that the candidate stays in its queue.
    pub fn cancel(mut self) {
        self.candidate = None;
    }

    /// Starts to remove the candidate, and waits for the removal, at most for the request timeout. After that time,
    /// or if the returned future is dropped, the removal continues in the background.
    pub async fn run(mut self) {
        let timeout = self.queues.upgrade().map_or(Duration::ZERO, |queues| queues.settings.request_timeout());
        if let Some(withdrawing) = self.begin() {
            // This fails only if the thread ends.
            let _ = tokio::time::timeout(timeout, withdrawing).await;
        }
    }

    fn begin(&mut self) -> Option<JoinHandle<()>> {
        let (queues, place) = (self.queues.upgrade()?, self.candidate.take()?);
        // The caller has gone, and with it its deadline and its need for a leader.
        let context = Context::from(Caller {
            requires_leader: false,
            may_have_gone: None,
            ..Caller::clone(&self.context.caller)
        });
        Some(tokio::task::spawn_local(withdraw(queues, context, place)))
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        drop(self.begin());
    }
}

async fn withdraw(queues: Rc<Queues>, context: Context, (candidate, mod_revision): (Candidate, i64)) {
    let token_bytes = context.caller.token.as_ref().map_or(0, Bytes::len);
    let bytes = WITHDRAWAL_BYTES + candidate.prefix.len() + candidate.key.len() + token_bytes;
    let room = queues.withdrawals.try_acquire_many(bytes as u32);
    let result = async {
        // The candidate before it may leave at the same time, so this repeats with the next one.
        loop {
            let key = candidate.key.clone();
            let own = queues
                .reader
                .rows(&context, move |keyspace| Ok(keyspace.read_current(|view| view.get_head(&key))?))
                .await?;
            let own = own.filter(|kv| kv.mod_revision == mod_revision).map(|kv| kv.create_revision);
            let Some(create_revision) = own else { break };
            let ask = async || queues.last_ahead(&context, &candidate.prefix, create_revision, 0).await;
            let Some(ahead) = ask_until_answered(&context, room.is_ok(), ask).await? else { break };
            let mut leave = leave(&candidate.key, create_revision);
            leave.compare.push(changed_at(&candidate.key, mod_revision));
            leave.compare.push(created_at(&ahead.key, ahead.create_revision));
            let ask = async || queues.execute_txn(&context, leave.clone()).await;
            let (has_left, _) = ask_until_answered(&context, room.is_ok(), ask).await?;
            if has_left {
                break;
            }
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = result.await {
        tracing::debug!(%error, "a candidate could not be removed; it stays in its queue until its lease ends");
    }
}

/// Calls `ask` once, or with `retry` until the error is not temporary, however long there is no leader. Without a
/// retry, the key could stay for ever: the client may keep the lease alive for other purposes. The key would become the
/// first in its queue and keep all others out.
async fn ask_until_answered<T>(
    context: &Context,
    retry: bool,
    ask: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    let mut pause = QUEUE_PAUSE_MIN;
    loop {
        let next = Instant::now() + pause;
        match ask().await {
            Err(error) if retry && is_temporary(context, &error) => {}
            answer => return answer,
        }
        // There is no pause after a long call: the candidate before this one may leave as soon as there is a leader.
        tokio::time::sleep_until(next).await;
        pause = (2 * pause).min(QUEUE_PAUSE_MAX);
    }
}

/// Whether the same request may succeed later.
fn is_temporary(context: &Context, error: &Error) -> bool {
    // Users or roles have changed during the request. Without a token, the next request has the new auth revision.
    if matches!(error, Error::OldAuthRevision) {
        return context.caller.token.is_none();
    }
    matches!(
        error,
        Error::NoLeader
            | Error::LeaderChanged
            // A write gets this error if there is no leader.
            | Error::DeadlineExceeded
            | Error::TimedOut
            | Error::TimedOutByLeaderLoss
            | Error::TimedOutByConnection
            | Error::TooManyRequests
            | Error::AnswersTooLarge(_)
            | Error::NoSpace
    )
}

/// Lets a service make requests to other services on behalf of a client. The front end, the layer that validates and
/// authorizes client requests, implements this trait.
pub trait Execute {
    /// Validates, authorizes and answers `request` as if the client that `context` describes had sent it.
    fn execute<'a>(&'a self, context: &'a Context, request: Request) -> LocalBoxFuture<'a, Result<Reply, Error>>;
}

/// The Lock and Election services. Each net thread (a thread that serves client connections) has its own instance. The
/// queues themselves are in the replicated keyspace.
pub struct Queues {
    pub(super) reader: Rc<Reader>,
    settings: Arc<Settings>,
    access: Rc<Access>,
    /// The watch engine of this thread. Candidates use it to wait until a key changes.
    pub(super) engine: Rc<RefCell<Engine>>,
    /// The front end, which owns this.
    requests: Weak<dyn Execute>,
    waiting: Waiting,
    /// Bounds the memory, in bytes, of candidates whose callers have gone and that still have to be removed.
    withdrawals: Semaphore,
    this: Weak<Self>,
}

impl Queues {
    /// Creates the services. They make their KV and Lease requests through `requests`.
    pub fn new(
        reader: Rc<Reader>,
        settings: Arc<Settings>,
        access: Rc<Access>,
        engine: Rc<RefCell<Engine>>,
        requests: Weak<dyn Execute>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|this| Self {
            reader,
            settings,
            access,
            engine,
            requests,
            waiting: Waiting::default(),
            withdrawals: Semaphore::new(Use::Withdrawals.bytes()),
            this: this.clone(),
        })
    }

    /// Makes a request with the identity of the caller.
    pub async fn execute(&self, context: &Context, request: Request) -> Result<Reply, Error> {
        let requests = self.requests.upgrade().ok_or(Error::Stopped)?;
        requests.execute(context, request).await
    }

    /// Returns the lease for a candidate: `lease` itself or, if that is 0, a new lease with a TTL of 60 seconds.
    pub async fn session(&self, context: &Context, lease: i64) -> Result<i64, Error> {
        if lease != 0 {
            return Ok(lease);
        }
        let grant = pb::LeaseGrantRequest { ttl: SESSION_TTL_SECS, id: 0 };
        let Reply::LeaseGrant(granted) = self.execute(context, Request::LeaseGrant(grant)).await? else {
            unreachable!()
        };
        Ok(granted.id)
    }

    /// Creates the candidate's key, or reuses the key if it exists. `value`, if given, becomes the value of the key.
    /// Fails if the caller may not read the queue.
    pub async fn enter(
        &self,
        context: &Context,
        candidate: &Candidate,
        value: Option<Bytes>,
    ) -> Result<Entered, Error> {
        let queue = Request::Range(all(&candidate.prefix));
        let caller = match self.access.authorize(context, AnyRequest::Unary(&queue)).await {
            Ok(caller) => caller,
            Err(_) => {
                // The permission may have been granted through another member.
                self.reader.read_barrier(context).await?;
                self.access.authorize(context, AnyRequest::Unary(&queue)).await?
            }
        };
        let user = context_of_user(context, caller.as_ref());
        let queues = self.this.upgrade().expect("its method runs");
        let (context, candidate) = (context.clone(), candidate.clone());
        // This continues if the caller goes away, because the key can be removed only after it was written.
        let entering =
            tokio::task::spawn_local(async move { queues.put_into_queue(&context, user, &candidate, value).await });
        match entering.await {
            Ok(entered) => entered,
            Err(error) if error.is_cancelled() => Err(Error::Stopped),
            Err(error) => Err(Error::internal(error.to_string())),
        }
    }

    /// Writes the key with the caller's own `context`. `user` is the context for all later steps.
    async fn put_into_queue(
        &self,
        context: &Context,
        user: Context,
        candidate: &Candidate,
        value: Option<Bytes>,
    ) -> Result<Entered, Error> {
        let (key, lease) = (&candidate.key, candidate.lease);
        loop {
            let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
            let value_now = value.clone().unwrap_or_default();
            let put = pb::PutRequest { key: key.clone(), value: value_now, lease, ..Default::default() };
            let txn = pb::TxnRequest {
                compare: vec![created_at(key, 0)],
                success: vec![op(Op::RequestPut(put))],
                failure: vec![op(Op::RequestRange(own))],
            };
            let (header, mut found) = self.ask_txn(context, txn).await?;
            let (create_revision, mod_revision) = match found.kvs.pop() {
                None => (header.revision, Some(header.revision)),
                Some(found) => {
                    (found.create_revision, self.take_over(context, candidate, found, value.as_ref()).await?)
                }
            };
            // Otherwise, the found key was deleted meanwhile.
            if let Some(mod_revision) = mod_revision {
                let candidate = Some((candidate.clone(), mod_revision));
                let withdrawal = Withdrawal { queues: self.this.clone(), context: user.clone(), candidate };
                return Ok(Entered { header, create_revision, user, withdrawal });
            }
        }
    }

    /// Writes an existing key again, so that it belongs to this call and an earlier call does not remove it. Returns
    /// its mod revision, or `None` if the key was deleted.
    ///
    /// The first key of a queue is never removed, so it is written only if its value changes. If that fails, the key
    /// stays as it was, unlike in etcd: its owner may lead, and must not lose the leadership without notice.
    async fn take_over(
        &self,
        context: &Context,
        candidate: &Candidate,
        found: mvccpb::KeyValue,
        value: Option<&Bytes>,
    ) -> Result<Option<i64>, Error> {
        let (prefix, create_revision) = (&candidate.prefix, found.create_revision);
        // If this cannot be decided now, it counts as a waiting candidate.
        let is_first = matches!(self.waiting_ahead(prefix, create_revision), Ok(None))
            && matches!(self.last_ahead(context, prefix, create_revision, 0).await, Ok(None));
        if is_first && value.is_none_or(|value| *value == found.value) {
            return Ok(Some(found.mod_revision));
        }
        let value = value.cloned().unwrap_or(found.value);
        let put = proclaim(&candidate.key, create_revision, candidate.lease, value);
        let (is_there, header) = self.execute_txn(context, put).await?;
        Ok(header.filter(|_| is_there).map(|header| header.revision))
    }

    /// Waits until the candidate is the first in its queue. Returns a response header with a revision at which the
    /// candidate is the first. Returns `None` if the candidate's key was deleted during the wait.
    ///
    /// Temporary errors do not end the wait. Otherwise the caller could get an error although its candidate has become
    /// the first, and the key would block all other candidates. The one exception is [`Error::NoLeader`], which ends
    /// the wait if the caller has set `requires_leader`.
    pub async fn wait_for_turn(
        &self,
        context: &Context,
        candidate: &Candidate,
        entered: &Entered,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        // The first check is at the revision of the header: if no other key existed then, the header is correct as it
        // is.
        let (mut revision, mut pause) = (entered.header.revision, QUEUE_PAUSE_MIN);
        loop {
            match self.try_to_wait(context, candidate, entered, revision).await {
                // The caller wants to know this at once.
                Err(Error::NoLeader) if context.caller.requires_leader => return Err(Error::NoLeader),
                Err(error) if is_temporary(&entered.user, &error) => {}
                turn => return turn,
            }
            tokio::time::sleep(pause).await;
            (revision, pause) = (0, (2 * pause).min(QUEUE_PAUSE_MAX));
        }
    }

    /// Waits once. The first check is at `revision`, or at the current one if it is 0.
    async fn try_to_wait(
        &self,
        context: &Context,
        candidate: &Candidate,
        entered: &Entered,
        mut revision: i64,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        let (prefix, create_revision, user) = (&candidate.prefix, entered.create_revision, &entered.user);
        self.waiting.add(prefix, create_revision, &candidate.key);
        let _entry = WaitingEntry { waiting: &self.waiting, prefix, create_revision };
        loop {
            let ahead = match self.waiting_ahead(prefix, create_revision)? {
                Some(ahead) => ahead,
                None => match self.last_ahead(user, prefix, create_revision, revision).await {
                    Ok(Some(ahead)) => ahead,
                    Ok(None) if revision > 0 => return Ok(Some(entered.header)),
                    Ok(None) => return self.header_in_place(user, &candidate.key, create_revision).await,
                    Err(Error::Compacted) if revision > 0 => {
                        revision = 0;
                        continue;
                    }
                    Err(error) => return Err(error),
                },
            };
            revision = 0;
            self.access.with_token_in_use(context, self.wait_until_deleted(&ahead)).await?;
            self.waiting.remove(prefix, ahead.create_revision);
        }
    }

    /// The header of a read that has found the key with this create revision.
    async fn header_in_place(
        &self,
        context: &Context,
        key: &Bytes,
        create_revision: i64,
    ) -> Result<Option<pb::ResponseHeader>, Error> {
        let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let range = self.ask_range(context, range).await?;
        let is_there = range.kvs.iter().any(|kv| kv.create_revision == create_revision);
        Ok(is_there.then(|| range.header.unwrap_or_default()))
    }

    /// The key directly before `create_revision`, among the candidates that wait on this thread. `None` also if
    /// only the disk could tell.
    fn waiting_ahead(&self, prefix: &Bytes, create_revision: i64) -> Result<Option<Ahead>, Error> {
        while let Some((before, key)) = self.waiting.last_before(prefix, create_revision) {
            let read = || self.reader.keyspace().read_current(|view| Ok((view.revision(), view.get_head(&key)?)));
            let Some((seen_at, found)) = at_once(read).transpose()? else { break };
            if found.is_some_and(|kv| kv.create_revision == before) {
                return Ok(Some(Ahead { key, create_revision: before, seen_at }));
            }
            self.waiting.remove(prefix, before);
        }
        Ok(None)
    }

    /// The key directly before `create_revision`, in the whole queue at `revision`. 0 means the current revision. This
    /// needs no read barrier: this member has applied the candidate's own key, and so all keys that were created before
    /// it.
    async fn last_ahead(
        &self,
        context: &Context,
        prefix: &Bytes,
        create_revision: i64,
        revision: i64,
    ) -> Result<Option<Ahead>, Error> {
        let request = pb::RangeRequest {
            limit: 1,
            revision,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Create as i32,
            serializable: true,
            keys_only: true,
            max_create_revision: create_revision - 1,
            ..all(prefix)
        };
        let mut range = self.ask_range(context, request).await?;
        let current = range.header.take().map_or(0, |header| header.revision);
        let seen_at = if revision > 0 { revision } else { current };
        Ok(range.kvs.pop().map(|kv| Ahead { key: kv.key, create_revision: kv.create_revision, seen_at }))
    }

    /// Waits until the key is deleted. Returns early if the history since `seen_at` was compacted, so the caller must
    /// check again.
    async fn wait_until_deleted(&self, ahead: &Ahead) -> Result<(), Error> {
        let create = pb::WatchCreateRequest {
            key: ahead.key.clone(),
            start_revision: ahead.seen_at + 1,
            filters: vec![FilterType::Noput as i32],
            ..Default::default()
        };
        let watch = InnerWatch::open(self.engine.clone(), create);
        // Only deletions pass the filter.
        watch.next().await.map(drop)
    }

    /// Executes a `Range` request with the identity of the caller.
    pub async fn ask_range(&self, context: &Context, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        match self.execute(context, Request::Range(request)).await? {
            Reply::Range(range) => Ok(range),
            other => unreachable!("a range is answered by one, not by {other:?}"),
        }
    }

    /// The header, and the first range of the response if there is one.
    async fn ask_txn(
        &self,
        context: &Context,
        txn: pb::TxnRequest,
    ) -> Result<(pb::ResponseHeader, pb::RangeResponse), Error> {
        let Reply::Txn(txn) = self.execute(context, Request::Txn(txn)).await? else {
            unreachable!("a transaction's answer")
        };
        let range = match txn.responses.into_iter().next().and_then(|response| response.response) {
            Some(Response::ResponseRange(range)) => range,
            _ => pb::RangeResponse::default(),
        };
        Ok((txn.header.unwrap_or_default(), range))
    }

    /// Executes a transaction for a client. Returns whether its comparisons held, and the header of the response.
    pub async fn execute_txn(
        &self,
        context: &Context,
        txn: pb::TxnRequest,
    ) -> Result<(bool, Option<pb::ResponseHeader>), Error> {
        let Reply::Txn(txn) = self.execute(context, Request::Txn(txn)).await? else {
            unreachable!("a transaction's answer")
        };
        Ok((txn.succeeded, txn.header))
    }
}

/// A transaction that sets the value of `key` if the key has this create revision.
pub fn proclaim(key: &Bytes, create_revision: i64, lease: i64, value: Bytes) -> pb::TxnRequest {
    let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
    let (compare, success) = (vec![created_at(key, create_revision)], vec![op(Op::RequestPut(put))]);
    pb::TxnRequest { compare, success, failure: Vec::new() }
}

/// A transaction that deletes `key` if the key has this create revision.
pub fn leave(key: &Bytes, create_revision: i64) -> pb::TxnRequest {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let (compare, success) = (vec![created_at(key, create_revision)], vec![op(Op::RequestDeleteRange(delete))]);
    pb::TxnRequest { compare, success, failure: Vec::new() }
}

fn created_at(key: &Bytes, create_revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(create_revision)),
        ..Default::default()
    }
}

fn changed_at(key: &Bytes, mod_revision: i64) -> pb::Compare {
    let target_union = Some(TargetUnion::ModRevision(mod_revision));
    pb::Compare { target: CompareTarget::Mod as i32, target_union, ..created_at(key, 0) }
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_has_gone_leaves_its_queue_however_long_there_is_no_leader() {
        // The first error means that the write found no leader, the second that its leader was lost.
        let failures = RefCell::new(vec![Error::DeadlineExceeded, Error::TimedOutByLeaderLoss]);
        let ask = async || failures.borrow_mut().pop().map_or(Ok(()), Err);
        assert_eq!(ask_until_answered(&Context::default(), true, ask).await, Ok(()));
        assert!(failures.borrow().is_empty());
    }

    #[test]
    fn an_old_auth_revision_is_final_only_with_a_token() {
        let with_token =
            Context::from(daymark_core::request::Caller { token: Some("signed".into()), ..Default::default() });
        assert!(!is_temporary(&with_token, &Error::OldAuthRevision));
        assert!(is_temporary(&Context::default(), &Error::OldAuthRevision));
    }
}
