//! Starts and runs the Raft node of one member. The server calls [`start`] with the write-ahead log and the state
//! machine, and gets a [`Handle`]. Through the handle, the server proposes batches of commands and gets read indexes
//! for linearizable reads.
//!
//! The node runs on its own thread, named "raft", in a single-threaded tokio runtime. That thread runs openraft, the
//! connections to other members, and tasks that forward proposals, purge the log and track the leader. The thread never
//! syncs a file or waits for the database, so a slow disk does not delay heartbeats.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use futures_util::FutureExt;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::task::JoinSet;

use daymark_base::host::Host;
use daymark_storage::StorageError;
use daymark_storage::snapshot::SnapshotStore;
use daymark_storage::wal::{Identity, Wal};

use crate::batch::Proposal;
use crate::bootstrap::{self, Bootstrap, StartError};
use crate::config::{self, REMOVED_GRACE};
use crate::election::{comparison, reachability};
use crate::force_new_cluster;
use crate::handle::{Handle, Queues};
use crate::inbox::Inbox;
use crate::log_retention::{Laggards, Positions};
use crate::log_store::{LogStore, durably};
use crate::membership_change;
use crate::proposals;
use crate::read_barrier::{self, ReadQueue, ReadRequest};
use crate::runtime::{self, BoxFuture, Offload, Spawner};
use crate::shared::{AppliedProgress, Shared};
use crate::state_machine::{Apply, DaymarkRaft, StateMachine};
use crate::status;
use crate::transport::accept;
use crate::transport::interface::PeerOptions;
use crate::transport::network::Factory;
use crate::transport::peers::Peers;
use crate::transport::snapshot::Snapshots;

/// How often the deadlines of pending batches are checked, and so how late a timeout may be reported.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);

/// How often abandoned snapshots are removed.
const SNAPSHOT_TIDY_INTERVAL: Duration = Duration::from_secs(5);

/// Everything that [`start`] needs to run the Raft node of a member.
pub struct RaftOptions {
    /// The cluster id and member id. They must be those that the log was opened with.
    pub identity: Identity,
    /// The write-ahead log. Its worker thread must already be running, because the start may wait for a write to the
    /// log.
    pub wal: Wal,
    /// Interval of a leader's heartbeats.
    pub heartbeat: Duration,
    /// The election timeout: followers replace a silent leader after about this time.
    pub election: Duration,
    /// The most bytes of entries that wait for the log's thread, and as many for apply. At most
    /// [`QUEUE_BYTES_MAX`](crate::limits::QUEUE_BYTES_MAX).
    pub queue_bytes: u64,
    /// How the member becomes part of a cluster at this start.
    pub bootstrap: Bootstrap,
    /// The index of the last applied entry. The server's apply thread, which executes committed entries, must keep this
    /// index up to date.
    pub applied: AppliedProgress,
    /// How this member connects to other members, and the server's callbacks that answer those members' requests.
    pub peers: PeerOptions,
    /// Creates and receives snapshots of the state machine. If this field is `None`, a member that needs a snapshot
    /// cannot catch up.
    pub snapshots: Option<Arc<SnapshotStore>>,
}

/// The reason why the Raft node has ended without a request to stop.
#[derive(Debug, thiserror::Error)]
pub enum End {
    /// The member with the id `by` has reported that this member was removed from the cluster. Nothing has failed.
    #[error(
        "member {by:x} says that this member was removed from the cluster: to take part again, add it as a new member and \
         start it with an empty data directory"
    )]
    Removed { by: u64 },
    /// A fatal error has occurred. `storage` is its cause, if the log or the state has failed.
    #[error("{facts}")]
    Failed { facts: String, storage: Option<StorageError> },
}

type OnEnd = Box<dyn FnOnce(End) + Send>;

/// Receives the member's handle once the log and the state machine are open. If the start fails, receives the error.
pub type Opened = mpsc::Receiver<Result<Handle, StartError>>;

