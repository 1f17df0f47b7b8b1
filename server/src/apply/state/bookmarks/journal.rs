//! One journal: adds the events of its range, and deletes those that all of its bookmarks have acknowledged. This module
//! knows bookmarks only by their revisions and bounds.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use daymark_storage::Result;
use daymark_storage::backend::Family;
use daymark_storage::mvcc::{Event, KeyRange, Writer};
use prost::Message;

use super::rows::{self, EventRow, JournalRecord, Totals};
use crate::query;

/// One command deletes rows of about this many bytes at most, because all writes wait for it. Ticks delete the rest.
pub(super) const TRIM_BYTES_MAX: usize = 4 << 20;
/// A row counts with this many bytes more than it has.
const ROW_BYTES: usize = 1 << 10;

/// A journal, with what is derived from its bookmarks.
pub(super) struct Journal {
    pub record: JournalRecord,
    pub range: KeyRange,
    /// Revision and name of each of its bookmarks.
    pub readers: BTreeSet<(i64, String)>,
    /// No bookmark exceeds its maximum lag while the totals stay within these. They may be lower than necessary.
    pub totals_max: Totals,
    /// Bytes of the events of the revision that is being added.
    pub revision_bytes: i64,
}

impl Journal {
    pub fn new(record: JournalRecord) -> Self {
        let range = KeyRange::from_wire(&record.key, &record.range_end);
        Self { record, range, readers: BTreeSet::new(), totals_max: Totals::default(), revision_bytes: 0 }
    }

    /// Adds an event. The caller stores the journal after the last event of the revision.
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

    /// The totals after all events up to `revision`, which must not be below the revision of all bookmarks.
    pub fn totals_at(&self, writer: &Writer, revision: i64) -> Result<Totals> {
        let mut totals = self.record.totals;
        self.visit(writer, (revision + 1, 0), self.record.last_revision, &mut |row| {
            totals = row.before;
            ControlFlow::Break(())
        })?;
        Ok(totals)
    }

    /// Deletes rows that no bookmark needs, while `budget` lasts, and takes their bytes from it.
    pub fn trim(&mut self, writer: &mut Writer, budget: &mut usize) -> Result<()> {
        let last = self.released().min(self.record.last_revision);
        let first = (self.record.first_revision, self.record.first_sub);
        // No later event has a revision that a bookmark has acknowledged.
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

    /// Stores the journal. One without bookmarks and rows is deleted instead; then this returns false.
    pub fn store(&mut self, writer: &mut Writer) -> bool {
        self.record.released = self.released();
        let (key, stays) = (rows::journal_key(self.record.id), !self.readers.is_empty() || self.record.has_garbage());
        match stays {
            true => writer.table_put(Family::Meta, &key, &self.record.encode_to_vec()),
            false => writer.table_delete(Family::Meta, &key),
        }
        stays
    }

    fn released(&self) -> i64 {
        self.readers.first().map_or(i64::MAX, |(revision, _)| *revision)
    }

    /// Calls `visit` for each row from `first` up to the end of the revision `last`, until it breaks.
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
