//! The client of etcd's Lease service, which `Client::lease` returns, and [`Keeper`], which renews one lease in the
//! background. `Session` uses the same renewal loop, and also grants and revokes its lease.

use std::time::Duration;

use daymark_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    lease_client::LeaseClient,
};
use futures_util::stream;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tonic::{Streaming, transport::Channel};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    retry, unary,
};

/// Grants, renews, inspects and revokes leases.
///
/// ```no_run
/// # use daymark_client::{Client, Result, kv::PutOptions};
/// # async fn example(client: Client) -> Result<()> {
/// let id = client.lease().grant(10, 0).await?.id;
/// client.kv().put_with("workers/7", "idle", PutOptions { lease: id, ..Default::default() }).await?;
/// client.lease().revoke(id).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Lease {
    pool: Pool,
}

impl Lease {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Grants a lease of `ttl_secs` seconds, which the server may raise. `id` 0 lets the server choose.
    pub async fn grant(&self, ttl_secs: i64, id: i64) -> Result<LeaseGrantResponse> {
        unary::write(&self.pool, LeaseGrantRequest { ttl: ttl_secs, id }).await
    }

    /// Ends a lease; its keys are deleted.
    pub async fn revoke(&self, id: i64) -> Result<LeaseRevokeResponse> {
        unary::write(&self.pool, LeaseRevokeRequest { id }).await
    }

    /// The remaining time of a lease, and its keys if `keys` is set. An unknown lease has a TTL of -1.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result};
    /// # async fn example(client: Client, id: i64) -> Result<()> {
    /// let lease = client.lease().time_to_live(id, true).await?;
    /// println!("{:?} expire in {} s", lease.keys, lease.ttl);
    /// # Ok(()) }
    /// ```
    pub async fn time_to_live(&self, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse> {
        unary::read(&self.pool, LeaseTimeToLiveRequest { id, keys }).await
    }

    /// All leases.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result};
    /// # async fn example(client: Client) -> Result<()> {
    /// for lease in client.lease().list().await?.leases {
    ///     println!("{:x}", lease.id);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list(&self) -> Result<LeaseLeasesResponse> {
        unary::read(&self.pool, LeaseLeasesRequest {}).await
    }

    /// Renews a lease once; returns its full TTL in seconds.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result};
    /// # async fn example(client: Client, id: i64) -> Result<()> {
    /// let ttl_secs = client.lease().renew(id).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::LeaseNotFound`] when it does not exist any more.
    pub async fn renew(&self, id: i64) -> Result<i64> {
        let (_, ttl_secs) = retry::in_time(&self.pool, Renewals::open(&self.pool, id)).await?;
        Ok(ttl_secs)
    }

    /// Renews a lease at once. The returned [`Keeper`] then renews it in the background, whenever a third of the TTL
    /// has passed, until the keeper is dropped.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result};
    /// # async fn example(client: Client, id: i64) -> Result<()> {
    /// let keeper = client.lease().keep_alive(id).await?;
    /// client.lock().lock("locks/schema", keeper.id()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// When the first renewal fails.
    pub async fn keep_alive(&self, id: i64) -> Result<Keeper> {
        let sent = Instant::now();
        let ttl_secs = self.renew(id).await?;
        let (tell, lost) = oneshot::channel();
        let pool = self.pool.clone();
        let task = tokio::spawn(async move {
            let error = keep(pool, id, ttl_secs, sent).await;
            // An error means that the keeper was dropped.
            let _ = tell.send(error);
        });
        Ok(Keeper { id, lost, end: None, task })
    }
}

/// Renews one lease in the background. Dropping the keeper stops the renewals, but does not revoke the lease.
///
/// ```no_run
/// # use daymark_client::{Client, Result};
/// # async fn example(client: Client, id: i64) -> Result<()> {
/// let mut keeper = client.lease().keep_alive(id).await?;
/// let error = keeper.lost().await;
/// println!("lease {:x} is lost: {error}", keeper.id());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Keeper {
    id: i64,
    lost: oneshot::Receiver<ClientError>,
    /// Why the lease was lost, once [`Keeper::lost()`] has returned it.
    end: Option<ClientError>,
    task: JoinHandle<()>,
}

