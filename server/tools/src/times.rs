//! The times of revisions, for `daymark history`, `get --time`, `undo` and `compact`: how people write them, and how the
//! cluster is asked for them.

use std::fmt;

use anyhow::bail;
use daymark_api::daymark::v1::{TimesRequest, TimesResponse};
use daymark_client::{Client, ClientError};
use daymark_core::error::Code;
use daymark_core::values::parse_duration;
use jiff::{Timestamp, ToSpan, ZonedDateTime, civil, tz::TimeZone};
use prost::Message;

use crate::backup::catalog::Time;

/// The most revisions whose times one call returns.
pub const REVISIONS_MAX: usize = 1000;

/// A second, counted from 1970.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Second(pub i64);

impl Second {
    /// Reads `10m` for that long ago, `14:05` for the last time that this machine's clock showed that, or a date with a
    /// time.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_at(text, &ZonedDateTime::now())
    }

    fn parse_at(text: &str, now: &ZonedDateTime) -> Result<Self, String> {
        const FORMS: &str = "a time is expected, as in 10m (ago), 14:05, \"2026-03-01 14:05\" or 2026-03-01T14:05:00Z";
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(format!("{FORMS}; a revision has a flag of its own"));
        }
        let secs = if let Some(ago) = parse_duration(text) {
            now.timestamp().as_second().saturating_sub_unsigned(ago.as_secs())
        } else if text.len() <= "14:05:00".len() {
            let padded = if text.find(':') == Some(1) { format!("0{text}") } else { text.to_owned() };
            let clock = padded.parse::<civil::Time>().ok().filter(|_| text.contains(':')).ok_or(FORMS)?;
            let day = now.date().saturating_sub(i64::from(clock > now.time()).days());
            let time = now.time_zone().to_ambiguous_timestamp(day.to_datetime(clock)).unambiguous();
            time.map_err(|_| "the clocks of this zone skip or repeat that time: give a date and an offset")?.as_second()
        } else {
            let is_time = text.parse::<Timestamp>().is_ok() || text.parse::<civil::DateTime>().is_ok();
            Time::parse(is_time.then_some(text).ok_or(FORMS)?)?.0.div_euclid(1000)
        };
        // The API takes 0 for no time.
        Ok(Self(secs.max(2)))
    }

    /// As `2026-03-01T14:05:00Z`, for programs.
    pub fn utc(self) -> String {
        Time(self.0.saturating_mul(1000)).to_string()
    }
}

impl fmt::Display for Second {
    /// In the zone of this machine, and in a form that [`Second::parse`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = Timestamp::from_second(self.0).unwrap_or(Timestamp::MAX).to_zoned_datetime(TimeZone::system());
        let form = if time.offset().is_zero() { "%Y-%m-%d %H:%M:%SZ" } else { "%Y-%m-%d %H:%M:%S%:z" };
        write!(f, "{}", time.strftime(form))
    }
}

/// Calls `Times`. Returns `None` if the server keeps no times: it is etcd, or Daymark before 0.4.0.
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

    /// The revision, or an error that says why `second` has none. `remedy` ends the message.
    pub fn revision(self, second: Second, remedy: &str) -> anyhow::Result<i64> {
        match self {
            Self::At(revision) => Ok(revision),
            Self::Compacted(oldest) => {
                bail!("the history of {second} is compacted, and begins at revision {oldest}; {remedy}")
            }
            Self::Untimed(first) => bail!(
                "the revision of {second} is not known: those before {first} have no time, because they were restored, \
                 moved here or written before 0.4.0; {remedy}"
            ),
            Self::Unsupported => {
                bail!("this server keeps no times of revisions, as Daymark does from 0.4.0 on; {remedy}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        let now = "2026-03-01T00:10:00Z"
            .parse::<Timestamp>()
            .unwrap()
            .to_zoned_datetime(TimeZone::fixed(jiff::tz::offset(2)));
        let read = |text| Second::parse_at(text, &now).map(Second::utc);
        for (text, expected) in [
            ("1h30m", "2026-02-28T22:40:00Z"),
            ("02:05", "2026-03-01T00:05:00Z"),
            ("2:05:07", "2026-03-01T00:05:07Z"),
            ("23:50", "2026-02-28T21:50:00Z"),
            ("2026-01-02 14:05:00+01:00", "2026-01-02T13:05:00Z"),
            ("2026-01-02 14:05:00Z", "2026-01-02T14:05:00Z"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
        for text in ["", "0", "48211", "1405", "yesterday", "25:00", "-1h", "T14"] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
