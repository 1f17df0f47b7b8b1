//! Lowers the CPU priority of threads whose work can wait for that of clients.

use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{getpriority_process, setpriority_process};

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Turns [`lower_to`] off for the whole process. Some seccomp filters kill a process that calls `setpriority`.
pub fn disable() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// Raises the niceness of the calling thread to at least `nice`. The thread cannot undo this, and the threads that it starts
/// inherit it. On Linux, the other threads of the process are not affected.
pub fn lower_to(nice: i32) {
    if IS_DISABLED.load(Ordering::Relaxed) {
        return;
    }
    let lowered = getpriority_process(None).and_then(|current| setpriority_process(None, current.max(nice)));
    if let Err(error) = lowered {
        tracing::debug!(%error, thread = std::thread::current().name(), "a thread keeps its normal priority");
    }
}
