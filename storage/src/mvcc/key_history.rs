//! Reads the past events of small key ranges, with [`Keyspace::history_by_key`]. The module `history` finds events by
//! scanning the changes of all keys in revision order. Such a scan is wasteful if the ranges have few keys and few
//! changes.
//!
//! This module starts at the newest record of each key instead. Each change has an undo record, which holds the key's
//! previous state and the revision of that state. So the changes of a key form a *chain* that can be followed
//! backwards.
//!
//! All chains take one step in each round, in the order of their revisions. Undo records are stored in that order, so
//! neighbouring lookups share a block, or at least the part of the index that leads to it.

use std::mem;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::Ordering;

use super::event::Event;
use super::history::Reader;
use super::layout::{self, Record};
use super::range::KeyRange;
use super::revision::Revision;
use super::rewind::Source;
use super::{Keyspace, ReadError, ReadResult, warm};
use crate::backend::Direction;

/// The bytes of a record that count as one more key for [`KeyHistoryBounds::unchanged_keys_max`].
const BYTES_PER_UNCHANGED_KEY: usize = 8 << 10;

/// The undo records that are read at once. RocksDB divides a larger request into batches of this size.
const BATCH_RECORDS: usize = 32;

/// A round of more chains does not fill the block cache. Its blocks would push out current values, and copying a block
/// into the cache costs as much as reading it.
const CACHED_CHAINS_MAX: usize = 1024;

/// Limits on the work of [`Keyspace::history_by_key`], which gives up on a range that would exceed one of them. A scan
/// in revision order may be cheaper then.
#[derive(Copy, Clone, Debug)]
pub struct KeyHistoryBounds {
    /// The maximum number of unchanged keys in one range. A key is unchanged if its last change
    /// is before the first requested revision. A key with a large value counts as several, because the value is read
    /// with the key.
    pub unchanged_keys_max: usize,
    /// The maximum number of changes to look up for one range.
    pub changes_max: usize,
    /// No further range is begun once the events of the earlier ones are expected to take this much memory.
    pub bytes_wanted: usize,
    /// The maximum memory for all ranges together, in bytes.
    pub bytes_max: usize,
}

impl Keyspace {
    /// Returns all events in `revisions` for each of the first few `ranges`, in order. The flag beside a range fills in
    /// [`Event::prev`]. `revisions` must not extend beyond the current revision.
    ///
    /// Reads each key of a range and each of its changes since the first requested revision. The result ends before the
    /// first range that exceeds `bounds`. If it is empty, the caller can use [`Keyspace::history`].
    ///
    /// It is also empty if `revisions` starts at the compact revision, because keys that were deleted in that revision
    /// may have no record left.
    pub fn history_by_key(
        &self,
        ranges: impl IntoIterator<Item = (KeyRange, bool)>,
        revisions: RangeInclusive<i64>,
        bounds: KeyHistoryBounds,
    ) -> ReadResult<Vec<Vec<Event>>> {
        let shared = self.shared();
        let (from, (current, compact)) = (*revisions.start(), shared.revisions());
        if from < compact {
            return Err(ReadError::Compacted);
        }
        assert!(*revisions.end() <= current, "only published revisions have a history");
        if from == compact {
            return Ok(Vec::new());
        }
        let source = &Source::new(&shared, None);
        let mut walk = Walk { source, compact, revisions, bounds, ranges: Vec::new(), chains: Vec::new(), bytes: 0 };
        let read = walk.begin(&mut ranges.into_iter()).and_then(|()| walk.follow_chains());
        self.history_records_read.fetch_add(source.records_read(), Ordering::Relaxed);
        shared.check_floor(from - 1)?;
        read?;
        let mut events: Vec<_> = walk.ranges.into_iter().map(|range| range.events).collect();
        events.iter_mut().for_each(|events| events.sort_unstable_by_key(|event| (event.kv.mod_revision, event.sub)));
        Ok(events)
    }
}

/// One read by key.
///
/// Invariant: `bytes` is the sum of the `bytes` of `ranges`, and at most `bounds.bytes_max` between two steps.
struct Walk<'a> {
    source: &'a Source<'a>,
    compact: i64,
    revisions: RangeInclusive<i64>,
    bounds: KeyHistoryBounds,
    /// The ranges that are begun, and not given up.
    ranges: Vec<RangeEvents>,
    /// The chains of the next round.
    chains: Vec<Chain>,
    bytes: usize,
}

