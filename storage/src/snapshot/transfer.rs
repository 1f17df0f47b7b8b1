//! The receiving side of a raft snapshot, on disk. A snapshot is a copy of the leader's RocksDB files, with a manifest
//! that lists those files. `SnapshotStore` passes the arriving bytes to an `Incoming`. The `Incoming` writes the files
//! in the order of the manifest, syncs them and verifies their checksums. The result is a [`Received`] snapshot. The
//! server installs that snapshot by a rename, which makes the snapshot's directory the member's new database (its
//! *state*).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::manifest::Manifest;
use super::{read_position, sort_names, state_dir};
use crate::backend::Backend;
use crate::codec::crc32c_append;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::scrub;
use crate::{Result, StorageError};

/// A received file is synced each time it has grown by this many bytes, because one large sync at the end would delay
/// other syncs on the same disk, such as those of the log.
const SYNC_BYTES: u64 = 8 << 20;
/// Bytes per read when a file is verified.
const CHECK_BYTES: usize = 1 << 20;

/// Owns the directory of an incoming or outgoing snapshot, and removes the directory with its content on drop.
pub(super) struct Files {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    /// Set once the snapshot has been installed as the state. The directory is then not removed.
    pub is_kept: bool,
}

impl Drop for Files {
    fn drop(&mut self) {
        if self.is_kept || !self.disk.exists(&self.dir).unwrap_or(false) {
            return;
        }
        if let Err(error) = self.disk.remove_dir(&self.dir) {
            tracing::warn!(%error, "cannot remove the files of a snapshot; the next start will");
        }
    }
}

/// A byte position in a snapshot, whose files are transferred one after the other.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotPosition {
    /// The index of the file in the manifest's list of files.
    pub file: u32,
    /// The offset in that file, in bytes.
    pub offset: u64,
}

/// A snapshot that is being received.
pub(super) struct Incoming {
    pub manifest: Arc<Manifest>,
    /// Where the next bytes belong.
    at: SnapshotPosition,
    /// The file that is being written.
    open: Option<Arc<dyn DiskFile>>,
    /// The directory that the files are written to.
    pub files: Files,
    /// When bytes last arrived or the transfer was resumed, by the clock of [`Disk::now`].
    pub written: Duration,
}

impl Incoming {
    /// Creates the directory `dir` and writes the manifest into it.
    pub fn begin(disk: Arc<dyn Disk>, dir: PathBuf, manifest: Manifest) -> Result<Self> {
        let files = Files { disk, dir, is_kept: false };
        files.disk.create_dir_all(&files.dir)?;
        manifest.write(&*files.disk, &files.dir)?;
        let written = files.disk.now();
        let mut begun =
            Self { manifest: Arc::new(manifest), at: SnapshotPosition::default(), open: None, files, written };
        begun.skip_complete()?;
        Ok(begun)
    }

    /// Records that the sender is active again, and returns the position from which it has to continue.
    pub fn resume(&mut self) -> SnapshotPosition {
        self.written = self.files.disk.now();
        self.at
    }

    pub fn received_bytes(&self) -> u64 {
        self.manifest.files.iter().take(self.at.file as usize).map(|file| file.bytes).sum::<u64>() + self.at.offset
    }

    /// Checks that `at` is the position that is expected next, and that `bytes` fit into the file at that position.
    pub fn check_due(&self, at: SnapshotPosition, bytes: &[u8]) -> Result<()> {
        let entry = self.manifest.files.get(self.at.file as usize);
        let fits = entry.is_some_and(|entry| self.at.offset + bytes.len() as u64 <= entry.bytes);
        if at == self.at && fits {
            return Ok(());
        }
        let what = format!("bytes at {at:?} of a snapshot came when those at {:?} were due", self.at);
        Err(StorageError::Invariant { what })
    }

