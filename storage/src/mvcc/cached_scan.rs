//! Reads as much of a range from the caches as they have. The module `read` gets the rest from the backend.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::ReadResult;
use super::caches::index;
use super::layout::{Meta, Record, Value};
use super::range::{KeyRange, RangeEnd};
use super::rewind::Source;
use crate::backend::{Direction, Version};

/// After so many deleted keys in a row, the backend is faster, because its scans skip such runs.
const DELETED_KEYS_MAX: usize = 2048;
/// Versions that count as one step of a [`Source`].
const VERSIONS_PER_STEP: usize = 4;
/// A cursor reads current values faster than lookups do, and it reads ahead of a slow disk. So a walk looks up at most one
/// of so many, such as a new key in a list that is cached, and otherwise leaves the rest to the backend.
const KEYS_PER_LOOKUP: usize = 8;

/// The callback of a scan, for each key that exists.
pub(super) type VisitLive<'a> = dyn FnMut(&[u8], &Meta, Value<'_>) -> ReadResult<ControlFlow<()>> + 'a;

/// Calls `visit` for the first keys of `range` at `revision`, and returns the part that it has not read, if any. Without
/// `wants_values`, inline values are empty.
pub(super) fn scan(
    source: &Source<'_>,
    (range, direction): (&KeyRange, Direction),
    revision: i64,
    wants_values: bool,
    visit: &mut VisitLive<'_>,
) -> ReadResult<Option<KeyRange>> {
    let index = source.shared.caches.index();
    let Some(index) = index.as_ref().filter(|index| revision >= index.floor && source.uses_index()) else {
        return Ok(Some(range.clone()));
    };
    let mut walk = Walk { source, revision, wants_values, visit, deleted_keys: 0, scratch: Vec::new() };
    let rest = match range.span() {
        None => walk.keys(index.tree.newest(&range.start).map(|newest| (&range.start[..], newest)).into_iter())?,
        Some(span) => walk.keys(index.tree.scan(span, direction))?,
    };
    // The index may still know a revision that the backend does not, but results must not depend on it.
    source.shared.check_floor(revision)?;
    Ok(rest.map(|key| match (direction, &range.end) {
        (Direction::Forward, _) | (_, RangeEnd::Point) => {
            KeyRange { start: Bytes::copy_from_slice(key), ..range.clone() }
        }
        (Direction::Backward, _) => KeyRange { end: RangeEnd::Before([key, &[0]].concat().into()), ..range.clone() },
    }))
}

struct Walk<'a, 'v> {
    source: &'a Source<'a>,
    revision: i64,
    wants_values: bool,
    visit: &'a mut VisitLive<'v>,
    /// Since the last key that exists.
    deleted_keys: usize,
    scratch: Vec<u8>,
}

impl Walk<'_, '_> {
    /// Returns the key from which the backend has to go on.
    fn keys<'i>(&mut self, keys: impl Iterator<Item = (&'i [u8], Version<'i>)>) -> ReadResult<Option<&'i [u8]>> {
        let (source, mut versions, mut lookups) = (self.source, 0, 0);
        for (passed, (key, newest)) in keys.enumerate() {
            versions += 1;
            let successor = newest.first_after(self.revision, &mut versions);
            source.step(versions / VERSIONS_PER_STEP)?;
            versions %= VERSIONS_PER_STEP;
            let Some(version) = successor.map_or(Some(newest), Version::older) else { continue };
            let Record::Live(meta, value) = index::record_of(version) else {
                self.deleted_keys += 1;
                if self.deleted_keys > DELETED_KEYS_MAX {
                    return Ok(Some(key));
                }
                continue;
            };
            self.deleted_keys = 0;
            let flow = if !self.wants_values || version.value_len() == 0 {
                (self.visit)(key, &meta, value)?
            } else if let Some(cached) = source.cached(meta.modified) {
                source.pass(&cached)?;
                (self.visit)(key, &meta, Value::Inline(&cached))?
            } else {
                let replaced = successor.and_then(|successor| index::record_of(successor).modified());
                // The index learns of a change before the backend has its undo record.
                let replaced =
                    replaced.filter(|at| at.main <= source.shared.committed_revision.load(Ordering::Acquire));
                lookups += usize::from(replaced.is_none());
                if source.shared.backend.are_reads_slow() || lookups > passed.div_ceil(KEYS_PER_LOOKUP) {
                    return Ok(Some(key));
                }
                let record = match replaced {
                    Some(at) => source.rewind(key, at, self.revision, &mut self.scratch)?,
                    None if source.newest(key, &mut self.scratch)? => {
                        source.pass(&self.scratch)?;
                        source.shared.decode_record(key, &self.scratch)?
                    }
                    None => Record::None,
                };
                // The key may have changed since the index was asked.
                let Some((meta, value)) = record.live().filter(|(found, _)| found.modified == meta.modified) else {
                    return Ok(Some(key));
                };
                source.remember_inline(&meta, value);
                (self.visit)(key, &meta, value)?
            };
            if flow.is_break() {
                break;
            }
        }
        Ok(None)
    }
}
