//! Opens a member's storage during its start: locks the data directory, and opens Raft's write-ahead log and the
//! database with the applied state. Also sets up the other parts that use the disk: the monitor of free space, Raft's
//! snapshots for other members, and the snapshots that clients download.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Instant;

use daymark_core::failure::{Failure, OnFatal};
use daymark_core::limits::{self, MemorySplit};
use daymark_state::apply::registry::Registry;
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_state::published::Published;
use daymark_storage::backend::{Backend, MemBackend};
use daymark_storage::disk::{DirLock, Disk};
use daymark_storage::mvcc::{Caches, Keyspace};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::snapshot::{self, SnapshotStore};
use daymark_storage::wal::{self, Identity, Recovered, Vote, Wal, WalOptions};
use daymark_storage::{LogId, StorageError};

use super::{WAL_QUEUE_BYTES_MAX, WAL_SEGMENT_BYTES};
use crate::background::disk_space::{Directory, DiskSpaceWatch};
use crate::bootstrap::identity;
use crate::bootstrap::pairing::Pairing;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::services::snapshot::Snapshots;

/// Where a member keeps its log and its state.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Medium {
    /// The real file system and RocksDB.
    #[cfg(feature = "rocksdb")]
    Disk,
    /// A simulated disk and a database in memory, for tests.
    Memory,
}

impl Medium {
    /// Creates the file system for this medium. For `Memory`, each call returns a new, empty one.
    pub(super) fn disk(self) -> Arc<dyn Disk> {
        match self {
            #[cfg(feature = "rocksdb")]
            Self::Disk => Arc::new(daymark_storage::disk::RealDisk::new()),
            Self::Memory => Arc::new(SimDisk::new(0)),
        }
    }

    fn segment_bytes(self, config: &Config) -> u64 {
        if self != Self::Memory {
            return WAL_SEGMENT_BYTES;
        }
        // Log files take memory here, so they just fit the largest entry: a full command batch and one more request.
        let entry_bytes = limits::COMMAND_BATCH_BYTES_MAX + config.max_request_bytes + limits::MESSAGE_OVERHEAD_BYTES;
        (entry_bytes as u64).next_multiple_of(1 << 20).min(WAL_SEGMENT_BYTES)
    }

    #[cfg_attr(not(feature = "rocksdb"), expect(unused_variables, reason = "only RocksDB has settings"))]
    fn open_backend(self, dir: PathBuf, memory: &MemorySplit) -> Result<Arc<dyn Backend>, StartError> {
        match self {
            #[cfg(feature = "rocksdb")]
            Self::Disk => {
                use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
                use rustix::process::{Resource, getrlimit};
                let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
                let backend = RocksBackend::open(RocksOptions {
                    memory_budget_bytes: memory.backend_bytes as usize,
                    merge_bytes: memory.merge_bytes as usize,
                    files_open_max: limits::backend_files_max(files_max) as i32,
                    ..RocksOptions::new(dir)
                })?;
                backend.lower_compaction_priority();
                Ok(backend)
            }
            Self::Memory => Ok(MemBackend::new()),
        }
    }
}

/// The opened write-ahead log and database. The starting member hands the fields to the threads that use them.
pub(super) struct Storage {
    /// The keys and their history, for readers.
    pub(super) keyspace: Arc<Keyspace>,
    /// The only writer of `keyspace`. It goes to the apply thread, which executes committed entries.
    pub(super) writer: daymark_storage::mvcc::Writer,
    /// The write-ahead log.
    pub(super) wal: Wal,
    /// Writes and syncs the log. The caller has to run this worker on a thread.
    pub(super) worker: wal::WalWorker,
    /// What was found in the log when it was opened.
    pub(super) recovered: Recovered,
    /// If the database was created from a snapshot, the last log entry that this snapshot covers; otherwise `None`.
    pub(super) installed: Option<LogId>,
}

