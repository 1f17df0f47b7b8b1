//! The arguments and the result of a range read: [`KeyRange`], [`RangeOptions`] and [`RangeResult`]. The server builds
//! the first two from a client's request and passes them to a transaction of the keyspace. Deletes and watches use
//! [`KeyRange`], too.

use bytes::Bytes;

use super::event::KeyValue;
use super::layout::{Meta, Value};
use super::revision::Revision;
use crate::backend::Span;

/// The end of a key range.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub enum RangeEnd {
    /// The range is the single key that it starts with.
    Point,
    /// The range ends before this key.
    Before(Bytes),
    /// The range has every key from its start on.
    Open,
}

/// A single key or a range of keys: the decoded form of etcd's `key` and `range_end`.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct KeyRange {
    /// The first key of the range, inclusive.
    pub start: Bytes,
    pub end: RangeEnd,
}

impl KeyRange {
    /// Decodes etcd's notation: an empty `range_end` means the key alone, one zero byte means every
    /// key from `key` on. A range whose end is at or before its start is empty.
    pub fn from_wire(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match &range_end[..] {
            [] => RangeEnd::Point,
            [0] => RangeEnd::Open,
            _ => RangeEnd::Before(range_end.clone()),
        };
        // No key sorts before a single zero byte, so an empty start means the same. The key count
        // index also begins with the empty key, so a count need not read the first interval.
        let start = if **key == [0] && end != RangeEnd::Point { Bytes::new() } else { key.clone() };
        Self { start, end }
    }

    /// The single key `key`.
    pub fn point(key: impl Into<Bytes>) -> Self {
        Self { start: key.into(), end: RangeEnd::Point }
    }

    /// Every key.
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: RangeEnd::Open }
    }

    /// Every key that begins with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        let kept = prefix.iter().rposition(|byte| *byte != 0xff);
        let end = kept.map_or(RangeEnd::Open, |last| {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            RangeEnd::Before(end.into())
        });
        Self { start: Bytes::copy_from_slice(prefix), end }
    }

    /// Whether `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Point => key == self.start,
            RangeEnd::Before(end) => self.start <= key && key < &end[..],
            RangeEnd::Open => self.start <= key,
        }
    }

    /// Whether the range ends at or before its start, so that no key can lie in it.
    pub fn is_empty(&self) -> bool {
        matches!(&self.end, RangeEnd::Before(end) if end <= &self.start)
    }

    /// Returns the bounds for a scan of the database; `None` for a single key, which needs only a lookup.
    pub(super) fn span(&self) -> Option<Span<'_>> {
        match &self.end {
            RangeEnd::Point => None,
            RangeEnd::Before(end) => Some(Span { start: &self.start, end: Some(end) }),
            RangeEnd::Open => Some(Span { start: &self.start, end: None }),
        }
    }
}

/// Options of a range read. The default returns everything in key order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeOptions {
    /// Maximum number of key-value pairs, counted after the revision filters below; 0 for no limit.
    pub limit: usize,
    /// Omit the values.
    pub keys_only: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Descending key order.
    pub descending: bool,
    /// Minimum mod revision, inclusive; 0 for no filter.
    pub min_mod: i64,
    /// Maximum mod revision, inclusive; 0 for no filter.
    pub max_mod: i64,
    /// Minimum create revision, inclusive; 0 for no filter.
    pub min_create: i64,
    /// Maximum create revision, inclusive; 0 for no filter.
    pub max_create: i64,
    /// Stop before the keys and values exceed this many bytes, but return at least one pair; 0 for no limit.
    pub bytes_max: usize,
    /// Stop reading as soon as `limit` or `bytes_max` is reached, instead of counting the remaining keys.
    /// [`RangeResult::count`] is then only the number of keys that were read.
    pub without_count: bool,
    /// Leave values empty if reading them takes another lookup, and list them in [`RangeResult::unread`]. The caller then
    /// reads only those of the pairs that it keeps. The value of a single key is read unless it exceeds `bytes_max`.
    pub defers_values: bool,
}

impl RangeOptions {
    /// Whether a key with these revisions passes the four revision filters.
    pub fn admits(&self, create_revision: i64, mod_revision: i64) -> bool {
        let at_least = |bound: i64, revision: i64| bound == 0 || revision >= bound;
        let at_most = |bound: i64, revision: i64| bound == 0 || revision <= bound;
        at_least(self.min_mod, mod_revision)
            && at_most(self.max_mod, mod_revision)
            && at_least(self.min_create, create_revision)
            && at_most(self.max_create, create_revision)
    }
}

/// The result of a range read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The key-value pairs, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, regardless of limits and filters. With `without_count`, it is only the number
    /// of keys that were read.
    pub count: i64,
    /// Whether pairs were omitted because of `limit` or `bytes_max`.
    pub more: bool,
    /// Whether pairs were omitted because of `bytes_max`. The caller may then continue after the last pair.
    pub cut_by_bytes: bool,
    /// With `defers_values`, the values that `kvs` lacks, in the same order.
    pub unread: Vec<Unread>,
}

/// A value that a list still has to read.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Unread {
    pub put: Revision,
    pub len: usize,
    /// The index of its pair in the list.
    pub place: usize,
    /// Whether it has to be found through its key, which only a [`Pin`](super::Pin) does. Otherwise it is separate.
    pub is_by_key: bool,
}

impl Unread {
    /// The separate value of a record, if it has one.
    pub(super) fn of(meta: &Meta, value: Value<'_>, place: usize) -> Option<Self> {
        let Value::Separate(_) = value else { return None };
        Some(Self { put: meta.modified, len: value.byte_len(), place, is_by_key: false })
    }

    /// Drops `value`, which its key has had since `mod_revision`, unless that would save nothing.
    pub fn instead_of(value: &mut Bytes, mod_revision: i64) -> Option<Self> {
        let (put, len) = (Revision::first_of(mod_revision), value.len());
        (len > 2 * size_of::<Self>()).then(|| {
            *value = Bytes::new();
            Self { put, len, place: 0, is_by_key: true }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_notation() {
        let wire = |key: &'static [u8], end: &'static [u8]| {
            KeyRange::from_wire(&Bytes::from_static(key), &Bytes::from_static(end))
        };
        assert!(wire(b"a", b"").contains(b"a") && !wire(b"a", b"").contains(b"aa"));
        assert!(wire(b"b", b"\0").contains(b"\xff\xff") && !wire(b"b", b"\0").contains(b"a"));
        assert!(wire(b"\0", b"\0").contains(b"\0") && wire(b"\0", b"\0").contains(b"z"));
        assert_eq!(wire(b"\0", b"\0"), KeyRange::all());
        assert!(wire(b"\0", b"").contains(b"\0") && !wire(b"\0", b"").contains(b"a"));
        assert!(wire(b"\0", b"b").contains(b"\0") && !wire(b"\0", b"b").contains(b"b"));
        assert!(wire(b"a", b"c").contains(b"bzz") && !wire(b"a", b"c").contains(b"c"));
        assert!(wire(b"c", b"a").is_empty() && wire(b"a", b"a").is_empty() && !wire(b"c", b"a").contains(b"b"));
    }

    #[test]
    fn prefixes() {
        assert_eq!(KeyRange::prefix(b"a\xff\xff").end, RangeEnd::Before(Bytes::from_static(b"b")));
        assert_eq!(KeyRange::prefix(b"\xff").end, RangeEnd::Open);
        assert_eq!(KeyRange::prefix(b""), KeyRange::all());
    }
}
