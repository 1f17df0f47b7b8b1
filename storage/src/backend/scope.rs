//! The rows of tenants. All tenants share the family [`Family::Tenants`]. A [`Scope`] is the only door to the rows of
//! one: it is a [`Backend`] with the usual six families, which adds and strips a prefix and bounds every cursor. So a
//! tenant's keyspace is the same code as any other, and cannot name a row of its neighbours.
//!
//! ```text
//! row = tenant id (u64 BE) | kind (u8) | the key that the row would have in its own family
//! ```
//!
//! The id 0 has no keyspace. It holds the directory of the tenants. See `docs/formats/keyspace.md`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use parking_lot::{Mutex, RwLock};

use super::{
    Backend, BackendSize, CopyMode, Cursor, DeadValues, Direction, Family, Span, View, VisitValue, Waste, WriteBatch,
};
use crate::error::{Result, StorageError};
use crate::mvcc::layout;

/// The id under which the directory of the tenants is stored.
pub const DIRECTORY: u64 = 0;

/// The families by their kinds. `Meta` is first, so that a scan knows a tenant's revisions before it meets its keys.
const KINDS: [Family; 6] = [Family::Meta, Family::Current, Family::Undo, Family::Next, Family::Lease, Family::Large];
const PREFIX_BYTES: usize = 9;

/// A flush writes the memtables of everybody, so all tenants together may cause only one in this time.
const FLUSH_INTERVAL_MIN: Duration = Duration::from_millis(250);

fn prefix(id: u64, family: Family) -> [u8; PREFIX_BYTES] {
    let mut prefix = [KINDS.iter().position(|kind| *kind == family).expect("scopes do not nest") as u8; PREFIX_BYTES];
    prefix[..8].copy_from_slice(&id.to_be_bytes());
    prefix
}

/// The key in [`Family::Tenants`] of the row that the tenant `id` knows as `key` of `family`.
pub fn row(id: u64, family: Family, key: &[u8]) -> Vec<u8> {
    [&prefix(id, family), key].concat()
}

/// The reverse of [`row`].
pub fn split(row: &[u8]) -> Option<(u64, Family, &[u8])> {
    let (id, rest) = row.split_first_chunk()?;
    let (kind, key) = rest.split_first()?;
    Some((u64::from_be_bytes(*id), *KINDS.get(usize::from(*kind))?, key))
}

/// Moves the changes of the tenant `id` from `batch` to the end of `outer`, which is a batch of the whole backend.
pub fn move_rows(id: u64, batch: &mut WriteBatch, outer: &mut WriteBatch) {
    let mut row = Vec::new();
    batch.drain(|(family, key, value)| {
        row.clear();
        row.extend_from_slice(&prefix(id, family));
        row.extend_from_slice(key);
        match value {
            Some(value) => drop(outer.put(Family::Tenants, &row, value)),
            None => outer.delete(Family::Tenants, &row),
        }
    });
}

/// What merges may drop of one keyspace.
#[derive(Default)]
pub struct Droppable {
    /// The history floor, the oldest revision whose records must be kept.
    pub floor: AtomicI64,
    pub values: DeadValues,
}

impl Droppable {
    /// Whether no read needs this row. With `drops_tombstones`, that includes old tombstones.
    pub fn has(&self, family: Family, key: &[u8], value: &[u8], drops_tombstones: bool) -> bool {
        let floor = self.floor.load(Ordering::Acquire);
        match family {
            Family::Current => drops_tombstones && layout::is_old_tombstone(value, floor),
            Family::Undo | Family::Next => layout::is_below_floor(key, floor),
            Family::Meta => layout::is_old_own_row(key, floor),
            Family::Large => self.values.leave_out(key),
            Family::Lease | Family::Tenants => false,
        }
    }
}

/// What a backend knows of its scopes. The rows of an id that it does not know are kept.
#[derive(Default)]
pub struct Scopes {
    /// Each [`Scope`] holds a further reference to its entry.
    opened: RwLock<HashMap<u64, Arc<Droppable>>>,
    /// Ranges of ids whose rows are all garbage: the end by the start.
    purged: RwLock<BTreeMap<u64, u64>>,
    flushed: Mutex<Option<Instant>>,
}

