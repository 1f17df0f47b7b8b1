//! The queue that carries changes of leases from the apply thread to the lessor. The apply thread executes committed
//! Raft entries and maintains the replicated table of leases, which has no deadlines. The lessor
//! (`background/lessor.rs`) is the component that follows the changes, keeps the deadlines, and finds the leases
//! that have expired.

use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_queue::SegQueue;

/// At most this many changes wait for the lessor.
pub(super) const CHANGES_MAX: usize = 65_536;

/// A lease in the replicated table.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct LeaseRecord {
    pub id: i64,
    /// The time to live that the lease was granted with.
    pub ttl_secs: i64,
    /// A number that distinguishes this lease from earlier and later leases with the same id. It is 0 if the lease was
    /// stored by a version of Daymark that did not assign such numbers.
    pub grant: u64,
    /// The remaining time from the last checkpoint. A checkpoint is a log entry in which the leader records how much
    /// time leases have left. 0 means the whole TTL. A negative value means that the lease has expired, see
    /// [`is_expired`](Self::is_expired).
    pub remaining_secs: i64,
}

impl LeaseRecord {
    /// Whether the lease has expired and its keys are being deleted in several steps. The record exists only until the
    /// last key is deleted.
    pub fn is_expired(&self) -> bool {
        self.remaining_secs < 0
    }
}

/// A change of a lease.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was created.
    Granted(LeaseRecord),
    /// The lease with this id was revoked or has expired.
    Revoked(i64),
    /// The lease's [`remaining_secs`](LeaseRecord::remaining_secs) has changed.
    Checkpointed(LeaseRecord),
}

/// The queue from the apply thread to the lessor. It is bounded, and the apply thread never waits: if the queue is
/// full, changes are dropped and the lessor reads the whole table of leases instead.
pub struct LeaseFeed {
    /// Grows with its content, so the queue needs no memory on a member without leases.
    changes: SegQueue<LeaseChange>,
    capacity: usize,
    overflowed: AtomicBool,
}

impl LeaseFeed {
    pub(super) fn new(capacity: usize) -> Self {
        Self { changes: SegQueue::new(), capacity, overflowed: AtomicBool::new(false) }
    }

    /// Makes the lessor read the whole table, as if changes had been dropped. The apply thread calls this method when
    /// the member starts and after installing a snapshot.
    pub fn request_reload(&self) {
        self.overflowed.store(true, Ordering::SeqCst);
    }

    /// Queues a change, or drops it if the queue is full. Called by the apply thread once the change is visible in the
    /// table.
    pub fn push(&self, change: LeaseChange) {
        if self.changes.len() < self.capacity {
            self.changes.push(change);
        } else {
            self.overflowed.store(true, Ordering::SeqCst);
        }
    }

    /// Takes the oldest change. Called by the lessor.
    pub fn pop(&self) -> Option<LeaseChange> {
        self.changes.pop()
    }

    /// Called by the lessor: whether the queue has overflowed (dropped changes) or a reload was requested since the
    /// last call. If so, the lessor must empty the queue and then read the table. Changes that arrive later may repeat
    /// what the table already had, which is harmless.
    pub fn take_overflow(&self) -> bool {
        self.overflowed.swap(false, Ordering::SeqCst)
    }
}
