//! The file system interface of the storage crate: the traits [`Disk`] and [`DiskFile`], and [`RealDisk`], which
//! implements them with system calls. The Raft log (the write-ahead log) and the snapshot code access files only
//! through these traits, so tests can substitute a simulated disk that fails, fills up or loses unsynced data. RocksDB
//! accesses its own files directly.

#![allow(clippy::disallowed_methods, reason = "this is the disk interface")]

mod retry;

use std::any::Any;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, FlockOperation, StatVfs};
use rustix::io::Errno;

use self::retry::{repeat, repeat_removal};
use crate::{Result, StorageError};

/// Name of the file that [`Disk::lock`] takes its lock on.
pub const LOCK_FILE: &str = "LOCK";

/// New files and directories are accessible to their owner only, as with etcd, because they contain
/// the data of clients.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Modes of [`Disk::open`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Reads an existing file.
    Read,
    /// Reads and writes an existing file.
    Write,
    /// Creates a file, which must not exist yet, and reads and writes it.
    CreateNew,
}

/// The operations on directories and file names. A crash may undo any creation, renaming or removal since the last
/// [`sync_dir`](Disk::sync_dir) of the affected directory.
pub trait Disk: Send + Sync + 'static {
    /// Creates `dir` and its missing parents, durably.
    fn create_dir_all(&self, dir: &Path) -> Result<()>;
    /// Returns the names of the entries of `dir`, sorted.
    fn list(&self, dir: &Path) -> Result<Vec<String>>;
    /// Whether there is a file or directory with that name.
    fn exists(&self, path: &Path) -> Result<bool>;
    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>>;
    /// Renames a file or directory. An existing file at `to` is replaced. For a directory, `to` must not exist.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Removes a directory with its content. A crash during the removal may leave a part of the directory.
    fn remove_dir(&self, dir: &Path) -> Result<()>;
    /// Makes the names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> Result<()>;
    /// Returns the free bytes of the file system that contains `dir`, or `u64::MAX` if they are unknown.
    fn free_bytes(&self, dir: &Path) -> Result<u64>;
    /// Returns the total size of the file system that contains `dir`, or `u64::MAX` if it is unknown.
    fn volume_bytes(&self, _dir: &Path) -> Result<u64> {
        Ok(u64::MAX)
    }
    /// Whether `bytes` bytes seem to be free. This is only a hint: a write may still find the disk full. Returns true
    /// if the free space is unknown.
    fn has_space(&self, dir: &Path, bytes: u64) -> bool {
        self.free_bytes(dir).map_or(true, |free| free >= bytes)
    }
    /// Locks `dir` exclusively until the returned guard is dropped. Fails at once with [`StorageError::InUse`] if the
    /// directory is already locked.
    fn lock(&self, dir: &Path) -> Result<DirLock>;
    /// Returns the monotonic time since an arbitrary start, for measuring how long operations take. The simulated disk
    /// derives this time from the number of its operations.
    fn now(&self) -> Duration;
}

/// Creates a file in `dir` and removes its name. The file disappears when it is closed or the process is killed.
pub fn unnamed_file(disk: &dyn Disk, dir: &Path) -> Result<Arc<dyn DiskFile>> {
    static MADE: AtomicU64 = AtomicU64::new(0);
    loop {
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("unnamed-{}-{number}.tmp", std::process::id()));
        // An earlier process with the same id may have died before it removed its file.
        if !disk.exists(&path)? {
            let file = disk.open(&path, OpenMode::CreateNew)?;
            disk.remove(&path)?;
            return Ok(file);
        }
    }
}

