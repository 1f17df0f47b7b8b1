//! [`DeadValues`], the large values that nobody can read any more. The module `mvcc` adds them after a compaction. A
//! backend drops them when it merges their files.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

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

/// The dead values that may still be in files. Each takes some 50 bytes of memory, and stands for at least 2 KiB. Its
/// flag says whether a merge has left it out of its new files.
#[derive(Default)]
pub struct DeadValues(RwLock<BTreeMap<Key, (DeadValue, AtomicBool)>>);

impl DeadValues {
    /// Allows merges to drop the value. This cannot be undone.
    pub fn insert(&self, key: Key, value: DeadValue) {
        self.0.write().insert(key, (value, false.into()));
    }

    /// Forgets a value that has been dropped.
    pub fn remove(&self, key: &Key) {
        self.0.write().remove(key);
    }

    /// Whether the row `key` is dead. If so, the calling merge must leave it out of its new files.
    pub fn leave_out(&self, key: &[u8]) -> bool {
        let dead = self.0.read();
        let found = <&Key>::try_from(key).ok().and_then(|key| dead.get(key));
        found.inspect(|(_, is_left_out)| is_left_out.store(true, Ordering::Relaxed)).is_some()
    }

    /// Whether a merge has left the value out. It is gone only if that merge has also succeeded.
    pub fn is_left_out(&self, key: &Key) -> bool {
        self.0.read().get(key).is_some_and(|(_, is_left_out)| is_left_out.load(Ordering::Relaxed))
    }

    /// The dead values in `span`, in order.
    pub fn within(&self, span: Span<'_>) -> Vec<(Key, DeadValue)> {
        let start = span.start.try_into().map_or(Bound::Unbounded, Bound::<Key>::Included);
        let dead = self.0.read();
        let from_start = dead.range((start, Bound::Unbounded)).skip_while(|(key, _)| key[..] < *span.start);
        let inside = from_start.take_while(|(key, _)| span.end.is_none_or(|end| key[..] < *end));
        inside.map(|(key, (value, _))| (*key, *value)).collect()
    }
}
