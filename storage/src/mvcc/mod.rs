//! etcd's multi-version keyspace: keys, values and their history by revision, stored in a [`Backend`].
//!
//! [`Keyspace::open`] returns a [`Keyspace`] and its only [`Writer`]. Any thread may read the keyspace. The server's
//! apply thread uses the writer to execute Raft entries. The writer first *commits* the changes: it writes them to the
//! backend, where they become durable with the next flush. The writer then *publishes* the changes: it makes them
//! visible to readers. Replication, lease expiry and watches are implemented elsewhere.
//!
//! Reading order: `revision`, `event`, `range`, `layout` (the stored bytes), `rewind` and `read` (reads at a revision),
//! `write` with `overlay`, `usage`, `large`, `history` with `key_history`, `pin`, `hash`, `compaction` with `garbage`,
//! `key_counts`, `live_cursor` with `deleted_runs`, `first_changes`, `caches`, `warm`, `import`.

pub mod event;
pub mod hash;
pub mod import;
pub mod layout;
pub mod range;
pub mod revision;
pub mod tenants;
pub mod times;
pub mod warm;

mod cached_scan;
mod caches;
mod compaction;
mod deleted_runs;
mod first_changes;
mod garbage;
mod history;
mod indexer;
mod key_counts;
mod key_history;
mod large;
mod live_cursor;
mod overlay;
mod pin;
mod read;
mod rewind;
mod sorted_import;
mod usage;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;

use crate::backend::{self, Backend, BackendSize, Family, Span, VisitRow, WriteBatch};
pub use crate::error::ReadError;
use crate::error::{Result, StorageError};
use crate::log_id::LogId;

pub use caches::{CacheUsage, Caches};
pub use event::{Event, EventKind, KeyValue};
pub use garbage::{Merge, Merges};
pub use history::{EventOutline, HistoryChunk};
pub use indexer::Indexer;
pub use key_history::KeyHistoryBounds;
pub use large::{are_all_separate, note_all_separate};
pub use pin::{OwnedTables, Pin, PinnedTables, VisitVersion};
pub use range::{KeyRange, RangeEnd, RangeOptions, RangeResult, Unread};
pub use read::{KvRef, ReadTxn};
pub use revision::Revision;
pub use rewind::IsWanted;
pub use sorted_import::SortedImport;
pub use usage::{ENTRY_BYTES, Usage};
pub use write::{EventNeed, TxnChanges, TxnOptions, UnreadValue, Waiting, WriteTxn, Writer};

use caches::store::StoreCaches;
use deleted_runs::DeletedRuns;
use garbage::Garbage;
use key_counts::KeyCounts;
use layout::Position;
use usage::{Meter, PublishedUsage};

/// The result of a read of the keyspace.
pub type ReadResult<T> = std::result::Result<T, ReadError>;

/// The read side of the keyspace. Any thread may use it, and sees what the [`Writer`] has published.
///
/// ```text
///   Writer (apply thread)                          readers (any thread)
///   begin .. finish, begin .. finish, commit  ->   backend: cur, log, fwd
///                                     publish ->   current, compact, applied   -> read at R, history
/// ```
///
/// The column family `cur` holds the newest record of each key. `log` holds one undo record for each change, which says
/// what the key was before. `fwd` links each put to the next change of its key. A reader chooses a revision `R`, the
/// published one or an older one. For each key that it reads, the reader undoes every change above `R`.
///
/// The history floor is the oldest revision whose records are kept; it follows the compact revision. The key count
/// index holds the number of keys in each of many key intervals, so a count need not read every key of its range.
///
/// Invariants:
/// - `history floor <= durable compact revision <= compact_revision <= read revision <=
///   current_revision`;
/// - every change above the history floor has its undo record, which never changes;
/// - `durable applied <= applied`.
///
/// A snapshot from another member can replace the whole state with a newer one, see [`Keyspace::replace`]. Reads that
/// have already begun finish on the old state.
pub struct Keyspace {
    shared: ArcSwap<KeyspaceState>,
    /// Replaced states. They are kept here until nobody else uses them, because closing one may
    /// take long and must not be left to its last reader.
    replaced: Mutex<Vec<Arc<KeyspaceState>>>,
    /// Bytes of keys and values in all write batches since the start.
    written_bytes: AtomicU64,
    /// See [`Keyspace::history_records_read`].
    history_records_read: AtomicU64,
}

