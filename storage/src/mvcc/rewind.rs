//! The lowest layer of every read of the keyspace: [`Source`] finds the state of a key at a given revision. Range
//! reads, write transactions, history and hashes all use a `Source`.
//!
//! The backend (RocksDB) stores the state of a key as a *record*: a value with metadata, or a tombstone. The column
//! family `cur` has only the newest record of each key. For each change, the column family `log` has an undo record
//! with what the change replaced. To *rewind* a key is to follow its undo records back to an older revision. The undo
//! records that a read needs never change, so rewinding needs neither a lock nor a snapshot of the backend.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::caches::index;
use super::event::KeyValue;
use super::layout::{self, Meta, Record, UndoRecord, Value};
use super::live_cursor::LiveCursor;
use super::overlay::Overlay;
use super::range::{KeyRange, Unread};
use super::revision::Revision;
use super::{KeyspaceState, ReadError, ReadResult};
use crate::backend::{Cursor, Direction, Family, Span, Version};
use crate::error::{Result, StorageError};

/// A cancellation check that a long read calls regularly. It returns false if nobody waits for the result any more.
pub type IsWanted = dyn Fn() -> bool + Send + Sync;

/// The number of steps (see [`Source`]) between two calls of [`IsWanted`].
pub(super) const STEPS_PER_CHECK: usize = 256;

/// The callback of a scan. It receives each key with its encoded record. It can end the scan by returning `Break` or an
/// error.
pub(super) type Visit<'a, E> = dyn FnMut(&[u8], &[u8]) -> std::result::Result<ControlFlow<()>, E> + 'a;

/// Like [`Visit`], for undo records with the revisions of their changes.
pub(super) type VisitUndo<'a, E> = dyn FnMut(Revision, &UndoRecord<'_>) -> std::result::Result<ControlFlow<()>, E> + 'a;

/// Steps for an undo record. It costs more than the next record of `cur`, because it has to be looked up.
const STEPS_PER_UNDO: usize = 16;

/// The least steps for a separate value. A list looks up many at once.
const STEPS_PER_VALUE: usize = 4;

/// A rewind looks for a shortcut after this many undo records. Looking costs about as much as these.
pub(super) const UNDOS_BEFORE_SHORTCUT: usize = 4;

/// Bytes of a record that count as another step: about what is read from a file at once.
const BYTES_PER_STEP: usize = 8 << 10;

/// Like [`BYTES_PER_STEP`], for a count. Other reads also end when they have enough bytes to
/// return, but a count is limited by its steps alone.
const BYTES_PER_STEP_OF_COUNT: usize = 1 << 10;

/// Changes in memory that count as one step.
const CHANGES_PER_STEP: usize = 16;

/// Separate values are read in pieces of this size. That bounds the blocks in memory, and the time until a cancellation.
const VALUE_PIECE_BYTES: usize = 1 << 20;

/// The data that one read sees: the backend and, in a write transaction, the write batch in progress.
///
/// A source also limits the work of the read, which it measures in *steps*. Visiting a record is one step. An undo
/// record or a large record counts as several.
pub(super) struct Source<'a> {
    /// The keyspace, with its backend.
    pub shared: &'a KeyspaceState,
    /// The changes of the write batch in progress. They hide older records in the backend. `None` except in a write
    /// transaction.
    pub overlay: Option<&'a Overlay>,
    /// Whether the blocks that the read loads should enter the backend's cache.
    pub fills_cache: bool,
    /// Whether the key index and the value cache may answer. Whatever checks or copies the stored data does without them.
    pub uses_caches: bool,
    /// Whether the writer reads, so that the backend has no revision above the committed one.
    pub is_writer: bool,
    /// Whether the tombstones that a scan passes count as steps.
    pub counts_tombstones: bool,
    /// Whether scans may rewind by the notes of `first_changes`.
    pub uses_notes: bool,
    steps_left: Cell<usize>,
    steps_taken: Cell<usize>,
    /// Bytes of a record that count as another step.
    bytes_per_step: usize,
    /// Decides whether the read may take more steps.
    is_wanted: Option<&'a IsWanted>,
    /// How many records were read, for metrics. Scans of background work are left out.
    records_read: Cell<u64>,
}

