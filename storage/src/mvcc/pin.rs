//! Support for long, consistent reads of the keyspace, such as saving a snapshot or hashing all keys. A [`Pin`] keeps
//! history from being dropped, so such a read can finish although clients write and compact meanwhile. A pin also gives
//! a point-in-time view of the server's tables (such as leases and users), [`PinnedTables`].
//!
//! Compacted history takes disk space for as long as a pin needs it, so a pin must not be held forever.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::history::{self, HistoryChunk};
use super::layout::{self, Position};
use super::read::ReadTxn;
use super::rewind::{self, Source};
use super::{Keyspace, KeyspaceState, ReadResult};
use crate::backend::{Direction, Family, Span, View, VisitRow};
use crate::error::Result;
use crate::log_id::LogId;

/// A guard that keeps history readable for as long as the guard exists. A pin notes the compact revision when it is
/// created, and protects that revision and all later ones. Clients can still compact; only the removal of the data is
/// delayed.
pub struct Pin {
    shared: Arc<KeyspaceState>,
    floor: i64,
}

/// A point-in-time view of the tables, with the last applied entry and the revisions of the same moment. Tables are the
/// rows that the server stores beside the keys, without history: leases, users, members and so on.
pub struct PinnedTables<'a> {
    view: Box<dyn View + 'a>,
    position: Position,
}

impl Keyspace {
    /// Returns a [`Pin`]. Every revision that can be read now stays readable through the pin, regardless of later
    /// compactions.
    pub fn pin(&self) -> Pin {
        let shared = self.shared();
        let mut pins = shared.pins.lock();
        // The compact revision is published, so it is not below the floor, which cannot move while the lock is held.
        let floor = shared.compact_revision.load(Ordering::Acquire).max(0);
        *pins.entry(floor).or_insert(0) += 1;
        drop(pins);
        Pin { shared, floor }
    }
}

impl Pin {
    /// Takes a view of the tables as they are at the time of this call.
    pub fn tables(&self) -> Result<PinnedTables<'_>> {
        let view = self.shared.backend.view();
        let mut bytes = Vec::new();
        let position = match view.get(Family::Meta, layout::POSITION_KEY, &mut bytes)? {
            true => self.shared.decode_position(&bytes)?,
            false => Keyspace::EMPTY,
        };
        Ok(PinnedTables { view, position })
    }

    /// Begins a read transaction at `revision`, which must have been written to the backend (RocksDB). Panics if
    /// `revision` was already compacted when the pin was created.
    pub fn read(&self, revision: i64) -> ReadTxn {
        assert!(revision >= self.floor, "a pin holds what is above {}", self.floor);
        ReadTxn::new(self.shared.clone(), revision)
    }

    /// Reads the events from `from_revision` to `to_revision_inclusive`, in a chunk of about `bytes_max` bytes. This
    /// works like [`Keyspace::history`], but for all keys and without previous key-value pairs. `to_revision_inclusive`
    /// must have been written to the backend. Panics if `from_revision` was already compacted when the pin was created.
    pub fn history(
        &self,
        from_revision: i64,
        to_revision_inclusive: i64,
        bytes_max: usize,
    ) -> ReadResult<HistoryChunk> {
        assert!(from_revision >= self.floor, "a pin holds what is above {}", self.floor);
        let options = history::Scan { wants: &|_| true, with_prev: false, bytes_max, compact: self.floor };
        history::scan(&Source::new(&self.shared, None), from_revision, to_revision_inclusive, &options)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = self.shared.pins.lock();
        let left = pins.get_mut(&self.floor).map_or(0, |count| {
            *count -= 1;
            *count
        });
        if left == 0 {
            pins.remove(&self.floor);
        }
    }
}

impl PinnedTables<'_> {
    /// Returns the last raft entry whose changes are in the view; `None` if no entry had been applied.
    pub fn applied(&self) -> Option<LogId> {
        self.position.applied
    }

    /// Returns the revision that was current when the view was taken.
    pub fn current_revision(&self) -> i64 {
        self.position.current_revision
    }

    /// Returns the compact revision at the time of the view; -1 if there was no compaction.
    pub fn compact_revision(&self) -> i64 {
        self.position.compact_revision
    }

    /// Returns the value of the row `key` in the column family `meta`; `None` if there is no such row.
    pub fn meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut value = Vec::new();
        Ok(self.view.get(Family::Meta, key, &mut value)?.then_some(value))
    }

    /// Calls `visit` for each row of `family` in `start..end`, in key order, until `visit` breaks. An empty `end` means
    /// up to the last row.
    pub fn scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()> {
        let span = Span { start, end: (!end.is_empty()).then_some(end) };
        let cursor = self.view.iterate(family, span)?;
        rewind::merge(cursor, std::iter::empty(), Direction::Forward, &mut |key, value| {
            Ok::<ControlFlow<()>, crate::error::StorageError>(visit(key, value))
        })
    }
}
