//! Reloads a TLS configuration when its files change, so that certificates can be renewed without a restart. The
//! configurations for clients and for other members are each kept in a [`Reloaded`].
//!
//! Each handshake asks for a check of the files and waits a limited time for the result. So a renewed certificate is
//! used from the next handshake on, as in etcd. Handshakes that wait at the same time share one check. A separate
//! thread does the checking, so that a slow disk never blocks a thread that serves connections. If the new files cannot
//! be used, for example because only the certificate has been replaced so far and not its key, the old configuration
//! stays in use. Later checks then read the files again even if they have not changed, because the failure may be
//! temporary: the process may have had too many open files, or a network file system may have been unavailable.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use tokio::sync::{mpsc, oneshot};

use super::files::TlsError;

/// The most handshakes that wait for a check. Further ones continue with the old value.
const CHECKS_WAITING_MAX: usize = 4096;
/// How long a handshake waits for a check before it continues with the old value.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two attempts to read the same unusable files.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A value that is built from files, and rebuilt when one of them changes. Dropping the `Reloaded` ends the thread that
/// checks the files.
#[derive(Debug)]
pub(crate) struct Reloaded<T> {
    current: Arc<ArcSwap<T>>,
    checks: mpsc::Sender<oneshot::Sender<()>>,
}

impl<T: Send + Sync + 'static> Reloaded<T> {
    /// Builds the value with `read`, and starts the thread that checks `files`. A check calls `read` again if one of
    /// the files has changed. It also retries a failed `read`, at most once a second. `what` names the value in log
    /// lines.
    pub fn start(
        what: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, TlsError> + Send + 'static,
    ) -> Result<Self, TlsError> {
        let marks = marks(&files);
        let current = Arc::new(ArcSwap::from_pointee(read()?));
        let (checks, requests) = mpsc::channel(CHECKS_WAITING_MAX);
        let watcher = Watcher { what, files, marks, failure: None, read, current: current.clone() };
        let thread = std::thread::Builder::new().name("tls".into()).spawn(move || watcher.run(requests));
        let remedy = "raise the limit of threads of this user";
        thread.map_err(|error| TlsError::new(error.to_string(), remedy))?;
        Ok(Self { current, checks })
    }

    /// Asks the checking thread to look for changed files, and returns the up-to-date value. Returns the previous value
    /// if the check takes too long or the new files cannot be used.
    pub async fn fresh(&self) -> Arc<T> {
        let (done, checked) = oneshot::channel();
        // A full queue means that the disk does not respond.
        if self.checks.try_send(done).is_ok() {
            let _ = tokio::time::timeout(CHECK_TIMEOUT, checked).await;
        }
        self.current()
    }

    /// Returns the value that was loaded last, without checking the files.
    pub fn current(&self) -> Arc<T> {
        self.current.load_full()
    }
}

/// The device, inode, size and times of a file. At least one of them differs after a change. `None` if there is no
/// file.
type FileStamp = Option<[i64; 7]>;

fn marks(files: &[PathBuf]) -> Vec<FileStamp> {
    let mark = |path: &Path| {
        let file = fs::metadata(path).ok()?;
        let (device, inode, size) = (file.dev(), file.ino(), file.size());
        let [device, inode, size] = [device, inode, size].map(u64::cast_signed);
        Some([device, inode, size, file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()])
    };
    files.iter().map(|path| mark(path)).collect()
}

struct Watcher<T, F> {
    what: &'static str,
    files: Vec<PathBuf>,
    /// The marks of the files that were read last, whether or not they were usable.
    marks: Vec<FileStamp>,
    /// The time and the error of the last read, if it has failed.
    failure: Option<(Instant, String)>,
    read: F,
    current: Arc<ArcSwap<T>>,
}

impl<T, F: Fn() -> Result<T, TlsError>> Watcher<T, F> {
    fn run(mut self, mut requests: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut waiting = Vec::new();
        while requests.blocking_recv_many(&mut waiting, CHECKS_WAITING_MAX) > 0 {
            self.check(Instant::now());
            // Sending fails if the handshake has stopped waiting.
            for done in waiting.drain(..) {
                let _ = done.send(());
            }
        }
    }

    fn check(&mut self, now: Instant) {
        let marks = marks(&self.files);
        let has_changed = marks != self.marks;
        let is_retry_due = self.failure.as_ref().is_some_and(|(failed_at, _)| now >= *failed_at + RETRY_INTERVAL);
        if !has_changed && !is_retry_due {
            return;
        }
        // The marks were taken before the files are read. So the next check notices a change that happens meanwhile.
        self.marks = marks;
        match (self.read)() {
            Ok(value) => {
                self.failure = None;
                self.current.store(Arc::new(value));
                tracing::info!(files = ?self.files, "reloaded {}", self.what);
            }
            Err(error) => {
                let error = error.to_string();
                if has_changed || self.failure.as_ref().is_none_or(|(_, before)| *before != error) {
                    tracing::warn!(error, "changed TLS files cannot be used (yet); serving with those read before");
                }
                self.failure = Some((now, error));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_failed_reload_is_retried_once_a_second() {
        let reads = Cell::new(0);
        let read = || {
            reads.set(reads.get() + 1);
            if reads.get() < 3 { Err(TlsError::new("too many open files", "wait")) } else { Ok("new") }
        };
        let file = tempfile::NamedTempFile::new().expect("a file");
        let (files, current) = (vec![file.path().to_owned()], Arc::new(ArcSwap::from_pointee("old")));
        // The file was missing at the last check, so the first check finds a change.
        let mut watcher = Watcher { what: "a test", files, marks: vec![None], failure: None, read, current };
        let start = Instant::now();
        for (millis, count, value) in
            [(0, 1, "old"), (999, 1, "old"), (1000, 2, "old"), (1999, 2, "old"), (2000, 3, "new"), (9000, 3, "new")]
        {
            watcher.check(start + Duration::from_millis(millis));
            assert_eq!((reads.get(), **watcher.current.load()), (count, value), "after {millis} ms");
        }
    }
}
