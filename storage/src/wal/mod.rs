//! The write-ahead log, which stores a member's Raft log and vote. The raft crate writes and reads the log through
//! [`Wal`].
//!
//! Appends, votes, truncations and releases enter one queue. (To release entries is to purge them from the start of the
//! log.) A [`WalWorker`] takes many operations from the queue at once and makes them durable with one write and one
//! sync. The log checks that log ids are in order, but enforces no other rule of Raft, and treats payloads as opaque
//! bytes.
//!
//! On disk the log is a series of files, called segments, which hold checksummed records, called frames. Each entry,
//! truncation and release is one frame. `docs/formats/wal.md` describes the format.

mod frame;
mod mark;
mod recovery;
mod salvage;
mod segment;
mod setup;
mod spare;
mod superblock;
mod tail;
mod worker;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::disk::Disk;
use crate::{Result, StorageError};

pub use crate::LogId;
pub use salvage::SalvagedLog;
pub use worker::{StepOutcome, WalWorker, run};

use frame::FRAME_HEADER_BYTES;
use segment::{FrameReader, SEGMENT_HEADER_BYTES, Segment};
use tail::{EntryLocation, Tail, entry_cost};

/// Smallest segment size that may be configured.
pub const SEGMENT_BYTES_MIN: u64 = 4096;

/// Maximum number of entries that are looked up at once before they are read from files.
const COLD_READ_ENTRIES: usize = 256;

/// The number of buckets with an upper bound in the histograms of write and sync durations. The first bound is 250 us,
/// and each further bound is twice the previous one, up to about 8 s. Each histogram has one more bucket for longer
/// durations.
pub const DURATION_BUCKETS: usize = 16;

/// A member's vote. Raft forbids a second vote in the same term, so a vote is durable before any
/// other member learns of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The newest term that the member has seen.
    pub term: u64,
    /// The member id of the candidate that this member voted for in `term`; `None` if this member has not voted.
    pub voted_for: Option<u64>,
    /// Whether a quorum has elected that candidate, as far as the member knows. A change of only this flag is not
    /// synced, so a crash may lose it.
    pub committed: bool,
}

/// The kind of an entry's payload. The numeric values must never change.
#[repr(u8)]
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// No payload. A new leader appends such an entry first.
    Blank = 0,
    /// A batch of client commands.
    Commands = 1,
    /// A new cluster membership.
    Membership = 2,
}

/// One entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Its term and index.
    pub id: LogId,
    /// The kind of its content.
    pub kind: EntryKind,
    /// The content, which the log does not interpret.
    pub payload: Bytes,
}

/// The cluster and the member that a log belongs to.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
}

/// The callback of an operation. It receives `Ok` once that operation and all earlier ones are durable, or an error if
/// they cannot be made durable. Callbacks run on the worker's thread, in the order of the queue. They must not block or
/// call the log.
pub type Done = Box<dyn FnOnce(Result<()>) + Send>;

/// Options of a log.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Directory of the log's files; created if missing.
    pub dir: PathBuf,
    /// Length of new segment files: at least 4 KiB, and a multiple of 8. An entry must fit into one segment.
    pub segment_bytes: u64,
    /// How many bytes of the newest entries are cached in memory.
    pub tail_bytes_max: u64,
    /// How many bytes of entries may wait to be written. Beyond that, appends fail with [`StorageError::QueueFull`].
    pub queue_bytes_max: u64,
    /// The cluster and member that own the log. Opening fails if the log on disk has another owner.
    pub identity: Identity,
    /// Never sync. A power cut then loses acknowledged entries, and usually the log cannot be opened afterwards.
    pub unsafe_no_fsync: bool,
    /// A random number that enters each frame's checksum. The caller must set it; the default is 0. Without a random
    /// salt a client could write a value that looks like a frame, and recovery would accept that value as a frame while
    /// scanning the bytes after a torn write.
    pub salt: u64,
}

impl WalOptions {
    /// The defaults: segments of 64 MiB, 32 MiB in memory, 256 MiB queued.
    pub fn new(dir: impl Into<PathBuf>, identity: Identity) -> Self {
        Self {
            dir: dir.into(),
            segment_bytes: 64 << 20,
            tail_bytes_max: 32 << 20,
            queue_bytes_max: 256 << 20,
            identity,
            unsafe_no_fsync: false,
            salt: 0,
        }
    }
}

