//! Lets a list at a past revision find each key's old state with one lookup, however often the key has changed since.
//! A store that has a key index seldom needs this.
//!
//! That state is in the undo record of the key's *first* change after the revision. A rewind gets there from the newest
//! change, with a lookup for each change in between. But reading history in order costs a small part of a lookup for each
//! record. So a list pays for each needless lookup by reading a few more records from its revision on, and notes the first
//! change of each key of its range. Its later pieces and pages take over these notes.
//!
//! A note is only a hint: it counts if the undo record that it names is that of the key, and spans the revision.

use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashMap;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::layout::{self, Record, UndoRecord};
use super::range::{KeyRange, RangeEnd};
use super::revision::Revision;
use super::rewind::Source;
use super::{ReadResult, warm};
use crate::backend::{Direction, Family, Span};

/// The lists whose notes are kept, for all keyspaces of the process together, and the keys of each: 4.3 MiB.
const LISTS_MAX: usize = 4;
const KEYS_MAX: usize = (1 << 18) / 8 * 7;
/// The bytes of history that are read in the time of a lookup. A record counts [`RECORD_BYTES`] more than it has.
const BYTES_PER_LOOKUP: usize = 12 << 10;
const RECORD_BYTES: usize = 256;
/// History is read once so many needless lookups have gathered.
const LOOKUPS_MIN: usize = 64;
/// At most so many of one key count. A few keys that change all the time are found by their shortcuts.
const LOOKUPS_OF_KEY_MAX: usize = 3;
/// A list of the present meets a few changed keys, too. Their undo records are still in memory.
const REWINDS_UNWARMED: usize = 4;

/// The notes that no scan uses now, the newest first.
static KEPT: Mutex<VecDeque<Notes>> = Mutex::new(VecDeque::new());

struct Notes {
    /// The id of the keyspace's state.
    state: u64,
    revision: i64,
    range: KeyRange,
    /// By the hash of the key: the distance of its first change from `revision`, and the sub-revision.
    first: HashMap<u64, (u32, u32)>,
    /// The first change that was not read yet.
    next: Revision,
}

/// Frees the notes of a keyspace's state that are below its history floor.
pub(super) fn forget(state: u64, floor: i64) {
    KEPT.lock().retain(|notes| notes.state != state || notes.revision >= floor);
}

/// Rewinds the keys of one scan.
pub(super) struct Rewinder<'a> {
    source: &'a Source<'a>,
    range: &'a KeyRange,
    direction: Direction,
    revision: i64,
    /// Taken at the first rewind, so that a scan of unchanged keys costs nothing.
    notes: Option<Notes>,
    needless_lookups: usize,
    /// The rewinds until the next ones are warmed, if reads are slow then.
    warmed: usize,
}

impl<'a> Rewinder<'a> {
    pub fn new(source: &'a Source<'a>, range: &'a KeyRange, direction: Direction, revision: i64) -> Self {
        Self { source, range, direction, revision, notes: None, needless_lookups: 0, warmed: REWINDS_UNWARMED }
    }

    /// As [`Source::rewind`], to the revision of the scan.
    pub fn rewind<'b>(&mut self, key: &[u8], from: Revision, scratch: &'b mut Vec<u8>) -> ReadResult<Record<'b>> {
        let (source, range, revision) = (self.source, self.range, self.revision);
        if !source.uses_notes || range.end == RangeEnd::Point {
            return source.rewind(key, from, revision, scratch);
        }
        let notes = self.notes.get_or_insert_with(|| Notes::of(source.shared.id, range, revision));
        if self.needless_lookups >= LOOKUPS_MIN {
            notes.read_on(source, std::mem::take(&mut self.needless_lookups) * BYTES_PER_LOOKUP)?;
        }
        if self.warmed == 0 && source.shared.backend.are_reads_slow() {
            self.warmed = warm::rewinds(source, (range, self.direction, key), revision, |key| notes.first_change(key));
        }
        self.warmed = self.warmed.saturating_sub(1);
        if let Some(at) = notes.first_change(key) {
            let undo = source.undo(at, revision, scratch)?;
            if undo.key == key && spans(&undo, revision) {
                // Decoded again, because the borrow must end where the hint is wrong.
                return Ok(source.shared.decode_undo(at, scratch)?.previous);
            }
        }
        let before = source.records_read();
        let record = source.rewind(key, from, revision, scratch)?;
        self.needless_lookups += LOOKUPS_OF_KEY_MAX.min((source.records_read() - before - 1) as usize);
        Ok(record)
    }
}

impl Drop for Rewinder<'_> {
    fn drop(&mut self) {
        if let Some(notes) = self.notes.take().filter(|notes| notes.next > Revision::first_of(notes.revision + 1)) {
            let mut kept = KEPT.lock();
            kept.truncate(LISTS_MAX - 1);
            kept.push_front(notes);
        }
    }
}

/// Whether `undo`, of a change after `revision`, has what its key was at `revision`.
fn spans(undo: &UndoRecord<'_>, revision: i64) -> bool {
    undo.previous.modified().is_none_or(|modified| modified.main <= revision)
}

impl Notes {
    /// The notes of an earlier piece of this list, or else new ones.
    fn of(state: u64, range: &KeyRange, revision: i64) -> Self {
        let is_earlier = |notes: &Notes| {
            let covers = match (&notes.range.end, &range.end) {
                (RangeEnd::Before(end), RangeEnd::Before(own)) => own <= end,
                (end, _) => *end == RangeEnd::Open,
            };
            (notes.state, notes.revision) == (state, revision) && notes.range.start <= range.start && covers
        };
        let mut kept = KEPT.lock();
        if let Some(notes) = kept.iter().position(is_earlier).and_then(|place| kept.remove(place)) {
            return notes;
        }
        // Copied, because the keys of a request may be slices of a large buffer.
        let end = match &range.end {
            RangeEnd::Before(end) => RangeEnd::Before(Bytes::copy_from_slice(end)),
            end => end.clone(),
        };
        let range = KeyRange { start: Bytes::copy_from_slice(&range.start), end };
        Self { state, revision, range, first: HashMap::new(), next: Revision::first_of(revision + 1) }
    }

    fn first_change(&self, key: &[u8]) -> Option<Revision> {
        let (distance, sub) = *self.first.get(&xxh3_64(key))?;
        Some(Revision { main: self.revision + i64::from(distance), sub: sub.into() })
    }

    /// Reads about `bytes_left` more of history.
    fn read_on(&mut self, source: &Source<'_>, mut bytes_left: usize) -> ReadResult<()> {
        let (shared, start) = (source.shared, layout::revision_key(self.next));
        let mut cursor =
            shared.backend.iterate_once(Family::Undo, Span { start: &start, end: None }, Direction::Forward)?;
        while let Some((row, record)) = cursor.item().filter(|_| bytes_left > 0 && self.first.len() < KEYS_MAX) {
            source.pass(record)?;
            let at = shared.decode_revision(row)?;
            let undo = shared.decode_undo(at, record)?;
            if let (Ok(distance), Ok(sub)) = ((at.main - self.revision).try_into(), at.sub.try_into())
                && spans(&undo, self.revision)
                && self.range.contains(undo.key)
            {
                self.first.entry(xxh3_64(undo.key)).or_insert((distance, sub));
            }
            self.next = Revision { sub: at.sub + 1, ..at };
            bytes_left = bytes_left.saturating_sub(RECORD_BYTES + record.len());
            cursor.advance()?;
        }
        Ok(())
    }
}
