//! The thread "apply", which executes committed Raft entries. A member calls [`start`] once, and gives the returned
//! [`ApplyQueue`] to Raft. Raft puts committed entries and received snapshots into the queue, and the thread passes
//! them in order to the [`Applier`], which changes the member's database.

use std::any::Any;
use std::iter;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};

use daymark_raft::{Applied, Apply, Committed, Installed};
use daymark_storage::snapshot::Received;
use daymark_storage::{Result, StorageError};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::Applier;

enum Task {
    Apply(Vec<Committed>),
    Install(Received, Installed),
}

/// The sending end of the apply thread's queue. Raft uses this value as its state machine. The queue needs no bound,
/// because Raft limits the proposals in flight. Raft also pauses a replay of the log when the apply thread falls
/// behind. When this value is dropped, the thread applies what is queued and ends.
pub struct ApplyQueue {
    queue: UnboundedSender<Task>,
    applied: Applied,
}

impl Apply for ApplyQueue {
    fn applied(&mut self) -> Result<Applied> {
        Ok(self.applied.clone())
    }

    fn submit(&mut self, entries: Vec<Committed>) -> Result<()> {
        // This fails only after the thread has ended with an error.
        self.queue.send(Task::Apply(entries)).map_err(|_| StorageError::Stopped)
    }

    fn install(&mut self, snapshot: Received, done: Installed) -> Result<()> {
        self.queue.send(Task::Install(snapshot, done)).map_err(|_| StorageError::Stopped)
    }
}

/// Starts the thread, and returns its queue and its join handle. If the applier fails or panics, the thread calls
/// `on_fatal` with the error or panic message, and ends.
pub fn start(
    applier: Applier,
    on_fatal: Box<dyn FnOnce(String) + Send>,
) -> std::io::Result<(ApplyQueue, JoinHandle<()>)> {
    let applied = applier.applied();
    let (queue, tasks) = mpsc::unbounded_channel();
    let join = thread::Builder::new().name("apply".into()).spawn(move || {
        match catch_unwind(AssertUnwindSafe(|| run(applier, tasks))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => on_fatal(error.to_string()),
            Err(panic) => on_fatal(format!("apply panicked: {}", panic_text(&*panic))),
        }
    })?;
    Ok((ApplyQueue { queue, applied }, join))
}

/// Runs tasks until raft drops its end of the queue.
fn run(mut applier: Applier, mut queue: UnboundedReceiver<Task>) -> Result<()> {
    while let Some(first) = queue.blocking_recv() {
        // The loop takes only what is queued now. Entries that arrive later go to the next write batch, so that they do
        // not delay the replies of this one.
        let mut entries = Vec::new();
        for task in iter::once(first).chain(iter::from_fn(|| queue.try_recv().ok())).collect::<Vec<_>>() {
            match task {
                Task::Apply(more) => entries.extend(more),
                Task::Install(snapshot, done) => {
                    applier.step(entries.drain(..))?;
                    let installed = applier.install(snapshot);
                    done(installed.clone());
                    installed?;
                }
            }
        }
        applier.step(entries)?;
    }
    Ok(())
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}
