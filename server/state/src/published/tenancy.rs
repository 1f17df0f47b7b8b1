//! [`Tenancy`], what all threads of a member know of one tenant besides its data: its settings, whether it still
//! exists, and a few figures that background work looks at without opening the data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use daymark_api::daymark::v1;
use daymark_core::error::{Error, Limited};
use daymark_core::parts::{self, Overlap, WireRange};
use tokio::sync::watch;

use super::fence::{FenceState, PublishedFence};

/// One tenant on this member. A Raft snapshot closes it, and makes another one with the same id.
pub struct Tenancy {
    /// Never 0, and never used for another tenant.
    pub id: u64,
    record: ArcSwap<v1::Tenant>,
    /// The number of the departures in the record. It is stored after the record.
    splits: AtomicUsize,
    is_closed: AtomicBool,
    access: watch::Sender<()>,
    /// The fence of its record.
    pub fence: Arc<PublishedFence>,
    /// The number of leases, once the tenant is open.
    pub leases: AtomicU64,
    /// All of its leases were granted in this term of Raft or a later one. 0 if that is not known.
    pub leases_since_term: AtomicU64,
    /// Whether it has bookmarks, or events that wait to be deleted.
    pub has_bookmarks: AtomicBool,
    /// The number of its bookmarks that are lost.
    pub lost_bookmarks: AtomicU64,
    /// Whether a client has asked for a merge of its rows.
    pub wants_merge: AtomicBool,
    /// The watchers of the host, which do not count against the tenant's limit.
    pub host_watchers: AtomicU64,
    /// For each net thread: the number of watchers, and of those that are behind.
    watchers: Box<[[AtomicU64; 2]]>,
}

/// Turns a limit of the settings into a number to compare with. A negative one is none.
pub fn limit(setting: i64) -> u64 {
    u64::try_from(setting).unwrap_or(u64::MAX)
}

/// The settings of a stored record, which always has some.
pub fn settings(record: &v1::Tenant) -> &v1::TenantSettings {
    record.settings.as_ref().expect("the directory stores no record without settings")
}

/// The cluster id in the headers of a tenant. Backups and mirrors tell histories apart by it, so a move keeps it, and
/// a restore or a branch gives another one.
pub fn cluster_id(of_cluster: u64, record: &v1::Tenant) -> u64 {
    match record.cluster_id {
        0 => xxhash_rust::xxh3::xxh3_64_with_seed(&record.id.to_le_bytes(), of_cluster).max(1),
        brought => brought,
    }
}

/// Where the tenant of `record` stands in a move.
pub fn fence_state(record: &v1::Tenant) -> FenceState {
    record.fence.as_ref().map_or(FenceState::Serving, v1::Fence::state)
}

/// Whether no client has reached the tenant of `record` yet, because a restore, a branch or a move is not complete.
pub fn is_unfinished(record: &v1::Tenant) -> bool {
    record.filling || fence_state(record) == FenceState::Arriving
}

/// The keys that splits have taken from the tenant of `record`, in the order of the splits.
pub fn departures(record: &v1::Tenant) -> &[v1::Departure] {
    record.layout.as_ref().map_or(&[], |layout| &layout.departures)
}

/// Whether a split has taken a key of `range` from the tenant of `record`.
pub fn has_departed(record: &v1::Tenant, range: WireRange<'_>) -> bool {
    departures(record).iter().any(|departure| parts::overlap(&departure.prefix, range) != Overlap::Outside)
}

/// Whether the tenant of `record` was split off another one.
pub fn is_part(record: &v1::Tenant) -> bool {
    record.layout.as_ref().is_some_and(|layout| !layout.whole.is_empty())
}

/// Whether the tenant of `record` is the home or a part of a split tenant.
pub fn is_split(record: &v1::Tenant) -> bool {
    is_part(record) || !departures(record).is_empty()
}

impl Tenancy {
    /// A tenant with this record, on a member with so many net threads.
    pub fn new(record: Arc<v1::Tenant>, threads: usize) -> Self {
        let fence = Arc::<PublishedFence>::default();
        fence.set(record.fence.as_ref());
        Self {
            id: record.id,
            fence,
            lost_bookmarks: AtomicU64::new(0),
            host_watchers: AtomicU64::new(0),
            splits: AtomicUsize::new(departures(&record).len()),
            record: ArcSwap::new(record),
            is_closed: AtomicBool::new(false),
            access: watch::Sender::new(()),
            leases: AtomicU64::new(0),
            leases_since_term: AtomicU64::new(0),
            has_bookmarks: AtomicBool::new(false),
            wants_merge: AtomicBool::new(false),
            watchers: (0..threads).map(|_| Default::default()).collect(),
        }
    }

    /// Its name and settings.
    pub fn record(&self) -> Arc<v1::Tenant> {
        self.record.load_full()
    }

    /// How many parts were split off it. Costs one atomic load.
    #[inline]
    pub fn splits(&self) -> usize {
        self.splits.load(Ordering::SeqCst)
    }

    /// Fails if a split has taken a key of `range` away.
    pub fn check_range(&self, range: WireRange<'_>) -> Result<(), Error> {
        if self.splits() > 0 && has_departed(&self.record.load(), range) { Err(Error::Moved) } else { Ok(()) }
    }

    /// Returns one of its settings.
    pub fn setting<T>(&self, which: impl FnOnce(&v1::TenantSettings) -> T) -> T {
        which(settings(&self.record.load()))
    }

    /// Called by apply: replaces the record.
    pub fn set_record(&self, record: Arc<v1::Tenant>) {
        let old = self.record.swap(record.clone());
        self.splits.store(departures(&record).len(), Ordering::SeqCst);
        self.fence.set(record.fence.as_ref());
        let (before, after) = (settings(&old), settings(&record));
        let is_same_door = old.name == record.name
            && (before.open, before.suspended) == (after.open, after.suspended)
            && before.client_names.iter().all(|name| after.client_names.contains(name));
        if !is_same_door {
            self.access.send_replace(());
        }
    }

    /// Called by apply, before it publishes the index at which the tenant was deleted or replaced.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.access.send_replace(());
    }

    /// Whether its data no longer follows the log.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Returns a receiver that learns when a caller who was let in may have lost that right. Call this before looking
    /// at the record.
    pub fn follow_access(&self) -> watch::Receiver<()> {
        self.access.subscribe()
    }

    /// Called by the net thread number `thread`.
    pub fn set_watchers(&self, thread: usize, all: usize, behind: usize) {
        self.watchers[thread][0].store(all as u64, Ordering::Relaxed);
        self.watchers[thread][1].store(behind as u64, Ordering::Relaxed);
    }

    /// The number of watchers on this member, and of those that are behind.
    pub fn watchers(&self) -> [u64; 2] {
        [0, 1].map(|which| self.watchers.iter().map(|thread| thread[which].load(Ordering::Relaxed)).sum())
    }

    /// Returns `error` with the note that the tenant's `setting` has caused it.
    pub fn limited(&self, error: Error, setting: &str) -> Error {
        let whose = format!("tenant={} limit={setting}", self.record.load().name);
        Error::Limited(Box::new(Limited { error, whose }))
    }
}
