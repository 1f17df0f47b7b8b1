//! The interface to the database that stores a member's state. A [`Backend`] is an ordered key-value store with six
//! column families ([`Family`]), changed by atomic [`WriteBatch`]es. The module `mvcc` builds etcd's revisioned
//! keyspace on top of a backend. `RocksBackend` is the implementation for production, and [`MemBackend`] the one for
//! tests.
//!
//! Writes become durable only with a flush; after a crash the server replays the lost writes from the Raft log. Keys
//! and values are opaque to a backend, with one exception: the backend may discard history and tombstones (the records
//! of deleted keys) up to the history floor. The floor is a revision that `mvcc` raises after a Compact request.

#[cfg(feature = "rocksdb")]
pub mod rocks;

mod dead_values;
pub mod mem;
#[cfg_attr(not(feature = "rocksdb"), allow(dead_code, reason = "the key index uses only a part of it"))]
mod memtable;
pub mod readers;
pub mod scope;
mod waiting;
mod waste;
mod write_batch;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use crate::error::Result;

pub use dead_values::{DeadValue, DeadValues};
pub use mem::MemBackend;
pub(crate) use memtable::{Version, VersionTree};
#[cfg(feature = "rocksdb")]
pub use rocks::{RocksBackend, RocksOptions};
pub use waiting::at_once;
pub use waste::{Waste, WastedScans};
pub use write_batch::{ChangeRef, Mark, ValueRef, WriteBatch};

/// Free space that a flush should have in addition to the size of the memtables, because RocksDB's compactions also
/// write files meanwhile.
pub(crate) const FLUSH_SPARE_BYTES: u64 = 32 << 20;
/// With less spare space than this, a flush is not even tried. The bound is low, because only a flush lets a nearly
/// full member delete its history and its log.
const FLUSH_SPARE_BYTES_MIN: u64 = 4 << 20;

/// A column family: an ordered map from bytes to bytes. The number of a variant is only an index into arrays. On disk,
/// a family is identified by the string that `Family::name` returns.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Family {
    /// Maps each user key to its newest record, which is a value with metadata or a tombstone.
    Current = 0,
    /// The history. Maps the revision of each change to an undo record, which holds what the change replaced.
    Undo = 1,
    /// Maps the revision of a put to the revision of the next change of the same key.
    Next = 2,
    /// Leases and the keys attached to them.
    Lease = 3,
    /// Small rows: the id of the last applied Raft log entry, the current and the compact revision, the format version,
    /// and the server's tables, such as users.
    Meta = 4,
    /// Maps the revision of a put to its value, if that is large.
    Large = 5,
    /// The rows of all tenants, see [`scope`]. A backend creates this family when it is first written.
    Tenants = 6,
}

impl Family {
    /// The families of a keyspace, in the order of their numbers.
    pub const ALL: [Family; 6] =
        [Family::Current, Family::Undo, Family::Next, Family::Lease, Family::Meta, Family::Large];
    /// Every family that a member may have, in the order of their numbers.
    pub const STORED: [Family; 7] =
        [Family::Current, Family::Undo, Family::Next, Family::Lease, Family::Meta, Family::Large, Family::Tenants];

    /// The name of the column family on disk. These names must never change.
    pub fn name(self) -> &'static str {
        match self {
            Family::Current => "cur",
            Family::Undo => "log",
            Family::Next => "fwd",
            Family::Lease => "lease",
            Family::Meta => "meta",
            // Every RocksDB has this family. Older programs, which leave it empty, would refuse another one.
            Family::Large => "default",
            Family::Tenants => "tenants",
        }
    }
}

/// Direction of an iteration.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Ascending keys.
    Forward,
    /// Descending keys.
    Backward,
}

/// A half-open interval of raw keys: from `start` up to, but not including, `end`, or up to the
/// last key if there is no `end`.
#[derive(Copy, Clone, Debug)]
pub struct Span<'a> {
    /// The inclusive lower bound.
    pub start: &'a [u8],
    /// The exclusive upper bound; `None` if there is no bound.
    pub end: Option<&'a [u8]>,
}

impl Span<'_> {
    /// Every key.
    pub const ALL: Span<'static> = Span { start: b"", end: None };

    /// Whether the interval cannot contain any key.
    pub fn is_empty(&self) -> bool {
        self.end.is_some_and(|end| end <= self.start)
    }
}

/// A position in an iteration. A cursor sees the data as it was when the cursor was created. A cursor points at an item
/// or is at the end. A failed read returns an error; it never looks like the end of the iteration.
pub trait Cursor {
    /// The current key and value, or none at the end.
    fn item(&self) -> Option<(&[u8], &[u8])>;
    /// Moves to the next item. Must not be called at the end.
    fn advance(&mut self) -> Result<()>;
}

