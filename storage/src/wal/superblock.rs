//! The superblock: the small file with the metadata of the write-ahead log. The log itself is a series of numbered
//! files, called segments, which hold records, called frames. The superblock holds raft's vote, the ids of cluster and
//! member, the range of segments in use, and how much of the log is known to be durable. Recovery reads the superblock
//! first. A running log rewrites it when the vote's term or candidate changes, or when the range of segments changes,
//! but not for ordinary appends. The file has two copies of the metadata, so that a torn write cannot destroy both.
//!
//! A *position* is a byte offset into the whole log, as if all segments were one file. Values that are marked as frozen
//! are part of the format on disk, see `docs/formats/wal.md`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::codec::{crc32c, put_u32_at, put_u64_at, u32_at, u64_at};
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::{LogId, Result, StorageError};

use super::frame::NUMBER_MAX;
use super::{Identity, Vote, corrupt};

/// Name of the superblock file.
pub const SUPERBLOCK_FILE: &str = "superblock";
/// Name of the superblock file while it is being created.
pub const SUPERBLOCK_TMP_FILE: &str = "superblock.tmp";
/// The offset of the second copy in bytes. The copies are so far apart that one torn write cannot damage both. Frozen.
pub const COPY_DISTANCE: u64 = 16 * 1024;
/// Bytes of one copy: one sector. Frozen.
pub const COPY_BYTES: usize = 512;

const MAGIC: &[u8; 8] = b"DMRKSUPR";
const FORMAT_VERSION: u32 = 1;

const VOTE_PRESENT: u8 = 1;
const VOTE_HAS_CANDIDATE: u8 = 2;
const VOTE_COMMITTED: u8 = 4;
const RELEASED_PRESENT: u8 = 8;
const STOPPED: u8 = 16;

/// The content of the superblock.
///
/// Invariants: `first_segment <= max(last_segment, 1)`; `epoch_start <= durable_floor`; `write_number`,
/// `epoch`, `durable_floor`, `last_segment` and the vote's term never go down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// Grows by one with each write. Of two valid copies, the one with the greater number is used.
    pub write_number: u64,
    /// The cluster and the member that the log belongs to.
    pub identity: Identity,
    /// Identifies the latest opening of the log. Each opening raises the epoch by a random amount. Every frame stores
    /// the epoch in which it was written, so that recovery can reject the remains of earlier torn writes.
    pub epoch: u32,
    /// The position where the log ended when it was last opened. Valid frames from there on belong to `epoch`.
    pub epoch_start: u64,
    /// Everything before this position is known to be durable, so a bad frame there is corruption and not a torn write.
    /// Later parts of the log may be durable, too.
    pub durable_floor: u64,
    /// The sequence number of the oldest segment that is still needed.
    pub first_segment: u64,
    /// The sequence number of the newest segment that may hold frames; 0 while there is none.
    pub last_segment: u64,
    /// The member's raft vote; `None` until one is saved.
    pub vote: Option<Vote>,
    /// The newest released (purged) entry. This field is updated only when `first_segment` advances, and is `None`
    /// before the first advance.
    pub released: Option<LogId>,
    /// Whether the log was stopped cleanly. If so, no frame of `epoch` lies at or after `durable_floor`.
    pub is_stopped: bool,
}

impl Superblock {
    /// The superblock of a new log.
    pub fn new(identity: Identity) -> Self {
        Self {
            write_number: 1,
            identity,
            epoch: 0,
            epoch_start: 0,
            durable_floor: 0,
            first_segment: 1,
            last_segment: 0,
            vote: None,
            released: None,
            is_stopped: false,
        }
    }

