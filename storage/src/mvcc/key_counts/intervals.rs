//! The data structure of the key count index: a sorted list of adjacent intervals that cover all possible keys. Each
//! interval stores how many keys exist in it. With this list, a count of a large range reads only the two ends of the
//! range.
//!
//! This file only does the arithmetic and the encoding. The parent module reads the keys, reports created and deleted
//! keys, and tracks the revision at which the counts are valid. A new list has counted no keys; the parent module
//! counts them step by step, in key order.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::codec::{put_varint, take_varint};
use crate::mvcc::range::{KeyRange, RangeEnd};

/// First byte of the stored form.
const FORMAT: u8 = 1;

/// The keys from `start` up to, but not including, the start of the next interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interval {
    pub start: Bytes,
    /// The number of keys in the interval.
    pub count: i64,
    /// Number of keys in all intervals before it.
    before: i64,
}

impl Interval {
    pub fn new(start: Bytes, count: i64) -> Self {
        Self { start, count, before: 0 }
    }
}

/// The list of all intervals, in key order.
///
/// Invariants: the first interval starts with the empty key; `total` is the sum of all counts; the `before` of an
/// interval is the sum of the counts of all earlier intervals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Intervals {
    list: Vec<Interval>,
    total: i64,
    /// The keys from here on, which are those of the last interval, are not counted yet.
    uncounted: Option<Bytes>,
}

/// The result of [`Intervals::inside`]: a range, divided into the part that whole intervals cover and the rest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Inside {
    /// Number of keys in the intervals that lie within the range.
    pub count: i64,
    /// The part of the range that these intervals cover.
    pub covered: KeyRange,
    /// The parts before and after `covered`, at most two. The caller has to count their keys by reading them.
    pub gaps: Vec<KeyRange>,
}

impl Intervals {
    /// Creates the list for a keyspace in which no key has been counted yet.
    pub fn unknown() -> Self {
        Self { list: vec![Interval::new(Bytes::new(), 0)], total: 0, uncounted: Some(Bytes::new()) }
    }

    /// Creates the table from intervals in order. The first one starts with the empty key.
    fn of(list: Vec<Interval>) -> Self {
        let mut made = Self { list, total: 0, uncounted: None };
        made.sum_up();
        made
    }

    /// Whether all keys are counted.
    pub fn is_complete(&self) -> bool {
        self.uncounted.is_none()
    }

    /// Number of intervals.
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Returns the number of keys in all intervals.
    pub fn total(&self) -> i64 {
        self.total
    }

    /// Applies a series of changes to the counts. Calls the closure `change` once and passes it a callback. The closure
    /// calls the callback for each key, with 1 if the key was created or -1 if it was deleted. Returns the result of
    /// `change`.
    pub fn update<T>(&mut self, change: impl FnOnce(&mut dyn FnMut(&[u8], i64)) -> T) -> T {
        let changed = change(&mut |key, change| {
            if self.uncounted.as_ref().is_none_or(|uncounted| key < uncounted) {
                let place = self.place_of(key);
                self.list[place].count += change;
            }
        });
        self.sum_up();
        changed
    }

    /// Adds up the intervals that lie wholly within `range`. `None` if there is no such interval, or if not all keys
    /// are counted yet.
    pub fn inside(&self, range: &KeyRange) -> Option<Inside> {
        let first = self.list.partition_point(|interval| interval.start < range.start);
        let last = match &range.end {
            RangeEnd::Open => self.list.len(),
            RangeEnd::Before(end) => self.place_of(end),
            RangeEnd::Point => return None,
        };
        if first >= last || !self.is_complete() {
            return None;
        }
        let start = self.list[first].start.clone();
        let mut gaps = vec![KeyRange { start: range.start.clone(), end: RangeEnd::Before(start.clone()) }];
        let end = self.start_of(last);
        if let RangeEnd::Before(end) = &end {
            gaps.push(KeyRange { start: end.clone(), end: range.end.clone() });
        }
        gaps.retain(|gap| !gap.is_empty());
        Some(Inside { count: self.before(last) - self.before(first), covered: KeyRange { start, end }, gaps })
    }

    /// Returns the number of keys in the intervals that overlap `range`. This number is an upper bound for the keys in
    /// `range`.
    pub fn around(&self, range: &KeyRange) -> i64 {
        if range.is_empty() {
            return 0;
        }
        let last = match &range.end {
            RangeEnd::Open => self.list.len(),
            RangeEnd::Before(end) => self.place_of(end) + 1,
            RangeEnd::Point => self.place_of(&range.start) + 1,
        };
        self.before(last) - self.before(self.place_of(&range.start))
    }

