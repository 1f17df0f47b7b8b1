//! The times of revisions, to the second. Apply notes them with [`Clock`] and [`Times`], and the History service reads
//! them with [`time_of`] and [`revision_at`].
//!
//! Revisions that follow each other within a second are a *span*, and have one row. Its key has the span's last
//! revision, so merges can drop it once that is compacted. The newest span is open, and has the greatest key. A time of
//! 0 stands for "not known". Earlier versions ignore these rows, so they need no new format. They may add revisions
//! after a rollback, though, and so the open span has a limit, which stays just ahead of the revisions.

use super::layout::{self, SPAN_PREFIX};
use super::{Keyspace, Revision, Writer};
use crate::backend::{Direction, Family, Span};
use crate::error::{Result, StorageError};

/// The key of the [`Clock`].
const CLOCK_KEY: &[u8] = b"mvcc/own/t-clock";
/// The first key after all spans.
const SPANS_END: &[u8] = b"mvcc/own/t0";
/// The last revision of the open span.
const OPEN: i64 = i64::MAX;
/// The limit of the open span is ahead by this part of its length. So a busy second rewrites the row about 100 times.
const AHEAD_DIVISOR: i64 = 16;
/// Time stands still instead of going back by up to this much, as it would with a new leader whose clock is a little
/// behind. A larger step corrects a wrong clock, and is followed.
const STEP_BACK_SECS_MAX: i64 = 30;

fn span_key(last: i64) -> Vec<u8> {
    layout::revision_row(SPAN_PREFIX, Revision::first_of(last))
}

fn encode<const N: usize>(numbers: [i64; N]) -> Vec<u8> {
    numbers.map(i64::to_le_bytes).concat()
}

fn decode<const N: usize>(value: &[u8]) -> Result<[i64; N]> {
    let (numbers, rest) = value.as_chunks();
    let numbers = <[[u8; 8]; N]>::try_from(numbers).ok().filter(|_| rest.is_empty());
    let broken = || StorageError::Invariant { what: format!("a row of times has {} bytes", value.len()) };
    Ok(numbers.ok_or_else(broken)?.map(i64::from_le_bytes))
}

/// The last time that a leader has put into the log. There is one for all stores of a member.
#[derive(Copy, Clone, Default)]
pub struct Clock {
    term: u64,
    unix_secs: i64,
}

impl Clock {
    /// Reads the clock that is stored beside `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let [term, unix_secs] = keyspace.meta(CLOCK_KEY)?.map_or(Ok([0, 0]), |row| decode(&row))?;
        Ok(Self { term: term as u64, unix_secs })
    }

    /// Takes the time of the leader of `term`, and stores it with the write batch.
    pub fn set(&mut self, writer: &mut Writer, term: u64, unix_secs: i64) {
        let is_small_step_back = (0..=STEP_BACK_SECS_MAX).contains(&self.unix_secs.saturating_sub(unix_secs));
        *self = Self { term, unix_secs: if is_small_step_back { self.unix_secs } else { unix_secs } };
        writer.table_put(Family::Meta, CLOCK_KEY, &encode([term as i64, self.unix_secs]));
    }

    /// The time of an entry of `term`. It is 0 if the leader of that term has told none.
    pub fn in_term(self, term: u64) -> i64 {
        if term == self.term { self.unix_secs } else { 0 }
    }
}

/// Writes the spans of one keyspace.
pub struct Times {
    /// The first revision, the time and the limit of the open span.
    open: Option<[i64; 3]>,
}

impl Times {
    /// Reads the open span of `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        Ok(Self { open: keyspace.meta(&span_key(OPEN))?.map(|row| decode(&row)).transpose()? })
    }

    /// Gives a time to the revision that `writer` has just made. Call this for each one.
    #[inline]
    pub fn note(&mut self, writer: &mut Writer, unix_secs: i64) {
        let [_, open_secs, limit] = self.open.unwrap_or([0, 0, OPEN]);
        if open_secs != unix_secs || writer.latest_revision() > limit {
            self.write_span(writer, unix_secs);
        }
    }

    #[cold]
    fn write_span(&mut self, writer: &mut Writer, unix_secs: i64) {
        let revision = writer.latest_revision();
        let first = match self.open {
            Some([first, secs, limit]) if secs == unix_secs && limit == revision - 1 => first,
            Some([first, secs, limit]) => {
                let last = limit.min(revision - 1);
                writer.table_put(Family::Meta, &span_key(last), &encode([first, secs, last]));
                revision
            }
            None => revision,
        };
        let limit = if unix_secs == 0 { OPEN } else { revision + (revision - first) / AHEAD_DIVISOR };
        writer.table_put(Family::Meta, &span_key(OPEN), &encode(*self.open.insert([first, unix_secs, limit])));
    }
}

