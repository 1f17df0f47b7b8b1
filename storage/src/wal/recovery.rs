//! Reads the write-ahead log when it is opened, after a crash or a clean stop. `Wal::open` calls [`recover`], which
//! checks all files, finds the end of the log, and reports any damage that a crash cannot explain as corruption.
//! Recovery changes nothing on disk. Afterwards, the module `setup` prepares the files for writing.
//!
//! The log consists of segment files with frames (checksummed records), and a superblock file with two copies of the
//! log's metadata. Frames are chained: each one stores the checksum of the frame before it. A position is a byte offset
//! into the whole log, as if all segments were one file.
//!
//! A bad frame at the position X counts as a torn write, and the log ends there, unless something proves that X was
//! durable. Three things can prove this: `durable_floor` in the superblock, the durable mark, and `durable_before` in a
//! valid later frame. Each is a position up to which the log had been synced. If it is above X, then X was durable.
//! Other valid frames after X prove nothing, because the last write may not have been synced, and any of its sectors
//! may survive a power cut. Only the newest segment can have a torn write, because a new segment is begun only after
//! all earlier segments are durable.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, LOCK_FILE, OpenMode};
use crate::{Result, StorageError};

use super::frame::{FRAME_ALIGNMENT, FRAME_HEADER_BYTES, FrameType, NUMBER_MAX, frame_bytes};
use super::mark::{DurableMark, MARK_FILE};
use super::segment::{self, FrameReader, Segment};
use super::spare;
use super::superblock::{SUPERBLOCK_FILE, SUPERBLOCK_TMP_FILE, Superblock, SuperblockFile};
use super::tail::Tail;
use super::{CutTail, Identity, WalOptions, corrupt};

/// The result of [`recover`]: the log as it was found on disk.
pub struct LogOnDisk {
    /// The newer valid copy of the superblock.
    pub superblock: Superblock,
    pub superblock_file: SuperblockFile,
    /// The segments that are still needed, oldest first. Each comes with the greatest raft index of an entry in it, or
    /// `None` if it has no entry.
    pub segments: VecDeque<(Arc<Segment>, Option<u64>)>,
    /// The positions of all entries that are not released (purged). The payloads of the entries are not loaded.
    pub tail: Tail,
    /// Position after the last valid frame.
    pub end: u64,
    /// The checksum that the next frame must store to continue the chain. This is the checksum of the last valid frame,
    /// or of the last segment's header if that segment has no frames.
    pub chain: u32,
    /// Everything before this position was durable when the last valid frame was written.
    pub durable_before: u64,
    /// The torn write after `end`, if any part of it was found.
    pub cut: Option<CutTail>,
    /// Names of files that can be removed: segments whose entries are all released, an empty new segment that the
    /// superblock does not list yet, and temporary files.
    pub leftovers: Vec<String>,
    /// Names of the spare files, which are allocated in advance to become segments.
    pub spares: Vec<String>,
}

/// File names in the log's directory, by kind. Unknown names are ignored.
#[derive(Default)]
struct Names {
    superblock: bool,
    mark: bool,
    segments: BTreeSet<u64>,
    spares: Vec<String>,
    temporary: Vec<String>,
}

impl Names {
    fn read(disk: &dyn Disk, dir: &Path) -> Result<Self> {
        let mut names = Self::default();
        for name in disk.list(dir)? {
            match name.as_str() {
                LOCK_FILE => {}
                SUPERBLOCK_FILE => names.superblock = true,
                MARK_FILE => names.mark = true,
                SUPERBLOCK_TMP_FILE | spare::SPARE_TMP_FILE => names.temporary.push(name),
                _ if spare::spare_number(&name).is_some() => names.spares.push(name),
                _ => names.segments.extend(segment::parse_file_name(&name)),
            }
        }
        Ok(names)
    }
}