impl<'a> Source<'a> {
    /// Creates a source for a client's read. `overlay` is `None` except in a write transaction. The source has no limit
    /// of steps, and fills the backend's block cache.
    pub fn new(shared: &'a KeyspaceState, overlay: Option<&'a Overlay>) -> Self {
        let (steps_left, bytes_per_step) = (Cell::new(usize::MAX), BYTES_PER_STEP);
        Self {
            shared,
            overlay,
            fills_cache: true,
            uses_caches: true,
            is_writer: overlay.is_some(),
            counts_tombstones: true,
            uses_notes: false,
            steps_left,
            steps_taken: Cell::new(0),
            bytes_per_step,
            is_wanted: None,
            records_read: Cell::new(0),
        }
    }

    /// Creates a source for background work that reads much data only once. It reads the backend, and fills no cache.
    pub fn uncached(shared: &'a KeyspaceState) -> Self {
        Self { fills_cache: false, uses_caches: false, ..Self::new(shared, None) }
    }

    /// Limits the read to `steps` steps. After those steps, the read continues only while `is_wanted` returns true. If
    /// `is_wanted` is `None`, the read fails with `TooLong` at the limit.
    pub fn within(self, steps: usize, is_wanted: Option<&'a IsWanted>) -> Self {
        Self { steps_left: Cell::new(steps), is_wanted, ..self }
    }

    /// Adapts the source to a read that counts keys. Large records then cost more steps, because a count returns no
    /// records, and so never reaches a limit on the size of its result.
    pub fn counting(self) -> Self {
        Self { bytes_per_step: BYTES_PER_STEP_OF_COUNT, ..self }
    }

    /// Whether scans may use the key index, which lacks the changes of an overlay.
    pub fn uses_index(&self) -> bool {
        self.uses_caches && self.overlay.is_none()
    }

    /// The value of `put`, if it is cached.
    #[inline]
    pub fn cached(&self, put: Revision) -> Option<Arc<[u8]>> {
        self.uses_caches.then(|| self.shared.caches.value(put, self.is_writer))?
    }

    /// Tells the cache of a value that came from the backend with its record.
    pub fn remember_inline(&self, meta: &Meta, value: Value<'_>) {
        if let Value::Inline(value) = value {
            self.remember(meta.modified, value, false);
        }
    }

    fn remember(&self, put: Revision, value: &[u8], is_separate: bool) {
        // The writer may have read a put that it goes on to abort.
        if self.uses_caches && self.fills_cache && !self.is_writer {
            self.shared.caches.note_read(put, value, is_separate);
        }
    }

    /// Charges `steps`. Fails with `TooLong` if the read may take no more.
    #[inline]
    pub fn step(&self, steps: usize) -> ReadResult<()> {
        let mut left = self.steps_left.get();
        while left < steps {
            if self.is_wanted.is_none_or(|is_wanted| !is_wanted()) {
                return Err(ReadError::TooLong);
            }
            left += STEPS_PER_CHECK;
        }
        self.steps_left.set(left - steps);
        self.steps_taken.set(self.steps_taken.get() + steps);
        Ok(())
    }

    /// The steps of this read so far.
    pub fn steps_taken(&self) -> usize {
        self.steps_taken.get()
    }

    /// Like [`Source::pass`], for a tombstone that a scan hides. It counts twice, because RocksDB may have to step over
    /// the value that was deleted.
    pub fn pass_tombstone(&self) -> ReadResult<()> {
        self.count_scanned();
        self.step(2 * usize::from(self.counts_tombstones))
    }

    /// Like [`Source::pass`], for a jump over a run of tombstones.
    pub fn pass_run(&self) -> ReadResult<()> {
        self.step(STEPS_PER_UNDO)
    }

    fn count_scanned(&self) {
        if self.fills_cache {
            self.count_record();
        }
    }

