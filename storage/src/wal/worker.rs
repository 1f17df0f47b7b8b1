//! The writer of the write-ahead log. Callers use the log through a handle, `Wal`, which only puts operations such as
//! appends and votes into a queue. The [`WalWorker`] takes a batch of operations from the queue, writes the batch to
//! the current log file (segment), syncs once, and calls each operation's callback. The worker also starts new segments
//! and recycles those whose entries have all been released (purged).
//!
//! A server runs the worker on a dedicated thread with [`run`]. A simulation calls [`WalWorker::step`] directly.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::disk::{DirLock, Disk};
use crate::{LogId, Result, StorageError};

use super::frame::{FrameHeader, FrameType, frame_bytes};
use super::mark::{DurableMark, MarkFile};
use super::recovery::LogOnDisk;
use super::segment::{self, SEGMENT_HEADER_BYTES, Segment, SegmentHeader};
use super::setup::{LogSetup, write_segment};
use super::spare::Spares;
use super::superblock::{Superblock, SuperblockFile};
use super::{
    Counters, DURATION_BUCKETS, LogState, Op, Recovered, SharedLog, WalOptions, WalStats, control_reserve_bytes,
    end_behind, entry_bytes_max, invariant,
};

/// Size at which a batch ends. A larger write would only delay the first operations in it.
const BATCH_BYTES_MAX: u64 = 8 << 20;
/// A sync that takes longer is logged, as in etcd.
const SYNC_SLOW: Duration = Duration::from_secs(1);
/// The time from a sync to the durable mark that records it. It also bounds the marks to ten a second.
const MARK_DELAY: Duration = Duration::from_millis(100);
/// The unit in which the kernel caches a file, and reads it before a partial write.
const PAGE_BYTES: u64 = 4096;

/// What one call of [`WalWorker::step`] has done.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The queue was empty.
    Idle,
    /// The step made this many operations durable and called their callbacks.
    Worked(usize),
    /// The log has been stopped.
    Stopped,
}

/// The write side of the log. It owns the files and belongs to one thread.
///
/// The log consists of segment files, which hold checksummed records called frames. A small extra file, the superblock,
/// stores the vote and says which segments are in use.
///
/// A position is a byte offset into the whole log, as if all segments were one file. The log is written up to the
/// position `end`, and synced up to the position `durable`. Invariants: `durable <= end`; `buffer` holds the frames
/// from `end` on; the superblock lists a segment before the first frame of that segment is written; a new segment is
/// begun only after all earlier segments are durable.
pub struct WalWorker {
    // Fixed.
    shared: Arc<SharedLog>,
    disk: Arc<dyn Disk>,
    options: WalOptions,
    _lock: DirLock,
    // Files.
    superblock: Superblock,
    superblock_file: SuperblockFile,
    mark_file: MarkFile,
    segment: Arc<Segment>,
    /// The segments that are still needed, oldest first, and the greatest index of an entry in each.
    held: VecDeque<(Arc<Segment>, Option<u64>)>,
    spares: Spares,
    // The end of the log.
    /// The position after the last written frame. Positions count bytes across all segments.
    end: u64,
    /// The position up to which the log is synced.
    durable: u64,
    /// Checksum of the last frame, to which the next frame links.
    chain: u32,
    /// The last entry and the newest released one, as of the last frame.
    last: Option<LogId>,
    released: Option<LogId>,
    // Work in progress. The buffers are reused.
    buffer: Vec<u8>,
    batch: Vec<Op>,
    placements: Vec<EntryPosition>,
    recycle_due: bool,
    /// Why the worker has ended: an error, or `Stopped`.
    dead: Option<StorageError>,
}

/// Position of an entry of the batch.
struct EntryPosition {
    index: u64,
    serial: u64,
    position: u64,
}

