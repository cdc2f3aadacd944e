//! Timestamps (RFC 3339) and durations (Go's `time.ParseDuration`).

use std::fmt;

use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp, Zoned};

use super::super::eval::{failed, no_overload};
use super::super::value::Value;
use super::Done;

/// Duration units in nanoseconds. A unit comes before any shorter one that is its prefix.
const UNITS: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("\u{b5}s", 1e3),
    ("\u{3bc}s", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 6e10),
    ("h", 3.6e12),
];

/// The maximum length of a timestamp or duration string. They are parsed on every access.
const TEXT_BYTES_MAX: usize = 256;

/// A timestamp, with the UTC offset that it was written in.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub at: Timestamp,
    pub offset: Offset,
}

impl From<Timestamp> for Moment {
    fn from(at: Timestamp) -> Self {
        Self { at, offset: Offset::UTC }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.offset == Offset::UTC { self.at.fmt(f) } else { self.at.display_with_offset(self.offset).fmt(f) }
    }
}

/// Parses a timestamp such as `2024-01-02T03:04:05Z`.
pub(crate) fn timestamp(text: &str) -> Option<Moment> {
    // Reject the other formats that the parser would accept.
    let is_usual = (20..=TEXT_BYTES_MAX).contains(&text.len()) && text.as_bytes()[10].eq_ignore_ascii_case(&b'T');
    if !is_usual {
        return None;
    }
    Some(Moment { offset: offset(text)?, at: text.parse().ok()? })
}

/// Parses the suffix after the seconds: `Z`, or a UTC offset such as `-08:00`.
fn offset(text: &str) -> Option<Offset> {
    if text.ends_with(['Z', 'z']) {
        return Some(Offset::UTC);
    }
    let zone = text.get(text.len().checked_sub(6)?..)?;
    let sign = match zone.as_bytes()[0] {
        b'+' => 1,
        b'-' => -1,
        _ => return None,
    };
    let (hours, minutes) = zone[1..].split_once(':')?;
    let (hours, minutes): (i32, i32) = (hours.parse().ok()?, minutes.parse().ok()?);
    Offset::from_seconds(sign * (hours * 3_600 + minutes * 60)).ok()
}

/// Parses a date such as `2024-01-02` as the start of that day.
pub(crate) fn date(text: &str) -> Option<Moment> {
    let date: Date = Some(text).filter(|text| text.len() == 10)?.parse().ok()?;
    Some(date.to_zoned(TimeZone::UTC).ok()?.timestamp().into())
}

/// Parses a duration such as `1h30m`, `-1.5s` or `0`.
pub(crate) fn duration(text: &str) -> Option<SignedDuration> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(SignedDuration::ZERO);
    }
    if rest.is_empty() || rest.len() > TEXT_BYTES_MAX {
        return None;
    }
    let mut sum: i128 = 0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after) = rest.split_at(digits);
        let (unit, nanoseconds) = UNITS.iter().find(|(unit, _)| after.starts_with(unit))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return None;
        }
        let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
        let part: f64 = if fraction.is_empty() { 0.0 } else { format!("0.{fraction}").parse().ok()? };
        let more = whole.checked_mul(*nanoseconds as i128)?.checked_add((part * nanoseconds) as i128)?;
        sum = sum.checked_add(more)?;
        rest = &after[unit.len()..];
    }
    let sum = i64::try_from(if negative { -sum } else { sum }).ok()?;
    Some(SignedDuration::from_nanos(sum))
}

