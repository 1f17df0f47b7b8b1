//! The logic of etcd's `Range` requests and transaction compares (limits, filters, sorting), on top of the plain reads
//! that the storage crate offers. Two callers use this logic through the trait [`View`]. The read path serves clients
//! from a fixed revision. The apply thread, which executes committed Raft entries, reads inside a write transaction.
//! Callers add the response header.
//!
//! The file also has helpers that list what a transaction reads and writes, and that convert and measure key-value
//! pairs.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use bytes::{BufMut, Bytes, BytesMut};
use daymark_core::error::Error;
pub use daymark_core::messages::{all_ops, contains_put, contains_write, memory, memory_of};
use daymark_core::request::Request;
use daymark_core::{limits, lists};
use daymark_storage::mvcc::{
    Event, EventKind, KeyRange, KeyValue, RangeEnd, RangeOptions, RangeResult, ReadError, ReadTxn, Unread, WriteTxn,
};
use prost::Message;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::mvccpb;

/// A state of the keyspace that a query can read: a [`ReadTxn`], or a write transaction through [`InTxn`].
pub trait View {
    /// The metadata of `key`, and its value if that is wanted.
    fn get(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>, ReadError>;
    /// The keys in `range`, with their values.
    fn range(&mut self, range: &KeyRange, options: &RangeOptions) -> Result<RangeResult, ReadError>;
    /// Reads values that [`RangeOptions::defers_values`] has left out into their places in `pairs`.
    fn read_values(&mut self, unread: &mut [Unread], pairs: &mut [KeyValue]) -> Result<(), ReadError>;
    /// The number of keys in `range`.
    fn count(&mut self, range: &KeyRange) -> Result<i64, ReadError> {
        let options = RangeOptions { count_only: true, ..RangeOptions::default() };
        Ok(self.range(range, &options)?.count)
    }
}

/// Counts the memory that a response takes while [`range_in_pieces`] builds the response. A meter can abort the read.
pub trait Meter {
    /// Records that a key-value pair of this encoded size is added to the response. An error aborts the read.
    fn charge(&mut self, bytes: usize) -> Result<(), Error>;
    /// Undoes [`Meter::charge`] for a pair that is dropped from the response again.
    fn give_back(&mut self, bytes: usize);
    /// Returns how many bytes the next read of the keyspace may return. A range is read in several pieces, and this
    /// method is called before each piece. An error aborts the read.
    fn next_piece(&mut self) -> Result<usize, Error> {
        Ok(limits::RANGE_PIECE_BYTES)
    }
    /// How many bytes of separate values may be charged before they are read. They are read in the order of their files,
    /// so the more there are, the more of them share a block of the index.
    fn unread_bytes_max(&self) -> usize {
        0
    }
}

impl View for ReadTxn {
    fn get(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>, ReadError> {
        if wants_value { ReadTxn::get(self, key) } else { self.get_head(key) }
    }

    fn range(&mut self, range: &KeyRange, options: &RangeOptions) -> Result<RangeResult, ReadError> {
        ReadTxn::range(self, range, options)
    }

    fn read_values(&mut self, unread: &mut [Unread], pairs: &mut [KeyValue]) -> Result<(), ReadError> {
        ReadTxn::read_values(self, unread, pairs)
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

    fn read_values(&mut self, unread: &mut [Unread], pairs: &mut [KeyValue]) -> Result<(), ReadError> {
        self.txn.read_values(unread, pairs)
    }
}

/// A `Range` request split into two stages: the options for reading the keyspace, and the sorting and trimming that
/// [`Plan::finish`] does afterwards.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The options for the read in the keyspace.
    pub options: RangeOptions,
    /// The order, if it is not by key.
    sort: Option<Order>,
    /// How many pairs to keep after sorting; 0 for all.
    sorted_limit: usize,
    /// Whether values are only needed for sorting.
    blank_values: bool,
    /// Whether leases are left out. As in etcd since 3.7, answers with keys only have none.
    blank_leases: bool,
}

impl Plan {
    /// Plans `request`, whose sort order and sort target must have been validated.
    pub fn new(request: &pb::RangeRequest) -> Self {
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let by_value = request.sort_target == SortTarget::Value as i32;
        let mut plan = Self {
            options: RangeOptions {
                limit,
                keys_only: request.keys_only && !by_value,
                count_only: request.count_only,
                min_mod: request.min_mod_revision,
                max_mod: request.max_mod_revision,
                min_create: request.min_create_revision,
                max_create: request.max_create_revision,
                ..RangeOptions::default()
            },
            sort: None,
            sorted_limit: 0,
            blank_values: request.keys_only && by_value,
            blank_leases: request.keys_only && !by_value,
        };
        let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
        match (target, SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None)) {
            (SortTarget::Key, order) => plan.options.descending = order == SortOrder::Descend,
            (target, SortOrder::None) => {
                // Without a filter, etcd takes the first limit + 1 pairs in key order, and sorts only these.
                plan.sort = Some(Order { target, descending: false });
                plan.sorted_limit = limit;
                plan.options.limit = if limit == 0 || plan.has_filters() { 0 } else { limit + 1 };
            }
            (target, order) => {
                plan.sort = Some(Order { target, descending: order == SortOrder::Descend });
                plan.sorted_limit = limit;
                plan.options.limit = 0;
            }
        }
        plan
    }

