//! Reads etcd's write-ahead log, which has had the same format from 3.4 to 3.7. It never changes the files.
//!
//! ```text
//! file   = frame*, zeros
//! frame  = length (7 bytes, little-endian), 0x80 | padding (1 byte), record, padding to a multiple of 8
//! record = protobuf: kind, CRC-32C of the data of all records so far, data
//! ```
//!
//! The log is append-only. An entry replaces all earlier entries that have the same index or a higher one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use daymark_storage::codec::{crc32c_append, take_varint, u64_at};
use daymark_storage::disk::{Disk, DiskFile, OpenMode};
use daymark_storage::wal::Identity;
use daymark_storage::{LogId, Result, StorageError};
use prost::Message;

use crate::members::ConfState;

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

const FRAME_HEADER_BYTES: usize = 8;
/// An interrupted write ends at a multiple of this.
const SECTOR_BYTES: usize = 512;
/// A record's kind, its checksum and the length of its data take at most this many bytes.
const RECORD_HEADER_BYTES_MAX: usize = 16;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// From etcd 3.5 on.
    #[prost(message, optional, tag = "3")]
    conf_state: Option<ConfState>,
}

#[derive(Message)]
struct RaftEntry {
    /// 0 for a request, and 1 for a membership change.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// Where a record is. Later records compare greater.
#[derive(Copy, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RecordPosition {
    file: usize,
    offset: usize,
    length: usize,
}

/// An entry without its data, which [`EtcdLog::data`] reads.
pub struct Entry {
    pub id: LogId,
    pub is_membership_change: bool,
    position: RecordPosition,
}

/// The log of one etcd member, as etcd would recover it.
#[derive(Default)]
pub struct EtcdLog {
    pub identity: Identity,
    /// The latest term that the member has seen.
    pub term: u64,
    /// Entries up to this index are committed. Later ones may be, because etcd does not sync this number.
    pub commit: u64,
    /// The last entry of the newest Raft snapshot; zeros if there is none.
    pub snapshot: LogId,
    /// Raft's members at `snapshot`, if the log has them.
    pub(crate) conf_state: Option<ConfState>,
    /// The entries after `snapshot`, without a gap.
    pub entries: Vec<Entry>,
    /// Whether the newest file lacks the unused space that etcd allocates, as it does if the end of the log is lost.
    pub ends_abruptly: bool,
    files: Vec<(PathBuf, Arc<dyn DiskFile>)>,
    snapshots: Vec<(LogId, RecordPosition, Option<ConfState>)>,
    checksum: u32,
}