/// The state in which [`Wal::open`] has found the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The member's vote; `None` if none was ever saved.
    pub vote: Option<Vote>,
    /// The last entry that was released (purged), if any was.
    pub released: Option<LogId>,
    /// The newest entry, or the newest released one if no entry is left; `None` for an empty log.
    pub last: Option<LogId>,
    /// The incomplete write that recovery has removed from the end of the log; `None` if it found no such write.
    pub cut: Option<CutTail>,
    /// The owner of the log.
    pub identity: Identity,
}

/// An incomplete (torn) write that was removed from the end of the log. The write was never acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutTail {
    /// The segment file.
    pub path: PathBuf,
    /// Offset in the file where the log now ends.
    pub offset: u64,
    /// Number of bytes after that offset that held traces of the write.
    pub bytes: u64,
}

/// Metrics of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// Bytes of frames and headers written since the log was opened.
    pub bytes_written_total: u64,
    /// Syncs of log data since the log was opened.
    pub sync_count: u64,
    /// Time spent in syncs of log data.
    pub sync_total: Duration,
    /// Time spent in writes of log data, before the syncs.
    pub write_total: Duration,
    /// A histogram of the durations of writes, with the same buckets as `sync_buckets`.
    pub write_buckets: [u64; DURATION_BUCKETS + 1],
    /// A histogram of the durations of syncs. The buckets end at 250 us, 500 us, ... 8 s, and the last one has no
    /// bound. The counts are not cumulative.
    pub sync_buckets: [u64; DURATION_BUCKETS + 1],
    /// Bytes from the start of the oldest segment that is still in use to the end of the log.
    pub live_bytes: u64,
    /// Operations that wait to be written.
    pub queue_depth: u64,
    /// Bytes of entries that wait to be written.
    pub queue_bytes: u64,
    /// Operations that wait or are being written: appends, but also votes and truncations.
    pub unfinished_ops: u64,
    /// Operations that have become durable since the log was opened.
    pub finished_ops: u64,
}

impl WalStats {
    /// Returns the upper bound of the histogram bucket with the index `bucket`, or `None` for the last bucket.
    pub fn bucket_bound(bucket: usize) -> Option<Duration> {
        (bucket < DURATION_BUCKETS).then(|| Duration::from_micros(250) * (1 << bucket))
    }
}

/// A handle of the log, for writers and readers. Clones are handles of the same log. When the last
/// handle is dropped, the worker stops as after [`Wal::stop`].
///
/// ```text
/// append, save_vote, truncate_after, release      entries, last, vote (any thread)
///        |                                             ^
///        v                                             |  newest entries; older ones from files
///      queue  --- WalWorker::step: drain, one write, one sync, Done in order
/// ```
///
/// Invariants: the log on disk has the order of the calls; entries and votes are readable as soon as the call that adds
/// them returns; a `Done` reports success only after its operation and all earlier ones are durable; after a failed
/// write or sync nothing is written any more, and every waiting or later `Done` gets that error.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<SharedLog>,
    _stop_when_unused: Arc<StopWhenUnused>,
}

impl Wal {
    /// Opens the log, or creates it. Returns the handle, the worker, and the state that was found. Operations stay in
    /// the queue until the caller runs the worker, usually with [`run`].
    ///
    /// If the files have damage that a crash cannot explain, the call fails with [`StorageError::Corrupt`] and leaves
    /// them unchanged.
    pub fn open(disk: Arc<dyn Disk>, options: WalOptions) -> Result<(Wal, WalWorker, Recovered)> {
        if options.segment_bytes < SEGMENT_BYTES_MIN || !options.segment_bytes.is_multiple_of(8) {
            let what = format!("segments of {} bytes: at least {SEGMENT_BYTES_MIN}, by 8", options.segment_bytes);
            return Err(invariant(what));
        }
        disk.create_dir_all(&options.dir)?;
        let lock = disk.lock(&options.dir)?;
        let found = recovery::recover(&*disk, &options)?;
        let (worker, recovered) = WalWorker::start(disk, options, lock, found)?;
        let shared = worker.shared().clone();
        let stop = Arc::new(StopWhenUnused { shared: shared.clone() });
        Ok((Wal { shared, _stop_when_unused: stop }, worker, recovered))
    }

