//! Timeouts and retries for the low-level API. `unary` and the calls that open a stream pass [`read`], [`write()`] or
//! [`wait`] a closure that sends one request on a given channel, and get back the response. The high-level API
//! combines the smaller functions in its own way, in `attempt`.
//!
//! Four kinds of calls are retried: reads that no member could serve, calls that were certainly not sent, calls that a
//! learner has refused, and calls whose auth token was refused. Any other write is attempted once, because only the
//! caller knows whether it may happen twice.

use std::{future::Future, pin::pin, time::Duration};

use tokio::time::Instant;
use tonic::{Response, Status, transport::Channel};

use super::{
    channel::{Pool, Route},
    error::{ClientError, Result},
    login::is_token_refused,
    refusal::Refusal,
};

/// A read asks a second member when the first has been silent for the request timeout divided by this.
const SILENCE_DIVISOR: u32 = 4;

/// How often one call logs in again. Each change of users or roles outdates a JWT, so even a new token may be refused.
const TOKEN_RENEWALS_MAX: u32 = 3;

/// Makes a call that is safe to execute twice. It is retried, up to `read_retries` times, while it fails as
/// unavailable. If its member is silent, it is also sent to a second member.
pub(crate) async fn read<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    with_token(pool, || until_served(pool, &call)).await
}

/// Makes a call within the request timeout, and retries it only if it was certainly not executed.
pub(crate) async fn write<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let attempt = |route: Route| answer(call(route.channel));
    with_token(pool, || in_time(pool, until_sent(pool, &attempt))).await
}

/// As [`write()`], but waits for the answer as long as it takes.
pub(crate) async fn wait<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let attempt = |route: Route| answer(call(route.channel));
    with_token(pool, || until_sent(pool, &attempt)).await
}

/// Logs in if the client has a user but no token yet, and runs `attempt`. If the server refuses the token, logs in
/// again and repeats `attempt`. Before the first call to a tenant, checks that the server has tenants.
pub(crate) async fn with_token<T, F, Fut>(pool: &Pool, attempt: F) -> Result<T>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let attempt = || async {
        if let Some(tenant) = pool.tenant().filter(|tenant| !tenant.is_obeyed()) {
            // The future is boxed, because it is large and rarely needed.
            Box::pin(tenant.check(pool)).await.map_err(not_sent)?;
        }
        attempt().await
    };
    let Some(login) = pool.login() else { return attempt().await };
    let mut renewals = 0;
    loop {
        let used = login.ensure(pool).await.map_err(not_sent)?;
        match attempt().await {
            Err(error) if is_token_refused(&error) && renewals < TOKEN_RENEWALS_MAX => renewals += 1,
            outcome => return outcome,
        }
        login.renew(pool, used).await.map_err(not_sent)?;
    }
}

/// The error of a call whose login, or whose check of the tenant, has failed. The outcome of that may be unknown, but
/// the call was certainly not sent.
fn not_sent(error: ClientError) -> ClientError {
    if error.outcome_unknown() { ClientError::Unreachable(format!("no login: {error}")) } else { error }
}

async fn until_served<T, F, Fut>(pool: &Pool, call: &F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let mut attempt = 0;
    loop {
        match in_time(pool, until_sent(pool, &|route| first_answer(pool, call, route))).await {
            Err(ClientError::Unavailable(_)) if attempt < pool.config().read_retries => {
                attempt += 1;
                tokio::time::sleep(pool.backoff(attempt)).await;
            }
            outcome => return outcome,
        }
    }
}