    /// Turns off the sorting in [`Plan::finish`], so that pairs stay in key order.
    pub fn keep_key_order(&mut self) {
        self.sort = None;
    }

    /// Sorts and trims the pairs that were read, and returns the response without a header.
    pub fn finish(&self, mut result: RangeResult) -> pb::RangeResponse {
        if let Some(order) = self.sort {
            result.kvs.sort_by(|a, b| order.compare(a, b));
            result.more = self.sorted_limit > 0 && result.kvs.len() > self.sorted_limit;
            if result.more {
                result.kvs.truncate(self.sorted_limit);
            }
        }
        let kvs = result.kvs.into_iter().map(|kv| self.pair(kv)).collect();
        pb::RangeResponse { header: None, kvs, more: result.more, count: result.count }
    }

    /// Whether a pair passes the revision filters.
    fn admits(&self, kv: &KeyValue) -> bool {
        let options = &self.options;
        let within = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        within(kv.mod_revision, options.min_mod, options.max_mod)
            && within(kv.create_revision, options.min_create, options.max_create)
    }

    /// The options for the next piece after `found` pairs. Filters are applied afterwards and not
    /// by the keyspace, so that a piece ends even if nothing passes them.
    fn piece(&self, found: usize, bytes_max: usize) -> RangeOptions {
        let limit = self.options.limit;
        RangeOptions {
            // One more than is wanted shows whether there are more.
            limit: if limit == 0 || self.has_filters() { 0 } else { (limit - found).saturating_add(1) },
            keys_only: self.options.keys_only,
            descending: self.options.descending,
            bytes_max,
            without_count: true,
            defers_values: self.sort.is_none_or(|order| order.target != SortTarget::Value),
            ..RangeOptions::default()
        }
    }

    /// Returns a collector for the top pairs if the request has a limit and an order that requires reading the whole
    /// range.
    fn first_pairs(&self) -> Option<FirstPairs> {
        let order = self.sort.filter(|_| self.sorted_limit > 0 && self.options.limit == 0)?;
        Some(FirstPairs { order, count_max: self.sorted_limit.saturating_add(1), pairs: BinaryHeap::new() })
    }

    fn pair(&self, kv: KeyValue) -> mvccpb::KeyValue {
        let mut kv = pair(kv);
        if self.blank_values {
            kv.value = Bytes::new();
        }
        if self.blank_leases {
            kv.lease = 0;
        }
        kv
    }

