//! A set of keys, stored as sorted intervals. Each role has two such sets: the keys that it may read, and the keys
//! that it may write. Both sets are built from its permissions. Authorizing a request
//! then takes one binary search for each key range and role, with [`cover`].
//!
//! Callers give a range in etcd's notation, as `key` and `range_end`. An empty `range_end` means `key` alone. A
//! `range_end` of one zero byte means `key` and all greater keys. The set converts each range to a half-open interval.

use bytes::Bytes;

/// The keys from `start` up to but not including `end`; `None`: all keys from `start` on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Interval {
    start: Bytes,
    end: Option<Bytes>,
}

/// A set of keys.
///
/// Invariant: the intervals are sorted, none of them is empty, and `merged[i].end < merged[i + 1].start`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intervals {
    merged: Vec<Interval>,
}

impl Interval {
    /// etcd's notation: without a `range_end` it is one key; a zero byte means no end.
    fn from_wire(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match &range_end[..] {
            [] => Some([&key[..], &[0]].concat().into()),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        Self { start: key.clone(), end }
    }

    fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether an interval that begins at `start` overlaps or touches this one, which must not begin later.
    fn reaches(&self, start: &Bytes) -> bool {
        self.end.as_ref().is_none_or(|end| end >= start)
    }

    fn extend(&mut self, end: Option<Bytes>) {
        self.end = match (self.end.take(), end) {
            (Some(one), Some(other)) => Some(one.max(other)),
            _ => None,
        };
    }
}

impl Intervals {
    /// Builds the union of `ranges`, each a pair of key and range end. Adjacent ranges are merged, because a request
    /// may span both. As in etcd, a range with an empty key covers nothing; old versions of etcd accept such
    /// permissions.
    pub fn union<'a>(ranges: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>) -> Self {
        let mut single: Vec<_> = ranges.into_iter().map(|(key, end)| Interval::from_wire(key, end)).collect();
        single.retain(|interval| !interval.start.is_empty() && !interval.is_empty());
        single.sort_by(|one, other| one.start.cmp(&other.start));
        let mut merged: Vec<Interval> = Vec::with_capacity(single.len());
        for next in single {
            match merged.last_mut() {
                Some(last) if last.reaches(&next.start) => last.extend(next.end),
                _ => merged.push(next),
            }
        }
        merged.shrink_to_fit();
        Self { merged }
    }

    /// The interval that contains `key`.
    fn around(&self, key: &[u8]) -> Option<&Interval> {
        let behind = self.merged.partition_point(|interval| interval.start[..] <= *key);
        self.merged[..behind].last().filter(|interval| interval.end.as_ref().is_none_or(|end| key < &end[..]))
    }
}

