//! Locks and leader elections of the high-level API. [`Session::lock`] and [`Session::lead`] return a [`Term`]: the
//! period for which the session holds the lock or leads. It is unrelated to a Raft term. Writes can be *fenced* with a
//! term, so that the cluster refuses them once the term is over.
//!
//! The client runs the protocol itself, with keys, transactions and watches, instead of calling etcd's Lock and
//! Election services. A waiting candidate therefore keeps its place when a member fails.

use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use tokio::sync::oneshot;

use super::{
    attempt::Effect,
    entry::Entry,
    events::Events,
    failure::Error,
    namespace::{Namespace, pair_of, revision_of},
    session::Session,
    task::{End, Lifetime, lifetime},
};
use crate::low_level::{
    key_range::KeyRange,
    kv::{DeleteOptions, GetOptions, PutOptions, range_request},
    txn::{Compare, Is, Op, Txn},
};

/// Time between two looks for a key that a delayed write may create again.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

impl Session {
    /// Waits to lead the election `name`, and publishes `value` for [`Namespace::leader`]. It waits through outages, as
    /// long as the session lasts. Dropping the future gives up the place in the queue. See [`Term`] for an example.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error, Session};
    /// # async fn example(client: Client, session: Session) -> Result<(), Error> {
    /// let term = session.lead("scheduler", "10.0.0.7:8080").await?;
    /// client.put("plan", "...").only_while(&term).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::LeaseGone`] if the session ends first, or [`Error::TermOver`] if somebody deletes the candidate's key.
    pub fn lead<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        name: N,
        value: V,
    ) -> impl Future<Output = Result<Term, Error>> + Send + use<N, V> {
        campaign(self.clone(), queue_of(self.namespace(), name.as_ref()), Bytes::copy_from_slice(value.as_ref()))
    }

    /// Waits for the lock `name`, as [`lead`](Self::lead) does. The lock is not reentrant: two calls exclude each other
    /// even in the same session.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error, Session};
    /// # async fn example(client: Client, session: Session) -> Result<(), Error> {
    /// let lock = session.lock("locks/schema").await?;
    /// client.put("schema", "2").only_while(&lock).await?;
    /// lock.release().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`lead`](Self::lead).
    pub fn lock<N: AsRef<[u8]>>(&self, name: N) -> impl Future<Output = Result<Term, Error>> + Send + use<N> {
        campaign(self.clone(), queue_of(self.namespace(), name.as_ref()), Bytes::new())
    }
}

impl Namespace {
    /// The key and the value of the leader of the election `name`, or `None` if nobody leads. See [`Term`] for an
    /// example.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn leader<N: AsRef<[u8]>>(
        &self,
        name: N,
    ) -> impl Future<Output = Result<Option<Entry>, Error>> + Send + use<N> {
        let first = GetOptions { limit: 1, sort: Some((SortTarget::Create, SortOrder::Ascend)), ..Default::default() };
        let (namespace, request) =
            (self.clone(), range_request(KeyRange::Prefix(queue_of(self, name.as_ref())), first));
        async move { Ok(namespace.caller.range(request).await?.kvs.first().map(|pair| namespace.entry(pair))) }
    }

    /// Returns a copy of this namespace whose writes succeed only while `term` lasts, as if each used
    /// [`only_while`](crate::Write::only_while). That includes the commits of [`stm`](Self::stm). See [`Term`] for an
    /// example.
    #[must_use]
    pub fn fenced(&self, term: &Term) -> Self {
        let mut namespace = self.clone();
        namespace.fences.push(term.fence.clone());
        namespace
    }

    /// The [fencing token](Term::token) of the term that this namespace was last [fenced](Self::fenced) with; `None` if
    /// it is not fenced.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Term};
    /// # async fn example(client: Client, term: Term) {
    /// assert_eq!(client.fenced(&term).token(), Some(term.token()));
    /// # }
    /// ```
    pub fn token(&self) -> Option<i64> {
        self.fences.last().map(|fence| fence.revision)
    }
}