    /// Returns the range that the caller should read next. The caller divides the keys of that range into new intervals
    /// and passes these to [`Intervals::split`]. If some keys are not counted yet, returns their range without a count.
    /// Otherwise returns the interval with the most keys and its count, if that count exceeds `count_max`. Returns
    /// `None` if nothing has to be read.
    pub fn next_to_read(&self, count_max: i64) -> Option<(KeyRange, Option<i64>)> {
        if let Some(start) = &self.uncounted {
            return Some((KeyRange { start: start.clone(), end: RangeEnd::Open }, None));
        }
        let (place, largest) = self.list.iter().enumerate().max_by_key(|(_, interval)| interval.count)?;
        let range = KeyRange { start: largest.start.clone(), end: self.start_of(place + 1) };
        (largest.count > count_max).then_some((range, Some(largest.count)))
    }

    /// Replaces an interval by `parts`, the first of which must have the same start as that interval. If the caller has
    /// stopped reading early, `next` is the first key that it has not read; the keys from there on form one more part.
    pub fn split(&mut self, mut parts: Vec<Interval>, next: Option<Bytes>) {
        let place = self.place_of(&parts[0].start);
        assert_eq!(self.list[place].start, parts[0].start, "an interval is split at its own keys");
        let counted: i64 = parts.iter().map(|part| part.count).sum();
        let mut rest = self.list[place].count - counted;
        if self.uncounted.is_some() {
            (self.uncounted, rest) = (next.clone(), 0);
        }
        parts.extend(next.map(|next| Interval::new(next, rest)));
        self.list.splice(place..=place, parts);
        self.sum_up();
    }

    /// Joins neighbouring intervals that together have at most `count_max` keys.
    pub fn join(&mut self, count_max: i64) {
        self.list.dedup_by(|next, before| {
            let is_small = before.count + next.count <= count_max;
            before.count += if is_small { next.count } else { 0 };
            is_small
        });
        self.list.shrink_to_fit();
        self.sum_up();
    }

