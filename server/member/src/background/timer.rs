//! Runs a function periodically on a dedicated thread, until the thread is stopped or the function fails. A member uses
//! such threads for background work that may block on a disk: checking free space, flushing RocksDB's memtables, and
//! counting keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use daymark_core::failure::Failure;
use daymark_state::published::Published;
use daymark_storage::Result;

/// The handle of a thread that [`start`] has started. Dropping it does not stop the thread.
pub struct Running {
    stop: Arc<AtomicBool>,
    join: JoinHandle<()>,
}

impl Running {
    /// Stops the thread. If the thread is running its function, waits until that call has returned.
    pub fn stop(self) {
        self.stop.store(true, Ordering::SeqCst);
        let thread = self.join.thread().clone();
        thread.unpark();
        if self.join.join().is_err() {
            tracing::error!(thread = thread.name(), "a thread had panicked");
        }
    }
}

/// Starts a thread called `name` that calls `step` repeatedly, with a pause of `interval` after each call. The pause is
/// longer while `published`, the member's shared state, shows that the member is idle. If `step` fails, the thread
/// passes the error to `on_fatal` and ends.
pub fn start(
    name: &str,
    interval: Duration,
    published: Arc<Published>,
    mut step: impl FnMut() -> Result<()> + Send + 'static,
    on_fatal: Box<dyn FnOnce(Failure) + Send>,
) -> std::io::Result<Running> {
    let stop = Arc::new(AtomicBool::new(false));
    let stopping = stop.clone();
    let join = thread::Builder::new().name(name.into()).spawn(move || {
        while !stopping.load(Ordering::SeqCst) {
            if let Err(error) = step() {
                return on_fatal(error.into());
            }
            published.activity.pause_thread(interval);
        }
    })?;
    Ok(Running { stop, join })
}
