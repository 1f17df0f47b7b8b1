//! Passes committed log entries from openraft to the server. The server owns the replicated state and implements
//! [`Apply`]; [`StateMachine`] adapts that trait to openraft's state machine interface.
//!
//! Entries are queued here. The server executes all but small ones on its thread "apply". An entry that was
//! proposed on this member is queued with a [`Waiter`], which stands for the clients that wait for the result. The
//! apply thread answers the clients through the waiter.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::entry::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, Raft};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use daymark_storage::snapshot::Received;
use daymark_storage::{LogId, StorageError};

use crate::batch::{ProposeError, Waiter};
use crate::membership;
use crate::runtime;
use crate::shared::Shared;
use crate::transport::snapshot::{self, RaftSnapshot, StateAsSnapshot};
use crate::types::{RaftEntry, RaftLogId, SnapshotMeta, StoredMembership, TypeConfig, log_id, raft_log_id};

/// Bytes of payload that are handed to apply at once.
const SUBMIT_CHUNK_BYTES: usize = 4 << 20;

/// The number of chunks after which the state machine yields to the other tasks of the thread.
const SUBMITS_IN_A_ROW_MAX: u32 = 256;

/// Interval of the checks whether apply has caught up.
const SUBMIT_PAUSE: Duration = Duration::from_millis(1);

/// openraft's handle of a Raft node, with Daymark's types.
pub(crate) type DaymarkRaft = Raft<TypeConfig, StateMachine>;

/// The content of a committed entry.
pub enum EntryBody {
    /// The first entry of a leader's term. It has no content, and only advances the applied log id.
    Blank,
    /// A batch of encoded client commands. `waiter` is set if the batch was proposed on this member and its clients
    /// have not been given an error yet.
    Commands { bytes: Bytes, waiter: Option<Box<dyn Waiter>> },
    /// A new cluster membership, encoded by this crate. The state must store the latest one and return it from
    /// [`Apply::applied`].
    Membership(Bytes),
}

/// A committed entry.
pub struct Committed {
    pub id: LogId,
    pub body: EntryBody,
}

/// How far the state on disk has applied the log. Raft reads this at the start and replays the entries after it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The effects of this entry and of all earlier entries are durable. `None` if the state is empty.
    pub id: Option<LogId>,
    /// The last [`EntryBody::Membership`] up to `id`.
    pub membership: Option<Bytes>,
    /// How far the log must reach at a start; a shorter log has lost entries. A quorum of other members can commit an
    /// entry. This member may then apply the entry before syncing it to its own log. So after a crash the log may end
    /// before `id`.
    ///
    /// `Some(end)` means that the log must contain every entry below the index `end`. Those entries were durable in the
    /// log when the state was written. `end` is 0 if the state comes from a snapshot, because the log may still end
    /// before the snapshot's last entry. `None` means that the log must contain everything up to `id`.
    pub log_end: Option<u64>,
}

/// The callback of [`Apply::install`]. The callback gets `Ok` once the snapshot has replaced the state and is durable
/// and visible to readers. Otherwise the callback gets the error.
pub type Installed = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// The replicated state, implemented by the server. An error of any method stops the member.
pub trait Apply: Send + 'static {
    /// Returns how far the state on disk has applied the log. Called only at the start, before the first `submit`.
    fn applied(&mut self) -> Result<Applied, StorageError>;
    /// Queues committed entries to be applied. They arrive in log order and without gaps. The call may also apply them,
    /// if that takes well below a millisecond and cannot wait for a disk.
    fn submit(&mut self, entries: Vec<Committed>) -> Result<(), StorageError>;
    /// Queues the replacement of the state by a snapshot, which is newer than everything that was submitted before. The
    /// default implementation returns an error.
    fn install(&mut self, _snapshot: Received, _done: Installed) -> Result<(), StorageError> {
        Err(StorageError::Invariant { what: "this state takes no snapshots".into() })
    }
}

/// Implements openraft's state machine on top of an [`Apply`].
///
/// This type reports an entry to openraft as applied as soon as the entry is queued. The apply thread answers clients
/// later, through the waiter that is queued with the entry.
pub struct StateMachine {
    /// openraft requires `Sync`; the lock is never contended.
    apply: Mutex<Box<dyn Apply>>,
    shared: Arc<Shared>,
    /// The metadata of the last snapshot that was reported to openraft.
    described: Option<SnapshotMeta>,
    submitted: Submitted,
}

/// The chunks that were handed to apply and may not be applied yet. Their size limits the memory of a replay. New
/// batches are limited by `Pending` instead.
#[derive(Default)]
struct Submitted {
    /// Last index and payload bytes of each chunk.
    chunks: VecDeque<(u64, u64)>,
    bytes: u64,
    /// The number of chunks since the last yield.
    in_a_row: u32,
}

