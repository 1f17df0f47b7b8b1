//! Software transactional memory, like `concurrency.STM` in etcd's Go client. [`Namespace::stm`] runs a function that
//! reads at one revision and buffers its writes. It commits the writes in one transaction if none of the keys that were
//! read has changed, and otherwise runs the function again.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use daymark_api::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use serde_core::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::{
    attempt::Effect,
    entry::{Entry, Key, from_json, to_json},
    failure::Error,
    namespace::{Namespace, pair_of, revision_of},
    session::grant,
    task::lock,
    write::{Plan, PutLease, Step, Violation},
};
use crate::low_level::{
    key_range::KeyRange,
    kv::{GetOptions, PutOptions},
    txn::{Compare, Is, Op, Txn},
};

/// The TTL of a marker's lease, which nobody renews.
const MARKER_TTL_SECS: i64 = 1200;
/// The age up to which a marker is used. The rest of the TTL is the longest outage that its outcome survives.
const MARKER_AGE_MAX: Duration = Duration::from_secs(600);
const UNUSED: &str = "unused";
const COMMITTED: &str = "committed";
const ABORTED: &str = "aborted";

impl Namespace {
    /// Runs `body` as a transaction, and returns its result. See [`Stm`] for an example and the guarantees.
    ///
    /// # Errors
    /// An error of `body`, or the error with which the server refuses the writes. [`Error::OutcomeUnknown`] only if the
    /// outcome cannot be read any more: after an outage of over ten minutes, after a restore from a backup, or if
    /// somebody deleted the marker. After [`Error::NoSpace`], the writes have not taken effect.
    pub fn stm<R, F, Fut>(&self, body: F) -> impl Future<Output = Result<R, Error>> + use<R, F, Fut>
    where
        F: FnMut(Stm) -> Fut,
        Fut: Future<Output = Result<R, Error>>,
    {
        run(self.clone(), body)
    }
}

/// The reads and writes of one attempt of [`Namespace::stm`].
///
/// All reads see one revision, and the attempt's own writes. The writes take effect together, exactly once, and only if
/// no key that was read has changed. Otherwise the function runs again, so it must have no other effects. An error
/// discards the writes.
///
/// The call waits through outages. If an answer is lost, it finds out whether the writes took effect. For that, each
/// commit also writes a marker: a key below `.stm/` in the namespace, which expires by itself. If the future is
/// dropped, the outcome is unknown.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let is_placed = client
///     .stm(async |tx| {
///         let free: u32 = tx.get_json("offers/a").await?.unwrap_or(0);
///         if free >= 2 {
///             tx.update_json("offers/a", &(free - 2))?;
///             tx.put("tasks/a/17", "");
///             tx.put_json("cpus/a/17", &2)?;
///         }
///         Ok(free >= 2)
///     })
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Stm {
    namespace: Namespace,
    access: Arc<Mutex<Access>>,
    /// The revision of the snapshot; 0 before the first read. Locked during that read.
    revision: Arc<tokio::sync::Mutex<i64>>,
}

#[derive(Debug, Default)]
struct Access {
    reads: BTreeMap<Key, Option<Entry>>,
    /// `None` deletes.
    writes: BTreeMap<Key, Option<(Bytes, PutLease)>>,
}

