//! Decides which thread executes committed Raft entries. A member calls [`start`] once, and gives the returned
//! [`ApplyQueue`] to Raft. Raft puts committed entries and received snapshots into the queue, which passes them in order
//! to the [`Applier`], which changes the member's database.
//!
//! Waking a thread costs more than applying a few small writes. So Raft's own thread applies those, while the thread
//! "apply" has nothing to do. Raft's thread also sends heartbeats, so it leaves everything to the thread "apply" that may
//! take long or wait for a disk. See `docs/decisions/0023-apply-small-writes-on-the-raft-thread.md`.

use std::any::Any;
use std::collections::VecDeque;
use std::iter;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};

use daymark_core::failure::Failure;
use daymark_raft::{Applied, Apply, Committed, Inbox, Installed};
use daymark_storage::snapshot::Received;
use daymark_storage::{Result, StorageError};
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::Applier;

enum Task {
    Apply(VecDeque<Committed>),
    Install(Received, Installed),
    /// The applier has failed on Raft's thread, for this reason.
    Fail(Failure),
}

struct Shared {
    /// Nobody waits for this lock: it belongs to the thread "apply" while `unfinished > 0`, and to Raft otherwise.
    applier: Mutex<Applier>,
    /// Tasks that are queued or in progress. After a failure it never returns to 0.
    unfinished: AtomicUsize,
}

/// The sending end of the apply thread's queue. Raft uses this value as its state machine. The queue needs no bound,
/// because Raft limits the proposals in flight. Raft also pauses a replay of the log when the apply thread falls
/// behind. When this value is dropped, the thread applies what is queued and ends.
pub struct ApplyQueue {
    queue: UnboundedSender<Task>,
    shared: Arc<Shared>,
    applied: Applied,
}

impl ApplyQueue {
    fn send(&self, task: Task) -> Result<()> {
        self.shared.unfinished.fetch_add(1, Ordering::Relaxed);
        // This fails only after the thread has ended with an error.
        self.queue.send(task).map_err(|_| StorageError::Stopped)
    }
}

impl Apply for ApplyQueue {
    fn applied(&mut self) -> Result<Applied> {
        Ok(self.applied.clone())
    }

    fn submit(&mut self, entries: Vec<Committed>) -> Result<()> {
        let mut entries = VecDeque::from(entries);
        if self.shared.unfinished.load(Ordering::Acquire) == 0 {
            match guarded(|| self.shared.applier.lock().step_at_once(&mut entries)) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(why) => return self.send(Task::Fail(why)),
            }
        }
        self.send(Task::Apply(entries))
    }

    fn install(&mut self, snapshot: Received, done: Installed) -> Result<()> {
        self.send(Task::Install(snapshot, done))
    }
}

/// Starts the thread, and returns its queue and its join handle. If the applier fails or panics, the thread calls
/// `on_fatal` with the error or the panic, and ends.
pub fn start(
    applier: Applier,
    on_fatal: Box<dyn FnOnce(Failure) + Send>,
) -> std::io::Result<(ApplyQueue, JoinHandle<()>)> {
    let applied = applier.applied();
    let (queue, mut tasks) = Inbox::channel();
    let shared = Arc::new(Shared { applier: Mutex::new(applier), unfinished: AtomicUsize::new(0) });
    let own = shared.clone();
    // The queue stays open until the failure is reported. Otherwise Raft could end first, without knowing the cause.
    let join =
        thread::Builder::new().name("apply".into()).spawn(move || run(&own, &mut tasks).unwrap_or_else(on_fatal))?;
    Ok((ApplyQueue { queue, shared, applied }, join))
}

/// Runs tasks until raft drops its end of the queue.
fn run(shared: &Shared, queue: &mut Inbox<Task>) -> std::result::Result<(), Failure> {
    while let Some(first) = queue.blocking_recv() {
        // The loop takes only what is queued now. Entries that arrive later go to the next write batch, so that they do
        // not delay the replies of this one.
        let tasks: Vec<_> = iter::once(first).chain(iter::from_fn(|| queue.try_recv().ok())).collect();
        let (count, mut entries, mut applier) = (tasks.len(), Vec::new(), shared.applier.lock());
        for task in tasks {
            match task {
                Task::Apply(more) => entries.extend(more),
                Task::Install(snapshot, done) => guarded(|| {
                    applier.step(entries.drain(..))?;
                    let installed = applier.install(snapshot);
                    done(installed.clone());
                    installed
                })?,
                Task::Fail(why) => return Err(why),
            }
        }
        guarded(|| applier.step(entries))?;
        drop(applier);
        shared.unfinished.fetch_sub(count, Ordering::Release);
    }
    Ok(())
}

/// Runs `work`, and returns the message of its error or panic.
fn guarded<T>(work: impl FnOnce() -> Result<T>) -> std::result::Result<T, Failure> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => result.map_err(Failure::from),
        Err(panic) => Err(format!("apply panicked: {}", panic_text(&*panic)).into()),
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}
