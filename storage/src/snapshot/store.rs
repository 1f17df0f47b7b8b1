//! [`SnapshotStore`], through which the raft crate sends and receives snapshots. A snapshot is a copy of the files of a
//! member's backend (RocksDB), with a manifest that lists those files. For sending, the store makes a RocksDB
//! checkpoint and keeps it for a while, so that an interrupted transfer can resume. For receiving, the store writes the
//! arriving bytes to a new directory and verifies them. The caller does the networking.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::manifest::{Manifest, SnapshotFile, is_file_name};
use super::transfer::{Files, Incoming, Received, SnapshotPosition, checksum};
use super::{INCOMING_PREFIX, OUTGOING_PREFIX, read_position};
use crate::backend::{Backend, CopyMode, FLUSH_SPARE_BYTES};
use crate::disk::{Disk, OpenMode};
use crate::mvcc::Keyspace;
use crate::scrub;
use crate::{LogId, Result, StorageError};

/// Maximum number of snapshots that are kept for sending.
pub const OUTGOING_MAX: usize = 2;
/// How long an unused outgoing snapshot or a stalled incoming one is kept, so that its transfer can resume.
pub const KEPT_FOR: Duration = Duration::from_secs(60);
/// How long a snapshot counts as in use after it was last used. The delay is needed because raft may offer a receiver
/// the same snapshot again, if it mistakes it for an older one that it had requested. This must be longer than the
/// interval between calls of [`SnapshotStore::tidy`], which renews the time of snapshots in use.
const IN_USE_AFTER: Duration = Duration::from_secs(10);

/// The outgoing and incoming snapshots of one member. The methods may block on the disk.
///
/// A sender calls [`SnapshotStore::snapshot`] and then [`SnapshotStore::read`]. A receiver calls
/// [`SnapshotStore::receive`], [`SnapshotStore::write`] for each piece, [`SnapshotStore::complete`],
/// [`SnapshotStore::check`], and finally [`Received::install`].
pub struct SnapshotStore {
    // Fixed.
    disk: Arc<dyn Disk>,
    /// The directory that contains the state's directory.
    member: PathBuf,
    cluster_id: u64,
    keyspace: Arc<Keyspace>,
    /// The row of `meta` with raft's membership.
    membership_row: &'static [u8],
    /// Free space that has to remain when a snapshot is received, or is made by copying files.
    free_bytes_min: u64,
    on_damage: OnceLock<OnDamage>,
    // Locked only briefly.
    made: Mutex<Vec<Arc<OutgoingSnapshot>>>,
    /// The last entry that the snapshot in progress will certainly contain.
    begun_at: Mutex<Option<LogId>>,
    incoming: Mutex<IncomingSlot>,
    numbers: AtomicU64,
    /// Only one snapshot is made at a time.
    making: Mutex<()>,
}

type OnDamage = Box<dyn Fn(StorageError) + Send + Sync>;

#[derive(Default)]
struct IncomingSlot {
    /// Number of the current transfer. Older transfers must not write any more.
    transfer_id: u64,
    incoming: Option<Incoming>,
    /// The snapshot that was received last, while it is being verified and installed.
    whole: Weak<Manifest>,
}

/// A snapshot that this member has made to send it to others. Its files are removed when the last reference is dropped.
pub struct OutgoingSnapshot {
    /// The manifest of the snapshot.
    pub manifest: Manifest,
    files: Files,
    /// When it was made or last used, by the clock of the disk.
    used: Mutex<Duration>,
}

