//! Loads into the backend's cache what a caller is about to read one by one. While reads come from the disk, they then
//! wait side by side. Warming changes no result, and ignores errors: the real read meets them again. Callers first ask
//! [`Backend::are_reads_slow`], because it only costs time otherwise.

use std::ops::ControlFlow;

use super::layout::{self, Op, Record, Value};
use super::range::{KeyRange, RangeEnd};
use super::revision::Revision;
use super::rewind::Source;
use super::{Keyspace, KeyspaceState};
use crate::backend::{Backend, Direction, Family, Span, for_each, readers, scope};

/// A larger value takes longer to read than to wait for, and would push too much out of the cache.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// One call of [`values_from`] passes records and values of about this size.
const RANGE_BYTES: usize = 1 << 20;
/// So many changes or keys of the past are warmed at once.
const CHANGES_AT_ONCE: usize = 2 * readers::SIDE_BY_SIDE;

/// A key that will be read.
pub struct Wanted<'a> {
    /// The id of its tenant, if the backend is that of the whole member.
    pub tenant: Option<u64>,
    pub key: &'a [u8],
    /// Whether its value will be read, too.
    pub with_value: bool,
}

/// A row of the backend, and what the caller wants to know of it again.
type Row<T> = (Family, Vec<u8>, T);

fn row<T>(tenant: Option<u64>, family: Family, key: &[u8], tag: T) -> Row<T> {
    match tenant {
        Some(id) => (Family::Tenants, scope::row(id, family, key), tag),
        None => (family, key.to_vec(), tag),
    }
}

fn read<T>(backend: &dyn Backend, mut rows: Vec<Row<T>>, mut visit: impl FnMut(&T, &[u8])) {
    rows.sort_unstable_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    for rows in rows.chunk_by(|a, b| a.0 == b.0) {
        let alike: Vec<_> = rows.chunk_by(|a, b| a.1 == b.1).collect();
        let keys: Vec<&[u8]> = alike.iter().map(|rows| &rows[0].1[..]).collect();
        let _ = backend.get_many(rows[0].0, &keys, &mut |place, value| {
            value.into_iter().for_each(|value| alike[place].iter().for_each(|row| visit(&row.2, value)));
        });
    }
}

/// The put and the length of the separate value in `record`, if it is worth warming.
fn separate_value(record: Option<Record<'_>>) -> Option<(Revision, usize)> {
    match record? {
        Record::Live(meta, value @ Value::Separate(_)) if value.byte_len() <= VALUE_BYTES_MAX => {
            Some((meta.modified, value.byte_len()))
        }
        _ => None,
    }
}

/// Warms the newest records of `keys`, and then their separate values. It leaves out what the caches of `keyspace` have.
pub fn keys(keyspace: &Keyspace, keys: &[Wanted<'_>]) {
    let (shared, mut records, mut values) = (keyspace.shared(), Vec::new(), Vec::new());
    let mut found = |wanted: &Wanted<'_>, record: &[u8]| {
        if let Some((put, _)) = separate_value(layout::decode_record(record)).filter(|_| wanted.with_value)
            && (wanted.tenant.is_some() || shared.caches.value(put, false).is_none())
        {
            values.push(row(wanted.tenant, Family::Large, &layout::revision_key(put), ()));
        }
    };
    for wanted in keys {
        match wanted.tenant.is_none().then(|| shared.caches.newest(wanted.key)).flatten() {
            Some(record) => record.iter().for_each(|record| found(wanted, record)),
            None => records.push(row(wanted.tenant, Family::Current, wanted.key, wanted)),
        }
    }
    let backend = &*shared.backend;
    read(backend, records, |wanted, record| found(wanted, record));
    read(backend, values, |(), _| {});
}

/// Warms the separate values of a scan in key order, a portion at a time.
#[derive(Default)]
pub(super) struct Ahead {
    /// The last key of the portion.
    last: Vec<u8>,
}

impl Ahead {
    /// Call this before the separate value of `key` is read. The scan goes on to the end of `range`.
    pub fn reach(&mut self, source: &Source<'_>, range: &KeyRange, key: &[u8]) {
        if key > &self.last[..] && source.shared.backend.are_reads_slow() {
            values_from(source, &KeyRange { start: key.to_vec().into(), end: range.end.clone() }, &mut self.last);
        }
    }
}

