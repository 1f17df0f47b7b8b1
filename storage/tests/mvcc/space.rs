//! The disk space that a compaction frees on real files.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, LazyLock};

use daymark_storage::LogId;
use daymark_storage::backend::scope::Scope;
use daymark_storage::backend::{Backend, Direction, Family, RocksBackend, RocksOptions, Span, WriteBatch, for_each};
use daymark_storage::mvcc::layout::{self, FORMAT_LARGE_VALUES};
use daymark_storage::mvcc::{KeyRange, Keyspace, RangeOptions, Revision, Writer, hash};
use xxhash_rust::xxh3::xxh3_64;

struct Store {
    _dir: tempfile::TempDir,
    backend: Arc<RocksBackend>,
    keyspace: Arc<Keyspace>,
    writer: Writer,
    index: u64,
}

/// Bytes that do not compress: a slice of one random block, so large that neighbouring values seldom overlap.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    static BLOCK: LazyLock<Vec<u8>> =
        LazyLock::new(|| (0..1_u64 << 19).flat_map(|n| xxh3_64(&n.to_le_bytes()).to_le_bytes()).collect());
    let start = xxh3_64(&seed.to_le_bytes()) as usize % (BLOCK.len() - len);
    BLOCK[start..start + len].to_vec()
}

impl Store {
    fn new() -> Self {
        Self::with_budget(16 << 20)
    }

    fn with_budget(memory_budget_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions { memory_budget_bytes, ..RocksOptions::new(dir.path()) };
        let backend = RocksBackend::open(options).unwrap();
        let (keyspace, writer) = Keyspace::open(backend.clone()).unwrap();
        Self { _dir: dir, backend, keyspace, writer, index: 0 }
    }

    fn commit(&mut self) {
        self.index += 1;
        self.writer.commit(LogId { term: 1, index: self.index }).unwrap();
        self.writer.publish();
    }

    /// Changes each of some keys, with values that do not compress.
    fn round(&mut self, round: u64) {
        for number in 0..1000u64 {
            let value = noise(round * 1000 + number, 480);
            let mut txn = self.writer.begin();
            txn.put(format!("key{number:04}").into(), value.into(), 0).unwrap();
            txn.finish();
        }
        self.commit();
    }

    fn compact(&mut self) {
        self.writer.compact(self.writer.latest_revision()).unwrap();
        self.commit();
        self.keyspace.flush().unwrap();
        self.backend.wait_for_compactions().unwrap();
        self.keyspace.drop_history().unwrap();
        self.backend.wait_for_compactions().unwrap();
    }

    /// Puts values that do not compress.
    fn put(&mut self, numbers: impl Iterator<Item = u64>, bytes: u64) {
        for number in numbers {
            let value = noise(self.index << 32 | number, bytes as usize);
            let mut txn = self.writer.begin();
            txn.put(format!("key{number:06}").into(), value.into(), 0).unwrap();
            txn.finish();
            if self.writer.batch_bytes() > 1 << 20 {
                self.commit();
            }
        }
        self.commit();
    }

    /// Runs the merges that the keyspace asks for, and returns their number.
    fn collect(&self) -> usize {
        self.collect_if(false)
    }

    fn collect_if(&self, is_urgent: bool) -> usize {
        let next = || self.keyspace.merges().next(0, u64::MAX, is_urgent).unwrap();
        let merges =
            std::iter::from_fn(next).take(100).map(|merge| self.keyspace.merges().run(&merge).unwrap()).count();
        assert!(merges < 100, "merges do not end");
        merges
    }

    fn on_disk(&self) -> u64 {
        self.keyspace.size().unwrap().on_disk_bytes
    }

    fn rows(&self, family: Family) -> usize {
        let everything = Span { start: b"", end: None };
        let mut cursor = self.backend.iterate(family, everything, Direction::Forward).unwrap();
        let mut rows = 0;
        while cursor.item().is_some() {
            rows += 1;
            cursor.advance().unwrap();
        }
        rows
    }
}

#[test]
fn dropped_history_gives_its_files_back() {
    let mut store = Store::new();
    (0..120).for_each(|round| store.round(round));
    store.keyspace.flush().unwrap();
    store.backend.wait_for_compactions().unwrap();
    let (before, records) = (store.on_disk(), store.rows(Family::Undo));
    assert_eq!(records, 120_000);
    assert!(before > 50 << 20, "{before}");
    store.compact();
    // The rest is in files that are too new to have been compacted into the next level.
    let (after, left) = (store.on_disk(), store.rows(Family::Undo));
    assert!(after < before / 3 && left < records / 3, "{before} to {after} bytes, {records} to {left} records");
}