impl SnapshotStore {
    /// Creates the store. `member` is the member's directory, which holds the backend's directory and the snapshots.
    /// Outgoing snapshots are checkpoints of the backend of `keyspace`. `membership_row` is the key of raft's
    /// membership in the column family `meta`. A snapshot is refused if receiving or copying its files would leave less
    /// than `free_bytes_min` of free disk space. An outgoing snapshot normally consists of hard links instead of
    /// copies. It then needs much less free space, and may be made with less than `free_bytes_min`.
    pub fn new(
        disk: Arc<dyn Disk>,
        member: impl Into<PathBuf>,
        cluster_id: u64,
        keyspace: Arc<Keyspace>,
        membership_row: &'static [u8],
        free_bytes_min: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            disk,
            member: member.into(),
            cluster_id,
            keyspace,
            membership_row,
            free_bytes_min,
            on_damage: OnceLock::new(),
            made: Mutex::default(),
            begun_at: Mutex::default(),
            incoming: Mutex::default(),
            numbers: AtomicU64::new(0),
            making: Mutex::default(),
        })
    }

    /// Sets what is called when an outgoing snapshot turns out to be damaged. Its files are those of the state, so the
    /// member needs a repair. Only the first call has an effect.
    pub fn on_damage(&self, report: impl Fn(StorageError) + Send + Sync + 'static) {
        self.on_damage.get_or_init(|| Box::new(report));
    }

    fn report_damage(&self, error: &StorageError) {
        if let (Some(_), Some(report)) = (error.damaged_path(), self.on_damage.get()) {
            report(error.clone());
        }
    }

    /// Returns an outgoing snapshot whose last log entry is `least` or a later one. Reuses the newest snapshot if it
    /// meets that condition, or if `least` is `None`. Otherwise makes a new one, whose id is the random number
    /// `random`. Making a snapshot flushes the backend and reads all its files and rows, so that no damage leaves this
    /// member.
    pub fn snapshot(&self, least: Option<LogId>, random: u64) -> Result<Arc<OutgoingSnapshot>> {
        let _making = self.making.lock();
        if let Some(made) = self.kept(least) {
            return Ok(made);
        }
        // The receiver will need the log after this entry, however long it takes to make the snapshot.
        *self.begun_at.lock() = Some(self.keyspace.durable_applied()?.unwrap_or_default());
        let made = self.make(random, least);
        *self.begun_at.lock() = None;
        made.inspect_err(|error| self.report_damage(error))
    }

    /// Reads up to `bytes_max` bytes of `made` at the position `at`, from one file only. The result is empty at the end
    /// of that file, and after the last file.
    pub fn read(&self, made: &OutgoingSnapshot, at: SnapshotPosition, bytes_max: usize) -> Result<Vec<u8>> {
        made.read(at, bytes_max).map_err(StorageError::of_read).inspect_err(|error| self.report_damage(error))
    }

    /// Offers `refused` to nobody any more. Its files are removed when its last transfer ends.
    pub fn discard(&self, refused: Arc<OutgoingSnapshot>) {
        self.made.lock().retain(|made| !Arc::ptr_eq(made, &refused));
    }

    fn kept(&self, least: Option<LogId>) -> Option<Arc<OutgoingSnapshot>> {
        let made = self.made.lock();
        made.last().filter(|made| Some(made.manifest.applied) >= least).cloned()
    }

    /// Removes the outgoing snapshots that were not used for [`KEPT_FOR`], and an incoming one for which no bytes have
    /// arrived for the same time. Call this every few seconds.
    pub fn tidy(&self) {
        let now = self.disk.now();
        let is_needed = |made: &Arc<OutgoingSnapshot>| {
            if Arc::strong_count(made) > 1 {
                *made.used.lock() = now;
            }
            now.saturating_sub(*made.used.lock()) < KEPT_FOR
        };
        let mut made = self.made.lock();
        let (needed, unused) = made.drain(..).partition(is_needed);
        *made = needed;
        drop(made);
        // The lock is released first, because dropping a snapshot removes its files.
        let unused: Vec<Arc<OutgoingSnapshot>> = unused;
        drop(unused);
        let is_left = |incoming: &mut Incoming| now.saturating_sub(incoming.written) >= KEPT_FOR;
        let left = self.incoming.lock().incoming.take_if(is_left);
        if let Some(left) = left {
            tracing::info!(path = %left.files.dir.display(), "removing an incomplete snapshot whose sender has stopped");
        }
    }

    /// Returns the last log entry of the oldest snapshot that is being made or sent; `None` if there is no such
    /// snapshot. The log after this entry must be kept, because the receiver needs it next.
    pub fn oldest_in_use(&self) -> Option<LogId> {
        let now = self.disk.now();
        let is_used = |made: &&Arc<OutgoingSnapshot>| {
            Arc::strong_count(made) > 1 || now.saturating_sub(*made.used.lock()) < IN_USE_AFTER
        };
        let (begun_at, made) = (*self.begun_at.lock(), self.made.lock());
        made.iter().filter(is_used).map(|made| made.manifest.applied).chain(begun_at).min()
    }

    /// Like [`SnapshotStore::oldest_in_use`], but includes the idle snapshots that are kept for a receiver that may
    /// resume.
    pub fn oldest_kept(&self) -> Option<LogId> {
        let (begun_at, made) = (*self.begun_at.lock(), self.made.lock());
        made.iter().map(|made| made.manifest.applied).chain(begun_at).min()
    }

    /// Returns the manifest of the newest outgoing snapshot; `None` if none is kept.
    pub fn newest_made(&self) -> Option<Manifest> {
        self.made.lock().last().map(|made| made.manifest.clone())
    }

    fn make(&self, id: u64, least: Option<LogId>) -> Result<Arc<OutgoingSnapshot>> {
        self.make_space()?;
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let dir = self.member.join(format!("{OUTGOING_PREFIX}{number}"));
        let backend = self.keyspace.backend();
        self.check_space(self.bytes_to_make(&*backend, &dir)?)?;
        let files = Files { disk: self.disk.clone(), dir: dir.clone(), is_kept: false };
        self.keyspace.store_key_counts()?;
        backend.checkpoint(&dir)?;
        let manifest = self.describe(&*backend, &dir, id).map_err(StorageError::of_read)?;
        if Some(manifest.applied) < least {
            let what = format!("a snapshot made at entry {} has to have {least:?} in it", manifest.applied);
            return Err(StorageError::Invariant { what });
        }
        manifest.write(&*self.disk, &dir)?;
        let made = Arc::new(OutgoingSnapshot { manifest, files, used: Mutex::new(self.disk.now()) });
        self.made.lock().push(made.clone());
        Ok(made)
    }

    /// Removes the oldest unused snapshot if there are as many as allowed.
    fn make_space(&self) -> Result<()> {
        let mut made = self.made.lock();
        if made.len() < OUTGOING_MAX {
            return Ok(());
        }
        let Some(idle) = made.iter().position(|made| Arc::strong_count(made) == 1) else {
            return Err(StorageError::Backend { what: format!("{OUTGOING_MAX} snapshots are being sent already") });
        };
        let unused = made.remove(idle);
        drop(made);
        // The lock is released first, because dropping a snapshot removes its files, and the thread
        // "raft" takes this lock, too.
        drop(unused);
        Ok(())
    }

    /// The free space that is needed to make a snapshot in `dir`. With hard links, only the flush takes space. Such a
    /// snapshot must not depend on the reserve: a leader that lacks it keeps little log, so other members need
    /// snapshots more often.
    fn bytes_to_make(&self, backend: &dyn Backend, dir: &Path) -> Result<u64> {
        let size = backend.size()?;
        Ok(match backend.checkpoint_copies_files(dir)? {
            // The memtables are flushed, and their files are then copied with the others.
            true => (size.on_disk_bytes + 2 * size.memtable_bytes).saturating_add(self.free_bytes_min),
            false => size.memtable_bytes + FLUSH_SPARE_BYTES.min(self.free_bytes_min),
        })
    }

    fn check_space(&self, bytes: u64) -> Result<()> {
        match self.disk.has_space(&self.member, bytes) {
            true => Ok(()),
            false => Err(StorageError::Full { path: self.member.clone() }),
        }
    }

    /// Makes the manifest of the checkpoint in `dir`. The position is read from the checkpoint,
    /// because `backend` may be newer.
    fn describe(&self, backend: &dyn Backend, dir: &Path, id: u64) -> Result<Manifest> {
        let copy = backend.open_copy(dir, CopyMode::ReadOnly)?;
        let (position, membership) = read_position(&*copy, self.membership_row)?;
        scrub::verify(&*copy)?;
        drop(copy);
        let nothing = || StorageError::Invariant { what: "a snapshot of a state without entries was asked for".into() };
        let (applied, membership) = (position.applied.ok_or_else(nothing)?, membership.ok_or_else(nothing)?);
        let mut files = Vec::new();
        for name in self.disk.list(dir)? {
            let path = dir.join(&name);
            if !is_file_name(&name) {
                return Err(StorageError::Format { path, what: "a checkpoint has no file of such a name".into() });
            }
            let file = self.disk.open(&path, OpenMode::Read)?;
            let bytes = file.len()?;
            files.push(SnapshotFile { name, bytes, crc: checksum(&*file, bytes)? });
        }
        let (cluster_id, revision) = (self.cluster_id, position.current_revision);
        Ok(Manifest { id, cluster_id, applied, revision, membership: membership.into(), files })
    }

    /// Begins to receive the snapshot that `manifest` describes, or resumes an interrupted transfer of it. The call
    /// cancels any earlier transfer, but keeps the bytes received so far if the snapshot is the same. Returns the
    /// `transfer_id` for [`SnapshotStore::write`] and [`SnapshotStore::complete`], and the position from which the
    /// sender has to continue.
    ///
    /// Fails with [`StorageError::SnapshotBusy`] if this snapshot has already arrived and is being verified or
    /// installed.
    pub fn receive(&self, manifest: Manifest) -> Result<(u64, SnapshotPosition)> {
        if manifest.cluster_id != self.cluster_id {
            let what = format!(
                "a snapshot of cluster {:x} was sent to a member of cluster {:x}",
                manifest.cluster_id, self.cluster_id
            );
            return Err(StorageError::Invariant { what });
        }
        let mut slot = self.incoming.lock();
        if slot.whole.upgrade().is_some_and(|whole| *whole == manifest) {
            return Err(StorageError::SnapshotBusy);
        }
        slot.transfer_id += 1;
        if slot.incoming.as_ref().is_none_or(|incoming| *incoming.manifest != manifest) {
            slot.incoming = None;
            self.check_space(manifest.total_bytes().saturating_add(self.free_bytes_min))?;
            let number = self.numbers.fetch_add(1, Ordering::Relaxed);
            let dir = self.member.join(format!("{INCOMING_PREFIX}{number}"));
            slot.incoming = Some(Incoming::begin(self.disk.clone(), dir, manifest)?);
        }
        let have = slot.incoming.as_mut().map(Incoming::resume).unwrap_or_default();
        Ok((slot.transfer_id, have))
    }

    /// Writes the next `bytes` of a transfer. `at` must be the position where the previous bytes ended. Fails with
    /// [`StorageError::Stopped`] if the transfer was cancelled.
    ///
    /// A disk error discards everything that was received, because after a failed sync any earlier bytes may be lost
    /// even if the next sync succeeds.
    pub fn write(&self, transfer_id: u64, at: SnapshotPosition, bytes: &[u8]) -> Result<()> {
        let mut slot = self.incoming.lock();
        let incoming = slot.current(transfer_id)?;
        incoming.check_due(at, bytes)?;
        let written = incoming.write(bytes);
        let broken = if written.is_err() { slot.incoming.take() } else { None };
        drop(slot);
        // The lock is released first, because dropping the transfer removes its files.
        drop(broken);
        written
    }

    /// Ends a transfer whose bytes have all been written. Makes the snapshot durable, and verifies the length and the
    /// checksum of every file.
    pub fn complete(&self, transfer_id: u64) -> Result<Received> {
        let incoming = {
            let mut slot = self.incoming.lock();
            slot.current(transfer_id)?;
            let incoming = slot.incoming.take();
            slot.whole = incoming.as_ref().map(|incoming| Arc::downgrade(&incoming.manifest)).unwrap_or_default();
            incoming
        };
        incoming.ok_or(StorageError::Stopped)?.complete()
    }

    /// Opens a received snapshot as a database, reads all its rows, and checks that its last applied entry, revision
    /// and membership are those in its manifest. Returns the snapshot if it is intact. Otherwise fails and removes the
    /// snapshot's files.
    pub fn check(&self, received: Received) -> Result<Received> {
        let copy = self.keyspace.backend().open_copy(received.dir(), CopyMode::ReadOnly)?;
        received.check(&*copy, self.membership_row)?;
        Ok(received)
    }
}

