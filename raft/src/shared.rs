//! [`Shared`], the state that all parts of one member's Raft node have in common. The module `driver` creates this
//! state at the start. The log store, the state machine, the transport and the server's `Handle` each hold a reference.
//! Most fields have a type that is defined and explained in its own module.
//!
//! This file also defines [`AppliedProgress`], through which the server reports its applied index.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use daymark_base::host::Host;
use daymark_storage::wal::Wal;
use daymark_storage::{LogId, StorageError};

use crate::config;
use crate::durability::Durability;
use crate::election::campaign::Campaign;
use crate::election::doubt::LeaderDoubt;
use crate::election::service::Service;
use crate::lag::LagMeter;
use crate::lateness::Lateness;
use crate::leadership::Leadership;
use crate::log_retention::LogRetention;
use crate::pending::Pending;
use crate::read_gate::ReadGate;
use crate::runtime::{self, Offload, Ticks};
use crate::stamps::Stamps;
use crate::transport::interface::Calls;
use crate::transport::snapshot::Snapshots;

/// Bytes of entries that may wait for the log's thread; then new batches and appends have to wait. The log stops the member if it
/// has to refuse an append, so `QUEUE_BYTES_MAX + PENDING_BYTES_MAX` must stay below `WalOptions::queue_bytes_max`:
/// everything that was admitted just below this limit still fits.
///
/// As many may wait for apply. That keeps a member that catches up from loading the whole log into memory.
pub const QUEUE_BYTES_MAX: u64 = 64 << 20;

/// A member does not campaign while its log has stalled for the election timeout divided by this number.
const STALL_SHARE: u32 = 4;

/// The memory that an append needs beside its entries, while it waits for the log's thread.
const QUEUED_APPEND_BYTES: u64 = 256;

/// The applied index, shared between Raft and the server's apply thread, which executes committed entries. The server
/// creates this value, and gives one clone to [`RaftOptions`](crate::RaftOptions) and one to that thread.
///
/// The apply thread must call `set`, because the replay of the log after a restart waits for this progress.
#[derive(Clone, Default)]
pub struct AppliedProgress {
    /// Applied index + 1; 0 before the first entry.
    next_index: Arc<AtomicU64>,
}

impl AppliedProgress {
    /// Records that everything up to `index` is applied. An index below an earlier one is ignored.
    pub fn set(&self, index: u64) {
        self.next_index.fetch_max(index + 1, Ordering::Release);
    }

    /// The first log index that is not known to be applied.
    pub(crate) fn next_index(&self) -> u64 {
        self.next_index.load(Ordering::Acquire)
    }
}

/// The state of one member's Raft node that is kept outside openraft.
///
/// Invariant: `applied <= committed`, because an index is recorded as committed before its entry is queued for the
/// apply thread.
pub struct Shared {
    pub(crate) member_id: u64,
    /// The election timeout.
    pub(crate) election: Duration,
    /// [`QUEUE_BYTES_MAX`], or less on a small machine.
    pub(crate) queue_bytes: u64,
    /// Runs blocking work outside the thread "raft", which runs openraft.
    pub(crate) offload: Offload,
    /// The node's runtime. A simulation has none.
    pub(crate) host: Option<Arc<Host>>,
    /// The write-ahead log. `log`, `snapshots` and `calls` are `None` only in tests.
    pub(crate) log: Option<Wal>,
    /// Creates and receives snapshots of the state.
    pub(crate) snapshots: Option<Snapshots>,
    /// The server's callbacks. They are used here to look up the names of members.
    pub(crate) calls: Option<Arc<dyn Calls>>,

    /// This member's uncommitted batches. A batch holds the commands for one log entry.
    pub(crate) pending: Arc<Pending>,
    /// Which of the writes to the log are durable.
    pub(crate) durability: Durability,
    /// Lets linearizable reads skip the quorum check while this member is alone in its cluster.
    pub(crate) read_gate: ReadGate,
    /// The current term, leader and membership.
    pub(crate) leadership: Leadership,
    /// The elections in progress.
    pub(crate) campaign: Campaign,
    /// Whether this member suspects that its leader has failed.
    pub(crate) doubt: LeaderDoubt,
    /// Whether the leader serves in time.
    pub(crate) service: Service,
    /// When the thread "raft" has stood still.
    pub(crate) pauses: Mutex<Lateness>,
    pub(crate) ticks: Ticks,
    /// Decides how much of the log may be purged.
    pub(crate) retention: LogRetention,
    /// Measures how far the applied state is behind the leader's commits.
    pub(crate) lag: LagMeter,
    /// Puts this member's clock into the log while it leads.
    pub(crate) stamps: Arc<Stamps>,

    pub(crate) applied: AppliedProgress,
    /// One more than [`Self::committed_index`]; 0 if that is `None`.
    committed_next: AtomicU64,
    /// Whether a snapshot is replacing the state right now.
    pub(crate) is_installing: AtomicBool,
    /// The log index that must be applied before clients are served; `None` until it is known. See
    /// [`Handle::wait_ready`](crate::Handle::wait_ready).
    pub(crate) ready: watch::Sender<Option<u64>>,

