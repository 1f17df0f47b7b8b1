//! etcd's Lock service: `Lock` and `Unlock`. Each client that wants a lock writes a key whose prefix is the name of the
//! lock. Such a key is called a *candidate*, and the candidates of one lock form a [`queue`](super::queue). The client
//! with the oldest candidate holds the lock.
//!
//! As in etcd, the Lock service is a client of the KV and Lease services: it sends requests to them with the caller's
//! identity. If such a request fails, the caller gets the error of that request with the code `Unknown`.

use daymark_api::etcdserverpb as pb;
use daymark_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};

use super::queue::{Candidate, Queues};

impl Queues {
    /// Writes a candidate for the caller and waits, without a timeout, until the caller holds the lock. If the caller
    /// disconnects first, the candidate is deleted, except in the cases that [`Withdrawal`](super::queue::Withdrawal)
    /// lists.
    pub async fn lock(&self, context: &Context, request: LockRequest) -> Result<LockResponse, Error> {
        let lease = self.session(context, request.lease).await?;
        let candidate = Candidate::new(&request.name, lease);
        let entered = self.enter(context, &candidate, None).await?;
        match self.wait_for_turn(context, &candidate, &entered).await {
            Ok(header) => {
                entered.withdrawal.cancel();
                let header = Some(header.ok_or(Error::SessionExpired)?);
                Ok(LockResponse { header, key: candidate.key })
            }
            Err(error) => {
                entered.withdrawal.run().await;
                Err(error)
            }
        }
    }

    /// Releases a lock by deleting the key that [`Queues::lock`] returned.
    pub async fn unlock(&self, context: &Context, request: UnlockRequest) -> Result<UnlockResponse, Error> {
        let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
        match self.execute(context, Request::DeleteRange(delete)).await? {
            Reply::DeleteRange(deleted) => Ok(UnlockResponse { header: deleted.header }),
            other => unreachable!("a delete is answered by one, not by {other:?}"),
        }
    }
}