/// Entries that are handed to apply at once.
#[derive(Default)]
struct Chunk {
    entries: Vec<Committed>,
    responders: Vec<ApplyResponder<TypeConfig>>,
    bytes: usize,
    blank: Option<LogId>,
    has_membership: bool,
}

impl StateMachine {
    /// Creates a state machine that passes entries to `apply`. `shared` must belong to the same member.
    pub fn new(apply: Box<dyn Apply>, shared: Arc<Shared>) -> Self {
        Self { apply: Mutex::new(apply), shared, described: None, submitted: Submitted::default() }
    }

    fn read_applied(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.apply.get_mut().applied().map_err(|error| self.shared.io_error(error))?;
        let membership = match applied.membership {
            None => StoredMembership::default(),
            Some(bytes) => membership::decode_stored(&bytes)
                .map_err(|e| io::Error::other(format!("the membership kept in the state is unreadable: {e}")))?,
        };
        Ok((applied.id, membership))
    }

    fn add(&mut self, chunk: &mut Chunk, entry: RaftEntry, responder: Option<ApplyResponder<TypeConfig>>) {
        let id = log_id(&entry.log_id);
        let body = match entry.payload {
            EntryPayload::Blank => {
                chunk.blank = Some(id);
                EntryBody::Blank
            }
            EntryPayload::Normal(batch) => {
                chunk.bytes += batch.payload_bytes();
                EntryBody::Commands { bytes: batch.commands(), waiter: self.shared.pending.commit(batch.id()) }
            }
            EntryPayload::Membership(members) => {
                chunk.has_membership = true;
                EntryBody::Membership(membership::encode_stored(id, &members))
            }
        };
        chunk.entries.push(Committed { id, body });
        chunk.responders.extend(responder);
    }

    async fn submit(&mut self, mut chunk: Chunk) -> io::Result<()> {
        let Some(last) = chunk.entries.last().map(|entry| entry.id) else { return Ok(()) };
        self.shared.pending.note_committed(last);
        self.pause_while_apply_is_far_behind().await;
        // After such a pause very many commits may wait, each with a call of its own.
        self.submitted.in_a_row += 1;
        if self.submitted.in_a_row >= SUBMITS_IN_A_ROW_MAX {
            self.submitted.in_a_row = 0;
            tokio::task::yield_now().await;
        }
        self.submitted.chunks.push_back((last.index, chunk.bytes as u64));
        self.submitted.bytes += chunk.bytes as u64;
        self.shared.note_committed(last);
        self.apply.get_mut().submit(mem::take(&mut chunk.entries)).map_err(|error| self.shared.io_error(error))?;
        if let Some(blank) = chunk.blank {
            self.shared.leadership.note_blank(blank);
        } else if chunk.has_membership {
            // The member may be alone again, and may then answer reads without a quorum.
            self.shared.leadership.may_have_changed.notify_one();
        }
        chunk.responders.drain(..).for_each(|responder| responder.send(()));
        Ok(())
    }

    async fn pause_while_apply_is_far_behind(&mut self) {
        loop {
            let next_index = self.shared.applied.next_index();
            self.submitted.forget_applied(next_index);
            if self.submitted.bytes <= self.shared.queue_bytes || self.shared.is_closed() {
                return;
            }
            runtime::sleep(SUBMIT_PAUSE).await;
        }
    }

    /// Describes the state on disk as a snapshot, so that openraft may purge the log before it.
    fn describe(&mut self, durable: LogId, last_membership: StoredMembership) -> SnapshotMeta {
        let meta = SnapshotMeta { last_log_id: Some(raft_log_id(durable)), last_membership };
        self.described = Some(meta.clone());
        meta
    }
}

impl Drop for Chunk {
    /// The thread "raft" may stop while it waits for apply.
    fn drop(&mut self) {
        for entry in self.entries.drain(..) {
            if let EntryBody::Commands { waiter: Some(waiter), .. } = entry.body {
                waiter.fail(ProposeError::Stopped);
            }
        }
    }
}

impl Submitted {
    fn forget_applied(&mut self, next_index: u64) {
        while let Some((index, bytes)) = self.chunks.front().copied() {
            if index >= next_index {
                return;
            }
            self.chunks.pop_front();
            self.bytes -= bytes;
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = StateAsSnapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        let (applied, membership) = self.read_applied()?;
        Ok((applied.map(raft_log_id), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut chunk = Chunk::default();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            self.add(&mut chunk, entry, responder);
            if chunk.bytes >= SUBMIT_CHUNK_BYTES {
                self.submit(mem::take(&mut chunk)).await?;
            }
        }
        self.submit(chunk).await
    }

    /// Without `force`, returns a builder only if more of the log can be purged than at the last call. openraft reads
    /// the membership only of received snapshots, so this description has none.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if force {
            return Some(self.get_snapshot_builder().await);
        }
        let described = self.described.as_ref().and_then(|meta| meta.last_log_id.as_ref().map(log_id));
        let releasable = self.shared.releasable().filter(|id| described < Some(*id))?;
        Some(SnapshotBuilder(Ok(self.describe(releasable, StoredMembership::default()))))
    }

