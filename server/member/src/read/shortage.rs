//! Lets a response wait for memory that other responses hold, instead of failing. The size of a response is not known
//! beforehand, so the read is repeated. Reads that wait do so one at a time, and hold no memory meanwhile.

use std::time::Duration;

use daymark_core::budget::Budget;
use daymark_core::error::Error;
use daymark_core::memory;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// If the holders of the memory neither read nor release any for a quarter of a call's wait, within these bounds, then
/// waiting gains nothing.
pub(super) const STUCK_AFTER_MIN: Duration = Duration::from_secs(2);
const STUCK_AFTER_MAX: Duration = Duration::from_secs(20);

/// The reads of one store and net thread that have found too little memory.
#[derive(Default)]
pub(super) struct ShortageQueue {
    /// The bytes in use when a read last waited in vain. Those behind it do not repeat that wait.
    stuck_at: Mutex<Option<usize>>,
}

impl ShortageQueue {
    /// Repeats `read` whenever memory of `budget` was released, until it has enough or `deadline` has passed.
    pub async fn repeat<T>(
        &self,
        budget: &Budget,
        deadline: Instant,
        read: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let stuck_after = ((deadline - Instant::now()) / 4).clamp(STUCK_AFTER_MIN, STUCK_AFTER_MAX);
        let Ok(mut stuck_at) = tokio::time::timeout_at(deadline, self.stuck_at.lock()).await else {
            return Err(Error::AnswersTooLarge(budget.bytes_max()));
        };
        loop {
            let result = read().await;
            let mut used = budget.used();
            if !matches!(result, Err(Error::AnswersTooLarge(_))) {
                *stuck_at = None;
                return result;
            }
            if *stuck_at == Some(used) || Instant::now() >= deadline {
                return result;
            }
            let begun = Instant::now();
            let sent = budget.sent();
            // If other work holds the memory, the budget does not show its release.
            let is_held_by_others = used <= memory::guaranteed(budget.bytes_max());
            while budget.used() >= used && Instant::now() < deadline {
                used = budget.used();
                if is_held_by_others && begun.elapsed() >= RETRY_INTERVAL {
                    break;
                }
                if begun.elapsed() >= stuck_after {
                    *stuck_at = (budget.sent() == sent).then_some(used);
                    break;
                }
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}