/// A read-only view of the backend at one moment. Later writes do not affect the view, but history and tombstones that
/// fall below the history floor may disappear from it.
pub trait View: Send + Sync {
    /// As [`Backend::get`].
    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool>;
    /// As [`Backend::iterate`], ascending.
    fn iterate(&self, family: Family, span: Span<'_>) -> Result<Box<dyn Cursor + '_>>;
}

/// The disk space and memory that a backend uses.
#[derive(Copy, Clone, Default, PartialEq, Eq, Debug)]
pub struct BackendSize {
    /// The size of the data files. Obsolete files that are kept only for open cursors do not count.
    pub on_disk_bytes: u64,
    /// Changes in memory that are not flushed yet.
    pub memtable_bytes: u64,
    /// The memory of the block cache. RocksDB charges the memtables to the cache, so they are included.
    pub cache_bytes: u64,
    /// The free space that a merge needs at most, because it writes new files before it removes the old ones.
    pub merge_bytes: u64,
}

/// One data file of a backend.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataFile {
    pub family: Family,
    /// The least key in the file.
    pub first: Vec<u8>,
    /// The greatest key in the file.
    pub last: Vec<u8>,
    pub bytes: u64,
    /// 0 while it is unknown. After a start, RocksDB reads this number for 20 more files with each flush or merge.
    pub rows: u64,
}

impl BackendSize {
    /// The least free disk space with which a flush is tried.
    pub fn flush_bytes_min(&self) -> u64 {
        self.memtable_bytes + FLUSH_SPARE_BYTES_MIN
    }
}

/// The memory that a backend may use now.
#[derive(Copy, Clone, Debug)]
pub struct BackendMemory {
    /// For its cache and its unflushed rows. It uses no more than it was opened with.
    pub budget_bytes: usize,
    /// What it may add for the filters and indexes of its files.
    pub spare_bytes: usize,
    /// How much of its files the kernel has room for.
    pub page_cache_bytes: u64,
}

/// The callback of [`Backend::get_many`].
pub type VisitValue<'a> = dyn FnMut(usize, Option<&[u8]>) + 'a;

