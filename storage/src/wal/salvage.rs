//! Reads whatever entries are left of a copied or damaged log, for `daymark snapshot salvage`. Unlike `recovery`, this
//! module needs no superblock, continues behind damage, and gives no guarantee that the entries are complete.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::frame::{FRAME_ALIGNMENT, FRAME_HEADER_BYTES, FrameType};
use super::mark::DurableMark;
use super::segment::{self, FrameReader, Segment};
use super::superblock::SuperblockFile;
use super::{Identity, LogEntry};
use crate::disk::{Disk, OpenMode};
use crate::{LogId, Result, StorageError};

/// The entries of a log that have a valid checksum.
#[derive(Default)]
pub struct SalvagedLog {
    /// The owner of the log, if any file names it.
    pub identity: Option<Identity>,
    /// What is damaged or missing, for the operator.
    pub faults: Vec<String>,
    segments: Vec<Arc<Segment>>,
    /// The id, segment and position of each entry, by ascending index. There may be gaps.
    entries: Vec<(LogId, usize, u64)>,
    /// The position after the last valid frame.
    end: u64,
}

impl SalvagedLog {
    /// Reads the log in `dir` without changing it.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self> {
        let mut log = Self::default();
        let superblock = SuperblockFile::load(disk, dir, OpenMode::Read).map(|(_, superblock)| superblock);
        let superblock = superblock.inspect_err(|error| log.faults.push(error.to_string())).ok();
        log.identity = superblock.as_ref().map(|superblock| superblock.identity);
        let names = if disk.exists(dir)? { disk.list(dir)? } else { Vec::new() };
        for name in names.iter().filter(|name| segment::parse_file_name(name).is_some()) {
            if let Err(error) = log.read_segment(disk, &dir.join(name)) {
                log.faults.push(error.to_string());
            }
        }
        let marked = DurableMark::read(disk, dir).ok().flatten().map_or(0, |mark| mark.position);
        if marked.max(superblock.map_or(0, |superblock| superblock.durable_floor)) > log.end {
            log.faults.push("the end of the log is missing: the member had written more".into());
        }
        Ok(log)
    }

    fn read_segment(&mut self, disk: &dyn Disk, path: &Path) -> Result<()> {
        let segment = Segment::open(disk.open(path, OpenMode::Read)?, path)?;
        let segment = Arc::new(segment.map_err(|what| StorageError::corrupt(path, 0, what))?);
        if *self.identity.get_or_insert(segment.header.identity) != segment.header.identity {
            return Err(StorageError::corrupt(path, 0, "the segment belongs to another member"));
        }
        self.segments.push(segment.clone());
        self.end = segment.frames_start();
        let limit = segment.limit().min(segment.header.base + segment.file.len()?);
        let mut reader = FrameReader::new(segment.clone());
        let mut epoch = segment.header.epoch;
        let mut position = self.end;
        while position + FRAME_HEADER_BYTES as u64 <= limit {
            // A frame of an earlier epoch is left from a torn write.
            let Some(frame) = reader.frame(position)?.ok().filter(|frame| frame.header.epoch >= epoch) else {
                position += FRAME_ALIGNMENT as u64;
                continue;
            };
            if position > self.end {
                let what = format!("{} bytes cannot be read", position - self.end);
                self.faults.push(StorageError::corrupt(path, self.end - segment.header.base, what).to_string());
            }
            let id = frame.header.id;
            match frame.header.frame_type {
                FrameType::Blank | FrameType::Commands | FrameType::Membership => {
                    self.entries.truncate(self.count_before(id.index));
                    self.entries.push((id, self.segments.len() - 1, position));
                }
                FrameType::TruncateAfter => self.entries.truncate(self.count_before(id.index.saturating_add(1))),
                FrameType::TruncateAll => self.entries.clear(),
                FrameType::Released => {}
            }
            epoch = frame.header.epoch;
            position += frame.bytes;
            self.end = position;
        }
        Ok(())
    }

    fn count_before(&self, index: u64) -> usize {
        self.entries.partition_point(|(id, ..)| id.index < index)
    }

    /// The last entry that was found.
    pub fn last(&self) -> Option<LogId> {
        self.entries.last().map(|(id, ..)| *id)
    }

    /// Calls `visit` for the entries that continue a state whose last entry is `applied`, up to the first gap.
    pub fn replay(&self, mut applied: Option<LogId>, visit: &mut dyn FnMut(LogEntry) -> Result<()>) -> Result<()> {
        let next_index = |applied: Option<LogId>| applied.map_or(0, |id| id.index + 1);
        let entries = &self.entries[self.count_before(next_index(applied))..];
        for of_segment in entries.chunk_by(|one, other| one.1 == other.1) {
            let segment = &self.segments[of_segment[0].1];
            let mut reader = FrameReader::new(segment.clone());
            for &(id, _, position) in of_segment {
                if id.index != next_index(applied) || Some(id) < applied {
                    return Ok(());
                }
                let changed = || StorageError::corrupt(&segment.path, position - segment.header.base, "it has changed");
                let frame = reader.frame(position)?.map_err(|_| changed())?;
                let kind = frame.header.frame_type.entry_kind().ok_or_else(changed)?;
                visit(LogEntry { id, kind, payload: Bytes::copy_from_slice(frame.payload) })?;
                applied = Some(id);
            }
        }
        Ok(())
    }
}
