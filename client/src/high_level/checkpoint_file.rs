//! The file in which a `Checkpoint` keeps the keys of a store. All functions block. `docs/formats/checkpoint.md`
//! describes the bytes.

use std::{
    collections::HashMap,
    fs::{self, DirBuilder, File, Permissions, TryLockError},
    io::{self, ErrorKind},
    mem,
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use daymark_api::mvccpb::{Event, event::EventType};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const FILE_NAME: &str = "store.checkpoint";
const TEMPORARY_NAME: &str = "store.checkpoint.new";
/// The seed of the first checksum, so that a file of another format counts as damaged.
const FORMAT: u64 = 1;
/// A frame ends after the event that fills this size.
const FRAME_BYTES: usize = 256 << 10;
/// The length and the checksum of a frame.
const HEADER_BYTES: u64 = 16;
/// A smaller file is not worth compacting.
const COMPACTED_BYTES_MIN: u64 = 1 << 20;
/// A store that was just dropped, or whose process was just killed, holds the lock for a moment longer.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A directory that no other store can use while this value exists.
pub(super) struct Directory {
    path: PathBuf,
    handle: File,
}

/// A log of commits. The first has all keys at one revision, and each later one has the events up to a later revision.
///
/// ```text
///   [ all keys at 40 ][ events to 47 ][ events to 52 ][ torn or unacknowledged ]
///                    ^ base_bytes                     ^ end
/// ```
///
/// The log is compacted into one commit once it has doubled, so the bytes written are proportional to the changes.
pub(super) struct Log {
    file: File,
    bookmark_id: i64,
    /// The revision of the commit before `end`.
    revision: i64,
    base_bytes: u64,
    end: u64,
    /// The checksum of the frame before `end`. It seeds the next one, so that a missing frame is detected.
    checksum: u64,
}

/// A part of a commit.
#[derive(Message)]
struct Frame {
    #[prost(int64, tag = "1")]
    bookmark_id: i64,
    /// The revision of the commit in its last frame, and otherwise 0.
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(message, repeated, tag = "3")]
    events: Vec<Event>,
}

