//! What the key index and the value cache save, and how they keep to their memory. `generated` checks their results.

use std::sync::Arc;

use daymark_storage::backend::{Backend, Family, MemBackend, WriteBatch};
use daymark_storage::mvcc::{Caches, Indexer, KeyRange, RangeOptions, Revision, hash, layout};

use super::costs::{Store, between, key};

fn new(caches: &Arc<Caches>) -> Store {
    let mut store = Store::open(MemBackend::new(), caches);
    store.writer.raise_format(layout::FORMAT_LARGE_VALUES);
    store
}

fn settle(caches: &Arc<Caches>) {
    let mut indexer = Indexer::new(caches.clone());
    while indexer.step(1000) {}
}

fn compact(store: &mut Store) {
    store.writer.compact(store.keyspace.current_revision()).unwrap();
    store.write(|_| {});
    store.keyspace.drop_history().unwrap();
    settle(&store.keyspace.caches());
}

/// Checks that all keys have `value` at `revision`, and returns what that has cost.
fn list(store: &mut Store, revision: i64, keys: usize, value: &[u8]) -> u64 {
    store.cost(|store| {
        let found = store.keyspace.read(revision).unwrap().range(&KeyRange::all(), &RangeOptions::default()).unwrap();
        assert!(found.kvs.len() == keys && found.kvs.iter().all(|kv| kv.value == value));
    })
}

/// Lets all values age out.
fn wait(caches: &Caches) {
    (0..240 / Caches::TICK.as_secs()).for_each(|_| caches.age());
}

#[test]
fn what_is_written_or_listed_once_takes_no_memory() {
    for value in [vec![1; 100], vec![1; 5000]] {
        let caches = Caches::new(64 << 20, true);
        let mut store = new(&caches);
        let [then, _] = [(); 2].map(|()| store.put((0..300).map(key), &value));
        settle(&caches);
        assert!([0, then].map(|revision| list(&mut store, revision, 300, &value)).iter().all(|cost| *cost >= 300));
        assert_eq!(caches.usage().value_bytes, 0);
        for revision in [0, then] {
            assert_eq!([(); 2].map(|()| list(&mut store, revision, 300, &value) > 0), [true, false]);
        }
        wait(&caches);
        assert_eq!(caches.usage().value_bytes, 0);
    }
}

#[test]
fn busy_keys_are_written_and_listed_without_lookups() {
    for len in [100, 5000] {
        let caches = Caches::new(64 << 20, true);
        let mut store = new(&caches);
        (0..3).for_each(|_| _ = store.put((0..300).map(key), &vec![1; len]));
        settle(&caches);
        let bytes = caches.usage().value_bytes;
        let written = store.cost(|store| {
            store.writer.read_ahead((200..350).map(key)).unwrap();
            store.put((0..300).map(key), &vec![2; len]);
        });
        assert_eq!([written, list(&mut store, 0, 300, &vec![2; len])], [0; 2]);
        assert_eq!(caches.usage().value_bytes, bytes, "replaced values have left");
        let (before, now) = (store.backend.looked_up(), store.keyspace.current_revision());
        let history = store.keyspace.history(now, now, None, false, usize::MAX).unwrap();
        assert_eq!((history.events_by_revision.len(), store.backend.looked_up()), (1, before));
        store.write(|txn| drop(txn.delete_range(&KeyRange::all()).unwrap()));
        assert_eq!(caches.usage().value_bytes, 0);
    }
}

#[test]
fn an_uncached_event_takes_one_lookup() {
    for values in [100, 5000].map(|len| [vec![1; len], vec![2; len]]) {
        let caches = Caches::new(64 << 20, true);
        let mut store = new(&caches);
        let [first, second] = values.each_ref().map(|value| store.put((0..300).map(key), value));
        settle(&caches);
        let before = store.backend.looked_up();
        let history = store.keyspace.history(first, second, None, false, usize::MAX).unwrap().events_by_revision;
        assert!(history.iter().zip(values).all(|((_, events), value)| events.iter().all(|it| it.kv.value == value)));
        assert_eq!(store.backend.looked_up() - before, 600);
    }
}

#[test]
fn one_watcher_that_catches_up_caches_nothing() {
    let caches = Caches::new(64 << 20, true);
    let mut store = new(&caches);
    let [first, second] = [1, 2].map(|byte| store.put((0..100).map(key), &[byte; 5000]));
    let read = |revision_bytes_max| {
        let (pin, all) = (store.keyspace.pin(), |_: &[u8]| true);
        pin.history_where(&store.keyspace, first..=second, &all, true, usize::MAX, revision_bytes_max).unwrap()
    };
    // It first finds the revision too large for one response.
    assert_eq!([400_000, usize::MAX].map(|bytes| read(bytes).events_by_revision.len()), [0, 2]);
    assert_eq!(caches.usage().value_bytes, 0);
}

