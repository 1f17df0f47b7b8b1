//! Manages the leases of the new cluster during `daymark migrate`. That command watches the old cluster and copies each
//! revision to the new cluster, where the revision must get the same number.
//!
//! During the migration, clients renew their leases only in the old cluster. But no lease may expire in the new
//! cluster: deleting the keys of that lease would create a revision that the old cluster does not have. So [`Leases`]
//! renews all leases of the new cluster. When a lease ends in the old cluster, the deletes of its keys are copied like
//! any other change.
//!
//! A client may end a lease, and grant its id again with another TTL. No event shows that. The TTL of a lease cannot be
//! changed, and revoking a lease with keys would create a revision. So the copy has to be replaced while it has no
//! keys: the TTLs are compared before each put with a lease, and once more at the switch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_client::{Client, ClientError};
use daymark_core::error::Error as ServerError;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use crate::source::{self, LEASE_CALLS_MAX};
use crate::{Result, server_error};

/// The interval between checks for leases that need a renewal.
const TICK: Duration = Duration::from_millis(100);
/// A renewal that takes longer is repeated, at another member.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The leases of the new cluster, by id.
type Renewals = Arc<Mutex<BTreeMap<i64, Renewal>>>;

#[derive(Clone, Copy)]
struct Renewal {
    /// When the lease is renewed next.
    due: Instant,
    /// The TTL that the new cluster has granted; `None` until that is known.
    ttl_secs: Option<i64>,
}

impl Renewal {
    fn now(ttl_secs: Option<i64>) -> Self {
        Self { due: Instant::now(), ttl_secs }
    }
}

/// Grants and revokes leases in the new cluster, so that both clusters have the same leases. Renews the leases of the
/// new cluster until it is dropped.
pub struct Leases {
    old: Client,
    new: Client,
    renewals: Renewals,
    /// The TTL to which the new cluster raises shorter ones. It depends on the election timeout.
    ttl_secs_min: OnceCell<i64>,
    _renewing: JoinSet<()>,
}

impl Leases {
    /// Starts a task that renews all leases that the new cluster has now or gets through [`Leases::grant`].
    pub async fn keep(old: &Client, new: &Client) -> Result<Self, ClientError> {
        let renewals = Arc::new(Mutex::new(ids(new).await?.into_iter().map(|id| (id, Renewal::now(None))).collect()));
        let mut renewing = JoinSet::new();
        renewing.spawn(renew(new.clone(), Arc::clone(&renewals)));
        Ok(Self { old: old.clone(), new: new.clone(), renewals, ttl_secs_min: OnceCell::new(), _renewing: renewing })
    }

    /// Grants each lease of `ids` that the new cluster lacks. The lease gets the same id and TTL as in the old cluster.
    ///
    /// Returns the ids of the other leases whose TTL differs from that in the old cluster. See [`Leases::replace`].
    pub async fn grant(&self, ids: BTreeSet<i64>) -> Result<BTreeSet<i64>, ClientError> {
        let grant = |(id, ttl_secs)| async move {
            if self.renewals.lock().contains_key(&id) {
                return Ok((ttl_secs > 0 && !self.has_ttl(id, ttl_secs).await?).then_some(id));
            }
            let ttl_secs = if ttl_secs > 0 { ttl_secs } else { daymark_etcd_files::import::ENDED_LEASE_TTL_SECS };
            let granted = match self.new.lease().grant(ttl_secs, id).await {
                Ok(lease) => Some(lease.ttl),
                // The answer to an earlier attempt was lost.
                Err(error) if server_error(&error) == Some(ServerError::LeaseExists) => None,
                Err(error) => return Err(error),
            };
            self.renewals.lock().insert(id, Renewal::now(granted));
            Ok((granted.is_none() && !self.has_ttl(id, ttl_secs).await?).then_some(id))
        };
        let ttls = stream::iter(source::granted_ttls(&self.old, ids).await?);
        let outdated = ttls.map(grant).buffer_unordered(LEASE_CALLS_MAX);
        outdated.try_filter_map(|id| std::future::ready(Ok(id))).try_collect().await
    }

