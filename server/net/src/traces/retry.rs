//! Repeats an export by the rules of OTLP: only after a failure that may pass, with exponential backoff, and no sooner
//! than the collector asks.

use std::error::Error;
use std::time::Duration;

use prost::Message;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Calls `attempt` until it succeeds, fails for good, or has no time left. Returns the last failure, which is `None` if
/// the first attempt has not ended.
pub(super) async fn within<T, F>(time: Duration, attempt: impl Fn() -> F) -> Result<T, Option<Status>>
where
    F: Future<Output = Result<T, Status>>,
{
    let deadline = Instant::now() + time;
    let (mut backoff, mut last) = (PAUSE_FIRST, None);
    loop {
        let status = match timeout_at(deadline, attempt()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status,
            Err(_) => return Err(last),
        };
        // The random part keeps the members from returning to the collector at the same moment.
        let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
        match pause_min(&status).map(|pause| pause.max(jittered)) {
            Some(pause) if pause < deadline.saturating_duration_since(Instant::now()) => sleep(pause).await,
            _ => return Err(Some(status)),
        }
        (backoff, last) = ((2 * backoff).min(PAUSE_MAX), Some(status));
    }
}

/// The pause that must precede the next attempt, or `None` if there must be none.
fn pause_min(status: &Status) -> Option<Duration> {
    match status.code() {
        // The connection has failed. tonic has several codes for that.
        _ if status.source().is_some() => Some(Duration::ZERO),
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => Some(requested_pause(status).unwrap_or_default()),
        // Without a pause, this code may mean that the batch is too large.
        Code::ResourceExhausted => requested_pause(status),
        _ => None,
    }
}

fn requested_pause(status: &Status) -> Option<Duration> {
    let details = StatusDetails::decode(status.details()).ok()?.details;
    let detail = details.iter().find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let delay = RetryInfo::decode(&*detail.value).ok()?.retry_delay;
    Some(delay.and_then(|delay| delay.try_into().ok()).unwrap_or_default())
}

/// The last field of `google.rpc.Status`.
#[derive(Message)]
struct StatusDetails {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// `google.rpc.RetryInfo`.
#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}
