//! [`RocksBackend`], the implementation of [`Backend`] that stores a member's state in RocksDB. The server opens the
//! backend at startup and passes it to the module `mvcc`, which builds etcd's revisioned keyspace on top. No other
//! module calls RocksDB.
//!
//! RocksDB's own write-ahead log is off, because the Raft log is replayed after a crash instead. All column families
//! are flushed atomically, so a crash leaves exactly the state after some earlier write batch.

#![allow(clippy::disallowed_methods, reason = "RocksDB has its own files")]

mod batches;
mod copy;
mod errors;
mod families;
mod filters;
mod fit;
mod hidden_rows;
mod options;
mod reads;
mod salvage;
mod tables;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::RwLock;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    Cache, ColumnFamilyDescriptor, CompactOptions, ErrorKind, FlushOptions, Range, ReadOptions, ReadTier,
    WaitForCompactOptions, WriteBufferManager, WriteOptions,
};

use super::scope::Scopes;
use super::{
    Backend, BackendMemory, BackendSize, CopyMode, Cursor, DataFile, DeadValues, Direction, FLUSH_SPARE_BYTES, Family,
    Span, View, VisitValue, Waste, WastedScans, WriteBatch, waiting,
};
use crate::disk::{Disk, RealDisk};
use crate::error::{Result, StorageError};
use crate::mvcc::{Revision, layout};

pub use options::RocksOptions;
pub use salvage::copy_intact;

use errors::{explain, is_stall};
use families::{Database, Db, Handle};
use filters::Garbage;
use hidden_rows::HiddenRows;
use options::{Sizes, database_options, family_options};

/// Checks for free space before a flush, and the pause between them. A compaction that fills the
/// disk fails and frees its files within a second or two.
const SPACE_CHECKS_MAX: u32 = 100;
const SPACE_CHECK_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two looks at a RocksDB that delays or stops writes. RocksDB grants a delayed rate in such steps.
const STALL_PAUSE: Duration = Duration::from_millis(1);

/// A write batch up to this size is kept while RocksDB writes its copy, so that the write can be repeated after the disk
/// was full. Only a large delete is larger. The member has reserved disk space for it, and memory for two copies, not three.
const REPEATABLE_BYTES_MAX: usize = 16 << 20;

/// Memory budget to read a few rows of a copy.
const READ_ONLY_BUDGET_BYTES: usize = 8 << 20;

thread_local! {
    /// By default RocksDB counts each comparison of keys and much else for each thread. Only `hidden_rows` needs that.
    static COUNTERS_OFF: () = rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
}

/// A RocksDB database with one column family for each [`Family`].
pub struct RocksBackend {
    // Fixed after construction.
    dir: PathBuf,
    db: Database,
    /// A flush names its families, and holds this so that none is added meanwhile. It would miss that one's part of a
    /// write batch.
    families_stay: RwLock<()>,
    cache: Cache,
    memtables: WriteBufferManager,
    read: ReadOptions,
    read_once: ReadOptions,
    read_durable: ReadOptions,
    read_at_once: ReadOptions,
    write: WriteOptions,
    write_at_once: WriteOptions,
    // Shared with the compaction filters.
    garbage: Arc<Garbage>,
    wasted_scans: WastedScans,
    options: RocksOptions,
    sizes: Sizes,
    /// Whether a write waits while RocksDB has stopped for lack of disk space.
    waits_for_space: AtomicBool,
    /// The number of writes that wait now.
    waiting_writes: AtomicUsize,
    /// Declared after `db`, so that the database is closed before its files are removed.
    retired: Retired,
}

/// Removes the directory of a replaced backend when it is dropped.
struct Retired {
    is_set: AtomicBool,
    dir: PathBuf,
}

impl Drop for Retired {
    fn drop(&mut self) {
        if !self.is_set.load(Ordering::Acquire) {
            return;
        }
        if let Err(error) = RealDisk::new().remove_dir(&self.dir) {
            tracing::warn!(%error, "the files of a replaced state are left until the next start");
        }
    }
}

