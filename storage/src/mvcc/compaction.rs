//! Frees the space of the history below the compact revision. A Compact request only raises that revision. The server
//! then calls [`Keyspace::drop_history`] from a background thread, while reads and writes continue.
//!
//! That call raises the *history floor*, the oldest revision whose records are kept. It deletes the files that lie
//! wholly below the floor. RocksDB drops the remaining old records when it merges files. ("Merge" is RocksDB's
//! compaction here; "compaction" is etcd's.) The module `garbage` asks for such merges. A deleted key
//! leaves a record called a tombstone.
//!
//! The comments name three column families of the backend (RocksDB). `cur` has the newest record of each key. `log` has
//! an undo record for each change, which holds the key's previous record. `fwd` links each put to the next change of
//! its key.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::layout::{self, Record, UndoRecord};
use super::revision::Revision;
use super::{Keyspace, KeyspaceState, large};
use crate::backend::{Direction, Family, Span, WriteBatch};
use crate::error::{Result, StorageError};

/// Size in bytes at which `forget_before` writes its batch.
const FORGET_BATCH_BYTES: usize = 1 << 20;
/// `forget_before` leaves previous records alone that together are smaller than this. Its rows are older than all kept
/// history, so RocksDB would rewrite that history to merge them.
const FORGET_BYTES_MIN: usize = 1 << 20;

/// Attempts to read the durable compact revision after a flush, and the pause between them.
/// RocksDB's flush may return a moment before reads see the new files.
const CHECKS_MAX: usize = 1000;
const CHECK_PAUSE: Duration = Duration::from_millis(1);

impl Keyspace {
    /// Drops the history that no read and no watch at or above the compact revision needs, except for what a
    /// [`Pin`](super::Pin) protects. The call may wait for a flush. The apply thread executes all writes, so it must
    /// not make this call. Repeated calls are harmless; [`Keyspace::has_history_to_drop`] tells whether a call would do
    /// anything.
    ///
    /// With a history floor `F` this drops:
    /// - undo records below `F`: a read at `R >= F` undoes only changes above `R`, and watches start at `F` or later;
    /// - the previous record inside each undo record at `F`: only a read below `F` would need it;
    /// - links of `fwd` from below `F`: they serve only to find the values of events below `F`;
    /// - tombstones of `cur` at or below `F`: at `R >= F` the key is deleted with or without them.
    ///   Watchers get the deletion at `F` from `log`;
    /// - the separate values that only the dropped records refer to.
    ///
    /// The backend drops data durably and at once, whereas the compact revision becomes durable only with a flush. So
    /// the floor never exceeds the durable compact revision. Otherwise a crash could bring back a state that still
    /// needs the dropped data.
    pub fn drop_history(&self) -> Result<()> {
        let compact = self.compact_revision();
        if compact <= 0 {
            return Ok(());
        }
        let shared = self.shared();
        let compact = shared.compact_revision.load(Ordering::Acquire);
        let mut durable = durable_compact_revision(&shared)?;
        if durable < compact || shared.key_counts.would_be_lost(compact) {
            shared.flush()?;
            durable = durable_compact_revision(&shared)?;
        }
        for _ in 0..CHECKS_MAX {
            if durable >= compact {
                break;
            }
            std::thread::park_timeout(CHECK_PAUSE);
            durable = durable_compact_revision(&shared)?;
        }
        if durable < compact {
            let mut bytes = Vec::new();
            let held = match shared.backend.get(Family::Meta, layout::POSITION_KEY, &mut bytes)? {
                true => shared.decode_position(&bytes)?.compact_revision,
                false => -1,
            };
            let what = format!(
                "compact revision {compact} is not durable after a flush, but {durable} is; the backend holds {held}"
            );
            return Err(StorageError::Invariant { what });
        }
        raise_floor(&shared, compact)
    }

