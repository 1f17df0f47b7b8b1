//! The logic of etcd's `Range` requests: limits, filters and sorting. Reads and apply both use a [`Scan`].

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_storage::mvcc::{KeyRange, KeyValue, RangeEnd, RangeOptions, Unread};

use crate::query::{View, encoded_len, successor};

/// The most pairs of one step. Tiny ones take ten times their size in memory.
pub const STEP_PAIRS_MAX: usize = 2048;

/// Pairs in the order of a response, and the values that they lack, in the same order.
#[derive(Default)]
pub struct Pairs {
    pub kvs: Vec<KeyValue>,
    pub unread: Vec<Unread>,
}

impl Pairs {
    fn push(&mut self, kv: KeyValue, unread: Option<Unread>) {
        self.unread.extend(unread.map(|value| Unread { place: self.kvs.len(), ..value }));
        self.kvs.push(kv);
    }

    /// Each pair with the value that it lacks.
    pub fn joined(self) -> impl Iterator<Item = (KeyValue, Option<Unread>)> {
        let mut unread = self.unread.into_iter().peekable();
        self.kvs.into_iter().enumerate().map(move |(place, kv)| (kv, unread.next_if(|value| value.place == place)))
    }
}

/// A `Range` request in progress. It advances in steps, and reads separate values only to sort by them. A step whose
/// read fails has changed nothing, so another thread can go on from there.
pub struct Scan {
    options: RangeOptions,
    /// What has not been read; `None` at the end. With `options.count_only`, it is only counted.
    rest: Option<KeyRange>,
    sorter: Option<Box<Sorter>>,
    /// Whether values are left out although they were read.
    blanks_values: bool,
    /// How many pairs have passed the filters and the limit.
    accepted: usize,
    /// The pairs that the caller has not taken. In another order than by key, they all come with the last step.
    pub found: Pairs,
    /// The encoded size of the pairs of the response so far. A step fails if this exceeds `bytes_max`.
    pub bytes: usize,
    bytes_max: usize,
    pub count: i64,
    pub more: bool,
}

impl Scan {
    /// Begins `request`, whose sort order and sort target must have been validated.
    pub fn new(request: &pb::RangeRequest, bytes_max: usize) -> Self {
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let (target, order) = (request.sort_target(), request.sort_order());
        let by_value = target == SortTarget::Value;
        let options = RangeOptions {
            limit,
            keys_only: request.keys_only && !by_value,
            count_only: request.count_only,
            descending: (target, order) == (SortTarget::Key, SortOrder::Descend),
            min_mod: request.min_mod_revision,
            max_mod: request.max_mod_revision,
            min_create: request.min_create_revision,
            max_create: request.max_create_revision,
            defers_values: !by_value,
            ..RangeOptions::default()
        };
        let mut scan = Self::of(KeyRange::from_wire(&request.key, &request.range_end), options, bytes_max);
        if target != SortTarget::Key {
            // Without an order or a filter, etcd takes the first limit + 1 pairs in key order, and sorts only these.
            let sorts_all = order != SortOrder::None || limit == 0 || scan.has_filters();
            scan.options.limit = if sorts_all { 0 } else { limit + 1 };
            scan.blanks_values = request.keys_only && by_value;
            let order = Order { target, descending: order == SortOrder::Descend };
            let (limit, pairs) = (if limit == 0 { usize::MAX } else { limit }, BinaryHeap::new());
            scan.sorter = Some(Box::new(Sorter { order, limit, pairs, memory_bytes: 0, drops_values: false }));
        }
        scan
    }

    fn of(range: KeyRange, options: RangeOptions, bytes_max: usize) -> Self {
        let (sorter, blanks_values, accepted, found, bytes, count, more) = Default::default();
        Self { options, rest: Some(range), sorter, blanks_values, accepted, found, bytes, bytes_max, count, more }
    }

    /// For a scan in key order: returns what begins a scan that finds its pairs from `one` key to the `other` again.
    pub fn repetition(&self, one: &Bytes, other: &Bytes) -> impl Fn() -> Self + Send + Sync + use<> {
        let end = if one == other { RangeEnd::Point } else { RangeEnd::Before(successor(one.max(other))) };
        let range = KeyRange { start: one.min(other).clone(), end };
        let options = RangeOptions { limit: 0, count_only: false, ..self.options };
        move || Self::of(range.clone(), options, usize::MAX)
    }

    pub fn is_in_key_order(&self) -> bool {
        self.sorter.is_none()
    }

    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// Whether further steps may find pairs.
    pub fn has_pairs_left(&self) -> bool {
        !self.is_done() && !self.options.count_only
    }

    /// The memory of the pairs that are being sorted.
    pub fn sorted_bytes(&self) -> usize {
        self.sorter.as_ref().map_or(0, |sorter| sorter.memory_bytes)
    }