/// Creates or replaces the file `name` in `dir` durably. A crash leaves either the old file or the new one.
pub fn replace_file(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let unfinished = dir.join(format!("{name}.tmp"));
    if disk.exists(&unfinished)? {
        disk.remove(&unfinished)?;
    }
    let file = disk.open(&unfinished, OpenMode::CreateNew)?;
    file.write_at(bytes, 0)?;
    file.sync_all()?;
    disk.rename(&unfinished, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// An open file. A crash may undo writes and length changes since the last sync. Each sector may keep or lose its new
/// content independently of the others.
pub trait DiskFile: Send + Sync {
    /// Length in bytes.
    fn len(&self) -> Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Reads at `offset` until `buf` is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()>;
    /// Makes content and length durable.
    fn sync_data(&self) -> Result<()>;
    /// Makes content, length and all attributes durable.
    fn sync_all(&self) -> Result<()>;
    /// Reserves `len` bytes and extends the file to at least that length. New bytes are zeros.
    fn allocate(&self, len: u64) -> Result<()>;
}

/// The lock of a directory; dropping it releases the lock.
pub struct DirLock {
    _held: Box<dyn Any + Send + Sync>,
}

impl DirLock {
    /// Wraps `held`, which owns the actual lock. Dropping `held` must release the lock. For implementations of
    /// [`Disk`].
    pub fn new(held: impl Any + Send + Sync) -> Self {
        Self { _held: Box::new(held) }
    }
}

/// The [`Disk`] that uses the operating system's file systems.
#[derive(Debug)]
pub struct RealDisk {
    started: Instant,
}

impl RealDisk {
    /// Creates the disk. Its clock, [`Disk::now`], starts at zero.
    pub fn new() -> Self {
        Self { started: Instant::now() }
    }
}

impl Default for RealDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(parent) = parent {
            self.create_dir_all(parent)?;
        }
        match repeat(|| DirBuilder::new().mode(DIR_MODE).create(dir)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
            other => other.map_err(|error| StorageError::io("making the directory", dir, error))?,
        }
        self.sync_dir(parent.unwrap_or(Path::new(".")))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        let failed = |error| StorageError::io("listing the directory", dir, error);
        let mut names = Vec::new();
        for entry in repeat(|| fs::read_dir(dir)).map_err(failed)? {
            names.push(entry.map_err(failed)?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        repeat(|| fs::exists(path)).map_err(|error| StorageError::io("looking for the file", path, error))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::CreateNew).mode(FILE_MODE);
        let file = repeat(|| options.open(path)).map_err(|error| StorageError::io("opening", path, error))?;
        Ok(Arc::new(RealFile { file, path: path.into() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        repeat_removal(|| fs::rename(from, to)).map_err(|error| StorageError::io("renaming", from, error))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        repeat_removal(|| fs::remove_file(path)).map_err(|error| StorageError::io("removing", path, error))
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        repeat_removal(|| fs::remove_dir_all(dir))
            .map_err(|error| StorageError::io("removing the directory", dir, error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        repeat(|| File::open(dir))
            .and_then(|opened| opened.sync_all())
            .map_err(|error| StorageError::io("syncing the directory", dir, error))
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64> {
        space(dir, |found| found.f_bavail)
    }

    fn volume_bytes(&self, dir: &Path) -> Result<u64> {
        space(dir, |found| found.f_blocks)
    }

    fn lock(&self, dir: &Path) -> Result<DirLock> {
        let path = dir.join(LOCK_FILE);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(FILE_MODE);
        let file =
            repeat(|| options.open(&path)).map_err(|error| StorageError::io("opening the lock", &path, error))?;
        let is_held = repeat(|| match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => Ok(false),
            taken => taken.map(|()| true),
        });
        match is_held {
            Ok(true) => Ok(DirLock::new(HeldFlock(file))),
            Ok(false) => Err(StorageError::InUse { path: dir.into() }),
            Err(error) => Err(StorageError::io("locking", &path, error)),
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}

/// The size in bytes of those blocks of the file system of `dir` that `blocks` selects. A file
/// system that does not know its size reports 0 blocks; the result is then `u64::MAX`.
fn space(dir: &Path, blocks: fn(&StatVfs) -> u64) -> Result<u64> {
    let found =
        repeat(|| rustix::fs::statvfs(dir)).map_err(|error| StorageError::io("asking for space", dir, error))?;
    Ok(if found.f_blocks == 0 { u64::MAX } else { blocks(&found).saturating_mul(found.f_frsize) })
}

/// A lock that is released explicitly. Closing the file is not enough, because a child process that
/// is being started may still have a copy of the descriptor.
struct HeldFlock(File);

impl Drop for HeldFlock {
    fn drop(&mut self) {
        // If this fails, closing the file releases the lock.
        let _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
    }
}

/// A file of the machine, with its path for messages.
struct RealFile {
    file: File,
    path: PathBuf,
}

impl RealFile {
    fn failed(&self, what: &'static str, error: impl Into<io::Error>) -> StorageError {
        StorageError::io(what, &self.path, error.into())
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> Result<u64> {
        Ok(self.file.metadata().map_err(|error| self.failed("asking for the length", error))?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.file.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.failed("reading", error)),
            }
        }
        Ok(done)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        self.file.write_all_at(bytes, offset).map_err(|error| self.failed("writing", error))
    }

    fn sync_data(&self) -> Result<()> {
        self.file.sync_data().map_err(|error| self.failed("syncing", error))
    }

    fn sync_all(&self) -> Result<()> {
        self.file.sync_all().map_err(|error| self.failed("syncing", error))
    }

    fn allocate(&self, len: u64) -> Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            Err(error @ (Errno::NOSPC | Errno::DQUOT)) => Err(self.failed("reserving space", error)),
            // Some file systems cannot reserve space, and frequent signals may interrupt every
            // attempt. The length alone is enough: later writes then report a full disk.
            Err(_) if self.len()? < len => self.file.set_len(len).map_err(|error| self.failed("growing", error)),
            Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_its_descriptor_has_a_copy() {
        let (disk, temporary) = (RealDisk::new(), tempfile::tempdir().unwrap());
        let lock = disk.lock(temporary.path()).unwrap();
        let held: &HeldFlock = lock._held.downcast_ref().unwrap();
        let _copy = held.0.try_clone().unwrap();
        drop(lock);
        disk.lock(temporary.path()).unwrap();
    }
}
