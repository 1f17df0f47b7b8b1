//! Implements openraft's log storage traits on top of Daymark's write-ahead log, [`Wal`]. openraft writes entries and
//! votes through [`LogStore`], and reads entries for replication and for the state machine through [`LogReader`].
//!
//! openraft waits for the disk only where this member counts itself towards a quorum: for its own vote as a candidate,
//! and for its entries as a leader. All other writes are done for openraft once they are queued; see the module
//! `durability`. Dropping old entries is called purging in openraft and releasing in `Wal`.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use openraft::OptionalSend;
use openraft::entry::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use daymark_storage::StorageError;
use daymark_storage::wal::{Done, LogEntry, Wal};

use crate::batch::{Observer, Stage};
use crate::entry::{READ_CHUNK_BYTES, raft_entry, wal_entry};
use crate::membership;
use crate::runtime::{self, Instant};
use crate::shared::Shared;
use crate::types::{LeaderId, RaftEntry, RaftLogId, RaftVote, TypeConfig, log_id, raft_log_id, raft_vote, wal_vote};

/// The pause between two looks at a log that has no disk space for an append.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(100);

/// Writes entries and votes to the log. openraft's core task owns it.
///
/// It meets the conditions of `RaftLogStorage`:
/// - votes and entries are written in order, because both go through the log's queue;
/// - entries are readable when `append` returns, because the log keeps its newest entries in memory;
/// - there are no holes, because the log refuses an entry that does not follow its last one;
/// - `save_committed` may be omitted, because the server's state stores the id of the last applied entry. Also, a
///   restarted member serves no client until it has applied every entry that was committed before the restart
///   ([`Handle::wait_ready`](crate::Handle::wait_ready)).
pub struct LogStore {
    wal: Wal,
    shared: Arc<Shared>,
    /// The term and candidate of the last vote that was saved since the start.
    voted_for: Option<LeaderId>,
    /// Whether the newest vote names another member, so that new entries come from that one.
    is_follower: bool,
}

/// Reads entries from the log. openraft creates one reader for the state machine and one for each peer.
#[derive(Clone)]
pub struct LogReader {
    wal: Wal,
    shared: Arc<Shared>,
}

impl LogStore {
    /// Creates the log storage on top of `wal`. `shared` must belong to the same member.
    pub fn new(wal: Wal, shared: Arc<Shared>) -> Self {
        let is_follower = wal.vote().and_then(|vote| vote.voted_for).is_some_and(|id| id != shared.member_id);
        Self { wal, shared, voted_for: None, is_follower }
    }

    /// Returns the callback for a write that is queued next. It records the result, and then passes it to `then`.
    fn track(&self, then: impl FnOnce(io::Result<()>) + Send + 'static) -> Done {
        let shared = self.shared.clone();
        shared.durability.note_queued();
        Box::new(move |result| {
            let reported = result.clone().map_err(|error| shared.io_error(error));
            shared.durability.note_finished(&result);
            then(reported);
        })
    }

    /// Also returns the observers of the batches in `entries`.
    fn wal_entries<I: IntoIterator<Item = RaftEntry>>(&self, entries: I) -> (Vec<LogEntry>, Vec<Observer>) {
        let mut observers = Vec::new();
        let convert = |entry: RaftEntry| {
            if let EntryPayload::Normal(batch) = &entry.payload
                && let Some(observer) = self.shared.pending.observer_of(batch)
            {
                observer(Stage::Appended);
                observers.push(observer);
            }
            if let EntryPayload::Membership(members) = &entry.payload
                && !membership::is_alone(members, self.shared.member_id)
            {
                // Reads need a quorum again before another member can receive any entry; see `ReadGate`.
                self.shared.read_gate.close_at(entry.log_id.index);
            }
            wal_entry(entry)
        };
        (entries.into_iter().map(convert).collect(), observers)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let released = self.wal.released();
        let last = self.wal.last().max(released);
        Ok(LogState { last_purged_log_id: released.map(raft_log_id), last_log_id: last.map(raft_log_id) })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader::new(self.wal.clone(), self.shared.clone())
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        if self.voted_for == Some(vote.leader_id) {
            // Only `committed` has changed: the candidate has won. That need not be durable, and a new leader must send
            // its heartbeats before the others campaign.
            return self.wal.save_vote(wal_vote(vote), Box::new(|_| ())).map_err(|error| self.shared.io_error(error));
        }
        self.voted_for = Some(vote.leader_id);
        self.is_follower = vote.leader_id.voted_for != self.shared.member_id;
        let (tell, told) = oneshot::channel();
        // The receiver is dropped only when the member stops.
        let done = self.track(move |result| drop(tell.send(result)));
        self.shared.campaign.begin_saving_vote();
        self.wal.save_vote(wal_vote(vote), done).map_err(|error| self.shared.io_error(error))?;
        let saved = finish_vote(self.shared.clone(), *vote, runtime::now(), told);
        if !self.is_follower {
            return saved.await;
        }
        // The driver learns of an error from `durability`.
        runtime::spawn(async move { drop(saved.await) });
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (entries, observers) = self.wal_entries(entries);
        // A follower cannot refuse what its leader has written, and an error would end the member. While it waits, the
        // others treat it as a member whose disk hangs.
        while self.wal.is_too_full_for(&entries) && !*self.shared.stopping.borrow() {
            runtime::sleep(FULL_DISK_PAUSE).await;
        }
        let (at_once, when_durable) = if self.is_follower { (Some(callback), None) } else { (None, Some(callback)) };
        let done = self.track(move |result| {
            if result.is_ok() {
                observers.iter().for_each(|observer| observer(Stage::Synced));
            }
            if let Some(callback) = when_durable {
                callback.io_completed(result);
            }
        });
        self.wal.append(entries, done).map_err(|error| self.shared.io_error(error))?;
        if let Some(callback) = at_once {
            callback.io_completed(Ok(()));
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<RaftLogId>) -> io::Result<()> {
        let last_kept = last_kept.as_ref().map(log_id);
        if last_kept >= self.wal.last() {
            return Ok(());
        }
        self.wal.truncate_after(last_kept, self.track(drop)).map_err(|error| self.shared.io_error(error))
    }

    async fn purge(&mut self, up_to: RaftLogId) -> io::Result<()> {
        self.wal.release(log_id(&up_to)).map_err(|error| self.shared.io_error(error))?;
        // After a snapshot, the release moves the end of the log, and the answer to an append may wait for that.
        self.wal.after_queued(self.track(drop)).map_err(|error| self.shared.io_error(error))
    }
}

/// Waits for the result of saving `vote`, and records for the election how long that took.
async fn finish_vote(
    shared: Arc<Shared>,
    vote: RaftVote,
    begun: Instant,
    saved: oneshot::Receiver<io::Result<()>>,
) -> io::Result<()> {
    saved.await.unwrap_or_else(|_| Err(shared.io_error(StorageError::Stopped)))?;
    shared.campaign.end_saving_vote();
    if !vote.committed {
        let (LeaderId { term, voted_for }, took) = (vote.leader_id, runtime::now().duration_since(begun));
        tracing::info!(term, candidate = shared.label(voted_for), ?took, "voted");
        shared.campaign.note_voted(took, shared.election);
    }
    Ok(())
}

impl LogReader {
    pub(crate) fn new(wal: Wal, shared: Arc<Shared>) -> Self {
        Self { wal, shared }
    }

