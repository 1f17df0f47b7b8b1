//! The logic of etcd's transaction compares, on top of the plain reads
//! that the storage crate offers. Two callers use this logic through the trait [`View`]. The read path serves clients
//! from a fixed revision. The apply thread, which executes committed Raft entries, reads inside a write transaction.
//! Ranges are in [`scan`](crate::scan).
//!
//! The file also has helpers that convert and measure key-value pairs.

use std::cmp::Ordering;

use bytes::{BufMut, Bytes, BytesMut};
use daymark_core::lists;
pub use daymark_core::messages::{all_ops, contains_put, contains_write};
use daymark_storage::mvcc::{
    Event, EventKind, KeyRange, KeyValue, RangeEnd, RangeOptions, RangeResult, ReadError, ReadTxn, Unread, WriteTxn,
};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use daymark_api::mvccpb;

/// A state of the keyspace that a query can read: a [`ReadTxn`], or a write transaction through [`InTxn`].
pub trait View {
    /// The metadata of `key`, and its value if that is wanted.
    fn get(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>, ReadError>;
    /// The keys in `range`, with their values.
    fn range(&mut self, range: &KeyRange, options: &RangeOptions) -> Result<RangeResult, ReadError>;
    /// The number of keys in `range`.
    fn count(&mut self, range: &KeyRange) -> Result<i64, ReadError> {
        let options = RangeOptions { count_only: true, ..RangeOptions::default() };
        Ok(self.range(range, &options)?.count)
    }
}

impl View for ReadTxn {
    fn get(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>, ReadError> {
        if wants_value { ReadTxn::get(self, key) } else { self.get_head(key) }
    }

    fn range(&mut self, range: &KeyRange, options: &RangeOptions) -> Result<RangeResult, ReadError> {
        ReadTxn::range(self, range, options)
    }

    fn count(&mut self, range: &KeyRange) -> Result<i64, ReadError> {
        ReadTxn::count(self, range)
    }
}

/// A [`View`] for the reads inside a write transaction.
pub struct InTxn<'a, 'w> {
    pub txn: &'a mut WriteTxn<'w>,
    /// The revision to read at. 0 means the newest state, including the changes that `txn` has made so far.
    pub revision: i64,
}

impl View for InTxn<'_, '_> {
    fn get(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>, ReadError> {
        if self.revision == 0 {
            return Ok(self.txn.get_with(key, wants_value)?);
        }
        let range = KeyRange::point(Bytes::copy_from_slice(key));
        let options = RangeOptions { keys_only: !wants_value, ..RangeOptions::default() };
        Ok(self.txn.range(&range, &options, self.revision)?.kvs.pop())
    }

    fn range(&mut self, range: &KeyRange, options: &RangeOptions) -> Result<RangeResult, ReadError> {
        self.txn.range(range, options, self.revision)
    }
}

/// Checks the `revision` of a range inside a transaction: it must be neither compacted nor in the future. 0 means the
/// current revision. As in etcd, a negative revision counts as compacted here, although it means the current revision
/// outside a transaction. There is one exception: a store that was never compacted has the compact revision -1, and so
/// accepts the revision -1.
pub fn check_revision_in_txn(revision: i64, current_revision: i64, compact_revision: i64) -> Result<(), ReadError> {
    match revision {
        0 => Ok(()),
        revision if revision > current_revision => Err(ReadError::Future),
        revision if revision < compact_revision => Err(ReadError::Compacted),
        _ => Ok(()),
    }
}

/// Encodes a `WatchResponse` that holds only this event, with `prev` as the event's `prev_kv`. Protobuf merges
/// concatenated messages, so callers build a response with many events by appending such encodings to an encoded
/// header.
pub fn encode_event(event: &Event, prev: Option<&KeyValue>) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_event_len(event, prev));
    put_event(event, prev, &mut out);
    out
}

/// The length of the result of [`encode_event`].
pub fn encoded_event_len(event: &Event, prev: Option<&KeyValue>) -> usize {
    event_len(event.kind, pairs_len(event, prev))
}

fn pairs_len(event: &Event, prev: Option<&KeyValue>) -> usize {
    encoded_len(&event.kv, None) + prev.map_or(0, |prev| encoded_len(prev, None))
}

/// Appends the result of [`encode_event`].
pub fn put_event(event: &Event, prev: Option<&KeyValue>, out: &mut Vec<u8>) {
    begin_event(event.kind, pairs_len(event, prev), out);
    for (tag, kv) in [(2, &event.kv)].into_iter().chain(prev.map(|prev| (3, prev))) {
        let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
        lists::put_fields(tag, &kv.key, numbers, (&kv.value, kv.value.len()), out);
    }
}

/// The field `type` of an event.
fn kind_field(kind: EventKind) -> &'static [u8] {
    if kind == EventKind::Delete { &[1 << 3, 1] } else { &[] }
}

