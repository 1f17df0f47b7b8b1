//! The `Snapshot` method of the Maintenance service. It streams the whole state as a database file in etcd's format,
//! followed by the file's SHA-256 checksum.
//!
//! A snapshot is made in two steps, each on a thread of its own. The first step reads the state to plan the database
//! file, and may write temporary files. The second step generates the database file no faster than the client reads, so
//! that file is never stored as a whole.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use aws_lc_rs::digest;
use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::memory::Use;
use daymark_core::request::{MessageParts, Sink};
use daymark_core::version::CLUSTER_VERSION;
use daymark_state::apply::registry::Registry;
use daymark_state::published::{DiskSpace, Published, tenancy};
use daymark_state::snapshot_writer::{Export, Exported, MESSAGE_BYTES};
use daymark_storage::disk::Disk;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::maintenance::Maintenance;
use super::tenant_image::TenantImage;
use crate::pool::long_work::aside;

/// `Snapshot` calls that are served at the same time, such as scheduled backups and a manual one. Others wait.
pub const SNAPSHOTS_MAX: usize = 4;
/// The clients of tenants have so many turns of their own, so that slow ones cannot delay the host's backups. Each sorts
/// in a quarter of the memory.
const SNAPSHOTS_OF_TENANTS_MAX: usize = 8;
/// How often the files that the snapshot of a tenant holds are looked at.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A call gives way to one that waits if its client has read nothing for this long.
const STALLED_MAX: Duration = Duration::from_secs(5);
/// Until the file begins, the client gets a message without data at this interval. So it can tell a long preparation
/// from a member that hangs, and no proxy closes the stream as idle.
const PREPARING_INTERVAL: Duration = Duration::from_secs(2);
/// A `Snapshot` call fails once the free disk space has been below the reserve for this time.
pub const SNAPSHOT_LOW_SPACE_MAX: Duration = Duration::from_secs(60);
/// How often the disk space is checked within `SNAPSHOT_LOW_SPACE_MAX`.
pub const SNAPSHOT_SPACE_CHECKS: u32 = 60;
/// The files for that sort may use this part of the free space above the reserve: a quarter. Values that do not fit are
/// read twice, which is slower.
pub const EXPORT_SPACE_PARTS: u64 = 4;

/// The settings and limits for `Snapshot` calls, including how many run at a time. A member has one instance.
pub struct Snapshots {
    pub disk: Arc<dyn Disk>,
    /// The directory for temporary files.
    pub dir: PathBuf,
    /// The free space that temporary files must leave on the volume of `dir`.
    pub free_bytes_min: u64,
    /// A running snapshot is aborted if disk space stays low for this long.
    pub low_space_max: Duration,
    /// The tenants, which a snapshot of the cluster includes.
    registry: Arc<Registry>,
    of_host: Turns,
    of_tenants: Turns,
}

struct Turns {
    permits: Semaphore,
    /// The number of calls that wait for one.
    waiting: AtomicUsize,
}

impl Snapshots {
    /// Creates the settings. Temporary files go into `dir`, and must leave `free_bytes_min` bytes free on that volume.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, free_bytes_min: u64, registry: Arc<Registry>) -> Self {
        let turns = |count| Turns { permits: Semaphore::new(count), waiting: AtomicUsize::new(0) };
        let (of_host, of_tenants) = (turns(SNAPSHOTS_MAX), turns(SNAPSHOTS_OF_TENANTS_MAX));
        Self { disk, dir, free_bytes_min, low_space_max: SNAPSHOT_LOW_SPACE_MAX, registry, of_host, of_tenants }
    }
}

impl Turns {
    async fn take(&self) -> Result<SemaphorePermit<'_>, Error> {
        struct Waiting<'a>(&'a AtomicUsize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        self.permits.acquire().await.map_err(|_| Error::Stopped)
    }

    /// Completes once the caller has waited for [`STALLED_MAX`], and another call waits for its turn.
    async fn is_in_the_way(&self) {
        tokio::time::sleep(STALLED_MAX).await;
        while self.waiting.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(STALLED_MAX / 10).await;
        }
    }
}