impl Keeper {
    /// The id of the lease.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Waits until the lease is lost, and returns the reason: the lease does not exist any more, or it could not be
    /// renewed within its TTL. The caller may drop the future and call this again.
    pub async fn lost(&mut self) -> ClientError {
        if let Some(end) = &self.end {
            return end.clone();
        }
        let end = (&mut self.lost).await;
        let end = end.unwrap_or_else(|_| ClientError::Unavailable("lease keeper ended".to_owned()));
        self.end.insert(end).clone()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// One keepalive stream.
struct Renewals {
    id: i64,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    answers: Streaming<LeaseKeepAliveResponse>,
}

impl Renewals {
    /// Opens a stream, which renews the lease once. Also returns the TTL.
    async fn open(pool: &Pool, id: i64) -> Result<(Self, i64)> {
        retry::with_token(pool, || Self::try_open(pool, id)).await
    }

    async fn try_open(pool: &Pool, id: i64) -> Result<(Self, i64)> {
        retry::reach(pool, |route| Self::open_on(route.channel, pool, id)).await
    }

    async fn open_on(channel: Channel, pool: &Pool, id: i64) -> Result<(Self, i64)> {
        let (requests, mut queue) = mpsc::channel(1);
        requests
            .try_send(LeaseKeepAliveRequest { id })
            .map_err(|_| ClientError::Protocol("no room for the first request"))?;
        let outgoing = pool.request(stream::poll_fn(move |cx| queue.poll_recv(cx)));
        let answers = client(channel).lease_keep_alive(outgoing).await?.into_inner();
        let mut renewals = Self { id, requests, answers };
        let ttl_secs = renewals.answer().await?;
        Ok((renewals, ttl_secs))
    }

    async fn renew(&mut self) -> Result<i64> {
        let sent = self.requests.send(LeaseKeepAliveRequest { id: self.id }).await;
        sent.map_err(|_| ClientError::Unavailable("keepalive stream ended".to_owned()))?;
        self.answer().await
    }

    async fn answer(&mut self) -> Result<i64> {
        let answer = self.answers.message().await?;
        match answer.map(|answer| answer.ttl) {
            Some(ttl_secs) if ttl_secs > 0 => Ok(ttl_secs),
            Some(_) => Err(ClientError::LeaseNotFound(self.id)),
            None => Err(ClientError::Unavailable("keepalive stream ended".to_owned())),
        }
    }
}

/// Renews lease `id` until it is gone or a whole TTL has passed without a renewal, and returns the reason. `renewed` is
/// the time at which the grant or the last renewal was sent.
pub(crate) async fn keep(pool: Pool, id: i64, mut ttl_secs: i64, mut renewed: Instant) -> ClientError {
    let mut renewals: Option<Renewals> = None;
    let (mut failures, mut last_failure) = (0, None);
    loop {
        let ttl = Duration::from_secs(ttl_secs.unsigned_abs());
        let end = renewed + ttl;
        let pause = if failures == 0 { ttl / 3 } else { pool.backoff(failures) };
        tokio::time::sleep_until(end.min(Instant::now() + pause)).await;
        // The TTL counts from when the last renewal was sent, because the server has received it only later.
        let sent = Instant::now();
        let left = end.saturating_duration_since(sent);
        if left.is_zero() {
            return last_failure.unwrap_or(ClientError::TimedOut(ttl));
        }
        // A member may be silent: time must be left to ask others.
        let limit = pool.config().request_timeout.map_or(left / 3, |timeout| timeout.min(left / 3));
        let renewal = tokio::time::timeout(limit, attempt(&pool, id, &mut renewals)).await;
        match renewal {
            Ok(Ok(ttl_now)) => {
                (ttl_secs, renewed) = (ttl_now, sent);
                (failures, last_failure) = (0, None);
            }
            Ok(Err(error @ ClientError::LeaseNotFound(_))) => return error,
            failure => {
                renewals = None;
                failures += 1;
                // A timeout does not replace an earlier error, because it explains less.
                last_failure = failure.ok().and_then(Result::err).or(last_failure);
            }
        }
    }
}

async fn attempt(pool: &Pool, id: i64, renewals: &mut Option<Renewals>) -> Result<i64> {
    if let Some(renewals) = renewals {
        return renewals.renew().await;
    }
    let (opened, ttl_secs) = Renewals::open(pool, id).await?;
    *renewals = Some(opened);
    Ok(ttl_secs)
}

fn client(channel: Channel) -> LeaseClient<Channel> {
    LeaseClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