    /// Charges the steps for visiting `record`. Fails with `TooLong` if the read may take no more steps.
    pub fn pass(&self, record: &[u8]) -> ReadResult<()> {
        self.step(1 + record.len() / self.bytes_per_step)
    }

    /// Like [`Source::pass`], for visiting `changes` entries of a list in memory, which are much cheaper than records.
    pub fn pass_changes(&self, changes: usize) -> ReadResult<()> {
        self.step(changes / CHANGES_PER_STEP)
    }

    /// Adds one to [`Source::records_read`], for a record that the caller has read through its own cursor. This charges
    /// no step. The source counts its own lookups itself.
    pub fn count_record(&self) {
        self.records_read.set(self.records_read.get() + 1);
    }

    /// Returns the number of records that were looked up or counted.
    pub fn records_read(&self) -> u64 {
        self.records_read.get()
    }

    fn look_up(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.count_record();
        self.shared.backend.get(family, key, out)
    }

    /// Copies the newest record of `key`, which may be a tombstone, to `out`. Returns whether the key has a record.
    pub fn newest(&self, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        if let Some(record) = self.overlay.and_then(|overlay| overlay.newest(key)) {
            out.clear();
            out.extend_from_slice(record);
            return Ok(true);
        }
        if let Some(record) = self.overlay.and_then(|overlay| overlay.ahead.get(key)) {
            out.clear();
            out.extend_from_slice(record.as_deref().unwrap_or_default());
            return Ok(record.is_some());
        }
        // Only for the writer. A reader could get a record whose undo record is not in the backend yet.
        if let Some(record) = self.overlay.and_then(|_| self.shared.caches.newest(key)) {
            *out = record.unwrap_or_default();
            return Ok(!out.is_empty());
        }
        self.look_up(Family::Current, key, out)
    }

    /// Calls `visit` with the newest record of each key in `range`, in the order `direction`, until `visit` breaks. The
    /// tombstones of keys that were deleted up to `revision` may be left out.
    pub fn newest_in(
        &self,
        range: &KeyRange,
        direction: Direction,
        revision: i64,
        visit: &mut Visit<'_, ReadError>,
    ) -> ReadResult<()> {
        let Some(span) = range.span() else {
            let mut record = Vec::new();
            if self.newest(&range.start, &mut record)? {
                let _ = visit(&range.start, &record)?;
            }
            return Ok(());
        };
        if span.is_empty() {
            return Ok(());
        }
        let own = self.overlay.into_iter().flat_map(|overlay| overlay.newest_in(range));
        let own = own.map(|(key, record)| (&key[..], Some(record)));
        merge(LiveCursor::open(self, span, direction, revision)?, own, direction, &mut |key, record| {
            self.count_scanned();
            visit(key, record)
        })
    }