impl Maintenance {
    /// Pushes a snapshot into `sink`. First waits if too many snapshots are running. Fails with
    /// [`Error::NoSpaceForSnapshot`] if the disk is too full. `is_host` says that the caller is the host, if the store is
    /// a tenant.
    pub async fn snapshot(&self, sink: &Sink, is_host: bool) -> Result<(), Error> {
        let (begun, (pieces, made)) = (Instant::now(), mpsc::channel(1));
        let is_guest = self.published.tenant.is_some() && !is_host;
        let turns = if is_guest { &self.snapshots.of_tenants } else { &self.snapshots.of_host };
        let memory_bytes = Use::JobBuffer.bytes() / if is_guest { 4 } else { 1 };
        let maker =
            SnapshotMaker { published: self.published.clone(), place: self.snapshots.clone(), memory_bytes, pieces };
        let preparing = async {
            // Held to the end of the stream, because a snapshot keeps history and may use disk space until then.
            let turn = turns.take().await?;
            self.exports.run(move || maker.prepare().map(|exported| (maker, exported))).await.map(|made| (turn, made))
        };
        let (_turn, (maker, exported)) = tokio::select! {
            prepared = preparing => prepared?,
            () = self.report_preparing(sink) => return Ok(()),
        };
        let (total_bytes, revision) = (exported.byte_len(), exported.revision());
        tracing::info!(
            total_bytes,
            revision,
            took_ms = begun.elapsed().as_millis() as u64,
            "sending database snapshot to client"
        );
        // This does not wait for other exports, which may have slow clients.
        let making = aside(move || maker.make(&exported));
        // If this ends, the other thread ends, too, because nobody takes its pieces.
        let sending = async {
            tokio::select! {
                is_sent = send(made, total_bytes, sink, turns) => Ok(is_sent),
                () = self.holds_beyond_quota(), if is_guest => Err(Error::SnapshotTooSlow),
                () = self.disk_space_stays_low() => Err(Error::NoSpaceForSnapshot),
            }
        };
        let (made, is_sent) = tokio::join!(making, sending);
        if !is_sent? {
            return Ok(());
        }
        made?;
        let took = begun.elapsed();
        self.published.durations.snapshot.lock().observe_duration(took);
        tracing::info!(total_bytes, took_ms = took.as_millis() as u64, "successfully sent database snapshot to client");
        Ok(())
    }

    /// Sends messages without data, and completes when the client has gone. They have an estimate of the remaining bytes,
    /// because a client may take 0 for the end.
    async fn report_preparing(&self, sink: &Sink) {
        while !sink.is_closed() {
            tokio::time::sleep(PREPARING_INTERVAL).await;
            push(sink, Bytes::new(), self.estimated_bytes().max(1));
        }
    }

    /// The size of the data that a snapshot has. A tenant that is not open yet does not count.
    fn estimated_bytes(&self) -> u64 {
        let tenants = if self.published.tenant.is_none() { self.snapshots.registry.all() } else { Vec::new() };
        let stores = tenants.iter().filter_map(|slot| slot.opened()).chain([&self.published]);
        stores.map(|store| store.size.data_bytes()).sum()
    }

    /// Completes once a snapshot that begins now may keep more than the tenant's quota in the files: the tenant has
    /// written that much, and has compacted it, so that it no longer counts.
    async fn holds_beyond_quota(&self) {
        let keyspace = &self.published.keyspace;
        let (written_bytes, revision) = (keyspace.written_bytes(), keyspace.current_revision());
        loop {
            tokio::time::sleep(HOLD_CHECK_INTERVAL).await;
            let quota_bytes = tenancy::limit(self.published.quota_bytes(-1));
            if keyspace.compact_revision() > revision && keyspace.written_bytes() - written_bytes > quota_bytes {
                return;
            }
        }
    }

    /// Completes once disk space has been low for [`Snapshots::low_space_max`]. The caller must then abort its snapshot
    /// or other long read, because such a read keeps compactions from freeing space. A shorter period of low space is
    /// tolerated, because RocksDB briefly needs extra space whenever it merges files.
    pub async fn disk_space_stays_low(&self) {
        let low_space_max = self.snapshots.low_space_max;
        let mut ample = Instant::now();
        while ample.elapsed() <= low_space_max {
            tokio::time::sleep(low_space_max / SNAPSHOT_SPACE_CHECKS).await;
            if self.published.disk_space() == DiskSpace::Ok {
                ample = Instant::now();
            }
        }
    }
}

