//! What is special about the keyspaces of tenants. Each is an ordinary [`Keyspace`] on a [`Scope`]. But they share their
//! files and their flushes, so one caller maintains all of them through [`Care`], and copies them with [`visit_image`].

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use super::layout::{self, Position};
use super::{Keyspace, KeyspaceState, compaction, large};
use crate::backend::scope::{self, Scope};
use crate::backend::{Backend, Cursor, Family, Span, VisitRow, WriteBatch};
use crate::error::{Result, StorageError};

/// Prefix of the rows of the directory that say that a tenant exists. The id follows, as u64 BE.
pub const RECORD_PREFIX: &[u8] = b"tenant/";

/// The maintenance of a tenant's keyspace.
pub struct Care(Arc<KeyspaceState>);

impl Care {
    /// Gives access to the maintenance of `keyspace`.
    pub fn of(keyspace: &Keyspace) -> Self {
        Self(keyspace.shared())
    }

    /// As [`Keyspace::drop_history`], but without a flush, and so only up to the durable compact revision. Returns
    /// about how many bytes have become garbage since the last call.
    pub fn drop_durable_history(&self) -> Result<u64> {
        match compaction::durable_compact_revision(&self.0)? {
            ..=0 => Ok(0),
            compact => compaction::raise_floor(&self.0, compact).map(|()| self.0.garbage.take_compacted()),
        }
    }

    /// Frees the memory that only speeds up counts at recent revisions.
    pub fn forget_recent_keys(&self) {
        self.0.key_counts.forget_changes();
    }

    /// Call this after a merge of all rows of the tenant, which began at the history floor `floor`.
    pub fn note_merged(&self, floor: i64) -> Result<()> {
        self.0.deleted_runs.forget(Span::ALL, floor);
        large::forget_dropped(&self.0, Span::ALL)
    }
}

/// Calls `visit` with the rows of [`Family::Tenants`] in order, until it breaks. They are those of one moment, and
/// written to another backend they are the same tenants. Deleted tenants and compacted history are left out.
///
/// `cursor` goes through that whole family, of the backend at `path`. A single cursor keeps its files, whatever is
/// merged or purged meanwhile.
pub fn visit_image(path: &Path, cursor: &mut dyn Cursor, visit: &mut VisitRow<'_>) -> Result<()> {
    let (mut ids, mut image) = (BTreeSet::new(), Image::default());
    while let Some((row, value)) = cursor.item() {
        let (id, family, key) = scope::split(row).ok_or_else(|| undecodable(path))?;
        let is_needed = match id {
            scope::DIRECTORY => {
                ids.extend(key.strip_prefix(RECORD_PREFIX).and_then(|id| id.try_into().ok()).map(u64::from_be_bytes));
                true
            }
            id if ids.contains(&id) => {
                if image.id != id {
                    image = Image { id, ..Image::default() };
                }
                image.needs(family, key, value).ok_or_else(|| undecodable(path))?
            }
            _ => false,
        };
        if is_needed && visit(row, value) == ControlFlow::Break(()) {
            break;
        }
        cursor.advance()?;
    }
    Ok(())
}

/// What the rows so far have told about one tenant.
#[derive(Default)]
struct Image {
    id: u64,
    /// 0 until the position has come, which is before all rows of keys.
    compact_revision: i64,
    /// For each replaced large value: the key of its row, and the revision that has replaced it.
    replaced: std::collections::BTreeMap<Vec<u8>, i64>,
}

impl Image {
    /// Whether a restore needs this row; `None` if the row is damaged.
    fn needs(&mut self, family: Family, key: &[u8], value: &[u8]) -> Option<bool> {
        let compact = self.compact_revision;
        Some(match family {
            Family::Meta if key == layout::POSITION_KEY => {
                self.compact_revision = layout::decode_position(value)?.compact_revision;
                true
            }
            Family::Meta if key.starts_with(layout::REPLACED_PREFIX) => {
                self.replaced.insert(value.get(..12)?.to_vec(), layout::revision_of_row(key)?.main);
                true
            }
            Family::Meta | Family::Lease | Family::Tenants => true,
            Family::Current => !layout::is_old_tombstone(value, compact),
            Family::Undo | Family::Next => !layout::is_below_floor(key, compact),
            Family::Large => {
                !(layout::is_below_floor(key, compact) && self.replaced.get(key).is_some_and(|at| *at <= compact))
            }
        })
    }
}

/// Raises the revision of the tenant `id` by `by`, and marks all earlier ones as compacted. No member may have the
/// backend open. Does nothing to a tenant that is still being filled.
pub fn bump(backend: Arc<dyn Backend>, id: u64, by: i64) -> Result<()> {
    let (scope, mut position, mut hash) = (Scope::new(backend, id), Vec::new(), Vec::new());
    if by <= 0 || !scope.get(Family::Meta, layout::POSITION_KEY, &mut position)? {
        return Ok(());
    }
    scope.get(Family::Meta, layout::HASH_KEY, &mut hash)?;
    let stored = layout::decode_position(&position).zip(layout::decode_hash(&hash));
    let (Position { current_revision, .. }, (_, sum)) = stored.ok_or_else(|| undecodable(scope.path()))?;
    let what = format!("revision {current_revision} of the tenant {id} cannot be raised by {by}");
    let too_large = || StorageError::Format { path: scope.path().into(), what };
    let raised = current_revision.checked_add(by).filter(|raised| *raised < i64::MAX).ok_or_else(too_large)?;
    let (position, mut batch) =
        (Position { applied: None, current_revision: raised, compact_revision: raised }, WriteBatch::default());
    batch.put(Family::Meta, layout::POSITION_KEY, &layout::encode_position(&position));
    batch.put(Family::Meta, layout::HASH_KEY, &layout::encode_hash(raised, sum));
    batch.delete(Family::Meta, layout::KEY_COUNTS_KEY);
    scope.write(&mut batch)?;
    // This counts the size anew.
    Keyspace::open(scope).map(drop)
}

fn undecodable(path: &Path) -> StorageError {
    StorageError::corrupt(path, 0, "a row of a tenant cannot be decoded")
}