impl RocksBackend {
    /// Opens or creates a database. Fails if an existing database lacks its `CURRENT` file or a column family. Without
    /// this check, RocksDB would silently create an empty database or an empty family.
    pub fn open(options: RocksOptions) -> Result<Arc<Self>> {
        Self::open_in(&RealDisk::new(), options)
    }

    /// Like [`RocksBackend::open`]. The directory is created through `disk`: RocksDB syncs the files in it, but not the
    /// name of the directory, which a power cut could remove with all of them.
    fn open_in(disk: &dyn Disk, options: RocksOptions) -> Result<Arc<Self>> {
        disk.create_dir_all(&options.dir)?;
        Self::open_as(options, CopyMode::ReadWrite)
    }

    /// Opens a database without the checks of [`RocksBackend::open`].
    pub fn open_as(options: RocksOptions, mode: CopyMode) -> Result<Arc<Self>> {
        let dir = options.dir.clone();
        let stored = families::check(&dir)?;
        let cache = Cache::new_hyper_clock_cache(options.memory_budget_bytes, 0);
        let volume_bytes = RealDisk::new().volume_bytes(&dir).unwrap_or(u64::MAX);
        let sizes = options.sizes(volume_bytes);
        let memtables =
            WriteBufferManager::new_write_buffer_manager_with_cache(sizes.memtable_bytes, false, cache.clone());
        let garbage = Arc::<Garbage>::default();
        let database = database_options(&options, &memtables).map_err(|error| explain(&dir, error))?;
        let mut families = Vec::new();
        for &family in stored {
            let options = family_options(&options, family, &sizes, &cache, &garbage);
            let options = options.map_err(|error| explain(&dir, error))?;
            families.push(ColumnFamilyDescriptor::new(family.name(), options));
        }
        let opened = match mode {
            CopyMode::ReadWrite => Db::open_cf_descriptors(&database, &dir, families),
            CopyMode::ReadOnly => Db::open_cf_descriptors_read_only(&database, &dir, families, false),
        };
        let db = Database::new(opened.map_err(|error| explain(&dir, error))?);
        let mut read_durable = ReadOptions::default();
        read_durable.set_read_tier(ReadTier::Persisted);
        let mut write = WriteOptions::default();
        write.disable_wal(true);
        let mut write_at_once = WriteOptions::default();
        write_at_once.disable_wal(true);
        write_at_once.set_no_slowdown(true);
        let mut read_at_once = ReadOptions::default();
        read_at_once.set_read_tier(ReadTier::BlockCache);
        let mut read_once = ReadOptions::default();
        read_once.fill_cache(false);
        let read = ReadOptions::default();
        let retired = Retired { is_set: AtomicBool::new(false), dir: dir.clone() };
        Ok(Arc::new(Self {
            dir,
            db,
            families_stay: RwLock::default(),
            cache,
            memtables,
            read,
            read_once,
            read_durable,
            read_at_once,
            write,
            write_at_once,
            garbage,
            wasted_scans: WastedScans::default(),
            waits_for_space: options.waits_for_space.into(),
            waiting_writes: AtomicUsize::new(0),
            options,
            sizes,
            retired,
        }))
    }

    /// Waits until RocksDB has nothing to flush or compact.
    pub fn wait_for_compactions(&self) -> Result<()> {
        let waited = self.db.wait_for_compact(&WaitForCompactOptions::default());
        waited.map_err(|error| explain(&self.dir, error))
    }

    /// Compacts all of `Family::Current`, the column family with the newest record of each key. This removes the
    /// tombstones of all keys that were deleted at or below the revision given to [`Backend::set_history_floor`].
    pub fn drop_old_tombstones(&self) {
        self.db.compact_range_cf(self.family(Family::Current), None::<&[u8]>, None::<&[u8]>);
    }

    /// Makes a checkpoint without hard links.
    fn checkpoint_by_copying(&self, dir: &Path) -> Result<()> {
        self.flush()?;
        self.db.disable_file_deletions().map_err(|error| explain(&self.dir, error))?;
        let copied = copy::copy_database(&RealDisk::new(), &self.dir, dir);
        self.db.enable_file_deletions().map_err(|error| explain(&self.dir, error))?;
        copied
    }