#[test]
fn a_repeated_list_stays_cached_beside_writes() {
    for value in [vec![1; 100], vec![1; 5000]] {
        let caches = Caches::new(64 << 20, true);
        let mut store = new(&caches);
        store.put((0..300).map(|number| key(2 * number)), &value);
        settle(&caches);
        (0..2).for_each(|_| _ = list(&mut store, 0, 300, &value));
        store.put((0..100).map(|number| key(6 * number)).chain([51, 301, 401].map(key)), &value);
        assert_eq!([(); 3].map(|()| list(&mut store, 0, 303, &value)), [3, 3, 0], "only the new keys are looked up");
    }
}

#[test]
fn compactions_and_closed_stores_free_their_memory() {
    let caches = Caches::new(64 << 20, true);
    let mut store = new(&caches);
    store.put((0..1000).map(key), b"value");
    settle(&caches);
    let first = caches.usage().index_bytes;
    (0..5).for_each(|_| _ = store.put((0..2000).map(key), b"value"));
    store.write(|txn| drop(txn.delete_range(&between(1000, 2000)).unwrap()));
    assert!(caches.usage().index_bytes > 4 * first);
    compact(&mut store);
    assert_eq!(caches.usage().index_bytes, first);
    drop(store);
    wait(&caches);
    assert_eq!(caches.usage().index_bytes + caches.usage().value_bytes, 0);
}

#[test]
fn an_index_may_take_most_of_the_memory() {
    const BYTES: usize = 1 << 20;
    let caches = Caches::new(BYTES, true);
    let mut store = new(&caches);
    for _ in 0..3 {
        while caches.usage().index_bytes < BYTES / 4 * 3 {
            store.put((0..500).map(key), &[7; 1000]);
            settle(&caches);
            assert_eq!(caches.usage().stores_too_large, 0);
        }
        store.writer.compact(store.keyspace.current_revision() - 10).unwrap();
        store.write(|_| {});
        store.keyspace.drop_history().unwrap();
        let mut indexer = Indexer::new(caches.clone());
        while indexer.step(100) {
            assert!(caches.usage().index_bytes + caches.usage().value_bytes <= BYTES, "no copy beside the old one");
        }
        assert_eq!(store.cost(|store| drop(store.keys(&KeyRange::all(), false, 0))), 0);
    }
}

#[test]
fn values_give_way_first_when_the_memory_shrinks() {
    let caches = Caches::new(64 << 20, true);
    let mut store = new(&caches);
    (0..3).for_each(|_| _ = store.put((0..1000).map(key), &[7; 1000]));
    settle(&caches);
    let index_bytes = caches.usage().index_bytes;
    for (bytes, lent_bytes, has_index) in
        [(2 * index_bytes, 0, true), (2 * index_bytes, 2 * index_bytes, true), (9, 0, false)]
    {
        caches.resize(bytes, lent_bytes);
        store.put([key(0)], b"");
        assert_eq!(caches.usage().index_bytes > 0, has_index);
        assert!(caches.usage().value_bytes <= bytes.saturating_sub(index_bytes + lent_bytes));
    }
}

/// As tenants do, also one that has replaced another.
#[test]
fn stores_with_equal_revisions_keep_their_own_values() {
    let caches = Caches::new(64 << 20, true);
    let mut stores = [new(&caches), new(&caches)];
    for round in 0..4 {
        let (store, value) = (&mut stores[usize::from(round % 2)], [round; 3000]);
        *store = new(&caches);
        store.put((0..100).map(key), &value);
        Indexer::new(caches.clone()).step(usize::MAX);
        assert_eq!([(); 3].map(|()| list(store, 0, 100, &value) > 0), [true, true, false]);
    }
}