impl WalWorker {
    /// Prepares the log's files for writing, and returns the worker and the recovered state. `found` is the log as
    /// recovery has read it from disk. If `found` is `None`, a new log is created. `lock` is the lock of the log's
    /// directory, and is released when the worker is dropped.
    pub(super) fn start(
        disk: Arc<dyn Disk>,
        options: WalOptions,
        lock: DirLock,
        found: Option<LogOnDisk>,
    ) -> Result<(Self, Recovered)> {
        let mut setup = LogSetup::new(disk.clone(), options.clone());
        let begun = match found {
            Some(found) => setup.reopen(found)?,
            None => setup.create()?,
        };
        let recovered = Recovered {
            vote: begun.superblock.vote.clone(),
            released: begun.tail.released(),
            last: begun.tail.last(),
            cut: begun.cut,
            identity: begun.superblock.identity,
        };
        let segment = begun.held.back().expect("a started log has a segment").0.clone();
        let state = LogState {
            ops: VecDeque::new(),
            queue_bytes: 0,
            taken_ops: 0,
            truncated_ends: VecDeque::new(),
            worker_waits: false,
            ended: None,
            vote: begun.superblock.vote.clone(),
            segments: begun.held.iter().map(|(held, _)| held.clone()).collect(),
            space_left: segment.limit() - begun.end,
            tail: begun.tail,
        };
        let shared = Arc::new(SharedLog {
            dir: options.dir.clone(),
            entry_bytes_max: entry_bytes_max(options.segment_bytes),
            queue_bytes_max: options.queue_bytes_max,
            control_reserve_bytes: control_reserve_bytes(options.segment_bytes),
            state: Mutex::new(state),
            wake: Condvar::new(),
            full: setup.spares.disk_full_flag(),
            durable_end: AtomicU64::new(end_behind(recovered.last)),
            counters: Counters::default(),
        });
        let worker = Self {
            shared,
            mark_file: MarkFile::new(&options.dir),
            disk,
            options,
            _lock: lock,
            superblock: begun.superblock,
            superblock_file: begun.superblock_file,
            segment,
            held: begun.held,
            spares: setup.spares,
            end: begun.end,
            durable: begun.end,
            chain: begun.chain,
            last: recovered.last,
            released: recovered.released,
            buffer: Vec::new(),
            batch: Vec::new(),
            placements: Vec::new(),
            recycle_due: true,
            dead: None,
        };
        worker.publish_live_bytes();
        Ok((worker, recovered))
    }

    /// The queue and the state that the worker shares with the `Wal` handles.
    pub(super) fn shared(&self) -> &Arc<SharedLog> {
        &self.shared
    }