    fn encode(&self) -> [u8; COPY_BYTES] {
        let mut bytes = [0u8; COPY_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        put_u32_at(&mut bytes, 8, FORMAT_VERSION);
        put_u64_at(&mut bytes, 16, self.write_number);
        put_u64_at(&mut bytes, 24, self.identity.cluster_id);
        put_u64_at(&mut bytes, 32, self.identity.member_id);
        put_u64_at(&mut bytes, 40, self.epoch_start);
        put_u64_at(&mut bytes, 48, self.durable_floor);
        put_u64_at(&mut bytes, 56, self.first_segment);
        put_u64_at(&mut bytes, 64, self.last_segment);
        put_u32_at(&mut bytes, 72, self.epoch);
        let mut flags = 0;
        if let Some(vote) = &self.vote {
            flags |= VOTE_PRESENT;
            put_u64_at(&mut bytes, 80, vote.term);
            if let Some(candidate) = vote.voted_for {
                flags |= VOTE_HAS_CANDIDATE;
                put_u64_at(&mut bytes, 88, candidate);
            }
            if vote.committed {
                flags |= VOTE_COMMITTED;
            }
        }
        if let Some(released) = self.released {
            flags |= RELEASED_PRESENT;
            put_u64_at(&mut bytes, 96, released.term);
            put_u64_at(&mut bytes, 104, released.index);
        }
        if self.is_stopped {
            flags |= STOPPED;
        }
        bytes[76] = flags;
        let crc = copy_checksum(&bytes);
        put_u32_at(&mut bytes, 12, crc);
        bytes
    }

    /// Decodes one copy, or says what is wrong with it.
    fn decode(bytes: &[u8]) -> std::result::Result<Self, CopyFault> {
        if bytes.len() < COPY_BYTES {
            return Err(CopyFault::Short);
        }
        if &bytes[..8] != MAGIC {
            return Err(CopyFault::Magic);
        }
        if copy_checksum(bytes) != u32_at(bytes, 12) {
            return Err(CopyFault::Checksum);
        }
        let version = u32_at(bytes, 8);
        if version != FORMAT_VERSION {
            return Err(CopyFault::Version(version));
        }
        let flags = bytes[76];
        let vote = (flags & VOTE_PRESENT != 0).then(|| Vote {
            term: u64_at(bytes, 80),
            voted_for: (flags & VOTE_HAS_CANDIDATE != 0).then(|| u64_at(bytes, 88)),
            committed: flags & VOTE_COMMITTED != 0,
        });
        let released =
            (flags & RELEASED_PRESENT != 0).then(|| LogId { term: u64_at(bytes, 96), index: u64_at(bytes, 104) });
        let superblock = Self {
            write_number: u64_at(bytes, 16),
            identity: Identity { cluster_id: u64_at(bytes, 24), member_id: u64_at(bytes, 32) },
            epoch: u32_at(bytes, 72),
            epoch_start: u64_at(bytes, 40),
            durable_floor: u64_at(bytes, 48),
            first_segment: u64_at(bytes, 56),
            last_segment: u64_at(bytes, 64),
            vote,
            released,
            is_stopped: flags & STOPPED != 0,
        };
        if superblock.is_possible() { Ok(superblock) } else { Err(CopyFault::Number) }
    }

    /// Whether a log can have written these numbers. A new log has no segment yet; later it never gives up its last.
    fn is_possible(&self) -> bool {
        let released = self.released.map_or(0, |released| released.index);
        let numbers = [self.write_number, self.epoch_start, self.durable_floor, self.last_segment, released];
        let has_segments = (1..=self.last_segment).contains(&self.first_segment);
        let is_new = (self.first_segment, self.last_segment, self.released) == (1, 0, None);
        numbers.iter().all(|number| *number <= NUMBER_MAX) && self.epoch < u32::MAX && (has_segments || is_new)
    }
}

/// What is wrong with one copy.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum CopyFault {
    Short,
    Magic,
    Checksum,
    Version(u32),
    Number,
}

impl std::fmt::Display for CopyFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Short => f.write_str("cut short"),
            Self::Magic => f.write_str("not a superblock"),
            Self::Checksum => f.write_str("wrong checksum"),
            Self::Number => f.write_str("an impossible number"),
            Self::Version(version) => write!(f, "format version {version}"),
        }
    }
}

/// The open superblock file. Methods with a parameter `sync` skip all syncs if it is false.
pub struct SuperblockFile {
    file: Arc<dyn DiskFile>,
    /// The older or damaged copy. It is written first, so that the better one survives until the other is durable.
    weak_copy: u64,
    /// What still has to be written to the other copy.
    rest: Option<[u8; COPY_BYTES]>,
}

