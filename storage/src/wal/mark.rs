//! The durable mark: a small file that says how far the write-ahead log was synced. Each frame proves that the writes
//! before it were durable, but nothing in the segments proves that of the last write. Without the mark, recovery would
//! take damage there for a torn write, and cut off acknowledged entries.
//!
//! The worker writes the mark while its queue is empty, and recovery reads it. The layout is frozen, see
//! `docs/formats/wal.md`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::Result;
use crate::codec::{crc32c, put_u32_at, put_u64_at, u32_at, u64_at};
use crate::disk::{Disk, DiskFile, OpenMode};

pub const MARK_FILE: &str = "durable-mark";
const MAGIC: &[u8; 8] = b"DMRKMARK";
const CHECKSUM_AT: usize = 28;
const MARK_BYTES: usize = CHECKSUM_AT + 4;

/// What was durable at some moment.
///
/// The mark is written only after the syncs that it describes, and is never synced itself. So it may be old, torn or
/// missing, but it never claims too much. It has a file of its own, because damage to the last sector of the log must
/// not remove the proof, too.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct DurableMark {
    /// Everything before this position was durable.
    pub position: u64,
    /// Both copies of the superblock had at least this write number.
    pub write_number: u64,
    /// The checksum of the newest segment's header. The mark says nothing about another segment or another log.
    pub segment_crc: u32,
}

impl DurableMark {
    /// Reads the mark of the log in `dir`; `None` if there is no valid one.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(MARK_FILE);
        if !disk.exists(&path)? {
            return Ok(None);
        }
        let mut bytes = [0; MARK_BYTES];
        let count = disk.open(&path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
        let mark =
            Self { position: u64_at(&bytes, 8), write_number: u64_at(&bytes, 16), segment_crc: u32_at(&bytes, 24) };
        Ok((count == MARK_BYTES && mark.encode() == bytes).then_some(mark))
    }

    fn encode(&self) -> [u8; MARK_BYTES] {
        let mut bytes = [0; MARK_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        put_u64_at(&mut bytes, 8, self.position);
        put_u64_at(&mut bytes, 16, self.write_number);
        put_u32_at(&mut bytes, 24, self.segment_crc);
        let checksum = crc32c(&bytes[..CHECKSUM_AT]);
        put_u32_at(&mut bytes, CHECKSUM_AT, checksum);
        bytes
    }
}

/// The file of the mark, which the first write opens.
pub struct MarkFile {
    path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    has_failed: bool,
}

impl MarkFile {
    pub fn new(dir: &Path) -> Self {
        Self { path: dir.join(MARK_FILE), file: None, has_failed: false }
    }

    /// Replaces the mark. A failure, as on a full volume, loses no entry, so it is only a warning.
    pub fn write(&mut self, disk: &dyn Disk, mark: DurableMark) {
        let written = self.open(disk).and_then(|file| file.write_at(&mark.encode(), 0));
        if let (Err(error), false) = (&written, self.has_failed) {
            tracing::warn!(%error, "the durable mark is not written: damage to the last write may go unnoticed");
        }
        self.has_failed = written.is_err();
    }

    fn open(&mut self, disk: &dyn Disk) -> Result<Arc<dyn DiskFile>> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let mode = if disk.exists(&self.path)? { OpenMode::Write } else { OpenMode::CreateNew };
        Ok(self.file.insert(disk.open(&self.path, mode)?).clone())
    }
}
