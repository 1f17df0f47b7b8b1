//! Timeouts and retries for the low-level API. `unary` and the calls that open a stream pass [`read`], [`write()`] or
//! [`wait`] a closure that sends one request on a given channel, and get back the response. The high-level API
//! combines the smaller functions in its own way, in `attempt`.
//!
//! Four kinds of calls are retried: reads that no member could serve, calls that were certainly not sent, calls that a
//! learner or a member without a leader has refused, and calls whose auth token was refused. Any other write is attempted once, because only the
//! caller knows whether it may happen twice.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use tokio::time::Instant;
use tonic::{Response, Status};

use super::{
    channel::Pool,
    config::REQUEST_TIMEOUT,
    error::{ClientError, Result},
    login::is_token_refused,
    member::Channel,
    refusal::Refusal,
};

/// A read asks a second member when the first has been silent for the request timeout divided by this.
const SILENCE_DIVISOR: u32 = 4;

/// How often one call logs in again. Each change of users or roles outdates a JWT, so even a new token may be refused.
const TOKEN_RENEWALS_MAX: u32 = 3;

/// Makes a call that is safe to execute twice. It is retried, up to `read_retries` times, while it fails as
/// unavailable. If its member is silent, it is also sent to another member.
pub(crate) async fn read<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let send = || hedged(pool, |channel| answer(call(channel)));
    with_token(pool, || until_served(pool, &send)).await
}

/// Makes a call within the request timeout, and retries it only if it was certainly not executed.
pub(crate) async fn write<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let attempt = || reach(pool, |channel| answer(call(channel)));
    with_token(pool, || in_time(pool, until_sent(pool, &attempt))).await
}

/// As [`write()`], but waits for the answer as long as it takes.
pub(crate) async fn wait<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = std::result::Result<Response<T>, Status>>,
{
    let attempt = || reach(pool, |channel| answer(call(channel)));
    with_token(pool, || until_sent(pool, &attempt)).await
}

/// Runs `call` with a pool whose calls require a leader, and again while members refuse it for that reason. A member that
/// is cut off would otherwise let its share of the writes time out. The last member is asked as the configuration says, so
/// that the call waits for an election if none has a leader.
pub(crate) async fn at_member_with_leader<T, F, Fut>(pool: &Pool, call: F) -> Result<T>
where
    F: Fn(Pool) -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let mut others = pool.members() - 1;
    loop {
        match call(if others > 0 { pool.requiring_leader() } else { pool.clone() }).await {
            Err(error) if others > 0 && error.refusal() == Some(Refusal::NoLeader) => others -= 1,
            outcome => return outcome,
        }
    }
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
    if error.outcome_unknown() || error.refusal() == Some(Refusal::NoLeader) {
        ClientError::Unreachable(format!("no login: {error}"))
    } else {
        error
    }
}

/// Runs `send`, which is safe to execute twice, with the timeout and the retries of a read.
pub(crate) async fn until_served<T, F, Fut>(pool: &Pool, send: &F) -> Result<T>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let mut attempt = 0;
    loop {
        match in_time(pool, until_sent(pool, send)).await {
            Err(ClientError::Unavailable(_)) if attempt < pool.config().read_retries => {
                attempt += 1;
                tokio::time::sleep(pool.backoff(attempt)).await;
            }
            outcome => return outcome,
        }
    }
}

/// [`hedged_after`] a quarter of the request timeout.
pub(crate) fn hedged<T, F, Fut>(pool: &Pool, attempt: F) -> impl Future<Output = Result<T>>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = Result<T>>,
{
    hedged_after(pool, pool.config().request_timeout.unwrap_or(REQUEST_TIMEOUT) / SILENCE_DIVISOR, attempt)
}

