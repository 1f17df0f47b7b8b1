//! [`DeadValues`], the large values that nobody can read any more. The module `mvcc` adds them after a compaction. A
//! backend drops them when it merges their files.

use std::collections::BTreeMap;
use std::ops::Bound;

use parking_lot::RwLock;

use super::Span;

/// The key of a row in [`Family::Large`](super::Family::Large): the revision of the put.
type Key = [u8; 12];

/// What is known of a dead value.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub struct DeadValue {
    /// The revision of the change that has replaced the value, encoded as a key.
    pub replaced: [u8; 12],
    /// The length of the value.
    pub bytes: u32,
}

/// The dead values that may still be in files. Each takes some 50 bytes of memory, and stands for at least 2 KiB.
#[derive(Default)]
pub struct DeadValues(RwLock<BTreeMap<Key, DeadValue>>);

impl DeadValues {
    /// Allows merges to drop the value. This cannot be undone.
    pub fn insert(&self, key: Key, value: DeadValue) {
        self.0.write().insert(key, value);
    }

    /// Forgets a value that has been dropped.
    pub fn remove(&self, key: &Key) {
        self.0.write().remove(key);
    }

    /// Whether a merge may drop the row `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        <&Key>::try_from(key).is_ok_and(|key| self.0.read().contains_key(key))
    }

    /// The dead values in `span`, in order.
    pub fn within(&self, span: Span<'_>) -> Vec<(Key, DeadValue)> {
        let start = span.start.try_into().map_or(Bound::Unbounded, Bound::<Key>::Included);
        let dead = self.0.read();
        let from_start = dead.range((start, Bound::Unbounded)).skip_while(|(key, _)| key[..] < *span.start);
        let inside = from_start.take_while(|(key, _)| span.end.is_none_or(|end| key[..] < *end));
        inside.map(|(key, value)| (*key, *value)).collect()
    }
}
