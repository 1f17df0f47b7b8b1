//! Controls how fast `daymark migrate` sends transactions to the new cluster. Each transaction replays one revision of
//! the old cluster.
//!
//! For throughput, the migration sends a batch of transactions without waiting for the responses. But the transactions
//! must be applied in order. So each contains a comparison that fails if the transaction overtakes its predecessor. The
//! migration then sends that transaction again.
//!
//! No server promises to keep the order. On one connection, Daymark mostly keeps dozens of calls in order, while etcd
//! often reorders calls that arrive together. So [`Pace`] looks at how many transactions of a batch stayed in order.
//! From that number it chooses the size of the next batch and the pause between the transactions of that batch.

use std::time::Duration;

use futures_util::future::{join_all, maybe_done};
use tokio::task::coop::unconstrained;

/// The maximum number of transactions in flight. Concurrent transactions share the disk syncs of the new cluster.
pub const WINDOW_MAX: usize = 256;
/// The bounds of the pause between two transactions, unless the pause is zero.
const GAP_MIN: Duration = Duration::from_micros(20);
const GAP_MAX: Duration = Duration::from_micros(400);
/// If at least this many stay in order, it is cheaper to repeat the rest than to pause between transactions.
const IN_ORDER_MIN: usize = 16;

/// The current batch size, and the pause between two transactions of a batch.
pub struct Pace {
    /// The maximum number of transactions in the next batch.
    pub window: usize,
    gap: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self { window: WINDOW_MAX, gap: Duration::ZERO }
    }
}

impl Pace {
    /// Starts `calls`, each of which sends one transaction, in order and with the current pause before each. Waits for
    /// all calls and returns their results in the same order.
    pub async fn send<T>(&self, calls: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
        let gap = self.gap;
        let mut started = Vec::new();
        for call in calls {
            if !gap.is_zero() && !started.is_empty() {
                // tokio's timers are too coarse for these pauses.
                let _ = tokio::task::spawn_blocking(move || std::thread::sleep(gap)).await;
            }
            // Otherwise tokio interrupts a call when the task has used its budget, and later calls overtake it.
            let mut call = Box::pin(maybe_done(unconstrained(call)));
            let _ = futures_util::poll!(&mut call);
            started.push(call);
        }
        join_all(&mut started).await;
        started.iter_mut().filter_map(|call| call.as_mut().take_output()).collect()
    }

    /// Adjusts the batch size and the pause after a batch of `sent` transactions, of which the first `applied` were
    /// applied in order.
    pub fn adapt(&mut self, sent: usize, applied: usize) {
        let is_reordered = applied < sent;
        self.window = WINDOW_MAX.min(if is_reordered { 2 * applied + 2 } else { self.window.max(2 * sent) });
        if is_reordered && applied < IN_ORDER_MIN {
            self.gap = (2 * self.gap).clamp(GAP_MIN, GAP_MAX);
        } else if sent > 1 {
            // A pause below `GAP_MIN` becomes zero, because even the shortest sleep takes as long as a call.
            self.gap = Some(self.gap * 7 / 8).filter(|gap| *gap >= GAP_MIN).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn calls_start_in_order_though_they_use_the_budget_of_the_task() {
        let started = RefCell::new(Vec::new());
        let call = async |number| {
            tokio::task::coop::consume_budget().await;
            started.borrow_mut().push(number);
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(Pace::default().send((0..WINDOW_MAX).map(call)));
        assert_eq!(started.into_inner(), Vec::from_iter(0..WINDOW_MAX));
    }

    /// The pace after 100 batches, of which the server keeps `in_order(gap)` transactions in order.
    fn settled(mut pace: Pace, in_order: impl Fn(Duration) -> usize) -> Pace {
        for _ in 0..100 {
            pace.adapt(pace.window, pace.window.min(in_order(pace.gap)));
        }
        pace
    }

    #[test]
    fn only_a_server_that_reorders_often_gets_gaps() {
        let needed = Duration::from_micros(100);
        let often = settled(Pace::default(), |gap| if gap < needed { 2 } else { usize::MAX });
        assert!(often.gap >= needed * 7 / 8, "{:?}", often.gap);
        let rarely = settled(often, |_| 100);
        assert_eq!((rarely.window, rarely.gap), (202, Duration::ZERO));
    }
}
