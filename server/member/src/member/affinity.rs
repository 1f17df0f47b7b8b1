//! Keeps the threads that handle a request on one CPU core while the load is light.
//!
//! A write arrives on a net thread, which serves the client's connection. The write then passes through the threads
//! `raft`, `wal` and `apply`. Together these threads are the request path. Linux wakes each of them on an idle core.
//! Such a wake-up takes an interrupt, the core must leave its sleep state, and the core's caches are cold. Under a
//! light load these wake-ups cost latency and CPU time. On one core, a handover between threads is only a context
//! switch.
//!
//! The member calls [`Affinity::step`] at each [`INTERVAL`]. A step reads from the scheduler how long these threads
//! have run, and how long they have waited for a core. The step pins the threads to one core while both times are
//! short, and otherwise lets them use all cores. See `docs/decisions/0020-share-one-core-under-a-light-load.md`.

use std::fs;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_getcpu, sched_setaffinity};

/// The time between two steps. When a heavy load begins, the threads may stay pinned to one core for this long.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// The load is light if the threads together run for at most this share of the time...
const RUN_SHARE_MAX: f64 = 0.75;
/// ...and, while they are pinned, wait for their core at most this many times as long as they run. They wait longer if
/// they delay each other, or if another process competes for that core.
const PINNED_WAIT_PER_RUN_MAX: f64 = 1.25;
/// The same bound while they are not pinned. They then wait only if no core is idle. On such a machine they are better
/// off with whichever core becomes free first.
const UNPINNED_WAIT_PER_RUN_MAX: f64 = 0.5;
/// After a heavy load, the threads are pinned again only after this many steps with a light one. So a load that is
/// heavy only on one core spends little time there.
const LIGHT_STEPS_MIN: u32 = 10;
/// The threads are unpinned after this time without a write. Soon afterwards the member is idle and its steps are a
/// second apart, and a flood of reads must not wait that long for more cores.
const QUIET_MAX: Duration = Duration::from_secs(1);

/// Sets the CPU affinity of the threads on the request path. The caller must be a thread outside that path, because the
/// caller's own affinity is taken as the set of cores that the process may use.
pub(super) struct Affinity {
    /// The threads on the request path.
    threads: Vec<Pid>,
    /// When the last step ran, and the times of the threads then.
    last: (Instant, CpuTimes),
    policy: Policy,
    /// The core that the threads are pinned to.
    core: Option<usize>,
    /// Until the threads are pinned for the first time, no affinity is changed.
    was_pinned: bool,
}

impl Affinity {
    /// Finds the threads on the request path. They must have been started. Returns `None` if the kernel does not report
    /// how long threads run and wait.
    pub(super) fn new() -> Option<Self> {
        let is_on_path = |thread: &Pid| {
            let name = read_thread_file(*thread, "comm").unwrap_or_default();
            matches!(name.trim_end(), "raft" | "wal" | "apply") || name.starts_with("net-")
        };
        Some(Self::of(all_threads().filter(is_on_path).collect())).filter(|found| !found.last.1.ran.is_zero())
    }

    fn of(threads: Vec<Pid>) -> Self {
        let last = (Instant::now(), CpuTimes::of(&threads));
        Self { threads, last, policy: Policy::default(), core: None, was_pinned: false }
    }

    /// Pins or unpins the threads, by their load since the last step. `quiet_for` is the time since the member last had
    /// work other than reads, such as a write. If `quiet_for` reaches `QUIET_MAX`, the threads are unpinned whatever
    /// their load.
    pub(super) fn step(&mut self, quiet_for: Duration) {
        let now = (Instant::now(), CpuTimes::of(&self.threads));
        let (then, times_then) = std::mem::replace(&mut self.last, now);
        let may_pin = self.policy.may_pin(now.1.since(times_then), now.0 - then, self.core.is_some());
        self.set_pinned(may_pin && quiet_for < QUIET_MAX);
    }

    /// Checks the affinity of every thread of the process. A container's cores may change at any time, and a thread
    /// that a pinned one has started inherits its one core. If a system call is refused, the member is only slower.
    fn set_pinned(&mut self, is_pinned: bool) {
        self.was_pinned |= is_pinned;
        let (true, Ok(allowed)) = (self.was_pinned, sched_getaffinity(None)) else { return };
        // The scheduler has just woken the calling thread, on an idle core if there is one.
        self.core = is_pinned.then(|| self.core.filter(|core| allowed.is_set(*core)).unwrap_or_else(sched_getcpu));
        let of_path = self.core.map_or(allowed, |core| {
            let mut one_core = CpuSet::new();
            one_core.set(core);
            one_core
        });
        for thread in all_threads() {
            let wanted = if self.threads.contains(&thread) { of_path } else { allowed };
            if sched_getaffinity(Some(thread)).is_ok_and(|present| present != wanted) {
                let _ = sched_setaffinity(Some(thread), &wanted);
            }
        }
    }
}

impl Drop for Affinity {
    fn drop(&mut self) {
        self.set_pinned(false);
    }
}

/// Decides whether the load allows one core.
#[derive(Default)]
struct Policy {
    /// How many more steps must have a light load.
    light_steps_missing: u32,
}

