//! Reads times as people write them, for `daymark history`, `get --time`, `undo` and restores.

use daymark_core::values::parse_duration;
use daymark_undo::times::Second;
use jiff::{
    Timestamp, ToSpan, civil,
    tz::{Offset, TimeZone},
};

/// Reads `10m` for that long ago, `14:05` for the last time that this machine's clock showed that, or a date with a
/// time.
pub fn parse_second(text: &str) -> Result<Second, String> {
    second_at(text, Timestamp::now(), local_zone)
}

fn second_at(text: &str, now: Timestamp, local_zone: LocalZone) -> Result<Second, String> {
    const FORMS: &str = "a time is expected, as in 10m (ago), 14:05, \"2026-03-01 14:05\" or 2026-03-01T14:05:00Z";
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("{FORMS}; a revision has a flag of its own"));
    }
    let (civil, zone) = split_zone(text);
    let secs = if let Some(ago) = seconds_of(text) {
        now.as_second().saturating_sub_unsigned(ago)
    } else if let Some(clock) = clock_time(&civil) {
        let zone = zone.map_or_else(local_zone, Ok)?;
        let now = zone.to_datetime(now);
        let day = now.date().saturating_sub(i64::from(clock > now.time()).days());
        in_zone(day.to_datetime(clock), &zone)?.as_second()
    } else {
        date_and_time(text, local_zone).ok_or(FORMS)??.as_second()
    };
    // The API takes 0 for no time.
    Ok(Second(secs.max(2)))
}

/// Reads the time of a restore: a date with a time, or `14:05` for earlier today.
///
/// This is stricter than [`parse_second`]. Members are restored one by one, so `10m` would give each a different state.
/// And a restore has no preview, so a time that is slightly ahead of the clock must not select yesterday's state.
pub fn parse_restore_time(text: &str) -> Result<Timestamp, String> {
    restore_time_at(text, Timestamp::now(), local_zone)
}

fn restore_time_at(text: &str, now: Timestamp, local_zone: LocalZone) -> Result<Timestamp, String> {
    const FORMS: &str = "a time is expected, as in 14:05 (today), \"2026-03-01 14:05\" or 2026-03-01T14:05:00Z";
    let (civil, zone) = split_zone(text);
    let Some(clock) = clock_time(&civil) else { return date_and_time(text, local_zone).ok_or(FORMS)? };
    let zone = zone.map_or_else(local_zone, Ok)?;
    let now = zone.to_datetime(now);
    if clock > now.time() {
        let yesterday = now.date().saturating_sub(1.days());
        return Err(format!("it is only {:.0} now; for yesterday, write \"{yesterday} {text}\"", now.time()));
    }
    in_zone(now.date().to_datetime(clock), &zone)
}

/// Reads `14:05` or `14:05:30`.
fn clock_time(text: &str) -> Option<civil::Time> {
    let is_clock = text.contains(':') && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b':');
    text.parse::<civil::Time>().ok().filter(|_| is_clock)
}

/// `None` if `text` has another form.
fn date_and_time(text: &str, local_zone: LocalZone) -> Option<Result<Timestamp, String>> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(Ok(time));
    }
    let (civil, zone) = split_zone(text);
    // The parser would skip a zone that is still there.
    let has_zone = civil.contains(['[', '+']) || civil.matches('-').count() > 2;
    let civil = civil.parse::<civil::DateTime>().ok().filter(|_| !has_zone)?;
    Some(zone.map_or_else(local_zone, Ok).and_then(|zone| in_zone(civil, &zone)))
}

/// The length of a duration in Go's notation, which may begin with days.
fn seconds_of(text: &str) -> Option<u64> {
    let Some((days, rest)) = text.split_once('d') else { return Some(parse_duration(text)?.as_secs()) };
    let rest = if rest.is_empty() { 0 } else { parse_duration(rest)?.as_secs() };
    days.parse::<u64>().ok()?.checked_mul(86_400)?.checked_add(rest)
}

