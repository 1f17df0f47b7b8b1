//! Applies Put and DeleteRange requests to a write transaction of the keyspace. The state machine calls these functions
//! for single requests, for the operations of a Txn, and to delete the keys of a revoked lease.
//!
//! The functions do not change the lease table. If the lease of a key changes, they record the change in their
//! parameter `moves`. The state machine updates the table from `moves` once the whole request has succeeded.

use std::collections::BTreeSet;

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_storage::StorageError;
use daymark_storage::mvcc::{KeyRange, KeyValue, Unread, WriteTxn};

use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb;

use super::Outcome;
use super::lease::{LeaseMove, LeaseTable};
use crate::query;

/// Every member builds the reply to a delete, but only the proposer has made room for it. So values beyond this size
/// are left in the history, and read while the reply is sent.
const KEPT_VALUES_BYTES_MAX: usize = 2 << 20;

/// Checks and runs a put that is not part of a Txn. Returns the previous key-value pair if the client asked for it.
pub(super) fn put_alone(
    txn: &mut WriteTxn<'_>,
    put: pb::PutRequest,
    leases: &LeaseTable,
    moves: &mut Vec<LeaseMove>,
    meter: &mut ReplyMeter,
) -> Outcome<Option<mvccpb::KeyValue>> {
    let wants_previous = put.prev_kv;
    check_put(leases, txn, &put)?;
    // One pair is returned whatever its size.
    Ok(self::put(txn, put, moves)?.filter(|_| wants_previous).map(|previous| meter.add(previous, None)))
}

/// Checks that the lease of a put exists. With `ignore_value` or `ignore_lease`, the key must exist, too.
pub(super) fn check_put(leases: &LeaseTable, txn: &mut WriteTxn<'_>, put: &pb::PutRequest) -> Outcome<()> {
    if put.lease != 0 && !leases.contains(put.lease) {
        return Err(Error::LeaseNotFound.into());
    }
    if (put.ignore_value || put.ignore_lease) && txn.get_with(&put.key, false)?.is_none() {
        return Err(Error::KeyNotFound.into());
    }
    Ok(())
}

/// Runs a put that has passed [`check_put`]. Returns the previous key-value pair, or `None` if the key is new. The
/// pair may lack its value unless the client asked for it.
pub(super) fn put(
    txn: &mut WriteTxn<'_>,
    put: pb::PutRequest,
    moves: &mut Vec<LeaseMove>,
) -> Outcome<Option<KeyValue>> {
    let (mut value, mut lease) = (put.value, put.lease);
    if put.ignore_value || put.ignore_lease {
        // The key is missing only if the same transaction has deleted it after the check. etcd crashes then.
        let kept = txn.get_with(&put.key, put.ignore_value)?.ok_or(Error::KeyNotFound)?;
        if put.ignore_value {
            value = kept.value;
        }
        if put.ignore_lease {
            lease = kept.lease;
        }
    }
    let previous = txn.put_with(put.key.clone(), value, lease, put.prev_kv)?;
    let from = previous.as_ref().map_or(0, |previous| previous.lease);
    if from != lease {
        moves.push(LeaseMove { key: put.key, from, to: lease });
    }
    Ok(previous)
}

/// Deletes a key or a range, and returns the response without its header. If the client asked for the previous
/// key-value pairs, the call fails when their size exceeds the limit of `meter`.
pub(super) fn delete(
    txn: &mut WriteTxn<'_>,
    delete: &pb::DeleteRangeRequest,
    moves: &mut Vec<LeaseMove>,
    meter: &mut ReplyMeter,
) -> Outcome<pb::DeleteRangeResponse> {
    let mut response = pb::DeleteRangeResponse::default();
    let reads_value = delete.prev_kv && meter.readable_bytes() > 0;
    let base_revision = txn.base_revision();
    let mut add_deleted = |mut deleted: KeyValue, mut unread: Option<Unread>| {
        response.deleted += 1;
        if delete.prev_kv && meter.check().is_ok() {
            // What the same transaction has put is in no revision, so only the reply can keep it.
            if unread.is_none() && meter.bytes > KEPT_VALUES_BYTES_MAX && deleted.mod_revision <= base_revision {
                unread = Unread::instead_of(&mut deleted.value, deleted.mod_revision);
            }
            response.prev_kvs.push(meter.add(deleted.clone(), unread));
        }
        detach(deleted, moves);
    };
    if !delete.range_end.is_empty() {
        txn.delete_each(&KeyRange::from_wire(&delete.key, &delete.range_end), delete.prev_kv, &mut add_deleted)?;
    } else if let Some(deleted) = txn.delete_with(&delete.key, reads_value)? {
        add_deleted(deleted, txn.unread_value());
    }
    meter.check()?;
    Ok(response)
}

