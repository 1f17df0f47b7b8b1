//! The client of etcd's Lock service, which `Client::lock` returns. The server queues the callers, and gives each a key
//! that is attached to the caller's lease. `Session::lock` is an alternative that keeps waiting when a member fails.

use bytes::Bytes;
use daymark_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::{channel::Pool, error::Result, unary};

/// Acquires and releases distributed locks.
///
/// ```no_run
/// # use daymark_client::{Client, Result};
/// # async fn example(client: Client, lease: i64) -> Result<()> {
/// let held = client.lock().lock("locks/schema", lease).await?;
/// println!("{:?} holds the lock", held.key);
/// client.lock().unlock(held.key).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Lock {
    pool: Pool,
}

impl Lock {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Waits for the lock `name`, without a timeout. Dropping the future gives up the place in the queue. The lock is
    /// released when `lease` ends. If `lease` is 0, the server grants a lease of 60 seconds, which nobody renews. A
    /// lease that already holds the lock gets it again at once.
    pub async fn lock(&self, name: impl Into<Bytes>, lease: i64) -> Result<LockResponse> {
        let message = LockRequest { name: name.into(), lease };
        unary::wait(&self.pool, message).await
    }

    /// Releases a lock, named by the key that [`Lock::lock`] returned.
    pub async fn unlock(&self, key: impl Into<Bytes>) -> Result<UnlockResponse> {
        let message = UnlockRequest { key: key.into() };
        unary::write(&self.pool, message).await
    }
}
