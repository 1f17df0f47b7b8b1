//! A read costs what it returns, however much was deleted or rewritten before. The costs are rows of the backend, so no
//! clock is involved.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use daymark_storage::LogId;
use daymark_storage::backend::MemBackend;
use daymark_storage::mvcc::layout::FORMAT_LARGE_VALUES;
use daymark_storage::mvcc::{
    Caches, KeyHistoryBounds, KeyRange, Keyspace, RangeEnd, RangeOptions, ReadError, TxnOptions, WriteTxn, Writer,
    are_all_separate, note_all_separate,
};
use daymark_test_support::{cases, size};
use proptest::prelude::*;

pub struct Store {
    pub backend: Arc<MemBackend>,
    pub keyspace: Arc<Keyspace>,
    pub writer: Writer,
}

impl Store {
    fn new() -> Self {
        Self::open(MemBackend::new(), &Caches::new(0, false))
    }

    pub fn open(backend: Arc<MemBackend>, caches: &Arc<Caches>) -> Self {
        let (keyspace, writer) = Keyspace::open_with(backend.clone(), caches.clone()).unwrap();
        Self { backend, keyspace, writer }
    }

    /// Runs one transaction, publishes it, and returns its revision.
    pub fn write(&mut self, write: impl FnOnce(&mut WriteTxn<'_>)) -> i64 {
        let mut txn = self.writer.begin();
        write(&mut txn);
        let revision = txn.finish().revision;
        self.writer.commit(LogId { term: 1, index: 1 }).unwrap();
        self.writer.publish();
        revision
    }

    pub fn put(&mut self, keys: impl IntoIterator<Item = Bytes>, value: &[u8]) -> i64 {
        self.write(|txn| keys.into_iter().for_each(|key| drop(txn.put(key, value.to_vec().into(), 0).unwrap())))
    }

    pub fn keys(&self, range: &KeyRange, descending: bool, revision: i64) -> Vec<Bytes> {
        let options = RangeOptions { descending, keys_only: true, ..RangeOptions::default() };
        self.keyspace.read(revision).unwrap().range(range, &options).unwrap().kvs.into_iter().map(|kv| kv.key).collect()
    }

    /// The rows that `work` looks up or passes.
    pub fn cost(&mut self, work: impl FnOnce(&mut Self)) -> u64 {
        let rows = |store: &Self| store.backend.looked_up() + store.backend.rows_visited();
        let before = rows(self);
        work(self);
        rows(self) - before
    }
}

pub fn key(number: u32) -> Bytes {
    format!("k/{number:06}").into()
}

pub fn between(first: u32, end: u32) -> KeyRange {
    KeyRange { start: key(first), end: RangeEnd::Before(key(end)) }
}

#[test]
fn deleted_keys_are_passed_only_once() {
    for descending in [false, true] {
        let (mut store, all) = (Store::new(), KeyRange::prefix(b"k/"));
        store.put((0..20_000).map(key), b"job");
        store.write(|txn| drop(txn.delete_range(&all).unwrap()));
        assert!(store.cost(|store| assert!(store.keys(&all, descending, 0).is_empty())) >= 20_000);
        // A lock's keys come and go anywhere among the former ones.
        for number in (0..300).map(|turn| turn * 67) {
            store.put([key(number)], b"holder");
            let cost = store.cost(|store| {
                assert_eq!(store.keys(&all, descending, 0), [key(number)]);
                store.write(|txn| assert_eq!(txn.delete_range(&all).unwrap().len(), 1));
            });
            assert!(cost < 1000, "{cost} rows at {number}");
        }
    }
}

#[test]
fn a_short_read_gives_up_among_deleted_keys_but_gets_further() {
    let (mut store, all) = (Store::new(), KeyRange::prefix(b"k/"));
    store.put((0..10_000).map(key), b"job");
    store.write(|txn| drop(txn.delete_range(&all).unwrap()));
    let read = || store.keyspace.read(0).unwrap().within(4096).range(&all, &RangeOptions::default());
    let refusals = (0..10).take_while(|_| matches!(read(), Err(ReadError::TooLong))).count();
    assert!((2..10).contains(&refusals), "{refusals}");
}

#[test]
fn the_history_of_a_range_has_a_key_that_was_created_among_deleted_ones() {
    let (mut store, all) = (Store::new(), KeyRange::prefix(b"k/"));
    store.put((0..2000).map(key), b"job");
    store.write(|txn| drop(txn.delete_range(&all).unwrap()));
    assert!(store.keys(&all, false, 0).is_empty());
    let created = store.put([key(1000)], b"again");
    let bounds = KeyHistoryBounds {
        unchanged_keys_max: usize::MAX,
        changes_max: usize::MAX,
        bytes_wanted: 0,
        bytes_max: usize::MAX,
    };
    let events = store.keyspace.history_by_key([(all.clone(), false)], created..=created, bounds).unwrap().remove(0);
    assert_eq!(events.into_iter().map(|event| event.kv.key).collect::<Vec<_>>(), [key(1000)]);
}

proptest! {
    #![proptest_config(cases!(size(8, 24)))]

    /// Each step puts or deletes a stretch of keys, and then scans a stretch at some revision. The stretches are long
    /// enough for the keyspace to remember runs of deleted keys.
    #[test]
    fn skipping_deleted_keys_hides_no_live_one(
        steps in prop::collection::vec((0..8_u8, 0..900_u32, 0..900_u32, 0..900_u32, 0..6_usize, any::<bool>()), 60),
    ) {
        let mut store = Store::new();
        let mut states = vec![(store.put((0..900).map(key), b"v"), (0..900).collect::<BTreeSet<u32>>())];
        for (kind, first, other, scanned, age, descending) in steps {
            let mut live = states.last().unwrap().1.clone();
            let (from, to) = (first.min(other), first.max(other));
            match kind {
                0..3 => live.retain(|number| !(from..to).contains(number)),
                3..6 => _ = live.insert(first),
                _ => live.extend(from..to.min(from + 40)),
            }
            let created: Vec<_> = live.difference(&states.last().unwrap().1).copied().map(key).collect();
            let expected = |live: &BTreeSet<u32>| live.range(scanned / 3..).copied().map(key).collect::<Vec<_>>();
            let range = between(scanned / 3, 900);
            let revision = store.write(|txn| {
                created.into_iter().for_each(|key| drop(txn.put(key, "v".into(), 0).unwrap()));
                if kind < 3 {
                    txn.delete_range(&between(from, to)).unwrap();
                }
                let own = txn.range(&range, &RangeOptions::default(), 0).unwrap();
                assert_eq!(own.kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), expected(&live));
            });
            states.push((revision, live));
            if kind == 7 {
                states.drain(..states.len().saturating_sub(3));
                let _ = store.writer.compact(states[0].0);
                store.write(|_| ());
                store.keyspace.reclaim().unwrap();
            }
            if kind == 5 {
                store.keyspace.maintain_key_counts(1000).unwrap();
            }
            for (revision, live) in [&states[states.len().saturating_sub(1 + age)], states.last().unwrap()] {
                let mut found = store.keys(&range, descending, *revision);
                if descending {
                    found.reverse();
                }
                prop_assert_eq!(found, expected(live));
            }
        }
    }
}

