//! Small parts for futures and background tasks. They know nothing of keys or members.

use std::{
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::failure::Error;

/// The future of a call. It is made at the first poll, so that the caller can set options before.
pub(crate) struct Lazy<T>(Option<BoxFuture<'static, Result<T, Error>>>);

impl<T> Lazy<T> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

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

/// Tells each of its [`End`]s when it is dropped. So the signal also comes if its owner panics or is aborted.
#[derive(Debug)]
pub(crate) struct Lifetime {
    _sender: watch::Sender<()>,
}

/// The end of a [`Lifetime`].
#[derive(Clone, Debug)]
pub(crate) struct End(watch::Receiver<()>);

pub(crate) fn lifetime() -> (Lifetime, End) {
    let (sender, receiver) = watch::channel(());
    (Lifetime { _sender: sender }, End(receiver))
}

impl End {
    pub(crate) fn has_come(&self) -> bool {
        self.0.has_changed().is_err()
    }

    pub(crate) async fn wait(mut self) {
        // Nothing is ever sent, so this returns only when the sender is dropped.
        let _ = self.0.changed().await;
    }

    /// Runs `work` until the end comes; `None` if that was first.
    pub(crate) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.clone().wait() => None,
            outcome = work => Some(outcome),
        }
    }
}

/// Ignores poison, because destructors lock, too, and a second panic would abort the process.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
