//! Replaces a damaged state by a snapshot of another member, while no database is open. The raft crate fetches the
//! bytes, and the server's repair verifies and installs the result.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::transfer::{Incoming, Received, SnapshotPosition};
use super::{INCOMING_PREFIX, Manifest, sort_names, state_dir};
use crate::backend::Backend;
use crate::disk::{Disk, OpenMode};
use crate::{Result, StorageError};

/// The directory in `member` that keeps the last damaged state for an examination. Nothing reads it.
const DAMAGED_DIR: &str = "damaged-state";

/// Free space that has to remain during the transfer, for the vote and the notes. No client writes meanwhile.
const SPARE_BYTES: u64 = 4 << 20;

/// Receives and installs the snapshot for one repair. The caller holds the lock of the data directory.
pub struct Replacement {
    disk: Arc<dyn Disk>,
    member: PathBuf,
    /// The free space below which the repaired member would refuse writes.
    reserve_bytes: u64,
    incoming: Option<Incoming>,
}

impl Replacement {
    /// `member` is the directory that contains the state's directory.
    pub fn new(disk: Arc<dyn Disk>, member: &Path, reserve_bytes: u64) -> Self {
        Self { disk, member: member.into(), reserve_bytes, incoming: None }
    }

    /// Continues with the snapshot of `manifest` if a part of it has arrived, and else begins it. Returns the position
    /// of the next bytes.
    pub fn resume(&mut self, manifest: &Manifest) -> Result<SnapshotPosition> {
        if self.incoming.as_ref().is_none_or(|incoming| *incoming.manifest != *manifest) {
            self.begin(manifest.clone())?;
        }
        Ok(self.incoming.as_mut().map(Incoming::resume).unwrap_or_default())
    }

    /// How many bytes of the current snapshot have arrived.
    pub fn received_bytes(&self) -> u64 {
        self.incoming.as_ref().map_or(0, Incoming::received_bytes)
    }

    /// Begins to receive a snapshot, and discards an earlier one. The damaged state is removed only if the snapshot
    /// does not fit beside it, but fits in its place. Otherwise fails with [`StorageError::Full`].
    pub fn begin(&mut self, manifest: Manifest) -> Result<()> {
        self.incoming = None;
        let (states, leftovers) = sort_names(self.disk.list(&self.member)?);
        leftovers.iter().try_for_each(|name| self.disk.remove_dir(&self.member.join(name)))?;
        let needed = manifest.total_bytes().saturating_add(SPARE_BYTES);
        let states = states.into_iter().map(|generation| state_dir(&self.member, generation));
        let mut removable = Vec::new();
        for dir in [self.member.join(DAMAGED_DIR)].into_iter().chain(states) {
            removable.extend(self.disk.exists(&dir)?.then_some(dir));
        }
        let freed: u64 = removable.iter().map(|dir| self.bytes_in(dir)).sum();
        if !self.disk.has_space(&self.member, needed.saturating_sub(freed)) {
            return Err(StorageError::Full { path: self.member.clone() });
        }
        for dir in removable {
            if !self.disk.has_space(&self.member, needed) {
                tracing::warn!(path = %dir.display(), "removing a damaged state: the snapshot needs its disk space");
                self.disk.remove_dir(&dir)?;
            }
        }
        let dir = self.member.join(format!("{INCOMING_PREFIX}0"));
        self.incoming = Some(Incoming::begin(self.disk.clone(), dir, manifest)?);
        Ok(())
    }

    /// The size of the files in `dir`. One that cannot be opened counts nothing.
    fn bytes_in(&self, dir: &Path) -> u64 {
        let bytes = |name: String| self.disk.open(&dir.join(name), OpenMode::Read)?.len();
        self.disk.list(dir).unwrap_or_default().into_iter().flat_map(bytes).sum()
    }

    /// Writes the next bytes of the snapshot. An error discards it, because a failed sync may have lost earlier bytes.
    pub fn write(&mut self, at: SnapshotPosition, bytes: &[u8]) -> Result<()> {
        let incoming = self.incoming.as_mut().ok_or(StorageError::Stopped)?;
        incoming.check_due(at, bytes)?;
        incoming.write(bytes).inspect_err(|_| self.incoming = None)
    }

    /// Makes the snapshot durable, opens it with `open`, and reads all its rows.
    pub fn verify(
        &mut self,
        membership_row: &[u8],
        open: impl FnOnce(&Path) -> Result<Arc<dyn Backend>>,
    ) -> Result<Received> {
        let received = self.incoming.take().ok_or(StorageError::Stopped)?.complete()?;
        let copy = open(received.dir())?;
        received.check(&*copy, membership_row)?;
        Ok(received)
    }

    /// Makes the snapshot the state. Returns where the damaged state is kept, if there is room for it.
    pub fn install(self, received: Received) -> Result<Option<PathBuf>> {
        let (states, _) = sort_names(self.disk.list(&self.member)?);
        let aside = self.member.join(DAMAGED_DIR);
        if let Some(damaged) = states.last() {
            if self.disk.exists(&aside)? {
                self.disk.remove_dir(&aside)?;
            }
            self.disk.rename(&state_dir(&self.member, *damaged), &aside)?;
        }
        received.install()?;
        if !self.disk.has_space(&self.member, self.reserve_bytes) && self.disk.exists(&aside)? {
            tracing::warn!(path = %aside.display(), "removing the damaged state: writes need its disk space");
            self.disk.remove_dir(&aside)?;
            return Ok(None);
        }
        Ok(states.last().map(|_| aside))
    }
}
