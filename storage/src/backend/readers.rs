//! The threads that wait for the disk in the place of others. A disk answers dozens of reads in the time of one, but
//! RocksDB reads one block at a time on the thread that asks. The threads are shared by the whole process. They start when
//! they are needed and end when they are not, so a store that fits into memory has none.

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::priority;

/// The reads that one caller has under way at most. Disks of clouds reach their full rate with about so many.
pub const SIDE_BY_SIDE: usize = 32;
const THREADS_MAX: usize = 2 * SIDE_BY_SIDE;
const IDLE_MAX: Duration = Duration::from_secs(10);
/// So much nicer, the readers of one caller together weigh as much as one ordinary thread. At full weight they would
/// crowd out Raft and apply whenever the cores are busy.
const BULK_NICE: i32 = 16;

type Task = Box<dyn FnOnce() + Send>;

struct Queue {
    tasks: VecDeque<Task>,
    threads: usize,
    /// The threads that run a task.
    busy: usize,
}

/// Threads of one priority, and their tasks.
struct Readers {
    name: &'static str,
    /// The threads are so much nicer than the process.
    nice: Option<i32>,
    queue: Mutex<Queue>,
    has_task: Condvar,
}

static URGENT: Readers = Readers::new("disk reader", None);
static BULK: Readers = Readers::new("bulk reader", Some(BULK_NICE));

thread_local! {
    static OF_THREAD: Cell<&'static Readers> = const { Cell::new(&URGENT) };
}

/// Runs `work`, such as a long list or a snapshot, with readers that yield the CPU to writes and short reads.
pub fn in_bulk<T>(work: impl FnOnce() -> T) -> T {
    struct Restore(&'static Readers);
    impl Drop for Restore {
        fn drop(&mut self) {
            OF_THREAD.set(self.0);
        }
    }
    let _restore = Restore(OF_THREAD.replace(&BULK));
    work()
}

/// Whether the calling thread is in [`in_bulk`], or reads for one that is.
pub(crate) fn is_in_bulk() -> bool {
    std::ptr::eq(OF_THREAD.get(), &BULK)
}

/// Runs `task` on one of the threads. If the system gives none, the caller runs it. The caller bounds its tasks.
pub fn spawn(task: impl FnOnce() + Send + 'static) {
    OF_THREAD.get().spawn(Box::new(task));
}

impl Readers {
    const fn new(name: &'static str, nice: Option<i32>) -> Self {
        let queue = Mutex::new(Queue { tasks: VecDeque::new(), threads: 0, busy: 0 });
        Self { name, nice, queue, has_task: Condvar::new() }
    }

    fn spawn(&'static self, task: Task) {
        let mut queue = self.queue.lock();
        queue.tasks.push_back(task);
        if queue.busy + queue.tasks.len() <= queue.threads || queue.threads == THREADS_MAX {
            drop(queue);
            self.has_task.notify_one();
            return;
        }
        queue.threads += 1;
        drop(queue);
        let work = move || {
            self.nice.into_iter().for_each(priority::lower_by);
            OF_THREAD.set(self);
            self.work(IDLE_MAX);
        };
        if thread::Builder::new().name(self.name.into()).spawn(work).is_err() {
            self.work(Duration::ZERO);
        }
    }

    fn work(&self, idle_max: Duration) {
        let mut queue = self.queue.lock();
        loop {
            if let Some(task) = queue.tasks.pop_front() {
                queue.busy += 1;
                // Whoever waits for the task notices that it has no result.
                MutexGuard::unlocked(&mut queue, || drop(catch_unwind(AssertUnwindSafe(task))));
                queue.busy -= 1;
            } else if self.has_task.wait_for(&mut queue, idle_max).timed_out() && queue.tasks.is_empty() {
                queue.threads -= 1;
                return;
            }
        }
    }
}

/// Returns the results of `read` for the numbers below `count`, in order. The calls run side by side. The caller makes
/// some itself, so it gets on while all threads are busy.
pub fn map<T: Send>(count: usize, read: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let results: Vec<Mutex<Option<T>>> = (0..count).map(|_| Mutex::new(None)).collect();
    let store = |number: usize| *results[number].lock() = Some(read(number));
    // SAFETY: a job calls `store` only for a number that it has claimed, and counts as running until that call has ended.
    // Dropping `owner` ends all claims and waits until nothing runs. That happens before `store` goes, also in a panic.
    let call = unsafe { std::mem::transmute::<*const (dyn Fn(usize) + Sync + '_), *const Call>(&store) };
    let owner =
        Owner(Arc::new(Job { call, left: Mutex::new(Left { numbers: 0..count, running: 0 }), ended: Condvar::new() }));
    for _ in 1..count.min(SIDE_BY_SIDE) {
        let job = owner.0.clone();
        spawn(move || job.run());
    }
    owner.0.run();
    drop(owner);
    results.into_iter().map(|result| result.into_inner().expect("no read has panicked")).collect()
}

type Call = dyn Fn(usize) + Sync;

/// The calls of one [`map`].
struct Job {
    call: *const Call,
    left: Mutex<Left>,
    ended: Condvar,
}

struct Left {
    numbers: std::ops::Range<usize>,
    running: usize,
}

// SAFETY: `call` points to something that is `Sync`, and is used only while that lives.
unsafe impl Send for Job {}
// SAFETY: as above.
unsafe impl Sync for Job {}

impl Job {
    fn run(&self) {
        let mut left = self.left.lock();
        while let Some(number) = left.numbers.next() {
            left.running += 1;
            // SAFETY: see `map`.
            let call = || unsafe { (*self.call)(number) };
            MutexGuard::unlocked(&mut left, || drop(catch_unwind(AssertUnwindSafe(call))));
            left.running -= 1;
        }
        if left.running == 0 {
            self.ended.notify_one();
        }
    }
}

struct Owner(Arc<Job>);

impl Drop for Owner {
    fn drop(&mut self) {
        let mut left = self.0.left.lock();
        left.numbers = 0..0;
        self.0.ended.wait_while(&mut left, |left| left.running > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_run_side_by_side_and_results_keep_their_order() {
        let (arrived, all_here) = (Mutex::new(0), Condvar::new());
        let results = map(3 * SIDE_BY_SIDE, |number| {
            let mut arrived = arrived.lock();
            *arrived += 1;
            all_here.notify_all();
            let waited = all_here.wait_while_for(&mut arrived, |it| *it < SIDE_BY_SIDE, Duration::from_secs(20));
            (number, waited.timed_out())
        });
        assert_eq!(results, (0..3 * SIDE_BY_SIDE).map(|number| (number, false)).collect::<Vec<_>>());
        assert!(map(0, |_| ()).is_empty());
    }

    #[test]
    fn only_bulk_reads_have_a_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let of_reader = || {
            let (tell, told) = std::sync::mpsc::channel();
            spawn(move || tell.send(nice()).unwrap());
            told.recv().unwrap()
        };
        let own = nice();
        assert_eq!([in_bulk(of_reader), of_reader(), nice()], [(own + BULK_NICE).min(19), own, own]);
    }

    #[test]
    fn a_panic_of_a_call_reaches_the_caller() {
        assert!(catch_unwind(|| map(100, |number| assert_ne!(number, 57))).is_err());
        assert_eq!(map(2, |number| number), [0, 1]);
    }
}