impl Directory {
    /// Creates the directory if necessary, and locks it.
    pub(super) fn lock(path: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let handle = File::open(path)?;
        if handle.metadata()?.permissions().mode() & 0o002 != 0 {
            return Err(io::Error::other("all users can write to it; use a subdirectory"));
        }
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match handle.try_lock() {
                Ok(()) => return Ok(Self { path: path.canonicalize()?, handle }),
                Err(TryLockError::Error(error)) => return Err(error),
                Err(_) if Instant::now() > deadline => return Err(io::Error::other("another store is using it")),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }

    pub(super) fn has_log(&self) -> bool {
        self.path.join(FILE_NAME).exists()
    }

    /// Visits the events up to the commit of `revision`. Returns `None` if the log has no such commit of this bookmark.
    pub(super) fn read(
        &self,
        bookmark_id: i64,
        revision: i64,
        mut visit: impl FnMut(Event) -> io::Result<()>,
    ) -> io::Result<Option<Log>> {
        let file = File::options().read(true).write(true).open(self.path.join(FILE_NAME))?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        let file_bytes = file.metadata()?.len();
        let mut log = Log::new(file, bookmark_id);
        loop {
            let frame = log.read_frame(file_bytes)?;
            if frame.bookmark_id != bookmark_id || frame.revision > revision {
                return Ok(None);
            }
            frame.events.into_iter().try_for_each(&mut visit)?;
            if log.revision == revision {
                return Ok(Some(log));
            }
            if frame.revision != 0 && log.end == file_bytes {
                return Ok(None);
            }
        }
    }

    /// Atomically replaces the log with one whose only commit has the events that `fill` pushes.
    pub(super) fn replace(
        &self,
        bookmark_id: i64,
        revision: i64,
        fill: impl FnOnce(&mut Commit<'_>) -> io::Result<()>,
    ) -> io::Result<Log> {
        let temporary = self.path.join(TEMPORARY_NAME);
        // A crash may have left it. If it cannot be removed, its creation reports that.
        let _ = fs::remove_file(&temporary);
        let mut log = Log::new(File::options().write(true).create_new(true).mode(0o600).open(&temporary)?, bookmark_id);
        log.append(revision, fill).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        fs::rename(temporary, self.path.join(FILE_NAME))?;
        self.handle.sync_all()?;
        Ok(log)
    }

    /// Merges the commits of `log` if it has doubled. It is read twice, so that the values need not fit into memory.
    pub(super) fn compact_if_due(&self, log: Log) -> io::Result<Log> {
        if log.end < COMPACTED_BYTES_MIN.max(2 * log.base_bytes) {
            return Ok(log);
        }
        let Log { bookmark_id, revision, .. } = log;
        let key_of = |event: &Event| event.kv.as_ref().map_or_else(Vec::new, |pair| pair.key.to_vec());
        let mut remaining = HashMap::<_, u64>::new();
        let count = |event| {
            *remaining.entry(key_of(&event)).or_default() += 1;
            Ok(())
        };
        self.read(bookmark_id, revision, count)?.ok_or(ErrorKind::InvalidData)?;
        self.replace(bookmark_id, revision, |commit| {
            let keep_last = |event: Event| {
                let remaining = remaining.get_mut(&key_of(&event)).ok_or(ErrorKind::InvalidData)?;
                *remaining -= 1;
                if *remaining == 0 && event.r#type() == EventType::Put { commit.push(&event) } else { Ok(()) }
            };
            self.read(bookmark_id, revision, keep_last)?.ok_or(ErrorKind::InvalidData)?;
            Ok(())
        })
    }
}

impl Log {
    fn new(file: File, bookmark_id: i64) -> Self {
        Self { file, bookmark_id, revision: 0, base_bytes: 0, end: 0, checksum: FORMAT }
    }

    /// Writes a commit with the events that `fill` pushes, and syncs it. After an error, the log must be read again.
    pub(super) fn append(
        &mut self,
        revision: i64,
        fill: impl FnOnce(&mut Commit<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.file.set_len(self.end)?;
        let mut commit = Commit { log: self, events: Vec::new() };
        fill(&mut commit)?;
        commit.write_frame(revision)?;
        self.file.sync_data()
    }

    fn read_frame(&mut self, file_bytes: u64) -> io::Result<Frame> {
        let damaged = || io::Error::new(ErrorKind::InvalidData, format!("invalid frame at offset {}", self.end));
        let room = file_bytes.checked_sub(self.end + HEADER_BYTES).ok_or_else(damaged)?;
        let mut header = [[0; 8]; 2];
        self.file.read_exact_at(header.as_flattened_mut(), self.end)?;
        let [length, checksum] = header.map(u64::from_le_bytes);
        if length > room {
            return Err(damaged());
        }
        let mut body = vec![0; length as usize];
        self.file.read_exact_at(&mut body, self.end + HEADER_BYTES)?;
        if xxh3_64_with_seed(&body, self.checksum) != checksum {
            return Err(damaged());
        }
        let frame = Frame::decode(Bytes::from(body)).map_err(|_| damaged())?;
        self.pass_frame(length, checksum, frame.revision);
        Ok(frame)
    }

    fn pass_frame(&mut self, length: u64, checksum: u64, revision: i64) {
        self.end += HEADER_BYTES + length;
        self.checksum = checksum;
        if self.revision == 0 {
            self.base_bytes = self.end;
        }
        self.revision = self.revision.max(revision);
    }
}

/// A commit that is being written.
pub(super) struct Commit<'a> {
    log: &'a mut Log,
    /// The encoded field `events` of the next frame.
    events: Vec<u8>,
}

impl Commit<'_> {
    pub(super) fn push(&mut self, event: &Event) -> io::Result<()> {
        // Concatenated protobuf messages are read as one.
        Frame { events: vec![event.clone()], ..Frame::default() }.encode(&mut self.events)?;
        if self.events.len() < FRAME_BYTES { Ok(()) } else { self.write_frame(0) }
    }

    fn write_frame(&mut self, revision: i64) -> io::Result<()> {
        let log = &mut *self.log;
        let mut body = mem::take(&mut self.events);
        Frame { bookmark_id: log.bookmark_id, revision, events: Vec::new() }.encode(&mut body)?;
        let length = body.len() as u64;
        let checksum = xxh3_64_with_seed(&body, log.checksum);
        log.file.write_all_at([length, checksum].map(u64::to_le_bytes).as_flattened(), log.end)?;
        log.file.write_all_at(&body, log.end + HEADER_BYTES)?;
        log.pass_frame(length, checksum, revision);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::mvccpb::KeyValue;

    use super::*;

    fn put(key: &'static str, bytes: usize) -> Event {
        let pair = KeyValue { key: key.into(), value: vec![7; bytes].into(), ..Default::default() };
        Event { kv: Some(pair), ..Default::default() }
    }

    fn events(directory: &Directory, bookmark_id: i64, revision: i64) -> Option<Vec<Event>> {
        let mut events = Vec::new();
        let collect = |event| {
            events.push(event);
            Ok(())
        };
        directory.read(bookmark_id, revision, collect).ok()??;
        Some(events)
    }

    #[test]
    fn only_intact_commits_are_read() {
        let home = tempfile::tempdir().unwrap();
        let directory = Directory::lock(home.path()).unwrap();
        let mut log = directory.replace(1, 5, |commit| commit.push(&put("a", 3))).unwrap();
        log.append(8, |commit| commit.push(&put("b", 3))).unwrap();
        assert_eq!(events(&directory, 1, 8).unwrap(), [put("a", 3), put("b", 3)]);
        for (bookmark_id, revision) in [(2, 8), (1, 4), (1, 6), (1, 9)] {
            assert_eq!(events(&directory, bookmark_id, revision), None);
        }
        let path = home.path().join(FILE_NAME);
        let intact = fs::read(&path).unwrap();
        for offset in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[offset] ^= 0x10;
            for damaged in [&flipped[..], &intact[..offset]] {
                fs::write(&path, damaged).unwrap();
                assert_eq!(events(&directory, 1, 8), None, "{offset}");
                assert_eq!(events(&directory, 1, 5).is_some(), offset as u64 >= log.base_bytes, "{offset}");
            }
        }
        let mut log = directory.read(1, 5, |_| Ok(())).unwrap().unwrap();
        log.append(7, |commit| commit.push(&put("c", 0))).unwrap();
        assert_eq!(events(&directory, 1, 7).unwrap(), [put("a", 3), put("c", 0)]);
    }

    #[test]
    fn a_log_is_compacted_when_it_has_doubled() {
        let home = tempfile::tempdir().unwrap();
        let directory = Directory::lock(home.path()).unwrap();
        let keys = [put("stays", 1_000_000), put("goes", 1)];
        let mut log = directory.replace(1, 1, |commit| keys.iter().try_for_each(|it| commit.push(it))).unwrap();
        log.append(2, |commit| commit.push(&Event { r#type: EventType::Delete.into(), ..put("goes", 0) })).unwrap();
        for revision in 3..=6 {
            log.append(revision, |commit| commit.push(&put("busy", 300_000 + revision as usize))).unwrap();
            log = directory.compact_if_due(log).unwrap();
            assert_eq!(log.end == log.base_bytes, revision == 6);
        }
        assert!(events(&directory, 1, 6).unwrap() == [put("stays", 1_000_000), put("busy", 300_006)]);
    }
}