    /// The owner of the log in `dir`; none if there is no log yet. Takes no lock.
    pub fn identity_on_disk(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>> {
        recovery::identity_on_disk(disk, dir)
    }

    /// Appends entries. They can be read when this returns, and are durable when `done` is called with `Ok`. An error
    /// means that nothing was appended and `done` is never called.
    pub fn append(&self, entries: Vec<LogEntry>, done: Done) -> Result<()> {
        let mut state = self.shared.lock_running()?;
        let bytes = self.shared.admit(&state, &entries)?;
        let mut first_serial = None;
        for entry in &entries {
            let serial = state.tail.push_queued(entry.clone());
            first_serial.get_or_insert(serial);
        }
        state.queue_bytes += bytes;
        let first_serial = first_serial.unwrap_or_default();
        self.shared.enqueue(&mut state, Op::Append { entries, first_serial, bytes, done });
        Ok(())
    }

    /// Saves the vote, after everything that was queued before. Fails if the term of `vote` is below that of the
    /// previous vote.
    pub fn save_vote(&self, vote: Vote, done: Done) -> Result<()> {
        let mut state = self.shared.lock_running()?;
        if let Some(current) = state.vote.as_ref().filter(|current| current.term > vote.term) {
            return Err(invariant(format!("the vote cannot go back from term {} to {}", current.term, vote.term)));
        }
        state.vote = Some(vote.clone());
        self.shared.enqueue(&mut state, Op::Vote { vote, done });
        Ok(())
    }

    /// Removes the entries after `last_kept`, which must be in the log or be the newest released entry. `None` removes
    /// all entries, which is allowed only if none has been released.
    pub fn truncate_after(&self, last_kept: Option<LogId>, done: Done) -> Result<()> {
        let mut state = self.shared.lock_running()?;
        state.tail.check_truncate(last_kept)?;
        state.tail.truncate_after(last_kept);
        state.truncated_ends.push_back(end_behind(last_kept));
        self.shared.durable_end.fetch_min(end_behind(last_kept), Ordering::Release);
        self.shared.enqueue(&mut state, Op::Truncate { last_kept, done });
        Ok(())
    }

    /// Releases (purges) the entries up to and including `up_to`. After a snapshot was installed, `up_to` may be beyond
    /// the last entry. Does nothing if these entries are already released or lie before the start of the log.
    pub fn release(&self, up_to: LogId) -> Result<()> {
        let mut state = self.shared.lock_running()?;
        let before_all = state.tail.first_index().is_some_and(|first| up_to.index + 1 < first);
        if before_all || state.tail.released().is_some_and(|released| released.index >= up_to.index) {
            return Ok(());
        }
        state.tail.release(up_to);
        self.shared.enqueue(&mut state, Op::Release { up_to });
        Ok(())
    }

    /// Calls `done` once all operations that are queued now are durable.
    pub fn after_queued(&self, done: Done) -> Result<()> {
        let mut state = self.shared.lock_running()?;
        self.shared.enqueue(&mut state, Op::Notify { done });
        Ok(())
    }

    /// Stops the worker once the operations in the queue are durable. The log refuses further operations, including a
    /// second stop.
    pub fn stop(&self, done: Done) {
        self.shared.stop(done);
    }

    /// The newest vote, which may not be durable yet.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.state.lock().vote.clone()
    }

    /// The last entry that was released (purged), if any was.
    pub fn released(&self) -> Option<LogId> {
        self.shared.state.lock().tail.released()
    }

    /// The newest entry, which may not be durable yet. If no entry is left, returns the newest released one.
    pub fn last(&self) -> Option<LogId> {
        self.shared.state.lock().tail.last()
    }

    /// One past the index of the last durable entry, or 0 while the log is empty. Entries that a truncation has removed
    /// do not count, even if they are still on the disk. Takes no lock.
    pub fn durable_end(&self) -> u64 {
        self.shared.durable_end.load(Ordering::Acquire)
    }

