//! [`Time`], by which backups are named and chosen.

use std::fmt;
use std::time::Duration;

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

/// How a time is written in a name, so that names sort by time.
const TIME_IN_NAME: &str = "%Y%m%dT%H%M%S%.3fZ";

/// A point in time, in milliseconds since the Unix epoch.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub i64);

impl Time {
    /// The current time by the clock of this machine.
    pub fn now() -> Self {
        Self(Timestamp::now().as_millisecond())
    }

    /// The time from `earlier` to `self`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(u64::try_from(self.0 - earlier.0).unwrap_or(0))
    }

    /// The time as the names of files have it.
    pub fn in_name(self) -> String {
        self.timestamp().strftime(TIME_IN_NAME).to_string()
    }

    /// Reads what [`Time::in_name`] writes.
    pub fn from_name(text: &str) -> Option<Self> {
        Some(Self(TimeZone::UTC.to_timestamp(DateTime::strptime(TIME_IN_NAME, text).ok()?).ok()?.as_millisecond()))
    }

    fn timestamp(self) -> Timestamp {
        Timestamp::from_millisecond(self.0).unwrap_or(Timestamp::MAX)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0}", self.timestamp())
    }
}
