//! Writes to one journal. A journal is a stored copy of the events in one key range, and no compaction touches it. The
//! journal serves the bookmarks of that range. A bookmark is a named position from which a client resumes a watch. The
//! client advances its bookmark by acknowledging a revision. The database holds one row for each event, and one row,
//! the record, that describes the journal.
//!
//! The table of bookmarks in the parent module owns the journals. That table calls this module to append new events,
//! and to delete (trim) the events that all bookmarks of a journal have acknowledged.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};

use daymark_api::etcdserverpb::WatchResponse;
use daymark_core::positions;
use daymark_storage::Result;
use daymark_storage::backend::Family;
use daymark_storage::mvcc::{Event, KeyRange, Writer};
use prost::Message;

use super::rows::{self, EventId, EventRow, JournalRecord, Record, Totals};
use crate::query;

/// One command deletes at most about this many bytes of events, because all other writes wait for that command. The
/// leader periodically proposes tick commands, which delete the remaining acknowledged events.
pub(super) const TRIM_BYTES_MAX: usize = 4 << 20;
/// The fixed cost of deleting one row, in bytes. It counts toward `TRIM_BYTES_MAX` in addition to the row's event.
const ROW_BYTES: usize = 1 << 10;

/// A journal in memory: its stored record, and what is derived from its bookmarks.
pub(super) struct Journal {
    /// The journal's record, which [`Journal::store`] writes.
    pub record: JournalRecord,
    /// The keys whose events the journal receives.
    pub range: KeyRange,
    /// The acknowledged revision and the name of each bookmark that uses this journal. The slowest bookmark, the one
    /// with the lowest revision, comes first.
    pub readers: BTreeSet<(i64, String)>,
    /// Thresholds for `record.totals`, which counts the revisions and bytes that the journal has received so far. Each
    /// bookmark has a limit on its unacknowledged events. While the totals stay within the thresholds, no bookmark
    /// exceeds its limit, so the bookmarks need not be checked one by one. The thresholds may be lower than necessary.
    pub totals_max: Totals,
    /// The encoded size of the events that were appended for the newest revision so far.
    pub revision_bytes: i64,
    /// The bytes of the events that the slowest bookmark has not acknowledged, when the journal was last stored.
    pub held_bytes: i64,
    /// The last event of the revision whose rows were last counted. Many bookmarks may acknowledge one large revision.
    counted: EventId,
}

/// An event that a journal lacks, because it is older than the journal's bookmarks.
pub(super) struct PastEvent {
    pub revision: i64,
    /// As [`EventRow::event`].
    pub encoded: Vec<u8>,
}

impl Totals {
    /// The totals before `events`, if `self` are those after them.
    pub(super) fn before(self, events: &[PastEvent]) -> Self {
        let revisions = events.chunk_by(|one, next| one.revision == next.revision).count() as i64;
        let bytes: i64 = events.iter().map(|event| event.encoded.len() as i64).sum();
        Self { revisions: self.revisions - revisions, bytes: self.bytes - bytes }
    }
}

impl Journal {
    /// Wraps a stored or new record. The caller adds the bookmarks to `readers`.
    pub fn new(record: JournalRecord) -> Self {
        let range = KeyRange::from_wire(&record.key, &record.range_end);
        Self {
            record,
            range,
            readers: BTreeSet::new(),
            totals_max: Totals::default(),
            revision_bytes: 0,
            held_bytes: 0,
            counted: EventId::default(),
        }
    }

    /// Writes the row of `event`. The caller must call [`Journal::store`] after the last event of the revision.
    pub fn append(&mut self, writer: &mut Writer, event: &Event) {
        let (record, revision) = (&mut self.record, event.kv.mod_revision);
        let encoded = query::encode_event(event, event.prev.as_ref().filter(|_| record.prev_kv));
        let row = EventRow { revision, sub: event.sub, before: record.totals, event: &encoded };
        writer.table_put(Family::Meta, &rows::event_key(record.id, revision, event.sub), &row.value());
        if revision > record.last_revision {
            (record.last_revision, self.revision_bytes) = (revision, 0);
            record.totals.revisions += 1;
        }
        record.totals.bytes += encoded.len() as i64;
        self.revision_bytes += encoded.len() as i64;
    }