/// Reads and checks the log in `options.dir`. Returns `None` if no log has been created there yet. Fails if the log is
/// corrupt or belongs to another member.
pub fn recover(disk: &dyn Disk, options: &WalOptions) -> Result<Option<LogOnDisk>> {
    let dir = &options.dir;
    let names = Names::read(disk, dir)?;
    if !names.superblock {
        return no_superblock(dir, &names).map(|()| None);
    }
    let (superblock_file, superblock) = SuperblockFile::load(disk, dir, OpenMode::Write)?;
    check_identity(dir, superblock.identity, options.identity)?;
    let mut leftovers = names.temporary.clone();
    leftovers.extend(check_names(disk, dir, &superblock, &names)?);
    let mut found = LogOnDisk {
        tail: Tail::new(options.tail_bytes_max),
        segments: open_segments(disk, dir, &superblock)?,
        end: 0,
        chain: 0,
        durable_before: 0,
        cut: None,
        leftovers,
        spares: names.spares,
        superblock_file,
        superblock,
    };
    found.replay(dir)?;
    if let Some(mark) = DurableMark::read(disk, dir)? {
        found.check_mark(dir, mark)?;
    }
    Ok(Some(found))
}

/// Checks a directory without a superblock. It may only hold what an interrupted creation leaves.
fn no_superblock(dir: &Path, names: &Names) -> Result<()> {
    let segment = names.segments.first().map(|first| segment::file_name(*first));
    let mark = names.mark.then(|| MARK_FILE.to_owned());
    let Some(left) = segment.or_else(|| names.spares.first().cloned()).or(mark) else { return Ok(()) };
    let what = format!("the superblock is missing, but log files exist ({left})");
    Err(corrupt(&dir.join(SUPERBLOCK_FILE), 0, what))
}

fn check_identity(dir: &Path, found: Identity, wanted: Identity) -> Result<()> {
    if found == wanted {
        return Ok(());
    }
    let what = format!(
        "it is the log of member {:x} of cluster {:x}, not of member {:x} of cluster {:x}: use the directory of this \
         member",
        found.member_id, found.cluster_id, wanted.member_id, wanted.cluster_id
    );
    Err(StorageError::Format { path: dir.into(), what })
}

/// Compares the segment files with the superblock; returns the names of those that are not needed.
fn check_names(disk: &dyn Disk, dir: &Path, superblock: &Superblock, names: &Names) -> Result<Vec<String>> {
    let (first, last) = (superblock.first_segment, superblock.last_segment);
    for sequence in first..=last {
        if !names.segments.contains(&sequence) {
            let what = format!("the segment is missing; segments {first:x} to {last:x} must exist");
            return Err(corrupt(&dir.join(segment::file_name(sequence)), 0, what));
        }
    }
    let beyond = names.segments.iter().filter(|sequence| **sequence > last);
    for sequence in beyond {
        let path = dir.join(segment::file_name(*sequence));
        let begun = *sequence == last + 1 && !holds_frames(disk, &path, *sequence)?;
        if !begun {
            let what = format!("the segment is newer than the superblock, which knows segments up to {last:x}");
            return Err(corrupt(&path, 0, what));
        }
    }
    let unneeded = names.segments.iter().filter(|sequence| **sequence < first || **sequence > last);
    Ok(unneeded.map(|sequence| segment::file_name(*sequence)).collect())
}

/// Whether the file is that segment and has a valid frame. If the superblock does not name the
/// segment, it must have none, because the superblock is written before the first frame.
fn holds_frames(disk: &dyn Disk, path: &Path, sequence: u64) -> Result<bool> {
    let Ok(opened) = Segment::open(disk.open(path, OpenMode::Read)?, path)? else { return Ok(false) };
    if opened.header.sequence != sequence {
        return Ok(false);
    }
    let start = opened.frames_start();
    Ok(FrameReader::new(Arc::new(opened)).frame(start)?.is_ok())
}