    /// Returns `value`, which belongs to the record with `meta`. A separate value is read into `scratch`. `revision` is
    /// used as in [`Source::undo`].
    pub fn value<'b>(
        &self,
        meta: &Meta,
        value: Value<'b>,
        revision: i64,
        scratch: &'b mut Vec<u8>,
    ) -> ReadResult<&'b [u8]> {
        if let Value::Inline(value) = value {
            return Ok(value);
        }
        self.pass_value(value.byte_len())?;
        self.read_separate(meta.modified, revision, scratch)?;
        if scratch.len() != value.byte_len() {
            return Err(self.other_length(meta.modified));
        }
        Ok(scratch)
    }

    /// Charges the steps for reading a separate value of `len` bytes.
    pub fn pass_value(&self, len: usize) -> ReadResult<()> {
        self.step(STEPS_PER_VALUE.max(len / self.bytes_per_step))
    }

    pub fn other_length(&self, put: Revision) -> ReadError {
        self.broken(format!("the value of the put {put} has another length than its record says"))
    }

    fn missing_value(&self, put: Revision, revision: i64) -> ReadError {
        let broken = || self.broken(format!("the value of the put {put} is missing for a read at revision {revision}"));
        self.shared.check_floor(revision).err().unwrap_or_else(broken)
    }

    /// Reads separate values of the backend together, and charges no steps. Each goes to its place in `pairs`.
    pub fn read_values(&self, wanted: &mut [Unread], revision: i64, pairs: &mut [KeyValue]) -> ReadResult<()> {
        wanted.sort_unstable_by_key(|value| value.put);
        let mut rest = &*wanted;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |value: &&Unread| {
                bytes += value.len;
                bytes <= VALUE_PIECE_BYTES
            };
            let piece;
            (piece, rest) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            self.read_sorted_values(piece, revision, &mut |place, value| {
                pairs[place].value = Bytes::copy_from_slice(value)
            })?;
            if !rest.is_empty() && self.uses_notes && self.is_wanted.is_some_and(|is_wanted| !is_wanted()) {
                return Err(ReadError::TooLong);
            }
        }
        Ok(())
    }

    /// Passes the place and the content of each separate value to `found`.
    pub fn read_sorted_values(
        &self,
        wanted: &[Unread],
        revision: i64,
        found: &mut dyn FnMut(usize, &[u8]),
    ) -> ReadResult<()> {
        let mut missed = Vec::new();
        for value in wanted {
            match self.cached(value.put) {
                Some(cached) if cached.len() == value.len => found(value.place, &cached),
                _ => missed.push(value),
            }
        }
        if missed.is_empty() {
            return Ok(());
        }
        let keys: Vec<_> = missed.iter().map(|value| layout::revision_key(value.put)).collect();
        let (keys, mut failure) = (keys.iter().map(|key| &key[..]).collect::<Vec<_>>(), None);
        let mut visit = |number: usize, value: Option<&[u8]>| {
            let Unread { put, len, place, .. } = *missed[number];
            self.count_record();
            match value {
                Some(value) if value.len() == len => {
                    self.remember(put, value, true);
                    found(place, value);
                }
                Some(_) => failure = Some(self.other_length(put)),
                None => failure = Some(self.missing_value(put, revision)),
            }
        };
        self.shared.backend.get_many_once(Family::Large, &keys, &mut visit)?;
        failure.map_or(Ok(()), Err)
    }

    /// As [`Source::value`], for a caller that keeps the value.
    pub fn owned_value(&self, meta: &Meta, value: Value<'_>, revision: i64) -> ReadResult<Bytes> {
        if let Value::Inline(value) = value {
            return Ok(Bytes::copy_from_slice(value));
        }
        self.pass_value(value.byte_len())?;
        let read = self.separate_value(meta.modified, revision, true)?;
        if read.len() == value.byte_len() { Ok(read) } else { Err(self.other_length(meta.modified)) }
    }

    /// The separate value of `put`. `revision` is used as in [`Source::undo`]. Only a read that `is_use` can bring the
    /// value into the cache.
    pub fn separate_value(&self, put: Revision, revision: i64, is_use: bool) -> ReadResult<Bytes> {
        if let Some(value) = self.overlay.and_then(|overlay| overlay.values_ahead.get(&put)) {
            return Ok(value.clone());
        }
        if let Some(cached) = self.cached(put) {
            return Ok(Bytes::from_owner(cached));
        }
        let mut read = Vec::new();
        self.read_separate(put, revision, &mut read)?;
        if is_use {
            self.remember(put, &read, true);
        }
        Ok(read.into())
    }

    /// Reads the separate value of the put `at` into `out`. `revision` is used as in [`Source::undo`].
    fn read_separate(&self, at: Revision, revision: i64, out: &mut Vec<u8>) -> ReadResult<()> {
        if let Some(value) = self.overlay.and_then(|overlay| overlay.separate(at)) {
            value.clone_into(out);
        } else if !self.look_up(Family::Large, &layout::revision_key(at), out)? {
            return Err(self.missing_value(at, revision));
        }
        Ok(())
    }

    /// Returns the metadata and the value of `key` at `revision`; `None` if the key did not exist then. `record` is the
    /// key's newest encoded record, which is rewound if it is newer than `revision`. The result may borrow from the
    /// buffer `scratch`.
    pub fn at_revision<'b>(
        &self,
        key: &[u8],
        record: &'b [u8],
        revision: i64,
        scratch: &'b mut Vec<u8>,
    ) -> ReadResult<Option<(Meta, Value<'b>)>> {
        self.pass(record)?;
        let newest = self.shared.decode_record(key, record)?;
        let record = match newest.modified() {
            Some(modified) if modified.main > revision => self.rewind(key, modified, revision, scratch)?,
            _ => newest,
        };
        Ok(record.live())
    }

    /// Returns the record that `key` had at `revision`. `from` is a change of `key` that is newer than `revision`. The
    /// method undoes that change, and then each earlier change of `key` that is newer than `revision`. The result
    /// borrows from the buffer `scratch`.
    pub fn rewind<'b>(
        &self,
        key: &[u8],
        from: Revision,
        revision: i64,
        scratch: &'b mut Vec<u8>,
    ) -> ReadResult<Record<'b>> {
        let mut at = from;
        for undone in 0.. {
            if undone == UNDOS_BEFORE_SHORTCUT {
                at = self.shortcut(key, revision, at, scratch)?.unwrap_or(at);
            }
            let undo = self.undo(at, revision, scratch)?;
            if undo.key != key {
                return Err(self.broken(format!("undo record {at} is of another key than {}", key.escape_ascii())));
            }
            match undo.previous.modified() {
                Some(earlier) if earlier >= at => {
                    return Err(self.broken(format!("undo record {at} links forward to {earlier}")));
                }
                Some(earlier) if earlier.main > revision => at = earlier,
                _ => break,
            }
        }
        // Decoded again, because a borrow cannot leave the loop that overwrites the buffer.
        Ok(layout::decode_undo(at, scratch).map_or(Record::None, |undo| undo.previous))
    }

    /// Returns the oldest change of `key` that has a shortcut, among those above `revision` and before `before`. Some 16
    /// changes lie between `revision` and that one.
    fn shortcut(
        &self,
        key: &[u8],
        revision: i64,
        before: Revision,
        scratch: &mut Vec<u8>,
    ) -> ReadResult<Option<Revision>> {
        self.step(UNDOS_BEFORE_SHORTCUT * STEPS_PER_UNDO)?;
        let [start, end] = [Revision::first_of(revision + 1), before].map(|at| layout::shortcut_key(key, at));
        let span = Span { start: &start, end: Some(&end) };
        let cursor = self.shared.backend.iterate(Family::Meta, span, Direction::Forward)?;
        let Some(at) = cursor.item().and_then(|(row, _)| layout::revision_of_row(row)) else { return Ok(None) };
        Ok((self.undo(at, revision, scratch)?.key == key).then_some(at))
    }

    /// Returns the record that the put at the revision `at` wrote for `key`. The record stays in `cur` until another
    /// change replaces it. From then on, the undo record of that change holds it. `revision` is used as in
    /// [`Source::undo`].
    pub fn record_written_by<'b>(
        &self,
        at: Revision,
        key: &[u8],
        revision: i64,
        scratch: &'b mut Vec<u8>,
    ) -> ReadResult<Record<'b>> {
        let is_it = |record: &Record<'_>| matches!(record, Record::Live(meta, _) if meta.modified == at);
        // The key index saves two of three lookups, or all. It may lack the put, or name a later change than its successor.
        let (index, mut versions) = (self.shared.caches.index(), 0);
        if let Some(newest) = index.as_ref().filter(|_| self.uses_index()).and_then(|index| index.tree.newest(key)) {
            let successor = newest.first_after(at.main, &mut versions);
            self.pass_changes(versions)?;
            let own = successor.map_or(Some(newest), Version::older);
            if let Some(own) = own.filter(|own| own.value_len() == 0 && is_it(&index::record_of(*own))) {
                own.record().clone_into(scratch);
                return Ok(layout::decode_record(scratch).expect("the index has encoded it"));
            }
            if let Some(by) = successor.and_then(|successor| index::record_of(successor).modified())
                && by.main <= self.shared.committed_revision.load(Ordering::Acquire)
                && is_it(&self.undo(by, revision, scratch)?.previous)
            {
                return Ok(layout::decode_undo(by, scratch).expect("it was decoded just now").previous);
            }
        }
        if self.look_up(Family::Current, key, scratch)? && is_it(&self.shared.decode_record(key, scratch)?) {
            return Ok(layout::decode_record(scratch).expect("it was decoded just now"));
        }
        if !self.look_up(Family::Next, &layout::revision_key(at), scratch)? {
            self.shared.check_floor(revision)?;
            return Err(self.broken(format!("nothing tells what superseded the change {at}")));
        }
        let by = self.shared.decode_revision(scratch)?;
        let previous = self.undo(by, revision, scratch)?.previous;
        if !is_it(&previous) {
            // A compaction at `by` may have removed the previous record meanwhile.
            self.shared.check_floor(revision)?;
            return Err(self.broken(format!("change {by} does not hold what the change {at} had written")));
        }
        Ok(previous)
    }

    /// Reads the undo record of the change `at` into `scratch` and decodes it. `revision` is the revision that the
    /// caller reads at. A missing record is reported as `Compacted` if the history of `revision` has been dropped, and
    /// otherwise as a broken invariant.
    pub fn undo<'b>(&self, at: Revision, revision: i64, scratch: &'b mut Vec<u8>) -> ReadResult<UndoRecord<'b>> {
        self.step(STEPS_PER_UNDO)?;
        if let Some(record) = self.overlay.and_then(|overlay| overlay.undo(at)) {
            scratch.clear();
            scratch.extend_from_slice(record);
        } else if !self.look_up(Family::Undo, &layout::revision_key(at), scratch)? {
            return Err(self.missing_undo(at, revision));
        }
        self.step(scratch.len() / self.bytes_per_step)?;
        Ok(self.shared.decode_undo(at, scratch)?)
    }

    /// Reads the stored undo records of `changes`, which must be sorted, into the first buffers of `out`. This costs less
    /// than a call of [`Source::undo`] for each, and charges no steps. `revision` is used as there. Without `fills_cache`,
    /// most of their blocks stay out of the backend's cache.
    pub fn read_undos(
        &self,
        changes: &[Revision],
        revision: i64,
        fills_cache: bool,
        out: &mut [Vec<u8>],
    ) -> ReadResult<()> {
        let keys: Vec<_> = changes.iter().map(|at| layout::revision_key(*at)).collect();
        let (keys, mut missing) = (keys.iter().map(|key| &key[..]).collect::<Vec<_>>(), None);
        let mut visit = |place: usize, record: Option<&[u8]>| {
            self.count_record();
            match record {
                Some(record) => record.clone_into(&mut out[place]),
                None => missing = Some(changes[place]),
            }
        };
        match fills_cache {
            true => self.shared.backend.get_many(Family::Undo, &keys, &mut visit)?,
            false => self.shared.backend.get_many_once(Family::Undo, &keys, &mut visit)?,
        }
        missing.map_or(Ok(()), |at| Err(self.missing_undo(at, revision)))
    }

    fn missing_undo(&self, at: Revision, revision: i64) -> ReadError {
        let broken = || self.broken(format!("undo record {at} is missing for a read at revision {revision}"));
        self.shared.check_floor(revision).err().unwrap_or_else(broken)
    }

    /// Makes the error for stored records that contradict each other.
    pub fn broken(&self, what: String) -> ReadError {
        ReadError::Storage(StorageError::Invariant { what })
    }
}

