//! The backend of a simulated member: the model, which a flush writes to the simulated disk as a whole. So a state is
//! what survives there, and snapshots are files. There are two of them, written by turns: a torn one is the other's
//! successor.

use std::hash::{DefaultHasher, Hasher};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use daymark_storage::backend::{
    Backend, BackendSize, CopyMode, Cursor, DeadValues, Direction, Family, MemBackend, Span, View, VisitValue,
    WriteBatch, for_each,
};
use daymark_storage::disk::{Disk, OpenMode};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::{Result, StorageError};

use super::journal::fail;
use super::tally;

const FILES: [&str; 2] = ["rows-0", "rows-1"];
/// Number of the flush, length and checksum of the rows.
const HEADER_BYTES: usize = 24;

/// In the number of a flush: these rows have a damaged block.
const ROTTEN: u64 = 1 << 63;

/// Damage in a block of a member's state that its requests do not read. Each checkpoint has that block, too, and its
/// files have the right length. Only who reads all rows of a checkpoint finds it.
#[derive(Default)]
pub struct Rot {
    is_there: AtomicBool,
    /// The member still has the intact block in its cache, for one checkpoint. So the receiver has to find the damage.
    is_cached: AtomicBool,
}

impl Rot {
    pub fn begin(&self, is_cached: bool) {
        self.is_there.store(true, Ordering::Relaxed);
        self.is_cached.store(is_cached, Ordering::Relaxed);
    }

    pub fn end(&self) {
        self.is_there.store(false, Ordering::Relaxed);
        self.is_cached.store(false, Ordering::Relaxed);
    }

    pub fn is_there(&self) -> bool {
        self.is_there.load(Ordering::Relaxed)
    }
}

/// A state in a directory.
pub struct Rows {
    /// Of the member that has opened these rows.
    rot: Arc<Rot>,
    /// These rows are a checkpoint with a damaged block.
    is_rotten: AtomicBool,
    model: Arc<MemBackend>,
    disk: SimDisk,
    dir: PathBuf,
    flushes: AtomicU64,
    /// Its files go with it.
    is_retired: AtomicBool,
}

impl Rows {
    /// What is in `dir`; nothing if that is not there yet.
    fn open(disk: &SimDisk, dir: &Path, rot: &Arc<Rot>) -> Result<Arc<Self>> {
        disk.create_dir_all(dir)?;
        let found = FILES.iter().filter_map(|name| read(disk, &dir.join(name)).transpose());
        let found: Vec<(u64, Vec<u8>)> = found.collect::<Result<_>>()?;
        let model = MemBackend::new();
        let newest = found.into_iter().max_by_key(|(flush, _)| *flush);
        let flushes = newest.as_ref().map_or(0, |(flush, _)| *flush);
        if let Some((_, rows)) = newest {
            let mut batch = WriteBatch::default();
            let mut rest = &rows[..];
            while let Some((family, behind)) = rest.split_first() {
                let (key, behind) = take(behind);
                let (value, behind) = take(behind);
                batch.put(Family::STORED[usize::from(*family)], key, value);
                rest = behind;
            }
            model.write(&mut batch)?;
            model.flush()?;
        }
        let (rot, is_rotten) = (rot.clone(), AtomicBool::new(flushes & ROTTEN != 0));
        let (flushes, is_retired) = (AtomicU64::new(flushes), AtomicBool::new(false));
        Ok(Arc::new(Self { rot, is_rotten, model, disk: disk.clone(), dir: dir.into(), flushes, is_retired }))
    }

    /// As [`Rows::open`], to go on with it. What was found may be in the disk's cache only, which takes pages for clean
    /// whose sync has failed: it is written again, in the same place.
    pub fn open_to_write(disk: &SimDisk, dir: &Path, rot: &Arc<Rot>) -> Result<Arc<Self>> {
        let rows = Self::open(disk, dir, rot)?;
        if rows.is_rotten.load(Ordering::Relaxed) {
            fail(format_args!("the damage of another member has become the state in {}", dir.display()));
        }
        let flushes = rows.flushes.load(Ordering::Relaxed);
        if flushes > 0 {
            rows.store(dir, flushes)?;
        }
        Ok(rows)
    }

    fn store(&self, dir: &Path, flush: u64) -> Result<()> {
        let mut rows = vec![0; HEADER_BYTES];
        for family in Family::STORED {
            let visit = &mut |key: &[u8], value: &[u8]| {
                rows.push(family as u8);
                for part in [key, value] {
                    rows.extend_from_slice(&(part.len() as u32).to_le_bytes());
                    rows.extend_from_slice(part);
                }
                ControlFlow::Continue(())
            };
            for_each(&*self.model, family, Span { start: b"", end: None }, visit)?;
        }
        let length = (rows.len() - HEADER_BYTES) as u64;
        let header = [flush, length, checksum(&rows[HEADER_BYTES..])];
        for (place, number) in rows.as_chunks_mut().0.iter_mut().zip(header) {
            *place = number.to_le_bytes();
        }
        let path = dir.join(FILES[flush as usize % 2]);
        let mode = if self.disk.exists(&path)? { OpenMode::Write } else { OpenMode::CreateNew };
        let file = self.disk.open(&path, mode)?;
        file.write_at(&rows, 0)?;
        file.sync_all()?;
        self.disk.sync_dir(dir)
    }
}

