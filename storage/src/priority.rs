//! Lowers the CPU priority of threads whose work can wait for that of clients.

use rustix::process::{getpriority_process, setpriority_process};

/// Raises the niceness of the calling thread to at least `nice`. The thread cannot undo this, and the threads that it starts
/// inherit it. On Linux, the other threads of the process are not affected.
pub fn lower_to(nice: i32) {
    let lowered = getpriority_process(None).and_then(|current| setpriority_process(None, current.max(nice)));
    if let Err(error) = lowered {
        tracing::debug!(%error, thread = std::thread::current().name(), "a thread keeps its normal priority");
    }
}
