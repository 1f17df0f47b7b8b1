//! The writes of the high-level API. [`Namespace::put`] and [`Namespace::delete`] return a [`Write`], a future to which
//! the caller can add conditions, a lease and further writes. Awaiting it sends everything as one etcd transaction.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use daymark_api::etcdserverpb::{TxnResponse, response_op::Response};
use serde_core::Serialize;

use super::{
    attempt::Effect,
    entry::{Entry, to_json},
    failure::Error,
    namespace::{Namespace, pair_of, revision_of},
    observe::Observed,
    session::Session,
    task::Lazy,
    term::{Fence, Term},
};
use crate::low_level::{
    key_range::KeyRange,
    kv::{DeleteOptions, GetOptions, PutOptions},
    refusal::Refusal,
    txn::{Compare, Is, Op, Txn},
};

impl Namespace {
    /// Sets a key. See [`Write`] for an example.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Write {
        let (key, value) = (self.full_key(key), Bytes::copy_from_slice(value.as_ref()));
        Write::new(self, key.clone(), Step::Put { key, value, lease: PutLease::Unspecified })
    }

    /// Sets a key to a value as JSON. See [`Write`] for an example.
    pub fn put_json(&self, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Write {
        let encoded = to_json(key.as_ref(), value);
        let mut write = self.put(key, encoded.as_deref().unwrap_or_default());
        write.plan.failure = encoded.err();
        write
    }

    /// Gives the key of `entry` a new value, and keeps its lease. The call fails with [`Error::Conflict`] if the key
    /// has changed since it was read. The entry may come from any namespace of this cluster.
    ///
    /// ```no_run
    /// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
    /// if let Some(worker) = client.get("workers/7").await? {
    ///     client.update(&worker, "busy").await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn update<T>(&self, entry: &Entry<T>, value: impl AsRef<[u8]>) -> Write {
        self.origin_of(entry).put(&entry.key, value).if_unchanged(entry).keep_lease()
    }

    /// As [`update`](Self::update), with a value as JSON. See the [crate](crate) for an example.
    pub fn update_json<T>(&self, entry: &Entry<T>, value: &(impl Serialize + ?Sized)) -> Write {
        self.origin_of(entry).put_json(&entry.key, value).if_unchanged(entry).keep_lease()
    }

    /// The namespace in which `entry` was read, with the fences of this one.
    fn origin_of<T>(&self, entry: &Entry<T>) -> Self {
        Self { prefix: Bytes::copy_from_slice(entry.origin.prefix()), ..self.clone() }
    }

    /// Deletes a key. See [`Write`] for an example.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Write {
        let key = self.full_key(key);
        Write::new(self, key.clone(), Step::Delete(KeyRange::Key(key)))
    }

    /// Deletes all keys with a prefix. See [`Written`] for an example.
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Write {
        let prefix = self.full_key(prefix);
        Write::new(self, prefix.clone(), Step::Delete(KeyRange::Prefix(prefix)))
    }
}

/// One or more puts and deletes that happen atomically, as a future that yields [`Written`]. It borrows nothing, so it
/// can be kept, joined, selected and spawned. If it is dropped after its first poll, its outcome is unknown.
///
/// ```no_run
/// # use daymark_client::{Client, Error, Session, Term};
/// # async fn example(client: Client, session: Session, term: Term) -> Result<(), Error> {
/// let owner = client.get("owner").observe().await?;
/// client.put("owner", "me").lease(&session).if_unchanged(&owner).await?;
///
/// let start = client.put_json("running/7", &["web", "db"]).if_absent();
/// client.delete("waiting/7").and(start).only_while(&term).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Write {
    /// The full key of the first step.
    key: Bytes,
    plan: Plan,
    future: Lazy<Written>,
}

/// The answer to a [`Write`].
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let written = client.delete_prefix("jobs/").await?;
/// println!("revision {} deleted {} jobs", written.revision, written.deleted);
/// # Ok(()) }
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The revision of the cluster after the write.
    pub revision: i64,
    /// The number of keys that the write has deleted.
    pub deleted: i64,
}

impl Write {
    fn new(namespace: &Namespace, key: Bytes, step: Step) -> Self {
        Self { key, plan: Plan { steps: vec![step], ..Plan::new(namespace) }, future: Lazy::new() }
    }

    /// Attaches the keys that this write puts to the lease of `session`, so that they are deleted when the session
    /// ends. The call fails with [`Error::LeaseGone`] if the lease no longer exists. A put without this option detaches
    /// its key from any lease.
    pub fn lease(self, session: &Session) -> Self {
        self.with_lease(PutLease::Attach(session.id()))
    }

    /// Leaves the keys that this write puts attached to the leases that they have, whoever owns these.
    ///
    /// The call fails with [`Error::Conflict`] if such a key does not exist, because its lease may just have ended, and
    /// the put would bring it back for good. A key whose absence is a condition of this write is created without a
    /// lease.
    ///
    /// ```no_run
    /// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
    /// client.put("workers/7", "busy").keep_lease().await?;
    /// # Ok(()) }
    /// ```
    pub fn keep_lease(self) -> Self {
        self.with_lease(PutLease::Keep)
    }

