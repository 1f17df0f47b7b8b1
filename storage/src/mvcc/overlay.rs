//! [`Overlay`], the uncommitted changes of the keyspace. The keyspace has one `Writer`, which executes all write
//! transactions. Many transactions share one write batch, and each must see the changes of the earlier ones before the
//! batch reaches the database (the backend). The overlay therefore indexes the batch, and the writer looks in the
//! overlay before it reads the backend. Other threads never see the overlay.
//!
//! A change of a key adds the key's new record to the batch. It also adds an undo record, which holds the key's
//! previous state. The batch also holds rows of the server's tables, such as leases and users, which have no history.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use hashbrown::HashMap;

use super::caches::store::KeyChange;
use super::key_counts::changes::KeyChanges;
use super::large;
use super::layout::{self, Op, Record, UndoRecord, Value};
use super::range::{KeyRange, RangeEnd};
use super::revision::Revision;
use crate::backend::{Family, Mark, ValueRef, WriteBatch};

/// Capacity of `changes` that is kept for the next batch.
const CHANGES_KEPT_MAX: usize = 1 << 14;

/// `order` outlives at least this many changes after its last use.
const ORDER_CHANGES_MIN: usize = 64;

/// A write batch with indexes to read its changes back. The records in the batch are newer than those in the backend.
#[derive(Default)]
pub(super) struct Overlay {
    /// The changes in the form in which they are written to the backend.
    pub batch: WriteBatch,
    /// The changes of keys, in the order of their revisions.
    changes: Vec<Change>,
    /// For each changed key the index of its last change.
    newest: HashMap<Bytes, usize>,
    /// The keys of `newest` in order. Most batches never read a range, so this is built by the first one that does.
    order: OnceCell<BTreeSet<Bytes>>,
    /// The number of changes at which `order` is dropped, because keeping it has cost as much as building it anew.
    order_end: Cell<usize>,
    /// Records of the backend that were read ahead, for keys that the batch has not changed since. `None` for a key
    /// that has no record.
    pub ahead: HashMap<Bytes, Option<Bytes>>,
    /// Separate values of those records, by their put.
    pub values_ahead: HashMap<Revision, Bytes>,
    /// Changed rows of tables; none for a deleted row.
    tables: BTreeMap<(Family, Vec<u8>), Option<ValueRef>>,
    /// The keys that the batch creates or deletes. The keyspace needs them to update its counts of keys.
    pub key_changes: KeyChanges,
}

/// The records of one change in the batch.
struct Change {
    revision: Revision,
    record: ValueRef,
    undo: ValueRef,
    /// The new value, if it is separate.
    separate: Option<ValueRef>,
    /// The put of the previous value.
    replaced: Option<Revision>,
}

/// A savepoint: the size of the overlay when a transaction began.
#[derive(Copy, Clone)]
pub(super) struct TxnMark {
    batch: Mark,
    changes: usize,
    key_changes: usize,
}

impl Overlay {
    /// An overlay without memory of its own, but with the key changes of a batch that is yet to be written.
    pub fn with_key_changes(key_changes: KeyChanges) -> Self {
        Self { key_changes, ..Self::default() }
    }

    /// Returns a savepoint for [`abort`](Self::abort).
    pub fn mark(&self) -> TxnMark {
        TxnMark { batch: self.batch.mark(), changes: self.changes.len(), key_changes: self.key_changes.len() }
    }

    /// Undoes all changes of keys since `mark`. No row of a table may have been changed since then.
    pub fn abort(&mut self, mark: TxnMark) {
        while self.changes.len() > mark.changes
            && let Some(change) = self.changes.pop()
        {
            let undo = decode_undo(&self.batch, &change);
            let before = undo.previous.modified().and_then(|before| self.place_of(before).ok());
            match before {
                Some(before) => *self.newest.get_mut(undo.key).expect("it was changed") = before,
                None => {
                    self.newest.remove(undo.key);
                    self.order.get_mut().map(|order| order.remove(undo.key));
                }
            }
        }
        self.key_changes.truncate(mark.key_changes);
        self.batch.rollback_to(mark.batch);
    }

