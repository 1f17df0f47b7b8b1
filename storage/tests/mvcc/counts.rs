//! A count reads only the ends of its range, whatever happened before. The generated sequences check the numbers
//! themselves.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use daymark_storage::LogId;
use daymark_storage::backend::{Backend, Family, MemBackend};
use daymark_storage::mvcc::{KeyRange, Keyspace, RangeEnd, RangeOptions, ReadError, Writer, layout};

struct Store {
    backend: Arc<MemBackend>,
    keyspace: Arc<Keyspace>,
    writer: Writer,
    index: u64,
}

fn key(number: u64) -> Bytes {
    format!("k{number:06}").into()
}

impl Store {
    fn new() -> Self {
        Self::open(MemBackend::new())
    }

    fn open(backend: Arc<MemBackend>) -> Self {
        let (keyspace, writer) = Keyspace::open(backend.clone()).unwrap();
        let index = keyspace.applied().map_or(0, |applied| applied.index);
        Self { backend, keyspace, writer, index }
    }

    /// Opens the store as a power cut has left it.
    fn crash(self) -> Self {
        Self::open(self.backend.crash())
    }

    fn commit(&mut self) {
        self.index += 1;
        self.writer.commit(LogId { term: 1, index: self.index }).unwrap();
        self.writer.publish();
    }

    fn put(&mut self, numbers: Range<u64>) {
        for number in numbers {
            let mut txn = self.writer.begin();
            txn.put(key(number), "v".into(), 0).unwrap();
            txn.finish();
        }
        self.commit();
    }

    fn put_large(&mut self, number: u64, bytes: usize) {
        let mut txn = self.writer.begin();
        txn.put(key(number), vec![b'v'; bytes].into(), 0).unwrap();
        txn.finish();
        self.commit();
    }

    fn delete(&mut self, numbers: Range<u64>) {
        let mut txn = self.writer.begin();
        txn.delete_range(&KeyRange { start: key(numbers.start), end: RangeEnd::Before(key(numbers.end)) }).unwrap();
        txn.finish();
        self.commit();
    }

    fn maintain(&self) {
        while self.keyspace.maintain_key_counts(4096).unwrap() {}
        assert_eq!(self.keyspace.key_counts_rebuilt(), 0);
    }

    /// The count, and whether it read more than the ends of the range.
    fn count(&self, range: &KeyRange, revision: i64) -> (i64, bool) {
        let before = self.backend.rows_visited();
        let count = self.keyspace.read(revision).unwrap().count(range).unwrap();
        (count, self.backend.rows_visited() - before > 2_500)
    }
}

fn all() -> KeyRange {
    KeyRange::prefix(b"k")
}

fn part(numbers: Range<u64>) -> KeyRange {
    KeyRange { start: key(numbers.start), end: RangeEnd::Before(key(numbers.end)) }
}

#[test]
fn counts_read_nothing_after_changes_or_at_old_revisions() {
    let mut store = Store::new();
    store.put(0..20_000);
    assert_eq!(store.count(&KeyRange::all(), 0), (20_000, false), "the index is not up to date yet");
    store.maintain();
    let before = store.keyspace.current_revision();
    assert_eq!(store.count(&all(), 0), (20_000, false));
    assert_eq!(store.count(&part(7..19_993), 0), (19_986, false));
    store.delete(5_000..6_000);
    store.put(30_000..30_010);
    store.put(0..10);
    assert_eq!(store.count(&all(), 0), (19_010, false), "deleted and created ones, not changed ones");
    assert_eq!(store.count(&all(), before), (20_000, false));
    store.maintain();
    assert_eq!(store.count(&all(), before), (20_000, false), "from a newer index");
    store.put(30_010..40_000);
    assert_eq!(store.count(&KeyRange::all(), 0), (29_000, false));
    store.maintain();
    for start in (0..40_000).step_by(997) {
        let (_, has_read) = store.count(&KeyRange { start: key(start), end: RangeEnd::Open }, 0);
        assert!(!has_read, "what has grown is split");
    }
    store.delete(0..40_000);
    store.maintain();
    assert_eq!(store.count(&all(), 0).0, 0);
}

