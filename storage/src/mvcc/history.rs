//! Reads past events from disk in revision order, with [`Keyspace::history`]. The server uses this for watchers that
//! start at an old revision or have fallen behind the events that it keeps in memory.
//!
//! Each change of a key has an undo record, which holds what the change replaced. The record is stored under the
//! revision of the change. A scan reads these records in order and rebuilds the [`Event`] of each change whose key is
//! wanted.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::caches::values::Entry;
use super::event::{Event, EventKind, KeyValue};
use super::layout::{self, Op, Record, UndoRecord, Value};
use super::range::{KeyRange, Unread};
use super::revision::Revision;
use super::rewind::Source;
use super::{Keyspace, ReadError, ReadResult, warm};
use crate::backend::{Direction, Family, Span};

/// The events of a run of consecutive revisions, as one call of [`Keyspace::history`] returns them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryChunk {
    /// Each revision that has matching events, in order, with all of its matching events.
    pub events_by_revision: Vec<(i64, Vec<Event>)>,
    /// The first revision that was not read, where the next scan continues.
    pub next_revision: i64,
}

/// An event whose separate values have not been read.
pub struct EventOutline {
    pub event: Event,
    /// What its pair and its previous pair lack.
    pub unread: [Option<Unread>; 2],
}

/// What an event counts in the size of its revision, besides its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 32;

impl Keyspace {
    /// Reads the events from `from_revision` to `to_revision_inclusive`, but not beyond the current revision. Returns
    /// the events of the keys in `range`, or of all keys if `range` is `None`. `with_prev` fills in [`Event::prev`].
    /// Fails with [`ReadError::Compacted`] if `from_revision` is below the compact revision.
    ///
    /// Stops early once the returned events reach `bytes_max`. Also stops once the scanned undo records, including
    /// those of unwanted keys, reach several times that size. The scan stops only at the end of a revision, and reads
    /// at least one revision. If `from_revision` is above the current revision, the chunk is empty and its
    /// `next_revision` is `from_revision`.
    pub fn history(
        &self,
        from_revision: i64,
        to_revision_inclusive: i64,
        range: Option<&KeyRange>,
        with_prev: bool,
        bytes_max: usize,
    ) -> ReadResult<HistoryChunk> {
        let wants = |key: &[u8]| range.is_none_or(|range| range.contains(key));
        self.history_where(from_revision, to_revision_inclusive, &wants, with_prev, bytes_max)
    }

    /// As [`Keyspace::history`], for the keys that `wants` accepts. Values of other keys are not read.
    pub fn history_where(
        &self,
        from_revision: i64,
        to_revision_inclusive: i64,
        wants: &dyn Fn(&[u8]) -> bool,
        with_prev: bool,
        bytes_max: usize,
    ) -> ReadResult<HistoryChunk> {
        let shared = self.shared();
        let (current, compact) = shared.revisions();
        if from_revision < compact {
            return Err(ReadError::Compacted);
        }
        let options = Scan { wants, with_prev, bytes_max, revision_bytes_max: usize::MAX, compact };
        let source = Source::new(&shared, None);
        let chunk = scan(&source, from_revision, to_revision_inclusive.min(current), &options);
        self.history_records_read.fetch_add(source.records_read(), Ordering::Relaxed);
        chunk
    }

    /// Returns how many records have been read to find past events since the keyspace was opened. This includes the
    /// reads of `history`, `history_where` and `history_by_key`.
    pub fn history_records_read(&self) -> u64 {
        self.history_records_read.load(Ordering::Relaxed)
    }
}

/// Options of a scan.
pub(super) struct Scan<'a> {
    /// Whether the events of a key are wanted.
    pub wants: &'a dyn Fn(&[u8]) -> bool,
    /// Whether events include the previous key-value pair.
    pub with_prev: bool,
    /// The scan stops after the revision in which the keys and values of the events reach this size.
    pub bytes_max: usize,
    /// It stops before a revision whose events are larger than this.
    pub revision_bytes_max: usize,
    /// The compact revision. Events up to this revision have no previous pair, because the state before them is
    /// compacted.
    pub compact: i64,
}

