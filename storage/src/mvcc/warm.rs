//! Loads into the backend's cache what a caller is about to read one by one. While reads come from the disk, they then
//! wait side by side. Warming changes no result, and ignores errors: the real read meets them again. Callers first ask
//! [`Backend::are_reads_slow`], because it only costs time otherwise.

use std::ops::ControlFlow;

use super::layout::{self, Record, Value};
use super::range::KeyRange;
use super::revision::Revision;
use super::rewind::Source;
use crate::backend::{Backend, Direction, Family, scope};

/// A larger value takes longer to read than to wait for, and would push too much out of the cache.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// One call of [`values_from`] passes records and values of about this size.
const RANGE_BYTES: usize = 1 << 20;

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
fn separate_value(record: &[u8]) -> Option<(Revision, usize)> {
    match layout::decode_record(record)? {
        Record::Live(meta, value @ Value::Separate(_)) if value.byte_len() <= VALUE_BYTES_MAX => {
            Some((meta.modified, value.byte_len()))
        }
        _ => None,
    }
}

/// Warms the newest records of `keys`, and then their separate values.
pub fn keys(backend: &dyn Backend, keys: &[Wanted<'_>]) {
    let mut values = Vec::new();
    let records = keys.iter().map(|it| row(it.tenant, Family::Current, it.key, it)).collect();
    read(backend, records, |wanted, record| {
        if let Some((put, _)) = separate_value(record).filter(|_| wanted.with_value) {
            values.push(row(wanted.tenant, Family::Large, &layout::revision_key(put), ()));
        }
    });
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
        if let Some((put, len)) = separate_value(record) {
            bytes += len;
            values.push(row(None, Family::Large, &layout::revision_key(put), ()));
        }
        Ok(if bytes < RANGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    });
    read(&*source.shared.backend, values, |(), _| {});
}
