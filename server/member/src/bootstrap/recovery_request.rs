//! A `--force-new-cluster` that acts once. `daymark member ensure --recover` records it in the data directory, and the
//! next start of the member carries it out.

use std::path::{Path, PathBuf};

use daymark_raft::{MemberInfo, membership_of};
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::disk::{Disk, OpenMode};
use daymark_storage::mvcc::Keyspace;
use daymark_storage::wal::{EntryKind, SalvagedLog};
use daymark_storage::{Result, StorageError, snapshot};

use crate::member::repair::notes::Notes;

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

    /// The voters of the latest membership in the member's state and log. The caller must hold the lock of the data
    /// directory.
    pub fn voters(&self, wal_dir: &Path) -> Result<Vec<MemberInfo>> {
        let (mut stored, mut applied) = (None, None);
        if let Some(state) = snapshot::generations(self.disk, &self.dir)?.pop() {
            let backend = RocksBackend::open(RocksOptions { waits_for_space: false, ..RocksOptions::new(state) })?;
            let (keyspace, _) = Keyspace::open(backend)?;
            (stored, applied) = (keyspace.meta(MEMBERSHIP)?, keyspace.applied());
        }
        SalvagedLog::read(self.disk, wal_dir)?.replay(applied, &mut |entry| {
            if entry.kind == EntryKind::Membership {
                // The stored form of a membership is the id of its entry, followed by the payload.
                stored = Some(
                    [&entry.id.term.to_le_bytes()[..], &entry.id.index.to_le_bytes()[..], &entry.payload[..]].concat(),
                );
            }
            Ok(())
        })?;
        let Some(stored) = stored else { return Ok(Vec::new()) };
        let invalid = |what| StorageError::Invariant { what: format!("membership: {what}") };
        let mut members = membership_of(&stored).map_err(invalid)?.members;
        members.retain(|member| !member.is_learner);
        // `member update` does not change Raft's membership.
        let noted = Notes::in_dir(self.dir.clone()).peers().unwrap_or_default();
        for member in &mut members {
            let urls: Vec<_> = noted.iter().filter(|(id, _)| *id == member.id).map(|(_, url)| url.clone()).collect();
            if !urls.is_empty() {
                member.peer_urls = urls;
            }
        }
        Ok(members)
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