    /// Returns the log id at `index`, if that entry is in the log or is the last released one. Otherwise returns
    /// `None`. Reads no file.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.shared.state.lock().tail.log_id(index)
    }

    /// Bytes on disk from the entry after `index` to the end of the log; 0 if no later entry is on disk.
    pub fn bytes_after(&self, index: u64) -> u64 {
        match self.shared.state.lock().tail.find_after(index) {
            Some(EntryLocation::At(position)) => {
                self.shared.counters.end.load(Ordering::Relaxed).saturating_sub(position)
            }
            Some(EntryLocation::Queued) | None => 0,
        }
    }

    /// Returns how far the log can be released if at least `bytes` bytes are to remain. The result is the newest entry
    /// for which [`Wal::bytes_after`] is at least `bytes`. `None` if the log is shorter.
    pub fn last_followed_by(&self, bytes: u64) -> Option<LogId> {
        let state = self.shared.state.lock();
        match bytes {
            0 => state.tail.last(),
            _ => state.tail.last_before(self.shared.counters.end.load(Ordering::Relaxed).checked_sub(bytes)?),
        }
    }

    /// Whether the entry with that index can be read without using a file.
    pub fn is_in_memory(&self, index: u64) -> bool {
        self.shared.state.lock().tail.entry(index).is_some()
    }

    /// Drops the entries up to `index` from memory, except for those that are not on disk yet. Later reads of the
    /// dropped entries use a file.
    pub fn evict_up_to(&self, index: u64) {
        self.shared.state.lock().tail.evict_up_to(index);
    }

    /// Reads consecutive entries from index `from` up to, but not including, `to_exclusive`. Stops before their size on
    /// disk exceeds `bytes_max`, but always includes the first entry. Returns an empty list if `from` is not in the
    /// log.
    pub fn entries(&self, from: u64, to_exclusive: u64, bytes_max: u64) -> Result<Vec<LogEntry>> {
        let mut out = FoundEntries { entries: Vec::new(), bytes: 0, bytes_max };
        loop {
            let next = from + out.entries.len() as u64;
            let cold = self.shared.collect(next, to_exclusive, &mut out);
            if cold.is_empty() || !self.shared.read_cold(next, &cold, &mut out)? {
                return Ok(out.entries);
            }
        }
    }

    /// Returns [`StorageError::Full`] while the disk has no space for the next segment. Callers
    /// should then refuse writes, because only the rest of the current segment is left.
    pub fn check_space(&self) -> Result<()> {
        match self.shared.full.load(Ordering::Relaxed) {
            true => Err(StorageError::Full { path: self.shared.dir.clone() }),
            false => Ok(()),
        }
    }

    /// Whether [`Wal::append`] would refuse `entries` now, because the disk is full.
    pub fn is_too_full_for(&self, entries: &[LogEntry]) -> bool {
        self.check_space().is_err()
            && matches!(self.shared.admit(&self.shared.state.lock(), entries), Err(StorageError::Full { .. }))
    }

    /// The number of operations that wait to be written, and the bytes of their entries.
    pub fn queued(&self) -> (u64, u64) {
        let state = self.shared.state.lock();
        (state.ops.len() as u64, state.queue_bytes)
    }

    /// Metrics of the log.
    pub fn stats(&self) -> WalStats {
        let counters = &self.shared.counters;
        let finished_ops = counters.finished_ops.load(Ordering::Acquire);
        let (queue_depth, queue_bytes, taken_ops) = {
            let state = self.shared.state.lock();
            (state.ops.len() as u64, state.queue_bytes, state.taken_ops)
        };
        WalStats {
            bytes_written_total: counters.bytes_written.load(Ordering::Relaxed),
            sync_count: counters.syncs.load(Ordering::Relaxed),
            sync_total: Duration::from_nanos(counters.sync_nanos.load(Ordering::Relaxed)),
            write_total: Duration::from_nanos(counters.write_nanos.load(Ordering::Relaxed)),
            write_buckets: std::array::from_fn(|bucket| counters.write_buckets[bucket].load(Ordering::Relaxed)),
            sync_buckets: std::array::from_fn(|bucket| counters.sync_buckets[bucket].load(Ordering::Relaxed)),
            live_bytes: counters.live_bytes.load(Ordering::Relaxed),
            queue_depth,
            queue_bytes,
            unfinished_ops: queue_depth + taken_ops - finished_ops,
            finished_ops,
        }
    }

    /// For how long the log has had operations to write, and has finished none. A stall counts from the first call
    /// that has met it, so that writes need no clock.
    pub fn stalled_for(&self, now: Instant) -> Duration {
        let stats = self.stats();
        let mut stall = self.shared.counters.stall.lock();
        let known = stall.filter(|(finished, _)| *finished == stats.finished_ops);
        *stall = (stats.unfinished_ops > 0).then_some(known.unwrap_or((stats.finished_ops, now)));
        stall.map_or(Duration::ZERO, |(_, since)| now.saturating_duration_since(since))
    }
}

/// Stops the worker when the last handle is dropped.
struct StopWhenUnused {
    shared: Arc<SharedLog>,
}

impl Drop for StopWhenUnused {
    fn drop(&mut self) {
        self.shared.stop(Box::new(|_| {}));
    }
}