    /// Adds a change of `key` from the state `previous` to `newest`; `op` says whether the change is a put or a delete.
    /// Adds the new record and the undo record to the batch. If the key existed, also adds a row to the column family
    /// [`Family::Next`]. That row maps the revision of the previous change to the revision of this one. Returns the new
    /// record as it is stored. `value` is the value of `newest`; it gets a row of its own if `newest` only refers to it.
    pub fn change(&mut self, key: &Bytes, newest: &Record<'_>, value: &[u8], op: Op, previous: &Record<'_>) -> &[u8] {
        let revision = newest.modified().expect("a change leads to a live key or a tombstone");
        let undo = UndoRecord { key, op, previous: *previous };
        let encode_record = |out: &mut Vec<u8>| layout::encode_record(newest, out);
        let encode_undo = |out: &mut Vec<u8>| layout::encode_undo(&undo, out);
        let record_bytes_max = newest.inline().len() + layout::HEAD_BYTES_MAX;
        let undo_bytes_max = key.len() + previous.inline().len() + 2 * layout::HEAD_BYTES_MAX;
        let record = self.batch.put_with(Family::Current, key, record_bytes_max, encode_record);
        let undo_at = self.batch.put_with(Family::Undo, &layout::revision_key(revision), undo_bytes_max, encode_undo);
        let separate = matches!(newest, Record::Live(_, Value::Separate(_)))
            .then(|| self.batch.put(Family::Large, &layout::revision_key(revision), value));
        if let Record::Live(meta, replaced) = previous {
            let [from, to] = [meta.modified, revision].map(layout::revision_key);
            self.batch.put(Family::Next, &from, &to);
            if layout::has_shortcut(revision) {
                self.batch.put(Family::Meta, &layout::shortcut_key(key, revision), b"");
            }
            if let Value::Separate(_) = replaced {
                large::note_replaced(&mut self.batch, revision, meta.modified, replaced.byte_len());
            }
        }
        match undo.key_count_change() {
            0 => {}
            change => self.key_changes.note(revision.main, key, change),
        }
        self.newest.insert(key.clone(), self.changes.len());
        if let Some(order) = self.order.get_mut() {
            if self.changes.len() < self.order_end.get() {
                order.insert(key.clone());
            } else {
                self.order.take();
            }
        }
        // The batch has a newer record now, and this one may be large.
        self.ahead.remove(key);
        let replaced = previous.live().map(|(meta, _)| meta.modified);
        self.changes.push(Change { revision, record, undo: undo_at, separate, replaced });
        self.batch.value(record)
    }

    /// The newest record of `key`, if the batch changes it.
    pub fn newest(&self, key: &[u8]) -> Option<&[u8]> {
        self.newest.get(key).map(|place| self.record(*place))
    }

    /// The encoded undo record of the change at `revision`, if that change is in the batch.
    pub fn undo(&self, revision: Revision) -> Option<&[u8]> {
        let place = self.place_of(revision).ok()?;
        Some(self.batch.value(self.changes[place].undo))
    }

    /// The undo records of the changes after the revision `after`, up to and including `to`.
    pub fn undos(&self, after: i64, to: i64) -> impl Iterator<Item = UndoRecord<'_>> {
        let first = self.changes.partition_point(|change| change.revision.main <= after);
        let inside = self.changes[first..].iter().take_while(move |change| change.revision.main <= to);
        inside.map(|change| decode_undo(&self.batch, change))
    }

    /// The separate value of the put at `revision`, if that put is in the batch.
    pub fn separate(&self, revision: Revision) -> Option<&[u8]> {
        Some(self.batch.value(self.changes[self.place_of(revision).ok()?].separate?))
    }

    /// The changed keys of `range` with their newest records, in order.
    pub fn newest_in<'a>(&'a self, range: &'a KeyRange) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a [u8])> {
        let start = &range.start[..];
        let end = match &range.end {
            RangeEnd::Point => Bound::Included(start),
            // A map panics at an end before the start.
            RangeEnd::Before(end) => Bound::Excluded(start.max(end)),
            RangeEnd::Open => Bound::Unbounded,
        };
        let order = self.order.get_or_init(|| self.newest.keys().cloned().collect());
        self.order_end.set(self.changes.len() + order.len().max(ORDER_CHANGES_MIN));
        order.range::<[u8], _>((Bound::Included(start), end)).map(|key| (key, self.record(self.newest[key])))
    }

    /// Sets a row of a table, or deletes it if `value` is `None`.
    pub fn table_change(&mut self, family: Family, key: &[u8], value: Option<&[u8]>) {
        let at = value.map(|value| self.batch.put(family, key, value));
        if at.is_none() {
            self.batch.delete(family, key);
        }
        self.tables.insert((family, key.to_vec()), at);
    }

    /// The value that the batch gives a row of a table. `None` if the batch does not change the row; `Some(None)` if
    /// the batch deletes it.
    pub fn table_row(&self, family: Family, key: &[u8]) -> Option<Option<&[u8]>> {
        let at = self.tables.get(&(family, key.to_vec()))?;
        Some(at.map(|at| self.batch.value(at)))
    }

    /// The rows that the batch changes from `start` up to, but not including, `end`, in key order. Each is a key and
    /// its new value, or `None` if the row is deleted.
    pub fn table_rows(&self, family: Family, start: &[u8], end: Option<&[u8]>) -> Vec<(&[u8], Option<&[u8]>)> {
        let from = self.tables.range((family, start.to_vec())..);
        let inside = from.take_while(|((of, key), _)| *of == family && end.is_none_or(|end| &key[..] < end));
        inside.map(|((_, key), at)| (&key[..], at.map(|at| self.batch.value(at)))).collect()
    }

    /// Each change in order.
    pub fn changes(&self) -> impl Iterator<Item = KeyChange<'_>> {
        self.changes.iter().map(|change| {
            let record = layout::decode_record(self.batch.value(change.record)).expect("it was encoded for this batch");
            let key = layout::key_of_undo(self.batch.value(change.undo)).expect("it was encoded for this batch");
            KeyChange {
                key,
                record,
                separate: change.separate.map(|value| self.batch.value(value)),
                replaced: change.replaced,
            }
        })
    }

    /// Clears the overlay, except for `batch` and `key_changes`, which the writer still needs for the commit.
    pub fn finish(&mut self) {
        self.order.take();
        self.newest.clear();
        // Emptying a table takes as long as it is large, and the next batch may have one change.
        self.newest.shrink_to(CHANGES_KEPT_MAX.min(2 * self.changes.len() + 8));
        self.ahead.clear();
        self.values_ahead.clear();
        self.ahead.shrink_to(self.newest.capacity());
        self.changes.clear();
        self.changes.shrink_to(CHANGES_KEPT_MAX);
        self.tables.clear();
    }

    fn record(&self, place: usize) -> &[u8] {
        self.batch.value(self.changes[place].record)
    }

    fn place_of(&self, revision: Revision) -> Result<usize, usize> {
        self.changes.binary_search_by_key(&revision, |change| change.revision)
    }
}