/// Number of the flush and rows. None if there are none, or a part of them.
fn read(disk: &SimDisk, path: &Path) -> Result<Option<(u64, Vec<u8>)>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    let Some((header, rows)) = bytes.split_at_checked(HEADER_BYTES) else { return Ok(None) };
    let number = |place: usize| u64::from_le_bytes(header[place * 8..][..8].try_into().expect("eight bytes"));
    let rows = rows.get(..number(1) as usize).filter(|rows| checksum(rows) == number(2));
    Ok(rows.map(|rows| (number(0), rows.to_vec())))
}

fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    // Zeros are no rows.
    hasher.finish() | 1
}

fn take(bytes: &[u8]) -> (&[u8], &[u8]) {
    let (length, rest) = bytes.split_first_chunk::<4>().expect("the checksum was right");
    rest.split_at(u32::from_le_bytes(*length) as usize)
}

impl Drop for Rows {
    fn drop(&mut self) {
        if self.is_retired.load(Ordering::Relaxed) {
            // What a disk without power keeps is removed by the next start.
            let _ = self.disk.remove_dir(&self.dir);
        }
    }
}

impl Backend for Rows {
    fn path(&self) -> &Path {
        &self.dir
    }

    fn get(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.model.get(family, key, out)
    }

    fn get_many(&self, family: Family, keys: &[&[u8]], visit: &mut VisitValue<'_>) -> Result<()> {
        self.model.get_many(family, keys, visit)
    }

    fn get_durable(&self, family: Family, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        self.model.get_durable(family, key, out)
    }

    fn iterate(&self, family: Family, span: Span<'_>, direction: Direction) -> Result<Box<dyn Cursor + '_>> {
        if self.is_rotten.load(Ordering::Relaxed) {
            tally::count("faults", "reads of a damaged block");
            return Err(StorageError::Corrupt { path: self.dir.clone(), offset: 0, what: "a block is damaged".into() });
        }
        self.model.iterate(family, span, direction)
    }

    fn view(&self) -> Box<dyn View + '_> {
        self.model.view()
    }

    fn write(&self, batch: &mut WriteBatch) -> Result<()> {
        self.model.write(batch)
    }

    /// Some batches have to wait, as during a write stall.
    fn write_at_once(&self, batch: &mut WriteBatch) -> Result<bool> {
        if batch.byte_len().is_multiple_of(5) { Ok(false) } else { self.model.write_at_once(batch) }
    }

    fn flush(&self) -> Result<()> {
        let flush = self.flushes.fetch_add(1, Ordering::Relaxed) + 1;
        self.store(&self.dir, flush)?;
        self.model.flush()
    }

    fn drop_files_below(&self, family: Family, key: &[u8]) -> Result<()> {
        self.model.drop_files_below(family, key)
    }

    fn set_history_floor(&self, revision: i64) {
        self.model.set_history_floor(revision);
    }

    fn merge(&self, _family: Family, _span: Span<'_>) -> Result<()> {
        self.flush()
    }

    fn reclaim(&self) -> Result<()> {
        self.flush()
    }

    fn size(&self) -> Result<BackendSize> {
        self.model.size()
    }

    fn scopes(&self) -> &daymark_storage::backend::scope::Scopes {
        self.model.scopes()
    }

    fn dead_values(&self) -> &DeadValues {
        self.model.dead_values()
    }

    fn checkpoint(&self, dir: &Path) -> Result<()> {
        if self.disk.exists(dir)? {
            return Err(StorageError::Invariant { what: format!("{} is there already", dir.display()) });
        }
        self.disk.create_dir_all(dir)?;
        self.store(dir, if self.rot.is_there() { ROTTEN | 1 } else { 1 })
    }

    fn open_copy(&self, dir: &Path, mode: CopyMode) -> Result<Arc<dyn Backend>> {
        if mode == CopyMode::ReadWrite {
            return Ok(Self::open_to_write(&self.disk, dir, &self.rot)?);
        }
        let copy = Self::open(&self.disk, dir, &self.rot)?;
        let is_own = dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with("snapshot-out-"));
        if is_own && self.rot.is_cached.swap(false, Ordering::Relaxed) {
            copy.is_rotten.store(false, Ordering::Relaxed);
        }
        Ok(copy)
    }

    fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }
}