impl Storage {
    /// Opens the write-ahead log and then the database. If the log is damaged, nothing on the disk is changed.
    /// `identity` has the ids of the cluster and the member. `memory` has the sizes of the caches.
    pub(super) fn open(
        config: &Config,
        medium: Medium,
        disk: Arc<dyn Disk>,
        identity: Identity,
        memory: &MemorySplit,
    ) -> Result<Self, StartError> {
        let begun = Instant::now();
        Pairing::new(&*disk, &config.data_dir, &wal_dir(config)).adopt_log(identity)?;
        let options = WalOptions {
            segment_bytes: medium.segment_bytes(config),
            tail_bytes_max: memory.wal_tail_bytes,
            queue_bytes_max: WAL_QUEUE_BYTES_MAX,
            unsafe_no_fsync: config.unsafe_no_fsync,
            salt: rand::random(),
            ..WalOptions::new(wal_dir(config), identity)
        };
        let (wal, worker, recovered) = Wal::open(disk.clone(), options)?;
        if let Some(cut) = &recovered.cut {
            let (path, offset, bytes) = (cut.path.display(), cut.offset, cut.bytes);
            tracing::warn!(%path, offset, bytes, "cut the torn end of the log: writes that were never acknowledged");
        }
        let log_ms = begun.elapsed().as_millis() as u64;
        let place = snapshot::recover(&*disk, &member_dir(config))?;
        let backend = medium.open_backend(place.dir, memory)?;
        let caches = Caches::new(memory.read_cache_bytes as usize, config.has_key_index);
        let (keyspace, writer) = Keyspace::open_with(backend, caches)?;
        let (revision, state_ms) = (keyspace.current_revision(), begun.elapsed().as_millis() as u64 - log_ms);
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        // After a crash, some entries are in the log only. The revision rises as they are applied.
        let entries_to_apply = index(recovered.last).saturating_sub(index(keyspace.applied()));
        tracing::info!(revision, entries_to_apply, log_ms, state_ms, "opened log and state");
        Ok(Self { keyspace, writer, wal, worker, recovered, installed: place.installed })
    }
}

/// Creates the empty log for a state that was made without Raft, and whose last entry is `applied`. An interrupted call
/// can be repeated.
pub fn create_log(
    disk: Arc<dyn Disk>,
    dir: &Path,
    identity: Identity,
    applied: LogId,
    segment_bytes: u64,
) -> daymark_storage::Result<()> {
    let options = WalOptions { segment_bytes, salt: rand::random(), ..WalOptions::new(dir, identity) };
    let (log, worker, _) = Wal::open(disk, options)?;
    // Whoever waits for the log gets its error.
    let running = wal::run(worker, drop);
    let (sender, results) = mpsc::channel();
    let done = |sender: mpsc::Sender<daymark_storage::Result<()>>| Box::new(move |result| _ = sender.send(result));
    let vote = Vote { term: applied.term, voted_for: Some(identity.member_id), committed: false };
    log.save_vote(vote, done(sender.clone()))?;
    log.release(applied)?;
    log.stop(done(sender));
    for _ in 0..2 {
        results.recv().map_err(|_| StorageError::Stopped)??;
    }
    running.join().map_err(|_| StorageError::Stopped)
}

/// Gives state and log a new pair id, so that earlier copies of either no longer fit. Call this only after Raft has
/// accepted both, or a wrong start would separate the log from its real state. A failure does not stop the member,
/// which has to start on a full volume, too.
pub(super) fn renew_pairing(config: &Config, disk: &dyn Disk, identity: Identity) {
    if let Err(error) = Pairing::new(disk, &config.data_dir, &wal_dir(config)).renew(identity, rand::random()) {
        let (error, remedy) = (error.cause, error.remedy);
        tracing::warn!(error, remedy, "state and log keep their pair id: an older copy of either may go unnoticed");
    }
}

/// The directory that holds the state and Raft's snapshots: `member` in the data directory.
fn member_dir(config: &Config) -> PathBuf {
    config.data_dir.join("member")
}

