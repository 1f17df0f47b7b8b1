//! Sends the unary calls of the high-level API ([`Namespace`](crate::Namespace) and the types built on it), and retries
//! them at other members as long as that is safe.
//!
//! The calling code gives [`Caller`] a request and says whether it reads or writes. It gets back the response or an
//! [`Error`]. The low-level clients, such as `Kv`, use the simpler rules in `retry` instead.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use daymark_api::{
    Method,
    etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse},
};
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};
use tracing::Instrument;

use super::failure::Error;
use crate::low_level::{
    channel::Pool,
    config::REQUEST_TIMEOUT,
    error::ClientError,
    member::{Channel, Member},
    refusal::Refusal,
    retry,
    unary::{self, EncodedCall},
};

/// How long a member may stay silent. After that, a read is also sent to another member, and a write checks on a new
/// connection whether its member still responds.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// A finished call, for metrics. See [`Namespace::on_call`](crate::Namespace::on_call) for an example.
#[derive(Debug)]
#[non_exhaustive]
pub struct CallReport<'a> {
    /// The gRPC method, such as `Range` or `Txn`.
    pub method: &'static str,
    /// The time that all attempts took.
    pub duration: Duration,
    /// The number of attempts, at least 1.
    pub attempts: u32,
    /// Why the call failed. A transaction whose conditions do not hold has not failed.
    pub error: Option<&'a Error>,
}

/// The callback that [`Namespace::on_call`](crate::Namespace::on_call) has installed. It gets every finished call.
#[derive(Clone)]
pub(crate) struct Hook(pub(crate) Arc<dyn Fn(&CallReport<'_>) + Send + Sync>);

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hook")
    }
}

/// Whether a call may change something, which decides when it is safe to send the call again.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The call may be executed twice, and at several members at once.
    Read,
    /// The call is sent again only if it was certainly not executed.
    Write,
}

/// Makes the calls of a namespace. All calls require a leader, so a member that has lost its peers refuses them at
/// once.
///
/// A call is repeated while its error [is transient](Error::is_transient), until the request timeout has passed. Each
/// attempt gets the whole timeout: an attempt that was cut short would have an unknown outcome for no reason.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The client's connections to the members.
    pub(crate) pool: Pool,
    pub(crate) hook: Option<Hook>,
}

impl Caller {
    pub(crate) fn new(pool: &Pool) -> Self {
        Self { pool: pool.requiring_leader(), hook: None }
    }

    /// Sends a `Range` request, with the retries of a read.
    pub(crate) async fn range(&self, message: RangeRequest) -> Result<RangeResponse, Error> {
        self.call("Range", Effect::Read, message).await
    }

    /// Sends a `Txn` request. `effect` says whether the transaction may write.
    pub(crate) async fn txn(&self, effect: Effect, message: TxnRequest) -> Result<TxnResponse, Error> {
        self.call("Txn", effect, message).await
    }

    /// Makes one call with all its retries, and reports it to the hook. `method` names the call in traces and in the
    /// [`CallReport`].
    pub(crate) async fn call<M: Method>(
        &self,
        method: &'static str,
        effect: Effect,
        message: M,
    ) -> Result<M::Response, Error> {
        self.call_observed(method, effect, message, &|| ()).await
    }

    /// As [`Self::call`], and runs `on_send` before each attempt is sent.
    pub(crate) async fn call_observed<M: Method>(
        &self,
        method: &'static str,
        effect: Effect,
        message: M,
        on_send: &(dyn Fn() + Sync),
    ) -> Result<M::Response, Error> {
        let response = self.call_encoded(method, effect, EncodedCall::of(message), on_send).await?;
        unary::decode(response).map_err(|error| self.classify(effect, error))
    }