/// As [`reach`], for a call that is safe to execute at several members at once. Whenever all that were asked have been
/// silent for `silence_max`, it asks one more. It keeps waiting for the earlier ones, which may only be slow.
pub(crate) async fn hedged_after<T, F, Fut>(pool: &Pool, silence_max: Duration, attempt: F) -> Result<T>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let attempt = &attempt;
    let ask = || {
        let used = UsedChannel::default();
        let recorder = used.clone();
        (used, Box::pin(reach(pool, move |channel| attempt(recorder.record(channel)))))
    };
    let mut pending = vec![ask()];
    if pool.members() == 1 {
        return pending.remove(0).1.await;
    }
    loop {
        let first = poll_fn(|cx| {
            for index in (0..pending.len()).rev() {
                if let Poll::Ready(outcome) = pending[index].1.as_mut().poll(cx) {
                    drop(pending.remove(index));
                    if pending.is_empty() || !outcome.as_ref().is_err_and(ClientError::is_transient) {
                        return Poll::Ready(outcome);
                    }
                }
            }
            Poll::Pending
        });
        if let Ok(outcome) = tokio::time::timeout(silence_max, first).await {
            return outcome;
        }
        let is_receiving = |used: &UsedChannel| used.get().is_some_and(|it| it.activity.is_recent(silence_max));
        if let Some(receiving) = pending.iter().position(|(used, _)| is_receiving(used)) {
            // Further copies of a large response would only compete for the link.
            pending = vec![pending.swap_remove(receiving)];
        } else if pending.len() < pool.members()
            && let Some(channel) = pending.last().and_then(|(used, _)| used.get())
        {
            tracing::info!(member = %channel.member.address(), "member is silent; asking another one");
            channel.report_silence();
            pending.push(ask());
        }
    }
}

/// The channel on which an attempt waits, once it has one.
#[derive(Clone, Default)]
struct UsedChannel(Arc<Mutex<Option<Channel>>>);

impl UsedChannel {
    fn record(&self, channel: Channel) -> Channel {
        self.0.lock().expect("nobody panics while holding it").insert(channel).clone()
    }

    fn get(&self) -> Option<Channel> {
        self.0.lock().expect("nobody panics while holding it").clone()
    }
}

/// Runs `send` until the call gets through to a member. If no member can be reached, it backs off and tries again,
/// up to `read_retries` times and only while the request timeout leaves time.
pub(crate) async fn until_sent<T, F, Fut>(pool: &Pool, send: &F) -> Result<T>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let begun = Instant::now();
    let mut attempt = 0;
    loop {
        match send().await {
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
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let mut others = pool.members() - 1;
    loop {
        let channel = pool.next().await?;
        let member = channel.member.clone();
        match attempt(channel).await {
            Err(error) if others > 0 && error.refusal() == Some(Refusal::Learner) => {
                // Concurrent calls share the round robin, so it could pick the learner again.
                member.suspect();
                others -= 1;
            }
            Err(ClientError::Unreachable(_)) if others > 0 && !pool.is_lost() => others -= 1,
            Err(error @ ClientError::Unavailable(_)) => {
                match error.refusal() {
                    Some(Refusal::NoLeader) => member.suspect(),
                    _ => pool.note_unavailable(&member),
                }
                return Err(error);
            }
            outcome => return outcome.inspect(|_| member.trust()),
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
        Some(limit) => within(pool, limit, attempt).await,
        None => attempt.await,
    }
}

/// Awaits `attempt`, and fails with [`ClientError::TimedOut`] after `limit`. In a [transfer](Pool::for_transfer), that
/// time begins again with each piece of a response.
pub(crate) async fn within<T>(pool: &Pool, limit: Duration, attempt: impl Future<Output = Result<T>>) -> Result<T> {
    let mut attempt = pin!(attempt);
    let mut left = limit;
    loop {
        if let Ok(outcome) = tokio::time::timeout(left, &mut attempt).await {
            return outcome;
        }
        let last_piece = pool.transfer().and_then(|transfer| transfer.last());
        left = last_piece.and_then(|last| limit.checked_sub(last.elapsed())).ok_or(ClientError::TimedOut(limit))?;
    }
}