/// Deletes `keys`, which the lease table lists for the lease `id`. If a key is missing or has another lease, an
/// invariant is broken. The call then returns an error that stops the member.
pub(super) fn delete_attached(
    txn: &mut WriteTxn<'_>,
    keys: &[Bytes],
    id: i64,
    moves: &mut Vec<LeaseMove>,
) -> Outcome<()> {
    for key in keys {
        match txn.delete_with(key, false)? {
            Some(deleted) if deleted.lease == id => detach(deleted, moves),
            other => {
                // The value is left out, because it may be secret and this message is logged.
                let lease = other.map(|record| record.lease);
                let what = format!("key {key:?} is attached to lease {id:x}, but its record says {lease:x?}");
                return Err(StorageError::Invariant { what }.into());
            }
        }
    }
    Ok(())
}

/// Repeats the `changes` of one revision of another store. Fails unless each has the same result here.
pub(super) fn copy_revision(
    txn: &mut WriteTxn<'_>,
    changes: &[v1::FillChange],
    leases: &LeaseTable,
    moves: &mut Vec<LeaseMove>,
) -> Outcome<()> {
    let revision = txn.base_revision() + 1;
    let differs = || Error::TenantInvalid(format!("revision {revision} does not follow from the earlier ones"));
    let mut keys = BTreeSet::new();
    for change in changes {
        let kv = change.kv.as_ref().filter(|kv| kv.mod_revision == revision && !kv.key.is_empty());
        let kv = kv.filter(|kv| keys.insert(&kv.key)).ok_or_else(differs)?;
        if change.deleted {
            detach(txn.delete_with(&kv.key, false)?.ok_or_else(differs)?, moves);
            continue;
        }
        let (key, value) = (kv.key.clone(), kv.value.clone());
        let request = pb::PutRequest { key, value, lease: kv.lease, ..Default::default() };
        check_put(leases, txn, &request)?;
        let got = put(txn, request, moves)?.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
        if got != (kv.create_revision, kv.version) {
            return Err(differs().into());
        }
    }
    Ok(())
}

fn detach(deleted: KeyValue, moves: &mut Vec<LeaseMove>) {
    if deleted.lease != 0 {
        moves.push(LeaseMove { key: deleted.key, from: deleted.lease, to: 0 });
    }
}

/// Counts the key-value pairs in the reply to one request, and lists the values that they lack.
#[derive(Default)]
pub(in crate::apply) struct ReplyMeter {
    /// The size that counts against the limit.
    pub bytes: usize,
    pub pairs: usize,
    /// Their places are among all pairs of the reply.
    pub unread: Vec<Unread>,
}

impl ReplyMeter {
    /// Counts the next pair of the reply.
    pub fn add(&mut self, kv: KeyValue, unread: Option<Unread>) -> mvccpb::KeyValue {
        self.bytes += query::encoded_len(&kv, unread);
        self.unread.extend(unread.map(|value| Unread { place: self.pairs, ..value }));
        self.pairs += 1;
        query::pair(kv)
    }

    /// How much more apply should read of separate values. The others are read while the reply is sent.
    pub fn readable_bytes(&self) -> usize {
        limits::RANGE_INLINE_BYTES_MAX.saturating_sub(self.bytes)
    }

    /// The limit is a constant and not a setting, because all members must accept the same requests.
    pub fn check(&self) -> Result<(), Error> {
        match self.bytes {
            ..=limits::TXN_ANSWER_BYTES_MAX => Ok(()),
            _ => Err(Error::AnswerTooLarge(limits::TXN_ANSWER_BYTES_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::Keyspace;
    use prost::Message;

    use super::*;

    #[test]
    fn a_large_delete_leaves_values_in_the_history_and_counts_them() {
        let (_keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("empty");
        let mut txn = writer.begin();
        (0..20_000).for_each(|n| drop(txn.put(format!("a{n:05}").into(), vec![7; 500].into(), 0).expect("put")));
        txn.finish();
        let mut txn = writer.begin();
        txn.put("azzzzz".into(), vec![8; 500].into(), 0).expect("put");
        let (all, mut meter) =
            (pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true }, ReplyMeter::default());
        let Ok(response) = delete(&mut txn, &all, &mut Vec::new(), &mut meter) else { panic!("refused") };

        let kept: usize = response.prev_kvs.iter().map(|pair| pair.value.len()).sum();
        assert!(kept <= KEPT_VALUES_BYTES_MAX, "{kept}");
        assert_eq!(kept + meter.unread.iter().map(|value| value.len).sum::<usize>(), 20_001 * 500);
        assert_eq!(response.prev_kvs[20_000].value, vec![8; 500]);
        // The size decides whether the delete happens, so it must not depend on where the values are.
        assert_eq!(meter.bytes, 20_001 * (3 + response.prev_kvs[0].encoded_len()));
    }
}