/// One state of the keyspace, shared by its readers and its writer.
struct KeyspaceState {
    /// No other state of this process has it.
    id: u64,
    backend: Arc<dyn Backend>,
    // Published by the writer.
    current_revision: AtomicI64,
    compact_revision: AtomicI64,
    applied: ArcSwapOption<LogId>,
    usage: PublishedUsage,
    format: AtomicU32,
    /// The newest revision that is in the backend and known to the key count index. It may not be published yet.
    committed_revision: AtomicI64,
    /// See [`Keyspace::largest_record_bytes`].
    largest_record_bytes: AtomicU64,
    // Raised before history is dropped.
    history_floor: AtomicI64,
    /// History below this revision has been dropped. It is at most the floor. After a start it is
    /// 0, because the last run may have been interrupted.
    dropped_below: AtomicI64,
    /// Revisions that the history floor must not pass, with the number of pins at each. Locked while the floor moves.
    pins: Mutex<BTreeMap<i64, usize>>,
    deleted_runs: DeletedRuns,
    garbage: Garbage,
    // The writer only adds to its queue. Readers and maintenance share the rest.
    key_counts: KeyCounts,
    caches: StoreCaches,
}

impl Keyspace {
    /// The maximum number of attempts that [`Keyspace::read_current`] makes.
    pub const READ_CURRENT_TRIES: u32 = 8;
    /// The position of an empty store. As in etcd, it is at revision 1, and -1 means "never compacted".
    pub(crate) const EMPTY: Position = Position { applied: None, current_revision: 1, compact_revision: -1 };

    /// Opens the keyspace in `backend`, or creates an empty one, without caches. Returns it and its only writer.
    pub fn open(backend: Arc<dyn Backend>) -> Result<(Arc<Self>, Writer)> {
        Self::open_with(backend, Caches::new(0, false))
    }

    /// Like [`Keyspace::open`], with caches that other keyspaces may share. An [`Indexer`] maintains them.
    pub fn open_with(backend: Arc<dyn Backend>, caches: Arc<Caches>) -> Result<(Arc<Self>, Writer)> {
        let (shared, position, hash, meter) = KeyspaceState::open(backend, caches)?;
        let (shared, replaced) = (ArcSwap::new(shared), Mutex::default());
        let (written_bytes, history_records_read) = Default::default();
        let keyspace = Arc::new(Self { shared, replaced, written_bytes, history_records_read });
        let shared = keyspace.shared();
        Ok((keyspace.clone(), Writer::new(keyspace, shared, position, hash, meter)))
    }

    /// Replaces the state by the one in `backend`, which must be a later state of the same keyspace. The server
    /// installs a snapshot this way. Returns the new writer; the previous writer must not be used any more. Reads that
    /// have begun continue in the old state. [`Keyspace::close_replaced`] removes the files of the old state
    /// afterwards.
    pub fn replace(self: &Arc<Self>, backend: Arc<dyn Backend>) -> Result<Writer> {
        let (shared, position, hash, meter) = KeyspaceState::open(backend, self.caches())?;
        let current = self.current_revision();
        if position.current_revision < current || position.compact_revision < self.compact_revision() {
            let what = format!(
                "a state at revision {} cannot replace one at revision {current}: it is older",
                position.current_revision
            );
            return Err(StorageError::Invariant { what });
        }
        shared.key_counts.set_keys_per_interval(self.shared().key_counts.keys_per_interval());
        let before = self.shared.swap(shared.clone());
        before.backend.retire();
        self.replaced.lock().push(before);
        Ok(Writer::new(self.clone(), shared, position, hash, meter))
    }

    /// Closes replaced states that have no readers left, and removes their files. Call this
    /// regularly from a thread that may wait for the disk.
    pub fn close_replaced(&self) {
        let is_unread =
            |state: &mut Arc<KeyspaceState>| Arc::strong_count(state) == 1 && Arc::strong_count(&state.backend) == 1;
        let unread: Vec<_> = self.replaced.lock().extract_if(.., is_unread).collect();
        // The lock is released first, because closing takes long and [`Keyspace::replace`] needs the lock.
        drop(unread);
    }

    fn shared(&self) -> Arc<KeyspaceState> {
        self.shared.load_full()
    }

    /// The newest published revision.
    pub fn current_revision(&self) -> i64 {
        self.shared.load().current_revision.load(Ordering::SeqCst)
    }

    /// The compact revision, below which nothing can be read; -1 if there was no compaction.
    pub fn compact_revision(&self) -> i64 {
        self.shared.load().compact_revision.load(Ordering::Acquire)
    }