/// Formats a duration in seconds, such as `90s` or `0.5s`.
pub(crate) fn written(duration: SignedDuration) -> String {
    let (seconds, nanoseconds) = (duration.as_secs().unsigned_abs(), duration.subsec_nanos().unsigned_abs());
    let sign = if duration.is_negative() { "-" } else { "" };
    match nanoseconds {
        0 => format!("{sign}{seconds}s"),
        _ => format!("{sign}{seconds}.{}s", format!("{nanoseconds:09}").trim_end_matches('0')),
    }
}

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let part = name.strip_prefix("get")?;
    Some(match args {
        [Value::Duration(duration)] => {
            of_duration(part, *duration).map_or_else(no_overload, |found| Ok(Value::Int(found)))
        }
        [Value::Timestamp(moment)] => {
            // Use UTC, regardless of the original offset (`DefaultUTCTimeZone`).
            let zoned = moment.at.to_zoned(TimeZone::UTC);
            of_moment(part, &zoned).map_or_else(no_overload, |found| Ok(Value::Int(found)))
        }
        [Value::Timestamp(moment), Value::String(zone)] => match time_zone(zone) {
            Some(zone) => {
                of_moment(part, &moment.at.to_zoned(zone)).map_or_else(no_overload, |found| Ok(Value::Int(found)))
            }
            None => failed(format!("unknown time zone {}", &**zone)),
        },
        _ => return None,
    })
}

fn of_duration(part: &str, duration: SignedDuration) -> Option<i64> {
    Some(match part {
        "Hours" => duration.as_hours(),
        "Minutes" => duration.as_mins(),
        "Seconds" => duration.as_secs(),
        "Milliseconds" => i64::try_from(duration.as_millis()).ok()?,
        _ => return None,
    })
}

fn of_moment(part: &str, at: &Zoned) -> Option<i64> {
    Some(match part {
        "FullYear" => at.year().into(),
        // These are zero-based, except for `getDate`.
        "Month" => i64::from(at.month()) - 1,
        "DayOfYear" => i64::from(at.day_of_year()) - 1,
        "DayOfMonth" => i64::from(at.day()) - 1,
        "Date" => at.day().into(),
        "DayOfWeek" => at.weekday().to_sunday_zero_offset().into(),
        "Hours" => at.hour().into(),
        "Minutes" => at.minute().into(),
        "Seconds" => at.second().into(),
        "Milliseconds" => at.millisecond().into(),
        _ => return None,
    })
}

/// Looks up a time zone by name, or by a UTC offset such as `-08:00`.
fn time_zone(name: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = name.split_once(':') else {
        // UTC needs no time zone data, which the machine may lack.
        return if name == "UTC" { Some(TimeZone::UTC) } else { TimeZone::get(name).ok() };
    };
    let (sign, hours) = match hours.strip_prefix('-') {
        Some(hours) => (-1, hours),
        None => (1, hours.strip_prefix('+').unwrap_or(hours)),
    };
    let (hours, minutes): (i32, i32) = (hours.parse().ok()?, minutes.parse().ok()?);
    let seconds = sign * (hours.checked_mul(3_600)?.checked_add(minutes.checked_mul(60)?)?);
    Some(TimeZone::fixed(jiff::tz::Offset::from_seconds(seconds).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_reads_them() {
        for (text, seconds) in [
            ("1h30m", Some("5400s")),
            ("-1.5s", Some("-1.5s")),
            ("0", Some("0s")),
            ("+5ms", Some("0.005s")),
            (".5s", Some("0.5s")),
            ("1m1s", Some("61s")),
            ("", None),
            ("5", None),
            ("5d", None),
            ("s", None),
            ("1.2.3s", None),
            ("9999999999999h", None),
        ] {
            assert_eq!(duration(text).map(written).as_deref(), seconds, "{text}");
        }
        assert_eq!(duration(&"1ns".repeat(100_000)), None);
        for text in ["2024-01-02T03:04:05+02:00", "2024-01-02T03:04:05.5-08:30", "2024-01-02T03:04:05Z"] {
            assert_eq!(timestamp(text).map(|moment| moment.to_string()).as_deref(), Some(text));
        }
        assert!(timestamp("2024-01-02T03:04:05+02").is_none());
        assert!(timestamp("2024-01-02T03:04:05.5+02:00").is_some());
        assert!(timestamp("2024-01-02").is_none() && timestamp("2024-01-02 03:04:05Z").is_none());
        assert_eq!(date("2024-01-02").map(|at| at.to_string()).as_deref(), Some("2024-01-02T00:00:00Z"));
    }
}
