//! The key count index makes it cheap to compute the `count` of a Range response for a large range. The index divides
//! the keyspace into intervals, at most some tens of thousands, and stores the number of keys in each. A count query
//! adds up the intervals inside its range, and reads keys only at the two ends of the range.
//!
//! The keyspace has one writer, which never updates the intervals. The writer reports the keys that it creates and
//! deletes through a queue. A background thread calls [`KeyCounts::maintain`] to apply these changes to the intervals;
//! this is called maintenance. Every flush of the keyspace stores the index in the backend (RocksDB).
//!
//! ```text
//!  count of [start, end) at R:  [read at R) [interval) [interval) ... [interval) [read at R)
//!                               the intervals are valid at revision T; changes between T and R are
//!                               added or subtracted, from memory or else from history
//! ```
//!
//! A count query never changes the intervals. If the intervals cannot answer a query, the query reads its whole range.
//! So without maintenance, queries are slow but still correct.

pub(super) mod changes;
mod intervals;
mod pages;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::layout;
use super::range::KeyRange;
use super::revision::Revision;
use super::rewind::Source;
use super::{KeyspaceState, ReadError, ReadResult, read};
use crate::backend::{Direction, Family, Span, WriteBatch};
use crate::error::Result;

use changes::{ChangeFeed, PublishedChanges};
use intervals::{Interval, Intervals};
use pages::PageCounts;

/// Keys in a new interval.
const KEYS_PER_INTERVAL: usize = 256;

/// An interval that has grown by this factor is split. A count reads half an interval at each end of its range.
const GROWTH_MAX: i64 = 4;

/// Maximum number of intervals; larger stores get larger intervals. An interval takes about 100 bytes of memory.
const INTERVALS_MAX: i64 = 1 << 16;

/// Bytes of changes that are kept after they are in the index, for counts at older revisions.
const REMEMBERED_BYTES_MAX: usize = 2 << 20;

/// Maximum number of history records that are read to bring the index, or a count of many keys, to
/// another revision. This takes about a second.
const HISTORY_READS_MAX: usize = 1 << 20;

/// Like [`HISTORY_READS_MAX`], for a count of few keys.
const HISTORY_READS_MIN: usize = 1 << 10;

/// A count reads at most this many history records for each key that it would read instead.
const HISTORY_READS_PER_KEY: usize = 4;

/// Maximum number of history records that are read when a store is opened. They have at most 64 MiB and take about a
/// tenth of a second.
const HISTORY_READS_AT_OPEN_MAX: usize = 1 << 17;

/// Keys that are read when a store is opened, so that a small store without an index gets a complete one at once.
const READS_AT_OPEN: usize = 1 << 12;

/// Bytes of a record that count as another read, because they take about as long.
const BYTES_PER_READ: usize = 512;

/// The key count index of one keyspace: the intervals, and the changes that were not applied to them yet.
pub(super) struct KeyCounts {
    feed: ChangeFeed,
    /// Locked only briefly.
    state: Mutex<IndexState>,
    /// Revision of the stored index. A thread that replaces the index holds this lock, and takes it
    /// before that of `state`.
    stored: Mutex<i64>,
    pages: PageCounts,
    keys_per_interval: AtomicUsize,
    /// Number of times that the index was found wrong and rebuilt. Anything but 0 is a bug.
    rebuilt: AtomicU64,
}

/// Invariants: `since <= revision <= reached`; `changes` has every key that was created or deleted
/// after `since`, up to `reached`.
struct IndexState {
    /// The revision of the intervals.
    revision: i64,
    /// Replaced as a whole, so that a copy is changed without the lock.
    intervals: Arc<Intervals>,
    changes: VecDeque<Arc<PublishedChanges>>,
    changes_bytes: usize,
    /// The oldest revision that `changes` leads back to.
    since: i64,
    /// The newest revision up to which all changes have been taken from the feed.
    reached: i64,
    /// The feed has dropped changes after `reached`. They have to be read from history.
    has_gap: bool,
}

/// What the index knows about a range.
struct RangeCount {
    /// Number of keys in `covered` at the revision `at`.
    count: i64,
    at: i64,
    covered: KeyRange,
    /// The rest of the range, which has to be read.
    gaps: Vec<KeyRange>,
}

