//! Puts and deletes with conditions, as values that are futures. Each is one transaction.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use daymark_api::etcdserverpb::{TxnResponse, response_op::Response};
use serde_core::Serialize;

use crate::{
    attempt::Effect,
    entry::{Entry, Key, to_json},
    failure::Error,
    key_range::KeyRange,
    kv::{DeleteOptions, GetOptions, PutOptions},
    namespace::{Namespace, pair_of, revision_of},
    session::Session,
    task::Lazy,
    term::{Fence, Term},
    txn::{Compare, Is, Op, Txn},
};

impl Namespace {
    /// Sets a key. See [`Write`] for an example.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Write {
        let (key, value) = (self.full_key(key), Bytes::copy_from_slice(value.as_ref()));
        Write::new(self, key.clone(), Step::Put { key, value, lease: 0 })
    }

    /// Sets a key to a value as JSON. See [`Write`] for an example.
    pub fn put_json(&self, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Write {
        let encoded = to_json(key.as_ref(), value);
        let mut write = self.put(key, encoded.as_deref().unwrap_or_default());
        write.plan.failure = encoded.err();
        write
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

/// Puts and deletes that happen together or not at all: a future of [`Written`]. It borrows nothing, so it can be kept,
/// joined, selected and spawned. If it is dropped after its first poll, its outcome is unknown.
///
/// ```no_run
/// # use daymark_client::{Client, Error, Session, Term};
/// # async fn example(client: Client, session: Session, term: Term) -> Result<(), Error> {
/// let owner = client.get("owner").await?;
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
    /// The number of keys that it has deleted.
    pub deleted: i64,
}

/// What a read has returned: an [`Entry`], or an `Option` of one. See [`Write`] for an example.
pub trait Observed {
    /// The key and its `mod_revision`, or `None` if the key did not exist.
    fn observed(&self) -> Option<(&Key, i64)>;
}

impl<T> Observed for Entry<T> {
    fn observed(&self) -> Option<(&Key, i64)> {
        Some((&self.key, self.mod_revision))
    }
}

impl<O: Observed> Observed for Arc<O> {
    fn observed(&self) -> Option<(&Key, i64)> {
        O::observed(self)
    }
}

impl<O: Observed> Observed for Option<O> {
    fn observed(&self) -> Option<(&Key, i64)> {
        self.as_ref()?.observed()
    }
}

impl Write {
    fn new(namespace: &Namespace, key: Bytes, step: Step) -> Self {
        Self { key, plan: Plan { steps: vec![step], ..Plan::new(namespace) }, future: Lazy::new() }
    }

    /// Attaches the keys that this write puts to the lease of a session, so that they are deleted when it ends. The
    /// call fails with [`Error::LeaseGone`] if it has ended. A put without this detaches its key from any lease.
    pub fn lease(mut self, session: &Session) -> Self {
        for step in &mut self.plan.steps {
            if let Step::Put { lease, .. } = step {
                *lease = session.id();
            }
        }
        self
    }

    /// Writes only if the key of an entry, which was read in the same namespace, has not changed since. `None` means
    /// [`if_absent`](Self::if_absent). Otherwise the call fails with [`Error::Conflict`].
    pub fn if_unchanged(mut self, read: &impl Observed) -> Self {
        let Some((key, mod_revision)) = read.observed() else { return self.if_absent() };
        let key = self.plan.namespace.full_key(key);
        self.plan.expect(key, mod_revision);
        self
    }

    /// Writes only if the key with which this write began does not exist. Otherwise the call fails with
    /// [`Error::Conflict`].
    pub fn if_absent(self) -> Self {
        self.if_mod_revision(0)
    }

    /// Writes only if the key with which this write began was last changed at a revision, such as that of an earlier
    /// [`Written`]. Otherwise the call fails with [`Error::Conflict`].
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let written = client.put("jobs/1", "waiting").await?;
    /// client.put("jobs/1", "running").if_mod_revision(written.revision).await?;
    /// # Ok(()) }
    /// ```
    pub fn if_mod_revision(mut self, mod_revision: i64) -> Self {
        self.plan.expect(self.key.clone(), mod_revision);
        self
    }

    /// Writes only while a term lasts. The cluster checks that in the same transaction, so a former leader writes
    /// nothing, however long it was paused. Otherwise the call fails with [`Error::TermOver`].
    pub fn only_while(mut self, term: &Term) -> Self {
        self.plan.fence(term.fence().clone());
        self
    }

    /// Adds the steps and conditions of another write to the same cluster. A key may be written only once. The server
    /// limits the number of steps and of conditions, by default to 128 each.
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

/// One change, with full keys.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Put { key: Bytes, value: Bytes, lease: i64 },
    Delete(KeyRange),
}

/// A key must have this `mod_revision`, which is 0 if it does not exist.
#[derive(Clone, Debug)]
struct Condition {
    key: Bytes,
    mod_revision: i64,
    /// The length of the prefix of the namespace that has named the key.
    prefix_bytes: usize,
}

/// A transaction with fences and conditions. If one does not hold, it reads their keys to tell which one.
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
    pub(crate) fn new(namespace: &Namespace) -> Self {
        let (namespace, fences) = (namespace.clone(), namespace.fences.clone());
        Self { namespace, fences, conditions: Vec::new(), steps: Vec::new(), failure: None }
    }

    pub(crate) fn expect(&mut self, key: Bytes, mod_revision: i64) {
        self.conditions.push(Condition { key, mod_revision, prefix_bytes: self.namespace.prefix.len() });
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

    async fn commit(self) -> Result<Written, Error> {
        self.try_commit().await?.map_err(|violation| Error::Conflict(violation.entry))
    }

    pub(crate) async fn try_commit(self) -> Result<Result<Written, Violation>, Error> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        if self.fences.iter().any(Fence::is_over) {
            return Err(Error::TermOver);
        }
        let answer = self.namespace.caller.txn(Effect::Write, self.txn().into_wire()).await?;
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
                Step::Put { key, value, lease } => Op::put(key, value, PutOptions { lease, ..Default::default() }),
                Step::Delete(range) => Op::delete(range, DeleteOptions::default()),
            }))
            .or_else(keys.map(|key| Op::get(key.clone(), GetOptions::default())))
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
                let entry = pair.map(|pair| Entry::from_wire(pair, condition.prefix_bytes));
                return Ok(Violation { position, entry });
            }
        }
        Err(Error::Unavailable("the server has refused a transaction whose conditions hold".to_owned()))
    }
}

/// The first condition that does not hold.
pub(crate) struct Violation {
    pub(crate) position: usize,
    /// The current entry of its key.
    entry: Option<Entry>,
}