impl Stm {
    /// Reads the value of a key; `None` if the key does not exist.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let is_free = client.stm(async |tx| Ok(tx.get("a").await?.is_none() && tx.get("b").await?.is_none())).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Namespace::get`]. Return the error from the transaction's function, which then runs again if a retry can
    /// help.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        let key = Key::new(key);
        if let Some(value) = lock(&self.access).value(&key) {
            return Ok(value);
        }
        let snapshot = self.revision.lock().await;
        let request = RangeRequest { key: self.namespace.full_key(&key), revision: *snapshot, ..Default::default() };
        let first = (*snapshot == 0).then_some(snapshot);
        let answer = self.namespace.caller.range(request).await?;
        if let Some(mut snapshot) = first {
            *snapshot = revision_of(answer.header.as_ref());
        }
        let entry = answer.kvs.first().map(|pair| self.namespace.entry(pair));
        lock(&self.access).reads.insert(key, entry.clone());
        Ok(entry.map(|entry| entry.value))
    }

    /// Reads the value of a key as JSON.
    ///
    /// # Errors
    /// As [`get`](Self::get), or [`Error::InvalidValue`].
    pub async fn get_json<T: DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, Error> {
        let key = Key::new(key);
        self.get(&key).await?.map(from_json).transpose().map_err(|reason| Error::InvalidValue { key, reason })
    }

    /// Sets a key at the commit, without a lease.
    ///
    /// If the transaction has read the key with a lease, that is logged as a warning. Use [`update`](Self::update) to
    /// keep the lease, or [`put_without_lease`](Self::put_without_lease) to drop it.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        lock(&self.access).put(key.as_ref(), value.as_ref(), PutLease::Unspecified);
    }

    /// Sets a key at the commit, and detaches it from its lease on purpose.
    ///
    /// ```no_run
    /// # fn example(tx: daymark_client::Stm) {
    /// tx.put_without_lease("drafts/7", "final");
    /// # }
    /// ```
    pub fn put_without_lease(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        lock(&self.access).put(key.as_ref(), value.as_ref(), PutLease::Detach);
    }

    /// Sets a key at the commit, and keeps its lease. If the transaction has read that the key is missing, the key is
    /// created without a lease. A missing key that it has not read fails the transaction with [`Error::Conflict`].
    ///
    /// ```no_run
    /// # use daymark_client::{Error, Stm};
    /// # async fn example(tx: Stm) -> Result<(), Error> {
    /// if tx.get("workers/7").await?.is_some_and(|state| state == "idle") {
    ///     tx.update("workers/7", "busy");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn update(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let mut access = lock(&self.access);
        let lease = match access.writes.get(key.as_ref()) {
            None => PutLease::Keep,
            Some(Some((_, earlier))) => *earlier,
            // A key that is deleted and created again has no lease.
            Some(None) => PutLease::Detach,
        };
        access.put(key.as_ref(), value.as_ref(), lease);
    }

    /// As [`update`](Self::update), with a value as JSON. See [`Stm`] for an example.
    ///
    /// # Errors
    /// [`Error::InvalidValue`].
    pub fn update_json(&self, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.update(&key, to_json(key.as_ref(), value)?);
        Ok(())
    }

    /// Sets a key to a value as JSON at the commit.
    ///
    /// # Errors
    /// [`Error::InvalidValue`].
    pub fn put_json(&self, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.put(&key, to_json(key.as_ref(), value)?);
        Ok(())
    }

    /// Deletes a key at the commit.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client
    ///     .stm(async |tx| {
    ///         if let Some(job) = tx.get("waiting/7").await? {
    ///             tx.delete("waiting/7");
    ///             tx.put("running/7", job);
    ///         }
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        lock(&self.access).writes.insert(Key::new(key), None);
    }

    /// Whether the writes took effect. If not, they never will.
    async fn commit(&self) -> Result<bool, Error> {
        let Access { reads, writes } = std::mem::take(&mut *lock(&self.access));
        if writes.is_empty() {
            return Ok(true);
        }
        let (namespace, mut plan) = (&self.namespace, Plan::new(&self.namespace));
        let mut marker = Marker::take(namespace).await?;
        plan.expect(marker.key.clone(), marker.mod_revision, false);
        for (key, entry) in reads {
            let (mod_revision, lease) = entry.map_or((0, None), |entry| (entry.mod_revision, entry.lease));
            plan.expect(namespace.full_key(key), mod_revision, lease.is_some());
        }
        plan.steps.push(marker.put(COMMITTED));
        plan.steps.extend(writes.into_iter().map(|(key, value)| match value {
            Some((value, lease)) => Step::Put { key: namespace.full_key(key), value, lease },
            None => Step::Delete(KeyRange::Key(namespace.full_key(key))),
        }));
        let outcome = match plan.try_commit().await {
            Ok(Ok(written)) => {
                marker.mod_revision = written.revision;
                Ok(true)
            }
            // Somebody has deleted the marker or its lease. The next attempt gets another one.
            Ok(Err(Violation { position: 0, .. })) | Err(Error::LeaseGone) => return Ok(false),
            Ok(Err(_)) => Ok(false),
            Err(Error::OutcomeUnknown(_)) => Ok(marker.settle(namespace).await?),
            // The write that exceeds the quota is kept. Either way the server is done with it, so a read is enough.
            Err(Error::NoSpace) => match marker.read(namespace).await? {
                Some(true) => Ok(true),
                _ => Err(Error::NoSpace),
            },
            Err(error) => Err(error),
        };
        lock(&namespace.markers.0).push(marker);
        outcome
    }
}