impl Default for KeyCounts {
    fn default() -> Self {
        Self {
            feed: ChangeFeed::default(),
            state: Mutex::new(IndexState::at(0, Arc::new(Intervals::unknown()))),
            stored: Mutex::default(),
            pages: PageCounts::default(),
            keys_per_interval: AtomicUsize::new(KEYS_PER_INTERVAL),
            rebuilt: AtomicU64::new(0),
        }
    }
}

impl KeyCounts {
    /// Returns the number of keys that a new interval gets. In a very large store, a new interval gets more keys than
    /// this.
    pub fn keys_per_interval(&self) -> usize {
        self.keys_per_interval.load(Ordering::Relaxed)
    }

    /// Sets the number of keys that a new interval gets. Tests lower it to get many intervals from few keys.
    pub fn set_keys_per_interval(&self, keys: usize) {
        self.keys_per_interval.store(keys.max(1), Ordering::Relaxed);
    }

    /// The queue through which the writer reports created and deleted keys.
    pub fn feed(&self) -> &ChangeFeed {
        &self.feed
    }

    /// Returns how often the index was found wrong and rebuilt. Anything but 0 is a bug.
    pub fn rebuilt(&self) -> u64 {
        self.rebuilt.load(Ordering::Relaxed)
    }

    /// Loads the stored index, or begins a new one. The keyspace calls this while it opens at the revision `current`,
    /// before the first write.
    pub fn open(&self, shared: &KeyspaceState, current: i64) -> Result<()> {
        self.feed.begin(current);
        let (stored, intervals) = stored(shared, current)?.unwrap_or((0, Intervals::unknown()));
        *self.stored.lock() = stored;
        *self.state.lock() = IndexState::at(current, Arc::new(intervals));
        self.maintain(shared, READS_AT_OPEN).map(|_| ())
    }

    /// Returns the exact number of keys in `range` at `revision`, which must be neither compacted nor in the future.
    /// Keys and history are read through `source`.
    pub fn count(&self, source: &Source<'_>, range: &KeyRange, revision: i64) -> ReadResult<i64> {
        let keys_at_most = |range: &KeyRange| self.state.lock().intervals.around(range);
        self.pages.count(source, range, revision, &keys_at_most, &|| self.count_by_intervals(source, range, revision))
    }

    /// Calls `visit` with each key that was created after the revision `after`, up to the committed revision `to`.
    /// Returns false, without a call, if these keys are not known any more.
    pub fn visit_created(&self, after: i64, to: i64, visit: &mut dyn FnMut(&[u8])) -> bool {
        let mut state = self.state.lock();
        state.catch_up(&self.feed, to);
        if after < state.since || state.reached < to {
            return false;
        }
        let changes = state.between(after, to).flat_map(|batch| batch.changes.iter());
        changes.filter(|(at, _, change)| after < *at && *at <= to && *change > 0).for_each(|(_, key, _)| visit(key));
        true
    }

    fn count_by_intervals(&self, source: &Source<'_>, range: &KeyRange, revision: i64) -> ReadResult<i64> {
        let Some(RangeCount { mut count, at, covered, gaps }) = self.look_up(source, range, revision)? else {
            return read::count_by_reading(source, range, revision);
        };
        if at != revision {
            let reads_max = (count as usize).saturating_mul(HISTORY_READS_PER_KEY);
            let reads_max = reads_max.clamp(HISTORY_READS_MIN, HISTORY_READS_MAX);
            let mut between = 0;
            let is_complete =
                read_history(source, at.min(revision), at.max(revision), reads_max, &mut |_, key, change| {
                    between += if covered.contains(key) { change } else { 0 };
                })?;
            if !is_complete {
                return read::count_by_reading(source, range, revision);
            }
            count += if at < revision { between } else { -between };
        }
        for gap in &gaps {
            count += read::count_by_reading(source, gap, revision)?;
        }
        Ok(count)
    }