/// The period for which a session leads an election or holds a lock. The term ends when its session ends, when its key
/// is deleted, or when this value is dropped.
///
/// No process can know that its term still lasts, because it may be paused after any check. So the cluster has to
/// check: write with [`only_while`](crate::Write::only_while) or through [`Namespace::fenced`], and give
/// [`token`](Self::token) to other systems.
///
/// Each candidate has a key below `NAME/`, and the oldest key leads. etcd's own locks and elections do the same, so
/// both kinds of candidates share one queue. No other keys may begin with `NAME/`.
///
/// ```no_run
/// # use daymark_client::{Client, Error, Session};
/// # async fn example(client: Client, session: Session) -> Result<(), Error> {
/// let term = session.lead("scheduler", "host-1").await?;
/// println!("{:?} leads", client.leader("scheduler").await?);
/// client.fenced(&term).put("plan", "...").await?;
/// term.ended().await;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the term ends when it is dropped"]
pub struct Term {
    fence: Fence,
    /// The task keeps the key while this exists.
    holder: Lifetime,
    /// Fires when the task has deleted the key, or the session has ended.
    released: End,
}

/// The condition that a fenced write adds to its transaction: the term's key still has its create revision, so the term
/// still lasts.
#[derive(Clone, Debug)]
pub(crate) struct Fence {
    /// The term's key, including the prefix of its namespace.
    pub(crate) key: Bytes,
    /// The create revision of `key`, which is also the fencing token.
    pub(crate) revision: i64,
    /// Signals that the `Term` was dropped, that the task has stopped watching the key, and that the session has ended.
    /// The first one that fires ends the term.
    ends: [End; 3],
}

impl Fence {
    /// Whether this process already knows that the term has ended.
    pub(crate) fn is_over(&self) -> bool {
        self.ends.iter().any(End::has_come)
    }
}

impl Term {
    /// The fencing token: each later term of the same name has a higher one. Another system can refuse a former leader
    /// by remembering the highest token that it has seen.
    ///
    /// ```no_run
    /// # use daymark_client::Term;
    /// # async fn example(term: Term) {
    /// let header = ("fencing-token", term.token().to_string());
    /// # }
    /// ```
    pub fn token(&self) -> i64 {
        self.fence.revision
    }

    /// Whether this process knows that the term has ended.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use daymark_client::{Client, Error, Term};
    /// # async fn example(client: Client, term: Term) -> Result<(), Error> {
    /// while !term.has_ended() {
    ///     client.put("heartbeat", "").only_while(&term).await?;
    ///     tokio::time::sleep(Duration::from_secs(1)).await;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn has_ended(&self) -> bool {
        self.fence.is_over()
    }

    /// Waits until the term has ended.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let [holder, watch, session] = self.fence.ends.clone();
        async move {
            session.limit(holder.limit(watch.wait())).await;
        }
    }

    /// Ends the term, and waits until its key is deleted or the session has ended. Dropping the term does the same in
    /// the background.
    ///
    /// ```no_run
    /// # use daymark_client::{Error, Session};
    /// # async fn example(session: Session) -> Result<(), Error> {
    /// let term = session.lead("scheduler", "host-1").await?;
    /// let _ = tokio::signal::ctrl_c().await;
    /// term.release().await;
    /// # Ok(()) }
    /// ```
    pub async fn release(self) {
        drop(self.holder);
        self.released.wait().await;
    }

    /// The condition with which a write checks that this term still lasts.
    pub(crate) fn fence(&self) -> &Fence {
        &self.fence
    }
}

/// The full prefix of the keys of all candidates.
fn queue_of(namespace: &Namespace, name: &[u8]) -> Bytes {
    namespace.full_key([name, b"/"].concat())
}

async fn campaign(session: Session, queue: Bytes, value: Bytes) -> Result<Term, Error> {
    let key: Bytes = [&queue, session.candidate_name().as_bytes()].concat().into();
    let ((holder, dropped), (watching, lost), (owning, released)) = (lifetime(), lifetime(), lifetime());
    let ends = [dropped.clone(), lost, session.end()];
    let (tell, outcome) = oneshot::channel();
    let mut candidate =
        Candidate { namespace: session.namespace().clone(), queue, key: key.clone(), is_in_doubt: false };
    // A task owns the key, so that it is deleted whenever the caller drops its future.
    let task = async move {
        match candidate.enqueue(value, session.id()).await {
            Ok(revision) => drop(dropped.limit(candidate.lead(revision, tell)).await),
            Err(error) => {
                let may_exist = candidate.is_in_doubt || error.outcome_unknown();
                let _ = tell.send(Err(error));
                if !may_exist {
                    return;
                }
            }
        }
        drop(watching);
        if let Err(error) = candidate.delete().await {
            tracing::warn!(key = ?candidate.key, %error, "cannot delete the key; it stays until its session ends");
        }
        drop((owning, session));
        candidate.sweep().await;
    };
    let session_end = ends[2].clone();
    tokio::spawn(async move { session_end.limit(task).await });
    let revision = outcome.await.unwrap_or(Err(Error::LeaseGone))?;
    Ok(Term { fence: Fence { key, revision, ends }, holder, released })
}