/// The directory of the write-ahead log: `--wal-dir`, or else `member/wal` in the data directory.
pub fn wal_dir(config: &Config) -> PathBuf {
    config.wal_dir.clone().unwrap_or_else(|| member_dir(config).join("wal"))
}

/// Creates the data directory if it is missing, and locks it against other processes. Fails without a change if the
/// directory holds data that Daymark cannot use.
pub(super) fn lock_data_dir(disk: &dyn Disk, dir: &Path) -> Result<DirLock, StartError> {
    identity::refuse_unusable(disk, dir)?;
    disk.create_dir_all(dir)?;
    Ok(disk.lock(dir)?)
}

/// Creates the monitor of free disk space for the state and the log. Warns of small volumes.
pub(super) fn disk_space_watch(
    config: &Config,
    published: &Arc<Published>,
    disk: Arc<dyn Disk>,
    wal: Wal,
) -> DiskSpaceWatch {
    // Either may be a symbolic link or a mount point, and so lie on another volume than the data directory.
    let (state, log) = (directory(&*disk, member_dir(config)), directory(&*disk, wal_dir(config)));
    state.warn_if_small();
    // Most often both are on one volume, for which one warning is enough.
    if log.volume_bytes != state.volume_bytes {
        log.warn_if_small();
    }
    let free_bytes = Box::new(move |path: &Path| disk.free_bytes(path));
    DiskSpaceWatch {
        published: published.clone(),
        directories: vec![state, log],
        free_bytes,
        log_has_space: Box::new(move || wal.check_space().is_ok()),
    }
}

/// A directory and the reserve on its volume. The size of the volume may be unknown.
fn directory(disk: &dyn Disk, path: PathBuf) -> Directory {
    let volume_bytes = disk.volume_bytes(&path).unwrap_or(u64::MAX);
    Directory::on_volume(path, volume_bytes)
}

/// Creates the store of Raft snapshots. A leader sends such a snapshot to a member that cannot catch up from the log.
pub(super) fn state_snapshots(
    config: &Config,
    disk: &Arc<dyn Disk>,
    published: Arc<Published>,
    on_fatal: OnFatal,
) -> Arc<SnapshotStore> {
    let dir = member_dir(config);
    let reserve_bytes = directory(&**disk, dir.clone()).reserve_bytes;
    let store = SnapshotStore::new(
        disk.clone(),
        dir,
        published.cluster_id,
        published.keyspace.clone(),
        MEMBERSHIP,
        reserve_bytes,
    );
    store.on_damage(move |error| {
        // A member publishes its client URLs once it has a state.
        let members = published.known_members();
        if members.iter().any(|member| member.id != published.member_id && !member.client_ur_ls.is_empty()) {
            return on_fatal(Failure::from(error).in_part("snapshot"));
        }
        let others = members.iter().filter(|member| member.id != published.member_id);
        let removals: Vec<_> = others.map(|member| format!("`daymark member remove {:x}`", member.id)).collect();
        let remedy = format!(
            "remove the members that wait for it, with {}. Keep this member's data directory, and restore a backup \
             into a new one with `daymark backup restore`",
            removals.join(" and ")
        );
        tracing::error!(%error, remedy, "the state is damaged, and no other member has one: it is sent to nobody");
    });
    store
}

/// Creates the service that exports snapshots to clients (`etcdctl snapshot save`). The service keeps its temporary
/// files in the data directory. It leaves a reserve of free space on that volume, so that the member still accepts
/// writes.
pub(super) fn snapshots(config: &Config, disk: Arc<dyn Disk>, registry: Arc<Registry>) -> Snapshots {
    let dir = config.data_dir.clone();
    let reserve_bytes = directory(&*disk, dir.clone()).reserve_bytes;
    // What is written until the next check must not reach the reserve.
    Snapshots::new(disk, dir, reserve_bytes + limits::EXPORT_SORT_BYTES as u64, registry)
}