/// Starts the thread "raft", waits until it has opened the log and the state machine, and returns the node's handle.
/// `apply` receives the committed entries. `on_end` is called at most once, on that thread, if the node ends without a
/// request to stop; the server then stops the member. `on_end` must not block, because [`Handle::stop`] and the log's
/// worker thread wait until it returns.
///
/// If this returns an error, the node is not running, and the caller must stop the log.
pub fn start(options: RaftOptions, apply: Box<dyn Apply>, on_end: OnEnd) -> Result<Handle, StartError> {
    let host = Host::new(runtime::build()?, options.heartbeat);
    let (member, opened) = Member::new(options, on_end, Some(host.clone()))?;
    thread::Builder::new().name("raft".into()).spawn(move || member.run_on_thread(&host, apply))?;
    let ended = |_| StartError::Open("the thread \"raft\" ended while it started".into());
    opened.recv().map_err(ended)?
}

/// Like [`start`], but for a simulation that runs several members on one thread: the returned future does the work of
/// the thread "raft". The future must run in its own `LocalSet`, which holds all tasks of the member. Dropping the
/// `LocalSet` is like killing the process.
pub fn simulate(
    options: RaftOptions,
    apply: Box<dyn Apply>,
    on_end: OnEnd,
) -> Result<(impl Future<Output = ()>, Opened), StartError> {
    let (mut member, opened) = Member::new(options, on_end, None)?;
    let work = async move {
        runtime::IS_SIMULATED.set(true);
        member.run(apply).await;
        member.shared.finished.send_replace(true);
    };
    Ok((work, opened))
}

/// Everything that the thread "raft" starts with.
struct Member {
    shared: Arc<Shared>,
    wal: Wal,
    peers: Arc<Peers>,
    config: Arc<openraft::Config>,
    bootstrap: Bootstrap,
    queues: Queues,
    /// The receivers of `queues`, until the loops take them.
    requests: Option<Requests>,
    opened: mpsc::SyncSender<Result<Handle, StartError>>,
    on_end: Option<OnEnd>,
}

/// The receiving ends of the queues through which other threads send requests to the thread "raft".
struct Requests {
    tasks: Inbox<BoxFuture<()>>,
    proposals: Inbox<Proposal>,
    reads: Inbox<ReadRequest>,
}

impl Member {
    /// A simulation has no `host`.
    fn new(options: RaftOptions, on_end: OnEnd, host: Option<Arc<Host>>) -> Result<(Self, Opened), StartError> {
        let offload = if host.is_some() { Offload::Threads } else { Offload::Inline };
        let RaftOptions { identity, wal, heartbeat, election, queue_bytes, bootstrap, applied, peers, snapshots } =
            options;
        let config =
            config::openraft_config(heartbeat, election).map_err(|error| StartError::Config(error.to_string()))?;
        let mut shared = Shared::new(identity.member_id, election, applied);
        (shared.offload, shared.host) = (offload, host);
        (shared.log, shared.queue_bytes) = (Some(wal.clone()), queue_bytes.min(shared.queue_bytes));
        shared.snapshots = snapshots.map(|store| Snapshots { store, offload });
        shared.calls = Some(peers.calls.clone());
        let shared = Arc::new(shared);
        let peers = Peers::new(identity, peers, shared.clone());
        let (tasks, new_tasks) = Spawner::channel();
        let (proposals, new_proposals) = Inbox::channel();
        let (reads, new_reads) = ReadQueue::new(config::propose_timeout(election));
        let (opened, receiver) = mpsc::sync_channel(1);
        let member = Self {
            shared,
            wal,
            peers,
            config: Arc::new(config),
            bootstrap,
            queues: Queues { tasks, proposals, reads },
            requests: Some(Requests { tasks: new_tasks, proposals: new_proposals, reads: new_reads }),
            opened,
            on_end: Some(on_end),
        };
        Ok((member, receiver))
    }

    /// Runs the thread. `finished` is set last, after openraft and with it [`Apply`] were dropped.
    fn run_on_thread(mut self, host: &Arc<Host>, apply: Box<dyn Apply>) {
        let shared = self.shared.clone();
        host.serve(async move {
            if AssertUnwindSafe(self.run(apply)).catch_unwind().await.is_err() {
                self.shared.close();
                self.report(End::Failed { facts: "the thread \"raft\" panicked".into(), storage: None });
            }
        });
        shared.finished.send_replace(true);
    }

