//! [`DeletedRuns`] remembers key ranges that hold only tombstones, so that scans skip them. A queue or a lock leaves a
//! tombstone for each of its former keys, and these stay until a compaction and a merge. The first scan that passes them
//! reports them here. Later scans cost only what is live.
//!
//! The writer knows nothing of the runs. The key count index has a list of the recently created keys anyway, and a run
//! is removed if one of them lies in it. Runs are short, so the next scan finds most of it again at little cost.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::KeyspaceState;
use crate::backend::{Direction, Span};

/// The memory of all runs is bounded by this. With keys of 60 bytes, it stands for four million tombstones.
const BYTES_MAX: usize = 8 << 20;
/// The memory of a run, in addition to its two keys.
const RUN_BYTES: usize = 128;

/// A key range without live keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub start: Bytes,
    /// Exclusive.
    pub end: Bytes,
    /// The revision of the last delete in the range.
    pub since: i64,
}

/// The known runs of one keyspace.
#[derive(Default)]
pub(super) struct DeletedRuns {
    /// False while there is no run. Then a scan takes no lock.
    has_any: AtomicBool,
    runs: Mutex<Runs>,
}

/// Invariants: runs do not overlap; a run has no live key at any readable revision from its `since` up to `checked`.
#[derive(Default)]
struct Runs {
    by_start: BTreeMap<Bytes, Run>,
    checked: i64,
    bytes: usize,
}

impl DeletedRuns {
    /// The first key range without live keys since `revision` that a scan of `span` in `direction` meets. It joins
    /// adjacent runs, and may extend beyond `span`. `revision` must be committed.
    pub fn next(&self, shared: &KeyspaceState, span: Span<'_>, direction: Direction, revision: i64) -> Option<Run> {
        if !self.has_any.load(Ordering::Relaxed) || span.is_empty() {
            return None;
        }
        let mut runs = self.runs.lock();
        runs.overlapping(span).next()?;
        // Not only up to `revision`: a reader of history wants the keys that were created after it, too.
        runs.check_up_to(shared, shared.committed_revision.load(Ordering::Acquire));
        let mut usable = runs.overlapping(span).filter(|run| run.since <= revision);
        let (first, last) = match direction {
            Direction::Forward => {
                let first = usable.next()?;
                (first, joined(first, usable, |last, next| last.end == next.start))
            }
            Direction::Backward => {
                let last = usable.next_back()?;
                (joined(last, usable.rev(), |first, next| next.end == first.start), last)
            }
        };
        Some(Run { start: first.start.clone(), end: last.end.clone(), since: revision })
    }

    /// Adds the runs that a scan at the committed `revision` has found.
    pub fn add(&self, shared: &KeyspaceState, found: Vec<Run>, revision: i64) {
        let mut new = Runs { checked: revision, ..Runs::default() };
        found.into_iter().for_each(|run| new.insert(run));
        let mut runs = self.runs.lock();
        if runs.by_start.is_empty() || runs.bytes + new.bytes > BYTES_MAX {
            *runs = new;
        } else {
            runs.check_up_to(shared, revision);
            new.check_up_to(shared, runs.checked);
            new.by_start.into_values().for_each(|run| runs.insert(run));
        }
        self.has_any.store(!runs.by_start.is_empty(), Ordering::Relaxed);
    }

    /// Removes the runs in which keys were created up to the committed `revision`. Regular calls keep that work away from
    /// scans, and come before the key count index forgets these keys.
    pub fn maintain(&self, shared: &KeyspaceState, revision: i64) {
        let mut runs = self.runs.lock();
        runs.check_up_to(shared, revision);
        self.has_any.store(!runs.by_start.is_empty(), Ordering::Relaxed);
    }

    /// Removes the runs within `span` whose tombstones a merge has dropped at the history floor `floor`.
    pub fn forget(&self, span: Span<'_>, floor: i64) {
        let mut runs = self.runs.lock();
        let is_inside = |run: &Run| span.start <= &run.start[..] && span.end.is_none_or(|end| &run.end[..] <= end);
        let dropped = runs.overlapping(span).filter(|run| run.since <= floor && is_inside(run));
        let starts: Vec<Bytes> = dropped.map(|run| run.start.clone()).collect();
        starts.iter().for_each(|start| runs.remove(start));
    }
}

/// The last of the runs that follow `from` without a gap.
fn joined<'a>(from: &'a Run, others: impl Iterator<Item = &'a Run>, touches: impl Fn(&Run, &Run) -> bool) -> &'a Run {
    let mut reached = from;
    for next in others {
        if !touches(reached, next) {
            break;
        }
        reached = next;
    }
    reached
}

impl Runs {
    /// `span` must not be empty.
    fn overlapping(&self, span: Span<'_>) -> impl DoubleEndedIterator<Item = &Run> {
        let start = self.containing(span.start).map_or(span.start, |run| &run.start[..]);
        let end = span.end.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_start.range::<[u8], _>((Bound::Included(start), end)).map(|(_, run)| run)
    }

    fn containing(&self, key: &[u8]) -> Option<&Run> {
        let (_, run) = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (key < &run.end[..]).then_some(run)
    }

    /// Adds a run, unless another scan has reported a part of it.
    fn insert(&mut self, run: Run) {
        let span = Span { start: &run.start, end: Some(&run.end) };
        if !span.is_empty() && self.bytes + run.byte_len() <= BYTES_MAX && self.overlapping(span).next().is_none() {
            self.bytes += run.byte_len();
            self.by_start.insert(run.start.clone(), run);
        }
    }

    fn remove(&mut self, start: &Bytes) {
        self.bytes -= self.by_start.remove(start).map_or(0, |run| run.byte_len());
    }

    fn check_up_to(&mut self, shared: &KeyspaceState, revision: i64) {
        let after = self.checked;
        self.checked = after.max(revision);
        if revision <= after || self.by_start.is_empty() {
            return;
        }
        let is_complete = shared.key_counts.visit_created(after, revision, &mut |key| {
            if let Some(start) = self.containing(key).map(|run| run.start.clone()) {
                self.remove(&start);
            }
        });
        if !is_complete {
            *self = Self { checked: revision, ..Self::default() };
        }
    }
}

impl Run {
    fn byte_len(&self) -> usize {
        RUN_BYTES + self.start.len() + self.end.len()
    }
}
