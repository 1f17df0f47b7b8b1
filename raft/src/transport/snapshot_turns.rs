//! Lets the snapshots for replicas take turns. The module `snapshot_rate` bounds the rate of each transfer, so ten
//! replicas that start at once would otherwise take ten times that from the leader's disk and network. Snapshots for
//! other members never wait, because the quorum may need them.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::runtime;

/// A transfer that takes longer goes on beside the next one. At the least rate of `snapshot_rate`, 27 GiB arrive in this
/// time. So such a transfer is mostly one over a slow network, which costs the leader little and would keep all other
/// replicas waiting.
const TURN_MAX: Duration = Duration::from_secs(300);

/// The queue of the snapshots for replicas: first come, first served.
pub(crate) struct SnapshotTurns(Semaphore);

impl SnapshotTurns {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(1))
    }

    /// Waits for a turn. Dropping the future gives the place in the queue up.
    pub(crate) async fn wait(&self) -> Turn<'_> {
        Turn(self.0.acquire().await.ok())
    }
}

/// The right to send a snapshot now. The default one keeps nobody waiting.
#[derive(Default)]
pub(crate) struct Turn<'a>(Option<SemaphorePermit<'a>>);

impl Turn<'_> {
    /// Runs `transfer`, and passes the turn on when it has ended or has taken too long.
    pub(crate) async fn hold_during<T>(self, transfer: impl Future<Output = T>) -> T {
        let mut transfer = pin!(transfer);
        if let Some(result) = runtime::timeout(TURN_MAX, transfer.as_mut()).await {
            return result;
        }
        drop(self.0);
        transfer.await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn one_transfer_runs_at_a_time_in_order() {
        let (turns, steps) = (SnapshotTurns::new(), RefCell::new(Vec::new()));
        let transfer = async |number| {
            steps.borrow_mut().push(number);
            tokio::task::yield_now().await;
            steps.borrow_mut().push(number);
        };
        join_all((1..=3).map(async |number| turns.wait().await.hold_during(transfer(number)).await)).await;
        assert_eq!(*steps.borrow(), [1, 1, 2, 2, 3, 3]);
    }
}
