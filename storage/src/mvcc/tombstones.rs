//! Detects long runs of old tombstones while a read or a delete scans a range.
//!
//! The column family `cur` holds the newest record of each key. For a deleted key, that record is a tombstone. It is
//! Daymark's own marker, and an ordinary value to RocksDB. The tombstone is *old* once the history of the deletion has
//! been compacted away. Old tombstones are dropped when RocksDB merges (compacts) the files that hold them, but RocksDB
//! may never choose those files. Until such a merge, every scan steps over the tombstones, and a scan in a write
//! transaction delays all writes. So each scan reports the longest run that it meets. A *run* is a key range with many
//! old tombstones and few other records. A background thread calls `Keyspace::merge_tombstones` to merge just that run.
//! Nothing searches for other runs, because a run costs time only when a scan meets it.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{KeyspaceState, layout};

/// Minimum number of tombstones in a run that is worth a merge. A scan takes about three milliseconds to pass them.
const TOMBSTONES_MIN: usize = 1 << 14;

/// Bytes of other records that a run may contain for each tombstone. The limit exists because a merge rewrites them.
const OTHER_BYTES_PER_TOMBSTONE: usize = 4 << 10;

/// A key range with so many old tombstones, and so few other records, that it is worth a merge.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TombstoneRun {
    /// The key of the first tombstone.
    pub first: Vec<u8>,
    /// The key of the last tombstone, inclusive.
    pub last: Vec<u8>,
    tombstones: usize,
}

/// Finds the longest run of old tombstones during one scan, in either direction.
pub(super) struct TombstoneCounter {
    floor: i64,
    longest: Option<TombstoneRun>,
    // The current run, if it has tombstones.
    first: Vec<u8>,
    last: Vec<u8>,
    tombstones: usize,
    other_bytes: usize,
}

impl TombstoneCounter {
    /// Creates a counter. It treats a tombstone as old if the tombstone's revision is at most `floor`.
    pub fn at(floor: i64) -> Self {
        Self { floor, longest: None, first: Vec::new(), last: Vec::new(), tombstones: 0, other_bytes: 0 }
    }

    /// Counts the next key of the scan. `record` is the newest encoded record of that key.
    pub fn pass(&mut self, key: &[u8], record: &[u8]) {
        if layout::is_old_tombstone(record, self.floor) {
            if self.tombstones == 0 {
                self.first.clear();
                self.first.extend_from_slice(key);
            }
            self.last.clear();
            self.last.extend_from_slice(key);
            self.tombstones += 1;
        } else if self.tombstones > 0 {
            self.other_bytes += record.len();
            if self.other_bytes > self.tombstones * OTHER_BYTES_PER_TOMBSTONE {
                self.end_run();
            }
        }
    }

    fn end(mut self) -> Option<TombstoneRun> {
        self.end_run();
        self.longest
    }

    fn end_run(&mut self) {
        let tombstones = mem::take(&mut self.tombstones);
        self.other_bytes = 0;
        if tombstones < TOMBSTONES_MIN.max(tombstones_of(self.longest.as_ref()) + 1) {
            return;
        }
        let (mut first, mut last) = (mem::take(&mut self.first), mem::take(&mut self.last));
        if first > last {
            mem::swap(&mut first, &mut last);
        }
        self.longest = Some(TombstoneRun { first, last, tombstones });
    }
}

impl KeyspaceState {
    /// Creates the counter for a scan that is about to begin.
    pub(super) fn tombstones(&self) -> TombstoneCounter {
        TombstoneCounter::at(self.history_floor.load(Ordering::Acquire))
    }

    /// Takes the counter of a finished scan. Remembers the scan's longest run for the next merge, unless a longer run
    /// is already known.
    pub(super) fn note_tombstones(&self, tombstones: TombstoneCounter) {
        let Some(run) = tombstones.end() else { return };
        if run.tombstones > tombstones_of(self.old_tombstones.load().as_deref()) {
            self.old_tombstones.store(Some(Arc::new(run)));
        }
    }
}

fn tombstones_of(run: Option<&TombstoneRun>) -> usize {
    run.map_or(0, |run| run.tombstones)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::layout::Record;
    use crate::mvcc::revision::Revision;

    /// Scans ascending keys, each with a tombstone of revision 7 or with other bytes.
    fn scan(floor: i64, records: impl Iterator<Item = Option<usize>>) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut tombstone = Vec::new();
        layout::encode_record(&Record::Tombstone(Revision::first_of(7)), &mut tombstone);
        let mut counter = TombstoneCounter::at(floor);
        for (number, other_bytes) in records.enumerate() {
            let record = other_bytes.map_or_else(|| tombstone.clone(), |bytes| vec![0; bytes]);
            counter.pass(&number.to_be_bytes(), &record);
        }
        counter.end().map(|run| (run.first, run.last))
    }

    fn keys(first: usize, last: usize) -> Option<(Vec<u8>, Vec<u8>)> {
        Some((first.to_be_bytes().into(), last.to_be_bytes().into()))
    }

    #[test]
    fn a_run_begins_and_ends_with_a_tombstone() {
        let tombstones = |count| std::iter::repeat_n(None::<usize>, count);
        let others = |count| std::iter::repeat_n(Some(1000_usize), count);
        let all = || others(9).chain(tombstones(TOMBSTONES_MIN)).chain(others(9));
        assert_eq!(scan(7, all()), keys(9, 9 + TOMBSTONES_MIN - 1));
        assert_eq!(scan(6, all()), None, "they are still asked for");
        assert_eq!(scan(7, others(9).chain(tombstones(TOMBSTONES_MIN - 1))), None, "too few");
        let far = OTHER_BYTES_PER_TOMBSTONE * TOMBSTONES_MIN / 1000 + 1;
        let two = tombstones(TOMBSTONES_MIN).chain(others(far)).chain(tombstones(TOMBSTONES_MIN + 1));
        assert_eq!(scan(7, two), keys(TOMBSTONES_MIN + far, 2 * TOMBSTONES_MIN + far), "the longer one");
        let near = tombstones(TOMBSTONES_MIN).chain(others(far - 1)).chain(tombstones(1));
        assert_eq!(scan(7, near), keys(0, TOMBSTONES_MIN + far - 1), "few others lie between them");
    }

    #[test]
    fn tombstones_among_many_other_records_stay() {
        let alternating = |bytes| (0..4 * TOMBSTONES_MIN).map(move |number| (number % 2 == 1).then_some(bytes));
        assert_eq!(scan(7, alternating(OTHER_BYTES_PER_TOMBSTONE)), keys(0, 4 * TOMBSTONES_MIN - 2));
        assert_eq!(scan(7, alternating(OTHER_BYTES_PER_TOMBSTONE + 1)), None);
    }

    #[test]
    fn a_backward_scan_finds_the_same_runs() {
        let mut counter = TombstoneCounter::at(7);
        for number in (0..TOMBSTONES_MIN).rev() {
            counter.pass(&number.to_be_bytes(), &[1, 7, 0]);
        }
        assert_eq!(counter.end().map(|run| (run.first, run.last)), keys(0, TOMBSTONES_MIN - 1));
    }
}
