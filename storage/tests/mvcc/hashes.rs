//! The hash of the keyspace: its definition, and what happens if it does not match.

use std::sync::Arc;

use daymark_storage::LogId;
use daymark_storage::backend::{Backend, Family, MemBackend, WriteBatch};
use daymark_storage::mvcc::hash::{self, verify};
use daymark_storage::mvcc::{Keyspace, ReadError, Writer, layout};

fn put(writer: &mut Writer, key: &str, value: &str) {
    let mut txn = writer.begin();
    txn.put(key.to_owned().into(), value.to_owned().into(), 0).unwrap();
    txn.finish();
}

fn commit(writer: &mut Writer, index: u64) {
    writer.commit(LogId { term: 1, index }).unwrap();
    writer.publish();
}

fn stored(index: u64) -> Arc<MemBackend> {
    let backend = MemBackend::new();
    let (_, mut writer) = Keyspace::open(backend.clone()).unwrap();
    put(&mut writer, "a", "1");
    put(&mut writer, "b", "2");
    commit(&mut writer, index);
    backend
}

/// Members of one cluster compare these hashes, so they must never change.
#[test]
fn the_hash_of_a_record_is_frozen() {
    assert_eq!(hash::of_record(b"key", b"record", &mut vec![1, 2, 3]), FROZEN);
    assert_ne!(hash::of_record(b"keyr", b"ecord", &mut Vec::new()), FROZEN, "the key ends where it ends");
}

const FROZEN: u128 = 0x1847_8109_c7ce_786d_00c2_cd03_8ced_8247;

#[test]
fn equal_pairs_have_equal_hashes() {
    let hash = |order: [&str; 3]| {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        // In one revision, so that only the order within it differs.
        let mut txn = writer.begin();
        for key in order {
            txn.put(key.to_owned().into(), "v".into(), 0).unwrap();
        }
        txn.finish();
        commit(&mut writer, 1);
        verify(&keyspace, 0).unwrap()
    };
    assert_eq!(hash(["a", "b", "c"]), hash(["a", "b", "c"]));
    assert_ne!(hash(["a", "b", "c"]).to_u32(), hash(["b", "a", "c"]).to_u32(), "the place within a revision counts");
    let (empty, _writer) = Keyspace::open(MemBackend::new()).unwrap();
    assert_eq!((verify(&empty, 0).unwrap().sum, verify(&empty, 1).unwrap().revision), (0, 1));
}

/// The hash of a record does not change until the record is replaced.
#[test]
fn changes_that_are_taken_back_leave_the_hash_right() {
    let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
    for index in 1..7 {
        put(&mut writer, "a", "kept");
        let mut txn = writer.begin();
        txn.put("a".into(), "taken back".into(), 0).unwrap();
        drop(txn);
        if index % 2 == 0 {
            put(&mut writer, "a", "again");
        }
        commit(&mut writer, index);
        verify(&keyspace, 0).unwrap();
    }
}

/// A store of another version: the row is missing, or belongs to an older revision than the data.
#[test]
fn a_missing_or_outdated_hash_is_computed_again() {
    for row in [None, Some(layout::encode_hash(2, 77))] {
        let backend = stored(1);
        let (keyspace, _) = Keyspace::open(backend.clone()).unwrap();
        let right = verify(&keyspace, 0).unwrap();
        let mut batch = WriteBatch::default();
        match row {
            Some(row) => drop(batch.put(Family::Meta, layout::HASH_KEY, &row)),
            None => batch.delete(Family::Meta, layout::HASH_KEY),
        }
        backend.write(&mut batch).unwrap();
        let (keyspace, mut writer) = Keyspace::open(backend.clone()).unwrap();
        assert_eq!(keyspace.hash(0, &|| false).unwrap(), Some(right));
        put(&mut writer, "a", "3");
        commit(&mut writer, 2);
        verify(&keyspace, 0).unwrap();
        assert_eq!(verify(&keyspace, right.revision).unwrap(), right);
    }
}

/// This is the purpose of the full check.
#[test]
fn a_changed_record_is_found() {
    let backend = stored(1);
    let (keyspace, _writer) = Keyspace::open(backend.clone()).unwrap();
    verify(&keyspace, 0).unwrap();
    let mut record = Vec::new();
    assert!(backend.get(Family::Current, b"a", &mut record).unwrap());
    *record.last_mut().unwrap() ^= 1;
    let mut batch = WriteBatch::default();
    batch.put(Family::Current, b"a", &record);
    backend.write(&mut batch).unwrap();
    assert!(matches!(verify(&keyspace, 0), Err(ReadError::Storage(_))));
    assert!(keyspace.hash(0, &|| false).unwrap().is_some(), "it is not read for the hash that is kept");
}