    /// The journal has all events after this revision. Of this one, [`Journal::trim`] may have left some.
    pub fn whole_after(&self) -> i64 {
        self.record.first_revision - i64::from(self.record.first_sub == 0)
    }

    /// Extends the journal back to `revision`. `events` are all events from there to [`Journal::whole_after`], and
    /// `totals` are those before them. The caller must call [`Journal::store`].
    pub fn prepend(
        &mut self,
        writer: &mut Writer,
        revision: i64,
        mut totals: Totals,
        events: &[PastEvent],
    ) -> Result<()> {
        if revision >= self.whole_after() {
            return Ok(());
        }
        // The new rows are numbered from 0, so they would not replace the rest of a revision that is partly deleted.
        let (id, mut rest) = (self.record.id, Vec::new());
        self.visit(writer, (self.record.first_revision, self.record.first_sub), self.whole_after(), &mut |row| {
            rest.push(rows::event_key(id, row.revision, row.sub));
            ControlFlow::Continue(())
        })?;
        rest.iter().for_each(|key| writer.table_delete(Family::Meta, key));
        for of_revision in events.chunk_by(|one, next| one.revision == next.revision) {
            for (sub, PastEvent { revision, encoded }) in (0..).zip(of_revision) {
                let row = EventRow { revision: *revision, sub, before: totals, event: encoded };
                writer.table_put(Family::Meta, &rows::event_key(id, *revision, sub), &row.value());
                totals.revisions += i64::from(sub == 0);
                totals.bytes += encoded.len() as i64;
                self.record.last_revision = self.record.last_revision.max(*revision);
            }
        }
        (self.record.first_revision, self.record.first_sub) = (revision + 1, 0);
        Ok(())
    }

    /// Returns how many revisions and bytes the journal had received up to and including `revision`. `revision` must be
    /// at least the acknowledged revision of the slowest bookmark, because earlier events may have been deleted.
    pub fn totals_at(&self, writer: &Writer, revision: i64) -> Result<Totals> {
        let mut totals = self.record.totals;
        self.visit(writer, (revision + 1, 0), self.record.last_revision, &mut |row| {
            totals = row.before;
            ControlFlow::Break(())
        })?;
        Ok(totals)
    }

    /// Returns the last revision in `after + 1..=through` that has an event. There must be one, `after` must suit
    /// [`Journal::totals_at`], and `totals` are those at `through`.
    pub fn last_event(&self, writer: &Writer, mut after: i64, through: i64, totals: Totals) -> Result<i64> {
        let mut last = through.min(self.record.last_revision);
        // Rows cannot be read backwards, so this is a binary search. The first guess usually ends it.
        let mut guess = last - 1;
        while guess > after {
            if self.totals_at(writer, guess)? == totals {
                last = guess;
            } else {
                after = guess;
            }
            guess = after.midpoint(last);
        }
        Ok(last)
    }

    /// Returns [`Record::last_acknowledged`] for the time after `reader` has acknowledged the revision `last`, which
    /// must have an event.
    pub fn last_acknowledged(&mut self, writer: &Writer, reader: &Record, mut last: i64) -> Result<Option<EventId>> {
        let namespaces = positions::namespaces(&reader.bookmark);
        let mut ignored: Vec<_> =
            namespaces.map(|(namespace, _)| [namespace, positions::PREFIX.as_bytes()].concat()).collect();
        ignored.retain(|prefix| self.range.contains(prefix) || self.range.start.starts_with(prefix));
        if ignored.is_empty() {
            if self.counted.revision != last {
                self.counted = self.last_in(writer, last..=last, &[])?;
            }
            return Ok(Some(self.counted));
        }
        // Any number of revisions at the end may only change positions. Mostly there are one or two.
        let mut revisions = 1;
        while last > reader.bookmark.revision {
            let before = reader.bookmark.revision.max(last - revisions);
            let event = self.last_in(writer, before + 1..=last, &ignored)?;
            if event.number > 0 {
                return Ok(Some(event));
            }
            (last, revisions) = (before, revisions.saturating_mul(2));
        }
        Ok(reader.last_acknowledged)
    }

