//! Reads of keys and ranges at one revision. The server gets a [`ReadTxn`] from the keyspace to answer a Range request,
//! on any thread. The keyspace has one writer, whose transactions use the free functions of this file to read. These
//! functions take a `Source`, which gives access to the backend (RocksDB). The writer's `Source` also has an overlay,
//! which holds the uncommitted changes.
//!
//! A read never blocks the writer. The read first finds the newest record of a key. If that record is newer than the
//! wanted revision, the read follows the key's undo records back to that revision. An undo record says what one change
//! replaced. Gets, ranges and counts first try the `caches`.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::cached_scan::{self, VisitLive};
use super::event::KeyValue;
use super::first_changes::Rewinder;
use super::layout::{Meta, Record, Value};
use super::range::{KeyRange, RangeEnd, RangeOptions, RangeResult, Unread};
use super::rewind::{self, IsWanted, Source};
use super::{KeyspaceState, ReadResult, warm};
use crate::backend::Direction;

/// A read transaction: the keyspace at one revision. It is cheap to create and keeps nothing open in the backend.
///
/// The revision stays readable until its history is dropped. That happens some time after a compaction at a higher
/// revision. Reads then return [`Compacted`](super::ReadError::Compacted), even if the revision was the current one
/// when the transaction began. To read whatever is current, use
/// [`Keyspace::read_current`](super::Keyspace::read_current).
#[derive(Clone)]
pub struct ReadTxn {
    pub(super) shared: Arc<KeyspaceState>,
    revision: i64,
    /// Steps that one read may take before `is_wanted` is asked.
    steps_max: usize,
    /// Decides whether a read may take more steps.
    is_wanted: Option<Arc<IsWanted>>,
    /// See [`ReadTxn::as_rehearsal`].
    is_rehearsal: bool,
    /// See [`ReadTxn::as_writer_would`].
    uses_notes: bool,
    /// See [`Source::fills_cache`].
    pub(super) fills_cache: bool,
}

/// The value and the metadata of a key, borrowed during a scan. The key itself is passed separately.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct KvRef<'a> {
    /// Revision of the put that created the key.
    pub create_revision: i64,
    /// Revision of the last change.
    pub mod_revision: i64,
    /// Position of that change within its revision.
    pub sub: i64,
    /// The version of the key: 1 after the put that created it, and one more with each later put.
    pub version: i64,
    /// The id of the key's lease, or 0 for none.
    pub lease: i64,
    /// The value. It is empty if the scan does not read it, see [`ReadTxn::for_each_head`].
    pub value: &'a [u8],
    /// The length of the value, whether or not it was read.
    pub value_len: usize,
}

impl<'a> KvRef<'a> {
    /// A separate value is left empty.
    pub(super) fn new(meta: &Meta, value: Value<'a>) -> Self {
        Self {
            create_revision: meta.create_revision,
            mod_revision: meta.modified.main,
            sub: meta.modified.sub,
            version: meta.version,
            lease: meta.lease,
            value: value.inline(),
            value_len: value.byte_len(),
        }
    }

    /// Copies `key` and the value into an owned key-value pair.
    pub fn to_pair(&self, key: &[u8]) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(key),
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
            value: Bytes::copy_from_slice(self.value),
        }
    }
}

impl ReadTxn {
    /// The number of steps between two calls of the [`IsWanted`] callback of `while_wanted`. [`ReadTxn::within`]
    /// defines a step.
    pub const STEPS_PER_CHECK: usize = rewind::STEPS_PER_CHECK;

    pub(super) fn new(shared: Arc<KeyspaceState>, revision: i64) -> Self {
        Self {
            shared,
            revision,
            steps_max: usize::MAX,
            is_wanted: None,
            is_rehearsal: false,
            uses_notes: true,
            fills_cache: true,
        }
    }

    /// Limits the work of each read to `steps` steps; a longer read fails with [`TooLong`](super::ReadError::TooLong).
    /// Each record that a read visits is one step, including the records of deleted keys. Undo records and large
    /// records count as several steps.
    pub fn within(self, steps: usize) -> Self {
        Self { steps_max: steps, is_wanted: None, ..self }
    }

    /// Makes reads cancellable: each read calls `is_wanted` regularly, and fails with
    /// [`TooLong`](super::ReadError::TooLong) once `is_wanted` returns false. This replaces a limit set by
    /// [`ReadTxn::within`].
    pub fn while_wanted(self, is_wanted: Arc<IsWanted>) -> Self {
        Self { steps_max: Self::STEPS_PER_CHECK, is_wanted: Some(is_wanted), ..self }
    }

    /// Makes the steps of a read stand for the time that it takes when it is repeated. Tombstones then count no steps,
    /// because the next scan skips them. The bytes of records count more.
    pub fn as_rehearsal(self) -> Self {
        Self { is_rehearsal: true, ..self }
    }

    /// Makes scans read the backend and rewind each key through all its changes, as those of a write transaction do.
    pub fn as_writer_would(self) -> Self {
        Self { uses_notes: false, ..self }
    }

