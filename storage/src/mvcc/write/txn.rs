//! The reads and changes of one [`WriteTxn`], and the events that they cause.

use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::{EventNeed, TxnChanges, UnreadValue, WriteTxn, Writer};
use crate::backend::Direction;
use crate::error::Result;
use crate::mvcc::event::{Event, EventKind, KeyValue};
use crate::mvcc::layout::{self, Meta, Op, Record, Value};
use crate::mvcc::live_cursor::LiveCursor;
use crate::mvcc::range::{KeyRange, RangeEnd, RangeOptions, RangeResult, Unread};
use crate::mvcc::revision::Revision;
use crate::mvcc::rewind::{self, Source};
use crate::mvcc::{ReadError, ReadResult, hash, read, warm};

impl<'a> WriteTxn<'a> {
    /// Reads separate values for the previous pairs of events only if `wants` accepts their keys, and only up to
    /// `bytes_max`. So a delete of many large values neither takes much memory nor makes all other writes wait.
    pub fn limit_previous(&mut self, wants: &'a dyn Fn(&[u8]) -> bool, bytes_max: usize) {
        self.wants_previous = wants;
        self.previous_bytes_left = bytes_max;
    }

    /// Once the events of the keys that the write batch deletes take `bytes_max`, builds only what `need_of` asks for each
    /// further key. Whoever else wants the events can read them from history.
    pub fn limit_deletes(&mut self, need_of: &'a dyn Fn(&[u8]) -> EventNeed, bytes_max: usize) {
        (self.need_of, self.deleted_bytes_max) = (need_of, bytes_max);
    }

    /// What is left of the bytes of [`WriteTxn::limit_previous`].
    pub fn previous_bytes_left(&self) -> usize {
        self.previous_bytes_left
    }

    /// The revision before the transaction.
    pub fn base_revision(&self) -> i64 {
        self.main - 1
    }

    /// Whether the transaction has changed anything so far.
    pub fn changed(&self) -> bool {
        self.changes > 0
    }

