//! Recovers the newest consistent state from a data directory on which a member refuses to start, such as a copy that
//! was taken while the member ran. `daymark snapshot salvage` saves that state as a snapshot. The directory is only read.

use std::path::Path;
use std::sync::Arc;

use daymark_core::error::Error;
use daymark_core::limits::EXPORT_SORT_BYTES;
use daymark_raft::{AppliedProgress, BATCH_HEADER_BYTES, Committed, EntryBody};
use daymark_state::apply::Applier;
use daymark_state::published::Published;
use daymark_state::published::members::MemberList;
use daymark_state::snapshot_writer::{Export, Exported};
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions, copy_intact};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::mvcc::Keyspace;
use daymark_storage::wal::{EntryKind, SalvagedLog};
use daymark_storage::{Result, StorageError, snapshot};

use crate::bootstrap::pairing::Pairing;
use crate::services::tenant_image::TenantImage;

const NO_LOG: &str = "no log was found, so all writes since the last flush of the database are missing; if the member \
                      had --wal-dir, run this command again with that flag";
const NO_LOG_IN_WAL_DIR: &str = "it holds no readable log: correct --wal-dir, or omit it to salvage only the database";

/// The state after some entry of the member's log, with the effects of all earlier entries.
pub struct Salvaged {
    keyspace: Arc<Keyspace>,
    /// What was damaged or missing, for the operator.
    pub faults: Vec<String>,
}

impl Salvaged {
    /// Builds the state in the empty directory `scratch`. `wal_dir` is the member's `--wal-dir`.
    pub fn recover(data_dir: &Path, wal_dir: Option<&Path>, scratch: &Path) -> Result<Self> {
        let disk = RealDisk::new();
        let member = data_dir.join("member");
        let mut log = SalvagedLog::read(&disk, wal_dir.unwrap_or(&member.join("wal")))?;
        if let Some(wal_dir) = wal_dir {
            let refuse = |what: String| StorageError::Format { path: wal_dir.into(), what };
            let identity = log.identity.ok_or_else(|| refuse(NO_LOG_IN_WAL_DIR.into()))?;
            Pairing::new(&disk, data_dir, wal_dir).check(identity).map_err(|error| refuse(error.cause))?;
        } else if log.identity.is_none() {
            log.faults.push(NO_LOG.into());
        }
        let mut faults = std::mem::take(&mut log.faults);
        // Without a database, a log that is complete from its first entry is enough.
        let mut state = scratch.join("empty");
        for original in snapshot::generations(&disk, &member)?.iter().rev() {
            let copy = scratch.join(original.file_name().unwrap_or_default());
            let describe = |fault: StorageError| {
                let fault = fault.to_string().replace(&*copy.to_string_lossy(), &original.to_string_lossy());
                format!("the latest version of the database cannot be used: {fault}")
            };
            match copy_intact(&disk, original, &copy) {
                Ok(fault) => {
                    faults.extend(fault.map(describe));
                    state = copy;
                    break;
                }
                Err(fault) if fault.damaged_path().is_some() => faults.push(describe(fault)),
                Err(error) => return Err(error),
            }
        }
        let backend = RocksBackend::open(RocksOptions { waits_for_space: false, ..RocksOptions::new(state) })?;
        let (keyspace, writer) = Keyspace::open(backend)?;
        let published = Published::new(keyspace.clone(), 0, 0, Vec::new());
        let mut applier = Applier::open(writer, published, AppliedProgress::default())?;
        log.replay(keyspace.applied(), &mut |entry| {
            let body = match entry.kind {
                EntryKind::Commands => {
                    EntryBody::Commands { bytes: entry.payload.slice(BATCH_HEADER_BYTES..), waiter: None }
                }
                // A restore chooses its own members.
                EntryKind::Blank | EntryKind::Membership => EntryBody::Blank,
            };
            applier.step([Committed { id: entry.id, body }])
        })?;
        let Some(applied) = applier.applied().id else {
            faults.insert(0, "it has neither an intact database nor a log from the first entry on".into());
            return Err(StorageError::Lost { path: data_dir.into(), what: faults.join("; ") });
        };
        if let Some(last) = log.last().filter(|last| last.index > applied.index) {
            let (first, last) = (applied.index + 1, last.index);
            faults.push(format!(
                "entry {first} of the log is missing, so the writes from there to entry {last} are lost"
            ));
        }
        Ok(Self { keyspace, faults })
    }

    /// The revision outside the tenants.
    pub fn revision(&self) -> i64 {
        self.keyspace.current_revision()
    }

    /// Prepares a snapshot with all tenants. Temporary files go to `scratch`.
    pub fn export(&self, scratch: &Path) -> std::result::Result<Exported, Error> {
        let disk = RealDisk::new();
        let export = Export {
            disk: &disk,
            dir: scratch,
            memory_bytes: EXPORT_SORT_BYTES,
            disk_bytes_max: disk.free_bytes(scratch).unwrap_or(0) / 4,
            keyspace: &self.keyspace,
            members: &MemberList::default(),
            check_cancelled: &|| Ok(()),
        };
        export.prepare_with(TenantImage::take(self.keyspace.backend())?.map(|tenants| Box::new(tenants) as _))
    }
}