/// One operation in the queue.
enum Op {
    Append { entries: Vec<LogEntry>, first_serial: u64, bytes: u64, done: Done },
    Vote { vote: Vote, done: Done },
    Truncate { last_kept: Option<LogId>, done: Done },
    Release { up_to: LogId },
    Notify { done: Done },
    Stop { done: Done },
}

impl Op {
    /// Reports the result to the caller, if it waits for one.
    fn complete(self, result: Result<()>) {
        match self {
            Self::Append { done, .. }
            | Self::Vote { done, .. }
            | Self::Truncate { done, .. }
            | Self::Notify { done }
            | Self::Stop { done } => done(result),
            Self::Release { .. } => {}
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Append { bytes, .. } => *bytes,
            _ => 0,
        }
    }
}

/// What the handles and the worker share.
struct SharedLog {
    // Fixed.
    dir: PathBuf,
    entry_bytes_max: u64,
    queue_bytes_max: u64,
    /// Bytes of the last segment on a full disk that are reserved for truncations and releases,
    /// because these may free space.
    control_reserve_bytes: u64,
    // Locked only briefly, and never while a file is used or a `Done` runs.
    state: Mutex<LogState>,
    /// Wakes the worker's thread when an operation is queued.
    wake: Condvar,
    // Atomic values.
    full: Arc<AtomicBool>,
    /// One past the last durable index.
    durable_end: AtomicU64,
    counters: Counters,
}

/// The queue, and everything that readers can see.
struct LogState {
    ops: VecDeque<Op>,
    queue_bytes: u64,
    /// Operations that the worker has taken from `ops` since the log was opened.
    taken_ops: u64,
    /// Where the log ends after each truncation that is not durable yet, in order.
    truncated_ends: VecDeque<u64>,
    worker_waits: bool,
    /// Set once nothing more is accepted: to the error, or to `Stopped`.
    ended: Option<StorageError>,
    tail: Tail,
    vote: Option<Vote>,
    /// The segments that hold entries, oldest first.
    segments: VecDeque<Arc<Segment>>,
    /// Bytes left in the current segment after the last write.
    space_left: u64,
}

#[derive(Default)]
struct Counters {
    bytes_written: AtomicU64,
    syncs: AtomicU64,
    write_nanos: AtomicU64,
    write_buckets: [AtomicU64; DURATION_BUCKETS + 1],
    sync_nanos: AtomicU64,
    sync_buckets: [AtomicU64; DURATION_BUCKETS + 1],
    live_bytes: AtomicU64,
    finished_ops: AtomicU64,
    /// How many operations were finished when further ones were first seen to wait, and when that was.
    stall: Mutex<Option<(u64, Instant)>>,
    /// The position after the last frame.
    end: AtomicU64,
}