#[test]
fn a_hash_of_everything_ends_when_it_is_given_up() {
    let (keyspace, _writer) = Keyspace::open(stored(1)).unwrap();
    let all = keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap().unwrap();
    assert_eq!(keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap(), Some(all));
    let given_up = || true;
    assert_eq!(keyspace.hash_everything(|_, row| row.len(), &given_up).unwrap(), None);
    assert_eq!(keyspace.hash(1, &given_up).unwrap(), None);
    let (other, _writer) = Keyspace::open(stored(2)).unwrap();
    assert_ne!(other.hash_everything(|_, row| row.len(), &|| false).unwrap(), Some(all), "another log index");
}

/// Members flush at different times, and store the key count index then.
#[test]
fn a_hash_of_everything_is_the_same_before_and_after_a_flush() {
    let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
    put(&mut writer, "a", "1");
    commit(&mut writer, 1);
    let key_counts = || keyspace.meta(layout::KEY_COUNTS_KEY).unwrap();
    let (all, stored) = (keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap(), key_counts());
    keyspace.flush().unwrap();
    assert_ne!(key_counts(), stored);
    assert_eq!(keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap(), all);
}

/// The end of a member's log and its key count index do not belong to the shared state.
#[test]
fn rows_of_a_single_member_are_not_hashed() {
    let hash = |log_end: u64, is_flushed: bool| {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        put(&mut writer, "a", "1");
        writer.commit_with_log(LogId { term: 1, index: 3 }, log_end, daymark_storage::mvcc::Waiting::Allowed).unwrap();
        writer.publish();
        if is_flushed {
            keyspace.flush().unwrap();
        }
        keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap()
    };
    assert_eq!(hash(2, false), hash(4, false));
    assert_eq!(hash(2, true), hash(4, false));
}

#[test]
fn a_state_ahead_of_its_log_records_the_end_of_the_log() {
    let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
    for (index, log_end, said) in [(3, 4, None), (4, 4, Some(4)), (5, 4, Some(4)), (6, 9, None), (9, 9, Some(9))] {
        writer.commit_with_log(LogId { term: 1, index }, log_end, daymark_storage::mvcc::Waiting::Allowed).unwrap();
        writer.publish();
        assert_eq!(keyspace.log_end().unwrap(), said, "at entry {index}");
    }
    commit(&mut writer, 10);
    assert_eq!(keyspace.log_end().unwrap(), None, "who says nothing has a whole log");
}

/// On real files records below the history floor may still be found long after the floor has passed them.
#[cfg(feature = "rocksdb")]
#[test]
fn a_hash_overtaken_by_a_compaction_fails_as_compacted() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    let dir = tempfile::tempdir().unwrap();
    let options = RocksOptions { memory_budget_bytes: 16 << 20, ..RocksOptions::new(dir.path()) };
    let (keyspace, mut writer) = Keyspace::open(RocksBackend::open(options).unwrap()).unwrap();
    ["z", "a", "b"].iter().for_each(|key| put(&mut writer, key, "1"));
    commit(&mut writer, 1);
    let writer = std::cell::RefCell::new(writer);
    // Called for each change on the way back, first for that of `b`.
    let compacts_meanwhile = || {
        let mut writer = writer.borrow_mut();
        if writer.latest_revision() == 4 {
            put(&mut writer, "a", "2");
            writer.compact(5).unwrap();
            commit(&mut writer, 2);
            keyspace.drop_history().unwrap();
        }
        false
    };
    let overtaken = keyspace.hash(2, &compacts_meanwhile);
    assert!(matches!(overtaken, Err(ReadError::Compacted)), "{overtaken:?}");
    verify(&keyspace, 0).unwrap();
}

#[cfg(feature = "rocksdb")]
#[test]
fn a_compaction_does_not_disturb_a_full_hash() {
    use daymark_storage::backend::{RocksBackend, RocksOptions};
    let dir = tempfile::tempdir().unwrap();
    let options = RocksOptions { memory_budget_bytes: 16 << 20, ..RocksOptions::new(dir.path()) };
    let (keyspace, mut writer) = Keyspace::open(RocksBackend::open(options).unwrap()).unwrap();
    // More than are read before the first call.
    (0..1500).for_each(|number| put(&mut writer, &format!("{number:04}"), "1"));
    commit(&mut writer, 1);
    let before = verify(&keyspace, 0).unwrap();
    // Read after that call. Only history has the old value.
    put(&mut writer, "1499", "2");
    commit(&mut writer, 2);
    let (writer, is_compacted) = (std::cell::RefCell::new(writer), std::cell::Cell::new(false));
    let compacts_meanwhile = || {
        if !is_compacted.replace(true) {
            let mut writer = writer.borrow_mut();
            writer.compact(before.revision + 1).unwrap();
            commit(&mut writer, 3);
            keyspace.drop_history().unwrap();
        }
        false
    };
    let read = hash::of_records(&keyspace, before.revision, &compacts_meanwhile).unwrap();
    assert_eq!(read, Some(before));
    assert!(is_compacted.get() && keyspace.has_history_to_drop(), "history was held back, and is no more");
}