/// One place in the queue of a lock or an election.
struct Candidate {
    namespace: Namespace,
    queue: Bytes,
    key: Bytes,
    /// Whether an attempt to create the key got no answer, and so may still be executed.
    is_in_doubt: bool,
}

impl Candidate {
    /// Creates the key, and returns its creation revision.
    async fn enqueue(&mut self, value: Bytes, lease: i64) -> Result<i64, Error> {
        let txn = Txn::new()
            .when([Compare::missing(self.key.clone())])
            .then([Op::put(self.key.clone(), value, PutOptions { lease, ..Default::default() })])
            .or_else([Op::get(self.key.clone(), GetOptions::default())]);
        let (caller, mut failures) = (&self.namespace.caller, 0);
        loop {
            match caller.txn(Effect::Write, txn.clone().into_wire()).await {
                Ok(answer) => {
                    let existing = pair_of(answer.responses.first()).map(|pair| pair.create_revision);
                    return Ok(existing.unwrap_or(revision_of(answer.header.as_ref())));
                }
                Err(error) if error.is_fault() => {
                    self.is_in_doubt |= error.outcome_unknown();
                    caller.pause(&mut failures, &error).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the older candidates, tells the outcome, and returns when the key is gone.
    async fn lead(&self, revision: i64, tell: oneshot::Sender<Result<i64, Error>>) {
        let caller = &self.namespace.caller;
        let outcome = caller.persist(|| self.wait_for_older(revision)).await;
        let _ = tell.send(outcome.clone().map(|_| revision));
        let Ok(mut seen) = outcome else { return };
        tracing::debug!(key = ?self.key, token = revision, "the term has begun");
        let error = loop {
            let changed = self.wait_for_change(self.key.clone(), seen).await;
            match changed.and(caller.persist(|| self.look(revision)).await) {
                Ok((_, now)) => seen = now,
                Err(error) => break error,
            }
        };
        tracing::warn!(key = ?self.key, %error, "the term has ended");
    }

    /// Returns a revision at which the candidate was the oldest.
    async fn wait_for_older(&self, revision: i64) -> Result<i64, Error> {
        loop {
            match self.look(revision).await? {
                // Each candidate watches only the one before it, so the end of a term wakes one of them.
                (Some(older), seen) => self.wait_for_change(older, seen).await?,
                (None, seen) => return Ok(seen),
            }
        }
    }

    /// Reads the key of the next older candidate, and the revision. Fails if the own key is gone.
    async fn look(&self, revision: i64) -> Result<(Option<Bytes>, i64), Error> {
        let sort = Some((SortTarget::Create, SortOrder::Descend));
        let older = GetOptions { limit: 1, sort, max_create_revision: revision - 1, ..Default::default() };
        let txn = Txn::new()
            .when([Compare::create_revision(self.key.clone(), Is::Equal, revision)])
            .then([Op::get(KeyRange::Prefix(self.queue.clone()), older)]);
        let answer = self.namespace.caller.txn(Effect::Read, txn.into_wire()).await?;
        if !answer.succeeded {
            return Err(Error::TermOver);
        }
        Ok((pair_of(answer.responses.first()).map(|pair| pair.key.clone()), revision_of(answer.header.as_ref())))
    }

    /// Returns when the key may have changed after a revision.
    async fn wait_for_change(&self, key: Bytes, after_revision: i64) -> Result<(), Error> {
        match Events::new(&self.namespace, KeyRange::Key(key), after_revision).next().await {
            Ok(_) | Err(Error::Compacted) => Ok(()),
            Err(error) if error.is_transient() => {
                self.namespace.caller.pause(&mut 0, &error).await;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn delete(&self) -> Result<(), Error> {
        let (caller, txn) = (&self.namespace.caller, Txn::new());
        let txn = txn.then([Op::delete(self.key.clone(), DeleteOptions::default())]);
        caller.persist(|| caller.txn(Effect::Write, txn.clone().into_wire())).await.map(drop)
    }

    /// A frozen member may execute an unanswered attempt much later. That creates the key again, which then blocks the
    /// queue for as long as the session lasts. So this deletes the key whenever it appears.
    async fn sweep(&self) {
        if !self.is_in_doubt {
            return;
        }
        let request = range_request(KeyRange::Key(self.key.clone()), GetOptions::default());
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            if self.namespace.caller.range(request.clone()).await.is_ok_and(|answer| answer.count > 0) {
                let _ = self.delete().await;
            }
        }
    }
}
