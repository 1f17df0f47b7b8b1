//! The timestamps of X.509 certificates, which mark the beginning and the end of their validity. [`Time`] is parsed
//! from DER, compared with the current time during verification, and printed as a date in messages. The current time
//! always comes from the caller.

use std::fmt;

use time::{Date, UtcDateTime};

use crate::der::{Element, GENERALIZED_TIME, UTC_TIME};

/// A point in time, as whole seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub i64);

impl Time {
    /// Parses a `UTCTime` (`YYMMDDhhmm[ss]`) or a `GeneralizedTime` (`YYYYMMDDhhmmss`), followed by `Z` or the offset
    /// from UTC. Returns `None` if the element is anything else, or not a valid date.
    pub(crate) fn read(element: Element<'_>) -> Option<Self> {
        let text = str::from_utf8(element.value).ok()?;
        let place = text.find(['Z', '+', '-'])?;
        let (digits, zone) = text.split_at(place);
        let digits = digits.as_bytes();
        let number = |at: usize| match *digits.get(at..at + 2)? {
            [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some((tens - b'0') * 10 + (ones - b'0')),
            _ => None,
        };
        let (century, at) = match (element.tag, digits.len()) {
            (UTC_TIME, 10 | 12) => (if number(0)? < 50 { 20 } else { 19 }, 0),
            (GENERALIZED_TIME, 14) => (number(0)?, 2),
            _ => return None,
        };
        let [year, month, day, hour, minute] = [0, 2, 4, 6, 8].map(|place| number(at + place));
        let second = if digits.len() > at + 10 { number(at + 10)? } else { 0 };
        let date = Date::from_calendar_date(i32::from(century) * 100 + i32::from(year?), month?.try_into().ok()?, day?);
        let local = date.ok()?.with_hms(hour?, minute?, second).ok()?.as_utc().unix_timestamp();
        Some(Self(local - distance(zone)?))
    }
}

/// Seconds that a zone is ahead of UTC.
fn distance(zone: &str) -> Option<i64> {
    if zone == "Z" {
        return Some(0);
    }
    let (sign, digits) = zone.split_at_checked(1)?;
    if digits.len() != 4 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let (hours, minutes): (i64, i64) = (digits[..2].parse().ok()?, digits[2..].parse().ok()?);
    let seconds = hours * 3600 + minutes * 60;
    (hours < 24 && minutes < 60).then_some(if sign == "-" { -seconds } else { seconds })
}

/// Shows a time as `2026-12-31 23:59:59 UTC`.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An offset can take the last day of the year 9999 beyond the calendar.
        let time = UtcDateTime::from_unix_timestamp(self.0).unwrap_or(UtcDateTime::MAX);
        let (year, month, day) = time.to_calendar_date();
        let (hour, minute, second) = time.as_hms();
        write!(f, "{year:04}-{:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC", u8::from(month))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_go_reads_them_and_shown() {
        for (tag, text, shown) in [
            (UTC_TIME, "700101000000Z", Some("1970-01-01 00:00:00 UTC")),
            (UTC_TIME, "491231235959Z", Some("2049-12-31 23:59:59 UTC")),
            (UTC_TIME, "500101000000Z", Some("1950-01-01 00:00:00 UTC")),
            (UTC_TIME, "2402291200Z", Some("2024-02-29 12:00:00 UTC")),
            (UTC_TIME, "240229120000+0130", Some("2024-02-29 10:30:00 UTC")),
            (UTC_TIME, "240229120000-0130", Some("2024-02-29 13:30:00 UTC")),
            (UTC_TIME, "230229120000Z", None),
            (UTC_TIME, "231301120000Z", None),
            (UTC_TIME, "230101240000Z", None),
            (UTC_TIME, "230101000060Z", None),
            (UTC_TIME, "20230101000000Z", None),
            (UTC_TIME, "230101000000", None),
            (UTC_TIME, "2301010 0000Z", None),
            (GENERALIZED_TIME, "20500101000000Z", Some("2050-01-01 00:00:00 UTC")),
            (GENERALIZED_TIME, "99991231235959Z", Some("9999-12-31 23:59:59 UTC")),
            (GENERALIZED_TIME, "00010101000000Z", Some("0001-01-01 00:00:00 UTC")),
            (GENERALIZED_TIME, "205001010000Z", None),
        ] {
            let read = Time::read(Element { tag, value: text.as_bytes(), whole: &[] });
            assert_eq!(read.map(|time| time.to_string()).as_deref(), shown, "{text}");
        }
    }
}