    /// From now on, sorts pairs without their values if the order allows it. These are then [`Unread::is_by_key`].
    pub fn sort_without_values(&mut self) {
        self.sorter.iter_mut().for_each(|sorter| sorter.drops_values = sorter.order.target != SortTarget::Value);
    }

    /// Reads up to `pairs_max` pairs of about `bytes_max`, or counts the rest of the range.
    pub fn step(&mut self, view: &mut impl View, pairs_max: usize, bytes_max: usize) -> Result<(), Error> {
        let has_filters = self.has_filters();
        let Some(range) = &mut self.rest else { return Ok(()) };
        if self.options.count_only {
            self.count += view.count(range)?;
            self.finish();
            return Ok(());
        }
        let limit = if self.options.limit == 0 { usize::MAX } else { self.options.limit };
        // Filters are applied here and not by the keyspace, so that a step ends even if nothing passes them.
        let options = RangeOptions {
            limit: if has_filters { pairs_max } else { pairs_max.min(limit - self.accepted) },
            keys_only: self.options.keys_only,
            descending: self.options.descending,
            defers_values: self.options.defers_values,
            bytes_max: bytes_max.max(1),
            without_count: true,
            ..RangeOptions::default()
        };
        let read = view.range(range, &options)?;
        match read.kvs.last().filter(|_| read.more) {
            Some(last) if options.descending => range.end = RangeEnd::Before(last.key.clone()),
            Some(last) => range.start = successor(&last.key),
            None => {}
        }
        self.count += read.kvs.len() as i64;
        self.found.kvs.reserve(if self.sorter.is_none() { read.kvs.len() } else { 0 });
        for (kv, unread) in (Pairs { kvs: read.kvs, unread: read.unread }).joined() {
            if has_filters && !self.options.admits(kv.create_revision, kv.mod_revision) {
                continue;
            }
            self.more = self.accepted == limit;
            if self.more {
                break;
            }
            self.accept(kv, unread)?;
        }
        self.more |= read.more && !has_filters && self.accepted == limit;
        self.options.count_only = self.more;
        if !read.more {
            self.finish();
        }
        Ok(())
    }

    #[inline]
    fn accept(&mut self, kv: KeyValue, unread: Option<Unread>) -> Result<(), Error> {
        self.accepted += 1;
        // All members must agree on this size.
        let bytes = encoded_len(&kv, unread);
        self.bytes += bytes;
        match &mut self.sorter {
            Some(sorter) => self.bytes -= sorter.add(Placed { kv, unread, bytes, order: sorter.order }),
            None => self.found.push(kv, unread),
        }
        if self.bytes > self.bytes_max { Err(Error::ResponseTooLarge(self.bytes, self.bytes_max)) } else { Ok(()) }
    }

    fn finish(&mut self) {
        self.rest = None;
        let Some(sorter) = &mut self.sorter else { return };
        let mut pairs = std::mem::take(&mut sorter.pairs).into_vec();
        pairs.sort_unstable();
        self.more = pairs.len() > sorter.limit;
        self.found.kvs.reserve_exact(pairs.len());
        for Placed { kv, unread, .. } in pairs.into_iter().take(sorter.limit) {
            self.found.push(if self.blanks_values { KeyValue { value: Bytes::new(), ..kv } } else { kv }, unread);
        }
    }

    fn has_filters(&self) -> bool {
        (self.options.min_mod | self.options.max_mod | self.options.min_create | self.options.max_create) != 0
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
/// or counted. So whether the response fits depends only on the data, and apply does the same on every member.
struct Sorter {
    order: Order,
    limit: usize,
    /// The pair that comes last in `order` is on top.
    pairs: BinaryHeap<Placed>,
    memory_bytes: usize,
    drops_values: bool,
}

impl Sorter {
    /// Returns the encoded size of the pair that has lost its place, which may be the new one.
    fn add(&mut self, mut pair: Placed) -> usize {
        let memory = |pair: &Placed| pair.kv.key.len() + pair.kv.value.len() + limits::PAIR_OVERHEAD_BYTES;
        let mut removed_bytes = 0;
        if self.pairs.len() > self.limit {
            let Some(last) = self.pairs.peek_mut().filter(|last| pair < **last) else { return pair.bytes };
            self.memory_bytes -= memory(&last);
            removed_bytes = PeekMut::pop(last).bytes;
        }
        if self.drops_values && pair.unread.is_none() {
            pair.unread = Unread::instead_of(&mut pair.kv.value, pair.kv.mod_revision);
        }
        self.memory_bytes += memory(&pair);
        self.pairs.push(pair);
        removed_bytes
    }
}

/// A pair that is compared by an order, and its encoded size.
struct Placed {
    kv: KeyValue,
    unread: Option<Unread>,
    bytes: usize,
    order: Order,
}

impl Ord for Placed {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order.compare(&self.kv, &other.kv)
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