    /// Called at the start if a prefix of the log is released: the state as it was opened replaces that prefix.
    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let meta = match self.read_applied() {
            Ok((Some(applied), membership)) => Ok(self.describe(applied, membership)),
            // Only in openraft's test suite: a member with a released log and an empty state does not start.
            Ok((None, _)) => Ok(SnapshotMeta::default()),
            Err(error) => Err(error.to_string()),
        };
        SnapshotBuilder(meta)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: StateAsSnapshot) -> io::Result<()> {
        let no_files = || io::Error::other("a snapshot without files cannot be installed");
        let received = snapshot.into_received().ok_or_else(no_files)?;
        let last = received.manifest().applied;
        if meta.last_log_id != Some(raft_log_id(last)) {
            return Err(io::Error::other(format!(
                "a snapshot up to {last} is called one up to {:?}",
                meta.last_log_id
            )));
        }
        self.shared.note_committed(last);
        self.shared.pending.note_snapshot(last);
        let (done, installed) = oneshot::channel();
        self.shared.is_installing.store(true, Ordering::Relaxed);
        // The receiver is dropped only when the member stops.
        let done = Box::new(move |result| drop(done.send(result)));
        self.apply.get_mut().install(received, done).map_err(|error| self.shared.io_error(error))?;
        let installed = installed.await.unwrap_or(Err(StorageError::Stopped));
        self.shared.is_installing.store(false, Ordering::Relaxed);
        installed.map_err(|error| self.shared.io_error(error))?;
        self.described = Some(meta.clone());
        Ok(())
    }

    /// The snapshot for which the log was released, or a newer one whose files exist. Files are made when a snapshot is
    /// sent.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        let newest = self.shared.snapshots.as_ref().and_then(|snapshots| snapshots.store.newest_made());
        let made = newest.and_then(|manifest| snapshot::meta_of(&manifest).ok()).filter(|made| {
            made.last_log_id.as_ref() > self.described.as_ref().and_then(|described| described.last_log_id.as_ref())
        });
        let meta = made.or_else(|| self.described.clone());
        Ok(meta.map(|meta| RaftSnapshot { meta, snapshot: StateAsSnapshot::default() }))
    }
}

/// openraft's snapshot builder. It builds nothing, because the state on disk serves as the snapshot. It only returns
/// the metadata that was recorded when openraft asked for the builder.
pub struct SnapshotBuilder(Result<SnapshotMeta, String>);

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = StateAsSnapshot;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let meta = self.0.clone().map_err(io::Error::other)?;
        Ok(RaftSnapshot { meta, snapshot: StateAsSnapshot::default() })
    }
}

/// A state for tests, which discards all entries.
#[cfg(test)]
pub(crate) struct NoState;

#[cfg(test)]
impl Apply for NoState {
    fn applied(&mut self) -> Result<Applied, StorageError> {
        Ok(Applied::default())
    }
    fn submit(&mut self, _entries: Vec<Committed>) -> Result<(), StorageError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::testing::{Failures, Told, proposal};
    use crate::shared::AppliedProgress;

    /// The batch before the new term's first entry is in the same chunk, and must not be taken for lost.
    #[tokio::test]
    async fn only_a_batch_that_did_not_survive_its_leader_is_lost() {
        let shared = Arc::new(Shared::new(1, Duration::from_secs(1), AppliedProgress::default()));
        let failures = Failures::default();
        let admit = |(number, term)| shared.pending.admit(proposal(number, &failures), term).expect("not held");
        let batches = [(0, 3), (1, 3), (2, 4)].map(admit);
        let (mut machine, mut chunk) = (StateMachine::new(Box::new(NoState), shared.clone()), Chunk::default());
        for (term, index, payload) in [
            (3, 10, EntryPayload::Normal(batches[0].clone())),
            (4, 11, EntryPayload::Blank),
            (4, 12, EntryPayload::Normal(batches[2].clone())),
        ] {
            let log_id = raft_log_id(LogId { term, index });
            machine.add(&mut chunk, RaftEntry { log_id, payload }, None);
        }
        let has_waiter = |entry: &Committed| matches!(entry.body, EntryBody::Commands { waiter: Some(_), .. });
        assert!(chunk.entries.iter().map(has_waiter).eq([true, false, true]));
        machine.submit(chunk).await.unwrap();
        assert_eq!(*failures.lock(), [(1, Told::HandedBack)]);
    }
}
