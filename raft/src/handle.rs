//! Defines [`Handle`], the server's interface to this member's Raft node ("raft" below). Through the handle, the server
//! proposes batches of commands, gets read indexes, changes the membership and reads the status. Most methods either
//! read shared state or send work to the thread "raft", which runs openraft.
//!
//! Two terms recur. An entry is "handed to apply" when it is committed and queued for the server's apply thread, which
//! executes entries. The "published state" is the applied state that the server's readers can see.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftMetrics;
use tokio::sync::{mpsc, watch};

use daymark_base::host::Host;
use daymark_base::raft_error::{ChangeError, TransferError};
use daymark_storage::LogId;
use daymark_storage::wal::Wal;

use crate::batch::{CommandBatch, Proposal, ProposeError};
use crate::election::reachability::{self, Reachability, TooFar};
use crate::lag::Lag;
use crate::lateness::Lateness;
use crate::leader_transfer;
use crate::membership::{self, MemberInfo};
use crate::membership_change::{self, MEMBERS_INTERVAL, MemberChange};
use crate::read_barrier::ReadQueue;
use crate::runtime::{self, BoxFuture, Spawner};
use crate::shared::Shared;
use crate::status::RaftStatus;
use crate::transport::interface::{CallError, PeerStream, Unreachable};
use crate::transport::peers::Peers;
use crate::transport::stats::PeerTraffic;
use crate::transport::{accept, call};
use crate::types::TypeConfig;

/// The receiver of openraft's metrics.
pub(crate) type Metrics = openraft::alias::WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

/// The server's access to this member's raft, returned by [`start`](crate::start). It is cheap to clone and usable from
/// any thread. Dropping the last clone stops raft.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    queues: Queues,
    metrics: Metrics,
    peers: Arc<Peers>,
}

/// The queues to the thread "raft".
#[derive(Clone)]
pub(crate) struct Queues {
    /// Futures to run on that thread.
    pub(crate) tasks: Spawner,
    /// Command batches to propose.
    pub(crate) proposals: mpsc::UnboundedSender<Proposal>,
    /// Requests for a read index.
    pub(crate) reads: ReadQueue,
}

