//! Support for long, consistent reads of the keyspace, such as saving a snapshot or hashing all keys. A [`Pin`] keeps
//! history from being dropped, so such a read can finish although clients write and compact meanwhile. A pin also gives
//! a point-in-time view of the server's tables (such as leases and users), [`PinnedTables`].
//!
//! Compacted history takes disk space for as long as a pin needs it, so a pin must not be held forever.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::event::KeyValue;
use super::history::{self, EventOutline, HistoryChunk};
use super::layout::{self, Op, Position, Record};
use super::range::{KeyRange, Unread};
use super::read::{KvRef, ReadTxn};
use super::revision::Revision;
use super::rewind::{self, Source};
use super::{Keyspace, KeyspaceState, ReadError, ReadResult};
use crate::backend::{Direction, Family, Span, View, VisitRow, readers};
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

self_cell::self_cell!(
    /// A [`Pin`] together with its [`PinnedTables`].
    pub struct OwnedTables {
        owner: Pin,
        #[covariant]
        dependent: PinnedTables,
    }
);

/// The callback of [`Pin::for_each_version`]. It gets the revision and the key of a change, and the pair of a put.
pub type VisitVersion<'a> = dyn FnMut(Revision, &[u8], Option<KvRef<'_>>) -> ControlFlow<()> + 'a;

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

impl ReadTxn {
    /// Keeps the revision of this transaction readable. Fails if its history has already been dropped.
    pub fn pin(&self) -> ReadResult<Pin> {
        let mut pins = self.shared.pins.lock();
        self.shared.check_floor(self.revision())?;
        let floor = self.revision();
        *pins.entry(floor).or_insert(0) += 1;
        Ok(Pin { shared: self.shared.clone(), floor })
    }
}