impl Access {
    /// The value of a key that was written or read before.
    fn value(&self, key: &Key) -> Option<Option<Bytes>> {
        let read = || Some(self.reads.get(key)?.as_ref().map(|entry| entry.value.clone()));
        self.writes.get(key).map(|put| put.as_ref().map(|(value, _)| value.clone())).or_else(read)
    }

    fn put(&mut self, key: &[u8], value: &[u8], lease: PutLease) {
        self.writes.insert(Key::new(key), Some((Bytes::copy_from_slice(value), lease)));
    }
}

async fn run<R, F, Fut>(namespace: Namespace, mut body: F) -> Result<R, Error>
where
    F: FnMut(Stm) -> Fut,
    Fut: Future<Output = Result<R, Error>>,
{
    let (mut conflicts, mut failures) = (0_u32, 0);
    loop {
        let stm = Stm { namespace: namespace.clone(), access: Arc::default(), revision: Arc::default() };
        let outcome = match body(stm.clone()).await {
            Ok(result) => stm.commit().await.map(|is_committed| is_committed.then_some(result)),
            Err(error) => Err(error),
        };
        match outcome {
            Ok(Some(result)) => return Ok(result),
            Ok(None) | Err(Error::Compacted) => {
                tokio::time::sleep(conflict_pause(conflicts)).await;
                conflicts = conflicts.saturating_add(1);
            }
            Err(error) if error.is_transient() => namespace.caller.pause(&mut failures, &error).await,
            Err(error) => return Err(error),
        }
    }
}

/// A random pause below a bound that doubles up to 64 ms, so that rivals do not collide again and again.
fn conflict_pause(conflicts: u32) -> Duration {
    use std::hash::{BuildHasher, RandomState};
    Duration::from_millis(RandomState::new().hash_one(conflicts) % (1 << conflicts.min(6)))
}

/// A client's pool of idle markers. A [`Marker`] is a key in which a commit records its outcome, so that the outcome
/// can be read if the answer is lost. Each commit takes a marker and puts it back, so the pool grows with the number of
/// concurrent commits, not with their total.
#[derive(Debug, Default)]
pub(crate) struct Markers(Mutex<Vec<Marker>>);

/// A key that records the outcome of one commit after the other.
///
/// A commit requires the marker's `mod_revision`, and writes `committed` to it. If its answer is lost, a second
/// transaction requires the same revision, and writes `aborted`. Only one of the two can succeed, in whichever order
/// they arrive, and the marker says which. A plain read would not do, because the commit could still arrive after it.
/// Once the marker has expired, both fail for their lease.
///
/// The key is written once before its first commit. Otherwise a missing key could mean that this commit has not
/// arrived, or that it has and somebody has deleted the key since.
#[derive(Debug)]
struct Marker {
    /// The prefix of its namespace.
    prefix: Bytes,
    key: Bytes,
    lease: i64,
    granted_at: Instant,
    /// 0 until its key is written.
    mod_revision: i64,
}

