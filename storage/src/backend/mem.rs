//! [`MemBackend`], an implementation of [`Backend`] that keeps all data in memory. Unit tests, simulated clusters and
//! the in-memory test server use it in place of RocksDB. The backend can simulate a crash, which loses everything since
//! the last flush. It also has hooks to inject faults and count reads.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::scope::{Scopes, Sieve};
use super::{
    Backend, BackendSize, CopyMode, Cursor, DeadValues, Direction, Family, Span, View, VisitValue, WriteBatch,
};
use crate::codec::{put_varint, take_varint};
use crate::disk::{Disk, OpenMode, RealDisk};
use crate::error::{Result, StorageError};
use crate::mvcc::layout;

/// The only file of a checkpoint.
const ROWS_FILE: &str = "rows";

type Row = (Family, Vec<u8>);
type Map = Arc<BTreeMap<Bytes, Bytes>>;

/// A function to call before the next iteration of a family.
type IterationHook = (Family, Box<dyn FnOnce() + Send>);

/// A backend with one `BTreeMap` for each column family, all behind one lock. While a cursor uses a map, the next write
/// copies the whole map. This design is simple but slow.
#[derive(Default)]
pub struct MemBackend {
    state: RwLock<Families>,
    dead_values: DeadValues,
    scopes: Scopes,
    looked_up: AtomicU64,
    rows_visited: AtomicU64,
    before_next_iteration: Mutex<Option<IterationHook>>,
    cannot_reclaim: AtomicBool,
    is_slow: AtomicBool,
    /// The rows that were looked up while reads were slow, and the number of calls that have added some.
    cached: Mutex<(BTreeSet<Row>, u64)>,
}

#[derive(Default)]
struct Families {
    live: [Map; Family::STORED.len()],
    durable: [Map; Family::STORED.len()],
    history_floor: i64,
    /// The durable maps before the last flush. The next `stale_reads_left` calls of
    /// [`Backend::get_durable`] still read them.
    before: [Map; Family::STORED.len()],
    stale_reads_left: usize,
}

impl MemBackend {
    /// An empty backend.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Returns a new backend with what would survive a power cut now: the state at the last flush. `self` is unchanged.
    pub fn crash(&self) -> Arc<Self> {
        let durable = self.state.read().durable.clone();
        let state = RwLock::new(Families { live: durable.clone(), durable, ..Families::default() });
        Arc::new(Self { state, ..Self::default() })
    }

    /// Makes the next `looks` calls of [`Backend::get_durable`] return the state before the last flush. This simulates
    /// RocksDB, whose flush may return a moment before reads see the new files.
    pub fn show_flushes_late(&self, looks: usize) {
        self.state.write().stale_reads_left = looks;
    }

    /// Registers `what` to be called once, just before the next iteration of `family`, to simulate a concurrent writer.
    pub fn before_next_iteration(&self, family: Family, what: impl FnOnce() + Send + 'static) {
        *self.before_next_iteration.lock() = Some((family, Box::new(what)));
    }

    /// Makes every later [`Backend::reclaim`] fail, as RocksDB does when compactions run out of disk space.
    pub fn fail_to_reclaim(&self) {
        self.cannot_reclaim.store(true, Ordering::Relaxed);
    }

    /// Sets whether reads and writes pretend that they would have to wait for a disk.
    pub fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }

    /// Number of keys that have been looked up, one by one or in batches.
    pub fn looked_up(&self) -> u64 {
        self.looked_up.load(Ordering::Relaxed)
    }

    /// How often lookups would have waited for a slow disk since the last call, which empties the pretended cache. A batch
    /// waits once.
    pub fn take_waits(&self) -> u64 {
        std::mem::take(&mut *self.cached.lock()).1
    }

    fn count_lookups(&self, family: Family, keys: &[&[u8]]) {
        self.looked_up.fetch_add(keys.len() as u64, Ordering::Relaxed);
        if self.are_reads_slow() {
            let (rows, waits) = &mut *self.cached.lock();
            *waits += u64::from(keys.iter().filter(|key| rows.insert((family, key.to_vec()))).count() > 0);
        }
    }

    /// Number of rows that cursors have visited.
    pub fn rows_visited(&self) -> u64 {
        self.rows_visited.load(Ordering::Relaxed)
    }

    fn lookup(map: &Map, key: &[u8], out: &mut Vec<u8>) -> bool {
        out.clear();
        let found = map.get(key);
        out.extend_from_slice(found.map(|value| &value[..]).unwrap_or_default());
        found.is_some()
    }
}

