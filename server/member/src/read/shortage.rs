//! Lets a long read wait for memory that other responses hold, instead of failing. The size of a response is not known
//! beforehand, so the read is repeated. Reads that wait do so one at a time, and hold no memory meanwhile.

use std::time::Duration;

use daymark_core::budget::Budget;
use daymark_core::error::Error;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// If no memory is released for this long, its holders are not reading, and waiting gains nothing.
const STUCK_AFTER: Duration = Duration::from_secs(2);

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
            while used > 0 && budget.used() >= used && Instant::now() < deadline {
                used = budget.used();
                if begun.elapsed() >= STUCK_AFTER {
                    *stuck_at = Some(used);
                    break;
                }
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}