    /// Creates [`Family::Tenants`] if `batch` is the first to change it.
    fn add_family_for(&self, batch: &WriteBatch) -> Result<()> {
        if !self.lacks_family_for(batch) {
            return Ok(());
        }
        let (_alone, family) = (self.families_stay.write(), Family::Tenants);
        if !self.has(family) {
            let options = family_options(&self.options, family, &self.sizes, &self.cache, &self.garbage);
            let created = options.and_then(|options| self.db.create_cf(family.name(), &options));
            created.map_err(|error| explain(&self.dir, error))?;
            self.db.remember(family);
        }
        Ok(())
    }

    fn lacks_family_for(&self, batch: &WriteBatch) -> bool {
        batch.has_tenants() && !self.has(Family::Tenants)
    }

    fn has(&self, family: Family) -> bool {
        self.db.handle(family).is_some()
    }

    /// The families that the database has.
    fn families(&self) -> impl Iterator<Item = Family> {
        Family::STORED.into_iter().filter(|family| self.has(*family))
    }

    fn family(&self, family: Family) -> &Handle<'_> {
        // Every read and write passes here first.
        COUNTERS_OFF.with(|()| ());
        self.db.handle(family).expect("a family is made before it is used, and never dropped")
    }

    /// Compacts all files that overlap with `span`, down to the last level.
    fn rewrite(&self, family: Family, span: Span<'_>) -> Result<()> {
        if !self.has(family) {
            return Ok(());
        }
        let mut options = CompactOptions::default();
        // Automatic compactions continue meanwhile.
        options.set_exclusive_manual_compaction(false);
        let start = (!span.start.is_empty()).then_some(span.start);
        self.wait_for_admission()?;
        // RocksDB does not report whether a manual compaction has succeeded.
        let before = self.failures()?;
        self.db.compact_range_cf_opt(self.family(family), start, span.end, &options);
        if self.failures()? > before {
            // After damage RocksDB refuses all writes, and gives that as the reason.
            self.wait_for_admission()?;
            let dir = self.dir.display();
            let what = format!(
                "{dir}: merging files has failed: the disk is full, or the log of the process names another reason"
            );
            return Err(StorageError::Backend { what });
        }
        self.wasted_scans.forget(family, span);
        Ok(())
    }

    /// Writes the changes of `batch`. With `drains`, the batch is freed while it is copied.
    fn write_copy(&self, batch: &mut WriteBatch, drains: bool) -> Result<()> {
        loop {
            let copy = self.copy_of(batch, drains);
            self.wait_for_admission()?;
            // A drained batch cannot be repeated, so it waits inside RocksDB if a stall begins in this very moment.
            match self.db.write_opt(copy, if drains { &self.write } else { &self.write_at_once }) {
                Err(error) if is_stall(&error) => {}
                written => return written.map_err(|error| explain(&self.dir, error)),
            }
        }
    }

    /// Waits while RocksDB delays or stops writes, because flushes or merges are behind. Fails while it has stopped after
    /// an error. No flush may be requested then: RocksDB goes on only once its queue of flushes is empty, and takes a
    /// second to refuse each one.
    ///
    /// A write must not wait for that inside RocksDB, where it holds the queue of writers. If the awaited flush finds the
    /// disk full, the recovery needs that queue, and both wait forever. Empty writes keep RocksDB's rate, because it
    /// charges each write with the size of the one before.
    fn wait_for_admission(&self) -> Result<()> {
        loop {
            match self.db.write_opt(rocksdb::WriteBatch::default(), &self.write_at_once) {
                Err(error) if is_stall(&error) => thread::park_timeout(STALL_PAUSE),
                admitted => return admitted.map_err(|error| explain(&self.dir, error)),
            }
        }
    }

    /// Repeats `write` while it fails for lack of space. After a flush has found the disk full, RocksDB refuses each
    /// write before it begins it. It looks for free space every five seconds, and then goes on by itself.
    fn until_written(&self, mut write: impl FnMut() -> Result<()>) -> Result<()> {
        let mut has_waited = false;
        loop {
            match write() {
                Err(StorageError::Full { .. }) if self.waits_for_space.load(Ordering::Relaxed) => {
                    if !std::mem::replace(&mut has_waited, true) {
                        self.waiting_writes.fetch_add(1, Ordering::Relaxed);
                        let remedy = "free space on its volume, or make that larger";
                        tracing::warn!(directory = %self.dir.display(), remedy, "the disk is full: the state waits for space");
                    }
                    thread::park_timeout(SPACE_CHECK_PAUSE);
                }
                written => {
                    if has_waited {
                        self.waiting_writes.fetch_sub(1, Ordering::Relaxed);
                    }
                    return written;
                }
            }
        }
    }

    /// Number of flushes and compactions that have failed since the start.
    fn failures(&self) -> Result<u64> {
        let count = self.db.property_int_value("rocksdb.background-errors");
        Ok(count.map_err(|error| explain(&self.dir, error))?.unwrap_or(0))
    }

    fn sum_property(&self, name: &'static str) -> Result<u64> {
        self.families().map(|family| self.property(family, name)).sum()
    }

    fn property(&self, family: Family, name: &'static str) -> Result<u64> {
        let value = self.db.property_int_value_cf(self.family(family), name);
        Ok(value.map_err(|error| explain(&self.dir, error))?.unwrap_or(0))
    }
}