impl EtcdLog {
    /// Reads and checks all files in `dir`. Holds one file, which has about 64 MB, in memory at a time.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self> {
        let lost = |what: &str| StorageError::Lost { path: dir.into(), what: what.into() };
        let names = log_files(disk, dir)?;
        if names.windows(2).any(|pair| pair[1].0 - pair[0].0 != 1) {
            return Err(lost("a file of the log is missing"));
        }
        let mut log = Self::default();
        for (_, name) in &names {
            let path = dir.join(name);
            let file = disk.open(&path, OpenMode::Read)?;
            let mut bytes = vec![0; file.len()? as usize];
            file.read_at(&mut bytes, 0)?;
            let is_newest = log.files.len() + 1 == names.len();
            log.read_file(&bytes.into(), &path, is_newest)?;
            log.files.push((path, file));
        }
        // A snapshot counts only once the commit index has reached it.
        let newest = log.snapshots.drain(..).filter(|(id, ..)| id.index <= log.commit).max_by_key(|(id, ..)| id.index);
        let (snapshot, position, conf_state) = newest.ok_or_else(|| lost("the beginning of the log is missing"))?;
        // A snapshot from the leader replaces a log that contradicts it.
        let is_replaced = log.entries.iter().any(|entry| entry.id.index == snapshot.index && entry.id != snapshot);
        log.entries.retain(|entry| entry.id.index > snapshot.index && (!is_replaced || entry.position > position));
        log.snapshot = snapshot;
        log.conf_state = conf_state;
        if log.last().index - snapshot.index != log.entries.len() as u64 || log.last().index < log.commit {
            return Err(lost("entries of the log are missing"));
        }
        Ok(log)
    }

    /// The id of the last entry.
    pub fn last(&self) -> LogId {
        self.entries.last().map_or(self.snapshot, |entry| entry.id)
    }

    /// The entries after `index`.
    pub fn after(&self, index: u64) -> &[Entry] {
        &self.entries[self.entries.partition_point(|entry| entry.id.index <= index)..]
    }

    /// Reads the request or the membership change of `entry`.
    pub fn data(&self, entry: &Entry) -> Result<Bytes> {
        let RecordPosition { file, offset, length } = entry.position;
        let (path, file) = &self.files[file];
        let mut bytes = vec![0; length];
        file.read_at(&mut bytes, offset as u64)?;
        let decoded = Record::decode(Bytes::from(bytes)).and_then(|record| RaftEntry::decode(record.data));
        let same = decoded.ok().filter(|read| LogId { term: read.term, index: read.index } == entry.id);
        Ok(same.ok_or_else(|| StorageError::corrupt(path, offset as u64, "it has changed since it was read"))?.data)
    }

    /// Makes the log durable. A killed etcd may have left its last entries in the page cache.
    pub fn sync(&self) -> Result<()> {
        self.files.iter().try_for_each(|(_, file)| file.sync_data())
    }

    fn read_file(&mut self, bytes: &Bytes, path: &Path, is_newest: bool) -> Result<()> {
        let written = written_bytes(bytes);
        self.ends_abruptly = written + FRAME_HEADER_BYTES >= bytes.len();
        if written == 0 {
            return Err(StorageError::corrupt(path, 0, "the file has no records"));
        }
        let mut at = 0;
        while at < written {
            let corrupt = |what: &str| StorageError::corrupt(path, at as u64, what);
            let offset = at + FRAME_HEADER_BYTES;
            let header = bytes.get(at..offset).ok_or_else(|| corrupt("the file ends within a frame"))?;
            let length = (u64_at(header, 0) & (u64::MAX >> 8)) as usize;
            let record = bytes.get(offset..offset + length).and_then(|part| Record::decode(bytes.slice_ref(part)).ok());
            // The first record of the oldest file carries the checksum of the files that etcd has deleted.
            let is_first = at == 0 && self.files.is_empty();
            match record.filter(|record| is_first || record.checksum == crc32c_append(self.checksum, &record.data)) {
                Some(record) => {
                    let position = RecordPosition { file: self.files.len(), offset, length };
                    self.add(record, position).map_err(corrupt)?;
                }
                None if is_newest && is_torn(bytes, offset, length, written) => break,
                None => return Err(corrupt("the record is damaged")),
            }
            at = offset + length + usize::from(header[7] & 7);
        }
        Ok(())
    }

    fn add(&mut self, record: Record, position: RecordPosition) -> std::result::Result<(), &'static str> {
        let unreadable = |_| "the record cannot be decoded";
        self.checksum = record.checksum;
        match record.kind {
            ENTRY => {
                let RaftEntry { kind, term, index, .. } = RaftEntry::decode(record.data).map_err(unreadable)?;
                if !matches!(kind, 0 | 1) {
                    return Err("the entry is of an unknown kind");
                }
                while self.entries.pop_if(|replaced| replaced.id.index >= index).is_some() {}
                self.entries.push(Entry { id: LogId { term, index }, is_membership_change: kind == 1, position });
            }
            HARD_STATE => {
                let state = HardState::decode(record.data).map_err(unreadable)?;
                self.term = state.term;
                self.commit = state.commit;
            }
            SNAPSHOT => {
                let Snapshot { index, term, conf_state } = Snapshot::decode(record.data).map_err(unreadable)?;
                self.snapshots.push((LogId { term, index }, position, conf_state));
            }
            METADATA => {
                let Metadata { member_id, cluster_id } = Metadata::decode(record.data).map_err(unreadable)?;
                self.identity = Identity { cluster_id, member_id };
            }
            CHECKSUM if record.data.is_empty() => {}
            _ => return Err("the record is of an unknown kind"),
        }
        Ok(())
    }
}

/// The sequence numbers and names of etcd's log files in `wal_dir`, in order. Those of Daymark have no dash.
pub fn log_files(disk: &dyn Disk, wal_dir: &Path) -> Result<Vec<(u64, String)>> {
    let numbered = |name: String| {
        let (sequence, _first_index) = name.strip_suffix(".wal")?.split_once('-')?;
        Some((u64::from_str_radix(sequence, 16).ok()?, name))
    };
    let names = if disk.exists(wal_dir)? { disk.list(wal_dir)? } else { Vec::new() };
    Ok(names.into_iter().filter_map(numbered).collect())
}