impl Pin {
    /// Passes the place and the content of each of `values` to `found`, in any order. `key_of` returns the key of a
    /// place. Each value must have existed at a revision that the pin protects.
    pub fn read_values<'k>(
        &self,
        values: impl Iterator<Item = Unread>,
        key_of: impl Fn(usize) -> &'k [u8],
        found: &mut dyn FnMut(usize, &[u8]),
    ) -> ReadResult<()> {
        let source = Source::new(&self.shared, None);
        let (by_key, mut separate): (Vec<_>, Vec<_>) = values.partition(|value| value.is_by_key);
        let get = |number: usize, key| self.read(by_key[number].put.main.max(self.floor)).get(key);
        let keys: Vec<_> = by_key.iter().map(|value| key_of(value.place)).collect();
        let pairs = match readers::is_in_bulk() && self.shared.backend.are_reads_slow() {
            true => readers::map(keys.len(), |number| get(number, keys[number])),
            false => keys.iter().enumerate().map(|(number, key)| get(number, key)).collect(),
        };
        for (value, pair) in by_key.iter().zip(pairs) {
            let pair = pair?.filter(|pair| (pair.mod_revision, pair.value.len()) == (value.put.main, value.len));
            found(value.place, &pair.ok_or_else(|| source.other_length(value.put))?.value);
        }
        separate.sort_unstable_by_key(|value| value.put);
        source.read_sorted_values(&separate, self.floor, found)
    }

    /// Calls `visit` with the events of `revision` whose positions are in `subs`, and whose keys `wants` accepts.
    pub fn for_each_event(
        &self,
        revision: i64,
        subs: RangeInclusive<i64>,
        wants: &dyn Fn(&[u8]) -> bool,
        with_prev: bool,
        visit: &mut dyn FnMut(EventOutline),
    ) -> ReadResult<()> {
        let reader = history::Reader { source: &Source::new(&self.shared, None), compact: self.floor, with_prev };
        reader.walk(Revision { main: revision, sub: *subs.start() }, revision, (wants, false), &mut |at, record| {
            reader.outline(at, record, wants)?.into_iter().for_each(&mut *visit);
            Ok(if at.sub < *subs.end() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    }

    /// Whether `keyspace` still has the state that this pin protects. A snapshot replaces it.
    pub fn is_of(&self, keyspace: &Keyspace) -> bool {
        Arc::ptr_eq(&self.shared, &keyspace.shared())
    }

    /// As [`Keyspace::history_where`], as if there had been no compaction since the pin was created. The chunk also ends
    /// before a revision that exceeds `revision_bytes_max`, even if that is the first.
    pub fn history_where(
        &self,
        keyspace: &Keyspace,
        revisions: RangeInclusive<i64>,
        wants: &dyn Fn(&[u8]) -> bool,
        with_prev: bool,
        bytes_max: usize,
        revision_bytes_max: usize,
    ) -> ReadResult<HistoryChunk> {
        let (from, to) = revisions.into_inner();
        if from < self.floor {
            return Err(ReadError::Compacted);
        }
        let options = history::Scan { wants, with_prev, bytes_max, revision_bytes_max, compact: self.floor };
        let source = Source::new(&self.shared, None);
        let chunk = history::scan(&source, from, to.min(self.shared.revisions().0), &options);
        keyspace.history_records_read.fetch_add(source.records_read(), Ordering::Relaxed);
        chunk
    }

    /// Calls `visit` with the revision, the key and the length of the previous value of each change in `revisions`, until
    /// it breaks. This reads no separate values.
    pub fn previous_lengths(
        &self,
        revisions: RangeInclusive<i64>,
        mut visit: impl FnMut(i64, &[u8], usize) -> ControlFlow<()>,
    ) -> Result<()> {
        let after = (revisions.start() - 1).max(self.floor);
        if after >= *revisions.end() {
            return Ok(());
        }
        self.shared.visit_undos(after, *revisions.end(), &mut |at, undo| {
            Ok(visit(at.main, undo.key, undo.previous.live().map_or(0, |(_, value)| value.byte_len())))
        })
    }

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
        let mut read = ReadTxn::new(self.shared.clone(), revision);
        read.fills_cache = false;
        read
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
        let options = history::Scan {
            wants: &|_| true,
            with_prev: false,
            bytes_max,
            revision_bytes_max: usize::MAX,
            compact: self.floor,
        };
        history::scan(&Source::new(&self.shared, None), from_revision, to_revision_inclusive, &options)
    }

    /// Calls `visit` for all that etcd stores at `revision` after a compaction at `compact`, until `visit` breaks: the
    /// pairs that exist at `compact`, and all changes from `compact` on. They come in no order, because then each file is
    /// read once, from its start to its end. Values that are stored separately are left empty.
    pub fn for_each_version(&self, compact: i64, revision: i64, visit: &mut VisitVersion<'_>) -> ReadResult<()> {
        assert!(compact >= self.floor, "a pin holds what is above {}", self.floor);
        let (mut flow, mut last) = (ControlFlow::Continue(()), None);
        self.shared.visit_undos(compact - 1, revision, &mut |at, undo| {
            // An imported store may lack changes of the compact revision. Otherwise a hole is lost data.
            let next = |last: Revision| [Revision { sub: last.sub + 1, ..last }, Revision::first_of(last.main + 1)];
            let follows =
                last.is_some_and(|last| next(last).contains(&at)) || at == Revision::first_of(compact.max(1) + 1);
            if at.main > compact && !follows {
                return Err(Source::uncached(&self.shared)
                    .broken(format!("history has no record before that of revision {at}")));
            }
            last = Some(at);
            if let Record::Live(meta, value) = undo.previous
                && (at.main > compact || meta.modified.main >= compact)
            {
                flow = visit(meta.modified, undo.key, Some(KvRef::new(&meta, value)));
            }
            if undo.op == Op::Delete && flow.is_continue() {
                flow = visit(at, undo.key, None);
            }
            Ok::<_, ReadError>(flow)
        })?;
        if flow.is_break() {
            return Ok(());
        }
        if revision > compact.max(1) && last.is_none_or(|last| last.main != revision) {
            return Err(Source::uncached(&self.shared).broken(format!("history ends before revision {revision}")));
        }
        let visit =
            &mut |key: &[u8], kv: KvRef<'_>| visit(Revision { main: kv.mod_revision, sub: kv.sub }, key, Some(kv));
        self.read(revision).for_each_head(&KeyRange::all(), visit)
    }

    /// Calls `visit` with the index and the value of those of `puts` whose values are separate. They must be sorted.
    /// This reads all values between them, because a snapshot needs most, and a disk reads them much faster in a row.
    pub fn separate_values(&self, puts: &[Revision], visit: &mut dyn FnMut(usize, &[u8])) -> Result<()> {
        let Some((first, last)) = puts.first().zip(puts.last()) else { return Ok(()) };
        let [start, end] = [*first, Revision { sub: last.sub + 1, ..*last }].map(layout::revision_key);
        let span = Span { start: &start, end: Some(&end) };
        let mut cursor = self.shared.backend.iterate_once(Family::Large, span, Direction::Forward)?;
        for (place, put) in puts.iter().copied().map(layout::revision_key).enumerate() {
            while cursor.item().is_some_and(|(key, _)| key < &put[..]) {
                cursor.advance()?;
            }
            cursor.item().filter(|(key, _)| *key == put).into_iter().for_each(|(_, value)| visit(place, value));
        }
        Ok(())
    }

    /// The pair that the put `at` has given `key`, for a put that [`Pin::for_each_version`] has visited with `compact`.
    pub fn pair_of(&self, compact: i64, at: Revision, key: &[u8]) -> ReadResult<Option<KeyValue>> {
        if at.main < compact {
            return self.read(compact).get(key);
        }
        let (source, mut scratch) = (Source::new(&self.shared, None), Vec::new());
        match source.record_written_by(at, key, compact, &mut scratch)? {
            Record::Live(meta, value) => {
                Ok(Some(meta.pair(Bytes::copy_from_slice(key), source.owned_value(&meta, value, compact)?)))
            }
            Record::Tombstone(_) | Record::None => Ok(None),
        }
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
