//! Tracks the size of the member's data, in a form that is cheap enough to read for every write. A background thread
//! (`background/upkeep.rs`) measures the size several times a second. Callers get the last measurement plus the bytes
//! that were written after it. The size is used for the quota check, for the admission of large deletes and for the
//! metrics.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};

use daymark_storage::Result;
use daymark_storage::mvcc::Keyspace;
use parking_lot::Mutex;

use super::durability_lag::DurabilityLag;

/// Minimum number of calls of `measure_wanted_uncompressed` between two measurements. A busy member makes four calls a
/// second, so this is a minute.
const UNCOMPRESSED_INTERVAL: u32 = 240;

/// The size of the data. Each write increases the size at once, by the uncompressed size of the written keys and
/// values. The size shrinks only at a measurement, after RocksDB has flushed or compacted files. In all methods,
/// `keyspace` must be this member's key-value store.
#[derive(Default)]
pub struct DataSize {
    /// Bytes of files and of unflushed data when it was measured, minus [`Keyspace::written_bytes`] at that time.
    bytes: AtomicI64,
    /// As `bytes`, but an estimate for the part that the newest state and its history need.
    in_use_bytes: AtomicI64,
    /// As `bytes`, but with the uncompressed size of keys and values instead of the size of files.
    uncompressed_bytes: AtomicI64,
    /// Whether a new measurement of the uncompressed size was requested.
    is_uncompressed_wanted: AtomicBool,
    /// Calls of `measure_wanted_uncompressed` since the uncompressed size was measured.
    steps_since_uncompressed: AtomicU32,
    /// Written bytes that are not durable. The lock is held for a whole measurement, so that the latest one wins.
    unflushed: Mutex<DurabilityLag>,
}

impl DataSize {
    /// The physical size: the database's files, plus the data that the next flush will add to them.
    pub fn bytes(&self, keyspace: &Keyspace) -> u64 {
        with_written(&self.bytes, keyspace)
    }

    /// Estimates the part of [`DataSize::bytes`] that is in use, which means needed for the newest state and its
    /// history.
    pub fn bytes_in_use(&self, keyspace: &Keyspace) -> u64 {
        with_written(&self.in_use_bytes, keyspace)
    }

    /// An upper bound for the uncompressed size of all keys and values. This bound is measured separately, and only on
    /// request. Until its first measurement, the bound is a huge placeholder. Between measurements it only grows. If
    /// the bound is too large to be useful, call [`DataSize::want_uncompressed`].
    pub fn uncompressed_bytes(&self, keyspace: &Keyspace) -> u64 {
        with_written(&self.uncompressed_bytes, keyspace)
    }

    /// Asks the background thread to measure [`DataSize::uncompressed_bytes`] again. Does not wait for the result.
    pub fn want_uncompressed(&self) {
        // Most calls find the flag set, so they avoid the store.
        if !self.is_uncompressed_wanted.load(Ordering::Relaxed) {
            self.is_uncompressed_wanted.store(true, Ordering::Relaxed);
        }
    }

    /// Records how many bytes were written up to the applied log index. Must be called before a flush of RocksDB.
    /// Otherwise the flushed bytes may count twice, as files and as unflushed data.
    pub fn sample(&self, keyspace: &Keyspace) {
        sample(&mut self.unflushed.lock(), keyspace);
    }

    /// Takes the first measurement, at the start of the member. The uncompressed size stays unknown, because reading it
    /// takes long if there are many files.
    pub fn begin(&self, keyspace: &Keyspace) -> Result<()> {
        self.replace_and_measure(keyspace, || Ok(()))
    }

    /// Runs `replace`, which replaces the contents of the keyspace with a snapshot, and then measures the new contents.
    /// Returns the result of `replace`.
    pub fn replace_and_measure<T>(&self, keyspace: &Keyspace, replace: impl FnOnce() -> Result<T>) -> Result<T> {
        // The lock is held until the state is replaced, so that no measurement of the old state is stored afterwards.
        let unflushed = self.unflushed.lock();
        self.uncompressed_bytes.store(UNKNOWN as i64, Ordering::Release);
        self.steps_since_uncompressed.store(UNCOMPRESSED_INTERVAL, Ordering::Relaxed);
        let replaced = replace()?;
        drop(unflushed);
        self.measure(keyspace)?;
        Ok(replaced)
    }