#[test]
fn deleted_keys_leave_nothing_behind() {
    let mut store = Store::new();
    store.round(0);
    let mut txn = store.writer.begin();
    assert_eq!(txn.delete_range(&KeyRange::prefix(b"key")).unwrap().len(), 1000);
    txn.finish();
    store.commit();
    assert_eq!(store.rows(Family::Current), 1000, "tombstones");
    store.compact();
    store.backend.drop_old_tombstones();
    assert_eq!(store.rows(Family::Current), 0);
}

/// The writer caches keys that have changed twice, but not the tombstones of a large delete.
#[test]
fn the_writer_forgets_all_keys_of_a_large_delete() {
    let mut store = Store::new();
    (0..2).for_each(|round| store.round(round));
    let mut txn = store.writer.begin();
    assert_eq!(txn.delete_range(&KeyRange::prefix(b"key")).unwrap().len(), 1000);
    txn.finish();
    store.commit();
    store.round(2);
    let found = store.keyspace.read(0).unwrap().range(&KeyRange::all(), &RangeOptions::default()).unwrap();
    assert_eq!(found.kvs.iter().filter(|kv| kv.version == 1).count(), 1000);
    hash::verify(&store.keyspace, 0).unwrap();
}

/// A tenth of the keys is never rewritten, so no file is garbage as a whole.
#[test]
fn space_returns_without_a_defragmentation() {
    for (keys, bytes, is_separate) in [(400, 100_000, true), (400, 100_000, false), (10_000, 4000, true)] {
        let mut store = Store::new();
        if is_separate {
            store.writer.raise_format(FORMAT_LARGE_VALUES);
        }
        store.put(0..keys, bytes);
        for _ in 0..2 {
            store.put((0..keys).filter(|number| number % 10 != 0), bytes);
        }
        store.compact();
        store.collect();
        assert!(store.on_disk() < 40_000_000 * 3 / 2, "{} after rewrites of {bytes} bytes", store.on_disk());
        let mut txn = store.writer.begin();
        (0..keys)
            .filter(|number| number % 10 != 0)
            .for_each(|number| drop(txn.delete(format!("key{number:06}").as_bytes()).unwrap()));
        txn.finish();
        store.compact();
        store.collect();
        assert!(store.on_disk() < 4_000_000 + (10 << 20), "{} after deletes of {bytes} bytes", store.on_disk());
        hash::verify(&store.keyspace, 0).unwrap();
    }
}

/// RocksDB also merges by itself, and tells nobody which values it has dropped.
#[test]
fn space_returns_after_merges_that_nobody_asked_for() {
    // Without the two keys that stay, no file is left where the dropped values were.
    for kept in [&[][..], &[0, 999]] {
        let mut store = Store::new();
        store.writer.raise_format(FORMAT_LARGE_VALUES);
        store.put(0..1000, 100_000);
        store.keyspace.flush().unwrap();
        let end = layout::revision_key(Revision::first_of(store.writer.latest_revision()));
        store.put(1000..1200, 100_000);
        let mut txn = store.writer.begin();
        for number in (0..1200).filter(|number| !kept.contains(number)) {
            txn.delete(format!("key{number:06}").as_bytes()).unwrap();
        }
        txn.finish();
        store.compact();
        store.backend.merge(Family::Large, Span { start: b"", end: Some(&end) }).unwrap();
        assert!(store.on_disk() > 15_000_000, "the later files are left: {}", store.on_disk());
        store.collect();
        assert!(store.on_disk() < 9_000_000, "{} with {kept:?}", store.on_disk());
    }
}

#[test]
fn a_compaction_just_before_a_merge_is_not_forgotten() {
    // RocksDB then flushes only when it is asked to, and leaves the three files of history where they are.
    let mut store = Store::with_budget(RocksOptions::MEMORY_BUDGET_BYTES);
    (0..6).for_each(|round| store.round(round));
    store.compact();
    let early = store.keyspace.merges().next(0, u64::MAX, true).unwrap().expect("there is garbage");
    assert_eq!(early.family, Family::Undo);
    // That merge also takes the file that begins at its end.
    store.round(6);
    store.keyspace.flush().unwrap();
    (7..13).for_each(|round| store.round(round));
    store.compact();
    store.keyspace.merges().run(&early).unwrap();
    store.collect_if(true);
    assert_eq!(store.rows(Family::Undo), 1, "only the record of the floor is needed");
}

