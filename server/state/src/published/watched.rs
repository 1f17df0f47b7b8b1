//! [`WatchedKeys`], a summary of the key ranges that one net thread watches. Apply asks it whether a change concerns
//! that thread. Otherwise each write would wake every net thread that has a watcher, and cost more with each core.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use daymark_storage::mvcc::KeyRange;

use crate::matcher::common_prefix;

/// Longer prefixes are cut to this length, so that one bit of a `u64` stands for each length.
const PREFIX_BYTES_MAX: usize = 63;
/// With a hundred ranges of ten lengths, one write in sixteen wakes the thread in vain.
const SLOTS: usize = 1 << 14;

/// A counting filter of prefixes. Each range is counted under a prefix that all of its keys have. The answer for a key
/// may be a false "yes", but never a false "no". One net thread changes it, and apply reads it without a lock.
pub struct WatchedKeys {
    /// For each hash of a prefix, the number of ranges.
    slots: Box<[AtomicU32]>,
    /// For each length of a prefix, the number of ranges...
    of_length: [AtomicU32; PREFIX_BYTES_MAX + 1],
    /// ...and a bit that is set if there are any.
    lengths: AtomicU64,
}

impl Default for WatchedKeys {
    fn default() -> Self {
        let slots = (0..SLOTS).map(|_| AtomicU32::new(0)).collect();
        Self { slots, of_length: [const { AtomicU32::new(0) }; _], lengths: AtomicU64::new(0) }
    }
}

impl WatchedKeys {
    /// Counts one more range.
    pub fn insert(&self, range: &KeyRange) {
        let prefix = prefix_of(range);
        self.slot(prefix).fetch_add(1, Ordering::Relaxed);
        if self.of_length[prefix.len()].fetch_add(1, Ordering::Relaxed) == 0 {
            self.lengths.fetch_or(1 << prefix.len(), Ordering::Relaxed);
        }
    }

    /// Takes back an [`insert`](Self::insert) of this range.
    pub fn remove(&self, range: &KeyRange) {
        let prefix = prefix_of(range);
        self.slot(prefix).fetch_sub(1, Ordering::Relaxed);
        if self.of_length[prefix.len()].fetch_sub(1, Ordering::Relaxed) == 1 {
            self.lengths.fetch_and(!(1 << prefix.len()), Ordering::Relaxed);
        }
    }

    /// False only if no range contains `key`.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        let mut lengths = self.lengths.load(Ordering::Relaxed);
        // Without any bit, the length is 64, and `lengths` ends the loop.
        while let Some(prefix) = key.get(..lengths.trailing_zeros() as usize).filter(|_| lengths != 0) {
            if self.slot(prefix).load(Ordering::Relaxed) > 0 {
                return true;
            }
            lengths &= lengths - 1;
        }
        false
    }

    fn slot(&self, prefix: &[u8]) -> &AtomicU32 {
        // The same on every run, so that simulations repeat. Whoever makes prefixes collide only causes wake-ups.
        &self.slots[xxhash_rust::xxh3::xxh3_64(prefix) as usize % SLOTS]
    }
}

fn prefix_of(range: &KeyRange) -> &[u8] {
    let prefix = common_prefix(range).unwrap_or(&range.start);
    &prefix[..prefix.len().min(PREFIX_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use daymark_test_support::seed;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn no_watched_key_is_missed_and_removed_ranges_are_gone() {
        let mut rng = SmallRng::seed_from_u64(seed());
        let mut key = || -> Bytes {
            let stem = vec![b'k'; [0, 0, 61, 70][rng.random_range(0..4)]];
            stem.into_iter()
                .chain((0..rng.random_range(1..4)).map(|_| [0, b'a', 0xff][rng.random_range(0..3)]))
                .collect()
        };
        let watched = WatchedKeys::default();
        for round in 0..2000 {
            let ends = [Bytes::new(), key(), Bytes::from_static(b"\0")];
            let ranges = [KeyRange::from_wire(&key(), &ends[round % 3]), KeyRange::prefix(&key())];
            ranges.iter().for_each(|range| watched.insert(range));
            for key in (0..20).map(|_| key()).filter(|key| ranges.iter().any(|range| range.contains(key))) {
                assert!(watched.may_contain(&key), "{key:?} in {ranges:?}");
            }
            ranges.iter().for_each(|range| watched.remove(range));
            assert!(!watched.may_contain(&key()));
        }
    }

    #[test]
    fn keys_of_other_prefixes_are_told_apart() {
        let watched = WatchedKeys::default();
        watched.insert(&KeyRange::prefix(b"/registry/pods/"));
        watched.insert(&KeyRange::point(Bytes::from_static(b"/registry/leases/a")));
        let keys = ["/registry/pods/a", "/registry/leases/a", "/registry/leases/b", "/registry/nodes/a", "/"];
        assert_eq!(keys.map(|key| watched.may_contain(key.as_bytes())), [true, true, false, false, false]);
    }
}