/// Reads the events from `from_revision` up to and including `to`. The revision `to` must already be in the backend
/// (RocksDB). Stops early at the size limit in `options`.
pub(super) fn scan(source: &Source<'_>, from_revision: i64, to: i64, options: &Scan<'_>) -> ReadResult<HistoryChunk> {
    // Revision 1 is the empty store: it has no events.
    let from = from_revision.max(2);
    let mut chunk = HistoryChunk { events_by_revision: Vec::new(), next_revision: from_revision.max(to + 1) };
    if from > to {
        return Ok(chunk);
    }
    let reader = Reader { source, compact: options.compact, with_prev: options.with_prev };
    let (mut current, mut bytes, mut revision_bytes, mut read) = (None, 0, 0, 0);
    // Separate values are read only once their revision is known to fit. The caller reads a larger one again, in pieces.
    let mut outlines = Vec::new();
    let mut end_revision = |outlines: &mut Vec<EventOutline>| {
        if let Some(main) = outlines.first().map(|outline| outline.event.kv.mod_revision) {
            let events = outlines.drain(..).map(|outline| reader.complete(outline)).collect::<ReadResult<_>>()?;
            chunk.events_by_revision.push((main, events));
        }
        ReadResult::Ok(())
    };
    reader.walk(Revision::first_of(from), to, (options.wants, options.with_prev), &mut |at, record| {
        if current.replace(at.main).is_some_and(|before| before != at.main) {
            end_revision(&mut outlines)?;
            revision_bytes = 0;
            if bytes >= options.bytes_max || read >= options.bytes_max.saturating_mul(READ_PER_RETURNED) {
                chunk.next_revision = at.main;
                return Ok(ControlFlow::Break(()));
            }
        }
        read += record.len();
        source.count_record();
        let Some(outline) = reader.outline(at, record, options.wants)? else { return Ok(ControlFlow::Continue(())) };
        let size = outline.event.byte_len() + outline.unread.iter().flatten().map(|value| value.len).sum::<usize>();
        bytes += size;
        revision_bytes += EVENT_OVERHEAD_BYTES + size;
        if revision_bytes > options.revision_bytes_max {
            outlines.clear();
            chunk.next_revision = at.main;
            return Ok(ControlFlow::Break(()));
        }
        outlines.push(outline);
        Ok(ControlFlow::Continue(()))
    })?;
    end_revision(&mut outlines)?;
    Ok(chunk)
}

/// Whether the events of a key are wanted.
pub(super) type Wants<'a> = dyn Fn(&[u8]) -> bool + 'a;
/// Gets a change and its encoded undo record.
type VisitChange<'a> = dyn FnMut(Revision, &[u8]) -> ReadResult<ControlFlow<()>> + 'a;

/// How many bytes a scan may read for each byte that it may return.
const READ_PER_RETURNED: usize = 8;

/// Rebuilds events from undo records.
pub(super) struct Reader<'a> {
    /// Where records are looked up.
    pub source: &'a Source<'a>,
    /// The compact revision. Events up to this revision have no previous key-value pair.
    pub compact: i64,
    /// Whether events include the previous key-value pair.
    pub with_prev: bool,
}