    /// Whether the lease `id` of the new cluster has the TTL that a grant of `ttl_secs` would give it.
    async fn has_ttl(&self, id: i64, ttl_secs: i64) -> Result<bool, ClientError> {
        let known = self.renewals.lock().get(&id).and_then(|renewal| renewal.ttl_secs);
        let granted = match known {
            Some(granted) => granted,
            None => self.new.lease().time_to_live(id, false).await?.granted_ttl,
        };
        self.renewals.lock().entry(id).and_modify(|renewal| renewal.ttl_secs = Some(granted));
        if granted <= ttl_secs {
            return Ok(granted == ttl_secs);
        }
        // Only a grant shows the shortest TTL. That lease has no keys, so its end creates no revision.
        let shortest = || async {
            let lease = self.new.lease().grant(1, 0).await?;
            self.revoke(lease.id).await.map(|()| lease.ttl)
        };
        Ok(granted == *self.ttl_secs_min.get_or_try_init(shortest).await?)
    }

    /// Grants the lease `id` again, with the TTL of the old cluster. Returns false, and does nothing, if the lease has
    /// keys: those belong to an earlier lease with this id, whose end is yet to be replayed. The caller must not have a
    /// transaction in flight to the new cluster.
    pub async fn replace(&self, id: i64) -> Result<bool, ClientError> {
        if !self.new.lease().time_to_live(id, true).await?.keys.is_empty() {
            return Ok(false);
        }
        self.revoke(id).await?;
        self.grant([id].into()).await?;
        Ok(true)
    }

    /// Gives the new cluster every lease of the old one, with its TTL. The old cluster must be stopped, and its last
    /// revision replayed.
    pub async fn finish(&self) -> Result<()> {
        // A lease without keys leaves no trace if it expires because its renewal was late.
        let copied = ids(&self.new).await?;
        self.renewals.lock().retain(|id, _| copied.contains(id));
        let replace = |id| async move {
            require!(self.replace(id).await?, Diverged, "the lease {id:x} has another TTL in the new cluster");
            Ok(())
        };
        let outdated = self.grant(ids(&self.old).await?).await?;
        stream::iter(outdated).map(Ok).try_for_each_concurrent(LEASE_CALLS_MAX, replace).await
    }

    /// Makes the set of leases in the new cluster match the old cluster. Grants the missing leases, such as leases
    /// without keys, which appear in no watch event. Revokes each lease that has ended in the old cluster and has no
    /// keys left in the new one. Revoking a lease without keys creates no revision. The caller must not have a
    /// transaction in flight to the new cluster.
    pub async fn align(&self) -> Result<(), ClientError> {
        let alive = ids(&self.old).await?;
        let ended: Vec<_> = self.renewals.lock().keys().copied().filter(|id| !alive.contains(id)).collect();
        let missing = alive.into_iter().filter(|id| !self.renewals.lock().contains_key(id)).collect();
        self.grant(missing).await?;
        let revoke = |id| async move {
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
            Err(error) if server_error(&error) != Some(ServerError::LeaseNotFound) => return Err(error),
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
        let due: Vec<_> = renewals.lock().iter().map(|(id, it)| (*id, it.due)).filter(|(_, at)| *at <= now).collect();
        let renew = |(id, due)| {
            let (client, renewals) = (&client, &renewals);
            async move {
                // After a failure the lease stays due.
                if let Ok(Ok(ttl_secs)) = tokio::time::timeout(RENEWAL_TIMEOUT, client.lease().renew(id)).await {
                    let pause = Duration::from_secs(ttl_secs.unsigned_abs()) / 3;
                    // If the lease was replaced meanwhile, this answer may have the TTL of the earlier one.
                    if let Some(renewal) = renewals.lock().get_mut(&id).filter(|renewal| renewal.due == due) {
                        *renewal = Renewal { due: now + pause, ttl_secs: Some(ttl_secs) };
                    }
                }
            }
        };
        stream::iter(due).for_each_concurrent(LEASE_CALLS_MAX, renew).await;
        tokio::time::sleep(TICK).await;
    }
}
