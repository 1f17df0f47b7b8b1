//! [`Session`], a lease that is renewed in the background and revoked when its owner drops it, like
//! `concurrency.Session` in etcd's Go client. [`Namespace::session`] creates one. Writes can attach keys to it, and the
//! module `term` builds locks and elections on it.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use daymark_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use tokio::time::Instant;

use super::{
    attempt::{Caller, Effect},
    failure::Error,
    namespace::Namespace,
    task::{End, Lifetime, lifetime, lock},
};
use crate::low_level::lease;

impl Namespace {
    /// Grants a lease and keeps it alive. The TTL is rounded up to seconds, and the server may raise it. See
    /// [`Session`] for an example.
    ///
    /// # Errors
    /// A [transient](Error::is_transient) error if no member grants the lease within the request timeout.
    pub fn session(&self, ttl: Duration) -> impl Future<Output = Result<Session, Error>> + Send + use<> {
        Session::open(self.clone(), ttl)
    }
}

/// A lease that a background task renews, at any member.
///
/// The session ends when it is closed, when its lease is revoked, or when no renewal has succeeded for a whole TTL. The
/// TTL counts from when a renewal was sent, so the session ends in this process before its lease expires in the
/// cluster. Dropping the last clone, and the last lock or leadership ([`Term`](crate::Term)) of the session, revokes
/// the lease in the background.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let session = client.session(Duration::from_secs(10)).await?;
/// client.put("workers/7", "idle").lease(&session).await?;
/// tokio::select! {
///     () = session.ended() => println!("the key is gone, or will be soon"),
///     _ = tokio::signal::ctrl_c() => session.close().await?,
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Session {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    namespace: Namespace,
    id: i64,
    ttl: Duration,
    /// The task renews while this exists.
    renewals: Mutex<Option<Lifetime>>,
    end: End,
    /// The number of keys that the session has queued in locks and elections.
    candidates: AtomicU64,
}

impl Session {
    async fn open(namespace: Namespace, ttl: Duration) -> Result<Self, Error> {
        let ttl_secs = i64::try_from(ttl.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX).max(1);
        let caller = namespace.caller.clone();
        let (id, ttl_secs, sent) = grant(&caller, ttl_secs).await?;
        let ttl = Duration::from_secs(ttl_secs.unsigned_abs());
        let ((renewals, stop), (alive, end)) = (lifetime(), lifetime());
        tokio::spawn(async move {
            if let Some(error) = stop.limit(lease::keep(caller.pool.clone(), id, ttl_secs, sent, drop)).await {
                tracing::warn!(lease = id, %error, "the session is lost");
            }
            drop(alive);
            // A new leader of the cluster gives each lease its whole TTL again. Successors need not wait for that.
            let _ = revoke(&caller, id, ttl).await;
        });
        let (renewals, candidates) = (Mutex::new(Some(renewals)), AtomicU64::new(0));
        Ok(Self { shared: Arc::new(Shared { namespace, id, ttl, renewals, end, candidates }) })
    }

    /// The id of the lease.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error, Session};
    /// # async fn example(client: Client, session: Session) -> Result<(), Error> {
    /// let keys = client.lease().time_to_live(session.id(), true).await?.keys;
    /// # Ok(()) }
    /// ```
    pub fn id(&self) -> i64 {
        self.shared.id
    }

    /// Whether the session has ended.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use daymark_client::{Client, Error, Session};
    /// # async fn example(client: Client, mut session: Session) -> Result<(), Error> {
    /// if session.has_ended() {
    ///     session = client.session(Duration::from_secs(10)).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn has_ended(&self) -> bool {
        self.shared.end.has_come()
    }

    /// Waits until the session has ended.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        self.shared.end.clone().wait()
    }

    /// Ends the session, including all its clones, locks and leaderships. Waits until the lease is revoked, which
    /// deletes its keys.
    ///
    /// # Errors
    /// If no member confirms the revocation within the TTL. The lease then expires by itself.
    pub async fn close(self) -> Result<(), Error> {
        lock(&self.shared.renewals).take();
        self.ended().await;
        revoke(&self.shared.namespace.caller, self.shared.id, self.shared.ttl).await
    }

    /// The namespace that created the session. The keys of its locks and elections are in this namespace.
    pub(crate) fn namespace(&self) -> &Namespace {
        &self.shared.namespace
    }

    /// A signal that fires when the session ends.
    pub(crate) fn end(&self) -> End {
        self.shared.end.clone()
    }

    /// Returns a new, unique name for a key in the queue of a lock or an election: the lease id and a counter.
    pub(crate) fn candidate_name(&self) -> String {
        format!("{:x}-{}", self.shared.id, self.shared.candidates.fetch_add(1, Ordering::Relaxed))
    }
}

/// Grants a lease. Returns its id, its TTL in seconds, and the time at which the request was sent. The TTL began no
/// earlier than that.
pub(crate) async fn grant(caller: &Caller, ttl_secs: i64) -> Result<(i64, i64, Instant), Error> {
    let sent = Mutex::new(Instant::now());
    let on_send = || *lock(&sent) = Instant::now();
    // A lease whose answer is lost has no keys and expires by itself. So each member gets a chance.
    let mut others = caller.pool.members();
    loop {
        match caller
            .call_observed("LeaseGrant", Effect::Write, LeaseGrantRequest { ttl: ttl_secs, id: 0 }, &on_send)
            .await
        {
            Ok(lease) => return Ok((lease.id, lease.ttl, *lock(&sent))),
            Err(Error::OutcomeUnknown(_)) if others > 0 => others -= 1,
            Err(Error::OutcomeUnknown(reason)) => return Err(Error::Unavailable(reason)),
            Err(error) => return Err(error),
        }
    }
}

async fn revoke(caller: &Caller, id: i64, limit: Duration) -> Result<(), Error> {
    let revoked = caller.persist(|| caller.call("LeaseRevoke", Effect::Write, LeaseRevokeRequest { id }));
    match tokio::time::timeout(limit, revoked).await {
        Ok(Ok(_) | Err(Error::LeaseGone)) => Ok(()),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(Error::OutcomeUnknown(format!("no answer within {limit:?}"))),
    }
}
