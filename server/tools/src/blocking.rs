//! Lets the synchronous sub-commands of `daymark`, such as backup and migration, use async gRPC clients. A sub-command
//! starts one [`Background`] runtime and uses that runtime for all async calls.

use std::future::pending;
use std::sync::mpsc;

use anyhow::Context;
use tokio::runtime::{Builder, Handle};

/// A Tokio runtime on a thread of its own. The thread runs until the process ends. Connections on this runtime keep
/// answering HTTP/2 pings while the sub-command is blocked on a disk or a pipe.
#[derive(Clone, Debug)]
pub struct Background(Handle);

impl Background {
    /// Creates the runtime and starts its thread.
    pub fn start() -> std::io::Result<Self> {
        Self::start_until(pending())
    }

    /// As [`Background::start`], but the thread and all its tasks end when the second result is dropped.
    pub fn start_scoped() -> std::io::Result<(Self, impl Sized)> {
        let (scope, ended) = tokio::sync::oneshot::channel::<()>();
        Ok((Self::start_until(async move { drop(ended.await) })?, scope))
    }

    fn start_until(end: impl Future<Output = ()> + Send + 'static) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        std::thread::Builder::new().name("connections".into()).spawn(move || runtime.block_on(end))?;
        Ok(Self(handle))
    }

    /// The runtime, for a library that blocks on it.
    pub fn handle(&self) -> Handle {
        self.0.clone()
    }

    /// Runs a future to completion on the calling thread. The future may block, but must not call `wait` again.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.block_on(future)
    }

    /// Runs a future on the runtime's thread, and blocks the calling thread until the output is ready. Fails if the
    /// future panics. Unlike [`Background::wait`], this may be called from within a future that `wait` runs.
    pub fn call<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> anyhow::Result<T> {
        let (sender, answer) = mpsc::channel();
        self.spawn(async move {
            // The caller waits below.
            let _ = sender.send(future.await);
        });
        answer.recv().context("a task has panicked")
    }

    /// Starts a task on the runtime's thread.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(future);
    }
}