    /// Takes a batch from the queue, writes it, syncs once and calls each operation's callback. A vote ends the batch,
    /// because entries and votes must become durable in the order of the queue. After an error, every later call of
    /// `step` returns that error.
    pub fn step(&mut self) -> Result<StepOutcome> {
        if let Some(error) = &self.dead {
            return match error {
                StorageError::Stopped => Ok(StepOutcome::Stopped),
                error => Err(error.clone()),
            };
        }
        let worked = self.take_batch();
        let stopped = matches!(self.batch.last(), Some(Op::Stop { .. }));
        let done = if worked { self.perform() } else { Ok(()) };
        let count = self.batch.len();
        if done.is_ok() {
            self.shared.counters.finished_ops.fetch_add(count as u64, Ordering::Release);
            // Operations leave the batch one by one: if a `Done` panics, the remaining ones are
            // still in the batch and get an error.
            self.batch.reverse();
            while let Some(op) = self.batch.pop() {
                op.complete(Ok(()));
            }
        }
        if stopped && done.is_ok() {
            self.dead = Some(StorageError::Stopped);
            return Ok(StepOutcome::Stopped);
        }
        // This comes after the notifications, because nobody waits for it.
        match done.and_then(|()| self.finish_in_background()) {
            Ok(()) if worked => Ok(StepOutcome::Worked(count)),
            Ok(()) => Ok(StepOutcome::Idle),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Records how far the log is durable, so that recovery reports damage to the last write and does not cut it off.
    /// Call this between steps, while no operation waits. It does not sync.
    pub fn mark_durable(&mut self) {
        if self.dead.is_none() {
            let (write_number, segment_crc) = (self.superblock.write_number, self.segment.header_crc);
            self.mark_file.write(&*self.disk, DurableMark { position: self.durable, write_number, segment_crc });
        }
    }

    /// Moves operations from the queue into the batch; false if there are none.
    fn take_batch(&mut self) -> bool {
        let mut state = self.shared.state.lock();
        let mut bytes = 0;
        while let Some(op) = state.ops.pop_front() {
            bytes += op.bytes();
            let last = matches!(op, Op::Vote { .. } | Op::Stop { .. });
            self.batch.push(op);
            if last || bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        state.queue_bytes -= bytes;
        state.taken_ops += self.batch.len() as u64;
        !self.batch.is_empty()
    }

    /// Makes the whole batch durable and readable from the files.
    fn perform(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        let encoded = batch.iter().try_for_each(|op| self.encode(op));
        self.batch = batch;
        encoded?;
        self.flush()?;
        if let Some(Op::Vote { vote, .. }) = self.batch.last() {
            let known = self.superblock.vote.replace(vote.clone());
            // If only `committed` has changed, it is written with the next superblock, because
            // recovery does not depend on it.
            if known.is_none_or(|known| (known.term, known.voted_for) != (vote.term, vote.voted_for)) {
                self.begin_superblock()?;
            }
        } else if let Some(Op::Stop { .. }) = self.batch.last() {
            // Recycle now, so that the next start need not read the released segments.
            if self.recycle_due {
                self.recycle()?;
            }
            self.superblock.is_stopped = true;
            self.store_superblock()?;
        }
        self.publish();
        Ok(())
    }

    fn encode(&mut self, op: &Op) -> Result<()> {
        match op {
            Op::Append { entries, first_serial, .. } => {
                for (serial, entry) in (*first_serial..).zip(entries) {
                    let position = self.put_frame(entry.kind.into(), entry.id, &entry.payload)?;
                    self.placements.push(EntryPosition { index: entry.id.index, serial, position });
                    self.last = Some(entry.id);
                    let greatest = &mut self.held.back_mut().expect("the current segment is held").1;
                    *greatest = (*greatest).max(Some(entry.id.index));
                }
            }
            Op::Truncate { last_kept, .. } => {
                let frame_type = if last_kept.is_some() { FrameType::TruncateAfter } else { FrameType::TruncateAll };
                self.put_frame(frame_type, last_kept.unwrap_or_default(), &[])?;
                self.last = *last_kept;
            }
            Op::Release { up_to } => {
                self.put_frame(FrameType::Released, *up_to, &[])?;
                self.released = Some(*up_to);
                if self.last.is_none_or(|last| last.index < up_to.index) {
                    self.last = Some(*up_to);
                }
                self.recycle_due = true;
            }
            Op::Vote { .. } | Op::Notify { .. } | Op::Stop { .. } => {}
        }
        Ok(())
    }

    /// Appends a frame to the buffer, and begins a new segment if it does not fit. Returns its position.
    fn put_frame(&mut self, frame_type: FrameType, id: LogId, payload: &[u8]) -> Result<u64> {
        let bytes = frame_bytes(payload.len()) as u64;
        if self.end + self.buffer.len() as u64 + bytes > self.segment.limit() {
            self.flush()?;
            self.begin_segment()?;
        }
        let position = self.end + self.buffer.len() as u64;
        let segment = &self.segment.header;
        let header = FrameHeader {
            length: payload.len() as u32,
            frame_type,
            link: self.chain,
            id,
            durable_before: self.durable,
            segment: segment.sequence as u32,
            epoch: self.superblock.epoch,
        };
        self.chain = header.encode(&mut self.buffer, segment.seed(), position, payload);
        Ok(position)
    }

    /// Writes and syncs the buffer.
    fn flush(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let frames_bytes = self.buffer.len() as u64;
        self.fill_last_page();
        let counters = &self.shared.counters;
        let started = self.disk.now();
        let (file, offset) = (&self.segment.file, self.end - self.segment.header.base);
        file.write_at(&self.buffer, offset)?;
        let written = self.disk.now();
        counters.count_write(written.saturating_sub(started));
        if !self.options.unsafe_no_fsync {
            file.sync_data()?;
            let took = self.disk.now().saturating_sub(written);
            counters.count_sync(took);
            if took > SYNC_SLOW {
                tracing::warn!(?took, "expected-duration" = ?SYNC_SLOW, "slow fdatasync");
            }
        }
        self.shared.counters.bytes_written.fetch_add(frames_bytes, Ordering::Relaxed);
        self.end += frames_bytes;
        self.durable = self.end;
        self.buffer.clear();
        if self.buffer.capacity() > 2 * BATCH_BYTES_MAX as usize {
            self.buffer = Vec::new();
        }
        Ok(())
    }

    /// Adds zeros to a buffer that enters a new page, up to the end of that page. The old content of a segment has often
    /// left the cache, and the kernel would read the rest of the page first, behind whatever else the disk has to do.
    fn fill_last_page(&mut self) {
        let header = &self.segment.header;
        let start = self.end - header.base;
        let end = start + self.buffer.len() as u64;
        if end > start.next_multiple_of(PAGE_BYTES) {
            let filled = end.next_multiple_of(PAGE_BYTES).min(header.segment_bytes);
            self.buffer.resize((filled - start) as usize, 0);
        }
    }

    /// Begins a new segment. Everything before it must be durable already.
    fn begin_segment(&mut self) -> Result<()> {
        let before = &self.segment.header;
        let header = SegmentHeader {
            sequence: before.sequence + 1,
            identity: before.identity,
            base: self.segment.limit(),
            segment_bytes: self.options.segment_bytes,
            previous_end: self.end,
            link: self.chain,
            epoch: self.superblock.epoch,
            last: self.last,
            salt: self.options.salt,
        };
        let begun = write_segment(&*self.disk, &self.options, &self.spares, header)?;
        self.end = begun.frames_start();
        self.durable = self.end;
        self.chain = begun.header_crc;
        self.superblock.last_segment = begun.header.sequence;
        self.store_superblock()?;
        self.shared.counters.bytes_written.fetch_add(SEGMENT_HEADER_BYTES, Ordering::Relaxed);
        self.segment = Arc::new(begun);
        self.held.push_back((self.segment.clone(), None));
        // Readers must know the segment before they get a position in it.
        self.shared.state.lock().segments.push_back(self.segment.clone());
        Ok(())
    }

    fn store_superblock(&mut self) -> Result<()> {
        self.begin_superblock()?;
        self.finish_superblock()
    }

    /// Writes and syncs one copy of the superblock. The other copy may follow after the callers
    /// were notified, but before the next batch.
    fn begin_superblock(&mut self) -> Result<()> {
        self.superblock.write_number += 1;
        self.superblock.durable_floor = self.durable;
        self.superblock_file.store_first(&self.superblock, !self.options.unsafe_no_fsync)
    }

    fn finish_superblock(&mut self) -> Result<()> {
        self.superblock_file.store_rest(!self.options.unsafe_no_fsync)
    }

    /// Publishes the durable end of the log and the positions of the batch's entries, and evicts
    /// old entries from memory.
    fn publish(&mut self) {
        let truncations = self.batch.iter().filter(|op| matches!(op, Op::Truncate { .. })).count();
        let mut state = self.shared.state.lock();
        state.truncated_ends.drain(..truncations);
        let durable_end = state.truncated_ends.iter().copied().fold(end_behind(self.last), u64::min);
        self.shared.durable_end.store(durable_end, Ordering::Release);
        for placement in self.placements.drain(..) {
            state.tail.place(placement.index, placement.serial, placement.position);
        }
        state.tail.evict();
        state.space_left = self.segment.limit() - self.end;
        drop(state);
        self.publish_live_bytes();
    }

    fn publish_live_bytes(&self) {
        let first = self.held.front().map_or(self.end, |(segment, _)| segment.header.base);
        self.shared.counters.live_bytes.store(self.end - first, Ordering::Relaxed);
        self.shared.counters.end.store(self.end, Ordering::Relaxed);
    }

    /// Does what nobody waits for: writes the other copy of the superblock, recycles released
    /// segments and prepares the next one.
    fn finish_in_background(&mut self) -> Result<()> {
        self.finish_superblock()?;
        if self.recycle_due {
            self.recycle()?;
            self.recycle_due = false;
        }
        if self.end - self.segment.header.base > self.segment.header.segment_bytes / 2 {
            self.spares.want();
        }
        self.spares.step()
    }

    /// Recycles the oldest segments whose entries are all released, except for the current one. The
    /// superblock stops naming them before their files change.
    fn recycle(&mut self) -> Result<()> {
        let released = self.released.map(|released| released.index);
        let unneeded = self.held.iter().take(self.held.len() - 1);
        let count = unneeded.take_while(|(_, greatest)| *greatest <= released).count();
        if count == 0 {
            return Ok(());
        }
        self.superblock.first_segment += count as u64;
        self.superblock.released = self.released;
        self.store_superblock()?;
        self.shared.state.lock().segments.drain(..count);
        for (segment, _) in self.held.drain(..count) {
            let name = segment::file_name(segment.header.sequence);
            if segment.header.segment_bytes == self.options.segment_bytes {
                self.spares.recycle(&name)?;
            } else {
                self.disk.remove(&segment.path)?;
            }
        }
        self.publish_live_bytes();
        match self.options.unsafe_no_fsync {
            true => Ok(()),
            false => self.disk.sync_dir(&self.options.dir),
        }
    }

    /// Stops the worker with an error, which every waiting and every later caller gets.
    fn fail(&mut self, error: StorageError) -> StorageError {
        self.dead = Some(error.clone());
        let mut state = self.shared.state.lock();
        state.ended = Some(error.clone());
        state.queue_bytes = 0;
        let waiting = std::mem::take(&mut state.ops);
        drop(state);
        for op in self.batch.drain(..).chain(waiting) {
            op.complete(Err(error.clone()));
        }
        error
    }
}

impl Drop for WalWorker {
    fn drop(&mut self) {
        let error = self.dead.clone().unwrap_or(StorageError::Stopped);
        self.fail(error);
    }
}

/// Runs the worker on a new thread, "wal", until the log is stopped. A second thread prepares empty segment files in
/// advance. `on_fatal` is called once if the worker fails or panics. The lock of the log's directory is released when
/// the thread "wal" ends.
#[allow(clippy::disallowed_methods, reason = "a simulation does not run this thread")]
pub fn run(mut worker: WalWorker, on_fatal: impl FnOnce(StorageError) + Send + 'static) -> thread::JoinHandle<()> {
    let shared = worker.shared.clone();
    let body = move || {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            worker.spares.start_thread()?;
            let mut mark_due = None;
            loop {
                if !shared.wait_for_work(mark_due) {
                    worker.mark_durable();
                    mark_due = None;
                    continue;
                }
                if worker.step()? == StepOutcome::Stopped {
                    return Ok(());
                }
                mark_due.get_or_insert_with(|| Instant::now() + MARK_DELAY);
            }
        }));
        let error = match outcome {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => invariant("the log worker panicked".into()),
        };
        worker.fail(error.clone());
        on_fatal(error);
    };
    thread::Builder::new().name("wal".into()).spawn(body).expect("the system can start one more thread")
}

impl SharedLog {
    /// Waits until an operation is queued or the log has ended. False if the queue is still empty at `deadline`.
    fn wait_for_work(&self, deadline: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        while state.ops.is_empty() && state.ended.is_none() {
            state.worker_waits = true;
            let is_late = match deadline {
                Some(deadline) => self.wake.wait_until(&mut state, deadline).timed_out(),
                None => {
                    self.wake.wait(&mut state);
                    false
                }
            };
            state.worker_waits = false;
            if is_late && state.ops.is_empty() {
                return false;
            }
        }
        true
    }
}

impl Counters {
    fn count_write(&self, took: Duration) {
        self.write_nanos.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        self.write_buckets[bucket_of(took)].fetch_add(1, Ordering::Relaxed);
    }

    fn count_sync(&self, took: Duration) {
        let bucket = bucket_of(took);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_nanos.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        self.sync_buckets[bucket].fetch_add(1, Ordering::Relaxed);
    }
}

/// The bucket of a duration.
fn bucket_of(took: Duration) -> usize {
    (0..DURATION_BUCKETS)
        .find(|bucket| WalStats::bucket_bound(*bucket).is_some_and(|bound| took <= bound))
        .unwrap_or(DURATION_BUCKETS)
}