/// Warms the first values of `range`, and sets `last` to the last key that it has passed.
fn values_from(source: &Source<'_>, range: &KeyRange, last: &mut Vec<u8>) {
    let (mut values, mut bytes) = (Vec::new(), 0);
    let _ = Source::uncached(source.shared).newest_in(range, Direction::Forward, 0, &mut |key, record| {
        key.clone_into(last);
        bytes += key.len() + record.len();
        if let Some((put, len)) = separate_value(layout::decode_record(record)) {
            bytes += len;
            values.push(row(None, Family::Large, &layout::revision_key(put), ()));
        }
        Ok(if bytes < RANGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    });
    read(&*source.shared.backend, values, |(), _| {});
}

fn revision_row<T>(family: Family, at: Revision, tag: T) -> Row<T> {
    row(None, family, &layout::revision_key(at), tag)
}

fn value_row(record: Option<Record<'_>>) -> Option<Row<()>> {
    separate_value(record).map(|(put, _)| revision_row(Family::Large, put, ()))
}

/// Warms the separate values of `records`.
pub(super) fn values<'a>(backend: &dyn Backend, records: impl Iterator<Item = Option<Record<'a>>>) {
    read(backend, records.filter_map(value_row).collect(), |(), _| {});
}

/// Warms what the first events of the keys that `wants` accepts are built from, in a `span` of history. It takes the steps
/// of [`Source::record_written_by`] for all of them together. Returns the last change that it has passed.
pub(super) fn events(
    shared: &KeyspaceState,
    span: Span<'_>,
    wants: &dyn Fn(&[u8]) -> bool,
    with_prev: bool,
) -> Revision {
    let (mut keys, mut values, mut bytes, mut last) = (Vec::new(), Vec::new(), 0, Revision::default());
    let backend = &*shared.backend;
    let _ = for_each(backend, Family::Undo, span, &mut |at, record| {
        last = layout::decode_revision_key(at).unwrap_or(last);
        bytes += record.len();
        // Cached values count towards the portion. Otherwise each short read of history would pass thousands of changes.
        let mut is_cached = |put| shared.caches.value(put, false).inspect(|value| bytes += value.len()).is_some();
        if let Some(undo) = layout::decode_undo(last, record).filter(|undo| wants(undo.key)) {
            keys.extend(
                (undo.op != Op::Delete && !is_cached(last)).then(|| row(None, Family::Current, undo.key, last)),
            );
            values.extend(value_row(
                (with_prev && !undo.previous.modified().is_some_and(is_cached)).then_some(undo.previous),
            ));
        }
        go_on(keys.len().max(values.len()), bytes)
    });
    let (mut links, mut undos) = (Vec::new(), Vec::new());
    read(backend, keys, |at, record| match layout::decode_record(record) {
        Some(record) if record.modified() == Some(*at) => values.extend(value_row(Some(record))),
        _ => links.push(revision_row(Family::Next, *at, ())),
    });
    read(backend, links, |(), by| {
        undos.extend(layout::decode_revision_key(by).map(|by| revision_row(Family::Undo, by, by)));
    });
    read(backend, undos, |at, undo| values.extend(value_row(layout::decode_undo(*at, undo).map(|undo| undo.previous))));
    read(backend, values, |(), _| {});
    last
}

/// Warms the undo records that lead the keys of a scan back to `revision`, from the key `from` on. `first_change` may know
/// a key's first change after `revision`. Returns the number of keys that it has warmed.
pub(super) fn rewinds(
    source: &Source<'_>,
    (range, direction, from): (&KeyRange, Direction, &[u8]),
    revision: i64,
    first_change: impl Fn(&[u8]) -> Option<Revision>,
) -> usize {
    let rest = match direction {
        Direction::Forward => KeyRange { start: from.to_vec().into(), end: range.end.clone() },
        Direction::Backward => {
            KeyRange { start: range.start.clone(), end: RangeEnd::Before([from, &[0]].concat().into()) }
        }
    };
    let later = |record: Option<Record<'_>>| record?.modified().filter(|at| at.main > revision);
    let undo_row = |at| revision_row(Family::Undo, at, at);
    let (mut undos, mut bytes) = (Vec::new(), 0);
    let _ = Source::new(source.shared, None).newest_in(&rest, direction, revision, &mut |key, record| {
        bytes += key.len() + record.len();
        undos.extend(later(layout::decode_record(record)).map(|at| undo_row(first_change(key).unwrap_or(at))));
        Ok(go_on(undos.len(), bytes))
    });
    let keys = undos.len();
    for _ in 0..super::rewind::UNDOS_BEFORE_SHORTCUT {
        read(&*source.shared.backend, std::mem::take(&mut undos), |at, undo| {
            undos.extend(later(layout::decode_undo(*at, undo).map(|undo| undo.previous)).map(undo_row));
        });
    }
    keys
}

fn go_on(changes: usize, bytes: usize) -> ControlFlow<()> {
    if changes < CHANGES_AT_ONCE && bytes < RANGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}