    /// Detaches the keys that this write puts from their leases. A put without any option does that, too, but logs a
    /// warning if its condition shows that the key has a lease.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Entry, Error};
    /// # async fn example(client: Client, draft: Entry) -> Result<(), Error> {
    /// client.update(&draft, "final").without_lease().await?;
    /// # Ok(()) }
    /// ```
    pub fn without_lease(self) -> Self {
        self.with_lease(PutLease::Detach)
    }

    /// Sets the lease of all puts so far, except for those that are [`PutLease::Never`].
    pub(crate) fn with_lease(mut self, chosen: PutLease) -> Self {
        for step in &mut self.plan.steps {
            if let Step::Put { lease, .. } = step
                && *lease != PutLease::Never
            {
                *lease = chosen;
            }
        }
        self
    }

    /// Writes only if the key of `read` has not changed since it was read, and fails with [`Error::Conflict`]
    /// otherwise. `read` may come from any namespace of this cluster.
    ///
    /// `None` names no key, so with `None` this acts as [`if_absent`](Self::if_absent), and checks the key that is
    /// *written*. To depend on another key that may be missing, pass its [`Observation`](crate::Observation). An
    /// `Option` that holds another key than the written one is logged as a warning.
    pub fn if_unchanged(mut self, read: &impl Observed) -> Self {
        let Some((key, mod_revision)) = read.observed() else { return self.if_absent() };
        let prefix = read.observed_prefix().map_or_else(|| self.plan.namespace.prefix.clone(), Bytes::copy_from_slice);
        let key = Bytes::from([&prefix[..], key].concat());
        if read.forgets_missing_key() && key != self.key {
            tracing::warn!(read = ?key, written = ?self.key, "None would guard the written key: read with observe()");
        }
        self.plan.conditions.push(Condition { key, mod_revision, prefix, has_lease: read.observed_a_lease() });
        self
    }

    /// Writes only if the key does not exist, and fails with [`Error::Conflict`] otherwise. If writes were joined with
    /// [`and`](Self::and), this refers to the key of the first one.
    pub fn if_absent(self) -> Self {
        self.if_mod_revision(0)
    }

    /// Writes only if the key was last changed at `mod_revision`, such as the revision of an earlier [`Written`], and
    /// fails with [`Error::Conflict`] otherwise. If writes were joined with [`and`](Self::and), this refers to the key
    /// of the first one.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let written = client.put("jobs/1", "waiting").await?;
    /// client.put("jobs/1", "running").if_mod_revision(written.revision).await?;
    /// # Ok(()) }
    /// ```
    pub fn if_mod_revision(mut self, mod_revision: i64) -> Self {
        self.plan.expect(self.key.clone(), mod_revision, false);
        self
    }

    /// Writes only while `term`, a lock or a leadership, is still held, and fails with [`Error::TermOver`] otherwise.
    /// The cluster checks that in the same transaction, so a former leader writes nothing, however long it was paused.
    pub fn only_while(mut self, term: &Term) -> Self {
        self.plan.fence(term.fence().clone());
        self
    }

    /// Adds the operations and conditions of `other`, which must be a write to the same cluster, to this transaction. A
    /// key may be written only once. The server limits the number of operations and of conditions, by default to 128
    /// each.
    pub fn and(mut self, other: Self) -> Self {
        self.plan.merge(other.plan);
        self
    }
}

impl Future for Write {
    type Output = Result<Written, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { plan, future, .. } = self.get_mut();
        future.poll(cx, || plan.clone().commit())
    }
}

/// One put or delete. Its keys include the prefix of their namespace.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Put { key: Bytes, value: Bytes, lease: PutLease },
    Delete(KeyRange),
}

/// What a put does with the lease of its key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum PutLease {
    /// As `Detach`, but the caller may not have thought of a lease.
    Unspecified,
    Detach,
    Keep,
    Attach(i64),
    /// As `Detach`, for a key of this library. The caller's options for the whole write do not apply to it.
    Never,
}

/// A key must have this `mod_revision`, which is 0 if it does not exist.
#[derive(Clone, Debug)]
struct Condition {
    key: Bytes,
    mod_revision: i64,
    /// The prefix of the namespace that has named the key.
    prefix: Bytes,
    /// Whether the key is known to have a lease at that revision.
    has_lease: bool,
}

/// The transaction behind a [`Write`] or an STM commit. Its steps run only if all conditions on keys hold, and all
/// fences, which check that a lock or a leadership is still held. Otherwise it reads their keys, to tell which one has
/// failed.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    namespace: Namespace,
    fences: Vec<Fence>,
    conditions: Vec<Condition>,
    pub(crate) steps: Vec<Step>,
    /// Why a value could not be encoded.
    failure: Option<Error>,
}