/// The bytes that an event takes in a watch response, if its pairs take `pairs_len`.
pub fn event_len(kind: EventKind, pairs_len: usize) -> usize {
    let len = kind_field(kind).len() + pairs_len;
    1 + encoded_len_varint(len as u64) + len
}

/// Appends what comes before the pairs of such an event.
pub fn begin_event(kind: EventKind, pairs_len: usize, out: &mut Vec<u8>) {
    const EVENTS_TAG: u32 = 11;
    encode_key(EVENTS_TAG, WireType::LengthDelimited, out);
    encode_varint((kind_field(kind).len() + pairs_len) as u64, out);
    out.extend_from_slice(kind_field(kind));
}

/// Converts an event of the storage crate into etcd's protobuf message, with `prev` as its previous pair.
pub fn event(event: &Event, prev: Option<&KeyValue>) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => mvccpb::event::EventType::Put,
        EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    let (kv, prev_kv) = (Some(pair(event.kv.clone())), prev.cloned().map(pair));
    mvccpb::Event { r#type: kind as i32, kv, prev_kv }
}

/// Converts a key-value pair of the storage crate into etcd's protobuf message.
pub fn pair(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

/// The bytes that a pair takes in an encoded response, including its field tag and length. `unread` is the value that
/// it lacks. So the result does not depend on where the value is stored, which may differ between members.
#[inline]
pub fn encoded_len(kv: &KeyValue, unread: Option<Unread>) -> usize {
    let value_len = unread.map_or(kv.value.len(), |value| value.len);
    lists::pair_len(kv.key.len(), [kv.create_revision, kv.mod_revision, kv.version, kv.lease], value_len)
}

/// The smallest key that is greater than `key`, which is `key` followed by a zero byte.
pub fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// Evaluates the compares of a transaction, and returns whether all of them are true. An empty list is true.
pub fn all_hold(view: &mut impl View, compares: &[pb::Compare]) -> Result<bool, ReadError> {
    for compare in compares {
        if !holds(view, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// How much of a range a compare reads at once.
const COMPARE_CHUNK_BYTES: usize = 1 << 20;

fn holds(view: &mut impl View, compare: &pb::Compare) -> Result<bool, ReadError> {
    let mut range = KeyRange::from_wire(&compare.key, &compare.range_end);
    let wants_value = compare.target == CompareTarget::Value as i32;
    if range.end == RangeEnd::Point {
        return Ok(match view.get(&compare.key, wants_value)? {
            Some(kv) => holds_for(compare, &kv),
            None => holds_for_missing(compare),
        });
    }
    let options = RangeOptions {
        keys_only: !wants_value,
        bytes_max: COMPARE_CHUNK_BYTES,
        without_count: true,
        ..RangeOptions::default()
    };
    let mut found_any = false;
    loop {
        let result = view.range(&range, &options)?;
        found_any |= !result.kvs.is_empty();
        if !result.kvs.iter().all(|kv| holds_for(compare, kv)) {
            return Ok(false);
        }
        match result.kvs.last() {
            Some(last) if result.more => range.start = successor(&last.key),
            _ => return Ok(found_any || holds_for_missing(compare)),
        }
    }
}

/// Evaluates a compare for a key that does not exist. Its version, revisions and lease count as 0, and every comparison
/// of its value is false.
fn holds_for_missing(compare: &pb::Compare) -> bool {
    compare.target != CompareTarget::Value as i32 && holds_for(compare, &KeyValue::default())
}

fn holds_for(compare: &pb::Compare, kv: &KeyValue) -> bool {
    // A value that is missing, or belongs to another target, counts as 0 or empty.
    let union = &compare.target_union;
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => {
            kv.version.cmp(&if let Some(TargetUnion::Version(given)) = union { *given } else { 0 })
        }
        Ok(CompareTarget::Create) => {
            kv.create_revision.cmp(&if let Some(TargetUnion::CreateRevision(given)) = union { *given } else { 0 })
        }
        Ok(CompareTarget::Mod) => {
            kv.mod_revision.cmp(&if let Some(TargetUnion::ModRevision(given)) = union { *given } else { 0 })
        }
        Ok(CompareTarget::Lease) => kv.lease.cmp(&if let Some(TargetUnion::Lease(given)) = union { *given } else { 0 }),
        Ok(CompareTarget::Value) => {
            kv.value[..].cmp(if let Some(TargetUnion::Value(given)) = union { &given[..] } else { &[] })
        }
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
