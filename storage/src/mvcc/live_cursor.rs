//! [`LiveCursor`], the cursor of every scan of `cur`. It hides the tombstones of keys that were deleted up to some
//! revision. It skips the runs of such tombstones that are known, and reports those that it finds, see `deleted_runs`.
//! It also reports the work that a merge would have saved it, see `garbage`.

use std::mem;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::deleted_runs::Run;
use super::rewind::{Rows, Source};
use super::{ReadError, ReadResult, layout};
use crate::backend::{Cursor, Direction, Family, Span, Waste};
use crate::error::Result;

/// Tombstones in a run. Passing them takes some 25 microseconds, and skipping them a tenth of that.
const RUN_TOMBSTONES: usize = 128;

/// A cursor on the records in a span of `cur`, without the tombstones up to `revision`.
pub(super) struct LiveCursor<'a> {
    source: &'a Source<'a>,
    span: Span<'a>,
    direction: Direction,
    /// A committed revision, or 0 to hide nothing.
    revision: i64,
    /// Reads up to the next known run.
    cursor: Box<dyn Cursor + 'a>,
    /// That run.
    ahead: Option<Run>,
    /// Where the tombstones since the last record or run begin, with their number and their newest revision.
    edge: Option<Bytes>,
    tombstones: usize,
    since: i64,
    found: Vec<Run>,
    /// The tombstones at or below the history floor: their number, and the keys of the first and the last one.
    waste: (usize, Vec<u8>, Vec<u8>),
}

impl<'a> LiveCursor<'a> {
    /// Returns a cursor on the first record of `span` in `direction`. The scan must be of a `revision` at or above the
    /// given one.
    pub fn open(source: &'a Source<'a>, span: Span<'a>, direction: Direction, revision: i64) -> ReadResult<Self> {
        let committed = source.shared.committed_revision.load(Ordering::Acquire);
        // A pin can read a revision a moment before its created keys are known.
        let revision = if revision > committed && !source.is_writer { 0 } else { revision.min(committed) };
        let (cursor, ahead) = open_part(source, span, direction, revision)?;
        let (edge, found, waste) = Default::default();
        let mut this =
            Self { source, span, direction, revision, cursor, ahead, edge, tombstones: 0, since: 0, found, waste };
        this.pass_deleted()?;
        Ok(this)
    }

    /// Moves on until the cursor stands on a record that is not hidden, or at the end.
    fn pass_deleted(&mut self) -> ReadResult<()> {
        loop {
            let Some((key, record)) = self.cursor.item() else {
                let Some(run) = self.ahead.take() else { return Ok(()) };
                self.skip(run)?;
                continue;
            };
            let Some(deleted) = layout::deleted_at(record).filter(|deleted| *deleted <= self.revision) else {
                (self.edge, self.tombstones, self.since) = (None, 0, 0);
                return Ok(());
            };
            // The boundary that the scan crosses just before this key, or just after it.
            let direction = self.direction;
            let boundary = |is_after: bool| match is_after == (direction == Direction::Forward) {
                true => Bytes::from([key, &[0]].concat()),
                false => Bytes::copy_from_slice(key),
            };
            self.edge.get_or_insert_with(|| boundary(false));
            (self.tombstones, self.since) = (self.tombstones + 1, self.since.max(deleted));
            if deleted <= self.source.shared.history_floor.load(Ordering::Relaxed) {
                let (count, first, last) = &mut self.waste;
                key.clone_into(if *count == 0 { first } else { last });
                *count += 1;
            }
            if self.tombstones == RUN_TOMBSTONES {
                let boundary = boundary(true);
                self.end_run(boundary);
            }
            self.source.pass_tombstone()?;
            self.cursor.advance()?;
        }
    }

    /// Goes on behind `run`. The tombstones before it become a run, however few they are, so that the two are adjacent.
    fn skip(&mut self, run: Run) -> ReadResult<()> {
        let (near, far) =
            if self.direction == Direction::Forward { (run.start, run.end) } else { (run.end, run.start) };
        self.end_run(near);
        let rest = match self.direction {
            Direction::Forward => Span { start: &far, ..self.span },
            Direction::Backward => Span { end: Some(&far), ..self.span },
        };
        self.source.pass_run()?;
        (self.cursor, self.ahead) = open_part(self.source, rest, self.direction, self.revision)?;
        self.edge = Some(far);
        Ok(())
    }

    /// Ends the current run at `boundary`, where the next one begins.
    fn end_run(&mut self, boundary: Bytes) {
        if let Some(edge) = self.edge.replace(boundary.clone()) {
            let (start, end) = if self.direction == Direction::Forward { (edge, boundary) } else { (boundary, edge) };
            self.found.push(Run { start, end, since: self.since });
        }
        (self.tombstones, self.since) = (0, 0);
    }
}

/// Opens a cursor on the part of `span` before its first known run, and returns that run, too.
fn open_part<'a>(
    source: &Source<'a>,
    span: Span<'_>,
    direction: Direction,
    revision: i64,
) -> Result<(Box<dyn Cursor + 'a>, Option<Run>)> {
    let shared = source.shared;
    let ahead = (revision > 0).then(|| shared.deleted_runs.next(shared, span, direction, revision)).flatten();
    let part = match (&ahead, direction) {
        (None, _) => span,
        (Some(run), Direction::Forward) => Span { end: Some(&run.start), ..span },
        (Some(run), Direction::Backward) => Span { start: &run.end, ..span },
    };
    let cursor = match source.fills_cache {
        true => shared.backend.iterate(Family::Current, part, direction)?,
        false => shared.backend.iterate_once(Family::Current, part, direction)?,
    };
    Ok((cursor, ahead))
}

impl Rows<ReadError> for LiveCursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.cursor.item()
    }

    fn move_on(&mut self) -> ReadResult<()> {
        self.cursor.advance()?;
        self.pass_deleted()
    }
}

/// Also a scan that was too long for its thread reports what it has found, so the next one gets further.
impl Drop for LiveCursor<'_> {
    fn drop(&mut self) {
        let shared = self.source.shared;
        if !self.found.is_empty() {
            shared.deleted_runs.add(shared, mem::take(&mut self.found), self.revision);
        }
        let (steps, one, other) = mem::take(&mut self.waste);
        // Background work, such as a hash, causes no writes.
        if steps > 1 && self.source.fills_cache {
            let (first, last) = if one <= other { (one, other) } else { (other, one) };
            shared.backend.note_waste(Waste { family: Family::Current, first, last, steps });
        }
    }
}