impl SharedLog {
    fn lock_running(&self) -> Result<parking_lot::MutexGuard<'_, LogState>> {
        let state = self.state.lock();
        match &state.ended {
            Some(error) => Err(error.clone()),
            None => Ok(state),
        }
    }

    /// Checks an append; returns its size in the queue.
    fn admit(&self, state: &LogState, entries: &[LogEntry]) -> Result<u64> {
        let (mut last, mut bytes) = (state.tail.last(), 0);
        for entry in entries {
            Tail::check_next(last, entry.id)?;
            let cost = entry_cost(entry);
            if cost > self.entry_bytes_max || entry.payload.len() > u32::MAX as usize {
                let bytes_max = self.entry_bytes_max - FRAME_HEADER_BYTES as u64;
                return Err(StorageError::TooLarge { bytes: entry.payload.len() as u64, bytes_max });
            }
            last = Some(entry.id);
            bytes += cost;
        }
        if !state.ops.is_empty() && state.queue_bytes + bytes > self.queue_bytes_max {
            return Err(StorageError::QueueFull { bytes: state.queue_bytes });
        }
        let needed = state.queue_bytes + bytes + self.control_reserve_bytes;
        if self.full.load(Ordering::Relaxed) && needed > state.space_left {
            return Err(StorageError::Full { path: self.dir.clone() });
        }
        Ok(bytes)
    }

    fn enqueue(&self, state: &mut LogState, op: Op) {
        state.ops.push_back(op);
        if state.worker_waits {
            state.worker_waits = false;
            self.wake.notify_one();
        }
    }

    fn stop(&self, done: Done) {
        let mut state = self.state.lock();
        let Some(error) = state.ended.clone() else {
            state.ended = Some(StorageError::Stopped);
            self.enqueue(&mut state, Op::Stop { done });
            return;
        };
        drop(state);
        done(Err(error));
    }

    /// Adds the entries from `next` on if they are in memory. Otherwise returns the positions on
    /// disk of the first ones.
    fn collect(&self, next: u64, to_exclusive: u64, out: &mut FoundEntries) -> Vec<(u64, Arc<Segment>)> {
        let state = self.state.lock();
        let mut cold = Vec::new();
        for index in next..to_exclusive {
            match (state.tail.entry(index), state.tail.find(index)) {
                (Some(entry), _) if cold.is_empty() => {
                    if !out.add(entry_cost(entry), || entry.clone()) {
                        break;
                    }
                }
                (None, Some(EntryLocation::At(position))) if cold.len() < COLD_READ_ENTRIES => {
                    let Some(segment) = state.segment_at(position) else { break };
                    cold.push((position, segment.clone()));
                }
                _ => break,
            }
        }
        cold
    }

    /// The position where the next entry starts, or the end of the log on disk if there is none.
    fn end_of(&self, index: u64) -> u64 {
        match self.state.lock().tail.find_after(index) {
            Some(EntryLocation::At(position)) => position,
            Some(EntryLocation::Queued) | None => self.counters.end.load(Ordering::Relaxed),
        }
    }

    /// Reads the entries from `first` on from files. Returns false once the answer is full or the
    /// entries have been released.
    fn read_cold(&self, first: u64, cold: &[(u64, Arc<Segment>)], out: &mut FoundEntries) -> Result<bool> {
        let end = self.end_of(first + cold.len() as u64 - 1);
        let mut reader = FrameReader::up_to(cold[0].1.clone(), end);
        for (index, (position, segment)) in (first..).zip(cold) {
            if !Arc::ptr_eq(reader.segment(), segment) {
                reader = FrameReader::up_to(segment.clone(), end);
            }
            let frame = reader.frame(*position)?;
            let fault = match &frame {
                Ok(frame) => match frame.header.frame_type.entry_kind() {
                    Some(kind) if frame.header.id.index == index => {
                        let payload = || Bytes::copy_from_slice(frame.payload);
                        if !out.add(frame.bytes, || LogEntry { id: frame.header.id, kind, payload: payload() }) {
                            return Ok(false);
                        }
                        continue;
                    }
                    _ => "the frame holds another entry",
                },
                Err(fault) => fault,
            };
            // If the entry was released meanwhile, its segment may have been recycled, which is no
            // error. If it is still in the log, the file is damaged.
            if self.state.lock().tail.find(index) == Some(EntryLocation::At(*position)) {
                return Err(corrupt(&segment.path, position - segment.header.base, fault));
            }
            return Ok(false);
        }
        Ok(true)
    }
}

impl LogState {
    fn segment_at(&self, position: u64) -> Option<&Arc<Segment>> {
        let behind = self.segments.partition_point(|segment| segment.header.base <= position);
        self.segments.get(behind.checked_sub(1)?)
    }
}

/// Entries that are collected for a reader.
struct FoundEntries {
    entries: Vec<LogEntry>,
    bytes: u64,
    bytes_max: u64,
}

impl FoundEntries {
    /// Adds an entry, unless the answer has one already and would become too large.
    fn add(&mut self, cost: u64, entry: impl FnOnce() -> LogEntry) -> bool {
        if !self.entries.is_empty() && self.bytes + cost > self.bytes_max {
            return false;
        }
        self.bytes += cost;
        self.entries.push(entry());
        true
    }
}

/// One past the last index.
fn end_behind(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

/// Size of the largest frame that fits into a segment.
fn entry_bytes_max(segment_bytes: u64) -> u64 {
    segment_bytes - SEGMENT_HEADER_BYTES
}

/// See [`SharedLog::control_reserve_bytes`]. In a segment of the default size, over a thousand
/// control frames fit into it.
fn control_reserve_bytes(segment_bytes: u64) -> u64 {
    (segment_bytes / 8).min(64 * 1024)
}

/// An error for damaged files, with the remedy.
fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> StorageError {
    let what = what.into();
    let remedy = "nothing was changed; restore this member from the other members or from a snapshot";
    StorageError::corrupt(path, offset, format!("{what}; {remedy}"))
}

/// An error for a caller that breaks a rule of the log.
fn invariant(what: String) -> StorageError {
    StorageError::Invariant { what }
}
