//! The life of a large value. From format 3 on, its put writes it once into [`Family::Large`], and records only refer to
//! it, see [`Value::Separate`].
//!
//! ```text
//! put at V --> replaced at S --> the history floor reaches S --> a merge drops it --> its row is deleted
//!              a row in `meta`   the value joins DeadValues
//! ```
//!
//! The family is never given a delete. Its keys are revisions, so its files overlap only where older values were
//! converted, and RocksDB rewrites no others by itself. The module `garbage` chooses the files that are worth a merge.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::layout::{self, Record, Value};
use super::range::KeyRange;
use super::revision::Revision;
use super::rewind::undecodable;
use super::{Keyspace, KeyspaceState};
use crate::backend::{DeadValue, Direction, Family, Span, WriteBatch};
use crate::codec::u32_at;
use crate::error::Result;

/// Adds the row which says that the change `at` has replaced the separate value of the put `written`.
pub(super) fn note_replaced(batch: &mut WriteBatch, at: Revision, written: Revision, value_len: usize) {
    let row = [&layout::revision_key(written)[..], &(value_len as u32).to_le_bytes()].concat();
    batch.put(Family::Meta, &layout::revision_row(layout::REPLACED_PREFIX, at), &row);
}

/// Lets merges drop the values that were replaced from the revision `from` up to `floor`, the new history floor.
pub(super) fn release(shared: &KeyspaceState, from: i64, floor: i64) -> Result<()> {
    let [start, end] =
        [from, floor + 1].map(|main| layout::revision_row(layout::REPLACED_PREFIX, Revision::first_of(main)));
    let mut cursor =
        shared.backend.iterate_once(Family::Meta, Span { start: &start, end: Some(&end) }, Direction::Forward)?;
    while let Some((key, row)) = cursor.item() {
        let written = row.first_chunk::<12>().filter(|_| row.len() == 16);
        let (written, replaced) = written.zip(key.last_chunk()).ok_or_else(|| undecodable(shared, "record", key))?;
        // A value that the floor's own revision has put is still an event in history.
        if layout::is_below_floor(written, floor) {
            shared.backend.dead_values().insert(*written, DeadValue { replaced: *replaced, bytes: u32_at(row, 12) });
        }
        cursor.advance()?;
    }
    Ok(())
}

/// Forgets those of `dead` that a merge of their span has left out. They must have been dead before it began, and it must
/// have succeeded. This saves [`forget_dropped`] from reading all the values that the merge has kept.
pub(super) fn forget_merged(shared: &KeyspaceState, dead: &[([u8; 12], DeadValue)]) -> Result<()> {
    let (known, mut batch) = (shared.backend.dead_values(), WriteBatch::default());
    for (written, DeadValue { replaced, .. }) in dead.iter().filter(|(written, _)| known.is_left_out(written)) {
        batch.delete(Family::Meta, &[layout::REPLACED_PREFIX, replaced].concat());
        known.remove(written);
    }
    if batch.is_empty() { Ok(()) } else { shared.backend.write(&mut batch) }
}

/// Forgets the dead values in `span` that a merge has dropped. Until then their rows stay, so that a restart finds them.
pub(super) fn forget_dropped(shared: &KeyspaceState, span: Span<'_>) -> Result<()> {
    let (known, mut batch) = (shared.backend.dead_values(), WriteBatch::default());
    let dead = known.within(span);
    let Some(((first, _), (last, _))) = dead.first().zip(dead.last()) else { return Ok(()) };
    let end = [&last[..], &[0]].concat();
    let mut kept =
        shared.backend.iterate_once(Family::Large, Span { start: first, end: Some(&end) }, Direction::Forward)?;
    for (written, DeadValue { replaced, .. }) in &dead {
        while kept.item().is_some_and(|(key, _)| key < &written[..]) {
            kept.advance()?;
        }
        if kept.item().is_none_or(|(key, _)| key != written) {
            batch.delete(Family::Meta, &[layout::REPLACED_PREFIX, replaced].concat());
            known.remove(written);
        }
    }
    if batch.is_empty() { Ok(()) } else { shared.backend.write(&mut batch) }
}

/// Whether [`note_all_separate`] was called for the data of `keyspace`. The call may wait for the disk.
pub fn are_all_separate(keyspace: &Keyspace) -> Result<bool> {
    Ok(keyspace.meta(layout::SEPARATED_KEY)?.is_some())
}

/// Notes that all keys were searched by [`Keyspace::large_inline_keys`], and the values of those found are separate.
pub fn note_all_separate(keyspace: &Keyspace) -> Result<()> {
    let mut batch = WriteBatch::default();
    batch.put(Family::Meta, layout::SEPARATED_KEY, b"");
    keyspace.backend().write(&mut batch)
}

impl Keyspace {
    /// Finds keys whose values are large but inline, because an import or an earlier version put them. Begins at `from`,
    /// and reads about `bytes_max`. Returns these keys, and where to go on; that is `None` after the last key.
    /// [`Writer::separate_values`](super::Writer::separate_values) takes the keys.
    pub fn large_inline_keys(&self, from: &Bytes, bytes_max: usize) -> Result<(Vec<Bytes>, Option<Bytes>)> {
        let (shared, range) = (self.shared(), KeyRange { start: from.clone(), ..KeyRange::all() });
        let cursor =
            shared.backend.iterate_once(Family::Current, range.span().expect("a range"), Direction::Forward)?;
        let (mut keys, mut next, mut bytes) = (Vec::new(), None, 0);
        super::rewind::merge(cursor, std::iter::empty(), Direction::Forward, &mut |key, record| -> Result<_> {
            if bytes >= bytes_max {
                next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            bytes += key.len() + record.len();
            if let Record::Live(_, Value::Inline(value)) = shared.decode_record(key, record)?
                && value.len() >= layout::SEPARATE_VALUE_BYTES_MIN
            {
                keys.push(Bytes::copy_from_slice(key));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((keys, next))
    }
}