    /// Whether revision filters are set.
    fn has_filters(&self) -> bool {
        let options = &self.options;
        [options.min_mod, options.max_mod, options.min_create, options.max_create].iter().any(|bound| *bound != 0)
    }
}

/// Answers a `Range` request, without the response header. The function reads the range a piece at a time, so that
/// `meter` can abort a long read. For a sorted response with a limit, only the pairs that come first in the order stay
/// in memory. Separate values are read only for the pairs that pass the filters and the limit.
pub fn range_in_pieces(
    view: &mut impl View,
    request: &pb::RangeRequest,
    meter: &mut impl Meter,
) -> Result<pb::RangeResponse, Error> {
    let (plan, mut range) = (Plan::new(request), KeyRange::from_wire(&request.key, &request.range_end));
    let mut found = RangeResult::default();
    if plan.options.count_only {
        found.count = view.count(&range)?;
        return Ok(plan.finish(found));
    }
    let (mut first, mut unread_bytes) = (plan.first_pairs(), 0);
    loop {
        let piece = view.range(&range, &plan.piece(found.kvs.len(), meter.next_piece()?))?;
        let next = piece.kvs.last().filter(|_| piece.more).map(|last| last.key.clone());
        found.count += piece.kvs.len() as i64;
        let mut deferred = piece.unread.into_iter().peekable();
        for (place, kv) in piece.kvs.into_iter().enumerate() {
            let pair = Candidate { kv, unread: deferred.next_if(|value| value.place == place) };
            if !plan.admits(&pair.kv) {
                continue;
            }
            if let Some(first) = &mut first {
                first.add(pair, meter)?;
                continue;
            }
            found.more |= plan.options.limit > 0 && found.kvs.len() == plan.options.limit;
            if found.more {
                break;
            }
            meter.charge(pair.encoded_len())?;
            unread_bytes += pair.unread.map_or(0, |value| value.len);
            pair.add_to(&mut found);
        }
        if let Some(first) = first.take_if(|_| next.is_none()) {
            first.pairs.into_iter().for_each(|placed| placed.pair.add_to(&mut found));
        }
        if !found.unread.is_empty() && (next.is_none() || found.more || unread_bytes > meter.unread_bytes_max()) {
            view.read_values(&mut found.unread, &mut found.kvs)?;
            found.unread.clear();
            unread_bytes = 0;
        }
        let Some(next) = next else { return Ok(plan.finish(found)) };
        match plan.options.descending {
            false => range.start = successor(&next),
            true => range.end = RangeEnd::Before(next),
        }
        if found.more {
            found.count += view.count(&range)?;
            return Ok(plan.finish(found));
        }
    }
}

/// Answers a Range request without the response header, in one read.
pub fn range(view: &mut impl View, request: &pb::RangeRequest) -> Result<pb::RangeResponse, ReadError> {
    let plan = Plan::new(request);
    let range = KeyRange::from_wire(&request.key, &request.range_end);
    let result = view.range(&range, &plan.options)?;
    Ok(plan.finish(result))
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

/// Counts the puts and single-key deletes in all branches of a request. Deletes of key ranges do not count.
pub fn written_keys(request: &Request) -> usize {
    match request {
        Request::Put(_) => 1,
        Request::DeleteRange(delete) => delete.range_end.is_empty().into(),
        Request::Txn(txn) => {
            let is_single = |op: &&Op| match op {
                Op::RequestPut(_) => true,
                Op::RequestDeleteRange(delete) => delete.range_end.is_empty(),
                _ => false,
            };
            all_ops(txn).filter(is_single).count()
        }
        _ => 0,
    }
}

/// Returns the key ranges whose values a request may delete or overwrite, in all branches. Without `single_keys`, only
/// deletes of key ranges count. With `single_keys`, the result also has a one-key range for each put and each
/// single-key delete.
pub fn replaced_ranges(request: &Request, single_keys: bool) -> Vec<KeyRange> {
    let of_put = |put: &pb::PutRequest| single_keys.then(|| KeyRange::point(put.key.clone()));
    let of_delete = |delete: &pb::DeleteRangeRequest| {
        let is_asked = single_keys || !delete.range_end.is_empty();
        is_asked.then(|| KeyRange::from_wire(&delete.key, &delete.range_end))
    };
    match request {
        Request::Put(put) => of_put(put).into_iter().collect(),
        Request::DeleteRange(delete) => of_delete(delete).into_iter().collect(),
        Request::Txn(txn) => {
            let of_op = |op: &Op| match op {
                Op::RequestPut(put) => of_put(put),
                Op::RequestDeleteRange(delete) => of_delete(delete),
                _ => None,
            };
            all_ops(txn).filter_map(of_op).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether a request deletes a range of keys, and asks for the deleted pairs.
pub fn returns_deleted_range(request: &Request) -> bool {
    let does = |delete: &pb::DeleteRangeRequest| delete.prev_kv && !delete.range_end.is_empty();
    match request {
        Request::DeleteRange(delete) => does(delete),
        Request::Txn(txn) => all_ops(txn).any(|op| matches!(op, Op::RequestDeleteRange(delete) if does(delete))),
        _ => false,
    }
}

/// Encodes a `WatchResponse` that holds only this event, with `prev` as the event's `prev_kv`. Protobuf merges
/// concatenated messages, so callers build a response with many events by appending such encodings to an encoded
/// header.
pub fn encode_event(event: &Event, prev: Option<&KeyValue>) -> Vec<u8> {
    pb::WatchResponse { events: vec![self::event(event, prev)], ..Default::default() }.encode_to_vec()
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

/// The bytes that a pair takes in an encoded response, including its field tag and length.
pub fn encoded_len(kv: &KeyValue) -> usize {
    encoded_len_with(kv, kv.value.len())
}

/// As [`encoded_len`], with a value of this length.
fn encoded_len_with(kv: &KeyValue, value_len: usize) -> usize {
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

/// A pair that may get into the response, and whose value may not have been read yet.
struct Candidate {
    kv: KeyValue,
    unread: Option<Unread>,
}

impl Candidate {
    /// It does not depend on where the value is stored, which may differ between members.
    fn encoded_len(&self) -> usize {
        encoded_len_with(&self.kv, self.unread.map_or(self.kv.value.len(), |value| value.len))
    }

    fn add_to(self, found: &mut RangeResult) {
        if let Some(value) = self.unread {
            found.unread.push(Unread { place: found.kvs.len(), ..value });
        }
        found.kvs.push(self.kv);
    }
}

/// An order of key-value pairs.
#[derive(Copy, Clone, Debug)]
struct Order {
    target: SortTarget,
    descending: bool,
}

impl Order {
    /// Equal pairs are ordered by key, so that all members answer the same. etcd leaves their order open.
    fn compare(self, a: &KeyValue, b: &KeyValue) -> Ordering {
        let ascending = match self.target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        let wanted = if self.descending { ascending.reverse() } else { ascending };
        wanted.then_with(|| a.key.cmp(&b.key))
    }
}

/// The first pairs in an order: as many as the limit, and one more to show that there are more. No other pairs are kept
/// or charged. So whether the answer fits depends only on the data, and apply does the same on every member.
struct FirstPairs {
    order: Order,
    count_max: usize,
    /// The pair that comes last in `order` is on top.
    pairs: BinaryHeap<Placed>,
}

impl FirstPairs {
    fn add(&mut self, pair: Candidate, meter: &mut impl Meter) -> Result<(), Error> {
        let placed = Placed { pair, order: self.order };
        if self.pairs.len() == self.count_max {
            let Some(last) = self.pairs.peek_mut().filter(|last| placed < **last) else { return Ok(()) };
            meter.give_back(PeekMut::pop(last).pair.encoded_len());
        }
        meter.charge(placed.pair.encoded_len())?;
        self.pairs.push(placed);
        Ok(())
    }
}

/// A pair that is compared by an order.
struct Placed {
    pair: Candidate,
    order: Order,
}

impl Ord for Placed {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order.compare(&self.pair.kv, &other.pair.kv)
    }
}

impl PartialOrd for Placed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Placed {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Placed {}

#[cfg(test)]
mod tests {
    use daymark_storage::LogId;
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::{Keyspace, layout};

    use super::*;

    impl Meter for usize {
        fn charge(&mut self, bytes: usize) -> Result<(), Error> {
            *self += bytes;
            Ok(())
        }

        fn give_back(&mut self, bytes: usize) {
            *self -= bytes;
        }

        fn unread_bytes_max(&self) -> usize {
            5 * limits::RANGE_PIECE_BYTES
        }
    }

    #[test]
    fn sorts_and_filters_read_only_the_values_that_they_return() {
        let backend = MemBackend::new();
        let (keyspace, mut writer) = Keyspace::open(backend.clone()).unwrap();
        writer.raise_format(layout::FORMAT_LARGE_VALUES);
        for number in 0..600_usize {
            let (mut txn, value) = (writer.begin(), vec![number as u8; [0, 5000, 9000][number % 3]]);
            txn.put(format!("k{}", number * 7 % 600).into(), value.into(), -(number as i64 % 2)).unwrap();
            txn.finish();
        }
        writer.commit(LogId { term: 1, index: 1 }).unwrap();
        writer.publish();
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        // These end at every place in a batch of unread values.
        for (limit, sort_order) in (0..600).step_by(37).zip([0, 2].into_iter().cycle()) {
            let (request, view) =
                (pb::RangeRequest { limit, sort_order, ..all.clone() }, &mut keyspace.read(0).unwrap());
            let found = range_in_pieces(view, &request, &mut 0).unwrap();
            assert_eq!((found.kvs.len() as i64 % 600, found.count), (limit, 600));
            assert!(found.kvs.iter().all(|kv| kv.value == View::get(view, &kv.key, true).unwrap().unwrap().value));
        }
        let (sort_order, sort_target) = (SortOrder::Descend as i32, SortTarget::Mod as i32);
        let newest = pb::RangeRequest { sort_order, sort_target, limit: 5, ..all.clone() };
        for request in [newest, pb::RangeRequest { min_mod_revision: 596, ..all }] {
            let (mut view, mut txn, mut charged) = (keyspace.read(0).unwrap(), writer.begin(), 0);
            let (expected, before) = (range(&mut view, &request).unwrap(), backend.looked_up());
            assert_eq!(range_in_pieces(&mut view, &request, &mut charged).unwrap(), expected);
            assert_eq!(range_in_pieces(&mut InTxn { txn: &mut txn, revision: 0 }, &request, &mut 0).unwrap(), expected);
            assert_eq!(backend.looked_up() - before, 8, "four large values for each read");
            let pairs = pb::RangeResponse { kvs: expected.kvs, ..Default::default() };
            assert!(expected.more || charged == pairs.encoded_len());
        }
    }
}