/// An ordered store of bytes. Writes are atomic but not synced: a crash leaves the state after some earlier write
/// batch, and the server replays the rest from the Raft log.
pub trait Backend: Send + Sync + 'static {
    /// The backend's directory, for messages only.
    fn path(&self) -> &Path;
    /// Replaces `out` by the value of `key`. Returns false and empties `out` if there is none.
    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool>;
    /// Looks up `key` without waiting for a disk. Returns `None` if that is not possible.
    fn get_at_once(&self, family: Family, key: &[u8]) -> Result<Option<Option<Vec<u8>>>> {
        let mut value = Vec::new();
        Ok(at_once(|| self.get(family, key, &mut value)).transpose()?.map(|is_found| is_found.then_some(value)))
    }

    /// Whether lookups have lately waited for the disk. [`Backend::get_many`] then reads side by side.
    fn are_reads_slow(&self) -> bool {
        false
    }

    /// Looks up `keys`, which must be sorted. Calls `visit` for each key, with the key's index in `keys` and with its
    /// value or `None`. This is cheaper than a call of [`Backend::get`] for each key.
    fn get_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()>;
    /// Like [`Backend::get_many`], but caches few of the blocks that it reads. For keys that lie close together, and are
    /// a part of very many.
    fn get_many_once(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        self.get_many(family, keys, visit)
    }
    /// As [`Backend::get`], but reads only what would survive a crash now.
    fn get_durable(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool>;
    /// A cursor on the first item of `span`, or on the last one for a backward iteration.
    fn iterate(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>>;
    /// Like [`Backend::iterate`], but does not cache the blocks that it reads. For long scans.
    fn iterate_once(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        self.iterate(family, span, direction)
    }
    /// A consistent view of all families.
    fn view(&self) -> Box<dyn View + '_>;
    /// Applies all changes of `batch` atomically, across families. The call empties `batch` as it reads the changes, so
    /// that a large batch need not be in memory twice. The batch is empty even if the write fails. The changes are
    /// visible on return and durable after a flush. While the disk is full, the call may wait.
    fn write(&self, batch: &mut WriteBatch) -> Result<()>;
    /// As [`Backend::write`], but returns false instead of waiting for a flush, a merge or disk space. Nothing was
    /// written then, and `batch` keeps its changes.
    fn write_at_once(&self, _batch: &mut WriteBatch) -> Result<bool> {
        Ok(false)
    }

    /// Makes everything written so far durable. Fails with [`StorageError::Full`](crate::StorageError::Full) if the
    /// disk lacks the space; the call may be repeated later.
    fn flush(&self) -> Result<()>;
    /// Deletes the files that hold only keys below `key`. This cannot be undone, so the caller must
    /// first store durably that these keys are not read any more.
    fn drop_files_below(&self, family: Family, key: &[u8]) -> Result<()>;
    /// Deletes the files of [`Family::Tenants`] that hold only rows of these ids, which must have been purged.
    fn drop_files_of(&self, _ids: std::ops::Range<u64>) -> Result<()> {
        Ok(())
    }
    /// Sets the history floor. The backend may then drop tombstones at or below `revision`, and rows of
    /// [`Family::Undo`] and [`Family::Next`] below `revision`. As with [`Backend::drop_files_below`], this cannot be
    /// undone.
    fn set_history_floor(&self, revision: i64);
    /// The rows of [`Family::Large`] that the backend may drop.
    fn dead_values(&self) -> &DeadValues;
    /// The rows of [`Family::Tenants`] that the backend may drop.
    fn scopes(&self) -> &scope::Scopes;
    /// Records that a scan has stepped over rows that a merge would remove.
    fn note_waste(&self, _waste: Waste) {}
    /// The ranges in which scans have wasted at least so many steps since their last merge.
    fn wasteful_ranges(&self, _steps_min: usize) -> Vec<Waste> {
        Vec::new()
    }
    /// The data files, in no order. A backend that needs no merges lists none.
    fn files(&self) -> Result<Vec<DataFile>> {
        Ok(Vec::new())
    }
    /// Estimates how many bytes of the files belong to the keys of `family` below `key`.
    fn bytes_below(&self, _family: Family, _key: &[u8]) -> u64 {
        0
    }
    /// Merges the files that overlap with `span` (RocksDB calls this a compaction), and so discards overwritten rows
    /// and rows below the history floor. Slow; reads and writes continue.
    fn merge(&self, family: Family, span: Span<'_>) -> Result<()>;
    /// Like [`Backend::merge`], for all files that may hold dropped or overwritten rows, to free their space. Slow;
    /// reads and writes continue.
    fn reclaim(&self) -> Result<()>;
    /// Adapts the backend's own cache to `memory`. Returns how much of [`BackendMemory::spare_bytes`] it takes.
    fn fit_to(&self, _memory: BackendMemory) -> Result<usize> {
        Ok(0)
    }
    /// The current sizes.
    fn size(&self) -> Result<BackendSize>;
    /// Writes a checkpoint, a consistent copy of everything written so far, into the new directory `dir`.
    fn checkpoint(&self, dir: &Path) -> Result<()>;
    /// Whether a checkpoint in the new directory `dir` would copy the data files, because hard links to them are not
    /// possible. Such a checkpoint takes as much disk space as the backend itself.
    fn checkpoint_copies_files(&self, _dir: &Path) -> Result<bool> {
        Ok(false)
    }
    /// Opens the copy that `checkpoint` has written into `dir`, with the settings of this backend.
    fn open_copy(&self, dir: &Path, mode: CopyMode) -> Result<Arc<dyn Backend>>;
    /// Checks all blocks of a checkpoint that is opened to be read, also those that no scan reads, such as filters.
    fn verify_blocks(&self) -> Result<()> {
        Ok(())
    }
    /// Marks the backend as obsolete, because a Raft snapshot has replaced the member's state. When the last reference
    /// to the backend is dropped, its files are removed and unflushed changes are discarded.
    fn retire(&self);
    /// Whether a write waits for free space now. The free space need not show that, because a quota may be the cause.
    fn is_waiting_for_space(&self) -> bool {
        false
    }
    /// Makes writes fail instead of waiting for free space, now and later. A member calls this when it begins to stop.
    fn stop_waiting(&self) {}
    /// Aborts the running merges, and waits for that. Afterwards the backend can only be read and dropped.
    fn stop_merging(&self) {}
}

/// How [`Backend::open_copy`] opens a checkpoint.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum CopyMode {
    /// To read a few rows. Nothing in the directory changes.
    ReadOnly,
    /// To serve as the state of the member from now on.
    ReadWrite,
}

/// Called with the key and the value of each row, until it returns `Break`.
pub type VisitRow<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Calls `visit` for each item of `span` in order, until it returns `Break`.
pub fn for_each(backend: &dyn Backend, family: Family, span: Span<'_>, visit: &mut VisitRow<'_>) -> Result<()> {
    let mut cursor = backend.iterate(family, span, Direction::Forward)?;
    while let Some((key, value)) = cursor.item() {
        if visit(key, value).is_break() {
            break;
        }
        cursor.advance()?;
    }
    Ok(())
}