    /// The revision that is read.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Whether history that this revision needs has been dropped since the transaction began. Reads then return
    /// [`Compacted`](super::ReadError::Compacted), and only a transaction at a newer revision can succeed.
    pub fn is_compacted(&self) -> bool {
        self.shared.check_floor(self.revision).is_err()
    }

    /// Returns the key-value pair of `key`; `None` if the key does not exist at this revision.
    pub fn get(&self, key: &[u8]) -> ReadResult<Option<KeyValue>> {
        get(&self.source(), key, self.revision, true)
    }

    /// As [`ReadTxn::get`], but the value may be left empty. Then the cost does not depend on its size.
    pub fn get_head(&self, key: &[u8]) -> ReadResult<Option<KeyValue>> {
        get(&self.source(), key, self.revision, false)
    }

    /// Returns the key-value pairs in `range`, filtered, ordered and limited as `options` say.
    pub fn range(&self, range: &KeyRange, options: &RangeOptions) -> ReadResult<RangeResult> {
        read_range(&self.source(), range, options, self.revision)
    }

    /// Reads values that [`RangeOptions::defers_values`] has left out into their places in `pairs`.
    pub fn read_values(&self, unread: &mut [Unread], pairs: &mut [KeyValue]) -> ReadResult<()> {
        self.source().read_values(unread, self.revision, pairs)
    }

    /// Returns the number of keys in `range`. The keyspace builds an index that holds the number of keys in each of
    /// many key intervals. Once that index is complete, this call reads only the two ends of the range.
    pub fn count(&self, range: &KeyRange) -> ReadResult<i64> {
        count(&self.source().counting(), range, self.revision)
    }