fn decode_undo<'b>(batch: &'b WriteBatch, change: &Change) -> UndoRecord<'b> {
    layout::decode_undo(change.revision, batch.value(change.undo)).expect("it was encoded for this batch")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::layout::Meta;

    fn put(overlay: &mut Overlay, key: &'static str, revision: Revision, value: &str) {
        let meta = Meta { modified: revision, create_revision: 1, version: 1, lease: 0 };
        let before = overlay.newest(key.as_bytes()).map(<[u8]>::to_vec);
        let previous = before.as_deref().map_or(Record::None, |before| layout::decode_record(before).unwrap());
        let newest = Record::Live(meta, Value::Inline(value.as_bytes()));
        overlay.change(&key.into(), &newest, value.as_bytes(), Op::Put(meta), &previous);
    }

    fn newest(overlay: &Overlay) -> Vec<String> {
        let value = |record| String::from_utf8_lossy(layout::decode_record(record).unwrap().inline()).into_owned();
        let all = KeyRange::all();
        overlay.newest_in(&all).map(|(key, record)| format!("{key:?} {}", value(record))).collect()
    }

    #[test]
    fn keys_stay_in_order_however_rarely_a_range_is_read() {
        let (mut overlay, mut expected) = (Overlay::default(), BTreeSet::new());
        for number in 0..1000 {
            let key: &str = format!("k{:03}", number * 37 % 1000).leak();
            put(&mut overlay, key, Revision::first_of(2 + number), "v");
            expected.insert(format!("b{key:?} v"));
            if [0, 10, 200, 210, 999].contains(&number) {
                assert!(newest(&overlay).iter().eq(&expected), "after {number}");
            }
            assert!(number != 900 || overlay.order.get().is_none(), "an order that nobody reads is dropped");
        }
    }

    #[test]
    fn abort_restores_the_batch() {
        let mut overlay = Overlay::default();
        put(&mut overlay, "k", Revision::first_of(2), "one");
        let mark = overlay.mark();
        let changes = ["k", "l", "l", "m", "k"].into_iter().zip(["two", "two", "three", "two", "four"]);
        for (sub, (key, value)) in (0..).zip(changes) {
            put(&mut overlay, key, Revision { main: 3, sub }, value);
        }
        assert_eq!(newest(&overlay), [r#"b"k" four"#, r#"b"l" three"#, r#"b"m" two"#]);
        overlay.abort(mark);
        assert_eq!(newest(&overlay), [r#"b"k" one"#]);
        assert_eq!((overlay.batch.len(), overlay.undo(Revision::first_of(3))), (2, None));
        put(&mut overlay, "m", Revision::first_of(3), "three");
        put(&mut overlay, "k", Revision { main: 3, sub: 1 }, "five");
        assert_eq!(newest(&overlay), [r#"b"k" five"#, r#"b"m" three"#]);
        assert!(overlay.changes().map(|change| change.key).eq([b"k", b"m", b"k"]));
        overlay.finish();
        assert!(newest(&overlay).is_empty());
    }
}