/// What has been found for one range.
#[derive(Default)]
struct RangeEvents {
    with_prev: bool,
    events: Vec<Event>,
    /// The changes that have been looked up, or that a chain points to.
    changes: usize,
    /// The memory of the events and of the range's chains.
    bytes: usize,
}

/// The next change of a key to look up.
struct Chain {
    at: Revision,
    /// An index of [`Walk::ranges`], or beyond them if the range was given up.
    range: usize,
    key: Box<[u8]>,
    /// The record that the change has written.
    written: Vec<u8>,
}

impl Chain {
    fn byte_len(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.written.len()
    }
}

impl Walk<'_> {
    /// Starts a chain at each changed key of the first ranges.
    fn begin(&mut self, ranges: &mut dyn Iterator<Item = (KeyRange, bool)>) -> ReadResult<()> {
        let (source, from, mut bytes_expected) = (self.source, *self.revisions.start(), 0_usize);
        for (index, (range, with_prev)) in ranges.enumerate() {
            self.ranges.push(RangeEvents { with_prev, ..RangeEvents::default() });
            let mut unchanged_keys = 0;
            source.newest_in(&range, Direction::Forward, from - 1, &mut |key, record| {
                let newest = source.shared.decode_record(key, record)?;
                if let Some(at) = newest.modified().filter(|at| at.main >= from) {
                    let bytes = expected_bytes(key, &newest, from).saturating_mul(1 + usize::from(with_prev));
                    bytes_expected = bytes_expected.saturating_add(bytes);
                    self.add_chain(Chain { at, range: index, key: key.into(), written: record.to_vec() });
                } else {
                    unchanged_keys += 1 + record.len() / BYTES_PER_UNCHANGED_KEY;
                    if unchanged_keys > self.bounds.unchanged_keys_max {
                        self.give_up_from(index);
                    }
                }
                Ok(if index < self.ranges.len() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
            if index >= self.ranges.len() || bytes_expected >= self.bounds.bytes_wanted {
                break;
            }
        }
        Ok(())
    }

    /// Takes rounds until each chain has left the requested revisions.
    fn follow_chains(&mut self) -> ReadResult<()> {
        let mut records = vec![Vec::new(); BATCH_RECORDS];
        while !self.chains.is_empty() {
            self.chains.sort_unstable_by_key(|chain| chain.at);
            let fills_cache = self.chains.len() <= CACHED_CHAINS_MAX;
            let mut round = mem::take(&mut self.chains).into_iter();
            while round.len() > 0 {
                let is_wanted = |chain: &Chain| chain.range < self.ranges.len();
                let batch: Vec<Chain> = round.by_ref().filter(is_wanted).take(BATCH_RECORDS).collect();
                let changes: Vec<Revision> = batch.iter().map(|chain| chain.at).collect();
                self.source.read_undos(&changes, self.revisions.start() - 1, fills_cache, &mut records)?;
                self.warm_values(&batch, &records);
                batch.into_iter().zip(&records).try_for_each(|(chain, record)| self.step(chain, record))?;
            }
        }
        Ok(())
    }

    /// Lets the values of the events of `chains`, whose undo records are `records`, come from the disk side by side.
    fn warm_values(&self, chains: &[Chain], records: &[Vec<u8>]) {
        let backend = &*self.source.shared.backend;
        if backend.are_reads_slow() {
            let events = chains.iter().zip(records).filter(|(chain, _)| self.revisions.contains(&chain.at.main));
            let records = events.flat_map(|(chain, undo)| {
                let undo = layout::decode_undo(chain.at, undo).filter(|_| self.ranges[chain.range].with_prev);
                [layout::decode_record(&chain.written), undo.map(|undo| undo.previous)]
            });
            warm::values(backend, records);
        }
    }

    /// Adds the event of the change that `chain` points to, whose undo record is `record`.
    fn step(&mut self, mut chain: Chain, record: &[u8]) -> ReadResult<()> {
        let (source, at) = (self.source, chain.at);
        let Some(range) = self.ranges.get_mut(chain.range) else { return Ok(()) };
        let undo = source.shared.decode_undo(at, record)?;
        if undo.key != &*chain.key || undo.previous.modified().is_some_and(|earlier| earlier >= at) {
            return Err(source.broken(format!("undo record {at} does not lead back from its key")));
        }
        range.bytes -= chain.byte_len();
        self.bytes -= chain.byte_len();
        if self.revisions.contains(&at.main) {
            let reader = Reader { source, compact: self.compact, with_prev: range.with_prev };
            let event = reader.event_with_record(at, &undo, &source.shared.decode_record(undo.key, &chain.written)?)?;
            let bytes = event.byte_len() + size_of::<Event>();
            range.events.push(event);
            self.charge(chain.range, bytes);
        }
        if let Some(earlier) = undo.previous.modified().filter(|earlier| earlier.main >= *self.revisions.start()) {
            chain.at = earlier;
            chain.written.clear();
            layout::encode_record(&undo.previous, &mut chain.written);
            self.add_chain(chain);
        }
        Ok(())
    }

    fn add_chain(&mut self, chain: Chain) {
        let Some(range) = self.ranges.get_mut(chain.range) else { return };
        range.changes += 1;
        if range.changes > self.bounds.changes_max {
            return self.give_up_from(chain.range);
        }
        self.charge(chain.range, chain.byte_len());
        self.chains.push(chain);
    }

    /// Counts memory of a range. The last ranges give way if there is too little.
    fn charge(&mut self, range: usize, bytes: usize) {
        self.ranges[range].bytes += bytes;
        self.bytes += bytes;
        while self.bytes > self.bounds.bytes_max {
            self.give_up_from(self.ranges.len() - 1);
        }
    }

    fn give_up_from(&mut self, range: usize) {
        self.bytes -= self.ranges.drain(range..).map(|range| range.bytes).sum::<usize>();
    }
}

/// Estimates the memory of a key's events from the revision `from` on. `newest` is one of them. The estimate assumes that
/// the key has changed at an even pace since it was created.
fn expected_bytes(key: &[u8], newest: &Record<'_>, from: i64) -> usize {
    let bytes = size_of::<Event>() + key.len();
    let Record::Live(meta, value) = newest else { return bytes };
    let lifetime = (meta.modified.main - meta.create_revision).max(1) as f64;
    let share = ((meta.modified.main - from) as f64 / lifetime).min(1.0);
    ((1.0 + (meta.version - 1) as f64 * share) * (bytes + value.byte_len()) as f64) as usize
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::backend::MemBackend;
    use crate::log_id::LogId;
    use crate::mvcc::Writer;

    const UNBOUNDED: KeyHistoryBounds = KeyHistoryBounds {
        unchanged_keys_max: usize::MAX,
        changes_max: usize::MAX,
        bytes_wanted: usize::MAX,
        bytes_max: usize::MAX,
    };

    /// Each transaction is a list of keys to put or to delete.
    fn write(writer: &mut Writer, txns: &[Vec<(u8, bool)>]) {
        for (number, changes) in txns.iter().enumerate() {
            let mut txn = writer.begin();
            for (sub, (key, is_put)) in changes.iter().enumerate() {
                let key = Bytes::from(vec![b'a' + key / 2, key % 2]);
                match is_put {
                    true => drop(txn.put(key, format!("{number}.{sub}").into(), 0).unwrap()),
                    false => drop(txn.delete(&key).unwrap()),
                }
            }
            txn.finish();
        }
        publish(writer);
    }

    fn publish(writer: &mut Writer) {
        writer.commit(LogId { term: 1, index: 1 }).unwrap();
        writer.publish();
    }

    proptest! {
        #![proptest_config(cases!(100))]

        #[test]
        fn the_events_equal_those_of_a_scan(
            txns in prop::collection::vec(prop::collection::vec((0..6_u8, any::<bool>()), 1..4), 1..25),
            compact in 1..12_i64,
            with_prev: [bool; 3],
            bytes_max in 0..8000_usize,
            changes_max in 0..40_usize,
        ) {
            let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
            write(&mut writer, &txns);
            let current = keyspace.current_revision();
            let compact = compact.min(current);
            writer.compact(compact).unwrap();
            publish(&mut writer);
            keyspace.reclaim().unwrap();
            let ranges = [KeyRange::prefix(b"b"), KeyRange::all(), KeyRange::point(&b"a\x01"[..])];
            let ranges: Vec<_> = ranges.into_iter().zip(with_prev).collect();
            let by_key = |from, to, bounds| keyspace.history_by_key(ranges.clone(), from..=to, bounds);
            prop_assert!(matches!(by_key(compact - 1, current, UNBOUNDED), Err(ReadError::Compacted)));
            prop_assert!(by_key(compact, current, UNBOUNDED).unwrap().is_empty());
            for from in compact + 1..=current {
                for to in [from, (from + current) / 2, current] {
                    let scan = |(range, with_prev): &(KeyRange, bool)| {
                        let scan = keyspace.history(from, to, Some(range), *with_prev, 1 << 20).unwrap();
                        scan.events_by_revision.into_iter().flat_map(|(_, events)| events).collect()
                    };
                    let scanned: Vec<Vec<Event>> = ranges.iter().map(scan).collect();
                    prop_assert_eq!(&by_key(from, to, UNBOUNDED).unwrap(), &scanned);
                    // A range is whole or left out.
                    let first = by_key(from, to, KeyHistoryBounds { bytes_max, changes_max, ..UNBOUNDED }).unwrap();
                    prop_assert!(scanned.starts_with(&first));
                    let bytes = first.iter().flatten().map(|event| event.byte_len() + size_of::<Event>());
                    prop_assert!(bytes.sum::<usize>() <= bytes_max);
                }
            }
        }
    }

    #[test]
    fn a_large_unchanged_value_counts_as_many_keys() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        let mut txn = writer.begin();
        txn.put("large".into(), vec![0; 10 * BYTES_PER_UNCHANGED_KEY].into(), 0).unwrap();
        txn.finish();
        write(&mut writer, &[vec![(0, true)]]);
        let is_read = |unchanged_keys_max| {
            let bounds = KeyHistoryBounds { unchanged_keys_max, ..UNBOUNDED };
            !keyspace.history_by_key([(KeyRange::all(), false)], 3..=3, bounds).unwrap().is_empty()
        };
        assert_eq!([is_read(10), is_read(11)], [false, true]);
    }

    #[test]
    fn each_bound_ends_the_read() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        write(&mut writer, &[vec![(0, true), (1, true)], vec![(2, true)], vec![(2, true)]]);
        let lengths = |bounds| {
            let ranges = [KeyRange::prefix(b"b"), KeyRange::all(), KeyRange::prefix(b"b")].map(|range| (range, false));
            keyspace.history_by_key(ranges, 3..=4, bounds).unwrap().iter().map(Vec::len).collect::<Vec<_>>()
        };
        let enough = KeyHistoryBounds { unchanged_keys_max: 2, changes_max: 2, ..UNBOUNDED };
        assert_eq!(lengths(enough), [2, 2, 2]);
        assert_eq!(lengths(KeyHistoryBounds { unchanged_keys_max: 1, ..enough }), [2]);
        assert_eq!(lengths(KeyHistoryBounds { changes_max: 1, ..enough }), []);
        assert_eq!(lengths(KeyHistoryBounds { bytes_wanted: 3 * size_of::<Event>(), ..enough }), [2, 2]);
        assert_eq!(lengths(KeyHistoryBounds { bytes_max: 3 * size_of::<Event>(), ..enough }), [2]);
        assert_eq!(lengths(KeyHistoryBounds { bytes_max: size_of::<Event>(), ..enough }), []);
    }

    #[cfg(feature = "rocksdb")]
    #[test]
    fn a_long_round_leaves_the_cache_alone() {
        use crate::backend::{Backend, RocksBackend, RocksOptions};
        let dir = tempfile::tempdir().unwrap();
        let backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
        let (keyspace, mut writer) = Keyspace::open(backend.clone()).unwrap();
        let keys = 2 * CACHED_CHAINS_MAX;
        for number in 0..3 * keys {
            let mut txn = writer.begin();
            txn.put(format!("a{}", number % keys).into(), number.to_string().into(), 0).unwrap();
            txn.put("b".into(), vec![0; 4000].into(), 0).unwrap();
            txn.finish();
        }
        publish(&mut writer);
        backend.flush().unwrap();
        let cached = || backend.size().unwrap().cache_bytes;
        let (before, range, to) = (cached(), KeyRange::prefix(b"a"), keyspace.current_revision());
        let events = keyspace.history_by_key([(range, false)], 2..=to, UNBOUNDED).unwrap();
        assert!(
            events[0].iter().map(|event| event.kv.value.clone()).eq((0..3 * keys).map(|number| number.to_string()))
        );
        assert!(cached().saturating_sub(before) < 6 << 20, "the history has 24 MB");
    }
}