#[test]
fn the_first_count_after_a_start_reads_nothing() {
    let mut store = Store::new();
    store.put(0..20_000);
    store.maintain();
    store.keyspace.flush().unwrap();
    store.put(20_000..21_000);
    store.delete(3_000..4_000);
    let mut store = Store::open(store.backend);
    assert_eq!(store.count(&all(), 0), (20_000, false), "the stored ones, and what history says has changed since");
    store.put(0..30_000);
    let store = store.crash();
    assert_eq!(store.count(&all(), 0), (20_000, false), "as of the last flush");
}

/// This happens before the member serves clients.
#[test]
fn a_start_reads_only_so_much_of_large_values() {
    let mut store = Store::new();
    store.put(0..10);
    store.maintain();
    store.keyspace.flush().unwrap();
    (0..128).for_each(|_| store.put_large(0, 1 << 20));
    // As the backend flushes by itself: the stored index stays old.
    store.backend.flush().unwrap();
    let store = store.crash();
    let passed = store.backend.rows_visited();
    assert!(passed < 100, "{passed} records were read to bring the index up to date");
    assert_eq!(store.count(&all(), 0).0, 10);

    let mut store = Store::new();
    (0..100).for_each(|number| store.put_large(number, 32 << 10));
    let before = store.backend.rows_visited();
    let store = Store::open(store.backend);
    let passed = store.backend.rows_visited() - before;
    assert!(passed < 80, "{passed} records were read to make an index");
    store.maintain();
    assert_eq!(store.count(&all(), 0).0, 100);
}

/// An index that is older than the kept history would be useless.
#[test]
fn dropping_history_does_not_take_the_index_with_it() {
    let mut store = Store::new();
    store.put(0..20_000);
    store.maintain();
    store.keyspace.flush().unwrap();
    store.put(20_000..25_000);
    store.writer.compact(store.writer.latest_revision()).unwrap();
    store.commit();
    // The compact revision is durable, but the index of that revision is not.
    store.backend.flush().unwrap();
    store.keyspace.drop_history().unwrap();
    let store = store.crash();
    assert_eq!(store.keyspace.history_floor(), store.keyspace.current_revision());
    assert_eq!(store.count(&all(), 0), (25_000, false));
}

#[test]
fn counts_work_while_the_index_is_built_piece_by_piece() {
    let mut store = Store::new();
    store.put(0..20_000);
    let mut batch = daymark_storage::backend::WriteBatch::default();
    batch.delete(Family::Meta, layout::KEY_COUNTS_KEY);
    store.backend.write(&mut batch).unwrap();
    let mut store = Store::open(store.backend);
    assert_eq!(store.count(&all(), 0), (20_000, true), "they are read");
    assert!(store.keyspace.maintain_key_counts(4096).unwrap());
    store.put(20_000..21_000);
    store.delete(0..1_000);
    assert_eq!(store.count(&all(), 0).0, 20_000);
    store.maintain();
    assert_eq!(store.count(&all(), 0), (20_000, false));
    assert_eq!(store.count(&part(100..900), 0), (0, false));
}

#[test]
fn a_change_too_large_for_the_feed_is_read_from_history() {
    let mut store = Store::new();
    store.put(0..6_000);
    store.maintain();
    let long = |number: u64| Bytes::from(format!("{}{number:06}", "l".repeat(250)));
    let mut txn = store.writer.begin();
    (0..20_000).for_each(|number| drop(txn.put(long(number), "v".into(), 0).unwrap()));
    txn.finish();
    store.commit();
    let before = store.keyspace.current_revision();
    store.put(6_000..7_000);
    assert_eq!(store.count(&KeyRange::all(), 0), (27_000, true), "who counts looks it up, too");
    assert_eq!(store.count(&KeyRange::all(), before - 1), (6_000, false), "what came before the gap is known");
    store.maintain();
    assert_eq!(store.count(&KeyRange::all(), 0), (27_000, false));
    assert_eq!(store.count(&KeyRange::all(), before), (26_000, false));
    let mut txn = store.writer.begin();
    txn.delete_range(&KeyRange::prefix(b"l")).unwrap();
    txn.finish();
    store.commit();
    store.maintain();
    assert_eq!(store.count(&KeyRange::all(), 0), (7_000, false), "the last thing that happened");
}

