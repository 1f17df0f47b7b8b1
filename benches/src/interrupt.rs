//! Ends a benchmark early, at Ctrl-C or when its time is up. Every wait of a benchmark looks at `is_requested`, so
//! that the command still prints its partial results and cleans up.

use std::{
    fs,
    io::{self, Write},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
    time::sleep,
};

/// How long calls and events that are under way may still take.
pub(crate) const GRACE: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(100);

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);
static EXIT_CODE: OnceLock<u8> = OnceLock::new();

/// Asks the running benchmark to end.
pub fn request() {
    IS_REQUESTED.store(true, Ordering::Relaxed);
}

pub(crate) fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}

/// After a signal: the exit code by which shells report it.
pub fn exit_code() -> Option<u8> {
    EXIT_CODE.get().copied()
}

/// Turns SIGINT, SIGTERM and SIGHUP into [`request`]. A later signal ends the process at once.
pub fn listen() -> io::Result<()> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let _inside = runtime.enter();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        // `nohup` has to keep its effect.
        if kind == SignalKind::hangup() && is_ignored(kind) {
            continue;
        }
        let (mut signals, code) = (signal(kind)?, 128 + kind.as_raw_value() as u8);
        runtime.spawn(async move {
            signals.recv().await;
            let first = Instant::now();
            EXIT_CODE.get_or_init(|| code);
            request();
            let _ = writeln!(io::stderr(), "Ending. A second signal skips the report and the cleanup.");
            // `timeout` sends each signal twice.
            while signals.recv().await.is_some() && first.elapsed() < GRACE {}
            std::process::exit(code.into());
        });
    }
    thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(())
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (kind.as_raw_value() - 1)) != 0)
}

/// Completes [`GRACE`] after the end was requested.
pub(crate) async fn grace_is_over() {
    while !is_requested() {
        sleep(POLL_PERIOD).await;
    }
    sleep(GRACE).await;
}

/// Awaits `work`, and fails if that outlasts the grace period.
pub(crate) async fn or_fail<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        outcome = work => outcome,
        () = grace_is_over() => bail!("interrupted"),
    }
}

/// Runs [`or_fail`] on a runtime of its own.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(or_fail(work))
}
