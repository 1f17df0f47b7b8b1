//! Tells the operator what a slow start is waiting for. A member starts in several steps. Before a step that may block,
//! the member passes a description of that step to [`StartLog`]. If the start takes more than a few seconds, the
//! current description is logged at intervals.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use daymark_core::limits;

/// Describes what a step waits for at this moment; `None` if another part of the member logs that.
type Step = Box<dyn Fn() -> Option<String> + Send>;

/// A thread that logs the current step of a start at intervals, until this value is dropped. The steps cannot log this
/// themselves, because they block: in the DNS resolver, on the disk, or on other members.
pub(super) struct StartLog {
    step: Arc<Mutex<Step>>,
    /// The thread ends when the sender is dropped.
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl StartLog {
    /// Starts the logging thread. It logs nothing until a step has been described.
    pub(super) fn begin() -> Self {
        Self::writing(limits::WAIT_LOGGED_AFTER, limits::WAIT_LOG_INTERVAL, |what, waited| {
            tracing::info!(waited_secs = waited.as_secs(), "still starting: waiting for {what}");
        })
    }

    fn writing(first: Duration, interval: Duration, write: impl Fn(String, Duration) + Send + 'static) -> Self {
        let step: Arc<Mutex<Step>> = Arc::new(Mutex::new(Box::new(|| None)));
        let (end, ended) = mpsc::channel();
        let current = step.clone();
        let run = move || {
            let (begun, mut pause) = (Instant::now(), first);
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let what = current.lock()();
                what.into_iter().for_each(|what| write(what, begun.elapsed()));
                pause = interval;
            }
        };
        // If no thread can be created, the start fails when it creates its next thread, and reports the error then.
        let thread = thread::Builder::new().name("start-log".into()).spawn(run).ok();
        Self { step, running: thread.map(|thread| (end, thread)) }
    }

    /// Describes the step that begins now. The log line reads "still starting: waiting for `what`".
    pub(super) fn wait_for(&self, what: impl Into<String>) {
        let what = what.into();
        self.follow(move || Some(what.clone()));
    }

    /// Like [`wait_for`](Self::wait_for), for a description that changes over time. `step` is called for each log line,
    /// and returns `None` to skip the line.
    pub(super) fn follow(&self, step: impl Fn() -> Option<String> + Send + 'static) {
        *self.step.lock() = Box::new(step);
    }
}

impl Drop for StartLog {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.running.take() {
            drop(end);
            // A panic has ended the process already.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_step_is_logged_again_until_the_start_ends() {
        let (sender, lines) = mpsc::channel();
        let short = Duration::from_millis(1);
        let log = StartLog::writing(short, short, move |what, _| sender.send(what).expect("the test listens"));
        let next = || lines.recv_timeout(Duration::from_secs(60)).expect("a line");
        log.wait_for("names");
        assert_eq!([next(), next()], ["names", "names"]);
        log.wait_for("the disk");
        while next() != "the disk" {}
        drop(log);
        lines.try_iter().for_each(drop);
        assert_eq!(lines.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}
