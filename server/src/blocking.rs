//! Lets the blocking code of a command call async clients.

use std::future::pending;
use std::sync::mpsc;

use anyhow::Context;
use tokio::runtime::{Builder, Handle};

/// A runtime on its own thread, which lasts as long as the process. Its connections answer pings while the command
/// waits for a disk or a pipe.
#[derive(Clone, Debug)]
pub struct Background(Handle);

impl Background {
    /// Starts the thread.
    pub fn start() -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        std::thread::Builder::new().name("connections".into()).spawn(move || runtime.block_on(pending::<()>()))?;
        Ok(Self(handle))
    }

    /// Runs a future on the calling thread. The future may block, but must not call `wait` again.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.block_on(future)
    }

    /// Runs a future on the runtime's thread, and waits for it. A future in [`Background::wait`] may call this.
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
