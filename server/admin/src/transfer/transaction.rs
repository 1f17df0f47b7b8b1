//! Builds the transactions with which `daymark migrate` replays the revisions of the old cluster in the new cluster.
//! Each transaction is built from the watch events of one revision, and causes the same events in the new cluster.
//!
//! Many transactions are in flight at once, a server may reorder them, and they are sent again after errors. So a
//! transaction has up to two comparisons. One comparison fails if the transaction has already been applied. The other
//! fails if the previous transaction has not been applied yet. To find out whether a revision has been applied, a
//! comparison tests the key of one change of that revision. This change is the revision's [witness](Revision::witness).
//!
//! Servers refuse a transaction that puts and deletes the same key. Yet a revision may contain both changes, because
//! the servers overlook the conflict in two cases. In the first case, the delete has a range without an upper bound. In
//! the second case, the put is in one nested transaction and the delete is in a later one. To replay such a revision,
//! this file builds a transaction of the same form.
//!
//! The events of a revision can be much larger than the request that has caused them. If the new cluster refuses a
//! transaction for its size, the revision is sent again in a shorter [`Form`].

use std::collections::BTreeSet;

use bytes::Bytes;
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_client::kv::{DeleteOptions, GetOptions, PutOptions};
use daymark_client::txn::{Compare, Is, Op, Txn};
use daymark_client::{Client, ClientError, KeyRange};

use crate::tenants::sieve::Sieve;

/// The default of `--max-txn-ops`. The operations of a nested transaction and of those around it count together.
const OPS_MAX: usize = 128;
/// The maximum number of operations on each level of a nested transaction, so that four levels fit into `OPS_MAX`.
const OPS_OF_LEVEL: usize = 32;
/// For fewer deletes than this, it is not worth a read to find out whether one range delete can replace them.
const RANGE_KEYS_MIN: usize = 8;

/// One revision of the old cluster with its changes, of which there is at least one.
pub struct Revision {
    pub number: i64,
    pub changes: Vec<Change>,
    pub form: Form,
}

/// How a revision is sent. Each form is shorter than the one before, and has a price.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// All keys and values.
    Full,
    /// Without the values and leases that the new cluster has already, and with ranges for all neighbouring deletes.
    /// That takes reads of the new cluster.
    Short,
    /// Also without the comparison, for a request that was within a few bytes of the limit. Nothing keeps it from being
    /// applied twice, so it must not be sent again while its outcome is unknown.
    Unguarded,
}

/// A request without a comparison. A single change needs no transaction, which saves a few more bytes.
pub enum Unguarded {
    Put(Bytes, Bytes, PutOptions),
    Delete(Bytes),
    Txn(Txn),
}

impl Unguarded {
    pub async fn send(self, cluster: &Client) -> Result<(), ClientError> {
        match self {
            Self::Put(key, value, options) => cluster.kv().put_with(key, value, options).await.map(drop),
            Self::Delete(key) => cluster.kv().delete(KeyRange::Key(key)).await.map(drop),
            Self::Txn(transaction) => cluster.kv().txn(transaction).await.map(drop),
        }
    }
}

/// The put or the delete of a key.
pub struct Change {
    /// The key as the watch event has it. For a delete, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    pub is_delete: bool,
    /// Whether the same revision changes this key again later.
    is_superseded: bool,
}

impl Revision {
    /// Groups watch events by revision. `events` must be in order and must not end in the middle of a revision.
    pub fn split(events: Vec<Event>) -> Vec<Self> {
        let mut revisions: Vec<Self> = Vec::new();
        for event in events {
            let is_delete = event.r#type() == EventType::Delete;
            let change = Change { is_delete, kv: event.kv.unwrap_or_default(), is_superseded: false };
            match revisions.last_mut().filter(|last| last.number == change.kv.mod_revision) {
                Some(last) => last.changes.push(change),
                None => {
                    revisions.push(Self { number: change.kv.mod_revision, changes: vec![change], form: Form::Full })
                }
            }
        }
        for revision in revisions.iter_mut().filter(|revision| revision.changes.len() > 1) {
            let mut later_keys = BTreeSet::new();
            for Change { kv, is_superseded, .. } in revision.changes.iter_mut().rev() {
                *is_superseded = !later_keys.insert(&kv.key[..]);
            }
        }
        revisions
    }

    /// Keeps only the changes of the part of `sieve`, or else gets its padding.
    pub fn sift(&mut self, sieve: &mut Sieve) {
        self.changes.retain(|change| sieve.keeps(&change.kv.key));
        if self.changes.is_empty() {
            self.changes.push(Change { kv: sieve.pad(self.number), is_delete: false, is_superseded: false });
        }
    }