impl KeyspaceState {
    /// Calls `visit` with the stored undo records after the revision `after`, up to and including `to`, until it breaks.
    /// The caller must keep that history from being dropped.
    pub(super) fn visit_undos<E: From<StorageError>>(
        &self,
        after: i64,
        to: i64,
        visit: &mut VisitUndo<'_, E>,
    ) -> std::result::Result<(), E> {
        let [start, end] = [after + 1, to + 1].map(|main| layout::revision_key(Revision::first_of(main)));
        let cursor =
            self.backend.iterate_once(Family::Undo, Span { start: &start, end: Some(&end) }, Direction::Forward)?;
        merge(cursor, std::iter::empty(), Direction::Forward, &mut |key, record| {
            let at = self.decode_revision(key)?;
            visit(at, &self.decode_undo(at, record)?)
        })
    }

    /// Decodes a record of `cur`.
    pub(super) fn decode_record<'b>(&self, key: &[u8], bytes: &'b [u8]) -> Result<Record<'b>> {
        layout::decode_record(bytes).ok_or_else(|| undecodable(self, "record of", key))
    }

    /// Decodes a stored revision. The column family `log` has revisions as keys. The column family `fwd` maps the
    /// revision of a put to the revision of the same key's next change.
    pub(super) fn decode_revision(&self, key: &[u8]) -> Result<Revision> {
        layout::decode_revision_key(key).ok_or_else(|| undecodable(self, "revision", key))
    }

    /// Decodes the record of `log` under the revision `at`.
    pub(super) fn decode_undo<'b>(&self, at: Revision, bytes: &'b [u8]) -> Result<UndoRecord<'b>> {
        layout::decode_undo(at, bytes).ok_or_else(|| undecodable(self, "undo record of", at.to_string().as_bytes()))
    }
}