/// Whether the `sets` together contain all keys of a range. If `range_end` is an ordinary key that is not greater than
/// `key`, the range is empty. As in etcd, the result is then true only if a set contains `key`. Does not allocate.
pub fn cover<'a>(sets: impl Iterator<Item = &'a Intervals> + Clone, key: &'a [u8], range_end: &[u8]) -> bool {
    let mut from = key;
    loop {
        let mut reached = None;
        for interval in sets.clone().filter_map(|set| set.around(from)) {
            match &interval.end {
                Some(end) if range_end == [0] || range_end > &end[..] => reached = reached.max(Some(&end[..])),
                _ => return true,
            }
        }
        // An interval of another set may go on where these end.
        let Some(end) = reached else { return false };
        from = end;
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    impl Intervals {
        fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
            cover([self].into_iter(), key, range_end)
        }

        fn is_everything(&self) -> bool {
            self.covers(&[0], &[0])
        }
    }

    proptest! {
        #![proptest_config(cases!())]

        #[test]
        fn several_sets_cover_what_their_union_covers(
            ranges in prop::collection::vec(("[a-d]{1,2}", "[a-d]{0,2}|\0"), 0..9),
            (key, range_end) in ("[a-d]{1,2}", "[a-d]{0,2}|\0"),
        ) {
            let ranges: Vec<_> = ranges.iter().map(|(key, end)| (key.as_str(), end.as_str())).collect();
            let sets: Vec<_> = ranges.chunks(2).map(set).collect();
            let (key, range_end) = (key.as_bytes(), range_end.as_bytes());
            prop_assert_eq!(cover(sets.iter(), key, range_end), set(&ranges).covers(key, range_end));
        }
    }

    fn set(ranges: &[(&str, &str)]) -> Intervals {
        let ranges: Vec<(Bytes, Bytes)> =
            ranges.iter().map(|(key, end)| (key.to_string().into(), end.to_string().into())).collect();
        Intervals::union(ranges.iter().map(|(key, end)| (key, end)))
    }

    #[test]
    fn ranges_that_touch_or_overlap_are_merged() {
        assert_eq!(set(&[("a", "c"), ("b", "d")]), set(&[("a", "d")]));
        assert_eq!(set(&[("c", "d"), ("a", "c")]), set(&[("a", "d")]));
        assert_eq!(set(&[("a", ""), ("a\0", "")]), set(&[("a", "a\0\0")]));
        assert_eq!(set(&[("a", "z"), ("b", "c")]), set(&[("a", "z")]));
        assert_eq!(set(&[("b", "\0"), ("a", "c"), ("x", "z")]), set(&[("a", "\0")]));
        assert_eq!(set(&[("a", "b"), ("c", "d")]).merged.len(), 2);
        assert_eq!(set(&[("b", "a"), ("b", "b")]), Intervals::default());
        assert_eq!(set(&[("", "\0"), ("", "b"), ("", "")]), Intervals::default());
    }

    #[test]
    fn a_range_must_be_covered_as_a_whole() {
        let rights = set(&[("a", "c"), ("c", "e"), ("k", ""), ("x", "\0")]);
        for (key, range_end, covered) in [
            ("a", "", true),
            ("d", "", true),
            ("e", "", false),
            ("a", "e", true),
            ("a", "e\0", false),
            ("b", "d", true),
            ("A", "b", false),
            ("a", "\0", false),
            ("k", "", true),
            ("k", "k\0", true),
            ("k", "l", false),
            ("k\0", "", false),
            ("x", "\0", true),
            ("zzz", "\0", true),
            ("w", "\0", false),
            ("y", "z", true),
            // Empty ranges: the key counts.
            ("d", "b", true),
            ("l", "b", false),
            ("y", "a", true),
        ] {
            assert_eq!(rights.covers(key.as_bytes(), range_end.as_bytes()), covered, "{key:?} {range_end:?}");
        }
        assert!(set(&[("\0", "\0")]).is_everything() && !rights.is_everything());
        assert!(!Intervals::default().covers(b"a", b""));
    }

    /// Every key of one to three letters of a small alphabet, zero included.
    fn all_keys() -> Vec<Vec<u8>> {
        let letters = [0u8, b'a', b'b', b'c'];
        let mut keys: Vec<Vec<u8>> = letters.iter().map(|letter| vec![*letter]).collect();
        for length in 1..3 {
            let longer: Vec<Vec<u8>> = keys
                .iter()
                .filter(|key| key.len() == length)
                .flat_map(|key| letters.iter().map(|letter| [&key[..], &[*letter]].concat()))
                .collect();
            keys.extend(longer);
        }
        keys
    }

    fn holds(key: &[u8], start: &[u8], end: &[u8]) -> bool {
        match end {
            [] => key == start,
            [0] => key >= start,
            end => start <= key && key < end,
        }
    }

    fn bytes_of() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop_oneof![Just(0u8), Just(b'a'), Just(b'b'), Just(b'c')], 1..3).prop_map(Bytes::from)
    }

    fn end_of() -> impl Strategy<Value = Bytes> {
        prop_oneof![2 => Just(Bytes::new()), 1 => Just(Bytes::from_static(&[0])), 4 => bytes_of()]
    }

    proptest! {
        #![proptest_config(cases!())]

        /// Compares a union with its ranges, key by key.
        #[test]
        fn a_union_covers_what_its_ranges_cover(
            ranges in prop::collection::vec((bytes_of(), end_of()), 0..8),
            asked in prop::collection::vec((bytes_of(), end_of()), 1..20),
        ) {
            let union = Intervals::union(ranges.iter().map(|(key, end)| (key, end)));
            let keys = all_keys();
            for key in &keys {
                let covered = ranges.iter().any(|(start, end)| holds(key, start, end));
                prop_assert_eq!(union.covers(key, b""), covered, "{:?}", key);
            }
            for (key, end) in &asked {
                if !union.covers(key, end) {
                    continue;
                }
                let missed = keys.iter().find(|one| holds(one, key, end) && !union.covers(one, b""));
                prop_assert!(missed.is_none(), "{:?} {:?} covers {:?}", key, end, missed);
            }
            // Each range that is not empty is also covered as a whole.
            for (start, end) in &ranges {
                if end[..] == [0] || end.is_empty() || end > start {
                    prop_assert!(union.covers(start, end), "{:?} {:?}", start, end);
                }
            }
            for pair in union.merged.windows(2) {
                prop_assert!(pair[0].end.as_ref().is_some_and(|end| *end < pair[1].start));
            }
        }
    }
}
