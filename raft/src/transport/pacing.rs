//! Limits how many appends a leader sends to a replica. A message costs the leader about as much whether it carries one
//! entry or fifty, and no commit waits for a replica. So under load the leader lets a replica's entries gather for a
//! moment. The module `network` asks [`Pacing`] after each append, and the module `inbound` reports the replica's
//! requests.
//!
//! Only watch events and serializable reads are delayed, by at most [`INTERVAL`]. Nothing is held back from a replica
//! that catches up, or whose client waits for a write or a linearizable read.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Instant};

/// The time in which a replica gets at most [`APPENDS_MAX`] appends.
const INTERVAL: Duration = Duration::from_millis(5);

/// An entry and its commit notice. So a lone write is not delayed.
const APPENDS_MAX: u32 = 2;

/// How long appends are not held back after the replica has forwarded a write. If a commit takes longer, one more
/// [`INTERVAL`] hardly shows.
const UNPACED_AFTER_WRITE: Duration = Duration::from_millis(100);

/// The pace of the appends to one member. It holds nothing back unless that member is a replica.
#[derive(Default)]
pub(crate) struct Pacing {
    is_replica: AtomicBool,
    window: Mutex<Window>,
    /// Ends a pause, or the next one if there is none now.
    awaited: Notify,
}

#[derive(Default)]
struct Window {
    ends: Option<Instant>,
    appends: u32,
    unpaced_until: Option<Instant>,
}

impl Pacing {
    pub(crate) fn is_replica(&self) -> bool {
        self.is_replica.load(Ordering::Relaxed)
    }

    pub(crate) fn set_replica(&self, is_replica: bool) {
        self.is_replica.store(is_replica, Ordering::Relaxed);
    }

    /// Counts an append that has brought a replica to the end of the log. Returns the time before which no other one
    /// should follow, if there is one.
    pub(crate) fn note_append(&self, now: Instant) -> Option<Instant> {
        let mut window = self.window.lock();
        if window.unpaced_until.is_some_and(|until| now < until) {
            return None;
        }
        if window.ends.is_none_or(|ends| ends <= now) {
            (window.ends, window.appends) = (Some(now + INTERVAL), 0);
        }
        window.appends += 1;
        window.ends.filter(|_| window.appends >= APPENDS_MAX)
    }

    /// Waits until `end`, or until a client of the replica needs the next append.
    pub(crate) async fn pause(&self, end: Instant) {
        runtime::timeout(end.saturating_duration_since(runtime::now()), self.awaited.notified()).await;
    }

    /// Called when the member has been given a read index. That index is committed, so one more append is enough.
    pub(crate) fn note_read(&self) {
        if self.is_replica() {
            self.awaited.notify_one();
        }
    }

    /// Called when the member has forwarded a write, which it answers once it has applied the entry.
    pub(crate) fn note_write(&self) {
        if self.is_replica() {
            self.window.lock().unpaced_until = Some(runtime::now() + UNPACED_AFTER_WRITE);
            self.awaited.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn appends_gather_only_while_no_client_waits() {
        let (pacing, start) = (Pacing::default(), runtime::now());
        pacing.set_replica(true);
        for round in 0..3 {
            let now = start + round * INTERVAL;
            assert_eq!([pacing.note_append(now), pacing.note_append(now)], [None, Some(now + INTERVAL)]);
        }
        let is_over = || pacing.pause(start + Duration::from_secs(3600)).now_or_never().is_some();
        assert!(!is_over());
        pacing.note_read();
        assert!(is_over() && !is_over());

        let now = runtime::now();
        pacing.note_write();
        assert!(is_over());
        assert!((0..10).all(|_| pacing.note_append(now).is_none()));
        let later = runtime::now() + UNPACED_AFTER_WRITE;
        assert_eq!([pacing.note_append(later), pacing.note_append(later)], [None, Some(later + INTERVAL)]);
    }
}