/// The time of `revision`, or 0 if it has none.
pub fn time_of(keyspace: &Keyspace, revision: i64) -> Result<i64> {
    // Whether the row of a compacted revision is still there differs between members.
    if !(keyspace.compact_revision().max(1)..=keyspace.current_revision()).contains(&revision) {
        return Ok(0);
    }
    let (backend, start) = (keyspace.backend(), span_key(revision));
    let cursor = backend.iterate(Family::Meta, Span { start: &start, end: Some(SPANS_END) }, Direction::Forward)?;
    let [first, unix_secs, last] = cursor.item().map_or(Ok([0; 3]), |(_, row)| decode(row))?;
    Ok(if (first..=last).contains(&revision) { unix_secs } else { 0 })
}

/// The result of [`revision_at`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Moment {
    /// This revision was current.
    At(i64),
    /// It was before this revision, and those before have no time or are compacted.
    Before(i64),
}

/// Finds the revision that was current at the end of the second `unix_secs`. This reads a row for each later second with
/// a write. A bisection would be misled by a spell in which the leader's clock was wrong.
pub fn revision_at(keyspace: &Keyspace, unix_secs: i64, give_up: &dyn Fn() -> bool) -> Result<Moment> {
    let (current, compact, backend) = (keyspace.current_revision(), keyspace.compact_revision(), keyspace.backend());
    let spans = Span { start: SPAN_PREFIX, end: Some(SPANS_END) };
    let (mut cursor, mut later) = (backend.iterate_once(Family::Meta, spans, Direction::Backward)?, current + 1);
    while let Some((_, row)) = cursor.item().filter(|_| later > compact && !give_up()) {
        let [first, secs, last] = decode(row)?;
        // Otherwise the span is not published yet.
        if first <= current {
            if secs == 0 || last < later - 1 {
                break;
            }
            if secs <= unix_secs {
                return Ok(Moment::At(later - 1));
            }
            later = first;
        }
        cursor.advance()?;
    }
    // Revision 1 is the empty store, which was always there.
    Ok(if later == 2 && compact <= 1 { Moment::At(1) } else { Moment::Before(later.max(compact)) })
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::LogId;
    use crate::backend::MemBackend;

    proptest! {
        #![proptest_config(cases!(200))]

        /// The times jump back and forth, and some are unknown. An earlier version has made those with -1.
        #[test]
        fn spans_answer_as_a_list_of_times_does(given in prop::collection::vec(-1..5_i64, 1..30), compact in 0..30_i64) {
            let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
            for (index, secs) in (1..).zip(&given) {
                let mut times = Times::open(&keyspace).unwrap();
                let mut txn = writer.begin();
                txn.put("k".into(), "v".into(), 0).unwrap();
                txn.finish();
                if *secs >= 0 {
                    times.note(&mut writer, *secs);
                }
                _ = writer.compact(compact.max(1));
                writer.commit(LogId { term: 1, index }).unwrap();
                writer.publish();
            }
            keyspace.drop_history().unwrap();
            let (oldest, current) = (keyspace.compact_revision(), keyspace.current_revision());
            let time = |revision: i64| match (oldest.max(2)..=current).contains(&revision) {
                true => given[revision as usize - 2].max(0),
                false => 0,
            };
            for revision in 0..=current + 1 {
                prop_assert_eq!(time_of(&keyspace, revision).unwrap(), time(revision));
            }
            for secs in 1..5 {
                let expected = match (0..=current).rfind(|revision| time(*revision) <= secs).unwrap() {
                    revision if time(revision) > 0 || (revision == 1 && oldest <= 1) => Moment::At(revision),
                    revision => Moment::Before(revision + 1),
                };
                prop_assert_eq!(revision_at(&keyspace, secs, &|| false).unwrap(), expected);
            }
        }
    }

    #[test]
    fn the_clock_follows_only_large_steps_back() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        let mut clock = Clock::open(&keyspace).unwrap();
        let shown = [(1, 1000), (2, 990), (2, 1001), (3, 500)].map(|(term, secs)| {
            clock.set(&mut writer, term, secs);
            clock.in_term(term)
        });
        assert_eq!(shown, [1000, 1000, 1001, 500]);
        writer.commit(LogId { term: 3, index: 1 }).unwrap();
        assert_eq!([3, 4].map(|term| Clock::open(&keyspace).unwrap().in_term(term)), [500, 0]);
    }
}
