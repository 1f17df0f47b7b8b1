//! Manages the leases of the new cluster during `daymark migrate`. That command watches the old cluster and copies each
//! revision to the new cluster, where the revision must get the same number.
//!
//! During the migration, clients renew their leases only in the old cluster. But no lease may expire in the new
//! cluster: deleting the keys of that lease would create a revision that the old cluster does not have. So [`Leases`]
//! renews all leases of the new cluster. When a lease ends in the old cluster, the deletes of its keys are copied like
//! any other change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_client::{Client, ClientError};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::source::{self, LEASE_CALLS_MAX};

/// The interval between checks for leases that need a renewal.
const TICK: Duration = Duration::from_millis(100);
/// A renewal that takes longer is repeated, at another member.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// When each lease is renewed next.
type Renewals = Arc<Mutex<BTreeMap<i64, Instant>>>;

/// Grants and revokes leases in the new cluster, so that both clusters have the same leases. Renews the leases of the
/// new cluster until `daymark migrate` exits.
pub struct Leases {
    old: Client,
    new: Client,
    renewals: Renewals,
}

impl Leases {
    /// Starts a task that renews all leases that the new cluster has now or gets through [`Leases::grant`].
    pub async fn keep(old: &Client, new: &Client) -> Result<Self, ClientError> {
        let renewals = Arc::new(Mutex::new(ids(new).await?.into_iter().map(|id| (id, Instant::now())).collect()));
        tokio::spawn(renew(new.clone(), Arc::clone(&renewals)));
        Ok(Self { old: old.clone(), new: new.clone(), renewals })
    }

    /// Grants each lease of `ids` that the new cluster lacks. The lease gets the same id and TTL as in the old cluster.
    pub async fn grant(&self, ids: impl IntoIterator<Item = i64>) -> Result<(), ClientError> {
        let missing = ids.into_iter().filter(|id| !self.renewals.lock().contains_key(id)).collect();
        let grant = async |(id, ttl_secs)| {
            let ttl_secs = if ttl_secs > 0 { ttl_secs } else { source::ENDED_LEASE_TTL_SECS };
            match self.new.lease().grant(ttl_secs, id).await {
                // The answer to an earlier attempt was lost.
                Err(error) if !source::says(&error, "already exists") => return Err(error),
                _ => self.renewals.lock().insert(id, Instant::now()),
            };
            Ok(())
        };
        let ttls = stream::iter(source::granted_ttls(&self.old, missing).await?);
        ttls.map(Ok).try_for_each_concurrent(LEASE_CALLS_MAX, grant).await
    }

    /// Makes the set of leases in the new cluster match the old cluster. Grants the missing leases, such as leases
    /// without keys, which appear in no watch event. Revokes each lease that has ended in the old cluster and has no
    /// keys left in the new one. Revoking a lease without keys creates no revision. The caller must not have a
    /// transaction in flight to the new cluster.
    pub async fn align(&self) -> Result<(), ClientError> {
        let alive = ids(&self.old).await?;
        let ended: Vec<_> = self.renewals.lock().keys().copied().filter(|id| !alive.contains(id)).collect();
        self.grant(alive).await?;
        let revoke = async |id| {
            if self.new.lease().time_to_live(id, true).await?.keys.is_empty() {
                self.revoke(id).await?;
            }
            Ok(())
        };
        stream::iter(ended).map(Ok).try_for_each_concurrent(LEASE_CALLS_MAX, revoke).await
    }

    /// Revokes the lease `id` in the new cluster, if it exists, and stops renewing it.
    pub async fn revoke(&self, id: i64) -> Result<(), ClientError> {
        match self.new.lease().revoke(id).await {
            Err(error) if !source::says(&error, "not found") => return Err(error),
            _ => self.renewals.lock().remove(&id),
        };
        Ok(())
    }
}

async fn ids(client: &Client) -> Result<BTreeSet<i64>, ClientError> {
    Ok(client.lease().list().await?.leases.iter().map(|lease| lease.id).collect())
}

/// Renews each lease after a third of its TTL.
async fn renew(client: Client, renewals: Renewals) {
    loop {
        let now = Instant::now();
        let due: Vec<i64> = renewals.lock().iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect();
        let renew = |id| {
            let (client, renewals) = (&client, &renewals);
            async move {
                // After a failure the lease stays due.
                if let Ok(Ok(ttl_secs)) = tokio::time::timeout(RENEWAL_TIMEOUT, client.lease().renew(id)).await {
                    let pause = Duration::from_secs(ttl_secs.unsigned_abs()) / 3;
                    renewals.lock().entry(id).and_modify(|at| *at = now + pause);
                }
            }
        };
        stream::iter(due).for_each_concurrent(LEASE_CALLS_MAX, renew).await;
        tokio::time::sleep(TICK).await;
    }
}