    /// Encodes the intervals together with the `revision` at which their counts are valid. The format is in
    /// `docs/formats/keyspace.md`.
    pub fn encode(&self, revision: i64) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.extend_from_slice(&revision.to_le_bytes());
        put_varint(&mut out, self.len() as u64);
        let mut before: &[u8] = &[];
        for Interval { start, count, .. } in &self.list {
            let shared = before.iter().zip(&start[..]).take_while(|(a, b)| a == b).count();
            put_varint(&mut out, shared as u64);
            put_varint(&mut out, (start.len() - shared) as u64);
            out.extend_from_slice(&start[shared..]);
            put_varint(&mut out, *count as u64);
            before = start;
        }
        let sum = xxh3_64(&out);
        out.extend_from_slice(&sum.to_le_bytes());
        out
    }

    /// Decodes the revision and the intervals; `None` if the bytes are not valid.
    pub fn decode(bytes: &[u8]) -> Option<(i64, Self)> {
        let (bytes, sum) = bytes.split_last_chunk()?;
        let (format, rest) = bytes.split_first()?;
        let (revision, mut rest) = rest.split_first_chunk()?;
        if *format != FORMAT || xxh3_64(bytes) != u64::from_le_bytes(*sum) {
            return None;
        }
        let mut list: Vec<Interval> = Vec::new();
        for _ in 0..take_varint(&mut rest)? {
            let [shared, length] = [take_varint(&mut rest)? as usize, take_varint(&mut rest)? as usize];
            let (own, tail) = rest.split_at_checked(length)?;
            let before = list.last().map_or(&[][..], |interval| &interval.start);
            let start = Bytes::from([before.get(..shared)?, own].concat());
            rest = tail;
            if list.last().map_or(!start.is_empty(), |before| before.start >= start) {
                return None;
            }
            list.push(Interval::new(start, i64::try_from(take_varint(&mut rest)?).ok()?));
        }
        let is_complete = rest.is_empty() && !list.is_empty();
        is_complete.then(|| (i64::from_le_bytes(*revision), Self::of(list)))
    }

    fn sum_up(&mut self) {
        self.total = 0;
        for interval in &mut self.list {
            interval.before = self.total;
            self.total += interval.count;
        }
    }

    /// The interval with `key`. There always is one, because the first starts with the empty key.
    fn place_of(&self, key: &[u8]) -> usize {
        self.list.partition_point(|interval| interval.start <= key) - 1
    }

    /// Number of keys before an interval; the number of all keys after the last interval.
    fn before(&self, place: usize) -> i64 {
        self.list.get(place).map_or(self.total, |interval| interval.before)
    }

    /// The start of an interval as the end of a range; open after the last interval.
    fn start_of(&self, place: usize) -> RangeEnd {
        self.list.get(place).map_or(RangeEnd::Open, |interval| RangeEnd::Before(interval.start.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use daymark_test_support::{cases, size};
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0u8), Just(b'a'), Just(b'b'), Just(0xff)], 0..5)
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        (key(), prop::option::of(key())).prop_map(|(start, end)| {
            let end = end.map_or(RangeEnd::Open, |end| RangeEnd::Before(end.into()));
            KeyRange { start: start.into(), end }
        })
    }

    /// Splits in halves until no interval has more than `count_max` keys.
    fn split_all(intervals: &mut Intervals, keys: &BTreeSet<Vec<u8>>, count_max: i64) {
        while let Some((range, count)) = intervals.next_to_read(count_max) {
            let inside: Vec<_> = keys.iter().filter(|key| range.contains(key)).collect();
            assert!(count.is_none_or(|count| count == inside.len() as i64), "{range:?}");
            let half = inside.len() / 2;
            let next = inside.get(half.max(1)).map(|next| Bytes::copy_from_slice(next));
            let first = if next.is_some() { half.max(1) } else { inside.len() };
            intervals.split(vec![Interval::new(range.start, first as i64)], next);
        }
    }

    proptest! {
        #![proptest_config(cases!(size(64, 256)))]

        #[test]
        fn counts_match_the_keys(
            changes in prop::collection::vec((key(), any::<bool>()), 0..300),
            ranges in prop::collection::vec(range(), 20),
            count_max in 1..5i64,
        ) {
            let (mut intervals, mut keys) = (Intervals::unknown(), BTreeSet::new());
            for (number, (key, comes)) in changes.into_iter().enumerate() {
                let is_changed = if comes { keys.insert(key.clone()) } else { keys.remove(&key) };
                if is_changed {
                    intervals.update(|add| add(&key, if comes { 1 } else { -1 }));
                }
                match number % 10 {
                    3 => split_all(&mut intervals, &keys, count_max),
                    7 => intervals.join(2),
                    _ => {}
                }
            }
            split_all(&mut intervals, &keys, count_max);
            prop_assert_eq!(intervals.total(), keys.len() as i64);
            prop_assert_eq!(Intervals::decode(&intervals.encode(7)), Some((7, intervals.clone())));
            let count = |range: &KeyRange| keys.iter().filter(|key| range.contains(key)).count() as i64;
            for range in ranges {
                let around = intervals.around(&range);
                prop_assert!(around >= count(&range) && around <= intervals.total(), "{:?}", range);
                let Some(inside) = intervals.inside(&range) else { continue };
                prop_assert_eq!(inside.count, count(&inside.covered));
                prop_assert_eq!(inside.count + inside.gaps.iter().map(count).sum::<i64>(), count(&range), "{:?}", range);
            }
        }

        #[test]
        fn any_bytes_decode_without_panic(mut bytes: Vec<u8>, seal: bool) {
            if seal {
                bytes.insert(0, FORMAT);
                let sum = xxh3_64(&bytes);
                bytes.extend_from_slice(&sum.to_le_bytes());
            }
            let _ = Intervals::decode(&bytes);
        }
    }

    #[test]
    fn many_intervals_are_stored_in_few_bytes() {
        let start = |number: i64| if number == 0 { Bytes::new() } else { format!("/registry/{number:08}").into() };
        let intervals = Intervals::of((0..10_000).map(|number| Interval::new(start(number), number % 7)).collect());
        let bytes = intervals.encode(1 << 40);
        assert!(bytes.len() < 10_000 * 12, "{} bytes", bytes.len());
        assert_eq!(Intervals::decode(&bytes), Some((1 << 40, intervals)));
        assert_eq!(Intervals::decode(&bytes[..bytes.len() - 1]), None);
    }

    /// The bytes of the first format, so that a change by accident is noticed.
    #[test]
    fn frozen_bytes() {
        let interval = |start: &'static str, count| Interval::new(start.into(), count);
        let bytes = Intervals::of(vec![interval("", 3), interval("ab", 300), interval("ac", 0)]).encode(5);
        let body = [1, 5, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 3, 0, 2, b'a', b'b', 0xac, 2, 1, 1, b'c', 0];
        assert_eq!(bytes[..bytes.len() - 8], body);
        assert_eq!(bytes[bytes.len() - 8..], xxh3_64(&body).to_le_bytes());
    }
}