impl Backend for MemBackend {
    fn path(&self) -> &Path {
        Path::new("memory")
    }

    fn are_reads_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        if self.are_reads_slow() && super::waiting::is_forbidden() {
            return Err(super::waiting::refuse());
        }
        self.count_lookups(family, &[key]);
        Ok(Self::lookup(&self.state.read().live[family as usize], key, out))
    }

    fn get_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        let state = self.state.read();
        let mut out = Vec::new();
        self.count_lookups(family, keys);
        for (place, key) in keys.iter().enumerate() {
            let found = Self::lookup(&state.live[family as usize], key, &mut out);
            visit(place, found.then_some(&out[..]));
        }
        Ok(())
    }

    fn get_durable(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        let mut state = self.state.write();
        if state.stale_reads_left == 0 {
            return Ok(Self::lookup(&state.durable[family as usize], key, out));
        }
        state.stale_reads_left -= 1;
        Ok(Self::lookup(&state.before[family as usize], key, out))
    }

    fn iterate(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        let hook = self.before_next_iteration.lock().take_if(|(of, _)| *of == family);
        if let Some((_, what)) = hook {
            what();
        }
        let map = self.state.read().live[family as usize].clone();
        Ok(MemCursor::open(map, span, direction, &self.rows_visited))
    }

    fn view(&self) -> Box<dyn View + '_> {
        Box::new(MemView { live: self.state.read().live.clone(), rows_visited: &self.rows_visited })
    }

    fn write(&self, batch: &mut WriteBatch) -> Result<()> {
        let mut state = self.state.write();
        batch.drain(|(family, key, value)| {
            let map = Arc::make_mut(&mut state.live[family as usize]);
            match value {
                Some(value) => map.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
                None => map.remove(key),
            };
        });
        Ok(())
    }

    fn write_at_once(&self, batch: &mut WriteBatch) -> Result<bool> {
        if self.is_slow.load(Ordering::Relaxed) { Ok(false) } else { self.write(batch).map(|()| true) }
    }

    /// Also drops those tombstones and rows of `Family::Next` that [`Backend::set_history_floor`] allows it to drop,
    /// and the dead values. RocksDB drops them only some time later.
    fn flush(&self) -> Result<()> {
        let mut state = self.state.write();
        let floor = state.history_floor;
        Arc::make_mut(&mut state.live[Family::Current as usize])
            .retain(|_, value| !layout::is_old_tombstone(value, floor));
        Arc::make_mut(&mut state.live[Family::Next as usize]).retain(|key, _| !layout::is_below_floor(key, floor));
        Arc::make_mut(&mut state.live[Family::Meta as usize]).retain(|key, _| !layout::is_old_own_row(key, floor));
        Arc::make_mut(&mut state.live[Family::Large as usize]).retain(|key, _| !self.dead_values.leave_out(key));
        let mut sieve = Sieve::default();
        Arc::make_mut(&mut state.live[Family::Tenants as usize])
            .retain(|row, value| !sieve.is_garbage(&self.scopes, row, value, true));
        let live = state.live.clone();
        state.before = std::mem::replace(&mut state.durable, live);
        Ok(())
    }

    fn drop_files_below(&self, family: Family, key: &[u8]) -> Result<()> {
        let mut state = self.state.write();
        let Families { live, durable, .. } = &mut *state;
        for maps in [live, durable] {
            let map = Arc::make_mut(&mut maps[family as usize]);
            *map = map.split_off(key);
        }
        Ok(())
    }

    fn set_history_floor(&self, revision: i64) {
        self.state.write().history_floor = revision;
    }

    fn dead_values(&self) -> &DeadValues {
        &self.dead_values
    }

    fn scopes(&self) -> &Scopes {
        &self.scopes
    }

    fn merge(&self, _family: Family, _span: Span<'_>) -> Result<()> {
        self.flush()
    }

    fn reclaim(&self) -> Result<()> {
        if self.cannot_reclaim.load(Ordering::Relaxed) {
            return Err(StorageError::Backend { what: "merging files has failed".into() });
        }
        self.flush()
    }

    fn size(&self) -> Result<BackendSize> {
        let state = self.state.read();
        let sum = |maps: &[Map; Family::STORED.len()]| {
            maps.iter().flat_map(|map| map.iter()).map(|(k, v)| (k.len() + v.len()) as u64).sum()
        };
        let (on_disk_bytes, memtable_bytes) = (sum(&state.durable), sum(&state.live));
        Ok(BackendSize { on_disk_bytes, memtable_bytes, cache_bytes: 0, merge_bytes: on_disk_bytes })
    }

    /// Writes one file with all rows.
    fn checkpoint(&self, dir: &Path) -> Result<()> {
        let disk = RealDisk::new();
        disk.create_dir_all(dir)?;
        let mut rows = Vec::new();
        for (family, map) in self.state.read().live.iter().enumerate() {
            for (key, value) in map.iter() {
                rows.push(family as u8);
                for part in [key, value] {
                    put_varint(&mut rows, part.len() as u64);
                    rows.extend_from_slice(part);
                }
            }
        }
        let file = disk.open(&dir.join(ROWS_FILE), OpenMode::CreateNew)?;
        file.write_at(&rows, 0)?;
        file.sync_all()?;
        disk.sync_dir(dir)
    }

    fn open_copy(&self, dir: &Path, _mode: CopyMode) -> Result<Arc<dyn Backend>> {
        let path = dir.join(ROWS_FILE);
        let file = RealDisk::new().open(&path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()? as usize];
        let count = file.read_at(&mut bytes, 0)?;
        let mut rest = &bytes[..count];
        let mut live: [Map; Family::STORED.len()] = Default::default();
        while !rest.is_empty() {
            let row = take_row(&mut rest);
            let (family, key, value) = row.ok_or_else(|| StorageError::corrupt(&path, 0, "a row is cut short"))?;
            Arc::make_mut(&mut live[family]).insert(key, value);
        }
        let state = RwLock::new(Families { durable: live.clone(), live, ..Families::default() });
        Ok(Arc::new(Self { state, ..Self::default() }))
    }

    fn retire(&self) {}
}