#[test]
fn an_index_that_does_not_last_stays_away() {
    const BYTES: usize = 1 << 20;
    let caches = Caches::new(BYTES, true);
    let [mut small, mut large] = [new(&caches), new(&caches)];
    small.put((0..100).map(key), b"value");
    let mut cycle = |rounds: usize| {
        for _ in 0..rounds {
            large.put((0..500).map(key), b"value");
            settle(&caches);
            assert!(caches.usage().index_bytes + caches.usage().value_bytes <= BYTES);
        }
        compact(&mut large);
        let has_index = large.cost(|store| assert_eq!(store.keys(&KeyRange::all(), false, 0).len(), 500)) == 0;
        assert_eq!(caches.usage().stores_too_large, usize::from(!has_index));
        has_index
    };
    assert_eq!([5, 50, 50, 50, 5, 5].map(&mut cycle), [true, false, false, false, true, true]);
    assert_eq!(small.cost(|store| drop(store.keys(&KeyRange::all(), false, 0))), 0);
}

#[test]
fn an_index_returns_when_a_few_large_values_have_replaced_many_small_ones() {
    let caches = Caches::new(1 << 20, true);
    let mut store = new(&caches);
    store.put((0..100).map(key), b"");
    settle(&caches);
    store.put((0..20_000).map(key), b"");
    assert_eq!(caches.usage().stores_too_large, 1);
    store.write(|txn| drop(txn.delete_range(&KeyRange::all()).unwrap()));
    for _ in 0..4 {
        store.put((0..100).map(key), &[7; 20_000]);
        compact(&mut store);
    }
    assert_eq!(caches.usage().stores_too_large, 0);
}

#[test]
fn a_pin_finds_a_key_whose_deletion_is_compacted() {
    let caches = Caches::new(1 << 20, true);
    let mut store = new(&caches);
    let (then, pin) = (store.put((0..100).map(key), b"then"), store.keyspace.pin());
    store.write(|txn| drop(txn.delete(&key(7)).unwrap()));
    compact(&mut store);
    assert_eq!(store.cost(|store| _ = store.put([key(7)], b"again")), 0);
    assert_eq!(pin.read(then).get(&key(7)).unwrap().unwrap().value, "then");
}

#[test]
fn a_long_run_of_deleted_keys_is_still_skipped() {
    let caches = Caches::new(64 << 20, true);
    let mut store = new(&caches);
    store.put((0..20_000).map(key), b"job");
    store.write(|txn| drop(txn.delete_range(&between(1, 19_999)).unwrap()));
    settle(&caches);
    for (keys_only, descending) in [(true, false), (true, true), (false, false), (false, true)] {
        let (read, options) =
            (store.keyspace.read(0).unwrap(), RangeOptions { keys_only, descending, ..Default::default() });
        assert_eq!(read.range(&KeyRange::all(), &options).unwrap().count, 2);
        assert_eq!(read.within(2000).range(&KeyRange::all(), &options).unwrap().count, 2);
    }
}

#[test]
fn the_caches_hide_no_damage_from_a_check() {
    let caches = Caches::new(64 << 20, true);
    let (mut store, mut batch) = (new(&caches), WriteBatch::default());
    let put = layout::revision_key(Revision::first_of(store.put((0..100).map(key), &[1; 3000])));
    settle(&caches);
    (0..2).for_each(|_| _ = list(&mut store, 0, 100, &[1; 3000]));
    batch.put(Family::Large, &put, &[2; 3000]);
    store.backend.write(&mut batch).unwrap();
    assert_eq!(list(&mut store, 0, 100, &[1; 3000]), 0);
    assert!(hash::verify(&store.keyspace, 0).is_err());
}

#[test]
fn no_index_is_built_from_a_history_with_a_hole() {
    // The last change of a revision leaves no gap in the numbers.
    for sub in [50, 99] {
        let caches = Caches::new(64 << 20, true);
        let (mut store, mut batch) = (new(&caches), WriteBatch::default());
        let [first, main, _] = [b"1", b"2", b"3"].map(|value| store.put((0..100).map(key), value));
        batch.delete(Family::Undo, &layout::revision_key(Revision { main, sub }));
        store.backend.write(&mut batch).unwrap();
        settle(&caches);
        assert!(store.keyspace.read(first).unwrap().get(&key(sub as u32)).is_err());
    }
}

#[test]
fn a_key_is_read_while_its_change_waits_for_the_backend() {
    let (mut earlier, caches) = (new(&Caches::new(0, false)), Caches::new(1 << 20, true));
    earlier.put((0..100).map(key), b"value");
    let mut store = Store::open(earlier.backend.clone(), &caches);
    store.keys(&KeyRange::all(), false, 0);
    settle(&caches);
    let mut txn = store.writer.begin();
    txn.delete(&key(0)).unwrap();
    txn.finish();
    store.writer.commit_into(1, &mut earlier.writer).unwrap();
    assert!(list(&mut store, 0, 100, b"value") > 0);
}
