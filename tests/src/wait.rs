//! Polling for a condition. A test never sleeps for a fixed time to let something happen: it calls [`eventually`], or
//! loops with a [`Deadline`] if it needs a result, another limit, or details in the failure message.

use std::{
    fmt::Display,
    thread,
    time::{Duration, Instant},
};

use daymark_test_support::size;

/// How long a single step, such as a start or a call, may take on a slow machine before a test fails. The
/// unoptimised program gets more, because it needs seconds of CPU time to recover its log after a crash.
pub const WAIT_MAX: Duration = Duration::from_secs(size(240, 60));
/// The limit for a condition, which may take several steps to come true.
pub const CONDITION_MAX: Duration = Duration::from_secs(size(240, 90));

/// The time limit and the interval of a polling loop.
pub struct Deadline {
    started: Instant,
    limit: Duration,
    interval: Duration,
}

impl Deadline {
    /// A deadline that passes `limit` from now.
    pub fn after(limit: Duration) -> Self {
        Self { started: Instant::now(), limit, interval: Duration::from_millis(20) }
    }

    /// Sets the time between two attempts.
    #[must_use]
    pub fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// The time since the wait began.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sleeps until the next attempt. Panics with the result of `what` if the deadline has passed.
    #[track_caller]
    pub fn tick<D: Display>(&self, what: impl FnOnce() -> D) {
        self.check(what);
        thread::sleep(self.interval);
    }

    /// Like [`tick`](Self::tick), but lets the test's other tasks run.
    #[track_caller]
    pub fn tick_async<D: Display>(&self, what: impl FnOnce() -> D) -> tokio::time::Sleep {
        self.check(what);
        tokio::time::sleep(self.interval)
    }

    #[track_caller]
    fn check<D: Display>(&self, what: impl FnOnce() -> D) {
        assert!(self.elapsed() < self.limit, "timed out after {:?} waiting for: {}", self.limit, what());
    }
}

/// Waits until a condition holds. `what` is formatted only if that takes too long.
#[track_caller]
pub fn eventually(what: impl Display, mut holds: impl FnMut() -> bool) {
    let deadline = Deadline::after(CONDITION_MAX);
    while !holds() {
        deadline.tick(|| &what);
    }
}

/// Like [`eventually`], but lets the test's other tasks run. It also fails if one attempt hangs.
pub async fn eventually_async(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Deadline::after(CONDITION_MAX);
    while !tokio::time::timeout(CONDITION_MAX, holds()).await.unwrap_or(false) {
        deadline.tick_async(|| what).await;
    }
}