impl Policy {
    /// `used` are the times of the threads in the last step, which has lasted `elapsed`.
    fn may_pin(&mut self, used: CpuTimes, elapsed: Duration, were_pinned: bool) -> bool {
        let wait_per_run_max = if were_pinned { PINNED_WAIT_PER_RUN_MAX } else { UNPINNED_WAIT_PER_RUN_MAX };
        // The kernel counts a wait only when it ends. So threads that have not run at all may be waiting still, for
        // example behind a real-time task.
        let is_light = !used.ran.is_zero()
            && used.ran <= elapsed.mul_f64(RUN_SHARE_MAX)
            && used.waited <= used.ran.mul_f64(wait_per_run_max);
        self.light_steps_missing = if is_light { self.light_steps_missing.saturating_sub(1) } else { LIGHT_STEPS_MIN };
        self.light_steps_missing == 0
    }
}

/// The scheduler's statistics, summed over some threads.
#[derive(Copy, Clone, Debug, Default)]
struct CpuTimes {
    /// Time on a core.
    ran: Duration,
    /// Time in a run queue: ready to run, but without a core.
    waited: Duration,
}

impl CpuTimes {
    /// Reads `schedstat`, whose first two numbers are these times in nanoseconds. A thread that has ended counts as 0.
    fn of(threads: &[Pid]) -> Self {
        let mut sum = Self::default();
        for text in threads.iter().filter_map(|thread| read_thread_file(*thread, "schedstat")) {
            let mut times = text.split(' ').map(|nanos| Duration::from_nanos(nanos.parse().unwrap_or(0)));
            sum.ran += times.next().unwrap_or_default();
            sum.waited += times.next().unwrap_or_default();
        }
        sum
    }

    fn since(self, earlier: Self) -> Self {
        Self { ran: self.ran.saturating_sub(earlier.ran), waited: self.waited.saturating_sub(earlier.waited) }
    }
}

/// The threads of this process. There are none if `/proc` belongs to another PID namespace, because its numbers would
/// name other threads in a system call.
fn all_threads() -> impl Iterator<Item = Pid> {
    let is_own = fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == &*std::process::id().to_string());
    let entries = fs::read_dir("/proc/self/task").ok().filter(|_| is_own).into_iter().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.ok()?.file_name().to_str()?.parse().ok()?))
}

fn read_thread_file(thread: Pid, name: &str) -> Option<String> {
    fs::read_to_string(format!("/proc/self/task/{}/{name}", thread.as_raw_nonzero())).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use rustix::thread::gettid;

    use super::*;

    fn may_pin(policy: &mut Policy, ran_ms: u64, waited_ms: u64) -> bool {
        let used = CpuTimes { ran: Duration::from_millis(ran_ms), waited: Duration::from_millis(waited_ms) };
        policy.may_pin(used, INTERVAL, true)
    }

    #[test]
    fn a_busy_or_contended_core_is_left_at_once() {
        for (ran_ms, waited_ms, is_light) in [(0, 0, false), (35, 30, true), (80, 0, false), (5, 20, false)] {
            assert_eq!(may_pin(&mut Policy::default(), ran_ms, waited_ms), is_light, "{ran_ms} {waited_ms}");
        }
    }

    #[test]
    fn threads_are_not_pinned_on_a_machine_without_an_idle_core() {
        let used = |waited| CpuTimes { ran: Duration::from_millis(30), waited: Duration::from_millis(waited) };
        assert_eq!([5, 25].map(|waited| Policy::default().may_pin(used(waited), INTERVAL, false)), [true, false]);
    }

    #[test]
    fn threads_are_pinned_again_only_after_a_quiet_second() {
        let mut policy = Policy::default();
        assert!(!may_pin(&mut policy, 90, 0) && !may_pin(&mut policy, 10, 0) && !may_pin(&mut policy, 90, 0));
        assert_eq!((1..).find(|_| may_pin(&mut policy, 10, 0)), Some(LIGHT_STEPS_MIN));
    }

    /// Starts a thread that lives until the returned sender is dropped. It has the affinity of the caller.
    fn start_thread() -> (Pid, mpsc::Sender<()>) {
        let ((tell_id, id), (keep_alive, dropped)) = (mpsc::channel(), mpsc::channel());
        thread::spawn(move || (tell_id.send(gettid()), dropped.recv()));
        (id.recv().unwrap(), keep_alive)
    }

    /// This is one test, because pinning changes the affinity of all threads of the process.
    #[test]
    fn only_the_request_path_stays_pinned_until_the_end() {
        let allowed = sched_getaffinity(None).unwrap();
        let cores = |thread| sched_getaffinity(Some(thread)).unwrap();
        let (on_path, _alive) = start_thread();
        let mut affinity = Affinity::of(vec![on_path]);
        affinity.set_pinned(true);
        let pinned = cores(on_path);
        assert_eq!((pinned.count(), sched_getaffinity(None).unwrap()), (1, allowed));

        let (heir, _alive) = start_thread();
        sched_setaffinity(Some(heir), &pinned).unwrap();
        affinity.set_pinned(true);
        assert_eq!((cores(on_path), cores(heir)), (pinned, allowed));

        let long_work = thread::spawn(move || {
            sched_setaffinity(None, &pinned).unwrap();
            daymark_core::machine::use_all_cores();
            sched_getaffinity(None).unwrap()
        });
        assert_eq!(long_work.join().unwrap(), allowed);

        // A step that sees the thread neither run nor wait.
        affinity.last.1.ran = Duration::MAX;
        affinity.step(Duration::ZERO);
        assert_eq!(cores(on_path), allowed);

        affinity.set_pinned(true);
        drop(affinity);
        assert_eq!(cores(on_path), allowed);
    }
}