/// Sends a read to one member, and also to another one if the first is silent: a frozen member accepts calls but does
/// not answer. So a read that takes long runs twice.
async fn first_answer<T, F, Fut>(pool: &Pool, call: &F, route: Route) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let mut first = pin!(answer(call(route.channel)));
    let silence_max = match pool.config().request_timeout {
        Some(limit) if pool.members() > 1 => limit / SILENCE_DIVISOR,
        _ => return first.await,
    };
    if let Ok(outcome) = tokio::time::timeout(silence_max, first.as_mut()).await {
        return outcome;
    }
    route.member.suspect();
    let mut second = pin!(answer(call(pool.next().channel)));
    let may_pass = |outcome: &Result<T>| outcome.as_ref().is_err_and(ClientError::is_transient);
    tokio::select! {
        outcome = first.as_mut() => if may_pass(&outcome) { second.await } else { outcome },
        outcome = second.as_mut() => if may_pass(&outcome) { first.await } else { outcome },
    }
}

/// Runs [`reach`] until the call gets through to a member. If no member can be reached, it backs off and tries again,
/// up to `read_retries` times and only while the request timeout leaves time.
pub(crate) async fn until_sent<T, F, Fut>(pool: &Pool, attempt_with: &F) -> Result<T>
where
    F: Fn(Route) -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let begun = Instant::now();
    let mut attempt = 0;
    loop {
        match reach(pool, attempt_with).await {
            Err(ClientError::Unreachable(_))
                if attempt < pool.config().read_retries && has_time(pool, begun, pool.backoff(attempt + 1)) =>
            {
                attempt += 1;
                tokio::time::sleep(pool.backoff(attempt)).await;
            }
            outcome => return outcome,
        }
    }
}

/// Whether one more attempt after `pause` ends in time, even if it finds a silent member. If the request timeout ends
/// an attempt, its outcome is unknown, whereas the attempts before were certainly not sent.
fn has_time(pool: &Pool, begun: Instant, pause: Duration) -> bool {
    let passed = begun.elapsed();
    // If all attempts have failed quickly, the next one will, too.
    let next = pool.config().connect_timeout.min(passed);
    pool.config().request_timeout.is_none_or(|limit| passed + pause + next < limit)
}

/// Runs `attempt` with the next member, and without a pause with further members while they are unreachable or refuse
/// it as learners. It makes at most as many attempts as there are members.
pub(crate) async fn reach<T, F, Fut>(pool: &Pool, attempt: F) -> Result<T>
where
    F: Fn(Route) -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let mut others = pool.members() - 1;
    loop {
        let route = pool.next();
        let member = route.member.clone();
        match attempt(route).await {
            Err(error) if others > 0 && error.refusal() == Some(Refusal::Learner) => {
                // Concurrent calls share the round robin, so it could pick the learner again.
                member.suspect();
                others -= 1;
            }
            Err(ClientError::Unreachable(_)) if others > 0 && !pool.is_lost() => others -= 1,
            Err(error @ ClientError::Unavailable(_)) => {
                pool.note_unavailable(&member);
                return Err(error);
            }
            outcome => return outcome,
        }
    }
}

/// Awaits a single unary call within the request timeout, without a retry. The caller has chosen the connection.
pub(crate) async fn once<T>(
    pool: &Pool,
    call: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> Result<T> {
    in_time(pool, answer(call)).await
}

/// Awaits a tonic call, and returns its message, or its status as a [`ClientError`].
pub(crate) async fn answer<T>(call: impl Future<Output = std::result::Result<Response<T>, Status>>) -> Result<T> {
    Ok(call.await?.into_inner())
}

/// Awaits `attempt`, and fails with [`ClientError::TimedOut`] after the request timeout, if one is configured.
pub(crate) async fn in_time<T>(pool: &Pool, attempt: impl Future<Output = Result<T>>) -> Result<T> {
    match pool.config().request_timeout {
        Some(limit) => within(limit, attempt).await,
        None => attempt.await,
    }
}

/// Awaits `attempt`, and fails with [`ClientError::TimedOut`] after `limit`.
pub(crate) async fn within<T>(limit: Duration, attempt: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, attempt).await.unwrap_or(Err(ClientError::TimedOut(limit)))
}