    /// Calls `visit` for each pair of `range` in key order until `visit` breaks. If `for_each` returns an error, the
    /// caller must discard the pairs that were visited.
    pub fn for_each(
        &self,
        range: &KeyRange,
        visit: &mut dyn FnMut(&[u8], KvRef<'_>) -> ControlFlow<()>,
    ) -> ReadResult<()> {
        let (source, mut scratch, mut ahead) = (self.source(), Vec::new(), warm::Ahead::default());
        scan(&source, range, Direction::Forward, self.revision, &mut |key, meta, value| {
            if let Value::Separate(_) = value {
                ahead.reach(&source, range, key);
            }
            let read = source.value(meta, value, self.revision, &mut scratch)?;
            Ok(visit(key, KvRef::new(meta, Value::Inline(read))))
        })
    }

    /// As [`ReadTxn::for_each`], but leaves the values empty that are stored separately, because they are large.
    pub fn for_each_head(
        &self,
        range: &KeyRange,
        visit: &mut dyn FnMut(&[u8], KvRef<'_>) -> ControlFlow<()>,
    ) -> ReadResult<()> {
        let visit = &mut |key: &[u8], meta: &Meta, value: Value<'_>| Ok(visit(key, KvRef::new(meta, value)));
        // A delete is measured with this, and apply then finds its records where this has found them.
        match range.end {
            RangeEnd::Point => {
                scan_through_caches(&self.source(), (range, Direction::Forward), self.revision, true, visit)
            }
            _ => scan(&self.source(), range, Direction::Forward, self.revision, visit),
        }
    }

    fn source(&self) -> Source<'_> {
        let mut source = Source::new(&self.shared, None).within(self.steps_max, self.is_wanted.as_deref());
        (source.counts_tombstones, source.uses_notes) = (!self.is_rehearsal, self.uses_notes);
        (source.fills_cache, source.uses_caches) = (self.fills_cache, self.uses_notes);
        if self.is_rehearsal { source.counting() } else { source }
    }
}

/// Returns the key-value pair of `key` at `revision`; `None` if the key did not exist then. Without `wants_value`, the
/// value is left empty.
pub(super) fn get(source: &Source<'_>, key: &[u8], revision: i64, wants_value: bool) -> ReadResult<Option<KeyValue>> {
    let (range, mut found) = (KeyRange::point(Bytes::copy_from_slice(key)), None);
    scan_through_caches(source, (&range, Direction::Forward), revision, wants_value, &mut |_, meta, value| {
        found = Some((*meta, if wants_value { source.owned_value(meta, value, revision)? } else { Bytes::new() }));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found.map(|(meta, value)| meta.pair(range.start, value)))
}

/// Returns the key-value pairs in `range` at `revision`, filtered, ordered and limited as `options` say.
pub(super) fn read_range(
    source: &Source<'_>,
    range: &KeyRange,
    options: &RangeOptions,
    revision: i64,
) -> ReadResult<RangeResult> {
    if options.count_only {
        return Ok(RangeResult { count: count(source, range, revision)?, ..RangeResult::default() });
    }
    let mut result = RangeResult::default();
    let (mut bytes, mut unread) = (0, Vec::new());
    let is_deferred = |meta: &Meta, size: usize| match range.end {
        RangeEnd::Point => options.defers_values && size > options.bytes_max,
        _ => options.defers_values || source.overlay.is_none_or(|overlay| overlay.separate(meta.modified).is_none()),
    };
    let direction = if options.descending { Direction::Backward } else { Direction::Forward };
    scan_through_caches(source, (range, direction), revision, !options.keys_only, &mut |key, meta, value| {
        result.count += 1;
        if result.more || !options.admits(meta.create_revision, meta.modified.main) {
            return Ok(ControlFlow::Continue(()));
        }
        let value = if options.keys_only { Value::Inline(b"") } else { value };
        let size = key.len() + value.byte_len();
        let full = options.limit > 0 && result.kvs.len() == options.limit;
        result.cut_by_bytes =
            !full && options.bytes_max > 0 && !result.kvs.is_empty() && bytes + size > options.bytes_max;
        result.more = full || result.cut_by_bytes;
        if !result.more {
            bytes += size;
            let value = match value {
                Value::Separate(_) if is_deferred(meta, size) => {
                    source.pass_value(value.byte_len())?;
                    unread.extend(Unread::of(meta, value, result.kvs.len()));
                    Bytes::new()
                }
                value => source.owned_value(meta, value, revision)?,
            };
            result.kvs.push(meta.pair(Bytes::copy_from_slice(key), value));
        } else if options.without_count {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    match options.defers_values {
        true => result.unread = unread,
        false => source.read_values(&mut unread, revision, &mut result.kvs)?,
    }
    Ok(result)
}

/// Returns the number of keys in `range` at `revision`, with the help of the index of key counts. That index covers
/// only committed changes, so `source` may have an overlay only if `range` is a single key or is empty.
pub(super) fn count(source: &Source<'_>, range: &KeyRange, revision: i64) -> ReadResult<i64> {
    if range.span().is_none_or(|span| span.is_empty()) {
        return count_by_reading(source, range, revision);
    }
    assert!(source.overlay.is_none(), "the writer adds what only it knows to the count of what is committed");
    let count = source.shared.key_counts.count(source, range, revision)?;
    source.shared.check_floor(revision)?;
    Ok(count)
}

/// Like [`count`], but visits every key of `range` and does not use the key counts.
pub(super) fn count_by_reading(source: &Source<'_>, range: &KeyRange, revision: i64) -> ReadResult<i64> {
    let mut count = 0;
    let rest = cached_scan::scan(source, (range, Direction::Forward), revision, false, &mut |_, _, _| {
        count += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    let Some(range) = &rest else { return Ok(count) };
    source.shared.caches.note_use(1);
    let (mut scratch, mut rewinder) = (Vec::new(), Rewinder::new(source, range, Direction::Forward, revision));
    source.newest_in(range, Direction::Forward, revision, &mut |key, record| {
        source.pass(record)?;
        let newest = source.shared.decode_record(key, record)?;
        count += i64::from(match (newest, newest.modified()) {
            // It has existed since then, so its changes do not matter.
            (Record::Live(meta, _), _) if meta.create_revision <= revision => true,
            (_, Some(at)) if at.main > revision => rewinder.rewind(key, at, &mut scratch)?.live().is_some(),
            _ => newest.live().is_some(),
        });
        Ok(ControlFlow::Continue(()))
    })?;
    source.shared.check_floor(revision)?;
    Ok(count)
}

/// As [`scan`], but from the caches as far as they reach. Without `wants_values`, inline values may be empty.
fn scan_through_caches(
    source: &Source<'_>,
    (range, direction): (&KeyRange, Direction),
    revision: i64,
    wants_values: bool,
    visit: &mut VisitLive<'_>,
) -> ReadResult<()> {
    let Some(rest) = cached_scan::scan(source, (range, direction), revision, wants_values, visit)? else {
        return Ok(());
    };
    let result = scan(source, &rest, direction, revision, &mut |key, meta, value| {
        if wants_values {
            source.remember_inline(meta, value);
        }
        visit(key, meta, value)
    });
    source.shared.caches.note_use(1 + source.steps_taken());
    result
}

/// Calls `visit` for each key that exists in `range` at `revision`, in the order `direction`, until `visit` breaks. If
/// `scan` returns an error, the caller must discard the pairs that were visited.
pub(super) fn scan(
    source: &Source<'_>,
    range: &KeyRange,
    direction: Direction,
    revision: i64,
    visit: &mut VisitLive<'_>,
) -> ReadResult<()> {
    let (mut scratch, mut rewinder) = (Vec::new(), Rewinder::new(source, range, direction, revision));
    source.newest_in(range, direction, revision, &mut |key, record| {
        source.pass(record)?;
        let mut record = source.shared.decode_record(key, record)?;
        if let Some(modified) = record.modified().filter(|modified| modified.main > revision) {
            record = rewinder.rewind(key, modified, &mut scratch)?;
        }
        record.live().map_or(Ok(ControlFlow::Continue(())), |(meta, value)| visit(key, &meta, value))
    })?;
    // If a tombstone was dropped meanwhile, the scan has missed a key that may have existed at `revision`.
    source.shared.check_floor(revision)
}