    /// The entries of `[from, to)` that are in the log, up to about [`READ_CHUNK_BYTES`], but at least one.
    fn read(&self, from: u64, to: u64) -> io::Result<Vec<RaftEntry>> {
        let Some(last) = self.wal.last() else { return Ok(Vec::new()) };
        let from = from.max(self.wal.released().map_or(0, |released| released.index + 1));
        let to = to.min(last.index + 1);
        // Usually `from` is in the log. But a log may begin at a later index although nothing was released.
        let Some(from) = (from..to).find(|index| self.wal.log_id(*index).is_some()) else { return Ok(Vec::new()) };
        let entries = self.wal.entries(from, to, READ_CHUNK_BYTES).map_err(|error| self.shared.io_error(error))?;
        if let (true, Some(last)) = (self.shared.read_gate.is_open(), entries.last()) {
            // Only apply reads the log of a lone member. Memory that is reused early is still in the processor's cache.
            self.wal.evict_up_to(last.id.index);
        }
        entries.into_iter().map(raft_entry).collect()
    }

    /// As [`read`](Self::read), but reads files on another thread, because heartbeats must not wait for a disk.
    pub(crate) async fn read_chunk(&self, from: u64, to: u64) -> io::Result<Vec<RaftEntry>> {
        if from >= to || self.wal.is_in_memory(from) {
            return self.read(from, to);
        }
        let reader = self.clone();
        self.shared.offload.run(move || reader.read(from, to)).await?
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    /// Reads in chunks, because a replay after a crash may not fit into memory.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let reader = self.clone();
        let state = (reader, from, Vec::new().into_iter());
        stream::unfold(Some(state), move |state| async move {
            let (reader, from, mut chunk) = state?;
            if let Some(entry) = chunk.next() {
                return Some((Ok(entry), Some((reader, from, chunk))));
            }
            match reader.read_chunk(from, to).await {
                Err(error) => Some((Err(error), None)),
                Ok(entries) => {
                    let next = entries.last()?.log_id.index + 1;
                    let mut chunk = entries.into_iter();
                    let entry = chunk.next()?;
                    Some((Ok(entry), Some((reader, next, chunk))))
                }
            }
        })
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<RaftEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut from, to) = bounds(&range);
        let mut all = Vec::new();
        loop {
            let chunk = self.read(from, to)?;
            let Some(last) = chunk.last() else { return Ok(all) };
            from = last.log_id.index + 1;
            all.extend(chunk);
        }
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        self.wal.vote().map(raft_vote).transpose()
    }

    /// The entries of one append to a follower. Limited by bytes here, and by number in the configuration.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        self.read_chunk(start, end).await
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

/// Turns a callback-style operation of the log into a future. `ask` receives a callback, and must queue the operation
/// with that callback. The future completes when the operation is durable or has failed.
pub(crate) async fn durably(ask: impl FnOnce(Done) -> Result<(), StorageError>) -> Result<(), StorageError> {
    let (done, durable) = oneshot::channel();
    ask(Box::new(move |result| {
        // The receiver is dropped only when the member stops.
        let _ = done.send(result);
    }))?;
    durable.await.unwrap_or(Err(StorageError::Stopped))
}