    /// Calls `on_end`, unless that was done before.
    fn report(&mut self, end: End) {
        if let Some(on_end) = self.on_end.take() {
            on_end(end);
        }
    }

    async fn run(&mut self, apply: Box<dyn Apply>) {
        let raft = match self.open(apply).await {
            Ok(raft) => raft,
            Err(error) => return drop(self.opened.send(Err(error))),
        };
        let (shared, peers) = (self.shared.clone(), self.peers.clone());
        let handle = Handle::new(shared.clone(), self.queues.clone(), raft.metrics(), peers.clone());
        let mut stopping = shared.stopping.subscribe();
        let mut removed = shared.removed_by.subscribe();
        let mut loops = self.spawn_loops(&raft);
        peers.set_raft(Some(raft.clone()));
        if self.opened.send(Ok(handle)).is_err() {
            return;
        }
        let removal = async {
            let by = removed.wait_for(Option::is_some).await.ok().and_then(|by| *by);
            runtime::sleep(REMOVED_GRACE).await;
            by.unwrap_or_default()
        };
        let ended = tokio::select! {
            biased;
            _ = stopping.wait_for(|stopping| *stopping) => None,
            by = removal => {
                // This comes before requests fail with `Stopped`, which a member that is still starting would report as
                // a failure.
                self.report(End::Removed { by });
                None
            }
            ended = loops.join_next() => ended,
        };
        shared.close();
        peers.set_raft(None);
        if let Some(ended) = ended {
            let reason = ended.unwrap_or_else(|error| error.to_string());
            let facts = fatal_error(&raft).unwrap_or(reason);
            self.report(End::Failed { facts, storage: shared.storage_error.get().cloned() });
        }
        loops.shutdown().await;
        if let Err(error) = raft.shutdown().await {
            tracing::error!(%error, "openraft did not end cleanly");
        }
        // The server decides when the log stops, even after a fatal error.
        let _ = stopping.wait_for(|stopping| *stopping).await;
        let stop = |done| {
            self.wal.stop(done);
            Ok(())
        };
        if let Err(error) = durably(stop).await {
            tracing::error!(%error, "the log did not stop cleanly");
        }
    }

    /// Starts the long-running tasks of the node. Each task runs until openraft ends, and returns the reason.
    fn spawn_loops(&mut self, raft: &DaymarkRaft) -> JoinSet<String> {
        let Requests { tasks, proposals, reads } = self.requests.take().expect("a member is opened once");
        let (raft, shared, peers) = (|| raft.clone(), || self.shared.clone(), || self.peers.clone());
        let ask_leader = {
            let (raft, shared, peers) = (raft(), shared(), peers());
            async move || read_barrier::ask_leader(&raft, &shared, &peers).await
        };
        let mut loops = JoinSet::new();
        runtime::spawn_in(&mut loops, follow(raft(), shared(), peers(), self.bootstrap.clone()));
        runtime::spawn_in(&mut loops, proposals::propose(raft(), shared(), proposals));
        runtime::spawn_in(&mut loops, proposals::send_held(raft(), shared(), peers()));
        runtime::spawn_in(&mut loops, proposals::fence_lost_connections(shared(), peers()));
        runtime::spawn_in(&mut loops, read_barrier::answer_reads(shared(), reads, ask_leader));
        runtime::spawn_in(&mut loops, membership_change::watch_members(raft(), shared()));
        runtime::spawn_in(&mut loops, reachability::watch_peers(shared(), peers()));
        runtime::spawn_in(&mut loops, comparison::judge_leaders(peers()));
        runtime::spawn_in(&mut loops, accept::supply_reverse(peers()));
        runtime::spawn_in(&mut loops, purge_log(raft(), shared(), peers(), self.wal.clone()));
        runtime::spawn_in(&mut loops, tidy_snapshots(shared()));
        runtime::spawn_in(&mut loops, expire(shared()));
        runtime::spawn_in(&mut loops, watch_log(shared()));
        runtime::spawn_in(&mut loops, runtime::spawn_all(tasks));
        runtime::spawn(read_barrier::wait_until_ready(shared(), self.queues.reads.clone()));
        loops
    }