    /// The approximate memory that the changes take, in bytes.
    pub fn bytes(&self) -> usize {
        self.changes.iter().map(|change| change.kv.key.len() + change.kv.value.len() + size_of::<Change>()).sum()
    }

    /// The ids of the leases that the revision attaches keys to. An id may repeat.
    pub fn leases(&self) -> impl Iterator<Item = i64> {
        self.changes.iter().map(|change| change.kv.lease).filter(|id| *id != 0)
    }

    /// Whether the revision has more than `OPS_MAX` changes, or changes a key more than once. A plain list of puts and
    /// deletes cannot replay such a revision. Its transaction comes from [`Revision::complex_transaction`], and must be
    /// the only one in flight. The same holds for a revision that was too large in its full form.
    pub fn is_complex(&self) -> bool {
        self.form != Form::Full || self.changes.len() > OPS_MAX || self.repeats_a_key()
    }

    /// Whether it changes a key more than once.
    pub fn repeats_a_key(&self) -> bool {
        self.changes.iter().any(|change| change.is_superseded)
    }

    /// Returns the witness: the change whose key shows whether this revision has been applied. The witness is the first
    /// put, or the first delete if there is no put. If a key changes more than once, only its last change is
    /// considered, because the results of the earlier changes cannot be read.
    pub fn witness(&self) -> &Change {
        let lasting = self.changes.iter().filter(|change| !change.is_superseded);
        lasting.min_by_key(|change| change.is_delete).expect("the last change is not superseded")
    }

    /// Builds the transaction for this revision. The transaction fails if this revision has already been applied, or if
    /// `previous` has not been applied yet. `previous` is the preceding revision in the same batch (the transactions
    /// that are in flight together), or `None` for the first revision of a batch.
    ///
    /// If the witness of `previous` is a delete, the deleted key must exist in the new cluster when the batch is sent.
    /// Otherwise the absence of that key would not prove that `previous` has been applied.
    pub fn transaction(&self, previous: Option<&Self>) -> Txn {
        let after = previous.map(|previous| match previous.witness() {
            Change { kv, is_delete: true, .. } => Compare::missing(kv.key.clone()),
            Change { kv, .. } => Compare::mod_revision(KeyRange::Key(kv.key.clone()), Is::Equal, kv.mod_revision),
        });
        self.guarded(self.changes.iter().map(op).collect()).when(after)
    }

    /// Builds the transaction for a revision that [is complex](Revision::is_complex). Replaces deletes of neighbouring
    /// keys by range deletes, and nests transactions if there are still too many operations. This method reads from
    /// `cluster`, the new cluster, which must be at the previous revision.
    pub async fn complex_transaction(&self, cluster: &Client) -> Result<Txn, ClientError> {
        let mut ops = Vec::new();
        let range_keys_min = if self.form == Form::Full { RANGE_KEYS_MIN } else { 2 };
        let ascend = |one: &Change, next: &Change| one.is_delete && next.is_delete && one.kv.key < next.kv.key;
        // A stack, with the first run on top.
        let mut runs: Vec<_> = self.changes.chunk_by(ascend).rev().collect();
        while let Some(run) = runs.pop() {
            // A key that is put again can only have been deleted together with all keys above it. Those are the rest of
            // the run.
            if let Some(at) = run.iter().position(|change| change.is_delete && change.is_superseded) {
                match at {
                    0 => ops.push(Op::delete(KeyRange::From(run[0].kv.key.clone()), DeleteOptions::default())),
                    _ => runs.extend([&run[at..], &run[..at]]),
                }
                continue;
            }
            if let [Change { kv, is_delete: false, .. }] = run
                && self.form != Form::Full
            {
                let (value, options) = short_put(kv, cluster).await?;
                ops.push(Op::put(kv.key.clone(), value, options));
                continue;
            }
            if run.len() < range_keys_min {
                ops.extend(run.iter().map(op));
                continue;
            }
            let (first, last) = (&run[0].kv.key, &run[run.len() - 1].kv.key);
            let range = KeyRange::Between(first.clone(), Bytes::from([&last[..], &[0]].concat()));
            let has_put =
                self.changes.iter().any(|change| !change.is_delete && (first..=last).contains(&&change.kv.key));
            let count = GetOptions { count_only: true, ..GetOptions::default() };
            if !has_put && cluster.kv().get_with(range.clone(), count).await?.count == run.len() as i64 {
                ops.push(Op::delete(range, DeleteOptions::default()));
            } else {
                let (front, back) = run.split_at(run.len() / 2);
                runs.extend([back, front]);
            }
        }
        // A put and a later delete of its key are accepted if each has a nested transaction of its own.
        let deletes_own_put = self.changes.iter().any(|change| !change.is_delete && change.is_superseded);
        if deletes_own_put {
            ops = ops.into_iter().map(|op| Op::txn(Txn::new().then([op]))).collect();
        }
        let levels = if ops.len() + usize::from(deletes_own_put) > OPS_MAX { OPS_OF_LEVEL } else { OPS_MAX };
        while ops.len() > levels {
            ops = ops.chunks(OPS_OF_LEVEL).map(|ops| Op::txn(Txn::new().then(ops.iter().cloned()))).collect();
        }
        Ok(if self.form == Form::Unguarded { Txn::new().then(ops) } else { self.guarded(ops) })
    }

