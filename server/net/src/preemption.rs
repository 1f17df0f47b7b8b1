//! Decides whether a net thread that is woken preempts the thread on its core. For a lone caller it should. But under a
//! flood of calls it would wake for each few of them, and interrupt apply and local clients each time. So a busy net
//! thread gets the policy `SCHED_BATCH`: it takes an idle core or waits until a time slice ends, and then finds the
//! requests of many connections.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The time over which calls are counted.
const WINDOW: Duration = Duration::from_millis(50);
/// From this rate on, a thread is busy. Below half of it, it is not any more. A few clients that wait for each answer do
/// not reach it, and they would wait longer for a thread that does not preempt.
const BUSY_CALLS_PER_SECOND: f64 = 12_000.0;

/// The rate of calls of one net thread, and the policy that follows from it.
pub(crate) struct Preemption {
    window_start: Cell<Instant>,
    calls: Cell<u32>,
    is_busy: Cell<bool>,
}

impl Preemption {
    pub fn new(now: Instant) -> Self {
        Self { window_start: now.into(), calls: 0.into(), is_busy: false.into() }
    }

    /// Counts a call that has arrived at `now`. May change the policy of the calling thread.
    pub fn count_call(&self, now: Instant) {
        self.calls.set(self.calls.get() + 1);
        let elapsed = now.saturating_duration_since(self.window_start.get());
        if elapsed < WINDOW {
            return;
        }
        self.window_start.set(now);
        let rate_min = if self.is_busy.get() { BUSY_CALLS_PER_SECOND / 2.0 } else { BUSY_CALLS_PER_SECOND };
        let is_busy = f64::from(self.calls.take()) >= rate_min * elapsed.as_secs_f64();
        if self.is_busy.replace(is_busy) != is_busy {
            set_batch(is_busy);
        }
    }
}

/// Keeps a policy that the operator has chosen, such as a real-time one. If the system refuses, the member is only slower.
fn set_batch(is_batch: bool) {
    let (from, to) =
        if is_batch { (libc::SCHED_OTHER, libc::SCHED_BATCH) } else { (libc::SCHED_BATCH, libc::SCHED_OTHER) };
    // The main thread has the policy that the member was started with.
    if policy_of(std::process::id() as libc::pid_t) == libc::SCHED_OTHER && policy_of(0) == from {
        let parameters = libc::sched_param { sched_priority: 0 };
        // SAFETY: the call only reads `parameters`.
        unsafe { libc::sched_setscheduler(0, to, &raw const parameters) };
    }
}

/// The policy of a thread; 0 names the calling one.
fn policy_of(thread: libc::pid_t) -> i32 {
    // SAFETY: the call takes no pointer.
    unsafe { libc::sched_getscheduler(thread) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_thread_lets_others_finish() {
        let (mut now, given) = (Instant::now(), policy_of(0));
        let preemption = Preemption::new(now);
        for (calls_per_second, is_batch) in [(10_000, false), (20_000, true), (8000, true), (10, false)] {
            for _ in 0..calls_per_second {
                now += Duration::from_secs(1) / calls_per_second;
                preemption.count_call(now);
            }
            let expected = if is_batch && given == libc::SCHED_OTHER { libc::SCHED_BATCH } else { given };
            assert_eq!(policy_of(0), expected, "{calls_per_second} calls a second");
        }
    }
}