#[test]
fn an_old_state_is_found_in_few_steps() {
    let mut store = Store::new();
    let revisions: Vec<i64> = (0..1000_u32).map(|turn| store.put((0..20).map(key), &turn.to_le_bytes())).collect();
    for turn in [0_u32, 1, 17, 500, 990, 999] {
        let cost = store.cost(|store| {
            let read = store.keyspace.read(revisions[turn as usize]).unwrap();
            let found = read.range(&KeyRange::all(), &RangeOptions::default()).unwrap().kvs;
            assert!(found.len() == 20 && found.iter().all(|kv| kv.value[..] == turn.to_le_bytes()));
        });
        assert!(cost < 20 * 50, "{cost} rows for the turn {turn}");
    }
}

#[test]
fn the_pages_of_a_list_pay_for_later_changes_once() {
    let mut store = Store::new();
    let revision = store.put((0..20_000).map(key), b"v");
    for part in 0..40 {
        // More than the key count index keeps in memory.
        store.put((0..1000).map(|number| format!("other/{part}/{number:080}").into()), b"v");
        while store.keyspace.maintain_key_counts(usize::MAX).unwrap() {}
    }
    store.write(|txn| drop(txn.delete_range(&between(5000, 5100)).unwrap()));
    let mut page = |first: u32| {
        let count = |store: &mut Store| store.keyspace.read(revision).unwrap().count(&between(first, 20_000)).unwrap();
        store.cost(|store| assert_eq!(count(store), i64::from(20_000 - first)))
    };
    assert!(page(500) > 10_000);
    let costs: Vec<u64> = (1000..20_000).step_by(500).map(page).collect();
    assert!(costs.iter().all(|cost| *cost < 1000), "{costs:?}");
}

#[test]
fn a_large_value_is_neither_read_nor_copied_without_need() {
    let (mut store, value) = (Store::new(), vec![7; 1 << 20]);
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    store.put((0..20).map(key), &value);
    assert_eq!(store.cost(|store| assert_eq!(store.keys(&KeyRange::all(), false, 0).len(), 20)), 20);
    let unwatched = store.cost(|store| {
        let mut txn = store.writer.begin_with(TxnOptions { without_events: true });
        assert_eq!(txn.delete_each(&KeyRange::all(), false, &mut |_, _| {}).unwrap(), 20);
    });
    assert_eq!(unwatched, 20);
    let mut txn = store.writer.begin();
    txn.limit_previous(&|_| true, 8 << 20);
    assert_eq!(txn.delete_each(&KeyRange::all(), false, &mut |_, _| {}).unwrap(), 20);
    let mut changes = txn.finish();
    assert!(store.writer.batch_bytes() < 10_000);
    assert_eq!(changes.unread.len(), 12, "8 MiB are read for watchers");
    for unread in &changes.unread {
        store.writer.read_previous(&mut changes.events[unread.event], *unread).unwrap();
    }
    assert!(changes.events.iter().all(|event| event.prev.as_ref().unwrap().value == value));
}