/// Takes `Z`, `UTC`, `+01`, `+0100` or `+01:00` from the end of a time, and gives its hour two digits.
fn split_zone(text: &str) -> (String, Option<TimeZone>) {
    let Some(colon) = text.find(':') else { return (text.to_owned(), None) };
    let clock_bytes = text[colon..].bytes().take_while(|byte| byte.is_ascii_digit() || b":.".contains(byte)).count();
    let (civil, suffix) = text.split_at(colon + clock_bytes);
    let number =
        |tens: u8, ones: u8| Some((char::from(tens).to_digit(6)? * 10 + char::from(ones).to_digit(10)?) as i32);
    let offset = |sign: u8, hours: Option<i32>, minutes: Option<i32>| {
        Offset::from_seconds((hours? * 60 + minutes?) * if sign == b'-' { -60 } else { 60 }).ok()
    };
    let offset = match *suffix.trim().to_ascii_uppercase().as_bytes() {
        [b'Z'] | [b'U', b'T', b'C'] => Some(Offset::UTC),
        [sign @ (b'+' | b'-'), a, b] => offset(sign, number(a, b), Some(0)),
        [sign @ (b'+' | b'-'), a, b, c, d] | [sign @ (b'+' | b'-'), a, b, b':', c, d] => {
            offset(sign, number(a, b), number(c, d))
        }
        _ => None,
    };
    let mut civil = if offset.is_some() { civil } else { text }.to_owned();
    if text[..colon].bytes().rev().take_while(u8::is_ascii_digit).count() == 1 {
        civil.insert(colon - 1, '0');
    }
    (civil, offset.map(TimeZone::fixed))
}

type LocalZone = fn() -> Result<TimeZone, String>;

const GIVE_OFFSET: &str = "add Z or an offset such as +01:00";

fn local_zone() -> Result<TimeZone, String> {
    match (TimeZone::try_system(), std::env::var_os("TZ")) {
        (Ok(zone), _) => Ok(zone),
        (Err(_), Some(name)) => Err(format!("this machine does not know the zone TZ={name:?}: {GIVE_OFFSET}")),
        (Err(_), None) => {
            errln!("warning: this machine has no time zone, so the time is read as UTC");
            Ok(TimeZone::UTC)
        }
    }
}

fn in_zone(civil: civil::DateTime, zone: &TimeZone) -> Result<Timestamp, String> {
    let time = zone.to_ambiguous_timestamp(civil).unambiguous();
    time.map_err(|_| format!("the clocks of this zone skip or repeat that time: {GIVE_OFFSET}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_takes_a_clock_time_only_of_today() {
        let now = "2026-03-01T12:10:00Z".parse::<Timestamp>().unwrap();
        let read = |text| restore_time_at(text, now, || Ok(TimeZone::fixed(jiff::tz::offset(2))));
        for text in ["14:05", "12:05Z", "9:05:00-03", "2026-03-01 14:05"] {
            assert_eq!(read(text).unwrap().as_second(), now.as_second() - 300, "{text}");
        }
        assert_eq!(read("14:11").unwrap_err(), "it is only 14:10:00 now; for yesterday, write \"2026-02-28 14:11\"");
        for text in ["10m", "1405", "25:00"] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times_are_read_as_people_write_them() {
        let now = "2026-03-01T00:10:00Z".parse::<Timestamp>().unwrap();
        let read = |text| second_at(text, now, || Ok(TimeZone::fixed(jiff::tz::offset(2)))).map(Second::utc);
        let needs_zone = |text| second_at(text, now, || Err("unknown".into())).is_err();
        assert_eq!(["14:05", "2026-03-01 14:05", "14:05Z", "1h"].map(needs_zone), [true, true, false, false]);
        for (text, expected) in [
            ("1d", "2026-02-28T00:10:00Z"),
            ("1d1h", "2026-02-27T23:10:00Z"),
            ("14:05Z", "2026-02-28T14:05:00Z"),
            ("10:05+05", "2026-02-28T05:05:00Z"),
            ("10:05:01-03:30", "2026-02-28T13:35:01Z"),
            ("2026-01-02 9:05", "2026-01-02T07:05:00Z"),
            ("2026-01-02 14:05 UTC", "2026-01-02T14:05:00Z"),
            ("2026-01-02 14:05:00 +0100", "2026-01-02T13:05:00Z"),
            ("2026-01-02T15:05+01:00", "2026-01-02T14:05:00Z"),
            ("1h30m", "2026-02-28T22:40:00Z"),
            ("02:05", "2026-03-01T00:05:00Z"),
            ("2:05:07", "2026-03-01T00:05:07Z"),
            ("23:50", "2026-02-28T21:50:00Z"),
            ("2026-01-02 14:05:00+01:00", "2026-01-02T13:05:00Z"),
            ("2026-01-02 14:05:00Z", "2026-01-02T14:05:00Z"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
        for text in [
            "",
            "0",
            "48211",
            "1405",
            "yesterday",
            "25:00",
            "-1h",
            "T14",
            "14:05 CET",
            "14:05+2",
            "2026-01-02 14:05[Asia/Tokyo]",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
