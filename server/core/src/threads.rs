//! What the tasks of a net thread use in place of tokio's `yield_now` and `spawn_blocking`. The first net thread shares
//! the runtime of Raft, see [`Host`]. Its long work must not occupy the blocking threads that Raft needs.

use std::cell::OnceCell;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

pub use daymark_raft::{Host, yield_turn};

thread_local! {
    static POOL: OnceCell<Handle> = const { OnceCell::new() };
}

/// Makes the blocking threads of `runtime` the pool of the calling thread.
pub fn set_pool(runtime: Handle) {
    POOL.with(|pool| _ = pool.set(runtime));
}

/// The runtime whose blocking threads are the pool of the calling thread. By default it is the current one.
pub fn pool() -> Handle {
    POOL.with(|pool| pool.get().cloned()).unwrap_or_else(Handle::current)
}

/// Runs `work` on the pool of the calling thread.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    pool().spawn_blocking(work)
}