/// Opens the needed segments and checks that each one continues the one before.
fn open_segments(
    disk: &dyn Disk,
    dir: &Path,
    superblock: &Superblock,
) -> Result<VecDeque<(Arc<Segment>, Option<u64>)>> {
    let mut segments: VecDeque<(Arc<Segment>, Option<u64>)> = VecDeque::new();
    for sequence in superblock.first_segment..=superblock.last_segment {
        let path = dir.join(segment::file_name(sequence));
        let opened = Segment::open(disk.open(&path, OpenMode::Write)?, &path)?;
        let opened = opened.map_err(|what| corrupt(&path, 0, what))?;
        check_segment(&opened, sequence, superblock)?;
        if let Some((before, _)) = segments.back() {
            check_continues(before, &opened)?;
        }
        segments.push_back((Arc::new(opened), None));
    }
    Ok(segments)
}

fn check_segment(opened: &Segment, sequence: u64, superblock: &Superblock) -> Result<()> {
    let (header, path) = (&opened.header, &opened.path);
    if header.sequence != sequence {
        let what = format!("the file holds segment {:x}: files were swapped or renamed", header.sequence);
        return Err(corrupt(path, 16, what));
    }
    if header.identity != superblock.identity {
        let what = format!("the segment is of member {:x}", header.identity.member_id);
        return Err(corrupt(path, 24, what));
    }
    if header.epoch > superblock.epoch {
        return Err(corrupt(path, 68, "the segment is newer than the superblock"));
    }
    let length = opened.file.len()?;
    if length != header.segment_bytes {
        let what = format!("the file is {length} bytes long, it must be {}: it was truncated", header.segment_bytes);
        return Err(corrupt(path, length.min(header.segment_bytes), what));
    }
    Ok(())
}

fn check_continues(before: &Segment, next: &Segment) -> Result<()> {
    let fits = next.header.base == before.limit()
        && (before.frames_start()..=before.limit()).contains(&next.header.previous_end);
    if fits {
        return Ok(());
    }
    let what = format!("the segment does not continue {}", before.path.display());
    Err(corrupt(&next.path, 40, what))
}

impl LogOnDisk {
    /// Reads all frames of all segments, in order.
    fn replay(&mut self, dir: &Path) -> Result<()> {
        if let Some((first, _)) = self.segments.front() {
            self.tail.begin_after(first.header.last);
            self.chain = first.header.link;
        }
        for at in 0..self.segments.len() {
            let segment = self.segments[at].0.clone();
            let next = self.segments.get(at + 1).map(|(next, _)| next.clone());
            self.begin_segment(&segment, at == 0)?;
            let mut reader = FrameReader::new(segment);
            match next {
                Some(next) => self.walk_full(&mut reader, at, &next)?,
                None => self.walk_last(&mut reader, at)?,
            }
        }
        if let Some(released) = self.superblock.released {
            // The frame of a release is durable before the superblock names it.
            if self.tail.last().is_none_or(|last| last.index < released.index) {
                let what = format!("the superblock releases the entry {released}, which the log never had");
                return Err(corrupt(&dir.join(SUPERBLOCK_FILE), 0, what));
            }
            self.tail.release(released);
        }
        match self.segments.front() {
            Some((first, _)) => self.tail.check_start().map_err(|what| corrupt(&first.path, 0, what)),
            None => Ok(()),
        }
    }

