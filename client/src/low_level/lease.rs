//! The client of etcd's Lease service, which `Client::lease` returns, and [`Keeper`], which renews one lease in the
//! background. `Session` uses the same renewal loop, and also grants and revokes its lease.

use std::time::Duration;

use daymark_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    lease_client::LeaseClient,
};
use futures_util::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
    time::{Instant, sleep_until},
};
use tonic::Streaming;

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    member::{Channel, when_overdue},
    retry, unary,
};

/// How long the first renewal waits for one member before it also asks another. The shortest TTL is usually 2 seconds.
const FIRST_SILENCE_MAX: Duration = Duration::from_millis(500);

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
        Ok(self.renew_once(id).await?.response.ttl)
    }

    async fn renew_once(&self, id: i64) -> Result<Renewed> {
        let pool = &self.pool;
        let attempt = || retry::hedged_after(pool, FIRST_SILENCE_MAX, |channel| Renewals::open(channel, pool, id));
        Box::pin(retry::with_token(pool, || retry::until_served(pool, &attempt))).await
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
        let Renewed { sent, response, .. } = self.renew_once(id).await?;
        let (publish, mut responses) = watch::channel(response);
        responses.mark_changed();
        let (tell, lost) = oneshot::channel();
        let pool = self.pool.clone();
        let task = tokio::spawn(async move {
            let error = keep(pool, id, response.ttl, sent, |response| _ = publish.send(response)).await;
            // An error means that the keeper was dropped.
            let _ = tell.send(error);
        });
        Ok(Keeper { id, responses, lost, end: None, task })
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
    responses: watch::Receiver<LeaseKeepAliveResponse>,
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

    /// Returns the response to the latest renewal, or waits for the next one if that was already returned.
    ///
    /// ```no_run
    /// # async fn example(mut keeper: daymark_client::lease::Keeper) {
    /// while let Ok(response) = keeper.renewed().await {
    ///     println!("renewed for {} s", response.ttl);
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// The reason why the lease was [lost](Self::lost()).
    pub async fn renewed(&mut self) -> Result<LeaseKeepAliveResponse> {
        match self.responses.changed().await {
            Ok(()) => Ok(*self.responses.borrow_and_update()),
            Err(_) => Err(self.lost().await),
        }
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
    channel: Channel,
    id: i64,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    answers: Streaming<LeaseKeepAliveResponse>,
}

/// A renewal that has succeeded.
struct Renewed {
    /// The TTL counts from when the request was sent, because the server has received it only later.
    sent: Instant,
    response: LeaseKeepAliveResponse,
    stream: Renewals,
}

impl Renewals {
    /// Opens a stream, which renews the lease once.
    async fn open(channel: Channel, pool: &Pool, id: i64) -> Result<Renewed> {
        let sent = Instant::now();
        let (requests, mut queue) = mpsc::channel(1);
        requests
            .try_send(LeaseKeepAliveRequest { id })
            .map_err(|_| ClientError::Protocol("no room for the first request"))?;
        let outgoing = pool.request(stream::poll_fn(move |cx| queue.poll_recv(cx)));
        let answers = client(channel.clone()).lease_keep_alive(outgoing).await?.into_inner();
        Self { channel, id, requests, answers }.answer(sent).await
    }

    async fn renew(self) -> Result<Renewed> {
        let sent = Instant::now();
        // If the stream has ended, its response says why.
        let _ = self.requests.send(LeaseKeepAliveRequest { id: self.id }).await;
        self.answer(sent).await
    }

    async fn answer(mut self, sent: Instant) -> Result<Renewed> {
        match self.answers.message().await? {
            Some(response) if response.ttl > 0 => Ok(Renewed { sent, response, stream: self }),
            Some(_) => Err(ClientError::LeaseNotFound(self.id)),
            None => Err(ClientError::Unavailable("keepalive stream ended".to_owned())),
        }
    }
}

/// Renews lease `id` until it is gone or a whole TTL has passed without a renewal, and returns the reason. `renewed` is
/// the time at which the grant or the last renewal was sent.
///
/// A renewal is due a third of the TTL after that time. While the newest renewal is unanswered, another one follows
/// every sixth of the TTL, preferably at another member. None is abandoned while its response could still extend the
/// lease, so the lease survives round trips of up to two thirds of its TTL.
pub(crate) async fn keep(
    pool: Pool,
    id: i64,
    ttl_secs: i64,
    mut renewed: Instant,
    on_renewal: impl Fn(LeaseKeepAliveResponse),
) -> ClientError {
    let spare = pool.on_spare_connections();
    let mut ttl = Duration::from_secs(ttl_secs.unsigned_abs());
    let mut due = renewed + ttl / 3;
    let mut last_begun = renewed;
    let mut pending = FuturesUnordered::new();
    let mut idle_stream = None;
    let mut failures = 0;
    let mut last_failure = None;
    loop {
        tokio::select! {
            biased;
            Some(outcome) = pending.next() => match outcome {
                Ok(Ok(Renewed { sent, response, stream })) if sent > renewed => {
                    renewed = sent;
                    ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    idle_stream = Some(stream);
                    failures = 0;
                    last_failure = None;
                    if sent >= last_begun {
                        pending.clear();
                        due = sent + ttl / 3;
                    }
                    on_renewal(response);
                }
                Ok(Err(error @ ClientError::LeaseNotFound(_))) => return error,
                Ok(Err(error)) => {
                    failures += 1;
                    last_failure = Some(error);
                    due = due.min(Instant::now() + pool.backoff(failures));
                }
                // A later renewal has overtaken this one.
                Ok(Ok(_)) | Err(_) => {}
            },
            () = sleep_until(renewed + ttl) => return last_failure.unwrap_or(ClientError::TimedOut(ttl)),
            () = sleep_until(due) => {
                last_begun = Instant::now();
                due = last_begun + ttl / 6;
                let pool = if pending.len() == pool.members() { &spare } else { &pool };
                // A silent member is reported before the next attempt chooses one.
                pending.push(tokio::time::timeout(ttl, attempt(pool, id, idle_stream.take(), ttl / 8)));
            }
        }
    }
}

/// Renews the lease once, on `stream` or else on a new one.
async fn attempt(pool: &Pool, id: i64, stream: Option<Renewals>, silence_max: Duration) -> Result<Renewed> {
    if let Some(stream) = stream {
        let channel = stream.channel.clone();
        return when_overdue(silence_max, || channel.report_silence(), stream.renew()).await;
    }
    let open = |channel: Channel| {
        let opened = Box::pin(Renewals::open(channel.clone(), pool, id));
        when_overdue(silence_max, move || channel.report_silence(), opened)
    };
    retry::with_token(pool, || retry::reach(pool, &open)).await
}

fn client(channel: Channel) -> LeaseClient<Channel> {
    LeaseClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