    /// What the index and the changes in memory know about `range` at `revision`, or else at the
    /// nearest revision that they reach.
    fn look_up(&self, source: &Source<'_>, range: &KeyRange, revision: i64) -> ReadResult<Option<RangeCount>> {
        let mut state = self.state.lock();
        state.catch_up(&self.feed, revision);
        let Some(inside) = state.intervals.inside(range) else { return Ok(None) };
        let at = revision.clamp(state.since, state.reached);
        let (from, to, sign) = if at < state.revision { (at, state.revision, -1) } else { (state.revision, at, 1) };
        source.pass_changes(state.between(from, to).map(|batch| batch.changes.len()).sum())?;
        let changes = state.between(from, to).flat_map(|batch| batch.changes.iter());
        let changes =
            changes.filter(|(revision, key, _)| from < *revision && *revision <= to && inside.covered.contains(key));
        let count = inside.count + sign * changes.map(|(_, _, change)| change).sum::<i64>();
        Ok(Some(RangeCount { count, at, covered: inside.covered, gaps: inside.gaps }))
    }

    /// Returns the current number of keys in the keyspace. Returns `None` until maintenance has counted all keys, and after
    /// the queue has overflowed, until maintenance has read the dropped changes from history.
    pub fn total(&self) -> Option<i64> {
        let state = self.newest()?;
        let growth: i64 = state.between(state.revision, state.reached).map(|batch| batch.growth).sum();
        Some(state.intervals.total() + growth)
    }

    /// The state with all changes; none if the index is incomplete.
    fn newest(&self) -> Option<MutexGuard<'_, IndexState>> {
        let mut state = self.state.lock();
        let last = self.feed.last();
        state.catch_up(&self.feed, last);
        (state.intervals.is_complete() && state.reached >= last).then_some(state)
    }

    /// Applies the queued changes, counts keys that were not counted yet, and splits intervals that have grown. Reads
    /// about `reads_max` keys, where a key with a large value counts as several. Returns true if work remains for
    /// another call. Does nothing and returns false if another thread is updating the index.
    pub fn maintain(&self, shared: &KeyspaceState, reads_max: usize) -> Result<bool> {
        let Some(_stored) = self.stored.try_lock() else { return Ok(false) };
        self.bring_up_to_date(shared, reads_max)
    }

    /// Applies the queued changes. Then writes the index to the backend, unless the index is unchanged or some keys are
    /// not counted yet. The stored index becomes durable with the next flush.
    pub fn store(&self, shared: &KeyspaceState) -> Result<()> {
        let mut stored = self.stored.lock();
        self.bring_up_to_date(shared, 0)?;
        let (revision, intervals) = {
            let state = self.state.lock();
            (state.revision, state.intervals.clone())
        };
        if revision == *stored || !intervals.is_complete() {
            return Ok(());
        }
        // The state at that revision was written before, so a crash never leaves the index ahead of the state.
        let mut batch = WriteBatch::default();
        batch.put(Family::Meta, layout::KEY_COUNTS_KEY, &intervals.encode(revision));
        shared.backend.write(&mut batch)?;
        *stored = revision;
        Ok(())
    }

    /// Forgets the changes that are in the index. Counts at older revisions then read them from history.
    pub fn forget_changes(&self) {
        let mut state = self.state.lock();
        state.forget_old_changes(0);
        state.changes.shrink_to_fit();
    }

    /// Whether the index has to be stored again before the history below the revision `floor` is dropped. A restart
    /// updates the stored index with the later changes, which it reads from history. Without that history, all keys
    /// would have to be counted again.
    pub fn would_be_lost(&self, floor: i64) -> bool {
        *self.stored.lock() < floor && self.state.lock().intervals.is_complete()
    }

    /// Does the work of `maintain`. The caller holds the lock of `stored`, so nobody else replaces the intervals.
    fn bring_up_to_date(&self, shared: &KeyspaceState, reads_max: usize) -> Result<bool> {
        let source = Source::uncached(shared);
        let published = shared.current_revision.load(Ordering::Acquire);
        let (mut intervals, changes, mut reached, has_gap) = {
            let mut state = self.state.lock();
            state.catch_up(&self.feed, published);
            let changes: Vec<_> = state.between(state.revision, state.reached).cloned().collect();
            (state.intervals.clone(), changes, state.reached, state.reached < self.feed.last())
        };
        if !changes.is_empty() {
            let changes = changes.iter().flat_map(|batch| batch.changes.iter());
            Arc::make_mut(&mut intervals).update(|add| changes.for_each(|(_, key, change)| add(key, change)));
        }
        let closes_gap = has_gap && published > reached;
        if closes_gap {
            if !read_changes(&source, Arc::make_mut(&mut intervals), reached, published, HISTORY_READS_MAX)? {
                intervals = Arc::new(Intervals::unknown());
            }
            reached = published;
        }
        let is_done = self.split(&source, &mut intervals, reached, reads_max)?;
        let mut state = self.state.lock();
        match closes_gap {
            // Changes that were read from history are not kept.
            true => *state = IndexState::at(reached, intervals),
            false => (state.revision, state.intervals) = (reached, intervals),
        }
        state.forget_old_changes(REMEMBERED_BYTES_MAX);
        Ok(!is_done)
    }

    /// Splits intervals that have grown, the largest first, and counts keys that were not counted
    /// yet. Returns whether everything is done.
    fn split(
        &self,
        source: &Source<'_>,
        intervals: &mut Arc<Intervals>,
        revision: i64,
        mut reads_left: usize,
    ) -> Result<bool> {
        loop {
            let keys = self.keys_per_interval().max((intervals.total() / INTERVALS_MAX) as usize);
            let Some((range, count)) = intervals.next_to_read(keys as i64 * GROWTH_MAX) else { break };
            if reads_left == 0 {
                return Ok(false);
            }
            let read = read_intervals(source, &range, revision, keys, reads_left.max(2 * keys));
            let Some((parts, next, reads)) = unless_compacted(read)? else { return Ok(false) };
            reads_left = reads_left.saturating_sub(reads.max(1));
            let counted: i64 = parts.iter().map(|part| part.count).sum();
            if count.is_some_and(|count| counted > count || (next.is_none() && counted < count)) {
                tracing::error!(counted, count, "the key counts were wrong; the keys are counted again");
                self.rebuilt.fetch_add(1, Ordering::Relaxed);
                *intervals = Arc::new(Intervals::unknown());
                return Ok(false);
            }
            Arc::make_mut(intervals).split(parts, next);
        }
        let keys = self.keys_per_interval() as i64;
        if intervals.len() as i64 > 2 * (intervals.total() / keys + 1) {
            Arc::make_mut(intervals).join(keys);
        }
        Ok(true)
    }
}