    /// The last event of `revisions` whose key has none of the `ignored` prefixes. Without one, its number is 0.
    fn last_in(&self, writer: &Writer, revisions: RangeInclusive<i64>, ignored: &[Vec<u8>]) -> Result<EventId> {
        let has_prefix = |event: &[u8], prefix: &[u8]| {
            let pair = WatchResponse::decode(event).ok().and_then(|mut response| response.events.pop()?.kv);
            pair.is_some_and(|pair| pair.key.starts_with(prefix))
        };
        let mut last = EventId { revision: *revisions.start(), number: 0 };
        self.visit(writer, (*revisions.start(), 0), *revisions.end(), &mut |row| {
            if !ignored.iter().any(|prefix| has_prefix(row.event, prefix)) {
                let earlier = if row.revision == last.revision { last.number } else { 0 };
                last = EventId { revision: row.revision, number: earlier + 1 };
            }
            ControlFlow::Continue(())
        })?;
        Ok(last)
    }

    /// Deletes the events that all bookmarks have acknowledged, the oldest first. Each event costs its size plus
    /// `ROW_BYTES`. Subtracts that cost from `budget`, and stops when `budget` reaches 0.
    pub fn trim(&mut self, writer: &mut Writer, budget: &mut usize) -> Result<()> {
        let last = self.released().min(self.record.last_revision);
        let first = (self.record.first_revision, self.record.first_sub);
        // Future events are newer than any acknowledged revision, so no row can appear before `first_needed` later.
        let first_needed = self.readers.first().map_or(last, |(revision, _)| *revision) + 1;
        let (mut deleted, mut kept) = (Vec::new(), first.max((first_needed, 0)));
        self.visit(writer, first, last, &mut |row| {
            if *budget == 0 {
                kept = (row.revision, row.sub);
                return ControlFlow::Break(());
            }
            *budget = budget.saturating_sub(ROW_BYTES + row.event.len());
            deleted.push(rows::event_key(self.record.id, row.revision, row.sub));
            ControlFlow::Continue(())
        })?;
        deleted.iter().for_each(|key| writer.table_delete(Family::Meta, key));
        (self.record.first_revision, self.record.first_sub) = kept;
        Ok(())
    }

    /// Writes the journal's record and returns true. If the journal has neither bookmarks nor events left, deletes the
    /// record instead and returns false.
    pub fn store(&mut self, writer: &mut Writer) -> bool {
        self.record.released = self.released();
        let (key, stays) = (rows::journal_key(self.record.id), !self.readers.is_empty() || self.record.has_garbage());
        match stays {
            true => writer.table_put(Family::Meta, &key, &self.record.encode_to_vec()),
            false => writer.table_delete(Family::Meta, &key),
        }
        stays
    }

    /// The revision that all bookmarks have acknowledged; `i64::MAX` if there are no bookmarks.
    fn released(&self) -> i64 {
        self.readers.first().map_or(i64::MAX, |(revision, _)| *revision)
    }

    /// Calls `visit` for each row from `first` (revision and sub-revision) to the end of the revision `last`, until
    /// `visit` breaks.
    fn visit(
        &self,
        writer: &Writer,
        first: (i64, i64),
        last: i64,
        visit: &mut dyn FnMut(EventRow<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        if first.0 > last {
            return Ok(());
        }
        let [start, end] = [first, (last + 1, 0)].map(|(revision, sub)| rows::event_key(self.record.id, revision, sub));
        let mut read = Ok(());
        writer.table_scan(Family::Meta, &start, &end, &mut |key, value| {
            EventRow::decode(key, value).map_or_else(
                |error| {
                    read = Err(error);
                    ControlFlow::Break(())
                },
                &mut *visit,
            )
        })?;
        read
    }
}
