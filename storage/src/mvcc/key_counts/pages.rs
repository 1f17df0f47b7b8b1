//! [`PageCounts`] lets the pages of one list pay once for the changes since its revision. Each page has to count the
//! rest of the list at that revision, and the key count index needs all later changes for that. The rest after the next
//! page is simply the same count without the keys of that page.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use crate::mvcc::range::{KeyRange, RangeEnd};
use crate::mvcc::rewind::Source;
use crate::mvcc::{ReadResult, read};

/// The number of lists whose last count is remembered.
const LISTS_MAX: usize = 64;
/// A count that has taken fewer steps is not remembered.
const STEPS_MIN: usize = 1 << 10;
/// The intervals of the index may overestimate the keys of a page by this many.
const ESTIMATE_ERROR_KEYS: usize = 1 << 11;

/// Recent counts of past revisions that were expensive. Such a count never changes.
#[derive(Default)]
pub(super) struct PageCounts(Mutex<VecDeque<Counted>>);

#[derive(Clone, PartialEq)]
struct Counted {
    range: KeyRange,
    revision: i64,
    count: i64,
    /// What the first count of this list has cost.
    steps: usize,
}

impl PageCounts {
    /// Returns the number of keys in `range` at `revision`. It comes from an earlier page if that is cheaper than
    /// `count_anew`. `keys_at_most` estimates the keys in a range.
    pub fn count(
        &self,
        source: &Source<'_>,
        range: &KeyRange,
        revision: i64,
        keys_at_most: &dyn Fn(&KeyRange) -> i64,
        count_anew: &dyn Fn() -> ReadResult<i64>,
    ) -> ReadResult<i64> {
        if revision >= source.shared.current_revision.load(Ordering::Acquire) {
            return count_anew();
        }
        let is_earlier =
            |it: &&Counted| it.revision == revision && it.range.end == range.end && it.range.start <= range.start;
        let earlier = self.0.lock().iter().filter(is_earlier).max_by_key(|it| &it.range.start).cloned();
        let page =
            |it: &Counted| KeyRange { start: it.range.start.clone(), end: RangeEnd::Before(range.start.clone()) };
        let earlier = earlier
            .filter(|it| page(it).is_empty() || keys_at_most(&page(it)) <= (it.steps + ESTIMATE_ERROR_KEYS) as i64);
        let before = source.steps_taken();
        let (count, steps) = match &earlier {
            Some(earlier) => (earlier.count - read::count_by_reading(source, &page(earlier), revision)?, earlier.steps),
            None => (count_anew()?, source.steps_taken() - before),
        };
        if steps >= STEPS_MIN && source.shared.check_floor(revision).is_ok() {
            // Copied, because the keys of a request may be slices of a large buffer.
            let copy = |key: &bytes::Bytes| bytes::Bytes::copy_from_slice(key);
            let end =
                if let RangeEnd::Before(end) = &range.end { RangeEnd::Before(copy(end)) } else { range.end.clone() };
            let mut lists = self.0.lock();
            lists.retain(|it| Some(it) != earlier.as_ref());
            lists.truncate(LISTS_MAX - 1);
            lists.push_front(Counted { range: KeyRange { start: copy(&range.start), end }, revision, count, steps });
        }
        Ok(count)
    }
}