impl Scopes {
    /// Lets merges drop all rows of these ids. Their deletion must be durable, because this cannot be undone. Returns
    /// false, and does nothing, while one of them still has a [`Scope`]: its reads would miss rows.
    pub fn purge(&self, ids: Range<u64>) -> bool {
        let mut opened = self.opened.write();
        let is_single = ids.end - ids.start == 1;
        let inside: Vec<u64> = match is_single {
            true => vec![ids.start],
            false => opened.keys().copied().filter(|id| ids.contains(id)).collect(),
        };
        if inside.iter().filter_map(|id| opened.get(id)).any(|scope| Arc::strong_count(scope) > 1) {
            return false;
        }
        inside.iter().for_each(|id| drop(opened.remove(id)));
        self.purged.write().insert(ids.start, ids.end);
        true
    }

    fn fate_of(&self, id: u64) -> Fate {
        if self.purged.read().range(..=id).next_back().is_some_and(|(_, end)| id < *end) {
            return Fate::Purged;
        }
        self.opened.read().get(&id).cloned().map_or(Fate::Unknown, Fate::Open)
    }
}

enum Fate {
    Unknown,
    Open(Arc<Droppable>),
    Purged,
}

/// Tells which rows of [`Family::Tenants`] a merge may drop. Rows come in order, so it remembers the last tenant.
#[derive(Default)]
pub struct Sieve(Option<(u64, Fate)>);

impl Sieve {
    /// As [`Droppable::has`], for a row of [`Family::Tenants`].
    pub fn is_garbage(&mut self, scopes: &Scopes, row: &[u8], value: &[u8], drops_tombstones: bool) -> bool {
        let Some((id, family, key)) = split(row) else { return false };
        self.0.take_if(|(last, _)| *last != id);
        match &self.0.get_or_insert_with(|| (id, scopes.fate_of(id))).1 {
            Fate::Unknown => false,
            Fate::Open(droppable) => droppable.has(family, key, value, drops_tombstones),
            Fate::Purged => true,
        }
    }
}

/// The backend of one tenant, inside that of the member.
pub struct Scope {
    outer: Arc<dyn Backend>,
    id: u64,
    droppable: Arc<Droppable>,
}

impl Scope {
    /// The scope of the tenant `id` in `outer`.
    pub fn new(outer: Arc<dyn Backend>, id: u64) -> Arc<Self> {
        let droppable = outer.scopes().opened.write().entry(id).or_default().clone();
        Arc::new(Self { outer, id, droppable })
    }

    fn cursor<'a>(
        &self,
        family: Family,
        span: Span<'_>,
        open: impl FnOnce(Span<'_>) -> Result<Box<dyn Cursor + 'a>>,
    ) -> Result<Box<dyn Cursor + 'a>> {
        let mut after = prefix(self.id, family);
        after[PREFIX_BYTES - 1] += 1;
        let end = span.end.map_or_else(|| after.to_vec(), |end| row(self.id, family, end));
        let cursor = open(Span { start: &row(self.id, family, span.start), end: Some(&end) })?;
        Ok(Box::new(ScopedCursor(cursor)))
    }

    fn refuse<T>(&self, what: &str) -> Result<T> {
        Err(StorageError::Invariant { what: format!("the tenant {} has no {what} of its own", self.id) })
    }
}