/// Makes the error for bytes that the backend has returned without an error, but that cannot be decoded. The message
/// reads "`kind` `whose` cannot be decoded", where `whose` is usually a key.
pub(super) fn undecodable(shared: &KeyspaceState, kind: &str, whose: &[u8]) -> StorageError {
    StorageError::corrupt(shared.backend.path(), 0, format!("{kind} {} cannot be decoded", whose.escape_ascii()))
}

/// Like a [`Cursor`], but with errors of the type `E`.
pub(super) trait Rows<E> {
    fn row(&self) -> Option<(&[u8], &[u8])>;
    fn move_on(&mut self) -> std::result::Result<(), E>;
}

impl<E: From<StorageError>> Rows<E> for Box<dyn Cursor + '_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.item()
    }

    fn move_on(&mut self) -> std::result::Result<(), E> {
        Ok(self.advance()?)
    }
}

/// Calls `visit` for the stored rows of `cursor` combined with the uncommitted rows `own`, in the order `direction`.
/// `cursor` must already move in that direction, whereas `own` always ascends. A row of `own` replaces the stored row
/// with the same key. If the value in `own` is `None`, the key is skipped.
pub(super) fn merge<'o, E>(
    mut cursor: impl Rows<E>,
    mut own: impl DoubleEndedIterator<Item = (&'o [u8], Option<&'o [u8]>)>,
    direction: Direction,
    visit: &mut Visit<'_, E>,
) -> std::result::Result<(), E> {
    let mut next_own = || if direction == Direction::Forward { own.next() } else { own.next_back() };
    let mut own_item = next_own();
    loop {
        let (stored_first, own_first) = match (cursor.row(), &own_item) {
            (None, None) => return Ok(()),
            (Some(_), None) => (true, false),
            (None, Some(_)) => (false, true),
            (Some((stored, _)), Some((key, _))) => {
                let order = if direction == Direction::Forward { stored.cmp(key) } else { (*key).cmp(stored) };
                (order.is_le(), order.is_ge())
            }
        };
        let flow = if own_first {
            let (key, value) = own_item.expect("it was compared");
            value.map_or(Ok(ControlFlow::Continue(())), |value| visit(key, value))?
        } else {
            let (key, value) = cursor.row().expect("the cursor stands on an item");
            visit(key, value)?
        };
        if flow.is_break() {
            return Ok(());
        }
        if own_first {
            own_item = next_own();
        }
        if stored_first {
            cursor.move_on()?;
        }
    }
}
