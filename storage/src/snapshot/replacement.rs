//! Replaces a damaged state by a snapshot of another member, while no database is open. The raft crate fetches the
//! bytes, and the server's repair verifies and installs the result.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::transfer::{Incoming, Received, SnapshotPosition};
use super::{INCOMING_PREFIX, Manifest, sort_names, state_dir};
use crate::backend::Backend;
use crate::disk::Disk;
use crate::scrub::ScrubPosition;
use crate::{Result, StorageError};

/// The directory in `member` that keeps the last damaged state for an examination. Nothing reads it.
const DAMAGED_DIR: &str = "damaged-state";

/// Receives and installs the snapshot for one repair. The caller holds the lock of the data directory.
pub struct Replacement {
    disk: Arc<dyn Disk>,
    member: PathBuf,
    /// Free space that has to remain.
    reserve_bytes: u64,
    incoming: Option<Incoming>,
}

impl Replacement {
    /// `member` is the directory that contains the state's directory.
    pub fn new(disk: Arc<dyn Disk>, member: &Path, reserve_bytes: u64) -> Self {
        Self { disk, member: member.into(), reserve_bytes, incoming: None }
    }

    /// Begins to receive a snapshot, and discards an earlier one. The damaged state is removed only if the snapshot
    /// does not fit beside it.
    pub fn begin(&mut self, manifest: Manifest) -> Result<()> {
        self.incoming = None;
        let (states, leftovers) = sort_names(self.disk.list(&self.member)?);
        leftovers.iter().try_for_each(|name| self.disk.remove_dir(&self.member.join(name)))?;
        let needed = manifest.total_bytes().saturating_add(self.reserve_bytes);
        let states = states.into_iter().map(|generation| state_dir(&self.member, generation));
        for dir in [self.member.join(DAMAGED_DIR)].into_iter().chain(states) {
            if !self.disk.has_space(&self.member, needed) && self.disk.exists(&dir)? {
                tracing::warn!(path = %dir.display(), "removing a damaged state: the snapshot needs its disk space");
                self.disk.remove_dir(&dir)?;
            }
        }
        let dir = self.member.join(format!("{INCOMING_PREFIX}0"));
        self.incoming = Some(Incoming::begin(self.disk.clone(), dir, manifest)?);
        Ok(())
    }

    /// Writes the next bytes of the snapshot.
    pub fn write(&mut self, at: SnapshotPosition, bytes: &[u8]) -> Result<()> {
        let incoming = self.incoming.as_mut().ok_or(StorageError::Stopped)?;
        incoming.check_due(at, bytes)?;
        incoming.write(bytes)
    }

    /// Makes the snapshot durable, opens it with `open`, and reads all its rows. The checksums in the manifest are not
    /// enough: the sender has computed them from its files, which may be damaged, too.
    pub fn verify(
        &mut self,
        membership_row: &[u8],
        open: impl FnOnce(&Path) -> Result<Arc<dyn Backend>>,
    ) -> Result<Received> {
        let received = self.incoming.take().ok_or(StorageError::Stopped)?.complete()?;
        let copy = open(received.dir())?;
        received.check(&*copy, membership_row)?;
        ScrubPosition::default().read(&*copy, u64::MAX)?;
        Ok(received)
    }

    /// Makes the snapshot the state. Returns where the damaged state is kept, if there still was one.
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
        Ok(states.last().map(|_| aside))
    }
}