/// The length of `bytes` without the zeros at its end.
fn written_bytes(mut bytes: &[u8]) -> usize {
    while let Some(shorter) = bytes.strip_suffix(&[0; 4096]) {
        bytes = shorter;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Whether the invalid record at `offset` is the beginning of an interrupted write, with nothing behind it. etcd also
/// accepts a hole with data behind it, but that may as well be a lost sector before acknowledged entries.
fn is_torn(bytes: &[u8], offset: usize, length: usize, written: usize) -> bool {
    if written.next_multiple_of(SECTOR_BYTES).min(bytes.len()) >= offset + length {
        return false;
    }
    // A damaged length would swallow the records behind it. The record states its length, too.
    let own_length = || {
        let mut rest = &bytes[offset..];
        // Three fields, each with a tag. The last number is the length of the data.
        let data_bytes = (0..6).try_fold(0, |_, _| take_varint(&mut rest))?;
        (bytes.len() - offset - rest.len()).checked_add(data_bytes as usize)
    };
    written <= offset + RECORD_HEADER_BYTES_MAX || own_length() == Some(length)
}

#[cfg(test)]
mod tests {
    use daymark_storage::sim_disk::SimDisk;

    use super::*;

    fn entry(term: u64, index: u64) -> (i64, Vec<u8>) {
        (ENTRY, RaftEntry { kind: 0, term, index, data: vec![7; 600].into() }.encode_to_vec())
    }

    fn commit(commit: u64) -> (i64, Vec<u8>) {
        (HARD_STATE, HardState { term: 9, commit }.encode_to_vec())
    }

    fn snapshot(term: u64, index: u64) -> (i64, Vec<u8>) {
        (SNAPSHOT, Snapshot { index, term, conf_state: None }.encode_to_vec())
    }

    fn file(records: &[(i64, Vec<u8>)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut checksum = 0;
        for (kind, data) in [(CHECKSUM, Vec::new()), snapshot(0, 0)].iter().chain(records) {
            checksum = crc32c_append(checksum, data);
            let record = Record { kind: *kind, checksum, data: data.clone().into() }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            bytes.extend((record.len() as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
            bytes.extend(record.into_iter().chain(vec![0; padding]));
        }
        bytes.resize(4096, 0);
        bytes
    }

    fn ids(bytes: &[u8]) -> Result<String> {
        let disk = SimDisk::new(1);
        disk.create_dir_all("/wal".as_ref())?;
        disk.open("/wal/0-0.wal".as_ref(), OpenMode::CreateNew)?.write_at(bytes, 0)?;
        let log = EtcdLog::read(&disk, "/wal".as_ref())?;
        Ok(log.entries.iter().fold(log.snapshot.to_string(), |text, entry| format!("{text} {}", entry.id)))
    }

    #[test]
    fn entries_and_committed_snapshots_replace_entries() {
        for (more, expected) in [
            (vec![entry(2, 2)], Some("0-0 1-1 2-2")),
            (vec![commit(2), snapshot(1, 2)], Some("1-2 1-3")),
            (vec![snapshot(2, 2), commit(2)], Some("2-2")),
            (vec![snapshot(2, 8), commit(8), entry(2, 9)], Some("2-8 2-9")),
            (vec![snapshot(2, 8)], Some("0-0 1-1 1-2 1-3")),
            (vec![entry(1, 5)], None),
            (vec![commit(4)], None),
        ] {
            let records = [vec![entry(1, 1), entry(1, 2), entry(1, 3)], more].concat();
            assert_eq!(ids(&file(&records)).ok().as_deref(), expected);
        }
    }

    #[test]
    fn only_an_interrupted_write_shortens_the_log() {
        let whole = file(&[entry(1, 1), entry(1, 2), entry(1, 3), commit(1)]);
        let mut torn = whole.clone();
        torn[1536..].fill(0);
        assert_eq!(ids(&torn).unwrap(), "0-0 1-1 1-2");
        let mut with_hole = whole.clone();
        with_hole[1024..1536].fill(0);
        assert!(ids(&with_hole).is_err());
        for offset in 0..written_bytes(&whole) {
            let mut flipped = whole.clone();
            flipped[offset] ^= 0x10;
            assert!(ids(&flipped).ok().is_none_or(|ids| ids == "0-0 1-1 1-2 1-3"), "at {offset}");
        }
    }
}
