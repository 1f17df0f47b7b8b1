//! The timestamps of X.509 certificates, which mark the beginning and the end of their validity. [`Time`] is parsed
//! from DER, compared with the current time during verification, and printed as a date in messages. The current time
//! always comes from the caller.

use std::fmt;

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
        let number = |range: std::ops::Range<usize>| -> Option<i64> {
            let digits = digits.get(range)?;
            let is_number = digits.iter().all(u8::is_ascii_digit);
            is_number.then(|| digits.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')))
        };
        let (year, rest) = match (element.tag, digits.len()) {
            (UTC_TIME, 10 | 12) => (number(0..2).map(|year| if year < 50 { 2000 + year } else { 1900 + year })?, 2),
            (GENERALIZED_TIME, 14) => (number(0..4)?, 4),
            _ => return None,
        };
        let [month, day, hour, minute] = [0, 2, 4, 6].map(|place| number(rest + place..rest + place + 2));
        let (month, day, hour, minute) = (month?, day?, hour?, minute?);
        let second = if digits.len() > rest + 8 { number(rest + 8..rest + 10)? } else { 0 };
        let is_time = hour < 24 && minute < 60 && second < 60;
        if !(1..=12).contains(&month) || day < 1 || day > days_of(year, month) || !is_time {
            return None;
        }
        let local = days_until(year, month, day) * 86_400 + hour * 3600 + minute * 60 + second;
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

fn is_leap(year: i64) -> bool {
    year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
}

fn days_of(year: i64, month: i64) -> i64 {
    match month {
        2 if is_leap(year) => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Days from 1970-01-01 to this date.
fn days_until(year: i64, month: i64, day: i64) -> i64 {
    let before = year - 1;
    let leap_days = before / 4 - before / 100 + before / 400 - (1969 / 4 - 1969 / 100 + 1969 / 400);
    let months: i64 = (1..month).map(|month| days_of(year, month)).sum();
    (year - 1970) * 365 + leap_days + months + day - 1
}

/// Shows a time as `2026-12-31 23:59:59 UTC`.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (days, second) = (self.0.div_euclid(86_400), self.0.rem_euclid(86_400));
        // This estimate is never later than the right year.
        let mut year = 1970 + days.div_euclid(365).min(days.div_euclid(366));
        while days_until(year + 1, 1, 1) <= days {
            year += 1;
        }
        let mut month = 1;
        while month < 12 && days_until(year, month + 1, 1) <= days {
            month += 1;
        }
        let day = days - days_until(year, month, 1) + 1;
        let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
        write!(f, "{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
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
