//! An index of key ranges that answers the question "which ranges may contain this key?". The watch engine uses such an
//! index to find the watchers of a changed key. The apply thread, which executes committed writes, uses one to find the
//! bookmarks of a changed key. A bookmark stores how far a client has processed the events of a key range.
//!
//! The index stores an id and a hash for each range, but not the range itself. So a search can return false positives,
//! and the caller must check each candidate against the real range.

use std::hash::BuildHasher;

use daymark_storage::mvcc::{KeyRange, RangeEnd};
use hashbrown::{DefaultHashBuilder, HashTable};

/// An index from keys to the ids of the ranges that may contain them. The caller chooses the ids.
///
/// A range of one key is indexed under the hash of that key. Any other range is indexed under the hash of a prefix that
/// all of its keys have in common. So a search for a key costs one look-up for the whole key, and one for each prefix
/// length that occurs in the index and does not exceed the key's length.
pub struct Matcher<Id> {
    entries: HashTable<(Tag, Id)>,
    /// The lengths of the tags, ascending, each with its number of entries.
    lengths: Vec<(i32, usize)>,
    hasher: DefaultHashBuilder,
}

/// Stands for a prefix, or for a whole key.
#[derive(Copy, Clone, PartialEq, Eq)]
struct Tag {
    hash: u32,
    /// The length of the prefix, or [`WHOLE_KEY`].
    length: i32,
}

const WHOLE_KEY: i32 = -1;

impl Tag {
    /// The table uses the lowest and the highest bits.
    fn table_hash(self) -> u64 {
        u64::from(self.hash) << 32 | u64::from(self.hash)
    }
}

impl<Id> Default for Matcher<Id> {
    fn default() -> Self {
        Self { entries: HashTable::new(), lengths: Vec::new(), hasher: DefaultHashBuilder::default() }
    }
}

impl<Id: Copy + Eq> Matcher<Id> {
    /// Adds a range under `id`, which must not be in the index yet.
    pub fn insert(&mut self, range: &KeyRange, id: Id) {
        let tag = self.tag_of(range);
        self.entries.insert_unique(tag.table_hash(), (tag, id), |(tag, _)| tag.table_hash());
        match self.lengths.binary_search_by_key(&tag.length, |(length, _)| *length) {
            Ok(at) => self.lengths[at].1 += 1,
            Err(at) => self.lengths.insert(at, (tag.length, 1)),
        }
    }

    /// Removes a range that was added with this id.
    pub fn remove(&mut self, range: &KeyRange, id: Id) {
        let tag = self.tag_of(range);
        let Ok(entry) = self.entries.find_entry(tag.table_hash(), |entry| *entry == (tag, id)) else { return };
        entry.remove();
        self.lengths.retain_mut(|(length, entries)| {
            *entries -= usize::from(*length == tag.length);
            *entries > 0
        });
    }

    /// Calls `candidate` once with the id of each range that contains `key`, in no particular order. `candidate` may
    /// also be called for ranges that do not contain `key`.
    pub fn find(&self, key: &[u8], mut candidate: impl FnMut(Id)) {
        for &(length, _) in &self.lengths {
            if let Some(prefix) = if length == WHOLE_KEY { Some(key) } else { key.get(..length as usize) } {
                self.tagged(self.tag(prefix, length)).for_each(&mut candidate);
            }
        }
    }

    /// Returns the ids of all ranges that equal `range`, and possibly of others that are indexed under the same hash.
    pub fn similar(&self, range: &KeyRange) -> impl Iterator<Item = Id> {
        self.tagged(self.tag_of(range))
    }

    fn tagged(&self, tag: Tag) -> impl Iterator<Item = Id> {
        self.entries.iter_hash(tag.table_hash()).filter(move |entry| entry.0 == tag).map(|entry| entry.1)
    }

    fn tag_of(&self, range: &KeyRange) -> Tag {
        match common_prefix(range) {
            Some(prefix) => self.tag(prefix, prefix.len() as i32),
            None => self.tag(&range.start, WHOLE_KEY),
        }
    }

    fn tag(&self, bytes: &[u8], length: i32) -> Tag {
        Tag { hash: self.hasher.hash_one(bytes) as u32, length }
    }
}

/// A prefix that all keys of a range have. `None` for a range of one key.
pub(crate) fn common_prefix(range: &KeyRange) -> Option<&[u8]> {
    let start = &range.start[..];
    match &range.end {
        RangeEnd::Point => None,
        end if KeyRange::prefix(start).end == *end => Some(start),
        RangeEnd::Open => Some(&[]),
        RangeEnd::Before(end) => Some(&start[..start.iter().zip(end).take_while(|(a, b)| a == b).count()]),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use daymark_test_support::seeds;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn key(rng: &mut SmallRng) -> Bytes {
        // There are only few letters, so ranges overlap. 0x00 and 0xff are among them because they have special
        // meanings.
        let letters = [0, b'a', b'b', 0xfe, 0xff];
        (0..rng.random_range(1..4)).map(|_| letters[rng.random_range(0..letters.len())]).collect()
    }

    fn range(rng: &mut SmallRng) -> KeyRange {
        let start = key(rng);
        match rng.random_range(0..5) {
            0 => KeyRange::point(start),
            1 => KeyRange { start, end: RangeEnd::Open },
            2 => KeyRange::prefix(&start),
            3 => KeyRange { start: Bytes::from_static(&[0]), end: RangeEnd::Open },
            _ => KeyRange { start, end: RangeEnd::Before(key(rng)) },
        }
    }

    #[test]
    fn finds_each_range_that_contains_a_key_once() {
        for seed in seeds(60) {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut matcher = Matcher::default();
            let mut model: Vec<(KeyRange, u32)> = Vec::new();
            for id in 0..400 {
                if model.is_empty() || rng.random_range(0..5) < 3 {
                    let range = range(&mut rng);
                    matcher.insert(&range, id);
                    assert!(matcher.similar(&range).any(|similar| similar == id));
                    model.push((range, id));
                } else {
                    let (range, id) = model.swap_remove(rng.random_range(0..model.len()));
                    matcher.remove(&range, id);
                }
                let (key, mut found) = (key(&mut rng), Vec::new());
                matcher.find(&key, |id| found.push(id));
                for (range, id) in model.iter().filter(|(range, _)| range.contains(&key)) {
                    let times = found.iter().filter(|found| *found == id).count();
                    assert_eq!(times, 1, "seed {seed}, key {key:?}, {range:?}");
                }
                assert!(found.iter().all(|found| model.iter().any(|(_, id)| id == found)), "seed {seed}");
            }
            for (range, id) in model {
                matcher.remove(&range, id);
            }
            assert!(matcher.entries.is_empty() && matcher.lengths.is_empty());
        }
    }

    #[test]
    fn other_keys_and_prefixes_are_no_candidates() {
        let (mut matcher, mut found) = (Matcher::default(), Vec::new());
        for number in 0..100 {
            matcher.insert(&KeyRange::prefix(format!("jobs/{number}/").as_bytes()), number);
            matcher.insert(&KeyRange::point(format!("jobs/{number}")), 100 + number);
        }
        for key in ["jobs/7/a", "jobs/70", "jobs/", "tasks/7/a"] {
            matcher.find(key.as_bytes(), |id| found.push(id));
        }
        assert_eq!(found, [7, 170]);
    }
}