impl SuperblockFile {
    /// Creates the file under a temporary name first, so that a crash leaves either no file or a complete one.
    pub fn create(disk: &dyn Disk, dir: &Path, superblock: &Superblock, sync: bool) -> Result<Self> {
        let tmp = dir.join(SUPERBLOCK_TMP_FILE);
        if disk.exists(&tmp)? {
            disk.remove(&tmp)?;
        }
        let mut created = Self { file: disk.open(&tmp, OpenMode::CreateNew)?, weak_copy: 0, rest: None };
        created.file.allocate(2 * COPY_DISTANCE)?;
        created.store(superblock, sync)?;
        if sync {
            created.file.sync_all()?;
        }
        disk.rename(&tmp, &dir.join(SUPERBLOCK_FILE))?;
        if sync {
            disk.sync_dir(dir)?;
        }
        Ok(created)
    }

    /// Opens the file in `dir` and reads both copies. Returns the file and the newer valid copy. Fails if neither copy
    /// is valid.
    pub fn load(disk: &dyn Disk, dir: &Path, mode: OpenMode) -> Result<(Self, Superblock)> {
        let path: PathBuf = dir.join(SUPERBLOCK_FILE);
        let file = disk.open(&path, mode)?;
        let first = read_copy(&*file, 0)?;
        let second = read_copy(&*file, 1)?;
        let (superblock, weak_copy) = match (first, second) {
            (Ok(first), Ok(second)) if first.write_number == second.write_number && first != second => {
                return Err(corrupt(&path, 0, "the two copies contradict each other"));
            }
            (Ok(first), Ok(second)) if second.write_number > first.write_number => (second, 0),
            (Ok(first), Ok(_)) => (first, 1),
            (Ok(first), Err(fault)) => {
                warn_of_copy(&path, COPY_DISTANCE, fault);
                (first, 1)
            }
            (Err(fault), Ok(second)) => {
                warn_of_copy(&path, 0, fault);
                (second, 0)
            }
            (Err(CopyFault::Version(version)), Err(_)) | (Err(_), Err(CopyFault::Version(version))) => {
                let what =
                    format!("its format version is {version}, this program reads {FORMAT_VERSION}: use a newer one");
                return Err(StorageError::Format { path, what });
            }
            (Err(first), Err(second)) => {
                let what = format!("neither copy is valid (at 0: {first}, at {COPY_DISTANCE}: {second})");
                return Err(corrupt(&path, 0, what));
            }
        };
        Ok((Self { file, weak_copy, rest: None }, superblock))
    }

    /// Writes and syncs both copies, one after the other. A crash damages at most one of them. Once
    /// both are written, damage to either one loses nothing.
    pub fn store(&mut self, superblock: &Superblock, sync: bool) -> Result<()> {
        self.store_first(superblock, sync)?;
        self.store_rest(sync)
    }

    /// Writes and syncs only one copy, for a caller that cannot wait for both. The new content then survives a crash.
    /// But until [`store_rest`](Self::store_rest) is called, damage to this copy would bring the previous content back.
    pub fn store_first(&mut self, superblock: &Superblock, sync: bool) -> Result<()> {
        assert!(self.rest.is_none(), "the newer copy stands until the other one is durable");
        let bytes = superblock.encode();
        self.write_copy(self.weak_copy, &bytes, sync)?;
        self.rest = Some(bytes);
        Ok(())
    }

    /// Writes and syncs the copy that `store_first` has left out. Does nothing if no such write is pending.
    pub fn store_rest(&mut self, sync: bool) -> Result<()> {
        match self.rest.take() {
            Some(bytes) => self.write_copy(1 - self.weak_copy, &bytes, sync),
            None => Ok(()),
        }
    }

    fn write_copy(&self, copy: u64, bytes: &[u8], sync: bool) -> Result<()> {
        self.file.write_at(bytes, copy * COPY_DISTANCE)?;
        if sync { self.file.sync_data() } else { Ok(()) }
    }
}

fn read_copy(file: &dyn DiskFile, copy: u64) -> Result<std::result::Result<Superblock, CopyFault>> {
    let mut bytes = [0u8; COPY_BYTES];
    let count = file.read_at(&mut bytes, copy * COPY_DISTANCE)?;
    Ok(Superblock::decode(&bytes[..count]))
}

fn warn_of_copy(path: &Path, offset: u64, fault: CopyFault) {
    tracing::warn!(path = %path.display(), offset, %fault, "one copy of the superblock is damaged, using the other");
}

fn copy_checksum(bytes: &[u8]) -> u32 {
    crate::codec::crc32c_append(crc32c(&bytes[..12]), &bytes[16..COPY_BYTES])
}