    /// Builds the request for a revision in the form [`Form::Unguarded`]. This method reads from `cluster`, the new
    /// cluster, which must be at the previous revision.
    pub async fn unguarded_request(&self, cluster: &Client) -> Result<Unguarded, ClientError> {
        Ok(match &self.changes[..] {
            [Change { kv, is_delete: true, .. }] => Unguarded::Delete(kv.key.clone()),
            [Change { kv, .. }] => {
                let (value, options) = short_put(kv, cluster).await?;
                Unguarded::Put(kv.key.clone(), value, options)
            }
            _ => Unguarded::Txn(self.complex_transaction(cluster).await?),
        })
    }

    /// Looks in `cluster`, the new cluster, for a lease that has exactly the keys that this revision deletes. Returns
    /// the id of that lease, or `None` if there is no such lease or if the revision contains a put. Revoking that lease
    /// replays the revision, even if the keys would not fit into one request.
    pub async fn ended_lease(&self, cluster: &Client) -> Result<Option<i64>, ClientError> {
        let first = cluster.kv().get(KeyRange::Key(self.changes[0].kv.key.clone())).await?.kvs.pop();
        let Some(id) = first.map(|kv| kv.lease).filter(|id| *id != 0) else { return Ok(None) };
        let mut keys = cluster.lease().time_to_live(id, true).await?.keys;
        keys.sort_unstable();
        let deleted = self.changes.iter().map(|change| change.is_delete.then_some(&change.kv.key[..]));
        Ok(deleted.eq(keys.iter().map(|key| Some(&key[..]))).then_some(id))
    }

    /// Wraps `ops` in a transaction whose comparison fails once this revision has been applied.
    ///
    /// That is impossible if the revision creates the witness and deletes it again. A repetition then takes a revision
    /// of its own, which ends the migration with an error.
    fn guarded(&self, ops: Vec<Op>) -> Txn {
        let witness = self.witness();
        // The first change of the key tells what it was before this revision.
        let first = self.changes.iter().find(|change| change.kv.key == witness.kv.key).unwrap_or(witness);
        let key = KeyRange::Key(witness.kv.key.clone());
        let once = match (first.is_delete, witness.is_delete) {
            (false, _) => Compare::version(key, Is::Equal, first.kv.version - 1),
            (true, true) => Compare::version(key, Is::Greater, 0),
            (true, false) => Compare::mod_revision(key, Is::Less, self.number),
        };
        Txn::new().when([once]).then(ops)
    }
}

/// The value and the options of the shortest put that results in `kv`. `cluster` must be at the previous revision.
async fn short_put(kv: &KeyValue, cluster: &Client) -> Result<(Bytes, PutOptions), ClientError> {
    // Version 1 creates the key, perhaps after a delete in the same revision.
    let before = if kv.version > 1 { cluster.kv().get(KeyRange::Key(kv.key.clone())).await?.kvs.pop() } else { None };
    let before = before.filter(|before| before.version == kv.version - 1);
    let ignore_value = before.as_ref().is_some_and(|before| !kv.value.is_empty() && before.value == kv.value);
    let ignore_lease = before.is_some_and(|before| kv.lease != 0 && before.lease == kv.lease);
    let (value, lease) =
        (if ignore_value { Bytes::new() } else { kv.value.clone() }, if ignore_lease { 0 } else { kv.lease });
    Ok((value, PutOptions { lease, ignore_value, ignore_lease, ..PutOptions::default() }))
}

fn op(Change { kv, is_delete, .. }: &Change) -> Op {
    match is_delete {
        true => Op::delete(KeyRange::Key(kv.key.clone()), DeleteOptions::default()),
        false => Op::put(kv.key.clone(), kv.value.clone(), PutOptions { lease: kv.lease, ..PutOptions::default() }),
    }
}