impl IndexState {
    fn at(revision: i64, intervals: Arc<Intervals>) -> Self {
        Self {
            revision,
            intervals,
            changes: VecDeque::new(),
            changes_bytes: 0,
            since: revision,
            reached: revision,
            has_gap: false,
        }
    }

    /// Takes changes from the feed until it is empty or a dropped batch is missing. `revision` must be committed: if no
    /// change is outstanding, `reached` advances to it.
    fn catch_up(&mut self, feed: &ChangeFeed, revision: i64) {
        // Loaded first: every change up to there is in the queue, or was dropped.
        let last = feed.last();
        while !self.has_gap
            && let Some(batch) = feed.pop()
        {
            if batch.last <= self.reached {
                // Already read from history.
                continue;
            }
            self.has_gap = batch.after > self.reached;
            if !self.has_gap {
                self.reached = batch.last;
                self.changes_bytes += batch.changes.byte_len();
                self.changes.push_back(Arc::new(batch));
            }
        }
        if last <= self.reached {
            self.reached = self.reached.max(revision);
        }
    }

    /// The batches with revisions after `from`, up to `to`.
    fn between(&self, from: i64, to: i64) -> impl Iterator<Item = &Arc<PublishedChanges>> + Clone {
        let first = self.changes.partition_point(|batch| batch.last <= from);
        let end = self.changes.partition_point(|batch| batch.after < to);
        self.changes.range(first..end.max(first))
    }

    fn forget_old_changes(&mut self, kept_bytes: usize) {
        while self.changes_bytes > kept_bytes
            && let Some(oldest) = self.changes.pop_front_if(|oldest| oldest.last <= self.revision)
        {
            self.changes_bytes -= oldest.changes.byte_len();
            self.since = oldest.last;
        }
    }
}

