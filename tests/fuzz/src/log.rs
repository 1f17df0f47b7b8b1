//! The files of the write-ahead log. A refused log is not changed. An accepted one yields consecutive entries, takes a
//! further entry, and has that entry and its vote when it is opened again.
//!
//! Each part of an input is a record: a byte that says which, and its bytes as in `docs/formats/wal.md`. The harness
//! sets checksums and links, unless that byte has the bit [`AS_IT_IS`].

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use daymark_storage::codec::{crc32c, crc32c_append, put_u32_at, u32_at, u64_at};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::{EntryKind, Identity, LogEntry, Recovered, StepOutcome, Vote, Wal, WalOptions, WalWorker};
use daymark_storage::{LogId, Result, StorageError};

use crate::Target;
use crate::input::{join, padded, parts, tagged, trimmed};

pub const TARGET: Target = Target { name: "log", harness, seeds, memory_mib_max: 8 };

/// The first one fills both copies, a further one replaces the second copy.
const SUPERBLOCK: u8 = 0;
const MARK: u8 = 1;
/// The header of a segment. The frames that follow belong to it.
const SEGMENT: u8 = 2;
const FRAME: u8 = 3;
pub const AS_IT_IS: u8 = 0x80;

const DIR: &str = "/wal";
const SEGMENT_BYTES: usize = 4096;
const SEGMENTS_MAX: usize = 16;
const SECTOR_BYTES: usize = 512;
const SECOND_COPY: usize = 16 << 10;
const FRAME_HEADER_BYTES: usize = 48;
const SUPERBLOCK_EPOCH_AT: usize = 72;
const FRAME_EPOCH_AT: usize = 44;

fn open(disk: &SimDisk) -> Result<(Wal, WalWorker, Recovered)> {
    let options = WalOptions::new(DIR, Identity { cluster_id: 1, member_id: 2 });
    Wal::open(Arc::new(disk.clone()), WalOptions { segment_bytes: SEGMENT_BYTES as u64, ..options })
}

fn work(worker: &mut WalWorker) -> Result<()> {
    while let StepOutcome::Worked(_) = worker.step()? {}
    Ok(())
}

/// A superblock or the header of a segment, whose checksums are alike.
fn sector(bytes: &[u8], is_sealed: bool) -> Vec<u8> {
    let mut sector = padded(bytes, SECTOR_BYTES);
    if is_sealed {
        let checksum = crc32c_append(crc32c(&sector[..12]), &sector[16..]);
        put_u32_at(&mut sector, 12, checksum);
    }
    sector
}

/// The checksum that `frame` needs at `offset` of `segment`.
fn frame_checksum(segment: &[u8], offset: usize, frame: &[u8]) -> u32 {
    let seed = u64_at(segment, 16) ^ u64_at(segment, 96);
    let position = u64_at(segment, 40).wrapping_add(offset as u64);
    crc32c_append(crc32c(&[seed.to_le_bytes(), position.to_le_bytes()].concat()), &frame[4..])
}

fn files(input: &[u8]) -> BTreeMap<String, Vec<u8>> {
    let (mut files, mut segments) = (BTreeMap::new(), Vec::<Vec<u8>>::new());
    // The checksum of the last frame or header.
    let mut chain = 0;
    for (kind, bytes) in parts(input).into_iter().filter_map(<[u8]>::split_first) {
        let is_sealed = kind & AS_IT_IS == 0;
        match (kind & 3, segments.last_mut()) {
            (SUPERBLOCK, _) => {
                let copy = sector(bytes, is_sealed);
                let file = files.entry("superblock".into()).or_insert_with(|| padded(&copy, 2 * SECOND_COPY));
                file[SECOND_COPY..][..SECTOR_BYTES].copy_from_slice(&copy);
            }
            (MARK, newest) => {
                let mut mark = padded(bytes, 32);
                if let Some(newest) = newest.filter(|_| is_sealed) {
                    put_u32_at(&mut mark, 24, u32_at(newest, 12));
                    let checksum = crc32c(&mark[..28]);
                    put_u32_at(&mut mark, 28, checksum);
                }
                files.insert("durable-mark".into(), mark);
            }
            (FRAME, Some(segment)) => {
                let mut frame = padded(bytes, bytes.len().max(FRAME_HEADER_BYTES).next_multiple_of(8));
                if is_sealed {
                    put_u32_at(&mut frame, 4, bytes.len().saturating_sub(FRAME_HEADER_BYTES) as u32);
                    put_u32_at(&mut frame, 12, chain);
                    chain = frame_checksum(segment, segment.len(), &frame);
                    put_u32_at(&mut frame, 0, chain);
                }
                segment.extend(frame);
            }
            (SEGMENT, before) => {
                let mut header = padded(bytes, SECTOR_BYTES);
                if is_sealed && before.is_some() {
                    put_u32_at(&mut header, 64, chain);
                }
                let header = sector(&header, is_sealed);
                chain = u32_at(&header, 12);
                segments.push(header);
            }
            _ => {}
        }
    }
    let named = |segment: &Vec<u8>| (format!("{:016x}.wal", u64_at(segment, 16)), padded(segment, SEGMENT_BYTES));
    files.extend(segments.iter().take(SEGMENTS_MAX).map(named));
    files
}