    /// The first error of the log or the state. openraft ends with it, but keeps only its text.
    pub(crate) storage_error: OnceLock<StorageError>,
    /// The id of the member that has reported this member's removal from the cluster, if one has.
    pub(crate) removed_by: watch::Sender<Option<u64>>,
    /// Becomes true when the server asks the node to stop.
    pub(crate) stopping: watch::Sender<bool>,
    /// Becomes true after a request to stop or a fatal error. From then on every request fails with `Stopped`.
    pub(crate) closed: watch::Sender<bool>,
    /// Becomes true when the thread "raft" has ended its work and dropped openraft.
    pub(crate) finished: watch::Sender<bool>,
}

impl Shared {
    /// Creates the initial state, without `log`, `snapshots` and `calls`. `election` is the election timeout.
    pub fn new(member_id: u64, election: Duration, applied: AppliedProgress) -> Self {
        let pending = Pending::new(member_id, runtime::random_u64(), config::propose_timeout(election));
        Self {
            member_id,
            election,
            queue_bytes: QUEUE_BYTES_MAX,
            offload: Offload::default(),
            host: None,
            log: None,
            snapshots: None,
            calls: None,
            pending: Arc::new(pending),
            durability: Durability::default(),
            read_gate: ReadGate::default(),
            leadership: Leadership::new(election),
            campaign: Campaign::default(),
            doubt: LeaderDoubt::default(),
            service: Service::default(),
            pauses: Mutex::default(),
            ticks: Ticks::new(),
            retention: LogRetention::default(),
            lag: LagMeter::new(),
            stamps: Arc::default(),
            applied,
            committed_next: AtomicU64::new(0),
            is_installing: AtomicBool::new(false),
            ready: watch::Sender::new(None),
            storage_error: OnceLock::new(),
            removed_by: watch::Sender::new(None),
            stopping: watch::Sender::new(false),
            closed: watch::Sender::new(false),
            finished: watch::Sender::new(false),
        }
    }

    /// Wraps an error of the log or the state for openraft, and remembers it as the cause of openraft's end.
    pub(crate) fn io_error(&self, error: StorageError) -> io::Error {
        self.storage_error.get_or_init(|| error.clone());
        io::Error::other(error)
    }

    /// Records that the log is committed up to `last`. Must be called before that entry is queued for the apply thread.
    pub(crate) fn note_committed(&self, last: LogId) {
        self.committed_next.store(last.index + 1, Ordering::Release);
    }

    /// The index of the last entry that was queued for the apply thread or was already applied at the start; `None` if
    /// there is no such entry.
    pub(crate) fn committed_index(&self) -> Option<u64> {
        self.committed_next.load(Ordering::Acquire).checked_sub(1)
    }

    /// The newest entry of the log, which may not be durable yet.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.log.as_ref().and_then(Wal::last)
    }

    /// Whether so many bytes are queued for the log that new batches and appends have to wait.
    pub(crate) fn is_log_behind(&self) -> bool {
        let (operations, bytes) = self.log.as_ref().map(Wal::queued).unwrap_or_default();
        bytes + operations * QUEUED_APPEND_BYTES > self.queue_bytes
    }

    /// Whether the entry at `index` is durable in the log.
    pub(crate) fn is_durable(&self, index: u64) -> bool {
        self.log.as_ref().is_some_and(|log| index < log.durable_end())
    }

    /// For how long the log has had something to write, and has finished nothing.
    pub(crate) fn log_stalled_for(&self) -> Duration {
        self.log.as_ref().map_or(Duration::ZERO, |log| log.stalled_for(runtime::now().into_std()))
    }

    /// Whether this member must not start an election now. openraft stands still until a candidate's vote is durable, so
    /// a member whose disk hangs would no longer serve its clients.
    pub(crate) fn abstains(&self) -> bool {
        self.campaign.abstains() || self.log_stalled_for() >= self.election / STALL_SHARE
    }

    /// The entry up to which the log may be purged, because no member needs it. `None` if nothing may be purged.
    pub(crate) fn releasable(&self) -> Option<LogId> {
        let snapshot = self.snapshots.as_ref().and_then(|snapshots| snapshots.store.oldest_in_use());
        self.retention.releasable(self.log.as_ref(), snapshot)
    }

    /// A member's name, if it is known.
    pub(crate) fn name_of(&self, member_id: u64) -> Option<String> {
        self.calls.as_ref()?.name_of(member_id).filter(|name| !name.is_empty())
    }

    /// Formats a member's id and name for log messages: `8e9e05c52164694d (infra1)`.
    pub(crate) fn label(&self, member_id: u64) -> String {
        match self.name_of(member_id) {
            Some(name) => format!("{member_id:x} ({name})"),
            None => format!("{member_id:x}"),
        }
    }

    /// Whether [`close`](Self::close) has been called.
    pub(crate) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Fails everything that waits, and every later request, with `Stopped`.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        self.read_gate.close();
        self.pending.stop();
        self.leadership.close();
    }
}
