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

#[test]
fn a_store_that_fits_is_read_and_written_without_lookups() {
    for len in [100, 5000] {
        let caches = Caches::new(64 << 20, true);
        let mut store = new(&caches);
        let then = store.put((0..300).map(key), &vec![1; len]);
        settle(&caches);
        let written = store.cost(|store| {
            store.writer.read_ahead((200..350).map(key)).unwrap();
            store.put((0..400).map(key), &vec![2; len]);
        });
        assert_eq!(
            [written, list(&mut store, then, 300, &vec![1; len]), list(&mut store, 0, 400, &vec![2; len])],
            [0; 3]
        );
        let before = store.backend.looked_up();
        let history = store.keyspace.history(then, then + 1, None, true, usize::MAX).unwrap();
        assert_eq!((history.events_by_revision.len(), store.backend.looked_up()), (2, before));
    }
}

#[test]
fn after_a_restart_only_reads_fill_the_caches() {
    for value in [vec![1; 100], vec![1; 5000]] {
        let (mut earlier, caches) = (new(&Caches::new(0, false)), Caches::new(64 << 20, true));
        let [then, ..] = [(); 5].map(|()| earlier.put((0..300).map(key), &value));
        let mut store = Store::open(earlier.backend, &caches);
        settle(&caches);
        assert_eq!(caches.usage().index_bytes + caches.usage().value_bytes, 0);
        assert!(list(&mut store, 0, 300, &value) >= 300);
        settle(&caches);
        assert_eq!([0, then, then].map(|revision| list(&mut store, revision, 300, &value)), [0, 300, 0]);
    }
}

#[test]
fn compactions_and_closed_stores_free_their_memory() {
    let caches = Caches::new(64 << 20, true);
    let mut store = new(&caches);
    store.put((0..1000).map(key), b"value");
    settle(&caches);
    let first = caches.usage();
    (0..5).for_each(|_| _ = store.put((0..2000).map(key), b"value"));
    store.write(|txn| drop(txn.delete_range(&between(1000, 2000)).unwrap()));
    assert!(caches.usage().index_bytes > 4 * first.index_bytes);
    compact(&mut store);
    assert_eq!(caches.usage(), first);
    drop(store);
    settle(&caches);
    assert_eq!(caches.usage().index_bytes + caches.usage().value_bytes, 0);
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
        assert_eq!(list(store, 0, 100, &value), 0);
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
    assert_eq!([5, 25, 25, 25, 5, 5].map(&mut cycle), [true, false, false, false, true, true]);
    assert_eq!(small.cost(|store| drop(store.keys(&KeyRange::all(), false, 0))), 0);
}

#[test]
fn an_index_returns_when_a_few_large_values_have_replaced_many_small_ones() {
    let caches = Caches::new(1 << 20, true);
    let mut store = new(&caches);
    store.put((0..100).map(key), b"");
    settle(&caches);
    store.put((0..10_000).map(key), b"");
    assert_eq!(caches.usage().stores_too_large, 1);
    store.write(|txn| drop(txn.delete_range(&KeyRange::all()).unwrap()));
    for _ in 0..4 {
        store.put((0..100).map(key), &[7; 20_000]);
        compact(&mut store);
    }
    assert_eq!(caches.usage().stores_too_large, 0);
}

#[test]
fn compacted_values_leave_the_cache_without_an_index() {
    let caches = Caches::new(64 << 20, false);
    let mut store = new(&caches);
    for _ in 0..10 {
        store.put((0..10).map(key), &[7; 10_000]);
    }
    assert!(caches.usage().value_bytes > 1_000_000);
    compact(&mut store);
    assert!(caches.usage().value_bytes < 200_000);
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
    for descending in [false, true] {
        assert_eq!(store.keys(&KeyRange::all(), descending, 0).len(), 2);
        let (read, options) = (store.keyspace.read(0).unwrap(), RangeOptions { descending, ..RangeOptions::default() });
        assert_eq!(read.within(2000).range(&KeyRange::all(), &options).unwrap().count, 2);
    }
}

#[test]
fn the_caches_hide_no_damage_from_a_check() {
    let caches = Caches::new(64 << 20, true);
    let (mut store, mut batch) = (new(&caches), WriteBatch::default());
    let put = layout::revision_key(Revision::first_of(store.put((0..100).map(key), &[1; 3000])));
    settle(&caches);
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