    /// The current pair of `key`, including the transaction's own writes.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.get_with(key, true)
    }

    /// As [`WriteTxn::get`]. Without `wants_value`, the value may be left empty.
    pub fn get_with(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>> {
        let Some(stored) = self.writer.newest(key)? else { return Ok(None) };
        let Record::Live(meta, value) = self.writer.shared.decode_record(key, &stored)? else { return Ok(None) };
        let value = match value {
            Value::Separate(_) if wants_value => self.writer.source().owned_value(&meta, value, self.main)?,
            value => stored.slice_ref(value.inline()),
        };
        Ok(Some(meta.pair(Bytes::copy_from_slice(key), value)))
    }

    /// Returns the pairs of `range` at `revision`, which must be older than the transaction. A `revision` of 0 or less
    /// selects the current pairs, including the transaction's own writes.
    pub fn range(&mut self, range: &KeyRange, options: &RangeOptions, revision: i64) -> ReadResult<RangeResult> {
        let revision = match revision {
            ..=0 => self.main,
            _ if revision > self.base_revision() => return Err(ReadError::Future),
            _ if revision < self.writer.latest.compact_revision => return Err(ReadError::Compacted),
            _ => revision,
        };
        if options.count_only && range.end != RangeEnd::Point {
            return Ok(RangeResult { count: self.count(range, revision)?, ..RangeResult::default() });
        }
        read::read_range(&self.writer.source(), range, options, revision)
    }

    /// The separate value that the pair of the last put or delete lacks, if that has returned a pair.
    pub fn unread_value(&self) -> Option<Unread> {
        self.last_unread
    }

    /// Number of keys of `range`: the count of the committed ones, and the changes of the batch.
    /// Reads little, because all other writes wait for it.
    fn count(&mut self, range: &KeyRange, revision: i64) -> ReadResult<i64> {
        let committed = Source::new(&self.writer.shared, None);
        let count = read::count(&committed, range, revision.min(self.writer.committed.current_revision))?;
        let changes = &self.writer.overlay.key_changes;
        self.writer.counted_changes += changes.len();
        Ok(count + changes.sum(range, revision))
    }

    /// Creates or overwrites `key`, and attaches it to `lease` (0 for no lease). Returns the replaced pair, or `None`
    /// if the key is new. The replaced pair may come from an earlier write of this transaction.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<Option<KeyValue>> {
        self.put_with(key, value, lease, true)
    }

    /// As [`WriteTxn::put`]. Without `wants_value`, the value of the replaced pair may be left empty.
    pub fn put_with(&mut self, key: Bytes, value: Bytes, lease: i64, wants_value: bool) -> Result<Option<KeyValue>> {
        assert!(!key.is_empty(), "keys are checked before they are proposed");
        let stored = self.writer.newest(&key)?;
        let previous = self.decode(&key, stored.as_deref())?;
        let modified = self.next_revision();
        let (create_revision, version) = match &previous {
            Record::Live(meta, _) => (meta.create_revision, meta.version + 1),
            Record::Tombstone(_) | Record::None => (modified.main, 1),
        };
        let meta = Meta { modified, create_revision, version, lease };
        self.put_bytes += (key.len() + value.len()) as u64;
        let reference;
        let placed =
            if value.len() >= layout::SEPARATE_VALUE_BYTES_MIN && self.writer.format >= layout::FORMAT_LARGE_VALUES {
                reference = layout::reference(value.len(), hash::of_pair(&key, meta, &value, &mut self.writer.scratch));
                Value::Separate(&reference)
            } else {
                Value::Inline(&value)
            };
        self.change(&key, Record::Live(meta, placed), &value, previous, stored.as_deref());
        let replaced = match (previous, &stored) {
            (Record::Live(meta, value), Some(stored)) => {
                let has_event = !self.options.without_events;
                Some(self.replaced(&key, meta, value, [wants_value, has_event], |inline| stored.slice_ref(inline))?)
            }
            _ => None,
        };
        if !self.options.without_events {
            self.push_event(EventKind::Put, meta.pair(key, value), modified.sub, replaced.clone())?;
        }
        Ok(replaced)
    }

    /// Deletes `key`; returns the deleted pair, or none if there was no such key.
    pub fn delete(&mut self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.delete_with(key, true)
    }

    /// As [`WriteTxn::delete`]. Without `wants_value`, the value of the deleted pair may be left empty.
    pub fn delete_with(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>> {
        let Some(stored) = self.writer.newest(key)? else { return Ok(None) };
        self.delete_stored(key, &stored, wants_value, |inline| stored.slice_ref(inline))
    }

    /// Deletes every key of `range`, in key order; returns the deleted pairs.
    pub fn delete_range(&mut self, range: &KeyRange) -> Result<Vec<KeyValue>> {
        let deleted = self.range(range, &RangeOptions::default(), 0)?.kvs;
        self.delete_each(range, false, &mut |_, _| {})?;
        Ok(deleted)
    }

    /// Deletes every key of `range`, in key order, and passes each deleted pair to `visit`. With `want_values`, a pair
    /// has its value, or comes with a reference to it. Returns the number of deleted keys. The method builds no list of
    /// the deleted pairs, so a large range needs little memory besides the batch and the events.
    pub fn delete_each(
        &mut self,
        range: &KeyRange,
        want_values: bool,
        visit: &mut dyn FnMut(KeyValue, Option<Unread>),
    ) -> Result<i64> {
        let before = self.changes;
        let Some(span) = range.span() else {
            self.delete_with(&range.start, false)?.into_iter().for_each(|deleted| visit(deleted, self.last_unread));
            return Ok(self.changes - before);
        };
        if span.is_empty() {
            return Ok(0);
        }
        // The keys in the batch are collected first, because the deletions change the batch.
        let own: Vec<Bytes> = self.writer.overlay.newest_in(range).map(|(key, _)| key.clone()).collect();
        let (has_own, own) = (!own.is_empty(), own.iter().map(|key| (&key[..], Some(&b""[..]))));
        let shared = self.writer.shared.clone();
        // Deleted records need not be cached.
        let mut source = Source::uncached(&shared);
        source.is_writer = true;
        let cursor = LiveCursor::open(&source, span, Direction::Forward, self.main)?;
        let mut ahead = warm::Ahead::default();
        rewind::merge(cursor, own, Direction::Forward, &mut |key, stored| {
            if layout::referenced_hash(stored).is_some() && self.reads_previous(key) {
                ahead.reach(&source, range, key);
            }
            // For a key in the batch `stored` is empty or an older record.
            let own = if has_own { self.writer.overlay.newest(key).map(<[u8]>::to_vec) } else { None };
            let has_values = want_values || !self.options.without_events;
            let own_value = |inline: &[u8]| if has_values { Bytes::copy_from_slice(inline) } else { Bytes::new() };
            if let Some(deleted) = self.delete_stored(key, own.as_deref().unwrap_or(stored), false, own_value)? {
                visit(deleted, self.last_unread);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(self.changes - before)
    }

    /// Ends the transaction and keeps its changes in the writer's batch. Returns the transaction's revision and events.
    pub fn finish(mut self) -> TxnChanges {
        self.finished = true;
        if self.changed() {
            self.writer.latest.current_revision = self.main;
            self.writer.hash = self.writer.hash.wrapping_add(self.hash);
            self.writer.largest_record_bytes = self.writer.largest_record_bytes.max(self.largest_record_bytes);
            self.writer.meter = self.meter;
            if self.meter.is_note_due() {
                self.writer.meter.note_in(&mut self.writer.overlay, &self.writer.latest);
            }
        }
        let (revision, put_bytes) = (self.writer.latest.current_revision, self.put_bytes);
        let (events, unread) = (mem::take(&mut self.events), mem::take(&mut self.unread));
        TxnChanges { revision, events, lacks_events: self.lacks_events, put_bytes, unread }
    }

    fn reads_previous(&self, key: &[u8]) -> bool {
        !self.options.without_events && self.previous_bytes_left > 0 && (self.wants_previous)(key)
    }

    fn decode<'r>(&self, key: &[u8], record: Option<&'r [u8]>) -> Result<Record<'r>> {
        record.map_or(Ok(Record::None), |record| self.writer.shared.decode_record(key, record))
    }

    /// Deletes `key` if its newest record, `stored`, is live. The other arguments are those of `replaced`.
    fn delete_stored(
        &mut self,
        key: &[u8],
        stored: &[u8],
        wants_value: bool,
        own_value: impl FnOnce(&[u8]) -> Bytes,
    ) -> Result<Option<KeyValue>> {
        let record = self.writer.shared.decode_record(key, stored)?;
        let Record::Live(meta, value) = record else { return Ok(None) };
        let (key, modified) = (Bytes::copy_from_slice(key), self.next_revision());
        self.change(&key, Record::Tombstone(modified), b"", record, Some(stored));
        let need = self.need_of_deleted(&key, value.inline().len());
        let deleted = self.replaced(&key, meta, value, [wants_value, need == EventNeed::Whole], own_value)?;
        if need != EventNeed::Nothing {
            let kv = KeyValue { key, mod_revision: modified.main, ..KeyValue::default() };
            self.push_event(EventKind::Delete, kv, modified.sub, (need == EventNeed::Whole).then(|| deleted.clone()))?;
        }
        Ok(Some(deleted))
    }

    fn need_of_deleted(&mut self, key: &[u8], inline_len: usize) -> EventNeed {
        if self.options.without_events {
            return EventNeed::Nothing;
        }
        if self.writer.deleted_event_bytes < self.deleted_bytes_max {
            self.writer.deleted_event_bytes += size_of::<Event>() + key.len() + inline_len;
            return EventNeed::Whole;
        }
        (self.lacks_events, self.previous_bytes_left) = (true, 0);
        (self.need_of)(key)
    }

    /// The pair that the latest change has replaced, for the caller and, with `has_event`, for the next event. `own_value` takes over an
    /// inline value. A separate one is read only if somebody needs it.
    fn replaced(
        &mut self,
        key: &Bytes,
        meta: Meta,
        value: Value<'_>,
        [wants_value, has_event]: [bool; 2],
        own_value: impl FnOnce(&[u8]) -> Bytes,
    ) -> Result<KeyValue> {
        self.last_unread = None;
        if let Value::Inline(inline) = value {
            return Ok(meta.pair(key.clone(), own_value(inline)));
        }
        // Watchers do not get a pair that the same transaction has written.
        let is_in_event = has_event && meta.modified.main < self.main;
        let is_for_event = is_in_event && self.reads_previous(key);
        if is_for_event {
            self.previous_bytes_left = self.previous_bytes_left.saturating_sub(value.byte_len());
        } else if is_in_event {
            self.unread.push(UnreadValue { event: self.events.len(), written: meta.modified });
        }
        if wants_value || is_for_event {
            return Ok(meta.pair(key.clone(), self.writer.source().owned_value(&meta, value, self.main)?));
        }
        self.last_unread = Unread::of(&meta, value, 0);
        Ok(meta.pair(key.clone(), Bytes::new()))
    }

    fn next_revision(&self) -> Revision {
        Revision { main: self.main, sub: self.changes }
    }

    /// Gives `key` the record `newest`, whose value is `value`. `previous` is its record, decoded from `stored`.
    fn change(&mut self, key: &Bytes, newest: Record<'_>, value: &[u8], previous: Record<'_>, stored: Option<&[u8]>) {
        let Writer { overlay, scratch, .. } = &mut *self.writer;
        let op = if let Record::Live(meta, _) = newest { Op::Put(meta) } else { Op::Delete };
        let record = overlay.change(key, &newest, value, op, &previous);
        self.meter.change(key, &newest, &previous);
        if let Record::Live(..) = newest {
            self.hash = self.hash.wrapping_add(hash::of_record(key, record, scratch));
        }
        if let (Record::Live(..), Some(stored)) = (previous, stored) {
            self.hash = self.hash.wrapping_sub(hash::of_record(key, stored, scratch));
        }
        let bytes = key.len() + record.len() + value.len() - newest.inline().len();
        self.largest_record_bytes = self.largest_record_bytes.max(bytes as u64);
        self.changes += 1;
    }

    fn push_event(&mut self, kind: EventKind, kv: KeyValue, sub: i64, replaced: Option<KeyValue>) -> Result<()> {
        let prev = match replaced {
            // This transaction has changed the key before. Watchers get the pair of the previous revision.
            Some(prev) if prev.mod_revision == self.main => {
                read::get(&self.writer.source(), &kv.key, self.base_revision(), true)?
            }
            prev => prev,
        };
        let mut event = Event { kind, kv, prev, sub };
        if event.is_create() {
            event.prev = None;
        }
        self.events.push(event);
        Ok(())
    }
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        if !self.finished {
            self.writer.overlay.abort(self.mark);
        }
    }
}