    /// Boxes the attempts, so that they are compiled once; see `unary`.
    fn call_encoded<'a>(
        &'a self,
        method: &'static str,
        effect: Effect,
        call: EncodedCall,
        on_send: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(self.attempts(method, effect, call, on_send))
    }

    async fn attempts(
        &self,
        method: &'static str,
        effect: Effect,
        call: EncodedCall,
        on_send: &(dyn Fn() + Sync),
    ) -> Result<Bytes, Error> {
        let (pool, begun) = (&self.pool, Instant::now());
        let limit = pool.config().request_timeout.unwrap_or(REQUEST_TIMEOUT);
        let ask = |channel: Channel| {
            on_send();
            answer_of(channel.member.clone(), call.send(pool, channel))
        };
        let attempt = || async {
            match effect {
                Effect::Read => {
                    retry::in_time(pool, retry::hedged_after(&pool.preferring_replicas(), SILENCE_MAX, &ask)).await
                }
                Effect::Write => retry::in_time(pool, write(pool, &ask)).await,
            }
        };
        let span = tracing::debug_span!("call", method);
        let mut attempts = 0_u32;
        let outcome = loop {
            attempts = attempts.saturating_add(1);
            let error = match retry::with_token(pool, attempt).instrument(span.clone()).await {
                Ok(answer) => break Ok(answer),
                Err(error) => self.classify(effect, error),
            };
            // The first failures cost no pause, because another member may serve the call at once.
            let rounds = (attempts + 1).saturating_sub(pool.members() as u32);
            let pause = if rounds == 0 { Duration::ZERO } else { pool.backoff(rounds) };
            if !error.is_transient() || begun.elapsed() + pause >= limit {
                break Err(error);
            }
            sleep(pause).await;
        };
        let report = CallReport { method, duration: begun.elapsed(), attempts, error: outcome.as_ref().err() };
        tracing::trace!(parent: &span, duration = ?report.duration, attempts, error = ?report.error, "call ended");
        if let Some(Hook(hook)) = &self.hook {
            hook(&report);
        }
        outcome
    }

    fn classify(&self, effect: Effect, error: ClientError) -> Error {
        let mut error = if effect == Effect::Read { Error::of_read(error) } else { error.into() };
        if let Error::Unreachable { endpoints, .. } = &mut error {
            let lost = self.pool.endpoints().filter(|(_, member)| member.is_lost());
            endpoints.extend(lost.map(|(endpoint, _)| endpoint.clone()));
            if endpoints.is_empty() {
                endpoints.clone_from(&self.pool.config().endpoints);
            }
        }
        error
    }

    /// Repeats `call`, without a time limit, until it succeeds or fails with an error that a retry cannot fix. It also
    /// retries after an unknown outcome, so `call` must be safe to execute twice.
    pub(crate) async fn persist<T, Fut>(&self, mut call: impl FnMut() -> Fut) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let mut failures = 0;
        loop {
            match call().await {
                Err(error) if error.is_fault() => self.pause(&mut failures, &error).await,
                outcome => return outcome,
            }
        }
    }

    /// Logs `error`, increments `failures`, and sleeps for a backoff that grows with `failures`.
    pub(crate) async fn pause(&self, failures: &mut u32, error: &Error) {
        tracing::warn!(%error, "trying again");
        *failures = failures.saturating_add(1);
        sleep(self.pool.backoff(*failures)).await;
    }
}

/// Waits for an answer. Later calls prefer the member if it has served this call, and avoid it if it has no leader.
async fn answer_of<T>(
    member: Arc<Member>,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ClientError> {
    let outcome = retry::answer(call).await;
    match &outcome {
        Ok(_) => member.trust(),
        Err(error) => {
            tracing::debug!(member = %member.address(), %error, "attempt failed");
            if error.refusal() == Some(Refusal::NoLeader) {
                member.suspect();
            }
        }
    }
    outcome
}

/// Asks one member. Stops waiting early only if that member is frozen: it sends nothing and fails a probe, while
/// another member passes one. If all fail, the client's own link is slow.
async fn write<T, Fut>(pool: &Pool, ask: &impl Fn(Channel) -> Fut) -> Result<T, ClientError>
where
    Fut: Future<Output = Result<T, ClientError>>,
{
    let channel = pool.next().await?;
    let member = channel.member.clone();
    let frozen = async {
        loop {
            let since = Instant::now();
            sleep(SILENCE_MAX).await;
            channel.report_silence();
            if member.probe(since).await {
                member.trust();
                continue;
            }
            let mut others = FuturesUnordered::new();
            for (_, other) in pool.endpoints() {
                if !Arc::ptr_eq(other, &member) {
                    others.push(other.probe(since));
                }
            }
            while let Some(has_answered) = others.next().await {
                if has_answered && channel.is_stalled() {
                    return;
                }
            }
        }
    };
    tokio::select! {
        biased;
        outcome = ask(channel.clone()) => outcome,
        () = frozen, if pool.members() > 1 => {
            tracing::warn!(member = %member.address(), "member does not answer");
            Err(ClientError::Unavailable(format!("{} does not answer", member.address())))
        }
    }
}
