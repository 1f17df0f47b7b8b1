//! [`JournalRanges`], which finds the journals whose key range contains a given key.
//!
//! A journal is a stored copy of the events in one key range. The journal exists for the bookmarks of that range. A
//! bookmark is a named position from which a client resumes a watch. The thread that applies Raft entries shares the
//! ranges of the journals with the other threads. Before those threads propose a large delete, they use the ranges to
//! reserve memory and disk space for the copies of its events.

use bytes::Bytes;
use daymark_storage::mvcc::{KeyRange, RangeEnd};

/// Identifies a journal to which new events are copied.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct JournalRef {
    pub id: i64,
    /// Whether its events include the previous key-value pair.
    pub prev_kv: bool,
}

/// An upper bound on the number of journals that contain the same key. Each of these journals gets a copy of the key's
/// events.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Overlap {
    pub journals: u64,
    /// The same bound, but counting only the journals that have `prev_kv` set.
    pub with_prev_kv: u64,
}

impl Overlap {
    /// Takes the larger value of each field.
    pub fn max(self, other: Self) -> Self {
        Self { journals: self.journals.max(other.journals), with_prev_kv: self.with_prev_kv.max(other.with_prev_kv) }
    }
}

/// The key ranges of all journals to which new events are copied. The keyspace is cut into sections wherever a range
/// begins or ends, so all keys of a section are in the same journals.
///
/// ```text
///   journal 1        [-----------)
///   journal 2              [-----------)
///   sections    | -  |  1  | 1,2 |  2  |  -
/// ```
pub struct JournalRanges {
    /// Ordered by their starts. The first one starts at the empty key, so every key is in a section.
    sections: Vec<Section>,
    overlap: Overlap,
}

/// The keys from `start` to the start of the next section.
struct Section {
    start: Bytes,
    journals: Vec<JournalRef>,
}

impl Default for JournalRanges {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl JournalRanges {
    /// Indexes the journals by their ranges. No range may be empty.
    pub fn new(journals: &[(&KeyRange, JournalRef)]) -> Self {
        let mut starts = vec![Bytes::new()];
        for (range, _) in journals {
            starts.push(range.start.clone());
            match &range.end {
                RangeEnd::Point => starts.push([&range.start[..], &[0]].concat().into()),
                RangeEnd::Before(end) => starts.push(end.clone()),
                RangeEnd::Open => {}
            }
        }
        starts.sort_unstable();
        starts.dedup();
        let sections = starts.into_iter().map(|start| Section { start, journals: Vec::new() }).collect();
        let mut ranges = Self { sections, overlap: Overlap::default() };
        for (range, journal) in journals {
            let first = ranges.section_of(&range.start);
            for section in ranges.sections[first..].iter_mut().take_while(|section| range.contains(&section.start)) {
                section.journals.push(*journal);
            }
        }
        ranges.overlap = ranges.overlap_in(&KeyRange::all());
        ranges
    }

    /// The journals whose range contains `key`.
    pub fn of_key(&self, key: &[u8]) -> &[JournalRef] {
        &self.sections[self.section_of(key)].journals
    }

    /// The largest number of journals that contain any one key.
    pub fn overlap(&self) -> Overlap {
        self.overlap
    }

    /// The largest number of journals that contain any one key of `range`.
    pub fn overlap_in(&self, range: &KeyRange) -> Overlap {
        let first = self.section_of(&range.start);
        let further = self.sections[first + 1..].iter().take_while(|section| range.contains(&section.start));
        further.map(Section::overlap).fold(self.sections[first].overlap(), Overlap::max)
    }

    /// The index of the section that contains `key`.
    fn section_of(&self, key: &[u8]) -> usize {
        self.sections.partition_point(|section| section.start[..] <= *key) - 1
    }
}

impl Section {
    fn overlap(&self) -> Overlap {
        let with_prev_kv = self.journals.iter().filter(|journal| journal.prev_kv).count();
        Overlap { journals: self.journals.len() as u64, with_prev_kv: with_prev_kv as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::from_wire(&key.into(), &end.into())
    }

    #[test]
    fn a_key_is_in_the_journals_whose_range_contains_it() {
        let all = [range("b", "d"), range("c", ""), range("c", "f"), range("x", "\0")];
        let journals: Vec<_> =
            all.iter().zip(1..).map(|(range, id)| (range, JournalRef { id, prev_kv: id == 3 })).collect();
        let ranges = JournalRanges::new(&journals);
        for key in ["", "a", "b", "c", "c\0", "cc", "d", "f", "x", "z"].map(str::as_bytes) {
            let expected = journals.iter().filter(|(range, _)| range.contains(key)).map(|(_, journal)| *journal);
            assert_eq!(ranges.of_key(key), expected.collect::<Vec<_>>(), "{key:?}");
        }
        assert_eq!(ranges.overlap(), Overlap { journals: 3, with_prev_kv: 1 });
        for (key, end, journals, with_prev_kv) in
            [("a", "b", 0, 0), ("a", "c", 1, 0), ("cc", "", 2, 1), ("g", "\0", 1, 0)]
        {
            assert_eq!(ranges.overlap_in(&range(key, end)), Overlap { journals, with_prev_kv }, "{key}..{end}");
        }
    }
}
