//! The two sizes of a member, in a form that is cheap enough to read for every write. The size of the *data* counts
//! against the quota. The apply thread counts it, so it is equal on all members. The size of the *files* includes garbage
//! and compression. A background thread (`background/upkeep.rs`) measures it several times a second.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use daymark_storage::Result;
use daymark_storage::mvcc::Keyspace;
use parking_lot::Mutex;

use super::durability_lag::DurabilityLag;

/// The sizes of the data and of the files. In all methods, `keyspace` must be this member's key-value store.
#[derive(Default)]
pub struct DataSize {
    data_bytes: AtomicU64,
    held_bytes: AtomicU64,
    /// Bytes of files and of unflushed data when it was measured, minus [`Keyspace::written_bytes`] at that time.
    file_bytes: AtomicI64,
    /// Written bytes that are not durable. The lock is held for a whole measurement, so that the latest one wins.
    unflushed: Mutex<DurabilityLag>,
}

impl DataSize {
    /// What counts against the quota: the keys, their history, the leases, and the events that bookmarks hold.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes.load(Ordering::Relaxed)
    }

    /// The part of [`DataSize::data_bytes`] that bookmarks hold.
    pub fn held_bytes(&self) -> u64 {
        self.held_bytes.load(Ordering::Relaxed)
    }

    /// Called by the apply thread, before it answers the writes. `held_bytes` is not included in `other_bytes`.
    pub fn set_data(&self, other_bytes: u64, held_bytes: u64) {
        self.data_bytes.store(other_bytes + held_bytes, Ordering::Relaxed);
        self.held_bytes.store(held_bytes, Ordering::Relaxed);
    }

    /// The database's files at the last measurement, plus the uncompressed bytes that were not flushed by then.
    pub fn file_bytes(&self, keyspace: &Keyspace) -> u64 {
        // This comes first, so that `written_bytes` includes what had been written when it was measured.
        let measured = self.file_bytes.load(Ordering::Acquire);
        u64::try_from(measured + keyspace.written_bytes() as i64).unwrap_or(0)
    }

    /// Records how many bytes were written up to the applied log index. Must be called before a flush of RocksDB.
    /// Otherwise the flushed bytes may count twice, as files and as unflushed data.
    pub fn sample(&self, keyspace: &Keyspace) {
        sample(&mut self.unflushed.lock(), keyspace);
    }

    /// Runs `replace`, which replaces the contents of the keyspace with a snapshot, and then measures the new contents.
    /// Returns the result of `replace`.
    pub fn replace_and_measure<T>(&self, keyspace: &Keyspace, replace: impl FnOnce() -> Result<T>) -> Result<T> {
        // The lock is held until the state is replaced, so that no measurement of the old state is stored afterwards.
        let unflushed = self.unflushed.lock();
        let replaced = replace()?;
        drop(unflushed);
        self.measure(keyspace)?;
        Ok(replaced)
    }

    /// Measures the size of the files.
    pub fn measure(&self, keyspace: &Keyspace) -> Result<()> {
        let mut unflushed = self.unflushed.lock();
        // This comes first: data that is written or flushed meanwhile may count twice until the
        // next measurement, but is never missed.
        let written_bytes = sample(&mut unflushed, keyspace);
        let unflushed_bytes = unflushed.bytes_behind(keyspace.durable_applied()?, written_bytes);
        let bytes = keyspace.size()?.on_disk_bytes + unflushed_bytes;
        self.file_bytes.store(bytes as i64 - written_bytes as i64, Ordering::Release);
        Ok(())
    }
}

/// Records how much was written until now, and returns it.
fn sample(unflushed: &mut DurabilityLag, keyspace: &Keyspace) -> u64 {
    // This comes first, so that it never includes more than the state that is read next.
    let written_bytes = keyspace.written_bytes();
    unflushed.sample(keyspace.applied().map_or(0, |id| id.index), written_bytes);
    written_bytes
}

#[cfg(test)]
mod tests {
    use daymark_storage::LogId;
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::Writer;

    use super::*;

    /// Writes a key of 8 bytes and a value of 1000 bytes, as the log entry `index`.
    fn put(writer: &mut Writer, index: u64) {
        let mut txn = writer.begin();
        txn.put(index.to_be_bytes().to_vec().into(), vec![0; 1000].into(), 0).expect("put");
        txn.finish();
        writer.commit(LogId { term: 1, index }).expect("committed");
        writer.publish();
    }

    #[test]
    fn it_grows_with_each_write_and_follows_a_measurement() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let gauge = DataSize::default();
        gauge.measure(&keyspace).expect("measured");
        let mut last = gauge.file_bytes(&keyspace);
        for index in 1..10 {
            put(&mut writer, index);
            let now = gauge.file_bytes(&keyspace);
            assert!(now >= last + 1000, "{now} after {last}");
            last = now;
        }
        keyspace.flush().expect("flushed");
        gauge.measure(&keyspace).expect("measured");
        let size = keyspace.size().expect("the size").on_disk_bytes;
        assert_eq!(gauge.file_bytes(&keyspace), size);
    }

    #[test]
    fn committed_data_counts_before_it_is_published() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let gauge = DataSize::default();
        let mut txn = writer.begin();
        txn.put(vec![1].into(), vec![0; 1000].into(), 0).expect("put");
        txn.finish();
        writer.commit(LogId { term: 1, index: 1 }).expect("committed");
        gauge.sample(&keyspace);
        writer.publish();
        gauge.measure(&keyspace).expect("measured");
        assert!(gauge.file_bytes(&keyspace) > 1000, "{}", gauge.file_bytes(&keyspace));
    }

    /// Regression test: a member was full again right after it had been emptied, because flushed
    /// bytes counted as not flushed, too.
    #[test]
    fn data_flushed_between_two_measurements_counts_once() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let gauge = DataSize::default();
        gauge.measure(&keyspace).expect("measured");
        for index in 1..=100 {
            put(&mut writer, index);
        }
        gauge.sample(&keyspace);
        keyspace.flush().expect("flushed");
        let (on_disk, written) = (keyspace.size().expect("the size").on_disk_bytes, keyspace.written_bytes());
        for index in 101..=110 {
            put(&mut writer, index);
        }
        gauge.measure(&keyspace).expect("measured");
        assert_eq!(gauge.file_bytes(&keyspace), on_disk + keyspace.written_bytes() - written);
    }
}