    /// Refuses a log that has less than `mark` says was durable. A mark in an earlier segment adds nothing to the
    /// superblock, which was written when the newest segment began.
    fn check_mark(&self, dir: &Path, mark: DurableMark) -> Result<()> {
        // Such a superblock says that the log is being created, so its first segment would be written anew.
        if self.segments.is_empty() {
            let what = "the superblock is older than the log: it names no segment, but the durable mark does";
            return Err(corrupt(&dir.join(SUPERBLOCK_FILE), 0, what));
        }
        let Some((segment, _)) = self.segments.back().filter(|(newest, _)| newest.header_crc == mark.segment_crc)
        else {
            return Ok(());
        };
        if self.superblock.write_number < mark.write_number {
            let what = "the superblock is older than the log: the durable mark was written after a later one";
            return Err(corrupt(&dir.join(SUPERBLOCK_FILE), 0, what));
        }
        if self.end < mark.position {
            let durable = mark.position - segment.header.base;
            let what =
                format!("no valid frame; the durable mark says that everything before offset {durable} was durable");
            return Err(corrupt(&segment.path, self.end - segment.header.base, what));
        }
        Ok(())
    }

    fn begin_segment(&mut self, segment: &Segment, is_first: bool) -> Result<()> {
        let header = &segment.header;
        if header.link != self.chain || (header.last != self.tail.last() && !is_first) {
            return Err(corrupt(&segment.path, 64, "the segment does not continue the frames before it"));
        }
        self.chain = segment.header_crc;
        self.end = segment.frames_start();
        self.durable_before = self.end;
        Ok(())
    }

    /// Reads a segment that is not the newest: its frames end exactly where the header of the next segment says.
    fn walk_full(&mut self, reader: &mut FrameReader, at: usize, next: &Segment) -> Result<()> {
        while self.end < next.header.previous_end {
            if let Err(fault) = self.take_frame(reader, at)? {
                let segment = reader.segment();
                let what =
                    format!("{fault}; frames continue up to offset {}", next.header.previous_end - segment.header.base);
                return Err(corrupt(&segment.path, self.end - segment.header.base, what));
            }
        }
        if self.end == next.header.previous_end {
            return Ok(());
        }
        let segment = reader.segment();
        let what = format!("frames reach beyond the end that {} names", next.path.display());
        Err(corrupt(&segment.path, next.header.previous_end - segment.header.base, what))
    }

    /// Reads the newest segment: up to the end of a log that was stopped cleanly, or else up to the
    /// first bad frame, to which the torn tail rule applies.
    fn walk_last(&mut self, reader: &mut FrameReader, at: usize) -> Result<()> {
        let floor = self.superblock.durable_floor;
        let fault = loop {
            // Nothing was written after the floor, so nothing there needs to be read.
            if self.superblock.is_stopped && self.end == floor {
                return self.check_superblock_is_newest(reader);
            }
            if let Err(fault) = self.take_frame(reader, at)? {
                break fault;
            }
        };
        let segment = reader.segment().clone();
        let offset = self.end - segment.header.base;
        if self.end < floor {
            let floor = floor - segment.header.base;
            let what = format!("{fault}; the superblock says that everything before offset {floor} was durable");
            return Err(corrupt(&segment.path, offset, what));
        }
        self.check_superblock_is_newest(reader)?;
        let traces = self.scan_behind(reader, fault)?;
        if traces > self.end {
            self.cut = Some(CutTail { path: segment.path.clone(), offset, bytes: traces - self.end });
        }
        Ok(())
    }

    /// Refuses a log that continues at `end` with a frame of a later epoch. The superblock records
    /// each epoch before its first frame, so this superblock is an old copy: it lacks entries and
    /// votes, and new frames would get the epoch of frames that are already there.
    fn check_superblock_is_newest(&self, reader: &mut FrameReader) -> Result<()> {
        let Ok(header) = reader.header(self.end)? else { return Ok(()) };
        // The cheap checks come first, because old bytes hardly ever pass them.
        if header.epoch <= self.superblock.epoch || header.link != self.chain || reader.frame(self.end)?.is_err() {
            return Ok(());
        }
        let segment = reader.segment();
        let what = "the superblock is older than the log: this frame was written after a later start";
        Err(corrupt(&segment.path, self.end - segment.header.base, what))
    }

