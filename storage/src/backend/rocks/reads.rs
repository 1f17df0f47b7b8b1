//! The lookups and cursors of [`RocksBackend`]. They obey [`waiting::at_once`], and many lookups go to the disk side by
//! side once its reads are slow.

use std::path::Path;
use std::ptr;

use rocksdb::{DBRawIteratorWithThreadMode, ErrorKind, ReadOptions, ReadTier, SnapshotWithThreadMode};

use super::RocksBackend;
use super::errors::explain;
use super::families::Db;
use super::hidden_rows::HiddenRows;
use crate::backend::{Cursor, Direction, Family, Span, View, VisitValue, memtable, readers, waiting};
use crate::error::{Result, StorageError};

/// The keys of one call of RocksDB's MultiGet, which works in batches of this size.
const KEYS_AT_ONCE: usize = 32;
/// The values of so many keys may be in memory at once while they are read side by side.
const KEYS_SIDE_BY_SIDE: usize = 4 * readers::SIDE_BY_SIDE;

unsafe extern "C" {
    /// See `read_times.cc`.
    pub(super) safe fn daymark_reads_are_slow() -> bool;
}

fn explain_read(dir: &Path, error: rocksdb::Error) -> StorageError {
    if error.kind() == ErrorKind::Incomplete && waiting::is_forbidden() {
        waiting::refuse()
    } else {
        explain(dir, error)
    }
}

impl RocksBackend {
    pub(super) fn lookup(&self, family: Family, key: &[u8], out: &mut Vec<u8>, options: &ReadOptions) -> Result<bool> {
        out.clear();
        if !self.has(family) {
            return Ok(false);
        }
        match self.db.get_pinned_cf_opt(self.family(family), key, options) {
            Ok(Some(value)) => {
                out.extend_from_slice(&value);
                Ok(true)
            }
            Ok(None) => Ok(false),
            Err(error) => Err(explain_read(&self.dir, error)),
        }
    }

    pub(super) fn lookup_many(
        &self,
        family: Family,
        keys: &[&[u8]],
        options: &ReadOptions,
        visit: &mut VisitValue<'_>,
    ) -> Result<()> {
        let mut done = 0;
        while done < keys.len() {
            let (rest, visit) = (&keys[done..], &mut |place, value: Option<&[u8]>| visit(done + place, value));
            // MultiGet cannot read at once: it reports a key in a block that is not cached as found, with no value.
            done += if waiting::is_forbidden() || !self.has(family) {
                let mut value = Vec::new();
                visit(0, self.lookup(family, rest[0], &mut value, &self.read_at_once)?.then_some(&value));
                1
            } else if daymark_reads_are_slow() {
                self.side_by_side(family, &rest[..rest.len().min(KEYS_SIDE_BY_SIDE)], options, visit)?
            } else {
                let keys = &rest[..rest.len().min(KEYS_AT_ONCE)];
                let found = self.db.batched_multi_get_cf_opt(self.family(family), keys.iter().copied(), true, options);
                for (place, value) in found.into_iter().enumerate() {
                    visit(place, value.map_err(|error| explain(&self.dir, error))?.as_deref());
                }
                keys.len()
            };
        }
        Ok(())
    }

    /// Looks up `keys`, and returns their number. Only those that are not cached go to other threads.
    fn side_by_side(
        &self,
        family: Family,
        keys: &[&[u8]],
        options: &ReadOptions,
        visit: &mut VisitValue<'_>,
    ) -> Result<usize> {
        let get = |key: &[u8], options| self.db.get_pinned_cf_opt(self.family(family), key, options);
        let cached: Vec<_> = keys.iter().map(|key| get(key, &self.read_at_once).ok()).collect();
        let missed: Vec<_> = keys.iter().zip(&cached).filter(|(_, found)| found.is_none()).collect();
        let mut read = readers::map(missed.len(), |number| get(missed[number].0, options)).into_iter();
        for (place, found) in cached.into_iter().enumerate() {
            let found = found.map_or_else(|| read.next().expect("each missed key was read"), Ok);
            visit(place, found.map_err(|error| explain(&self.dir, error))?.as_deref());
        }
        Ok(keys.len())
    }