/// The stored index, brought up to the current revision, with the revision at which it was stored.
/// None if there is none, or if a new count costs less.
fn stored(shared: &KeyspaceState, current: i64) -> Result<Option<(i64, Intervals)>> {
    let mut bytes = Vec::new();
    if !shared.backend.get(Family::Meta, layout::KEY_COUNTS_KEY, &mut bytes)? {
        return Ok(None);
    }
    let Some((at, mut intervals)) = Intervals::decode(&bytes).filter(|(at, _)| *at <= current) else {
        tracing::warn!("the stored key counts are not of this version; the keys are counted again");
        return Ok(None);
    };
    let is_current = read_changes(&Source::uncached(shared), &mut intervals, at, current, HISTORY_READS_AT_OPEN_MAX)?;
    Ok(is_current.then_some((at, intervals)))
}

/// Brings `intervals` from one revision to a later one with the changes in history. Returns false
/// if history is incomplete or has too many changes; the intervals are useless then.
fn read_changes(source: &Source<'_>, intervals: &mut Intervals, from: i64, to: i64, reads_max: usize) -> Result<bool> {
    let read =
        intervals.update(|add| read_history(source, from, to, reads_max, &mut |_, key, change| add(key, change)));
    Ok(unless_compacted(read)? == Some(true))
}

/// Reads about `reads_max` keys from the beginning of `range` on. Returns intervals of `keys` keys
/// each, the key where it stopped early, and the cost in reads.
fn read_intervals(
    source: &Source<'_>,
    range: &KeyRange,
    revision: i64,
    keys: usize,
    reads_max: usize,
) -> ReadResult<(Vec<Interval>, Option<Bytes>, usize)> {
    let mut intervals = vec![Interval::new(range.start.clone(), 0)];
    let (mut reads, mut next) = (0, None);
    read::scan(source, range, Direction::Forward, revision, &mut |key, _, value| {
        if reads >= reads_max {
            next = Some(Bytes::copy_from_slice(key));
            return Ok(ControlFlow::Break(()));
        }
        match intervals.last_mut() {
            Some(last) if last.count < keys as i64 => last.count += 1,
            _ => intervals.push(Interval::new(Bytes::copy_from_slice(key), 1)),
        }
        reads += 1 + value.inline().len() / BYTES_PER_READ;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((intervals, next, reads))
}

/// Calls `visit` with the revision and the key of each key that was created (1) or deleted (-1)
/// after `from`, up to `to`. Returns false if that takes more than `reads_max` reads or if history
/// is incomplete; `visit` has then missed some keys.
fn read_history(
    source: &Source<'_>,
    from: i64,
    to: i64,
    reads_max: usize,
    visit: &mut dyn FnMut(i64, &[u8], i64),
) -> ReadResult<bool> {
    if to - from > reads_max as i64 {
        return Ok(false);
    }
    let [start, end] = [from + 1, to + 1].map(|main| layout::revision_key(Revision::first_of(main)));
    let span = Span { start: &start, end: Some(&end) };
    let mut cursor = source.shared.backend.iterate_once(Family::Undo, span, Direction::Forward)?;
    let mut reads = 0;
    while let Some((key, record)) = cursor.item() {
        source.pass(record)?;
        reads += 1 + record.len() / BYTES_PER_READ;
        if reads > reads_max {
            return Ok(false);
        }
        let revision = source.shared.decode_revision(key)?;
        let undo = source.shared.decode_undo(revision, record)?;
        match undo.key_count_change() {
            0 => {}
            change => visit(revision.main, undo.key, change),
        }
        cursor.advance()?;
    }
    Ok(source.shared.check_floor(from).is_ok())
}

/// None if the revision was compacted meanwhile: the next maintenance uses a newer one.
fn unless_compacted<T>(result: ReadResult<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(ReadError::Storage(error)) => Err(error),
        Err(ReadError::Compacted | ReadError::Future | ReadError::TooLong) => Ok(None),
    }
}

#[cfg(test)]
mod tests;