impl IncomingSlot {
    fn current(&mut self, transfer_id: u64) -> Result<&mut Incoming> {
        let is_current = self.transfer_id == transfer_id;
        self.incoming.as_mut().filter(|_| is_current).ok_or(StorageError::Stopped)
    }
}

impl OutgoingSnapshot {
    /// Records that a receiver has accepted the snapshot, so that the snapshot counts as in use for ten more seconds.
    /// The log entries that follow a snapshot in use are kept. Do not call this for a receiver that refuses the
    /// snapshot: the sender may repeat its offer forever, and the entries must not be kept that long.
    pub fn note_taken(&self) {
        *self.used.lock() = self.files.disk.now();
    }

    /// See [`SnapshotStore::read`], which also reports damage.
    pub fn read(&self, at: SnapshotPosition, bytes_max: usize) -> Result<Vec<u8>> {
        let Some(entry) = self.manifest.files.get(at.file as usize) else { return Ok(Vec::new()) };
        let path = self.files.dir.join(&entry.name);
        let file = self.files.disk.open(&path, OpenMode::Read)?;
        let length = entry.bytes.saturating_sub(at.offset).min(bytes_max as u64);
        let mut bytes = vec![0; length as usize];
        if file.read_at(&mut bytes, at.offset)? < bytes.len() {
            return Err(StorageError::corrupt(&path, at.offset, "a file of a snapshot became shorter"));
        }
        Ok(bytes)
    }
}