#[test]
fn a_count_of_few_keys_reads_little_history() {
    let mut store = Store::new();
    store.put(0..20_000);
    let before = store.keyspace.current_revision();
    // In one revision, so that the number of revisions does not show the number of changes.
    let mut txn = store.writer.begin();
    (5_000..20_000).for_each(|number| drop(txn.put(key(number), "changed".into(), 0).unwrap()));
    txn.finish();
    store.commit();
    // A restart loses the latest changes in memory.
    let store = Store::open(store.backend);
    store.maintain();
    let passed = store.backend.rows_visited();
    assert_eq!(store.count(&part(1_000..1_600), before).0, 600);
    let passed = store.backend.rows_visited() - passed;
    assert!(passed < 5_000, "{passed} records were read");
    assert_eq!(store.count(&KeyRange::all(), before), (20_000, true), "all of it for a large one");
}

/// As before, but there is another such change, and a count, while history is read for the first one.
#[test]
fn two_changes_too_large_for_the_feed_are_both_read() {
    let mut store = Store::new();
    let long = |of: char, number: u64| Bytes::from(format!("{of}{}{number:06}", "l".repeat(250)));
    for of in ['a', 'b'] {
        let mut txn = store.writer.begin();
        (0..20_000).for_each(|number| drop(txn.put(long(of, number), "v".into(), 0).unwrap()));
        txn.finish();
        store.commit();
    }
    store.maintain();
    let delete = |store: &mut Store, prefix: &[u8]| {
        let mut txn = store.writer.begin();
        txn.delete_range(&KeyRange::prefix(prefix)).unwrap();
        txn.finish();
        store.commit();
    };
    delete(&mut store, b"a");
    let (keyspace, backend) = (store.keyspace.clone(), store.backend.clone());
    let (hand_over, taken_back) = std::sync::mpsc::channel();
    backend.before_next_iteration(Family::Undo, move || {
        delete(&mut store, b"b");
        store.put(0..1);
        assert_eq!(store.count(&KeyRange::all(), 0).0, 1);
        hand_over.send(store).unwrap();
    });
    keyspace.maintain_key_counts(4096).unwrap();
    let store = taken_back.try_recv().expect("history was looked up");
    assert_eq!(store.count(&KeyRange::all(), 0).0, 1, "of the second only history tells");
    store.maintain();
    assert_eq!(store.count(&KeyRange::all(), 0), (1, false));
}

/// All other writes wait for the transaction.
#[test]
fn a_count_after_writes_reads_the_ends_of_the_range() {
    let mut store = Store::new();
    store.put(0..100_000);
    store.maintain();
    let count_only = RangeOptions { count_only: true, ..RangeOptions::default() };
    // By an earlier transaction in the same write batch.
    let mut txn = store.writer.begin();
    txn.put(key(200_000), "v".into(), 0).unwrap();
    txn.finish();
    let before = store.backend.rows_visited();
    let mut txn = store.writer.begin();
    let now = txn.base_revision();
    txn.put(key(200_001), "v".into(), 0).unwrap();
    txn.put(key(7), "changed".into(), 0).unwrap();
    txn.delete(&key(50_000)).unwrap();
    txn.delete(&key(50_001)).unwrap();
    txn.put(key(50_001), "again".into(), 0).unwrap();
    let mut count = |range: &KeyRange, revision: i64| txn.range(range, &count_only, revision).unwrap().count;
    assert_eq!(count(&all(), 0), 100_001);
    assert_eq!(count(&all(), now), 100_001, "as it was before the transaction");
    assert_eq!(count(&all(), now - 1), 100_000, "as it was before the batch");
    assert_eq!(count(&part(5..99_995), 0), 99_989);
    let passed = store.backend.rows_visited() - before;
    assert!(passed < 10_000, "{passed} records were read");
}

/// They may be in one log entry and so in one write batch, or even in one transaction.
#[test]
fn counts_beside_a_large_deletion_are_right() {
    let mut store = Store::new();
    store.put(0..20_000);
    store.maintain();
    let mut txn = store.writer.begin();
    txn.delete_range(&part(5_000..15_000)).unwrap();
    txn.finish();
    let mut live: BTreeSet<u64> = (0..5_000).chain(15_000..20_000).collect();
    let count_only = RangeOptions { count_only: true, ..RangeOptions::default() };
    for number in 0..400 {
        let (comes, goes) = (number * 7919 % 20_000, number * 31 % 20_000);
        let mut after = live.clone();
        after.insert(comes);
        after.remove(&goes);
        let mut txn = store.writer.begin();
        let before = txn.base_revision();
        txn.put(key(comes), "v".into(), 0).unwrap();
        txn.delete(&key(goes)).unwrap();
        // A different range each time.
        let numbers = number..20_000 - 7 * number;
        let mut count = |revision: i64| txn.range(&part(numbers.clone()), &count_only, revision).unwrap().count;
        assert_eq!(count(0), after.range(numbers.clone()).count() as i64);
        assert_eq!(count(before), live.range(numbers.clone()).count() as i64);
        // Some are cancelled.
        if number % 5 > 0 {
            txn.finish();
            live = after;
        }
    }
    store.commit();
    assert_eq!(store.count(&all(), 0).0, live.len() as i64);
}

