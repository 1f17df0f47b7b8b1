//! Reads the past events of a small key range, with [`Keyspace::history_by_key`]. The module `history` finds events by
//! scanning the changes of all keys in revision order. Such a scan is wasteful if the range has few keys and few
//! changes.
//!
//! This module starts at the newest record of each key in the range instead. Each change has an undo record, which
//! holds the key's previous state and the revision of that state. So the changes of a key form a chain that can be
//! followed backwards.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::Ordering;

use super::event::Event;
use super::history::Reader;
use super::layout;
use super::range::KeyRange;
use super::rewind::Source;
use super::{Keyspace, ReadError, ReadResult};
use crate::backend::Direction;

/// The bytes of a record that count as one more key for [`KeyHistoryBounds::unchanged_keys_max`].
const BYTES_PER_UNCHANGED_KEY: usize = 8 << 10;

/// Limits on the work of [`Keyspace::history_by_key`], which gives up when it would exceed one of them. A scan in
/// revision order may be cheaper then.
#[derive(Copy, Clone, Debug)]
pub struct KeyHistoryBounds {
    /// The maximum number of unchanged keys in the range. A key is unchanged if its last change
    /// is before the first requested revision. A key with a large value counts as several, because the value is read
    /// with the key.
    pub unchanged_keys_max: usize,
    /// The maximum number of changes to look up.
    pub changes_max: usize,
    /// The maximum memory of the returned events, in bytes.
    pub bytes_max: usize,
}

impl Keyspace {
    /// Returns all events of `range` in `revisions`, in order. `with_prev` fills in [`Event::prev`]. `revisions` must
    /// not extend beyond the current revision.
    ///
    /// Reads each key of the range and each of its changes since the first requested revision. Returns `None` if that
    /// work exceeds `bounds`; the caller can then use [`Keyspace::history`].
    ///
    /// Also returns `None` if `revisions` starts at the compact revision, because keys that were deleted in that
    /// revision may have no record left.
    pub fn history_by_key(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<i64>,
        with_prev: bool,
        mut bounds: KeyHistoryBounds,
    ) -> ReadResult<Option<Vec<Event>>> {
        let shared = self.shared();
        let (from, (current, compact)) = (*revisions.start(), shared.revisions());
        if from < compact {
            return Err(ReadError::Compacted);
        }
        assert!(*revisions.end() <= current, "only published revisions have a history");
        if from == compact {
            return Ok(None);
        }
        let reader = Reader { source: &Source::new(&shared, None), compact, with_prev };
        let mut events = Vec::new();
        let read = reader.source.newest_in(range, Direction::Forward, from - 1, &mut |key, record| {
            reader.read_changes(key, record, &revisions, &mut bounds, &mut events).map(ControlFlow::Continue)
        });
        self.history_records_read.fetch_add(reader.source.records_read(), Ordering::Relaxed);
        shared.check_floor(from - 1)?;
        if let Err(ReadError::TooLong) = read {
            return Ok(None);
        }
        read?;
        events.sort_unstable_by_key(|event| (event.kv.mod_revision, event.sub));
        Ok(Some(events))
    }
}

impl Reader<'_> {
    /// Adds the events of one key, from its newest `record` back.
    fn read_changes(
        &self,
        key: &[u8],
        record: &[u8],
        revisions: &RangeInclusive<i64>,
        bounds: &mut KeyHistoryBounds,
        events: &mut Vec<Event>,
    ) -> ReadResult<()> {
        let from = *revisions.start();
        let newest = self.source.shared.decode_record(key, record)?;
        let mut change = newest.modified().filter(|at| at.main >= from);
        if change.is_none() {
            return spend(&mut bounds.unchanged_keys_max, 1 + record.len() / BYTES_PER_UNCHANGED_KEY);
        }
        let (mut written, mut scratch) = (record.to_vec(), Vec::new());
        while let Some(at) = change {
            spend(&mut bounds.changes_max, 1)?;
            let undo = self.source.undo(at, from - 1, &mut scratch)?;
            if undo.key != key || undo.previous.modified().is_some_and(|earlier| earlier >= at) {
                return Err(self.source.broken(format!("undo record {at} does not lead back from its key")));
            }
            if revisions.contains(&at.main) {
                let event = self.event_with_record(at, &undo, &self.source.shared.decode_record(key, &written)?)?;
                spend(&mut bounds.bytes_max, event.byte_len() + size_of::<Event>())?;
                events.push(event);
            }
            change = undo.previous.modified().filter(|at| at.main >= from);
            written.clear();
            layout::encode_record(&undo.previous, &mut written);
        }
        Ok(())
    }
}

fn spend(left: &mut usize, amount: usize) -> ReadResult<()> {
    *left = left.checked_sub(amount).ok_or(ReadError::TooLong)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::backend::MemBackend;
    use crate::log_id::LogId;
    use crate::mvcc::Writer;

    const UNBOUNDED: KeyHistoryBounds =
        KeyHistoryBounds { unchanged_keys_max: usize::MAX, changes_max: usize::MAX, bytes_max: usize::MAX };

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
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(100) })]

        #[test]
        fn the_events_equal_those_of_a_scan(
            txns in prop::collection::vec(prop::collection::vec((0..6_u8, any::<bool>()), 1..4), 1..25),
            compact in 1..12_i64,
            with_prev: bool,
        ) {
            let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
            write(&mut writer, &txns);
            let current = keyspace.current_revision();
            let compact = compact.min(current);
            writer.compact(compact).unwrap();
            publish(&mut writer);
            keyspace.reclaim().unwrap();
            for range in [KeyRange::all(), KeyRange::prefix(b"b"), KeyRange::point(&b"a\x01"[..])] {
                let by_key = |from, to| keyspace.history_by_key(&range, from..=to, with_prev, UNBOUNDED);
                prop_assert!(matches!(by_key(compact - 1, current), Err(ReadError::Compacted)));
                prop_assert_eq!(by_key(compact, current).unwrap(), None);
                for from in compact + 1..=current {
                    for to in [from, (from + current) / 2, current] {
                        let scan = keyspace.history(from, to, Some(&range), with_prev, 1 << 20).unwrap();
                        let events = scan.events_by_revision.into_iter().flat_map(|(_, events)| events).collect();
                        prop_assert_eq!(by_key(from, to).unwrap(), Some(events));
                    }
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
            keyspace.history_by_key(&KeyRange::all(), 3..=3, false, bounds).unwrap().is_some()
        };
        assert_eq!([is_read(10), is_read(11)], [false, true]);
    }

    #[test]
    fn each_bound_ends_the_read() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        write(&mut writer, &[vec![(0, true), (1, true)], vec![(2, true)], vec![(2, true)]]);
        let events = |bounds| keyspace.history_by_key(&KeyRange::all(), 3..=4, false, bounds).unwrap();
        let enough = KeyHistoryBounds { unchanged_keys_max: 2, changes_max: 2, ..UNBOUNDED };
        assert_eq!(events(enough).map(|events| events.len()), Some(2));
        assert_eq!(events(KeyHistoryBounds { unchanged_keys_max: 1, ..enough }), None);
        assert_eq!(events(KeyHistoryBounds { changes_max: 1, ..enough }), None);
        assert_eq!(events(KeyHistoryBounds { bytes_max: size_of::<Event>(), ..enough }), None);
    }
}
