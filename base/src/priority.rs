//! Lowers the CPU priority of threads whose work can wait for that of clients.

use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};

const NICE_MAX: i32 = 19;

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Turns this module off for the whole process. Some seccomp filters kill a process that calls `setpriority`.
pub fn disable() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// Makes the calling thread nicer than the process by `nice`, because the kernel weighs only differences. The thread cannot
/// undo this, and the threads that it starts inherit it. On Linux, the other threads of the process are not affected.
pub fn lower_by(nice: i32) {
    lower(None, nice);
}

/// As [`lower_by`], for the threads with this `name` that a library has started.
pub fn lower_named(name: &str, nice: i32) {
    for thread in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        if std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|own| own.trim_end() == name)
            && let Some(id) = thread.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?))
        {
            lower(Some(id), nice);
        }
    }
}

fn lower(thread: Option<Pid>, nice: i32) {
    if IS_DISABLED.load(Ordering::Relaxed) {
        return;
    }
    // The main thread keeps the niceness that the process was started with.
    let lowered = getpriority_process(Some(getpid())).and_then(|of_process| {
        setpriority_process(thread, getpriority_process(thread)?.max((of_process + nice).min(NICE_MAX)))
    });
    if let Err(error) = lowered {
        tracing::debug!(%error, ?thread, "a thread keeps its normal priority");
    }
}
