//! The times of revisions, and how a cluster is asked for them.

use std::fmt;

use daymark_admin::{Result, fail};
use daymark_api::daymark::v1::{TimesRequest, TimesResponse};
use daymark_backup::Time;
use daymark_client::{Client, ClientError};
use daymark_core::error::Code;
use jiff::{Timestamp, tz::TimeZone};
use prost::Message;

/// The most revisions whose times one call returns.
pub const REVISIONS_MAX: usize = 1000;

/// A second, counted from 1970.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Second(pub i64);

impl Second {
    /// As `2026-03-01T14:05:00Z`, for programs.
    pub fn utc(self) -> String {
        format!("{:.0}", Timestamp::from_second(self.0).unwrap_or(Timestamp::MAX))
    }
}

impl From<Time> for Second {
    fn from(time: Time) -> Self {
        Self(time.0.div_euclid(1000))
    }
}

impl fmt::Display for Second {
    /// In the zone of this machine, and in a form that the commands read.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = Timestamp::from_second(self.0).unwrap_or(Timestamp::MAX).to_zoned_datetime(TimeZone::system());
        let form = if time.offset().is_zero() { "%Y-%m-%d %H:%M:%SZ" } else { "%Y-%m-%d %H:%M:%S%:z" };
        write!(f, "{}", time.strftime(form))
    }
}

/// Calls `Times`. Returns `None` if the server keeps no times: it is etcd.
pub async fn ask(client: &Client, request: TimesRequest) -> Result<Option<TimesResponse>, ClientError> {
    match client.raw().read("/daymark.v1.History/Times", request.encode_to_vec().into()).await {
        Ok(answer) => TimesResponse::decode(answer).map(Some).map_err(|_| ClientError::Protocol("no answer to Times")),
        Err(ClientError::Refused { code, .. }) if code as i32 == Code::Unimplemented as i32 => Ok(None),
        Err(error) => Err(error),
    }
}

/// The time of each of `revisions`, if it has one.
pub async fn of(client: &Client, revisions: &[i64]) -> Result<Vec<Option<Second>>, ClientError> {
    let mut times = Vec::new();
    for some in revisions.chunks(REVISIONS_MAX) {
        let answer = ask(client, TimesRequest { revisions: some.to_vec(), ..Default::default() }).await?;
        let mut known = answer.unwrap_or_default().unix_seconds;
        known.resize(some.len(), 0);
        times.extend(known.into_iter().map(|secs| (secs != 0).then_some(Second(secs))));
    }
    Ok(times)
}

/// What the cluster knows of its state at the end of a second.
pub enum Moment {
    /// This revision was current.
    At(i64),
    /// All revisions from this one on are later. Those before it are compacted.
    Compacted(i64),
    /// All revisions from this one on are later. The one before it has no time.
    Untimed(i64),
    /// The server keeps no times.
    Unsupported,
}

impl Moment {
    /// Asks for the end of `second`.
    pub async fn find(client: &Client, second: Second) -> Result<Self, ClientError> {
        Ok(match ask(client, TimesRequest { unix_seconds: second.0, ..Default::default() }).await? {
            None => Self::Unsupported,
            Some(TimesResponse { revision: revision @ 1.., .. }) => Self::At(revision),
            Some(times) if times.first_later_revision <= times.oldest_revision => {
                Self::Compacted(times.oldest_revision)
            }
            Some(times) => Self::Untimed(times.first_later_revision),
        })
    }

    /// The revision, or an error that says why `second` has none.
    pub fn revision(self, second: Second) -> Result<i64> {
        match self {
            Self::At(revision) => Ok(revision),
            Self::Compacted(oldest) => {
                fail!(FailedPrecondition, "the history of {second} is compacted, and begins at revision {oldest}")
            }
            Self::Untimed(first) => fail!(
                FailedPrecondition,
                "the revision of {second} is not known: those before {first} have no time, because they were restored, \
                 moved here or written before 0.4.0"
            ),
            Self::Unsupported => fail!(FailedPrecondition, "this server is etcd, which keeps no times of revisions"),
        }
    }
}