    /// A read transaction at `revision`, or at the current revision if `revision` is 0 or less.
    pub fn read(&self, revision: i64) -> ReadResult<ReadTxn> {
        let shared = self.shared.load();
        let (current, compact) = shared.revisions();
        let revision = if revision <= 0 { current } else { revision };
        if revision > current {
            return Err(ReadError::Future);
        }
        if revision < compact {
            return Err(ReadError::Compacted);
        }
        Ok(ReadTxn::new(shared.clone(), revision))
    }

    /// Runs `read` at the current revision. If a later compaction drops history that `read` still needs, runs `read`
    /// again at a newer revision, because a read of the current revision must not fail as compacted. The result of the
    /// interrupted run must be discarded.
    ///
    /// Returns [`ReadError::Compacted`] after [`Keyspace::READ_CURRENT_TRIES`] attempts. That is rare, because an
    /// attempt fails only if both a compaction and a flush finish while it runs.
    pub fn read_current<T>(&self, mut read: impl FnMut(&ReadTxn) -> ReadResult<T>) -> ReadResult<T> {
        for _ in 1..Self::READ_CURRENT_TRIES {
            let txn = self.read(0)?;
            match read(&txn) {
                Err(ReadError::Compacted) if txn.is_compacted() => {}
                answer => return answer,
            }
        }
        read(&self.read(0)?)
    }

    /// The caches that it was opened with.
    pub fn caches(&self) -> Arc<Caches> {
        self.shared.load().caches.all.clone()
    }

    /// Number of keys; `None` if the key count index is incomplete. Reads no keys.
    pub fn key_count(&self) -> Option<u64> {
        self.shared.load().key_counts.total().and_then(|keys| u64::try_from(keys).ok())
    }

    /// Sets the number of keys in a new interval of the key count index. Only for tests.
    pub fn set_keys_per_interval(&self, keys: usize) {
        self.shared.load().key_counts.set_keys_per_interval(keys);
    }

    /// The last Raft entry whose changes are published; `None` before the first one.
    pub fn applied(&self) -> Option<LogId> {
        self.shared.load().applied.load().as_deref().copied()
    }

    /// The last Raft entry whose changes would survive a crash; `None` if there is no such entry. The Raft log may be
    /// purged up to this entry, and a restart replays the entries after it.
    pub fn durable_applied(&self) -> Result<Option<LogId>> {
        Ok(self.shared.load().durable_position()?.and_then(|position| position.applied))
    }

    /// Returns one past the last index that was durable in the member's Raft log at the time of the last commit. A
    /// member may apply entries before they are durable in its own log, and [`Writer::commit_with_log`] then records
    /// this number. Returns `None` if all applied entries were durable in that log. Call this after opening the
    /// keyspace, before the writer commits again.
    pub fn log_end(&self) -> Result<Option<u64>> {
        let shared = self.shared.load();
        let mut bytes = Vec::new();
        if !shared.backend.get(Family::Meta, layout::LOG_END_KEY, &mut bytes)? {
            return Ok(None);
        }
        let decoded = layout::decode_log_end(&bytes);
        let (applied, end) = decoded.ok_or_else(|| rewind::undecodable(&shared, "record", layout::LOG_END_KEY))?;
        // Once the log has caught up, write batches leave an old row in place. So the row counts
        // only if it names the last applied entry.
        Ok((self.applied().map(|id| id.index) == Some(applied)).then_some(end))
    }

    /// Makes everything that the writer has committed durable.
    pub fn flush(&self) -> Result<()> {
        self.shared().flush()
    }

    /// Does one portion of the work that keeps the key count index up to date. Reads about `reads_max` keys; a key with
    /// a large value counts as several. Call this regularly from a thread that may wait for the disk. Returns whether
    /// there is more to do. Without maintenance counts are correct but slow.
    pub fn maintain_key_counts(&self, reads_max: usize) -> Result<bool> {
        let shared = self.shared();
        shared.deleted_runs.maintain(&shared, shared.current_revision.load(Ordering::Acquire));
        shared.key_counts.maintain(&shared, reads_max)
    }

    /// Writes the key count index to the backend, so that the next checkpoint (a copy of the backend) contains a recent
    /// index. The same holds for the next flush that the backend starts by itself. [`Keyspace::flush`] writes the
    /// index, too.
    pub fn store_key_counts(&self) -> Result<()> {
        let shared = self.shared();
        shared.key_counts.store(&shared)
    }

    /// Number of times that the key count index was found wrong and rebuilt. Anything but 0 is a bug.
    pub fn key_counts_rebuilt(&self) -> u64 {
        self.shared.load().key_counts.rebuilt()
    }

