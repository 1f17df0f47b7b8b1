//! A `--force-new-cluster` that acts once. `daymark member ensure --recover` records it in the data directory, and the
//! next start of the member carries it out.

use std::path::{Path, PathBuf};

use daymark_storage::Result;
use daymark_storage::disk::{Disk, OpenMode};

const DUE_FILE: &str = "recovery-due";
const HANDLED_PREFIX: &str = "recovery-handled-";

/// The recovery requests of one member, which are empty files beside its state.
///
/// A request may stay in the configuration long after the disaster, or return with a rollback. So each has an id, which
/// is remembered once the request has been granted or declined.
pub struct RecoveryRequests<'a> {
    disk: &'a dyn Disk,
    dir: PathBuf,
}

impl<'a> RecoveryRequests<'a> {
    /// Those of the member with this data directory.
    pub fn new(disk: &'a dyn Disk, data_dir: &Path) -> Self {
        Self { disk, dir: data_dir.join("member") }
    }

    /// Whether the request `id` has been granted or declined.
    pub fn is_handled(&self, id: u64) -> Result<bool> {
        self.disk.exists(&self.dir.join(format!("{HANDLED_PREFIX}{id}")))
    }

    /// Records the decision about the request `id`. After a crash in between, the request is decided again.
    pub fn handle(&self, id: u64, is_granted: bool) -> Result<()> {
        self.set(DUE_FILE, is_granted)?;
        self.set(&format!("{HANDLED_PREFIX}{id}"), true)
    }

    /// Whether this start has to remove all other members.
    pub fn is_due(&self) -> Result<bool> {
        self.disk.exists(&self.dir.join(DUE_FILE))
    }

    /// Must succeed before any member can join, or the next start would remove that member, too.
    pub fn finish(&self) -> Result<()> {
        self.set(DUE_FILE, false)
    }

    fn set(&self, name: &str, should_exist: bool) -> Result<()> {
        let path = self.dir.join(name);
        match (self.disk.exists(&path)?, should_exist) {
            (false, false) => return Ok(()),
            (false, true) => {
                self.disk.create_dir_all(&self.dir)?;
                self.disk.open(&path, OpenMode::CreateNew)?.sync_all()?;
            }
            (true, false) => self.disk.remove(&path)?,
            (true, true) => {}
        }
        self.disk.sync_dir(&self.dir)
    }
}