/// Produces a snapshot on threads that may wait, as long as somebody takes its pieces.
struct SnapshotMaker {
    published: Arc<Published>,
    place: Arc<Snapshots>,
    /// For sorting.
    memory_bytes: usize,
    pieces: mpsc::Sender<Bytes>,
}

impl SnapshotMaker {
    fn prepare(&self) -> Result<Exported, Error> {
        let place = &self.place;
        let free_bytes = place.disk.free_bytes(&place.dir).unwrap_or(0);
        let export = Export {
            disk: &*place.disk,
            dir: &place.dir,
            memory_bytes: self.memory_bytes,
            disk_bytes_max: free_bytes.saturating_sub(place.free_bytes_min) / EXPORT_SPACE_PARTS,
            keyspace: &self.published.keyspace,
            members: &self.published.members.load_full(),
            check_cancelled: &|| self.may_write(),
        };
        // A snapshot of the cluster has all its tenants.
        let is_cluster = self.published.tenant.is_none();
        let tenants = if is_cluster { TenantImage::take(self.published.keyspace.backend())? } else { None };
        export.prepare_with(tenants.map(|tenants| Box::new(tenants) as _))
    }

    /// Writes the file and its checksum.
    fn make(&self, exported: &Exported) -> Result<(), Error> {
        let mut hasher = digest::Context::new(&digest::SHA256);
        exported.write(&|| self.check_wanted(), &mut |pages| {
            hasher.update(&pages);
            self.pass_on(pages.into())
        })?;
        self.pass_on(Bytes::copy_from_slice(hasher.finish().as_ref()))
    }

    fn pass_on(&self, bytes: Bytes) -> Result<(), Error> {
        self.pieces.blocking_send(bytes).map_err(|_| Error::Canceled)
    }

    /// Called while temporary files are written.
    fn may_write(&self) -> Result<(), Error> {
        self.check_wanted()?;
        let place = &self.place;
        let has_room = self.published.disk_space() == DiskSpace::Ok
            && place.disk.free_bytes(&place.dir).is_ok_and(|free| free >= place.free_bytes_min);
        if has_room { Ok(()) } else { Err(Error::NoSpaceForSnapshot) }
    }

    fn check_wanted(&self) -> Result<(), Error> {
        if self.pieces.is_closed() { Err(Error::Canceled) } else { Ok(()) }
    }
}

/// Sends the pieces. Returns false if the client has gone.
async fn send(mut made: mpsc::Receiver<Bytes>, total_bytes: u64, sink: &Sink, all: &Turns) -> bool {
    let mut left = total_bytes;
    while let Some(bytes) = made.recv().await {
        for at in (0..bytes.len()).step_by(MESSAGE_BYTES) {
            tokio::select! {
                biased;
                () = sink.wait_for_reader() => {}
                () = all.is_in_the_way() => sink.give_up(),
            }
            if sink.is_closed() || sink.is_given_up() {
                return false;
            }
            let blob = bytes.slice(at..(at + MESSAGE_BYTES).min(bytes.len()));
            // `total_bytes` does not include the checksum, which comes last.
            left = left.saturating_sub(blob.len() as u64);
            push(sink, blob, left);
        }
    }
    true
}

/// As in etcd, there is no header.
fn push(sink: &Sink, blob: Bytes, remaining_bytes: u64) {
    const BLOB_FIELD: u32 = 3;
    let others = pb::SnapshotResponse { remaining_bytes, version: CLUSTER_VERSION.into(), ..Default::default() };
    // The blob comes last, so that it need not be copied.
    let mut head = others.encode_to_vec();
    encode_key(BLOB_FIELD, WireType::LengthDelimited, &mut head);
    encode_varint(blob.len() as u64, &mut head);
    let mut parts: MessageParts = [head.into()].into();
    parts.extend(Some(blob).filter(|blob| !blob.is_empty()));
    sink.push(parts);
}