/// Whether `error` rests on a valid frame that `input` has brought, of the epoch that the opening of the log on `disk`
/// has drawn. A member draws it at random, so nobody can write such a frame in advance. Here it is the next number.
fn rests_on_foreseen_epoch(error: &StorageError, input: &[u8], disk: &SimDisk) -> Option<bool> {
    let StorageError::Corrupt { path, what, .. } = error else { return None };
    let offset: usize = what.split_once("the frame at offset ")?.1.split_once(' ')?.0.parse().ok()?;
    let on_disk = |name: &Path| disk.contents().into_iter().find(|(path, _)| path.ends_with(name)).map(|file| file.1);
    let (segment, superblock) = (on_disk(path)?, on_disk("superblock".as_ref())?);
    let given = files(input).remove(path.file_name()?.to_str()?)?;
    // Only the header: the opening may have cleared a part of the payload.
    let header = given.get(offset..offset + FRAME_HEADER_BYTES)?;
    let frame = segment.get(offset..offset + (FRAME_HEADER_BYTES + u32_at(header, 4) as usize).next_multiple_of(8))?;
    let is_valid = frame.starts_with(header) && u32_at(header, 0) == frame_checksum(&segment, offset, frame);
    Some(is_valid && u32_at(header, FRAME_EPOCH_AT) == u32_at(&superblock, SUPERBLOCK_EPOCH_AT))
}

fn harness(input: &[u8]) -> bool {
    let disk = SimDisk::new(0);
    for (name, bytes) in files(input) {
        disk.set_content(&Path::new(DIR).join(name), Some(bytes));
    }
    let Ok((wal, mut worker, recovered)) = open(&disk) else {
        assert_eq!(disk.written_bytes(), 0, "a refused log was changed");
        return false;
    };
    let end = recovered.last.map_or(0, |last| last.index + 1);
    let mut last_read = None;
    for index in end.saturating_sub(64)..end {
        let entries = wal.entries(index, end, 256).unwrap_or_default();
        assert!(entries.iter().zip(index..).all(|(entry, index)| entry.id.index == index));
        last_read = entries.last().map(|entry| entry.id);
    }
    let is_all_released = recovered.released.map(|id| id.index) == recovered.last.map(|id| id.index);
    assert_eq!(last_read, recovered.last.filter(|_| !is_all_released), "the last entry is neither there nor released");

    let id = LogId { term: recovered.last.map_or(1, |last| last.term), index: end };
    let entry = LogEntry { id, kind: EntryKind::Commands, payload: "new".into() };
    wal.append(vec![entry.clone()], Box::new(|_| {})).and_then(|()| work(&mut worker)).expect("a further entry");
    let (wal, _worker, again) = match open(&disk.after_process_exit()) {
        Ok(opened) => opened,
        // The numbers of this log were just below their limit.
        Err(error) if error.to_string().contains("impossible number") => return false,
        Err(error) if rests_on_foreseen_epoch(&error, input, &disk) == Some(true) => return false,
        Err(error) => panic!("the log cannot be opened again: {error}"),
    };
    assert_eq!((again.last, again.vote), (Some(id), recovered.vote));
    assert_eq!(wal.entries(end, end + 1, 256).ok(), Some(vec![entry]));
    recovered.last.is_some()
}

/// The input that describes the log on `disk`.
fn input_of(disk: &SimDisk) -> Vec<u8> {
    let mut records = Vec::new();
    for (path, file) in disk.contents() {
        match path.file_name().and_then(|name| name.to_str()).expect("a name") {
            "superblock" => records.push(tagged(SUPERBLOCK, trimmed(&file[..SECTOR_BYTES]))),
            "durable-mark" => records.push(tagged(MARK, &file)),
            name if name.ends_with(".wal") => {
                records.push(tagged(SEGMENT, &file[..104]));
                let mut rest = &file[SECTOR_BYTES..];
                while rest.len() >= FRAME_HEADER_BYTES && rest[8] != 0 {
                    let length = FRAME_HEADER_BYTES + u32_at(rest, 4) as usize;
                    records.push(tagged(FRAME, &rest[..length]));
                    rest = &rest[length.next_multiple_of(8)..];
                }
            }
            _ => {}
        }
    }
    join(records)
}

fn seeds() -> Vec<Vec<u8>> {
    let id = |term, index| LogId { term, index };
    let entry = |term, index, bytes| LogEntry {
        id: id(term, index),
        kind: EntryKind::Commands,
        payload: vec![1; bytes].into(),
    };
    let disk = SimDisk::new(0);
    let (wal, mut worker, _) = open(&disk).expect("a new log");
    let steps: [&dyn Fn() -> Result<()>; 8] = [
        &|| wal.append(vec![entry(1, 0, 0), entry(1, 1, 5)], Box::new(|_| {})),
        &|| wal.save_vote(Vote { term: 2, voted_for: Some(2), committed: true }, Box::new(|_| {})),
        &|| wal.truncate_after(Some(id(1, 0)), Box::new(|_| {})),
        &|| wal.append(vec![entry(2, 1, 8), entry(2, 2, 1)], Box::new(|_| {})),
        &|| wal.release(id(1, 0)),
        // This entry begins a second segment.
        &|| wal.append(vec![entry(2, 3, 3300)], Box::new(|_| {})),
        &|| wal.release(id(2, 2)),
        &|| {
            wal.stop(Box::new(|_| {}));
            Ok(())
        },
    ];
    let mut seeds = Vec::new();
    for step in steps {
        step().and_then(|()| work(&mut worker)).expect("a valid step");
        seeds.push(input_of(&disk));
        worker.mark_durable();
    }
    seeds
}