    /// Measures the physical size and the part that is in use.
    pub fn measure(&self, keyspace: &Keyspace) -> Result<()> {
        let mut unflushed = self.unflushed.lock();
        // This comes first: data that is written or flushed meanwhile may count twice until the
        // next measurement, but is never missed.
        let written_bytes = sample(&mut unflushed, keyspace);
        let unflushed_bytes = unflushed.bytes_behind(keyspace.durable_applied()?, written_bytes);
        let size = keyspace.size()?;
        let bytes = size.on_disk_bytes + unflushed_bytes;
        let in_use_bytes = (keyspace.in_use_bytes(&size) + unflushed_bytes).min(bytes);
        self.bytes.store(bytes as i64 - written_bytes as i64, Ordering::Release);
        self.in_use_bytes.store(in_use_bytes as i64 - written_bytes as i64, Ordering::Release);
        Ok(())
    }

    /// Called regularly by the background thread. Measures the uncompressed size if [`DataSize::want_uncompressed`] has
    /// asked for it, but at most about once a minute. The measurement is expensive: RocksDB reads the properties of
    /// every file, and delays writers and new readers meanwhile.
    pub fn measure_wanted_uncompressed(&self, keyspace: &Keyspace) -> Result<()> {
        let steps = self.steps_since_uncompressed.fetch_add(1, Ordering::Relaxed) + 1;
        if steps < UNCOMPRESSED_INTERVAL || !self.is_uncompressed_wanted.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        self.measure_uncompressed(keyspace)
    }

    /// Measures the uncompressed size at once.
    pub fn measure_uncompressed(&self, keyspace: &Keyspace) -> Result<()> {
        let mut unflushed = self.unflushed.lock();
        let written_bytes = sample(&mut unflushed, keyspace);
        let unflushed_bytes = unflushed.bytes_behind(keyspace.durable_applied()?, written_bytes);
        self.steps_since_uncompressed.store(0, Ordering::Relaxed);
        let bytes = keyspace.backend().uncompressed_bytes()?.saturating_add(unflushed_bytes).min(UNKNOWN);
        self.uncompressed_bytes.store(bytes as i64 - written_bytes as i64, Ordering::Release);
        Ok(())
    }
}

/// More than any possible size.
const UNKNOWN: u64 = 1 << 62;

/// Records how much was written until now, and returns it.
fn sample(unflushed: &mut DurabilityLag, keyspace: &Keyspace) -> u64 {
    // This comes first, so that it never includes more than the state that is read next.
    let written_bytes = keyspace.written_bytes();
    unflushed.sample(keyspace.applied().map_or(0, |id| id.index), written_bytes);
    written_bytes
}

fn with_written(measured: &AtomicI64, keyspace: &Keyspace) -> u64 {
    // This comes first, so that `written_bytes` includes what had been written when it was measured.
    let measured = measured.load(Ordering::Acquire);
    u64::try_from(measured + keyspace.written_bytes() as i64).unwrap_or(0)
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
        let mut last = gauge.bytes(&keyspace);
        for index in 1..10 {
            put(&mut writer, index);
            let now = gauge.bytes(&keyspace);
            assert!(now >= last + 1000, "{now} after {last}");
            last = now;
        }
        keyspace.flush().expect("flushed");
        gauge.measure(&keyspace).expect("measured");
        let size = keyspace.size().expect("the size").on_disk_bytes;
        assert_eq!((gauge.bytes(&keyspace), gauge.bytes_in_use(&keyspace)), (size, size));
    }

    #[test]
    fn the_uncompressed_size_is_measured_on_request() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let gauge = DataSize::default();
        gauge.begin(&keyspace).expect("measured");
        let mut fill = |indexes: std::ops::Range<u64>| {
            indexes.for_each(|index| put(&mut writer, index));
            keyspace.flush().expect("flushed");
        };
        let look = || {
            gauge.measure_wanted_uncompressed(&keyspace).expect("measured");
            gauge.uncompressed_bytes(&keyspace)
        };
        fill(1..2);
        assert!(look() >= UNKNOWN, "nobody needs it");
        gauge.want_uncompressed();
        assert!(look() < UNKNOWN);
        // Overwritten values count until it is measured.
        fill(2..20);
        let grown = gauge.uncompressed_bytes(&keyspace);
        gauge.want_uncompressed();
        assert_eq!((1..).find(|_| look() < grown), Some(UNCOMPRESSED_INTERVAL));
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
        assert!(gauge.bytes(&keyspace) > 1000, "{}", gauge.bytes(&keyspace));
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
        assert_eq!(gauge.bytes(&keyspace), on_disk + keyspace.written_bytes() - written);
    }
}