    /// The current sizes of the backend.
    pub fn size(&self) -> Result<BackendSize> {
        self.shared().backend.size()
    }

    /// The size of the data at the published revision. The call is cheap.
    pub fn usage(&self) -> Usage {
        self.shared.load().usage.load()
    }

    /// The published format version, see [`Writer::raise_format`].
    pub fn format(&self) -> u32 {
        self.shared.load().format.load(Ordering::Relaxed)
    }

    /// Bytes of keys and values in all published write batches since the keyspace was opened. The number never
    /// decreases, and the call is cheap.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Acquire)
    }

    /// The size of the largest record that `cur` has ever had, including its key, and its value even if that is
    /// separate. The call is cheap.
    pub fn largest_record_bytes(&self) -> u64 {
        self.shared.load().largest_record_bytes.load(Ordering::Relaxed)
    }

    /// The backend, so that the caller can make a checkpoint of it.
    pub fn backend(&self) -> Arc<dyn Backend> {
        self.shared.load().backend.clone()
    }

    /// Returns the committed value of `key` in [`Family::Meta`], or `None` if there is no such row.
    pub fn meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut value = Vec::new();
        Ok(self.shared.load().backend.get(Family::Meta, key, &mut value)?.then_some(value))
    }

    /// Calls `visit` for each committed row of a table in `start..end`, in key order, until `visit` breaks. An empty
    /// `end` means up to the last row. A table is a set of rows that the server stores without history, such as leases
    /// or users.
    pub fn table_scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()> {
        let span = Span { start, end: (!end.is_empty()).then_some(end) };
        backend::for_each(&*self.shared().backend, family, span, visit)
    }
}

impl KeyspaceState {
    fn open(backend: Arc<dyn Backend>, caches: Arc<Caches>) -> Result<(Arc<Self>, Position, u128, Meter)> {
        let format = check_format(&*backend)?;
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let shared = Arc::new_cyclic(|own| Self {
            id,
            backend,
            current_revision: AtomicI64::new(0),
            compact_revision: AtomicI64::new(0),
            applied: ArcSwapOption::empty(),
            usage: PublishedUsage::default(),
            format: AtomicU32::new(format),
            committed_revision: AtomicI64::new(0),
            largest_record_bytes: AtomicU64::new(0),
            history_floor: AtomicI64::new(0),
            dropped_below: AtomicI64::new(0),
            pins: Mutex::default(),
            deleted_runs: DeletedRuns::default(),
            garbage: Garbage::default(),
            key_counts: KeyCounts::default(),
            caches: StoreCaches::new(caches, id, own.clone()),
        });
        let mut bytes = Vec::new();
        let position = match shared.backend.get(Family::Meta, layout::POSITION_KEY, &mut bytes)? {
            true => shared.decode_position(&bytes)?,
            false => Keyspace::EMPTY,
        };
        check_history_end(&shared, &position)?;
        let floor = shared.durable_position()?.map_or(0, |position| position.compact_revision).max(0);
        shared.history_floor.store(floor, Ordering::Release);
        shared.backend.set_history_floor(floor);
        shared.publish(&position);
        shared.largest_record_bytes.store(largest_record_bytes(&shared)?, Ordering::Relaxed);
        let hash = hash::open(&shared, position.current_revision)?;
        shared.key_counts.open(&shared, position.current_revision)?;
        shared.committed_revision.store(position.current_revision, Ordering::Release);
        let meter = Meter::open(&shared, &position)?;
        shared.usage.store(&meter.usage);
        shared.caches.add_changes(std::iter::empty(), &position, meter.usage.bytes(), &mut bytes);
        Ok((shared, position, hash, meter))
    }

    /// A current revision and a compact revision that is not above it.
    fn revisions(&self) -> (i64, i64) {
        loop {
            let current = self.current_revision.load(Ordering::Acquire);
            let compact = self.compact_revision.load(Ordering::Acquire);
            // A publication between the two loads may have raised the compact revision above the older current one.
            if compact <= current {
                return (current, compact);
            }
        }
    }

    fn publish(&self, position: &Position) {
        assert!(position.compact_revision <= position.current_revision);
        assert!(self.current_revision.load(Ordering::Relaxed) <= position.current_revision);
        // Apply next asks whether a thread has watchers, while that thread announces its first one and then loads this.
        // Only `SeqCst` on both sides makes one of them see the other.
        self.current_revision.store(position.current_revision, Ordering::SeqCst);
        self.compact_revision.store(position.compact_revision, Ordering::Release);
        if self.applied.load().as_deref() != position.applied.as_ref() {
            self.applied.store(position.applied.map(Arc::new));
        }
    }