impl Drop for RocksBackend {
    fn drop(&mut self) {
        if self.retired.is_set.load(Ordering::Acquire) {
            self.db.drop_families();
        }
    }
}

impl Backend for RocksBackend {
    fn path(&self) -> &Path {
        &self.dir
    }

    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.lookup(family, key, out, if waiting::is_forbidden() { &self.read_at_once } else { &self.read })
    }

    fn are_reads_slow(&self) -> bool {
        reads::daymark_reads_are_slow()
    }

    fn get_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        self.lookup_many(family, keys, &self.read, visit)
    }

    fn get_many_once(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        let Some((first, others)) = keys.split_at_checked(1) else { return Ok(()) };
        // The first key puts the index of its file into the cache. Each call would otherwise read that index again.
        self.lookup_many(family, first, &self.read, visit)?;
        self.lookup_many(family, others, &self.read_once, &mut |place, value| visit(1 + place, value))
    }

    fn get_durable(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.lookup(family, key, out, &self.read_durable)
    }

    fn iterate(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        let hidden = HiddenRows::of(&self.wasted_scans, family, span);
        self.of_present(direction, || self.cursor(family, span, direction, ReadOptions::default(), hidden))
    }

    fn iterate_once(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.of_present(direction, || self.cursor(family, span, direction, options, None))
    }

    fn view(&self) -> Box<dyn View + '_> {
        Box::new(reads::RocksView { backend: self, snapshot: self.db.snapshot() })
    }

    fn write(&self, batch: &mut WriteBatch) -> Result<()> {
        self.until_written(|| self.add_family_for(batch)).inspect_err(|_| batch.clear())?;
        let written = match batch.byte_len() <= REPEATABLE_BYTES_MAX {
            true => self.until_written(|| self.write_copy(batch, false)),
            false => self.until_written(|| self.wait_for_admission()).and_then(|()| self.write_copy(batch, true)),
        };
        batch.clear();
        written
    }

    fn write_at_once(&self, batch: &mut WriteBatch) -> Result<bool> {
        if self.lacks_family_for(batch) {
            return Ok(false);
        }
        let Err(error) = self.db.write_opt(self.copy_of(batch, false), &self.write_at_once) else {
            batch.clear();
            return Ok(true);
        };
        // RocksDB refuses these writes before it begins them.
        match (error.kind(), explain(&self.dir, error)) {
            (ErrorKind::Incomplete, _) | (_, StorageError::Full { .. }) => Ok(false),
            (_, error) => Err(error),
        }
    }

    fn flush(&self) -> Result<()> {
        let disk = RealDisk::new();
        let wanted = self.memtables.get_usage() as u64 + FLUSH_SPARE_BYTES;
        wait_for_space(|| disk.has_space(&self.dir, wanted));
        // After a flush that has failed, RocksDB refuses all writes. One that is not begun does no harm.
        if !disk.has_space(&self.dir, self.size()?.flush_bytes_min()) {
            return Err(StorageError::Full { path: self.dir.clone() });
        }
        self.wait_for_admission()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let _stay = self.families_stay.read();
        let families: Vec<_> = self.families().map(|family| self.family(family)).collect();
        self.db.flush_cfs_opt(&families, &options).map_err(|error| explain(&self.dir, error))
    }

    fn drop_files_below(&self, family: Family, key: &[u8]) -> Result<()> {
        // RocksDB removes files that lie within the interval, including its end, but `key` must stay.
        let Some(end) = last_below(key) else { return Ok(()) };
        let dropped = self.db.delete_file_in_range_cf(self.family(family), &[][..], &end[..]);
        dropped.map_err(|error| explain(&self.dir, error))
    }

    fn drop_files_of(&self, ids: std::ops::Range<u64>) -> Result<()> {
        // The end is included, but it is shorter than any row of the next tenant.
        let (Some(family), [start, end]) =
            (self.db.handle(Family::Tenants), [ids.start, ids.end].map(u64::to_be_bytes))
        else {
            return Ok(());
        };
        self.db.delete_file_in_range_cf(family, start, end).map_err(|error| explain(&self.dir, error))
    }

    fn set_history_floor(&self, revision: i64) {
        self.garbage.own.floor.store(revision, Ordering::Release);
    }

    fn dead_values(&self) -> &DeadValues {
        &self.garbage.own.values
    }

    fn scopes(&self) -> &Scopes {
        &self.garbage.scopes
    }

    fn note_waste(&self, waste: Waste) {
        self.wasted_scans.add(waste);
    }

    fn wasteful_ranges(&self, steps_min: usize) -> Vec<Waste> {
        self.wasted_scans.above(steps_min)
    }

    fn files(&self) -> Result<Vec<DataFile>> {
        let files = self.db.live_files().map_err(|error| explain(&self.dir, error))?;
        let known = |file: rocksdb::LiveFile| {
            let family = self.families().find(|family| family.name() == file.column_family_name)?;
            Some(DataFile {
                family,
                first: file.start_key?,
                last: file.end_key?,
                bytes: file.size as u64,
                rows: file.num_entries,
            })
        };
        Ok(files.into_iter().filter_map(known).collect())
    }

    fn bytes_below(&self, family: Family, key: &[u8]) -> u64 {
        let Some(family) = self.db.handle(family) else { return 0 };
        self.db.get_approximate_sizes_cf(family, &[Range::new(b"", key)]).into_iter().sum()
    }

    fn merge(&self, family: Family, span: Span<'_>) -> Result<()> {
        // Flush first, because RocksDB would otherwise flush without a check for free space. The large values that
        // are worth a merge have been flushed long ago.
        if family != Family::Large {
            self.flush()?;
        }
        self.rewrite(family, span)
    }

    fn reclaim(&self) -> Result<()> {
        self.flush()?;
        let floor = self.garbage.own.floor.load(Ordering::Acquire);
        let above_floor = layout::revision_key(Revision::first_of(floor + 1));
        for family in self.families() {
            // Of history, rewrite only the files with records at or below the floor.
            let end = matches!(family, Family::Undo | Family::Next).then_some(&above_floor[..]);
            self.rewrite(family, Span { start: b"", end })?;
        }
        Ok(())
    }

    fn fit_to(&self, memory: BackendMemory) -> Result<usize> {
        self.fit(memory)
    }

    fn size(&self) -> Result<BackendSize> {
        Ok(BackendSize {
            on_disk_bytes: self.sum_property("rocksdb.live-sst-files-size")?,
            memtable_bytes: self.memtables.get_usage() as u64,
            cache_bytes: self.cache.get_usage() as u64,
            merge_bytes: 2 * self.sizes.level_bytes,
        })
    }

    fn checkpoint(&self, dir: &Path) -> Result<()> {
        self.wait_for_admission()?;
        match Checkpoint::new(&*self.db).and_then(|checkpoint| checkpoint.create_checkpoint(dir)) {
            Err(error) if copy::is_link_refused(error.as_ref()) => self.checkpoint_by_copying(dir),
            made => made.map_err(|error| explain(&self.dir, error)),
        }
    }

    fn checkpoint_copies_files(&self, dir: &Path) -> Result<bool> {
        Ok(!copy::can_link(&RealDisk::new(), &self.dir, dir)?)
    }

    fn open_copy(&self, dir: &Path, mode: CopyMode) -> Result<Arc<dyn Backend>> {
        let options = RocksOptions { dir: dir.into(), ..self.options.clone() };
        match mode {
            CopyMode::ReadWrite => Ok(Self::open(options)?),
            CopyMode::ReadOnly => {
                let options = RocksOptions { memory_budget_bytes: READ_ONLY_BUDGET_BYTES, ..options };
                Ok(Self::open_as(options, mode)?)
            }
        }
    }

    fn verify_blocks(&self) -> Result<()> {
        tables::verify(&self.dir)
    }

    fn retire(&self) {
        self.retired.is_set.store(true, Ordering::Release);
    }

    fn is_waiting_for_space(&self) -> bool {
        self.waiting_writes.load(Ordering::Relaxed) > 0
    }

    fn stop_waiting(&self) {
        self.waits_for_space.store(false, Ordering::Relaxed);
    }

    fn stop_merging(&self) {
        self.db.cancel_all_background_work(true);
    }
}