impl Drop for Inner {
    /// Ends the thread even if nobody has called `stop`.
    fn drop(&mut self) {
        self.shared.stopping.send_replace(true);
    }
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>, queues: Queues, metrics: Metrics, peers: Arc<Peers>) -> Self {
        Self { inner: Arc::new(Inner { shared, queues, metrics, peers }) }
    }

    /// Proposes a batch, which becomes one log entry. Does not block. Each batch carries a waiter, which stands for the
    /// callers that wait for the outcome. Either the apply thread receives the waiter with the committed entry, or
    /// the [`Waiter`](crate::Waiter) is told otherwise, possibly before this method returns.
    pub fn propose(&self, batch: CommandBatch) {
        if let Some(proposal) = Proposal::new(batch) {
            // Once raft has ended the proposal is dropped, which notifies its waiter.
            let _ = self.inner.queues.proposals.send(proposal);
        }
    }

    /// Makes this member put the time of `clock` into the log whenever it leads. Only the first call counts.
    pub fn set_clock(&self, clock: crate::stamps::Clock) {
        self.inner.shared.stamps.clock.get_or_init(|| clock);
    }

    /// The fast path of [`Self::read_barrier`]. This path costs one atomic load. Returns the read index if this member
    /// leads and the cluster has no other member, and `None` otherwise.
    pub fn read_barrier_now(&self) -> Option<u64> {
        self.inner.shared.read_gate.index()
    }

    /// Returns a read index for a linearizable read that began before this call. The caller must then wait until the
    /// published state has reached that log index, and only then serve the read. Concurrent callers share one request
    /// to the leader.
    pub async fn read_barrier(&self) -> Result<u64, ProposeError> {
        match self.read_barrier_now() {
            Some(index) => Ok(index),
            None => self.inner.queues.reads.read_index().await,
        }
    }

    /// Returns the log index that the published state must have reached before the server begins to serve clients.
    /// Otherwise a read could return an older state than a read before the restart. On a leader, this method waits
    /// until all entries of earlier terms are handed to apply. On any other member, it waits for a read index from the
    /// leader.
    pub async fn wait_ready(&self) -> Result<u64, ProposeError> {
        let shared = &self.inner.shared;
        let mut ready = shared.ready.subscribe();
        let mut closed = shared.closed.subscribe();
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => Err(ProposeError::Stopped),
            index = ready.wait_for(Option::is_some) => {
                index.ok().and_then(|index| *index).ok_or(ProposeError::Stopped)
            }
        }
    }

    /// The current status. This allocates, so code that runs for every request should use [`Self::term`] and
    /// [`Self::read_barrier_now`].
    pub fn status(&self) -> Arc<RaftStatus> {
        let shared = &self.inner.shared;
        let view = shared.leadership.view();
        Arc::new(RaftStatus {
            member_id: shared.member_id,
            leader: view.leader,
            is_leader: view.is_leader,
            term: view.term,
            last_index: shared.last_log_id().map(|last| last.index),
            committed_index: shared.committed_index(),
            voters: view.voters.clone(),
            learners: view.learners.clone(),
            leader_for: view.leader_since.map(|since| runtime::now().saturating_duration_since(since)),
            leader_came_back: view.leader_came_back,
            leader_changes_seen: view.leader_changes_seen,
        })
    }

    /// The current term. Takes no lock and does not allocate.
    pub fn term(&self) -> u64 {
        self.inner.shared.leadership.term()
    }

    /// The term and the leader of [`Self::status`], for response headers. Takes no lock and does not allocate.
    pub fn term_and_leader(&self) -> (u64, Option<u64>) {
        self.inner.shared.leadership.term_and_leader()
    }

    /// Changes the membership. Works only on the leader. `based_on` is the log id of the membership that the caller has
    /// seen; the change is refused if there is a newer membership. Returns the log id of the new membership once that
    /// entry is committed and handed to apply.
    pub async fn change_members(&self, change: MemberChange, based_on: LogId) -> Result<LogId, ChangeError> {
        let Inner { shared, queues, peers, .. } = &*self.inner;
        let raft = peers.raft().ok_or(ChangeError::Stopped)?;
        let shared = shared.clone();
        let changing = async move { membership_change::change(&raft, &shared, change, based_on).await };
        queues.tasks.run(changing).await.unwrap_or(Err(ChangeError::Stopped))
    }

    /// The members according to the newest membership in the log, committed or not. After a start, the applied state
    /// may still have an older membership.
    pub fn members(&self) -> Vec<MemberInfo> {
        membership::members_in(self.inner.metrics.borrow_watched().membership_config.membership())
    }

    /// On a leader: the index of the last log entry that `member_id` is known to have, or 0 if that is not known yet.
    /// Returns `None` if this member does not lead or `member_id` is unknown.
    pub fn matched_index(&self, member_id: u64) -> Option<u64> {
        let metrics = self.inner.metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        Some(replication.get(&member_id)?.as_ref().map_or(0, |matched| matched.index))
    }

    /// On a leader: for how long `member_id` has been answering heartbeats without interruption. Returns `None` if that
    /// member does not answer. A member that answers a new leader at once was presumably running before the election.
    /// For such a member, the duration is measured from the start of the leader's process.
    pub fn answering_for(&self, member_id: u64) -> Option<Duration> {
        let answering = self.inner.shared.leadership.answering.load();
        answering.get(&member_id).map(|since| runtime::now().saturating_duration_since(*since))
    }

    /// On a leader: whether [`Self::answering_for`] is reliable. A new leader needs up to an election timeout to find
    /// out which members do not answer.
    pub fn knows_who_answers(&self) -> bool {
        let shared = &self.inner.shared;
        let (view, answering) = (shared.leadership.view(), shared.leadership.answering.load());
        let time = shared.election + 2 * MEMBERS_INTERVAL;
        let had_time = view.leader_since.is_some_and(|since| runtime::now().saturating_duration_since(since) > time);
        let is_awaited = |id: &&u64| **id != shared.member_id && !view.replicas.contains(id);
        let mut others = view.voters.iter().chain(view.learners.iter()).filter(is_awaited);
        view.is_leader && (had_time || others.all(|id| answering.contains_key(id)))
    }

    /// The term in which this member leads, if a quorum has confirmed its leadership within the last 0.65 election
    /// timeouts (the leader lease); otherwise `None`. This method sends no message, so another leader may have been
    /// elected since that confirmation.
    pub fn leading_term(&self) -> Option<u64> {
        let shared = &self.inner.shared;
        if shared.read_gate.is_open() {
            return Some(self.term());
        }
        let view = shared.leadership.view();
        if !view.is_leader || shared.leadership.is_transferring() {
            return None;
        }
        // The view may be older than a pause of this process, so the lease is checked again.
        shared.leadership.is_confirmed(shared.member_id, &view).then_some(view.term)
    }

    /// How far this member's applied state is behind the leader's commits. It means nothing on a leader.
    pub fn lag(&self) -> Lag {
        let shared = &self.inner.shared;
        shared.lag.lag(shared.applied.next_index(), runtime::now())
    }

    /// Whether this member knows no leader, so that a batch would have to wait for one. False once raft has stopped,
    /// because requests then fail at once with `Stopped`.
    pub fn is_leaderless(&self) -> bool {
        let shared = &self.inner.shared;
        shared.leadership.view().leader.is_none() && !shared.is_closed()
    }

    /// Whether a majority is changing its leader right now, which takes a few syncs of its disks. A member that merely
    /// misses its leader is not in this state.
    pub fn is_changing_leader(&self) -> bool {
        let shared = &self.inner.shared;
        let view = shared.leadership.view();
        let is_new_term = view.term_since.is_some_and(|since| since.elapsed() < shared.election);
        view.leader.is_none() && view.last_leader.is_some() && (is_new_term || shared.leadership.is_transferring())
    }

    /// Whether this member has lost its leader an election timeout ago, and has seen no election since. Another member
    /// may then serve its clients sooner.
    pub fn is_cut_off(&self) -> bool {
        self.inner.shared.leadership.is_cut_off()
    }

    /// Whether this member cannot keep up with the leader because its disk hangs. Requests that need the latest state
    /// would wait in vain.
    pub fn is_blocked_by_disk(&self) -> bool {
        self.inner.shared.leadership.is_blocked_by_disk()
    }

    /// Whether this member is a voter that has not counted towards the quorum for ten seconds, because of its disk. It
    /// may still serve, but the cluster cannot spare another member.
    pub fn is_uncounted(&self) -> bool {
        self.inner.shared.leadership.view().is_uncounted
    }

    /// Runs `work`, which waits for `leader`. Returns `None` as soon as this member knows that `leader` no longer leads in
    /// the present term.
    pub async fn while_leading<T>(&self, leader: u64, work: impl Future<Output = T>) -> Option<T> {
        self.inner.shared.leadership.while_leading(leader, self.term(), work).await
    }

    /// Returns a receiver that is notified when the leader, the term or the membership changes, when
    /// [`Self::is_blocked_by_disk`] does, and when raft stops. Commits do not notify it. The value only counts the changes.
    pub fn status_changed(&self) -> watch::Receiver<u64> {
        self.inner.shared.leadership.version()
    }

    /// Reports that the applied state is durable up to the entry `durable`, so this member does not need the log up to
    /// that entry. `durable` must have been handed to apply.
    ///
    /// Raft then releases (drops) the entries that no other member needs either. Raft makes only one attempt per call,
    /// so the caller repeats the call until [`Self::released_log`] has advanced.
    pub fn release_log(&self, durable: LogId) {
        let shared = &self.inner.shared;
        shared.retention.note_durable(durable, shared.committed_index());
    }

    /// Sets how many bytes of the log are kept for a member that lags behind (`for_peers_bytes`), and for one that is
    /// receiving a snapshot (`for_snapshots_bytes`). A member that needs older entries gets a new snapshot. By default
    /// the first limit is [`LOG_KEPT_FOR_PEERS_BYTES`](crate::limits::LOG_KEPT_FOR_PEERS_BYTES), and there is no second
    /// limit.
    pub fn set_log_retention(&self, for_peers_bytes: u64, for_snapshots_bytes: u64) {
        self.inner.shared.retention.set_limits(for_peers_bytes, for_snapshots_bytes);
    }

    /// Whether this member leads and the cluster has no other member, not even a learner.
    pub fn is_alone(&self) -> bool {
        self.inner.shared.read_gate.is_open()
    }

    /// The last entry that has been dropped from the log; `None` if the log is still complete.
    pub fn released_log(&self) -> Option<LogId> {
        self.inner.shared.log.as_ref().and_then(Wal::released)
    }

    /// Starts a background task that serves an incoming connection from another member and logs the connection's
    /// errors. A stream that depends on a tokio runtime must have been created on the thread "raft"; see
    /// [`Self::spawn_io`].
    pub fn accept_peer(&self, stream: PeerStream) {
        self.spawn_io(Box::pin(accept::serve_connection(self.inner.peers.clone(), stream)));
    }

    /// Runs a task, for example a listener, on the thread "raft", whose runtime owns the sockets between members. The
    /// task must not block, and is dropped when raft stops.
    pub fn spawn_io(&self, work: BoxFuture<()>) {
        self.inner.queues.tasks.spawn(work);
    }

    /// The node's runtime, which one other thread may [share](Host::share). `None` in a simulation.
    pub fn host(&self) -> Option<Arc<Host>> {
        self.inner.shared.host.clone()
    }

    /// Sends a request that is not a Raft message to the member `member_id`, and returns the answer. The server on that
    /// member answers through its implementation of [`Calls`](crate::Calls). The target may be this member itself.
    pub async fn call(&self, member_id: u64, request: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let peers = self.inner.peers.clone();
        let calling = async move { call::call(&peers, member_id, request, timeout).await };
        self.inner.queues.tasks.run(calling).await.unwrap_or(Err(CallError::Stopped))
    }

    /// Transfers leadership to the voter `to`, or to the first voter that has the whole log if `to` is `None`. Waits for
    /// the next leader and returns its id. Proposed batches wait during the transfer.
    ///
    /// If the target does not answer or catch up in time, the transfer fails and this member keeps leading. If `to` is
    /// given, it also fails if a different member is elected.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, TransferError> {
        let Inner { shared, queues, peers, .. } = &*self.inner;
        let raft = peers.raft().ok_or(TransferError::Stopped)?;
        let transferred = queues.tasks.run(leader_transfer::transfer(raft, shared.clone(), to));
        let leader = transferred.await.unwrap_or(Err(TransferError::Stopped))?;
        // This member knows the new leader from its first message, but the new leader only reports itself as such once a
        // quorum has answered. A read index shows that this has happened. The transfer is done even if none arrives.
        let (reads, timeout) = (queues.reads.clone(), 2 * shared.election);
        queues.tasks.run(async move { runtime::timeout(timeout, reads.read_index()).await }).await;
        Ok(leader)
    }

    /// Prepares for [`Self::stop`]: this member starts no more elections, and transfers leadership if it leads.
    ///
    /// Returns how long the caller should wait before the stop. Other members forward writes to this one until they hear
    /// of its successor, and a write that is refused goes there at once.
    pub async fn retire(&self) -> Duration {
        self.inner.queues.tasks.run(leader_transfer::retire(self.inner.peers.clone())).await.unwrap_or_default()
    }

    /// On a member without a vote: waits until the entries that the log has now are on disk. Scripts promote a new member
    /// as soon as it serves. It has applied its entries by then, but the leader counts only those that are durable.
    pub async fn wait_promotable(&self) {
        let shared = self.inner.shared.clone();
        self.inner.queues.tasks.run(async move { membership_change::wait_promotable(&shared).await }).await;
    }

    /// Whether a snapshot from the leader is replacing this member's state right now.
    pub fn is_installing(&self) -> bool {
        self.inner.shared.is_installing.load(Ordering::Relaxed)
    }

    /// Which voters this member can connect to. Meant for log lines and errors while there is no leader.
    pub fn reachability(&self) -> Reachability {
        reachability::reachability(&self.inner.peers)
    }

    /// Set if this member leads or has no leader, and a quorum is too far away for the election timeout.
    pub fn too_far(&self) -> Option<TooFar> {
        reachability::too_far(&self.inner.peers)
    }

    /// The last leader that this member has found much slower than the others, and how long ago.
    pub fn last_slow_leader(&self) -> Option<(u64, Duration)> {
        self.inner.shared.doubt.last_slow()
    }

    /// When this member has lately stood still, for example because its machine swaps. A sole voter does not notice that.
    pub fn pauses(&self) -> Lateness {
        *self.inner.shared.pauses.lock()
    }

    /// How long the network delays the commit of a batch that this member proposes, by the pings of the last seconds.
    pub fn commit_distance(&self) -> Duration {
        self.inner.peers.commit_distance()
    }

    /// The members that could not be reached at the last attempt. A member without a leader tries all others again and
    /// again.
    pub fn unreachable(&self) -> Vec<Unreachable> {
        self.inner.peers.context.unreachable()
    }

    /// Statistics of the traffic with each other member since this member started, ordered by member id.
    pub fn peer_traffic(&self) -> Vec<PeerTraffic> {
        self.inner.peers.traffic()
    }

    /// Stops raft. Requests in progress and all later requests fail with [`ProposeError::Stopped`]. openraft ends, and
    /// the server's state machine ([`Apply`](crate::Apply)) is dropped. The write-ahead log stops once all its queued
    /// writes are durable. May be called more than once.
    pub async fn stop(&self) {
        self.inner.shared.stopping.send_replace(true);
        let mut finished = self.inner.shared.finished.subscribe();
        // An error means that the thread has ended.
        let _ = finished.wait_for(|finished| *finished).await;
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::StorageError;
    use daymark_storage::sim_disk::SimDisk;
    use daymark_storage::wal::{Identity, WalOptions, run};

    use super::*;
    use crate::shared::AppliedProgress;
    use crate::state_machine::{Applied, Apply, Committed};
    use crate::{Bootstrap, MemberInfo, PeerOptions, RaftOptions, start};

    struct Ignore(AppliedProgress);

    impl Apply for Ignore {
        fn applied(&mut self) -> Result<Applied, StorageError> {
            Ok(Applied::default())
        }
        fn submit(&mut self, entries: Vec<Committed>) -> Result<(), StorageError> {
            self.0.set(entries.last().expect("never called without entries").id.index);
            Ok(())
        }
    }

    /// As a leader with peers does for every read.
    #[tokio::test]
    async fn callers_get_a_read_index_while_the_read_gate_is_closed() {
        let identity = Identity { cluster_id: 1, member_id: 2 };
        let (wal, worker, _) = Wal::open(Arc::new(SimDisk::new(0)), WalOptions::new("/wal", identity)).unwrap();
        run(worker, |error| panic!("{error}"));
        let me = MemberInfo {
            id: 2,
            name: String::new(),
            peer_urls: vec![],
            client_urls: vec![],
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let applied = AppliedProgress::default();
        let options = RaftOptions {
            identity,
            wal,
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(1000),
            queue_bytes: crate::limits::QUEUE_BYTES_MAX,
            bootstrap: Bootstrap::New { members: vec![me] },
            applied: applied.clone(),
            peers: PeerOptions::none(),
            snapshots: None,
        };
        let handle = start(options, Box::new(Ignore(applied)), Box::new(|why| panic!("{why}"))).unwrap();
        let ready = handle.wait_ready().await.unwrap();
        assert_eq!(handle.read_barrier_now(), Some(ready));
        handle.inner.shared.read_gate.close_at(0);
        assert_eq!(handle.read_barrier_now(), None);
        let (one, other) = tokio::join!(handle.read_barrier(), handle.read_barrier());
        assert_eq!((one, other), (Ok(ready), Ok(ready)), "nothing was committed after the blank entry");
        handle.stop().await;
        assert_eq!(handle.read_barrier().await, Err(ProposeError::Stopped));
    }
}