fn take_row(rest: &mut &[u8]) -> Option<(usize, Bytes, Bytes)> {
    let (family, behind) = rest.split_first()?;
    *rest = behind;
    let mut part = || {
        let length = usize::try_from(take_varint(rest)?).ok()?;
        let (part, behind) = rest.split_at_checked(length)?;
        *rest = behind;
        Some(Bytes::copy_from_slice(part))
    };
    let (key, value) = (part()?, part()?);
    (usize::from(*family) < Family::STORED.len()).then_some((usize::from(*family), key, value))
}

struct MemView<'a> {
    live: [Map; Family::STORED.len()],
    rows_visited: &'a AtomicU64,
}

impl View for MemView<'_> {
    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        Ok(MemBackend::lookup(&self.live[family as usize], key, out))
    }

    fn iterate(&self, family: Family, span: Span<'_>) -> Result<Box<dyn Cursor + '_>> {
        Ok(MemCursor::open(self.live[family as usize].clone(), span, Direction::Forward, self.rows_visited))
    }
}

struct MemCursor<'a> {
    map: Map,
    start: Bound<Bytes>,
    end: Bound<Bytes>,
    direction: Direction,
    here: Option<(Bytes, Bytes)>,
    rows_visited: &'a AtomicU64,
}

impl<'a> MemCursor<'a> {
    fn open(map: Map, span: Span<'_>, direction: Direction, rows_visited: &'a AtomicU64) -> Box<dyn Cursor + 'a> {
        let end = span.end.map_or(Bound::Unbounded, |end| Bound::Excluded(Bytes::copy_from_slice(end)));
        let start = Bound::Included(Bytes::copy_from_slice(span.start));
        let mut cursor = MemCursor { map, start, end, direction, here: None, rows_visited };
        if !span.is_empty() {
            cursor.step();
        }
        Box::new(cursor)
    }

    fn step(&mut self) {
        let mut rest = self.map.range((self.start.clone(), self.end.clone()));
        let next = match self.direction {
            Direction::Forward => rest.next(),
            Direction::Backward => rest.next_back(),
        };
        self.here = next.map(|(key, value)| (key.clone(), value.clone()));
        self.rows_visited.fetch_add(u64::from(self.here.is_some()), Ordering::Relaxed);
    }
}

impl Cursor for MemCursor<'_> {
    fn item(&self) -> Option<(&[u8], &[u8])> {
        self.here.as_ref().map(|(key, value)| (&key[..], &value[..]))
    }

    fn advance(&mut self) -> Result<()> {
        let (key, _) = self.here.take().expect("a cursor is not moved past its end");
        match self.direction {
            Direction::Forward => self.start = Bound::Excluded(key),
            Direction::Backward => self.end = Bound::Excluded(key),
        }
        self.step();
        Ok(())
    }
}
