//! Prepares the files of the write-ahead log for writing when the log is opened. After the module `recovery` has read
//! the directory, [`LogSetup`] either creates a new log or continues the existing one after its last valid frame
//! (record). The `WalWorker`, which writes the log, then takes over the resulting [`ReadyLog`].
//!
//! The log consists of segment files, and a superblock file with the log's metadata. Each frame is chained to the
//! previous one: it stores that frame's checksum in its field `link`. A position is a byte offset into the whole log,
//! as if all segments were one file.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use crate::Result;
use crate::disk::{Disk, OpenMode};

use super::recovery::LogOnDisk;
use super::segment::{self, Segment, SegmentHeader};
use super::spare::Spares;
use super::superblock::{Superblock, SuperblockFile};
use super::tail::Tail;
use super::{CutTail, WalOptions, invariant};

/// Makes all the changes on disk that are needed to open a log.
pub struct LogSetup {
    disk: Arc<dyn Disk>,
    options: WalOptions,
    /// The spare files, which are allocated in advance to become segments. The worker takes them over.
    pub spares: Spares,
}

/// A log that is ready for writing.
pub struct ReadyLog {
    /// The superblock as it is on disk.
    pub superblock: Superblock,
    pub superblock_file: SuperblockFile,
    /// The segments that are still needed, oldest first; there is at least one. Each comes with the greatest raft index
    /// of an entry in it, or `None` if it has no entry.
    pub held: VecDeque<(Arc<Segment>, Option<u64>)>,
    /// The positions of all entries that are not released (purged).
    pub tail: Tail,
    /// Position of the next frame. Everything before it is durable.
    pub end: u64,
    /// The checksum that the next frame stores as its `link`: that of the last frame, or of the newest segment's header
    /// if that segment has no frames.
    pub chain: u32,
    /// The torn write that was cut off the end of the log, if any part of it was found.
    pub cut: Option<CutTail>,
}

impl LogSetup {
    /// Creates the setup for the log in `options.dir`. Changes nothing on disk yet.
    pub fn new(disk: Arc<dyn Disk>, options: WalOptions) -> Self {
        let spares = spares_of(&disk, &options, Vec::new());
        Self { disk, options, spares }
    }

    /// Creates a new, empty log. The superblock is written first, so a crash never leaves segments without a
    /// superblock. Recovery can therefore report that state as corruption.
    pub fn create(&mut self) -> Result<ReadyLog> {
        let superblock = Superblock { epoch: self.next_epoch(0), ..Superblock::new(self.options.identity) };
        let superblock_file = SuperblockFile::create(&*self.disk, &self.options.dir, &superblock, self.sync())?;
        self.with_first_segment(superblock, superblock_file)
    }

    /// Continues the existing log, which recovery has described in `found`. Syncs the segments, removes leftover files,
    /// and starts a new epoch. An epoch is a number that identifies one opening of the log. Every frame records its
    /// epoch, so the remains of a torn write are never taken for valid frames again.
    pub fn reopen(&mut self, mut found: LogOnDisk) -> Result<ReadyLog> {
        if let Some((segment, _)) = found.segments.back() {
            self.rewrite_end(segment, &found)?;
        }
        self.sync_segments(&found)?;
        let spares = self.tidy(&found)?;
        self.spares = spares_of(&self.disk, &self.options, spares);
        found.superblock.write_number += 1;
        found.superblock.epoch = self.next_epoch(found.superblock.epoch);
        found.superblock.epoch_start = found.end;
        found.superblock.durable_floor = found.end;
        found.superblock.is_stopped = false;
        found.superblock_file.store(&found.superblock, self.sync())?;
        if found.segments.is_empty() {
            return self.with_first_segment(found.superblock, found.superblock_file);
        }
        Ok(ReadyLog {
            superblock: found.superblock,
            superblock_file: found.superblock_file,
            held: found.segments,
            tail: found.tail,
            end: found.end,
            chain: found.chain,
            cut: found.cut,
        })
    }

    /// A random later epoch: one of the next 4096, or of fewer near the end of the numbers. Clients
    /// choose the bytes of entries, and could write valid frames if they could predict the epoch.
    fn next_epoch(&self, epoch: u32) -> u32 {
        epoch + 1 + self.options.salt as u32 % ((u32::MAX - epoch) >> 20).max(1)
    }