    async fn open(&mut self, mut apply: Box<dyn Apply>) -> Result<DaymarkRaft, StartError> {
        let state = apply.applied().map_err(StartError::Storage)?;
        let own_id = self.shared.member_id;
        bootstrap::check_vote(&self.wal)?;
        bootstrap::align_log(&self.wal, &state, own_id)?;
        if let Bootstrap::ForceNewCluster = self.bootstrap {
            force_new_cluster::make(&self.wal, &state, own_id).await.map_err(StartError::Open)?;
        }
        if let Some(applied) = state.id {
            self.shared.note_committed(applied);
            self.shared.applied.set(applied.index);
        }
        let log_store = LogStore::new(self.wal.clone(), self.shared.clone());
        let state_machine = StateMachine::new(apply, self.shared.clone());
        let opening = Raft::new(own_id, self.config.clone(), Factory(self.peers.clone()), log_store, state_machine);
        let raft = opening.await.map_err(|fatal| match self.shared.storage_error.get() {
            Some(error) => StartError::Storage(error.clone()),
            None => StartError::Open(fatal.to_string()),
        })?;
        bootstrap::check(&raft, &self.bootstrap, own_id).await?;
        Ok(raft)
    }
}

/// Bootstraps the cluster if necessary, and then tracks openraft's status until openraft ends.
async fn follow(raft: DaymarkRaft, shared: Arc<Shared>, peers: Arc<Peers>, bootstrap: Bootstrap) -> String {
    if let Err(why) = bootstrap::begin(&raft, bootstrap, shared.member_id).await {
        return why;
    }
    status::follow(&raft, &shared, &peers).await;
    "openraft ended".into()
}

/// Asks openraft to purge the part of the log that nobody needs, whenever more of the state is durable.
async fn purge_log(raft: DaymarkRaft, shared: Arc<Shared>, peers: Arc<Peers>, wal: Wal) -> String {
    let (mut laggards, mut durable) = (Laggards::default(), shared.retention.durable_changed());
    // The server may have reported a durable state before this task first runs.
    durable.mark_changed();
    loop {
        // Cannot fail, because the sender is in `shared`.
        let _ = durable.changed().await;
        let positions = Positions::new(&raft.metrics().borrow_watched(), &wal, shared.member_id);
        let snapshot = shared.snapshots.as_ref().and_then(|snapshots| snapshots.store.oldest_kept());
        let cut_off = shared.retention.update(&mut laggards, &positions, &wal, snapshot, runtime::now());
        let Some(cut_off) = cut_off else { continue };
        for id in cut_off {
            // openraft keeps the entries that it streams to a member until the stream ends, and then sends a snapshot.
            peers.peer(id).append.close("it does not catch up with the log: it gets a snapshot");
        }
        let Some(releasable) = shared.releasable().filter(|id| Some(*id) > positions.released) else { continue };
        // openraft purges when it learns of a new snapshot. It already knows the snapshot of the start, so it also
        // needs the second request.
        let purging = async {
            raft.trigger().snapshot().await?;
            raft.trigger().purge_log(releasable.index).await
        };
        if let Err(fatal) = purging.await {
            return fatal.to_string();
        }
    }
}

async fn tidy_snapshots(shared: Arc<Shared>) -> String {
    loop {
        runtime::sleep(SNAPSHOT_TIDY_INTERVAL).await;
        let Some(snapshots) = shared.snapshots.clone() else { continue };
        if let Err(error) = shared.offload.run(move || snapshots.store.tidy()).await {
            return format!("looking after snapshots failed: {error}");
        }
    }
}

/// Periodically fails the batches that have waited too long for their commit.
async fn expire(shared: Arc<Shared>) -> String {
    loop {
        shared.pending.wait_for_batch().await;
        runtime::sleep(EXPIRY_INTERVAL).await;
        shared.pending.expire();
    }
}

/// Ends when a write to the log has failed. openraft does not wait for the writes of a follower, and would not notice.
async fn watch_log(shared: Arc<Shared>) -> String {
    shared.durability.wait_for_failure().await
}

/// The error that openraft has ended with.
fn fatal_error(raft: &DaymarkRaft) -> Option<String> {
    match &raft.metrics().borrow_watched().running_state {
        Ok(()) | Err(Fatal::Stopped) => None,
        Err(fatal) => Some(fatal.to_string()),
    }
}