    /// Whether there is history that [`Keyspace::drop_history`] may drop. After a restart this is true until the first
    /// call of that function, because the previous process may have been interrupted during such a call.
    pub fn has_history_to_drop(&self) -> bool {
        let shared = self.shared.load();
        let pinned = shared.pins.lock().keys().next().copied();
        let allowed = pinned.unwrap_or(i64::MAX).min(shared.compact_revision.load(Ordering::Acquire));
        allowed > shared.dropped_below.load(Ordering::Acquire)
    }

    /// Does the work of a Defragment request: drops history, and rewrites all files that hold overwritten records, old
    /// tombstones or old history, to free their space. Reads and writes continue, but share the disk with this work.
    /// The call takes a long time in a large store.
    pub fn reclaim(&self) -> Result<()> {
        self.drop_history()?;
        let shared = self.shared();
        let floor = self.history_floor();
        shared.backend.reclaim()?;
        shared.deleted_runs.forget(Span::ALL, floor);
        large::forget_dropped(&shared, Span::ALL)
    }

    /// Returns the history floor: records below this revision may have been dropped. The floor follows the compact
    /// revision.
    pub fn history_floor(&self) -> i64 {
        self.shared.load().history_floor.load(Ordering::Acquire)
    }
}

/// Drops the history below `compact`, which must be a durable compact revision, as far as no pin needs it.
pub(super) fn raise_floor(shared: &KeyspaceState, compact: i64) -> Result<()> {
    // The floor rises before anything is dropped, so that a read that misses something knows why.
    let floor = {
        let pins = shared.pins.lock();
        let allowed = pins.keys().next().map_or(compact, |pinned| compact.min(*pinned));
        let floor = shared.history_floor.fetch_max(allowed, Ordering::AcqRel).max(allowed);
        shared.backend.set_history_floor(floor);
        floor
    };
    super::first_changes::forget(shared.id, floor);
    shared.caches.call_indexer();
    let first_kept = layout::revision_key(Revision::first_of(floor));
    shared.backend.drop_files_below(Family::Undo, &first_kept)?;
    shared.backend.drop_files_below(Family::Next, &first_kept)?;
    forget_before(shared, floor)?;
    large::release(shared, shared.dropped_below.load(Ordering::Acquire), floor)?;
    shared.dropped_below.fetch_max(floor, Ordering::AcqRel);
    shared.garbage.note_new();
    Ok(())
}

pub(super) fn durable_compact_revision(shared: &KeyspaceState) -> Result<i64> {
    Ok(shared.durable_position()?.map_or(-1, |position| position.compact_revision))
}

/// Removes the previous records from the undo records of revision `floor`, because no read rewinds these changes any
/// more. They can be as large as the whole store, if the revision has deleted it. Previous records that the same
/// revision has written stay, because history returns them as events.
fn forget_before(shared: &KeyspaceState, floor: i64) -> Result<()> {
    let [start, end] = [floor, floor + 1].map(|main| layout::revision_key(Revision::first_of(main)));
    let span = Span { start: &start, end: Some(&end) };
    let mut cursor = shared.backend.iterate(Family::Undo, span, Direction::Forward)?;
    let (mut batch, mut shorter, mut saved_bytes) = (WriteBatch::default(), Vec::new(), 0);
    while let Some((key, bytes)) = cursor.item() {
        let undo = shared.decode_undo(shared.decode_revision(key)?, bytes)?;
        if matches!(undo.previous, Record::Live(meta, _) if meta.modified.main < floor) {
            shorter.clear();
            layout::encode_undo(&UndoRecord { previous: Record::None, ..undo }, &mut shorter);
            batch.put(Family::Undo, key, &shorter);
            saved_bytes += bytes.len() - shorter.len();
        }
        if batch.byte_len() >= FORGET_BATCH_BYTES {
            shared.backend.write(&mut batch)?;
        }
        cursor.advance()?;
    }
    if batch.is_empty() || saved_bytes < FORGET_BYTES_MIN { Ok(()) } else { shared.backend.write(&mut batch) }
}