    fn with_first_segment(
        &mut self,
        mut superblock: Superblock,
        mut superblock_file: SuperblockFile,
    ) -> Result<ReadyLog> {
        let header = SegmentHeader {
            sequence: 1,
            identity: superblock.identity,
            base: 0,
            segment_bytes: self.options.segment_bytes,
            previous_end: 0,
            link: 0,
            epoch: superblock.epoch,
            last: None,
            salt: self.options.salt,
        };
        let segment = write_segment(&*self.disk, &self.options, &self.spares, header)?;
        let (end, chain) = (segment.frames_start(), segment.header_crc);
        superblock.last_segment = 1;
        superblock.durable_floor = end;
        superblock.epoch_start = end;
        superblock.write_number += 1;
        superblock_file.store(&superblock, self.sync())?;
        let held = VecDeque::from([(Arc::new(segment), None)]);
        let tail = Tail::new(self.options.tail_bytes_max);
        Ok(ReadyLog { superblock, superblock_file, held, tail, end, chain, cut: None })
    }

    /// Writes the last frames again. They may have been read from the page cache alone: after a
    /// failed sync the kernel marks pages as clean that never reached the disk.
    fn rewrite_end(&self, segment: &Segment, found: &LogOnDisk) -> Result<()> {
        let start = found.durable_before.max(segment.frames_start());
        if found.end <= found.superblock.durable_floor || start >= found.end {
            return Ok(());
        }
        let mut bytes = vec![0; (found.end - start) as usize];
        let offset = start - segment.header.base;
        if segment.file.read_at(&mut bytes, offset)? < bytes.len() {
            return Err(invariant(format!("{} became shorter while it was open", segment.path.display())));
        }
        segment.file.write_at(&bytes, offset)
    }

    /// Makes everything that was read durable before the superblock says so. After a run with
    /// `unsafe_no_fsync` whole segments may be in the page cache only. Otherwise only the newest
    /// segment has something to sync, and each of the others costs at most one flush of the disk.
    fn sync_segments(&self, found: &LogOnDisk) -> Result<()> {
        match self.sync() {
            true => found.segments.iter().try_for_each(|(segment, _)| segment.file.sync_data()),
            false => Ok(()),
        }
    }

    /// Removes leftovers; returns the names of the spares that have the right size.
    fn tidy(&self, found: &LogOnDisk) -> Result<Vec<String>> {
        let mut spares = Vec::new();
        for name in &found.spares {
            let path = self.options.dir.join(name);
            if self.disk.open(&path, OpenMode::Read)?.len()? == self.options.segment_bytes {
                spares.push(name.clone());
            } else {
                self.disk.remove(&path)?;
            }
        }
        for name in &found.leftovers {
            self.disk.remove(&self.options.dir.join(name))?;
        }
        if self.sync() {
            self.disk.sync_dir(&self.options.dir)?;
        }
        Ok(spares)
    }

    fn sync(&self) -> bool {
        !self.options.unsafe_no_fsync
    }
}

fn spares_of(disk: &Arc<dyn Disk>, options: &WalOptions, ready: Vec<String>) -> Spares {
    let sync = !options.unsafe_no_fsync;
    Spares::new(disk.clone(), &options.dir, options.segment_bytes, sync, ready)
}

/// Creates a segment with this header by renaming one of the `spares`, and waits for a spare if none is ready. The
/// file's name and header are durable when this returns.
pub fn write_segment(disk: &dyn Disk, options: &WalOptions, spares: &Spares, header: SegmentHeader) -> Result<Segment> {
    let name = segment::file_name(header.sequence);
    let path: PathBuf = options.dir.join(&name);
    spares.take(&name)?;
    let file = disk.open(&path, OpenMode::Write)?;
    let (bytes, header_crc) = header.encode();
    file.write_at(&bytes, 0)?;
    if !options.unsafe_no_fsync {
        file.sync_data()?;
        disk.sync_dir(&options.dir)?;
    }
    Ok(Segment { header, header_crc, path, file })
}