impl Marker {
    /// Returns a marker whose key has been written.
    async fn take(namespace: &Namespace) -> Result<Self, Error> {
        let marker = Self::idle_or_new(namespace).await?;
        if marker.mod_revision > 0 {
            return Ok(marker);
        }
        let mut plan = Plan::new(namespace);
        plan.steps.push(marker.put(UNUSED));
        match plan.commit().await {
            Ok(written) => Ok(Self { mod_revision: written.revision, ..marker }),
            // The next attempt gets another marker, because a put without an answer may still arrive.
            Err(error @ (Error::OutcomeUnknown(_) | Error::LeaseGone)) => {
                Err(Error::Unavailable(format!("cannot write a marker: {error}")))
            }
            Err(error) => {
                lock(&namespace.markers.0).push(marker);
                Err(error)
            }
        }
    }

    fn put(&self, value: &'static str) -> Step {
        Step::Put { key: self.key.clone(), value: value.into(), lease: PutLease::Attach(self.lease) }
    }

    async fn idle_or_new(namespace: &Namespace) -> Result<Self, Error> {
        {
            let mut idle = lock(&namespace.markers.0);
            idle.retain(|marker| marker.granted_at.elapsed() < MARKER_AGE_MAX);
            if let Some(position) = idle.iter().position(|marker| marker.prefix == namespace.prefix) {
                return Ok(idle.swap_remove(position));
            }
        }
        let (lease, _, granted_at) = grant(&namespace.caller, MARKER_TTL_SECS).await?;
        let key = namespace.full_key(format!(".stm/{lease:x}"));
        Ok(Self { prefix: namespace.prefix.clone(), key, lease, granted_at, mod_revision: 0 })
    }

    /// Decides a commit whose answer is lost, and returns whether it took effect.
    async fn settle(&mut self, namespace: &Namespace) -> Result<bool, Error> {
        let read = Op::get(self.key.clone(), GetOptions::default());
        let abort = Op::put(self.key.clone(), ABORTED, PutOptions { lease: self.lease, ..Default::default() });
        let txn = Txn::new()
            .when([Compare::mod_revision(self.key.clone(), Is::Equal, self.mod_revision)])
            .then([abort, read.clone()])
            .or_else([read]);
        let (caller, mut failures) = (&namespace.caller, 0);
        loop {
            let outcome = match caller.persist(|| caller.txn(Effect::Write, txn.clone().into_wire())).await {
                Ok(answer) => self.outcome(pair_of(answer.responses.last()))?,
                // Reads still work. If the marker is unchanged, the commit may yet arrive, so the abort has to wait.
                Err(Error::NoSpace) => self.read(namespace).await?,
                Err(error) => return Err(unreadable(error)),
            };
            match outcome {
                Some(is_committed) => return Ok(is_committed),
                None => caller.pause(&mut failures, &Error::NoSpace).await,
            }
        }
    }

    /// Reads the marker linearizably, and returns its [`outcome`](Self::outcome).
    async fn read(&mut self, namespace: &Namespace) -> Result<Option<bool>, Error> {
        let (caller, request) = (&namespace.caller, RangeRequest { key: self.key.clone(), ..Default::default() });
        let answer = caller.persist(|| caller.range(request.clone())).await.map_err(unreadable)?;
        self.outcome(answer.kvs.first())
    }

    /// Whether the last commit took effect, judged by the marker's current pair. `None` if the marker has not changed.
    fn outcome(&mut self, pair: Option<&KeyValue>) -> Result<Option<bool>, Error> {
        let pair = pair.ok_or_else(|| unreadable("it is gone"))?;
        // An older value tells the outcome of an earlier commit.
        if pair.mod_revision < self.mod_revision {
            return Err(unreadable("the cluster was restored from a backup"));
        }
        let has_changed = pair.mod_revision > self.mod_revision;
        self.mod_revision = pair.mod_revision;
        Ok(has_changed.then(|| pair.value == COMMITTED))
    }
}

fn unreadable(why: impl std::fmt::Display) -> Error {
    Error::OutcomeUnknown(format!("cannot read its marker: {why}"))
}