impl Reader<'_> {
    /// Calls `visit` for the changes from `from` to the end of the revision `to`, until it breaks. On a slow disk, it
    /// warms the events of the keys that `wants` accepts.
    pub fn walk(
        &self,
        from: Revision,
        to: i64,
        (wants, warms_previous): (&Wants<'_>, bool),
        visit: &mut VisitChange<'_>,
    ) -> ReadResult<()> {
        let (shared, compact) = (self.source.shared, self.compact);
        let [start, end] = [from, Revision::first_of(to + 1)].map(layout::revision_key);
        let span = Span { start: &start, end: Some(&end) };
        let mut cursor = match self.source.fills_cache {
            true => shared.backend.iterate(Family::Undo, span, Direction::Forward)?,
            false => shared.backend.iterate_once(Family::Undo, span, Direction::Forward)?,
        };
        let (mut expected, mut warmed) = (from, Revision::default());
        while let Some((key, record)) = cursor.item() {
            let revision = shared.decode_revision(key)?;
            if revision.main != expected.main && expected.sub > 0 {
                expected = Revision::first_of(expected.main + 1);
            }
            if expected.main == compact {
                // An imported store may lack some or all changes of the compact revision.
                expected = if revision.main == compact { revision } else { Revision::first_of(compact + 1) };
            }
            self.check_unbroken(revision, expected)?;
            expected.sub += 1;
            if revision > warmed && self.source.fills_cache && shared.backend.are_reads_slow() {
                warmed = warm::events(shared, Span { start: key, ..span }, wants, warms_previous);
            }
            if visit(revision, record)?.is_break() {
                return shared.check_floor(from.main);
            }
            cursor.advance()?;
        }
        shared.check_floor(from.main)?;
        if (expected.main == to && expected.sub > 0) || to == compact {
            return Ok(());
        }
        Err(self.source.broken(format!("history ends at revision {} before {to}", expected.main)))
    }

    /// Every change has a record. A hole is lost data, unless history was dropped just now.
    fn check_unbroken(&self, found: Revision, expected: Revision) -> ReadResult<()> {
        if found == expected {
            return Ok(());
        }
        self.source.shared.check_floor(expected.main)?;
        Err(self.source.broken(format!("history has no record of revision {expected}, the next is {found}")))
    }

    /// The event of the change `at` with this undo `record`, if its key is wanted.
    pub fn outline(&self, at: Revision, record: &[u8], wants: &Wants<'_>) -> ReadResult<Option<EventOutline>> {
        let undo = self.source.shared.decode_undo(at, record)?;
        if !wants(undo.key) {
            return Ok(None);
        }
        let Op::Put(meta) = undo.op else {
            return self.outline_with_record(at, &undo, &Record::Tombstone(at)).map(Some);
        };
        let shared = self.source.shared;
        let look = |value: &Entry| (value.bytes.len(), (!value.is_separate).then(|| value.to_bytes()));
        if let Some((len, inline)) = shared.caches.all.values.inspect((shared.id, at), false, look) {
            let mut outline = self.outline_with_record(at, &undo, &Record::Live(meta, Value::Inline(b"")))?;
            match inline {
                Some(value) => outline.event.kv.value = value,
                None => outline.unread[0] = Some(Unread { put: at, len, place: 0, is_by_key: false }),
            }
            return Ok(Some(outline));
        }
        let mut scratch = Vec::new();
        let written = self.source.record_written_by(at, undo.key, at.main, &mut scratch)?;
        written.live().iter().for_each(|(meta, value)| self.source.remember_inline(meta, *value));
        self.outline_with_record(at, &undo, &written).map(Some)
    }

    /// Builds the event of the change at revision `at` from its undo record and the record that it has `written`.
    pub fn event_with_record(&self, at: Revision, undo: &UndoRecord<'_>, written: &Record<'_>) -> ReadResult<Event> {
        self.complete(self.outline_with_record(at, undo, written)?)
    }

    fn outline_with_record(
        &self,
        at: Revision,
        undo: &UndoRecord<'_>,
        written: &Record<'_>,
    ) -> ReadResult<EventOutline> {
        // A copy costs less than the first clone does.
        let (key, mut unread) = (|| Bytes::copy_from_slice(undo.key), [None; 2]);
        let mut pair = |record: Record<'_>, place: usize| {
            let (meta, value) = record.live()?;
            unread[place] = Unread::of(&meta, value, place);
            Some(meta.pair(key(), Bytes::copy_from_slice(value.inline())))
        };
        let (kind, kv) = match pair(*written, 0) {
            Some(kv) => (EventKind::Put, kv),
            None => (EventKind::Delete, KeyValue { key: key(), mod_revision: at.main, ..KeyValue::default() }),
        };
        let mut event = Event { kind, kv, prev: None, sub: at.sub };
        if self.with_prev && !event.is_create() && at.main > self.compact {
            // It is the pair before the transaction that made the change.
            event.prev = match undo.previous.modified().filter(|modified| modified.main == at.main) {
                Some(modified) => pair(self.source.rewind(undo.key, modified, at.main - 1, &mut Vec::new())?, 1),
                None => pair(undo.previous, 1),
            };
        }
        Ok(EventOutline { event, unread })
    }

    fn complete(&self, EventOutline { mut event, unread: [own, previous] }: EventOutline) -> ReadResult<Event> {
        let read = |value: Unread, revision| {
            // A watcher gets each value a second time, as the previous one. That is no sign that another will read it.
            let bytes = self.source.separate_value(value.put, revision, value.place == 0)?;
            if bytes.len() == value.len { Ok(bytes) } else { Err(self.source.other_length(value.put)) }
        };
        if let Some(value) = own {
            event.kv.value = read(value, event.kv.mod_revision)?;
        }
        if let Some((value, pair)) = previous.zip(event.prev.as_mut()) {
            match read(value, event.kv.mod_revision - 1) {
                // A compaction at this very revision has come in between. The event stays, without its previous pair.
                Err(ReadError::Compacted) => event.prev = None,
                value => pair.value = value?,
            }
        }
        Ok(event)
    }
}

#[cfg(all(test, feature = "rocksdb"))]
mod tests {
    use super::*;
    use crate::backend::{RocksBackend, RocksOptions};
    use crate::log_id::LogId;

    /// With RocksDB, because its files keep records for a while after the history floor has passed them.
    #[test]
    fn a_scan_overtaken_by_a_compaction_fails_as_compacted() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions { memory_budget_bytes: 16 << 20, ..RocksOptions::new(dir.path()) };
        let (keyspace, mut writer) = Keyspace::open(RocksBackend::open(options).unwrap()).unwrap();
        for key in ["a", "b", "a"] {
            let mut txn = writer.begin();
            txn.put(key.into(), "v".into(), 0).unwrap();
            txn.finish();
        }
        writer.compact(4).unwrap();
        writer.commit(LogId { term: 1, index: 1 }).unwrap();
        writer.publish();
        keyspace.drop_history().unwrap();
        // As asked for before the compaction.
        let options =
            Scan { wants: &|_| true, with_prev: false, bytes_max: 1 << 20, revision_bytes_max: 1 << 20, compact: -1 };
        let overtaken = scan(&Source::new(&keyspace.shared(), None), 2, 3, &options);
        assert!(matches!(overtaken, Err(ReadError::Compacted)), "{overtaken:?}");
    }
}