impl Backend for Scope {
    fn path(&self) -> &Path {
        self.outer.path()
    }

    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.outer.get(Family::Tenants, &row(self.id, family, key), out)
    }

    fn are_reads_slow(&self) -> bool {
        self.outer.are_reads_slow()
    }

    fn get_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        let rows: Vec<_> = keys.iter().map(|key| row(self.id, family, key)).collect();
        self.outer.get_many(Family::Tenants, &rows.iter().map(Vec::as_slice).collect::<Vec<_>>(), visit)
    }

    fn get_many_once(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        let rows: Vec<_> = keys.iter().map(|key| row(self.id, family, key)).collect();
        self.outer.get_many_once(Family::Tenants, &rows.iter().map(Vec::as_slice).collect::<Vec<_>>(), visit)
    }

    fn get_durable(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.outer.get_durable(Family::Tenants, &row(self.id, family, key), out)
    }

    fn iterate(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        self.cursor(family, span, |span| self.outer.iterate(Family::Tenants, span, direction))
    }

    fn iterate_once(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        self.cursor(family, span, |span| self.outer.iterate_once(Family::Tenants, span, direction))
    }

    fn view(&self) -> Box<dyn View + '_> {
        Box::new(ScopedView { scope: self, outer: self.outer.view() })
    }

    fn write(&self, batch: &mut WriteBatch) -> Result<()> {
        let mut outer = WriteBatch::default();
        move_rows(self.id, batch, &mut outer);
        self.outer.write(&mut outer)
    }

    #[allow(clippy::disallowed_methods, reason = "it only spaces flushes")]
    fn flush(&self) -> Result<()> {
        let mut flushed = self.outer.scopes().flushed.lock();
        if let Some(flushed) = *flushed {
            std::thread::park_timeout(FLUSH_INTERVAL_MIN.saturating_sub(flushed.elapsed()));
        }
        *flushed = Some(Instant::now());
        self.outer.flush()
    }

    /// Files mix tenants and kinds of rows, so a tenant's history goes only when they are merged.
    fn drop_files_below(&self, _family: Family, _key: &[u8]) -> Result<()> {
        Ok(())
    }

    fn set_history_floor(&self, revision: i64) {
        self.droppable.floor.store(revision, Ordering::Release);
    }

    fn dead_values(&self) -> &DeadValues {
        &self.droppable.values
    }

    fn scopes(&self) -> &Scopes {
        self.outer.scopes()
    }

    fn note_waste(&self, Waste { family, first, last, steps }: Waste) {
        let [first, last] = [first, last].map(|key| row(self.id, family, &key));
        self.outer.note_waste(Waste { family: Family::Tenants, first, last, steps });
    }

    fn merge(&self, _family: Family, _span: Span<'_>) -> Result<()> {
        self.reclaim()
    }

    fn reclaim(&self) -> Result<()> {
        let [start, end] = [self.id, self.id + 1].map(u64::to_be_bytes);
        self.outer.merge(Family::Tenants, Span { start: &start, end: Some(&end) })
    }

    fn size(&self) -> Result<BackendSize> {
        self.outer.size()
    }

    fn checkpoint(&self, _dir: &Path) -> Result<()> {
        self.refuse("checkpoint")
    }

    fn open_copy(&self, _dir: &Path, _mode: CopyMode) -> Result<Arc<dyn Backend>> {
        self.refuse("checkpoint")
    }

    fn retire(&self) {}
}

struct ScopedView<'a> {
    scope: &'a Scope,
    outer: Box<dyn View + 'a>,
}

impl View for ScopedView<'_> {
    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.outer.get(Family::Tenants, &row(self.scope.id, family, key), out)
    }

    fn iterate(&self, family: Family, span: Span<'_>) -> Result<Box<dyn Cursor + '_>> {
        self.scope.cursor(family, span, |span| self.outer.iterate(Family::Tenants, span))
    }
}

struct ScopedCursor<'a>(Box<dyn Cursor + 'a>);

impl Cursor for ScopedCursor<'_> {
    fn item(&self) -> Option<(&[u8], &[u8])> {
        self.0.item().map(|(row, value)| (&row[PREFIX_BYTES..], value))
    }

    fn advance(&mut self) -> Result<()> {
        self.0.advance()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::MemBackend;

    fn keys(scope: &Scope, family: Family, direction: Direction) -> Vec<Vec<u8>> {
        let (mut cursor, mut keys) = (scope.iterate(family, Span::ALL, direction).unwrap(), Vec::new());
        while let Some((key, value)) = cursor.item() {
            assert_eq!(value, [scope.id as u8, family as u8]);
            keys.push(key.to_vec());
            cursor.advance().unwrap();
        }
        keys
    }

    fn filled(backend: &Arc<MemBackend>, id: u64) -> Arc<Scope> {
        let (scope, mut batch) = (Scope::new(backend.clone(), id), WriteBatch::default());
        for family in Family::ALL {
            for key in [&b""[..], &[0xff; 20]] {
                batch.put(family, key, &[id as u8, family as u8]);
            }
        }
        scope.write(&mut batch).unwrap();
        scope
    }

    #[test]
    fn a_scope_sees_neither_neighbours_nor_other_kinds() {
        let backend = MemBackend::new();
        for scope in [255, 256, 257].map(|id| filled(&backend, id)) {
            for family in Family::ALL {
                assert_eq!(keys(&scope, family, Direction::Forward), [vec![], vec![0xff; 20]]);
                assert_eq!(keys(&scope, family, Direction::Backward), [vec![0xff; 20], vec![]]);
            }
        }
    }

    #[test]
    fn only_a_tenant_without_readers_is_purged() {
        let backend = MemBackend::new();
        let [first, second, third] = [1, 2, 3].map(|id| filled(&backend, id));
        assert!(!backend.scopes().purge(2..3));
        backend.flush().unwrap();
        assert_eq!(keys(&second, Family::Lease, Direction::Forward).len(), 2);
        drop(second);
        assert!(backend.scopes().purge(2..3));
        backend.flush().unwrap();
        let left = [first, Scope::new(backend.clone(), 2), third];
        assert_eq!(left.map(|scope| keys(&scope, Family::Lease, Direction::Forward).len()), [2, 0, 2]);
    }
}
