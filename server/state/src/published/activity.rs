//! Lets periodic work slow down while the member is idle, so that an idle member uses almost no CPU. Code that has
//! something to do, such as applying a Raft entry, reports this with [`Activity::note`]. Periodic tasks and threads
//! sleep between their rounds with [`Activity::pause`] or [`Activity::pause_thread`].

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The member is idle after this time without work. The time is long enough for the work that follows a write, such as
/// a flush, to begin.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The interval of all periodic work while the member is idle.
const IDLE_INTERVAL_SECS: u64 = 1;

/// Records when the member last had work. Work is a proposed write, an applied Raft entry, a change of leader, or a
/// periodic task that has more to do.
///
/// The member is idle after two seconds without work, and busy otherwise. On a busy member, a pause lasts for the
/// interval that the caller asks for. On an idle member, every pause is a "long pause": it lasts until the next full
/// second of uptime, so that all timers of a thread expire together. New work ends a long pause at once.
pub struct Activity {
    begun: Instant,
    /// The time of the last work, in milliseconds since `begun`.
    last_ms: AtomicU64,
    /// Whether a thread or a task may be in a long pause.
    has_sleepers: AtomicBool,
    threads: Mutex<Vec<Thread>>,
    tasks: Notify,
}

impl Default for Activity {
    fn default() -> Self {
        let (last_ms, has_sleepers, threads, tasks) = Default::default();
        Self { begun: Instant::now(), last_ms, has_sleepers, threads, tasks }
    }
}

impl Activity {
    /// Records that the member has work, and ends all long pauses.
    pub fn note(&self) {
        self.last_ms.fetch_max(self.begun.elapsed().as_millis() as u64, Ordering::SeqCst);
        if self.has_sleepers.load(Ordering::SeqCst) && self.has_sleepers.swap(false, Ordering::SeqCst) {
            self.threads.lock().iter().for_each(Thread::unpark);
            self.tasks.notify_waiters();
        }
    }

    /// Sleeps for `interval` if the member is busy. If it is idle, sleeps until the next full second or until there is
    /// new work.
    pub async fn pause(&self, interval: Duration) {
        if !self.is_idle() {
            return tokio::time::sleep(interval).await;
        }
        let noted = pin!(self.tasks.notified());
        if let Some(end) = self.begin_long_pause() {
            // Both outcomes end the pause.
            let _ = tokio::time::timeout_at(end, noted).await;
        }
    }

    /// Like [`Activity::pause`], but blocks the calling thread. [`Thread::unpark`] ends the pause early.
    pub fn pause_thread(&self, interval: Duration) {
        if !self.is_idle() {
            return thread::park_timeout(interval);
        }
        let own = thread::current();
        self.threads.lock().push(own.clone());
        if let Some(end) = self.begin_long_pause() {
            thread::park_timeout(end.saturating_duration_since(Instant::now()));
        }
        self.threads.lock().retain(|thread| thread.id() != own.id());
    }

    /// The time since the member last had work.
    fn quiet_for(&self) -> Duration {
        self.begun.elapsed().saturating_sub(Duration::from_millis(self.last_ms.load(Ordering::SeqCst)))
    }

    fn is_idle(&self) -> bool {
        self.quiet_for() >= IDLE_AFTER
    }

    /// Returns when the pause ends; none if work has just arrived. The flag is set before this check, and `note` reads
    /// the flag after it has stored its time. So one of the two sees the other.
    fn begin_long_pause(&self) -> Option<Instant> {
        self.has_sleepers.store(true, Ordering::SeqCst);
        self.is_idle().then(|| self.begun + Duration::from_secs(self.begun.elapsed().as_secs() + IDLE_INTERVAL_SECS))
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::in_time;
    use futures_util::FutureExt;

    use super::*;

    const SHORT: Duration = Duration::from_millis(1);

    /// Its next full second is a whole second away.
    fn idle() -> Activity {
        Activity { begun: Instant::now() - IDLE_AFTER, ..Activity::default() }
    }

    #[tokio::test]
    async fn an_idle_member_pauses_until_the_next_second() {
        let activity = idle();
        activity.pause(SHORT).await;
        assert!(activity.begun.elapsed() >= IDLE_AFTER + Duration::from_secs(1));
    }

    #[tokio::test]
    async fn new_work_ends_the_long_pause_of_a_task() {
        let activity = idle();
        let mut pause = pin!(activity.pause(SHORT));
        assert!((&mut pause).now_or_never().is_none());
        activity.note();
        assert!(pause.now_or_never().is_some() && !activity.is_idle());
    }

    #[test]
    fn new_work_ends_the_long_pause_of_a_thread() {
        in_time(5, "the pause took a second", |_| {
            let activity = idle();
            thread::scope(|scope| {
                scope.spawn(|| activity.pause_thread(SHORT));
                while !activity.has_sleepers.load(Ordering::SeqCst) {
                    thread::yield_now();
                }
                activity.note();
            });
            activity.begun.elapsed().as_secs() == IDLE_AFTER.as_secs()
        });
    }
}
