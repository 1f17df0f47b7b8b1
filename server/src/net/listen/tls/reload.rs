//! Reloads a TLS configuration when its files change, so that certificates can be renewed without a restart. The
//! configurations for clients and for other members are each kept in a [`Reloaded`].
//!
//! Each handshake asks for a check of the files and waits a limited time for it; handshakes that wait together share
//! one check. So a renewed certificate is used from the next handshake on, as in etcd. A separate thread does the
//! checking, so that a slow disk never blocks a thread that serves connections. If the new files cannot be used, for
//! example because only the certificate has been replaced so far and not its key, the old configuration stays in use.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{mpsc, oneshot};

use super::files::TlsError;

/// The most handshakes that wait for a check. Further ones continue with the old value.
const CHECKS_WAITING_MAX: usize = 4096;
/// How long a handshake waits for a check before it continues with the old value.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A value that is built from files, and rebuilt when one of them changes. Dropping it ends the thread that checks the
/// files.
#[derive(Debug)]
pub(crate) struct Reloaded<T> {
    current: Arc<ArcSwap<T>>,
    checks: mpsc::Sender<oneshot::Sender<()>>,
}

impl<T: Send + Sync + 'static> Reloaded<T> {
    /// Builds the value with `read`, and starts the thread that calls `read` again when a check finds that one of
    /// `files` has changed. `what` names the value in log lines.
    pub fn start(
        what: &'static str,
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, TlsError> + Send + 'static,
    ) -> Result<Self, TlsError> {
        let marks = marks(&files);
        let current = Arc::new(ArcSwap::from_pointee(read()?));
        let (checks, requests) = mpsc::channel(CHECKS_WAITING_MAX);
        let watcher = Watcher { what, files, marks, read, current: current.clone() };
        let thread = std::thread::Builder::new().name("tls".into()).spawn(move || watcher.run(requests));
        let remedy = "raise the limit of threads of this user";
        thread.map_err(|error| TlsError { cause: error.to_string(), remedy })?;
        Ok(Self { current, checks })
    }

    /// Has the files checked for changes, and returns the up-to-date value. Returns the previous value if the check
    /// takes too long or the new files cannot be used.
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
    read: F,
    current: Arc<ArcSwap<T>>,
}

impl<T, F: Fn() -> Result<T, TlsError>> Watcher<T, F> {
    fn run(mut self, mut requests: mpsc::Receiver<oneshot::Sender<()>>) {
        let mut waiting = Vec::new();
        while requests.blocking_recv_many(&mut waiting, CHECKS_WAITING_MAX) > 0 {
            self.check();
            // Sending fails if the handshake has stopped waiting.
            for done in waiting.drain(..) {
                let _ = done.send(());
            }
        }
    }

    fn check(&mut self) {
        let marks = marks(&self.files);
        if marks == self.marks {
            return;
        }
        // The marks were taken before the files are read. So the next check notices a change that happens meanwhile.
        self.marks = marks;
        match (self.read)() {
            Ok(value) => {
                self.current.store(Arc::new(value));
                tracing::info!(files = ?self.files, "reloaded {}", self.what);
            }
            Err(error) => {
                let error = error.to_string();
                tracing::warn!(error, "changed TLS files cannot be used (yet); serving with those read before");
            }
        }
    }
}