impl Plan {
    /// An empty transaction with the fences of `namespace`.
    pub(crate) fn new(namespace: &Namespace) -> Self {
        let (namespace, fences) = (namespace.clone(), namespace.fences.clone());
        Self { namespace, fences, conditions: Vec::new(), steps: Vec::new(), failure: None }
    }

    /// Adds the condition that `key`, which includes the namespace's prefix, has this `mod_revision`. With 0 the key
    /// must not exist. `has_lease` says whether a read has shown a lease.
    pub(crate) fn expect(&mut self, key: Bytes, mod_revision: i64, has_lease: bool) {
        self.conditions.push(Condition { key, mod_revision, prefix: self.namespace.prefix.clone(), has_lease });
    }

    fn fence(&mut self, fence: Fence) {
        if !self.fences.iter().any(|known| known.key == fence.key) {
            self.fences.push(fence);
        }
    }

    fn merge(&mut self, other: Self) {
        other.fences.into_iter().for_each(|fence| self.fence(fence));
        self.conditions.extend(other.conditions);
        self.steps.extend(other.steps);
        self.failure = self.failure.take().or(other.failure);
    }

    /// Sends the transaction. A condition that does not hold becomes [`Error::Conflict`].
    pub(crate) async fn commit(self) -> Result<Written, Error> {
        self.try_commit().await?.map_err(|violation| Error::Conflict(violation.entry))
    }

    /// Sends the transaction. The inner error is the first condition that does not hold. The outer error is any other
    /// failure, including [`Error::TermOver`] for a fence.
    pub(crate) async fn try_commit(self) -> Result<Result<Written, Violation>, Error> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        if self.fences.iter().any(Fence::is_over) {
            return Err(Error::TermOver);
        }
        let answer =
            self.namespace.caller.txn(Effect::Write, self.txn().into_wire()).await.map_err(|error| match error {
                // The answer to a put that keeps the lease of a missing key.
                Error::Refused { message, .. } if Refusal::from_message(&message) == Some(Refusal::KeyNotFound) => {
                    Error::Conflict(None)
                }
                error => error,
            })?;
        if !answer.succeeded {
            return self.violation(&answer).map(Err);
        }
        let deleted = answer.responses.iter().map(|step| match &step.response {
            Some(Response::ResponseDeleteRange(delete)) => delete.deleted,
            _ => 0,
        });
        Ok(Ok(Written { revision: revision_of(answer.header.as_ref()), deleted: deleted.sum() }))
    }

    fn txn(&self) -> Txn {
        let (fences, conditions) = (self.fences.iter(), self.conditions.iter());
        let keys = fences.clone().map(|fence| &fence.key).chain(conditions.clone().map(|condition| &condition.key));
        Txn::new()
            .when(fences.map(|fence| Compare::create_revision(fence.key.clone(), Is::Equal, fence.revision)))
            .when(conditions.map(|it| Compare::mod_revision(it.key.clone(), Is::Equal, it.mod_revision)))
            .then(self.steps.iter().cloned().map(|step| match step {
                Step::Put { key, value, lease } => Op::put(key.clone(), value, self.put_options(&key, lease)),
                Step::Delete(range) => Op::delete(range, DeleteOptions::default()),
            }))
            .or_else(keys.map(|key| Op::get(key.clone(), GetOptions::default())))
    }

    fn put_options(&self, key: &Bytes, lease: PutLease) -> PutOptions {
        let mut conditions = self.conditions.iter().filter(|condition| condition.key == key);
        match lease {
            PutLease::Attach(lease) => PutOptions { lease, ..Default::default() },
            PutLease::Keep => {
                PutOptions { ignore_lease: conditions.all(|it| it.mod_revision != 0), ..Default::default() }
            }
            PutLease::Unspecified if conditions.any(|it| it.has_lease) => {
                tracing::warn!(?key, "a put drops the key's lease: use update, or say that it is without a lease");
                PutOptions::default()
            }
            PutLease::Unspecified | PutLease::Detach | PutLease::Never => PutOptions::default(),
        }
    }

    fn violation(&self, answer: &TxnResponse) -> Result<Violation, Error> {
        let mut reads = answer.responses.iter();
        for fence in &self.fences {
            if pair_of(reads.next()).is_none_or(|pair| pair.create_revision != fence.revision) {
                return Err(Error::TermOver);
            }
        }
        for (position, condition) in self.conditions.iter().enumerate() {
            let pair = pair_of(reads.next());
            if pair.map_or(0, |pair| pair.mod_revision) != condition.mod_revision {
                let entry = pair.map(|pair| Entry::from_wire(pair, &condition.prefix));
                return Ok(Violation { position, entry });
            }
        }
        Err(Error::Unavailable("the server has refused a transaction whose conditions hold".to_owned()))
    }
}

/// The first condition of a [`Plan`] that does not hold.
pub(crate) struct Violation {
    /// The index of the condition, in the order of the calls of [`Plan::expect`].
    pub(crate) position: usize,
    /// The current entry of its key.
    entry: Option<Entry>,
}
