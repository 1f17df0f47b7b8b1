//! Tracks which writes to the log are durable, for the code that acknowledges them to other members.
//!
//! openraft stands still while a vote or a truncation is written, and takes only a few appends ahead of the disk. A
//! follower whose disk hangs would stop serving its clients, although a majority has stored all that they need. So the
//! log store tells openraft that a follower's writes are done as soon as they are queued, and the transport holds the
//! answers back instead:
//!
//! | answer | waits until |
//! |---|---|
//! | to an append | the log is durable up to the entry that the answer names (`transport/append_receiver.rs`) |
//! | to a request for a vote | the vote is durable (`election/failover.rs`) |
//! | to a snapshot | everything before it is durable (`transport/accept.rs`) |
//! | to a heartbeat or a pre-vote | nothing: it promises nothing that has to survive a crash |
//!
//! The log writes in the order of its queue. So other members see what they would see of a member that waits for its disk
//! after each step, with answers that are delayed on the network. A member's vote for itself, and its entries as a leader,
//! count without a message. openraft learns of those only when they are durable.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use daymark_storage::StorageError;

/// Counts the writes that were queued for the log, and those that are durable. Invariant: `durable <= queued`.
#[derive(Default)]
pub(crate) struct Durability {
    queued: AtomicU64,
    durable: AtomicU64,
    advanced: Notify,
    /// Why a write has failed. No later one becomes durable.
    failure: OnceLock<String>,
    failed: Notify,
}

impl Durability {
    /// Counts a write that is about to be queued. [`Self::note_finished`] has to follow, in the same order.
    pub(crate) fn note_queued(&self) {
        self.queued.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the result of the oldest unfinished write.
    pub(crate) fn note_finished(&self, result: &Result<(), StorageError>) {
        match result {
            Ok(()) => {
                self.durable.fetch_add(1, Ordering::Release);
                self.advanced.notify_waiters();
            }
            Err(error) => {
                self.failure.get_or_init(|| error.to_string());
                self.failed.notify_one();
            }
        }
    }

    /// Completes when a write becomes durable after this call.
    pub(crate) fn advanced(&self) -> Notified<'_> {
        self.advanced.notified()
    }

    /// Waits until all writes that were queued before this call are durable. Never completes if one of them fails.
    pub(crate) fn wait_for_queued(&self) -> impl Future<Output = ()> {
        let queued = self.queued.load(Ordering::Relaxed);
        async move {
            loop {
                let advanced = self.advanced();
                if self.durable.load(Ordering::Acquire) >= queued {
                    return;
                }
                advanced.await;
            }
        }
    }

    /// Waits until a write has failed, and returns the reason. The driver then ends the Raft node.
    pub(crate) async fn wait_for_failure(&self) -> String {
        loop {
            match self.failure.get() {
                Some(failure) => return failure.clone(),
                None => self.failed.notified().await,
            }
        }
    }
}