/// The greatest key below `key` with the same length; none if `key` has only zero bytes. The
/// families whose files are dropped have keys of one length.
fn last_below(key: &[u8]) -> Option<Vec<u8>> {
    let mut key = key.to_vec();
    for byte in key.iter_mut().rev() {
        let (less, borrowed) = byte.overflowing_sub(1);
        *byte = less;
        if !borrowed {
            return Some(key);
        }
    }
    None
}

/// Waits for free space before a flush, but not forever. If a flush finds no space, RocksDB refuses all writes for
/// seconds; a compaction may have taken the space only for a moment.
fn wait_for_space(mut has_space: impl FnMut() -> bool) {
    for _ in 0..SPACE_CHECKS_MAX {
        if has_space() {
            break;
        }
        thread::park_timeout(SPACE_CHECK_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::errors::*;
    use super::*;
    use crate::sim_disk::SimDisk;

    #[test]
    fn a_corruption_message_names_file_and_offset() {
        let message =
            "Corruption: block checksum mismatch: stored = 1, type = 4 in /data in dir/01.sst offset 4096 size 9";
        assert_eq!(place_of_damage(message), Some(("01.sst".into(), 4096)));
        assert_eq!(place_of_damage("Corruption: bad magic number"), None);
    }

    #[test]
    fn only_a_taken_lock_counts_as_in_use() {
        let held = [
            "IO error: lock hold by current process, acquire time 7 acquiring thread 9: /data/LOCK: No locks available",
            "IO error: While lock file: /data/LOCK: Resource temporarily unavailable",
        ];
        assert!(held.into_iter().all(is_in_use));
        let refused = [
            "IO error: while open a file for lock: /data/LOCK: Permission denied",
            "IO error: While lock file: /data/LOCK: No locks available",
        ];
        assert!(!refused.into_iter().any(is_in_use));
    }

    #[test]
    fn the_memtables_of_a_replaced_state_are_discarded() {
        let tables_after = |close: fn(&mut RocksBackend)| {
            let dir = tempfile::tempdir().unwrap();
            let backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
            let mut batch = WriteBatch::default();
            for family in Family::ALL {
                batch.put(family, &[0; 12], b"value");
            }
            backend.write(&mut batch).unwrap();
            close(&mut Arc::into_inner(backend).unwrap());
            let files = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
            files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).count()
        };
        assert_eq!(tables_after(|_| {}), Family::ALL.len());
        assert_eq!(tables_after(|backend| backend.db.drop_families()), 1, "only the large values");
    }

    #[test]
    fn dropping_the_last_cursor_removes_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
        let tables = || {
            let files = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
            files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).count()
        };
        let mut batch = WriteBatch::default();
        let mut are_files_left = || {
            for value in 0..3 {
                batch.put(Family::Current, b"key", &[value; 1000]);
                backend.write(&mut batch).unwrap();
                backend.flush().unwrap();
            }
            let cursor = backend.iterate(Family::Current, Span::ALL, Direction::Forward).unwrap();
            backend.drop_old_tombstones();
            let before = tables();
            drop(cursor);
            tables() == before
        };
        // RocksDB's own thread removes them, sometimes before they are counted.
        let missed = (0..20).position(|_| are_files_left()).expect("the files are left in some try");
        if missed > 0 {
            // To the descriptor itself, because libtest captures the print macros.
            let line =
                format!("\nretried: dropping_the_last_cursor_removes_no_files: counted too late {missed} times\n");
            std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
        }
    }

    #[test]
    fn the_directory_is_created_durably() {
        let sim = SimDisk::new(1);
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("db");
        // The simulated disk creates no real directory, so RocksDB fails afterwards.
        assert!(RocksBackend::open_in(&sim, RocksOptions::new(&dir)).is_err());
        assert!(sim.exists(&dir).unwrap() && !dir.exists());
        drop(RocksBackend::open(RocksOptions::new(&dir)).unwrap());
        assert!(dir.join("CURRENT").exists());
    }

    #[test]
    fn a_checkpoint_without_hard_links_is_a_copy() {
        let root = tempfile::tempdir().unwrap();
        let (dir, copy) = (root.path().join("db"), root.path().join("copy"));
        let backend = RocksBackend::open(RocksOptions::new(&dir)).unwrap();
        let mut batch = WriteBatch::default();
        for round in 0..3u8 {
            for family in Family::ALL {
                for key in 0..100u8 {
                    batch.put(family, &[&[round, key], [0; 10].as_slice()].concat(), b"value");
                }
            }
            backend.write(&mut batch).unwrap();
            if round < 2 {
                backend.flush().unwrap();
            }
        }
        backend.checkpoint_by_copying(&copy).unwrap();
        // Later writes do not change the copy.
        batch.put(Family::Current, b"later", b"value");
        backend.write(&mut batch).unwrap();
        for mode in [CopyMode::ReadOnly, CopyMode::ReadWrite] {
            let copy = backend.open_copy(&copy, mode).unwrap();
            for family in Family::ALL {
                let mut rows = 0;
                crate::backend::for_each(&*copy, family, Span::ALL, &mut |_, value| {
                    assert_eq!(value, b"value");
                    rows += 1;
                    std::ops::ControlFlow::Continue(())
                })
                .unwrap();
                assert_eq!(rows, 300, "{family:?}");
            }
        }
        let refused = |why| format!("IO error: while link file to /to/1.sst: /from/1.sst: {why}");
        assert!(copy::is_link_refused(&refused("Operation not permitted")));
        assert!(copy::is_link_refused(&refused("Too many links")));
        assert!(!copy::is_link_refused(&refused("No space left on device")));
    }

    #[test]
    fn large_values_are_read_as_they_were_written() {
        let dir = tempfile::tempdir().unwrap();
        let value = |number: usize| vec![number as u8; [10, 70_000, 1_500_000][number % 3] + number];
        let backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
        let check = |backend: &RocksBackend, when| {
            let mut found = Vec::new();
            for number in 0..30usize {
                assert!(backend.get(Family::Undo, &number.to_be_bytes(), &mut found).unwrap());
                assert!(found == value(number), "{number} {when}");
            }
        };
        let mut batch = WriteBatch::default();
        for _ in 0..2 {
            for number in 0..30usize {
                batch.put(Family::Undo, &number.to_be_bytes(), &value(number));
            }
            backend.write(&mut batch).unwrap();
            check(&backend, "in memory");
        }
        backend.flush().unwrap();
        check(&backend, "in files");
        drop(backend);
        check(&RocksBackend::open(RocksOptions::new(dir.path())).unwrap(), "opened again");
    }

    #[test]
    fn a_flush_waits_until_there_is_enough_space() {
        let mut has_space = [false, false, true, false].into_iter();
        wait_for_space(|| has_space.next().unwrap());
        assert_eq!(has_space.next(), Some(false), "the last check is not made");
    }

    #[test]
    fn last_below_borrows() {
        assert_eq!(last_below(&[1, 0, 0]), Some(vec![0, 255, 255]));
        assert_eq!(last_below(&[0, 7]), Some(vec![0, 6]));
        assert_eq!(last_below(&[0, 0]), None);
    }
}