    /// Opens a cursor that has no snapshot, and so needs no row that has been replaced by now.
    pub(super) fn of_present<T>(&self, direction: Direction, open: impl FnOnce() -> T) -> T {
        match direction {
            Direction::Forward => memtable::skipping_replaced(self.db.latest_sequence_number(), open),
            Direction::Backward => open(),
        }
    }

    pub(super) fn cursor<'a>(
        &'a self,
        family: Family,
        span: Span<'_>,
        direction: Direction,
        mut options: ReadOptions,
        hidden: Option<HiddenRows<'a>>,
    ) -> Result<Box<dyn Cursor + 'a>> {
        if span.is_empty() || !self.has(family) {
            return Ok(Box::new(EmptyCursor));
        }
        if waiting::is_forbidden() {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options.set_iterate_lower_bound(span.start);
        if let Some(end) = span.end {
            options.set_iterate_upper_bound(end);
        }
        let iterator = self.db.raw_iterator_cf_opt(self.family(family), options);
        let mut cursor = RocksCursor { iterator, direction, dir: &self.dir, hidden, item: None };
        cursor.step(|iterator| match direction {
            Direction::Forward => iterator.seek_to_first(),
            Direction::Backward => iterator.seek_to_last(),
        })?;
        Ok(Box::new(cursor))
    }
}

pub(super) struct RocksView<'a> {
    pub backend: &'a RocksBackend,
    pub snapshot: SnapshotWithThreadMode<'a, Db>,
}

impl RocksView<'_> {
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        // A view is read completely, and only once.
        options.fill_cache(false);
        if waiting::is_forbidden() {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options
    }
}

impl View for RocksView<'_> {
    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.backend.lookup(family, key, out, &self.options())
    }

    fn iterate(&self, family: Family, span: Span<'_>) -> Result<Box<dyn Cursor + '_>> {
        self.backend.cursor(family, span, Direction::Forward, self.options(), None)
    }
}

struct RocksCursor<'a> {
    iterator: DBRawIteratorWithThreadMode<'a, Db>,
    direction: Direction,
    dir: &'a Path,
    hidden: Option<HiddenRows<'a>>,
    /// The key and the value that the iterator stands on. Scans ask for them several times, and each question to RocksDB
    /// takes three calls.
    item: Option<(*const [u8], *const [u8])>,
}

impl<'a> RocksCursor<'a> {
    /// Moves the iterator. Fails if it has ended at a damaged block, which only its status tells from the real end.
    fn step(&mut self, step: impl FnOnce(&mut DBRawIteratorWithThreadMode<'a, Db>)) -> Result<()> {
        match &mut self.hidden {
            Some(hidden) => hidden.count(|| step(&mut self.iterator)),
            None => step(&mut self.iterator),
        }
        self.item = self.iterator.item().map(|(key, value)| (ptr::from_ref(key), ptr::from_ref(value)));
        if self.item.is_some() {
            return Ok(());
        }
        self.iterator.status().map_err(|error| explain_read(self.dir, error))
    }
}

impl Cursor for RocksCursor<'_> {
    fn item(&self) -> Option<(&[u8], &[u8])> {
        // SAFETY: RocksDB keeps both in its own memory until the iterator moves. Only `step` moves it, and renews them.
        self.item.map(|(key, value)| unsafe { (&*key, &*value) })
    }

    fn advance(&mut self) -> Result<()> {
        assert!(self.item.is_some(), "a cursor is not moved past its end");
        match self.direction {
            Direction::Forward => self.step(DBRawIteratorWithThreadMode::next),
            Direction::Backward => self.step(DBRawIteratorWithThreadMode::prev),
        }
    }
}

struct EmptyCursor;

impl Cursor for EmptyCursor {
    fn item(&self) -> Option<(&[u8], &[u8])> {
        None
    }

    fn advance(&mut self) -> Result<()> {
        unreachable!("an empty cursor stands at its end")
    }
}
