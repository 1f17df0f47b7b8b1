//! Async helpers of the high-level API. [`Lazy`] is the core of futures such as `Get` and `Write`, which take options
//! before they start. [`Lifetime`] and [`End`] are a drop guard and its cancellation signal, with which stores,
//! sessions and locks stop their background tasks.

use std::{
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::failure::Error;

/// The future of a call, created only at the first poll, so that the caller can set options until then.
pub(crate) struct Lazy<T>(Option<BoxFuture<'static, Result<T, Error>>>);

impl<T> Lazy<T> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

    /// Polls the future. The first poll creates it with `start`.
    pub(crate) fn poll<F>(&mut self, cx: &mut Context<'_>, start: impl FnOnce() -> F) -> Poll<Result<T, Error>>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.0.get_or_insert_with(|| Box::pin(start())).as_mut().poll(cx)
    }
}

impl<T> fmt::Debug for Lazy<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "started" } else { "not started" })
    }
}

/// A guard that signals all its [`End`]s when it is dropped. The signal therefore also fires if the guard's owner
/// panics or is aborted.
#[derive(Debug)]
pub(crate) struct Lifetime {
    _sender: watch::Sender<()>,
}

/// A signal that fires when its [`Lifetime`] is dropped.
#[derive(Clone, Debug)]
pub(crate) struct End(watch::Receiver<()>);

/// Creates a guard, and the signal that fires when the guard is dropped.
pub(crate) fn lifetime() -> (Lifetime, End) {
    let (sender, receiver) = watch::channel(());
    (Lifetime { _sender: sender }, End(receiver))
}

impl End {
    /// Whether the [`Lifetime`] has been dropped.
    pub(crate) fn has_come(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Waits until the [`Lifetime`] is dropped.
    pub(crate) async fn wait(mut self) {
        // Nothing is ever sent, so this returns only when the sender is dropped.
        let _ = self.0.changed().await;
    }

    /// Runs `work` and returns its result. If the [`Lifetime`] is dropped first, cancels `work` and returns `None`.
    pub(crate) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.clone().wait() => None,
            outcome = work => Some(outcome),
        }
    }
}

/// Locks `mutex` even if it is poisoned. Destructors take locks, too, and a second panic would abort the process.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