#[test]
fn merges_of_compressed_values_free_only_the_excess() {
    let mut store = Store::with_budget(RocksOptions::MEMORY_BUDGET_BYTES);
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    for file in 0..12 {
        let mut txn = store.writer.begin();
        for number in 0..100 {
            let value = [noise(file * 100 + number, 20_000), vec![0; 40_000]].concat();
            txn.put(format!("{number:02}/{file}").into(), value.into(), 0).unwrap();
        }
        txn.finish();
        store.commit();
        store.keyspace.flush().unwrap();
    }
    // Each file becomes 55 % garbage, and half is allowed. Four files hold the difference and a sixteenth more.
    let mut txn = store.writer.begin();
    txn.delete_range(&KeyRange::from_wire(&"00".into(), &"55".into())).unwrap();
    txn.finish();
    store.compact();
    store.collect();
    assert_eq!(store.rows(Family::Large), 1200 - 4 * 55);
}

#[test]
fn incompressible_garbage_is_freed_beside_compressed_values() {
    let mut store = Store::with_budget(RocksOptions::MEMORY_BUDGET_BYTES);
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    let mut txn = store.writer.begin();
    (0..200).for_each(|number| drop(txn.put(format!("live{number}").into(), vec![0; 100_000].into(), 0).unwrap()));
    txn.finish();
    store.commit();
    store.keyspace.flush().unwrap();
    store.put(0..150, 100_000);
    store.put(0..150, 1);
    store.compact();
    store.collect();
    assert_eq!(store.rows(Family::Large), 200);
}

#[test]
fn many_small_tombstones_are_merged_without_a_scan() {
    let mut store = Store::with_budget(RocksOptions::MEMORY_BUDGET_BYTES);
    store.put(0..40_000, 1);
    let mut txn = store.writer.begin();
    txn.delete_range(&KeyRange::all()).unwrap();
    txn.finish();
    store.put(0..10, 1);
    while store.keyspace.key_count().is_none() {
        store.keyspace.maintain_key_counts(100_000).unwrap();
    }
    store.compact();
    store.collect();
    assert_eq!(store.rows(Family::Current), 10);
}

/// RocksDB reports no error for a merge that is aborted after its filter has seen the values.
#[test]
fn dead_values_are_forgotten_only_after_a_complete_merge() {
    for is_aborted in [false, true] {
        let mut store = Store::with_budget(RocksOptions::MEMORY_BUDGET_BYTES);
        store.writer.raise_format(FORMAT_LARGE_VALUES);
        (0..2).for_each(|_| store.put(0..100, 100_000));
        store.compact();
        let (merges, dead) = (store.keyspace.merges(), store.backend.dead_values());
        let merge = merges.next(0, u64::MAX, true).unwrap().expect("there is garbage");
        if is_aborted {
            dead.within(Span::ALL).iter().for_each(|(key, _)| assert!(dead.leave_out(key)));
            merges.stop();
        }
        assert!(merges.run(&merge).is_ok() || is_aborted);
        let left = if is_aborted { 100 } else { 0 };
        assert_eq!((store.rows(Family::Large), dead.within(Span::ALL).len()), (100 + left, left));
    }
}

#[test]
fn dead_values_are_found_again_after_a_restart() {
    let mut store = Store::new();
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    (0..2).for_each(|_| store.put(0..200, 100_000));
    store.compact();
    let Store { _dir, backend, keyspace, writer, index } = store;
    drop((backend, keyspace, writer));
    let backend = RocksBackend::open(RocksOptions::new(_dir.path())).unwrap();
    let (keyspace, writer) = Keyspace::open(backend.clone()).unwrap();
    let store = Store { _dir, backend, keyspace, writer, index };
    store.keyspace.drop_history().unwrap();
    store.keyspace.reclaim().unwrap();
    assert_eq!((store.rows(Family::Large), store.backend.dead_values().within(Span::ALL).len()), (200, 0));
}