    /// Appends `bytes`, which have passed [`Incoming::check_due`], to the current file. Moves on to the next file when
    /// the current file is complete.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let at = self.at;
        let file = match &self.open {
            Some(file) => file.clone(),
            None => self.create(at.file)?,
        };
        file.write_at(bytes, at.offset)?;
        self.written = self.files.disk.now();
        self.at.offset += bytes.len() as u64;
        if self.at.offset / SYNC_BYTES != at.offset / SYNC_BYTES {
            file.sync_data()?;
        }
        self.skip_complete()
    }

    fn create(&mut self, number: u32) -> Result<Arc<dyn DiskFile>> {
        let path = self.files.dir.join(&self.manifest.files[number as usize].name);
        let file = self.files.disk.open(&path, OpenMode::CreateNew)?;
        self.open = Some(file.clone());
        Ok(file)
    }

    /// Syncs and closes complete files, and creates empty ones.
    fn skip_complete(&mut self) -> Result<()> {
        while let Some(entry) = self.manifest.files.get(self.at.file as usize) {
            if self.at.offset < entry.bytes {
                return Ok(());
            }
            let file = match self.open.take() {
                Some(file) => file,
                None => self.create(self.at.file)?,
            };
            file.sync_all()?;
            self.open = None;
            self.at = SnapshotPosition { file: self.at.file + 1, offset: 0 };
        }
        Ok(())
    }

    /// Syncs the directory, reads all files again, and compares their lengths and checksums with the manifest. Fails if
    /// bytes are missing or differ.
    pub fn complete(self) -> Result<Received> {
        if (self.at.file as usize) < self.manifest.files.len() {
            let what = format!("a snapshot was called whole when it had come up to {:?}", self.at);
            return Err(StorageError::Invariant { what });
        }
        let Files { disk, dir, .. } = &self.files;
        disk.sync_dir(dir)?;
        for entry in &self.manifest.files {
            let path = dir.join(&entry.name);
            let file = disk.open(&path, OpenMode::Read)?;
            if file.len()? != entry.bytes || checksum(&*file, entry.bytes)? != entry.crc {
                return Err(StorageError::corrupt(&path, 0, "it is not what its sender's manifest says"));
            }
        }
        Ok(Received { manifest: self.manifest, files: self.files })
    }
}

/// A received snapshot that is complete, durable and verified. Its files are removed when it is
/// dropped, unless it is installed.
pub struct Received {
    manifest: Arc<Manifest>,
    files: Files,
}

impl Received {
    /// The manifest of the snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The directory that holds the snapshot's files.
    pub fn dir(&self) -> &Path {
        &self.files.dir
    }

    /// Reads all rows of `copy`, and checks that its last applied entry, revision and membership match the manifest.
    /// `copy` is this snapshot, opened as a database. `membership_row` is the key of the membership in the column
    /// family `meta`. The checksums in the manifest are not enough: the sender has computed them from its own files.
    pub(super) fn check(&self, copy: &dyn Backend, membership_row: &[u8]) -> Result<()> {
        let (position, membership) = read_position(copy, membership_row)?;
        let (applied, revision) = (Some(self.manifest.applied), self.manifest.revision);
        if (position.applied, position.current_revision) == (applied, revision)
            && membership.as_deref() == Some(&self.manifest.membership[..])
        {
            return scrub::verify(copy);
        }
        let what = format!(
            "a snapshot holds entry {:?} and revision {}, its manifest says {applied:?} and {revision}",
            position.applied, position.current_revision
        );
        Err(StorageError::Invariant { what })
    }

    /// Makes the snapshot the member's state by renaming its directory, and returns the new path. State directories are
    /// numbered, and a restart uses the one with the greatest number. The snapshot's directory gets the next number.
    /// The directory of the previous state stays, because reads may still use it.
    pub fn install(mut self) -> Result<PathBuf> {
        let Files { disk, dir, is_kept } = &mut self.files;
        let member = dir.parent().expect("it is a directory of the member's");
        let (states, _) = sort_names(disk.list(member)?);
        let place = state_dir(member, states.last().copied().unwrap_or(0) + 1);
        // Files may have been added or removed since the snapshot was received.
        disk.sync_dir(dir)?;
        disk.rename(dir, &place)?;
        *is_kept = true;
        disk.sync_dir(member)?;
        Ok(place)
    }
}

/// Returns the CRC-32C of the first `length` bytes of `file`, or of the whole file if it is shorter.
pub(super) fn checksum(file: &dyn DiskFile, length: u64) -> Result<u32> {
    let mut buffer = vec![0; CHECK_BYTES.min(length as usize)];
    let (mut crc, mut at) = (0, 0);
    while at < length {
        let wanted = buffer.len().min((length - at) as usize);
        let count = file.read_at(&mut buffer[..wanted], at)?;
        if count == 0 {
            break;
        }
        crc = crc32c_append(crc, &buffer[..count]);
        at += count as u64;
    }
    Ok(crc)
}
