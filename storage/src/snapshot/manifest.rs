//! The manifest of a raft snapshot: which log entry the snapshot ends with, and which files it consists of. A snapshot
//! is a directory with a copy of a member's RocksDB files. The sender makes the manifest and sends it before the files.
//! The receiver uses the manifest to resume an interrupted transfer and to verify the files. The format is described in
//! `docs/formats/snapshot.md`.

use std::path::Path;

use bytes::Bytes;

use super::REMEDY;
use crate::codec::{crc32c, put_varint, take_varint};
use crate::disk::{Disk, OpenMode};
use crate::{LogId, Result, StorageError};

/// File name of the manifest. When a member installs a snapshot, the snapshot's directory becomes its database
/// directory. The manifest stays there and records which snapshot the database came from.
pub const MANIFEST_FILE: &str = "SNAPSHOT";
/// Maximum size of an encoded manifest. The manifest of a store of many terabytes is far smaller.
pub const MANIFEST_BYTES_MAX: usize = 16 << 20;

const MAGIC: &[u8; 8] = b"DMRKSNAP";
const FORMAT: u8 = 1;
const FILES_MAX: u64 = 1 << 20;
const NAME_BYTES_MAX: u64 = 255;

/// The manifest's entry for one file of the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Name of the file in the snapshot's directory.
    pub name: String,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// CRC-32C of the whole file.
    pub crc: u32,
}

/// The description of a snapshot: its last log entry and its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// A unique id, so that a receiver does not mix two snapshots.
    pub id: u64,
    /// The id of the cluster that the snapshot belongs to.
    pub cluster_id: u64,
    /// The last log entry whose changes the snapshot contains.
    pub applied: LogId,
    /// The current revision of the keyspace in the snapshot.
    pub revision: i64,
    /// The membership of the cluster at the entry `applied`, as raft encodes it.
    pub membership: Bytes,
    /// All files except the manifest itself, ordered by name.
    pub files: Vec<SnapshotFile>,
}

impl Manifest {
    /// Returns the total size of the files in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// The encoded manifest with its checksum, as it is stored and sent.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.push(FORMAT);
        for field in [self.id, self.cluster_id, self.applied.term, self.applied.index, self.revision as u64] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        put_varint(&mut out, self.membership.len() as u64);
        out.extend_from_slice(&self.membership);
        put_varint(&mut out, self.files.len() as u64);
        for file in &self.files {
            put_varint(&mut out, file.name.len() as u64);
            out.extend_from_slice(file.name.as_bytes());
            put_varint(&mut out, file.bytes);
            out.extend_from_slice(&file.crc.to_le_bytes());
        }
        let crc = crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a manifest, or says what is wrong with it.
    pub fn decode(bytes: &[u8]) -> std::result::Result<Self, &'static str> {
        let (body, crc) = bytes.split_last_chunk::<4>().ok_or("it ends too early")?;
        if crc32c(body) != u32::from_le_bytes(*crc) {
            return Err("its checksum is wrong");
        }
        let rest = body.strip_prefix(MAGIC).ok_or("it is no manifest")?;
        let (format, mut rest) = rest.split_first().ok_or("it ends too early")?;
        if *format != FORMAT {
            return Err("it is of another version of Daymark");
        }
        Self::decode_fields(&mut rest).filter(|_| rest.is_empty()).ok_or("a field of it is not what it should be")
    }

    fn decode_fields(rest: &mut &[u8]) -> Option<Self> {
        let id = take_u64(rest)?;
        let cluster_id = take_u64(rest)?;
        let applied = LogId { term: take_u64(rest)?, index: take_u64(rest)? };
        let revision = take_u64(rest)? as i64;
        let length = usize::try_from(take_varint(rest)?).ok()?;
        let membership = Bytes::copy_from_slice(take(rest, length)?);
        let count = take_varint(rest).filter(|count| *count <= FILES_MAX)?;
        let mut files: Vec<SnapshotFile> = Vec::new();
        for _ in 0..count {
            let length = take_varint(rest).filter(|length| *length <= NAME_BYTES_MAX)?;
            let name = std::str::from_utf8(take(rest, length as usize)?).ok()?;
            let bytes = take_varint(rest)?;
            let crc = u32::from_le_bytes(take(rest, 4)?.try_into().ok()?);
            if !is_file_name(name) || files.last().is_some_and(|last| *last.name >= *name) {
                return None;
            }
            files.push(SnapshotFile { name: name.into(), bytes, crc });
        }
        // `total_bytes` adds them up.
        files.iter().try_fold(0_u64, |sum, file| sum.checked_add(file.bytes))?;
        Some(Self { id, cluster_id, applied, revision, membership, files })
    }

    /// Writes the manifest as a new file into `dir`, and syncs the file and the directory.
    pub(super) fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let file = disk.open(&dir.join(MANIFEST_FILE), OpenMode::CreateNew)?;
        file.write_at(&self.encode(), 0)?;
        file.sync_all()?;
        disk.sync_dir(dir)
    }

    /// Reads the manifest in `dir`; `None` if there is no such file. A damaged manifest is an error.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(MANIFEST_FILE);
        if !disk.exists(&path)? {
            return Ok(None);
        }
        let file = disk.open(&path, OpenMode::Read)?;
        let length = file.len()?.min(MANIFEST_BYTES_MAX as u64);
        let mut bytes = vec![0; length as usize];
        let count = file.read_at(&mut bytes, 0)?;
        let decoded = Self::decode(&bytes[..count]);
        decoded.map(Some).map_err(|what| StorageError::corrupt(&path, 0, format!("{what}; {REMEDY}")))
    }
}

/// Whether `name` may be the name of a snapshot's file. It must consist of ASCII letters, digits, `.`, `-` and `_`,
/// must not begin with a dot, and must differ from [`MANIFEST_FILE`].
pub(super) fn is_file_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    !name.is_empty() && !name.starts_with('.') && name.bytes().all(plain) && name != MANIFEST_FILE
}

fn take<'a>(rest: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, behind) = rest.split_at_checked(length)?;
    *rest = behind;
    Some(taken)
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(take(rest, 8)?.try_into().ok()?))
}