#[test]
fn a_cancelled_count_returns_no_number() {
    let store = Store::new();
    let mut store = Store::open(store.backend);
    store.put(0..5_000);
    // One interval, not split yet.
    let read = store.keyspace.read(0).unwrap().while_wanted(Arc::new(|| false));
    assert!(matches!(read.count(&part(100..4_900)), Err(ReadError::TooLong)));
}

/// Otherwise a count could delay callers that must not wait.
#[test]
fn a_count_that_looks_through_history_reads_no_more_than_it_may() {
    let mut store = Store::new();
    store.put(0..10);
    let before = store.keyspace.current_revision();
    store.put(10..5_000);
    // A restart loses the latest changes in memory.
    let store = Store::open(store.backend);
    store.maintain();
    let read = store.keyspace.read(before).unwrap();
    assert!(matches!(read.clone().within(100).count(&KeyRange::all()), Err(ReadError::TooLong)));
    assert_eq!(read.count(&KeyRange::all()).unwrap(), 10);
}

/// The values at the ends of the range are read, although the count does not return them.
#[test]
fn a_count_passes_over_no_more_of_large_values_than_it_may() {
    let mut store = Store::new();
    (0..100).for_each(|number| store.put_large(number, 32 << 10));
    let count = |steps: usize| store.keyspace.read(0).unwrap().within(steps).count(&part(1..99));
    assert!(matches!(count(2_000), Err(ReadError::TooLong)));
    assert_eq!(count(4_000).unwrap(), 98);
}

/// There may be very many changes within a moment.
#[test]
fn a_count_is_limited_in_the_changes_it_looks_through() {
    let mut store = Store::new();
    store.put(0..20_000);
    store.maintain();
    let before = store.keyspace.current_revision();
    let count = |store: &Store, revision: i64| {
        let read = store.keyspace.read(revision).unwrap();
        read.within(500).count(&KeyRange::all())
    };
    for numbers in [20_000..30_000, 30_000..100_000] {
        let keys = numbers.end as i64;
        store.put(numbers);
        assert!(matches!(count(&store, 0), Err(ReadError::TooLong)), "{keys}");
        assert_eq!(store.count(&KeyRange::all(), 0), (keys, false));
    }
    store.maintain();
    assert_eq!(count(&store, 0).unwrap(), 100_000);
    assert!(matches!(count(&store, before), Err(ReadError::TooLong)), "they would have to be taken back");
}

/// An old number would be taken for the present one.
#[test]
fn no_total_is_returned_while_keys_are_recounted() {
    let mut other = Store::new();
    other.put(0..1_000);
    other.keyspace.flush().unwrap();
    let mut wrong = Vec::new();
    assert!(other.backend.get(Family::Meta, layout::KEY_COUNTS_KEY, &mut wrong).unwrap());
    let mut store = Store::new();
    // The same number of revisions.
    (0..2).for_each(|_| store.put(0..500));
    let mut batch = daymark_storage::backend::WriteBatch::default();
    batch.put(Family::Meta, layout::KEY_COUNTS_KEY, &wrong);
    store.backend.write(&mut batch).unwrap();
    let keyspace = Store::open(store.backend).keyspace;
    keyspace.maintain_key_counts(4096).unwrap();
    assert_eq!(keyspace.key_count(), Some(1_000));
    // Splitting the intervals reads the keys, which shows that the counts are wrong.
    keyspace.set_keys_per_interval(16);
    keyspace.maintain_key_counts(4096).unwrap();
    assert_eq!((keyspace.key_counts_rebuilt(), keyspace.key_count()), (1, None));
    while keyspace.maintain_key_counts(4096).unwrap() {}
    assert_eq!(keyspace.key_count(), Some(500));
}