    fn flush(&self) -> Result<()> {
        self.key_counts.store(self)?;
        self.backend.flush()
    }

    /// Checks that history for a read at `revision` still exists. Call this after the read, because
    /// history may have been dropped while it ran.
    fn check_floor(&self, revision: i64) -> ReadResult<()> {
        if self.history_floor.load(Ordering::Acquire) > revision { Err(ReadError::Compacted) } else { Ok(()) }
    }

    fn durable_position(&self) -> Result<Option<Position>> {
        let mut bytes = Vec::new();
        match self.backend.get_durable(Family::Meta, layout::POSITION_KEY, &mut bytes)? {
            true => self.decode_position(&bytes).map(Some),
            false => Ok(None),
        }
    }

    fn decode_position(&self, bytes: &[u8]) -> Result<Position> {
        layout::decode_position(bytes).ok_or_else(|| rewind::undecodable(self, "record", layout::POSITION_KEY))
    }
}

/// Checks and returns the format version. A store without one is new and gets the first.
fn check_format(backend: &dyn Backend) -> Result<u32> {
    let refuse = |what: String| Err(StorageError::Format { path: backend.path().into(), what });
    let mut bytes = Vec::new();
    if backend.get(Family::Meta, layout::FORMAT_KEY, &mut bytes)? {
        let ours = layout::FORMAT_VERSION_MAX;
        return match <[u8; 4]>::try_from(&bytes[..]).map(u32::from_le_bytes) {
            Ok(version) if (layout::FORMAT_VERSION..=ours).contains(&version) => Ok(version),
            Ok(version) => refuse(format!("its format version is {version}, this program reads up to {ours}")),
            Err(_) => refuse("its format version cannot be read".into()),
        };
    }
    for family in Family::ALL {
        if backend.iterate(family, Span::ALL, backend::Direction::Forward)?.item().is_some() {
            return refuse(format!("it has no format version, but data in {}", family.name()));
        }
    }
    let mut batch = WriteBatch::default();
    batch.put(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_VERSION.to_le_bytes());
    backend.write(&mut batch)?;
    Ok(layout::FORMAT_VERSION)
}

/// The stored size of the largest record. If an older version has written the store, the size is
/// missing and all records are read once.
fn largest_record_bytes(shared: &KeyspaceState) -> Result<u64> {
    let mut bytes = Vec::new();
    if shared.backend.get(Family::Meta, layout::LARGEST_KEY, &mut bytes)? {
        let stored = <[u8; 8]>::try_from(&bytes[..]).map(u64::from_le_bytes);
        return stored.map_err(|_| rewind::undecodable(shared, "record", layout::LARGEST_KEY));
    }
    let mut largest = 0_u64;
    let mut cursor = shared.backend.iterate_once(Family::Current, Span::ALL, backend::Direction::Forward)?;
    while let Some((key, record)) = cursor.item() {
        largest = largest.max((key.len() + record.len()) as u64);
        cursor.advance()?;
    }
    let mut batch = WriteBatch::default();
    batch.put(Family::Meta, layout::LARGEST_KEY, &largest.to_le_bytes());
    shared.backend.write(&mut batch)?;
    Ok(largest)
}

/// Checks that the newest undo record belongs to the current revision; otherwise the column families do not belong
/// together. Only a store that was imported as compacted at its newest revision has no such record.
fn check_history_end(shared: &KeyspaceState, position: &Position) -> Result<()> {
    let cursor = shared.backend.iterate(Family::Undo, Span::ALL, backend::Direction::Backward)?;
    let found = match cursor.item() {
        None => 1,
        Some((key, _)) => shared.decode_revision(key)?.main,
    };
    let current_revision = position.current_revision;
    let nothing_above = position.compact_revision == current_revision && found < current_revision;
    if found != current_revision && !nothing_above {
        let what = format!("history ends at revision {found}, but the current revision is {current_revision}");
        return Err(StorageError::Invariant { what });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The writer moves to the apply thread. The keyspace is shared by all threads.
    #[test]
    fn writer_can_move_and_keyspace_can_be_shared() {
        fn sent<T: Send + 'static>() {}
        fn shared<T: Send + Sync + 'static>() {}
        sent::<Writer>();
        shared::<Keyspace>();
        shared::<ReadTxn>();
    }
}