/// Live keys lie between the deleted ones, so scans cannot skip them.
#[test]
fn tombstones_are_merged_once_scans_have_wasted_enough() {
    let mut store = Store::new();
    store.put(0..5000, 8);
    let mut txn = store.writer.begin();
    (0..5000)
        .filter(|number| number % 50 != 0)
        .for_each(|number| drop(txn.delete(format!("key{number:06}").as_bytes()).unwrap()));
    txn.finish();
    store.commit();
    let scan =
        |store: &Store| store.keyspace.read(0).unwrap().range(&KeyRange::all(), &RangeOptions::default()).unwrap();
    (0..20).for_each(|_| assert_eq!(scan(&store).count, 100));
    assert_eq!(store.collect(), 0, "somebody may still ask for what was there");
    store.compact();
    scan(&store);
    assert_eq!((store.collect(), store.rows(Family::Current)), (0, 5000), "one scan is not worth a merge");
    (0..20).for_each(|_| assert_eq!(scan(&store).count, 100));
    assert_eq!((store.collect(), store.rows(Family::Current)), (1, 100));
}

#[test]
fn deleted_rows_of_a_table_are_merged_once_scans_suffer() {
    for (family, tenant) in [(Family::Lease, None), (Family::Meta, None), (Family::Lease, Some(7))] {
        let (store, mut batch) = (Store::new(), WriteBatch::default());
        let own: Arc<dyn Backend> = store.backend.clone();
        let backend = tenant.map_or(own.clone(), |id| Scope::new(own, id));
        let keys = || (0..5000).map(|number| format!("a{number}"));
        let merges_after_scans = || {
            for _ in 0..20 {
                let span = Span { start: b"a", end: Some(b"b") };
                for_each(&*backend, family, span, &mut |_, _| ControlFlow::Continue(())).unwrap();
            }
            store.collect()
        };
        keys().for_each(|key| _ = batch.put(family, key.as_bytes(), b""));
        backend.write(&mut batch).unwrap();
        assert_eq!(merges_after_scans(), 0, "live rows are no waste");
        keys().for_each(|key| batch.delete(family, key.as_bytes()));
        backend.write(&mut batch).unwrap();
        assert_eq!([merges_after_scans(), merges_after_scans()], [1, 0], "{family:?} of {tenant:?}");
    }
}

#[test]
fn a_view_of_the_tables_rewrites_no_file() {
    let mut store = Store::new();
    store.writer.raise_format(FORMAT_LARGE_VALUES);
    for round in 0..12 {
        store.put(round * 10..round * 10 + 10, 5000);
        store.keyspace.flush().unwrap();
    }
    store.put(0..1, 1);
    let files = || {
        store.backend.wait_for_compactions().unwrap();
        store.backend.files().unwrap()
    };
    let before = files();
    drop(store.keyspace.pin().tables().unwrap());
    assert_eq!(files(), before);
}

/// A cursor skips the versions that were replaced before it was opened, but not those that it, or a view, still shows.
#[test]
fn cursors_show_their_own_moment_among_many_versions() {
    let (store, mut batch, mut latest) = (Store::new(), WriteBatch::default(), BTreeMap::new());
    let (backend, mut moments) = (&*store.backend, Vec::new());
    for step in 0..6000_u64 {
        // Some keys get a thousand versions, and others a few.
        let random = xxh3_64(&step.to_le_bytes());
        let (key, value) = (vec![random.trailing_zeros() as u8; 1 + (random >> 62) as usize], step.to_be_bytes());
        if random.is_multiple_of(7) {
            batch.delete(Family::Lease, &key);
            latest.remove(&key);
        } else {
            batch.put(Family::Lease, &key, &value);
            latest.insert(key, value.to_vec());
        }
        backend.write(&mut batch).unwrap();
        if step % 97 == 0 {
            let cursor = backend.iterate(Family::Lease, Span::ALL, Direction::Forward).unwrap();
            moments.push((latest.clone(), cursor, backend.view()));
        }
        if step == 4000 {
            backend.flush().unwrap();
        }
    }
    for (expected, cursor, view) in moments {
        for mut cursor in [cursor, view.iterate(Family::Lease, Span::ALL).unwrap()] {
            for (key, value) in &expected {
                assert_eq!(cursor.item(), Some((&key[..], &value[..])));
                cursor.advance().unwrap();
            }
            assert_eq!(cursor.item(), None);
        }
    }
}