    /// Applies the frame at `end` if it is valid and continues the chain. The inner error says what is wrong with it.
    fn take_frame(&mut self, reader: &mut FrameReader, at: usize) -> Result<std::result::Result<(), &'static str>> {
        let position = self.end;
        let frame = match reader.frame(position)? {
            Ok(frame) => frame,
            Err(fault) => return Ok(Err(fault)),
        };
        let (header, crc, bytes) = (frame.header, frame.crc, frame.bytes);
        if header.link != self.chain {
            return Ok(Err("the frame does not continue the one before it"));
        }
        let of_this_epoch = header.epoch == self.superblock.epoch;
        if of_this_epoch != (position >= self.superblock.epoch_start) || header.epoch > self.superblock.epoch {
            return Ok(Err("the frame is of another opening of the log"));
        }
        if header.durable_before > position {
            return Ok(Err("the frame contradicts its position"));
        }
        let path = reader.segment().path.clone();
        self.apply(&path, position - reader.segment().header.base, at, header)?;
        self.chain = crc;
        self.end = position + bytes;
        self.durable_before = header.durable_before;
        Ok(Ok(()))
    }

    fn apply(&mut self, path: &Path, offset: u64, at: usize, header: super::frame::FrameHeader) -> Result<()> {
        let id = header.id;
        if id.index > NUMBER_MAX {
            return Err(corrupt(path, offset, "the frame has an impossible number"));
        }
        match header.frame_type {
            FrameType::Blank | FrameType::Commands | FrameType::Membership => {
                if Tail::check_next(self.tail.last(), id).is_err() {
                    let what = format!("entry {id} does not follow {:?}", self.tail.last());
                    return Err(corrupt(path, offset, what));
                }
                self.tail.push_placed(id, self.end);
                let greatest = &mut self.segments[at].1;
                *greatest = (*greatest).max(Some(id.index));
            }
            FrameType::TruncateAfter | FrameType::TruncateAll => {
                let last_kept = (header.frame_type == FrameType::TruncateAfter).then_some(id);
                if !self.tail.allows_recovered_truncate(last_kept) {
                    return Err(corrupt(path, offset, "the truncation does not fit the entries before it"));
                }
                self.tail.truncate_after(last_kept);
            }
            FrameType::Released => self.tail.release(id),
        }
        Ok(())
    }

    /// Searches after the bad frame for a valid frame that proves that the bad one was durable.
    /// Returns where the traces of the torn write end, or `end` if there are none.
    fn scan_behind(&mut self, reader: &mut FrameReader, fault: &str) -> Result<u64> {
        let (epoch, bad) = (self.superblock.epoch, self.end);
        let mut traces = bad;
        let mut position = bad;
        while position + FRAME_HEADER_BYTES as u64 <= reader.segment().limit() {
            if let Ok(header) = reader.header(position)?
                && header.epoch == epoch
                && header.durable_before <= position
            {
                if position == bad {
                    traces = bad + frame_bytes(header.length as usize) as u64;
                } else if let Ok(frame) = reader.frame(position)? {
                    traces = traces.max(position + frame.bytes);
                    if header.durable_before > bad {
                        let segment = reader.segment();
                        let proof = position - segment.header.base;
                        let what = format!("{fault}; the frame at offset {proof} shows that this place was durable");
                        return Err(corrupt(&segment.path, bad - segment.header.base, what));
                    }
                }
            }
            position += reader.blank_bytes(position)?.max(FRAME_ALIGNMENT as u64);
        }
        Ok(traces)
    }
}

/// Returns the cluster and the member that the log in `dir` belongs to, without reading any segment. `None` if no log
/// has been created there yet.
pub fn identity_on_disk(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>> {
    let path: PathBuf = dir.join(SUPERBLOCK_FILE);
    if disk.exists(&path)? {
        return Ok(Some(SuperblockFile::load(disk, dir, OpenMode::Read)?.1.identity));
    }
    if disk.exists(dir)? {
        no_superblock(dir, &Names::read(disk, dir)?)?;
    }
    Ok(None)
}