#[test]
fn a_list_of_the_past_looks_up_each_key_about_once() {
    const KEYS: u32 = 4000;
    let mut store = Store::new();
    let shuffled = |round: u32| (0..KEYS).map(move |number| key((number * 1237 + round * 71) % KEYS));
    let then = store.put(shuffled(0), b"then");
    store.write(|txn| (0..KEYS).step_by(10).for_each(|number| drop(txn.delete(&key(number)).unwrap())));
    (1..4).for_each(|round| _ = store.put(shuffled(round).chain([key(KEYS + round)]), b"later"));
    for descending in [false, true] {
        let (before, mut rest, mut keys) = (store.backend.looked_up(), KeyRange::prefix(b"k/"), Vec::new());
        let options = RangeOptions { limit: 100, descending, without_count: true, ..RangeOptions::default() };
        loop {
            let page = store.keyspace.read(then).unwrap().range(&rest, &options).unwrap();
            assert!(page.kvs.iter().all(|kv| kv.value == "then" && kv.mod_revision == then));
            keys.extend(page.kvs.iter().map(|kv| kv.key.clone()));
            let Some(last) = keys.last().filter(|_| page.more) else { break };
            match descending {
                true => rest.end = RangeEnd::Before(last.clone()),
                false => rest.start = [&last[..], &[0]].concat().into(),
            }
        }
        keys.sort();
        assert_eq!(keys, (0..KEYS).map(key).collect::<Vec<_>>());
        let looked_up = store.backend.looked_up() - before;
        assert!(looked_up < u64::from(KEYS) * 5 / 4, "{looked_up}");
    }
}

#[test]
fn a_count_of_the_past_rewinds_no_key_that_has_stayed() {
    let mut store = Store::new();
    let then = store.put((0..100).map(key), b"then");
    store.put((0..101).map(key), b"later");
    let before = store.backend.looked_up();
    assert_eq!(store.keyspace.read(then).unwrap().count(&KeyRange::prefix(b"k/")).unwrap(), 100);
    assert!(store.backend.looked_up() - before <= 1);
}

#[test]
fn a_value_of_a_few_kilobytes_is_written_once() {
    let (mut store, value) = (Store::new(), vec![7; 5000]);
    store.put((0..10).map(key), &value);
    let hash = store.keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap();
    assert!(!are_all_separate(&store.keyspace).unwrap());
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    store.write(|_| {});
    let hash_in_format_3 = store.keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap();
    assert_ne!(hash, hash_in_format_3, "it covers the format");
    store.writer.separate_values(store.keyspace.large_inline_keys(&Bytes::new(), usize::MAX).unwrap().0);
    store.write(|_| {});
    note_all_separate(&store.keyspace).unwrap();
    assert_eq!(store.keyspace.usage().separate_bytes, 50_000);
    assert!(are_all_separate(&store.keyspace).unwrap());
    assert_eq!(
        store.keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap(),
        hash_in_format_3,
        "members may differ in this"
    );
    let before = store.keyspace.written_bytes();
    store.put((0..10).map(key), &value);
    assert!(store.keyspace.written_bytes() - before < 55_000);
}

#[test]
fn the_past_is_read_from_a_slow_disk_in_batches() {
    let (mut store, all) = (Store::new(), KeyRange::all());
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    let [first, second, _] = [1, 2, 3].map(|round| store.put((0..640).map(key), &[round; 3000]));
    store.backend.set_slow(true);
    let check = |what: &str, found: usize| {
        let waits = store.backend.take_waits();
        assert!(found == 640 && waits <= 64, "{what}: {found} keys after {waits} waits");
    };
    let scan = store.keyspace.history(second, second, None, true, usize::MAX).unwrap();
    check("by revision", scan.events_by_revision[0].1.len());
    let bounds = KeyHistoryBounds { unchanged_keys_max: 0, changes_max: 2000, bytes_wanted: 0, bytes_max: usize::MAX };
    check("by key", store.keyspace.history_by_key([(all.clone(), true)], second..=second, bounds).unwrap()[0].len());
    check("list", store.keys(&all, false, first).len());
    check("descending list", store.keys(&all, true, first).len());
}

#[test]
fn a_chunk_of_cached_history_looks_no_further_ahead_while_the_disk_is_slow() {
    let mut store = Store::open(MemBackend::new(), &Caches::new(64 << 20, false));
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    let revisions: Vec<_> =
        (0..30).map(|part| store.put((100 * part..100 * (part + 1)).map(key), &[1; 5000])).collect();
    let read_chunk = |store: &mut Store| {
        let chunk = store.keyspace.history(revisions[0], revisions[29], None, false, 1 << 20).unwrap();
        assert!(chunk.next_revision <= revisions[3]);
    };
    // What is read twice is cached.
    (0..2).for_each(|_| drop(store.keyspace.history(revisions[0], revisions[29], None, false, usize::MAX).unwrap()));
    let fast = store.cost(read_chunk);
    store.backend.set_slow(true);
    let slow = store.cost(read_chunk);
    assert!(slow <= 3 * fast, "{slow} rows with a slow disk, and {fast} with a fast one");
}
