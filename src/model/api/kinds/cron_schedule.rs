//! Parses a CronJob's schedule, with the error messages of Kubernetes' parser (`ParseStandard` of `robfig/cron`), and
//! computes its times.
//!
//! Pure: the caller supplies the time zone. Daylight saving time is handled as in classic cron, not as in Kubernetes: a
//! fixed time of day occurs once, even if the clock skips or repeats it. Other schedules follow the clock.

use std::time::Duration;

use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp, ToSpan, Zoned};

/// One of the five fields: its range, and names for the numbers starting at `first_name`.
struct Field {
    least: u64,
    most: u64,
    names: &'static [&'static str],
    first_name: u64,
}

const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Minute, hour, day of the month, month, day of the week.
const FIELDS: [Field; 5] = [
    Field { least: 0, most: 59, names: &[], first_name: 0 },
    Field { least: 0, most: 23, names: &[], first_name: 0 },
    Field { least: 1, most: 31, names: &[], first_name: 0 },
    Field { least: 1, most: 12, names: &MONTHS, first_name: 1 },
    Field { least: 0, most: 6, names: &DAYS, first_name: 0 },
];
/// Shorthands for all five fields.
const DESCRIPTORS: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];
/// A schedule with no match in this many years never matches, such as February 30.
const YEARS_MAX: i16 = 5;
/// The growing windows, in hours, that are searched for the most recent scheduled time.
const BACK_HOURS: [i64; 5] = [1, 24, 32 * 24, 367 * 24, 5 * 366 * 24];

/// Names of UTC, also accepted with the prefix `Etc/`. They need no time zone data.
const UTC: [&str; 6] = ["UTC", "GMT", "UCT", "Greenwich", "Universal", "Zulu"];

/// The reason why a time zone is not available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ZoneError {
    #[error("there is no such time zone")]
    Unknown,
    /// The machine has no time zone database, as on minimal installations.
    #[error("the machine has no time zone data; install the package tzdata there, and restart its server")]
    NoData,
}

/// Looks up a time zone by name.
///
/// # Errors
/// The zone is unknown, or there is no time zone data.
pub fn time_zone(zones: &TimeZoneDatabase, name: &str) -> Result<TimeZone, ZoneError> {
    match zones.get(name) {
        Ok(zone) => Ok(zone),
        Err(_) if UTC.contains(&name.strip_prefix("Etc/").unwrap_or(name)) => Ok(TimeZone::UTC),
        Err(_) if zones.available().next().is_none() => Err(ZoneError::NoData),
        Err(_) => Err(ZoneError::Unknown),
    }
}

/// When a CronJob starts its jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Times);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Times {
    Every(SignedDuration),
    /// The numbers of each field.
    At([Numbers; 5]),
}

/// A set of numbers from 0 to 63.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Numbers {
    bits: u64,
    /// Given as `*`.
    is_any: bool,
    /// Given as `*`, with or without a step.
    is_periodic: bool,
}

impl Numbers {
    fn has(self, number: i8) -> bool {
        u32::try_from(number).is_ok_and(|number| self.bits.checked_shr(number).unwrap_or(0) & 1 == 1)
    }

    fn with(self, other: Numbers) -> Numbers {
        Numbers {
            bits: self.bits | other.bits,
            is_any: self.is_any || other.is_any,
            is_periodic: self.is_periodic || other.is_periodic,
        }
    }
}

impl Schedule {
    /// Parses `spec.schedule`.
    ///
    /// # Errors
    /// The message that Kubernetes' parser would return.
    pub fn parse(schedule: &str) -> Result<Schedule, String> {
        parse(schedule).map(Schedule)
    }

    /// The first scheduled time after `moment`, or `None` if there is none.
    pub fn next(&self, moment: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        match &self.0 {
            Times::Every(pause) => moment.checked_add(*pause).ok(),
            Times::At(fields) if is_fixed(fields) => next_fixed(fields, moment, zone),
            Times::At(fields) => next(fields, moment, zone),
        }
    }

    /// The last scheduled time that is after `start` and not after `now`.
    pub fn last(&self, start: Timestamp, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        if let Times::Every(pause) = &self.0 {
            let times = now.duration_since(start).as_secs() / pause.as_secs();
            let since = SignedDuration::from_secs(times * pause.as_secs());
            return (times > 0).then(|| start.checked_add(since).ok()).flatten();
        }
        for hours in BACK_HOURS {
            let from = now.checked_sub(SignedDuration::from_hours(hours)).unwrap_or(start).max(start);
            let mut times = std::iter::successors(self.next(from, zone), |time| self.next(*time, zone));
            if let Some(first) = times.next().filter(|time| *time <= now) {
                return Some(times.take_while(|time| *time <= now).last().unwrap_or(first));
            }
            if from == start {
                break;
            }
        }
        None
    }
}

/// Whether the schedule names times of day, rather than an interval.
fn is_fixed([minutes, hours, ..]: &[Numbers; 5]) -> bool {
    !minutes.is_periodic && !hours.is_periodic && hours.bits.count_ones() < 24
}

/// Searches in local time. A repeated time occurs at its first instance, and a skipped one at the end of the gap.
fn next_fixed(fields: &[Numbers; 5], moment: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    let utc = TimeZone::UTC;
    let mut local = utc.to_timestamp(zone.to_datetime(moment)).ok()?;
    loop {
        local = next(fields, local, &utc)?;
        let candidates = zone.to_ambiguous_timestamp(utc.to_datetime(local));
        let is_skipped = matches!(candidates.offset(), AmbiguousOffset::Gap { .. });
        let earlier = candidates.earlier().ok()?;
        let time = if is_skipped { zone.following(earlier).next()?.timestamp() } else { earlier };
        if time > moment {
            return Some(time);
        }
    }
}

/// Searches forward, each time advancing the largest field that does not match.
fn next(
    [minutes, hours, days, months, weekdays]: &[Numbers; 5],
    moment: Timestamp,
    zone: &TimeZone,
) -> Option<Timestamp> {
    let minute = SignedDuration::from_mins(1);
    let whole = moment.as_second().div_euclid(60) * 60;
    let mut at: Zoned = Timestamp::from_second(whole).ok()?.checked_add(minute).ok()?.to_zoned(zone.clone());
    let last_year = at.year().saturating_add(YEARS_MAX);
    while at.year() <= last_year {
        let (by_day, by_weekday) = (days.has(at.day()), weekdays.has(at.weekday().to_sunday_zero_offset()));
        // If both the day of the month and the weekday are restricted, either may match.
        let is_day = if days.is_any || weekdays.is_any { by_day && by_weekday } else { by_day || by_weekday };
        at = if !months.has(at.month()) {
            at.first_of_month().ok()?.checked_add(1.month()).ok()?.start_of_day().ok()?
        } else if !is_day {
            at.tomorrow().ok()?.start_of_day().ok()?
        } else if !hours.has(at.hour()) {
            at.checked_add(SignedDuration::from_mins(60 - i64::from(at.minute()))).ok()?
        } else if !minutes.has(at.minute()) {
            at.checked_add(minute).ok()?
        } else {
            return Some(at.timestamp());
        };
    }
    None
}

fn parse(schedule: &str) -> Result<Times, String> {
    let mut rest = schedule;
    if schedule.starts_with("TZ=") || schedule.starts_with("CRON_TZ=") {
        rest = schedule.split_once(' ').map_or("", |(_, rest)| rest).trim();
    }
    if rest.starts_with('@') {
        return descriptor(rest);
    }
    let fields: Vec<&str> = rest.split_whitespace().collect();
    if fields.len() != FIELDS.len() {
        let shown = fields.join(" ");
        return Err(format!("expected exactly {} fields, found {}: [{shown}]", FIELDS.len(), fields.len()));
    }
    let mut numbers = [Numbers::default(); 5];
    for ((text, field), numbers) in fields.iter().zip(&FIELDS).zip(&mut numbers) {
        for part in text.split(',').filter(|part| !part.is_empty()) {
            *numbers = numbers.with(field.range(part)?);
        }
    }
    Ok(Times::At(numbers))
}

fn descriptor(text: &str) -> Result<Times, String> {
    if let Some((_, fields)) = DESCRIPTORS.iter().find(|(name, _)| *name == text) {
        return parse(fields);
    }
    match text.strip_prefix("@every ") {
        Some(length) => {
            let length = duration(length)
                .map_err(|why| format!("failed to parse duration {text}: time: {why}"))?
                .as_secs()
                .max(1);
            Ok(Times::Every(SignedDuration::from_secs(i64::try_from(length).unwrap_or(i64::MAX))))
        }
        None => Err(format!("unrecognized descriptor: {text}")),
    }
}

/// Parses a Go duration such as `1h30m` or `1.5s`. A negative duration counts as zero.
///
/// # Errors
/// Go's message for an invalid duration.
pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration {text:?}");
    let rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(invalid());
    }

    let total_s = phalanx_sys::durations::sum_s(rest, &[]).map_err(|error| format!("{error} {text:?}"))?;
    let total_s = if text.starts_with('-') { 0.0 } else { total_s };
    Duration::try_from_secs_f64(total_s).map_err(|_| invalid())
}

impl Field {
    /// `number | number "-" number [ "/" number ]`, where `*` is all of them.
    fn range(&self, text: &str) -> Result<Numbers, String> {
        let parts: Vec<&str> = text.split('/').collect();
        let ends: Vec<&str> = parts[0].split('-').collect();
        let (start, mut end) = match ends[..] {
            ["*" | "?", ..] => (self.least, self.most),
            [only] => self.number(only).map(|number| (number, number))?,
            [first, last] => (self.number(first)?, self.number(last)?),
            _ => return Err(format!("too many hyphens: {text}")),
        };
        let step = match parts[..] {
            [_] => 1,
            [_, step] => {
                if ends.len() == 1 {
                    end = self.most;
                }
                number(step)?
            }
            _ => return Err(format!("too many slashes: {text}")),
        };
        if start < self.least {
            return Err(format!("beginning of range ({start}) below minimum ({}): {text}", self.least));
        }
        if end > self.most {
            return Err(format!("end of range ({end}) above maximum ({}): {text}", self.most));
        }
        if start > end {
            return Err(format!("beginning of range ({start}) beyond end of range ({end}): {text}"));
        }
        if step == 0 {
            return Err(format!("step of range should be a positive number: {text}"));
        }
        let is_periodic = matches!(ends[0], "*" | "?");
        let is_any = step == 1 && is_periodic;
        let bits = (start..=end)
            .step_by(usize::try_from(step).unwrap_or(usize::MAX))
            .fold(0u64, |bits, at| bits | (1u64 << at));
        Ok(Numbers { bits, is_any, is_periodic })
    }

    fn number(&self, text: &str) -> Result<u64, String> {
        let named = self.names.iter().zip(self.first_name..).find(|(name, _)| text.eq_ignore_ascii_case(name));
        named.map_or_else(|| number(text), |(_, number)| Ok(number))
    }
}

fn number(text: &str) -> Result<u64, String> {
    let number: i64 = text
        .parse()
        .map_err(|_| format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax"))?;
    u64::try_from(number).map_err(|_| format!("negative number ({number}) not allowed: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_accepted_and_rejected_as_in_kubernetes() {
        for good in [
            "0 0 1 1 *",
            "*/5 * * * *",
            "0 9-17 * * mon-FRI",
            "1,2,3/2 * ? jan *",
            "@daily",
            "@every 1h30m",
            "5 4 * * sun",
        ] {
            assert!(Schedule::parse(good).is_ok(), "{good}");
        }
        for (bad, why) in [
            ("every day", "expected exactly 5 fields, found 2: [every day]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("* 5-1 * * *", "beginning of range (5) beyond end of range (1): 5-1"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
            ("x * * * *", "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax"),
            ("@never", "unrecognized descriptor: @never"),
            ("@every 5", "failed to parse duration @every 5: time: missing unit in duration \"5\""),
        ] {
            assert_eq!(Schedule::parse(bad).expect_err(bad), why);
        }
    }

    fn at(text: &str) -> Timestamp {
        text.parse().expect("a time")
    }

    #[test]
    fn the_next_time_is_the_first_that_matches_every_field() {
        for (schedule, after, next) in [
            ("*/15 * * * *", "2026-01-01T00:00:00Z", "2026-01-01T00:15:00Z"),
            ("*/15 * * * *", "2026-01-01T00:14:59.5Z", "2026-01-01T00:15:00Z"),
            ("30 4 * * *", "2026-01-01T04:30:00Z", "2026-01-02T04:30:00Z"),
            ("0 0 31 * *", "2026-01-31T00:00:00Z", "2026-03-31T00:00:00Z"),
            ("0 0 29 2 *", "2026-01-01T00:00:00Z", "2028-02-29T00:00:00Z"),
            // The 13th, or a Friday.
            ("0 0 13 * fri", "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"),
            ("0 9 * * mon", "2026-01-01T00:00:00Z", "2026-01-05T09:00:00Z"),
            ("@monthly", "2026-12-02T00:00:00Z", "2027-01-01T00:00:00Z"),
            ("@every 1h30m", "2026-01-01T00:00:10Z", "2026-01-01T01:30:10Z"),
        ] {
            let found = Schedule::parse(schedule).expect("a schedule").next(at(after), &TimeZone::UTC);
            assert_eq!(found, Some(at(next)), "{schedule} after {after}");
        }
        let never = Schedule::parse("0 0 30 2 *").expect("a schedule");
        assert_eq!(never.next(at("2026-01-01T00:00:00Z"), &TimeZone::UTC), None);
    }

    #[test]
    fn fixed_times_occur_once_when_the_clock_changes() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("a zone");
        let schedule = Schedule::parse("30 2 * * *").expect("a schedule");
        let next = |after| schedule.next(at(after), &berlin);
        assert_eq!(next("2026-01-01T12:00:00Z"), Some(at("2026-01-02T01:30:00Z")));
        assert_eq!(next("2026-07-01T12:00:00Z"), Some(at("2026-07-02T00:30:00Z")));
        assert_eq!(next("2026-03-28T12:00:00Z"), Some(at("2026-03-29T01:00:00Z")), "the clock goes from 2:00 to 3:00");
        assert_eq!(next("2026-03-29T01:00:00Z"), Some(at("2026-03-30T00:30:00Z")));
        assert_eq!(next("2026-10-24T12:00:00Z"), Some(at("2026-10-25T00:30:00Z")));
        for after in ["2026-10-25T00:30:00Z", "2026-10-25T01:10:00Z"] {
            assert_eq!(next(after), Some(at("2026-10-26T01:30:00Z")), "the clock goes from 3:00 to 2:00");
        }
        for interval in ["30 * * * *", "30 */2 * * *", "30 0-23 * * *"] {
            let found = Schedule::parse(interval).expect("a schedule").next(at("2026-10-25T00:30:00Z"), &berlin);
            assert_eq!(found, Some(at("2026-10-25T01:30:00Z")), "{interval}");
        }
    }

    #[test]
    fn utc_needs_no_tzdata_and_missing_tzdata_is_reported() {
        let zone = |name| time_zone(&TimeZoneDatabase::none(), name);
        for name in ["UTC", "Etc/UTC", "GMT", "Etc/GMT"] {
            assert_eq!(zone(name), Ok(TimeZone::UTC), "{name}");
        }
        let why = zone("Europe/Berlin").expect_err("no data");
        assert!(why == ZoneError::NoData && why.to_string().contains("install the package tzdata"), "{why}");
    }

    #[test]
    fn the_previous_scheduled_time_is_found_however_long_ago() {
        let last = |schedule: &str, start, now| {
            Schedule::parse(schedule).expect("a schedule").last(at(start), at(now), &TimeZone::UTC)
        };
        let (start, now) = ("2020-01-01T00:00:00Z", "2026-05-05T05:05:05Z");
        assert_eq!(last("* * * * *", start, now), Some(at("2026-05-05T05:05:00Z")));
        assert_eq!(last("0 0 * * *", start, now), Some(at("2026-05-05T00:00:00Z")));
        assert_eq!(last("0 0 29 2 *", start, now), Some(at("2024-02-29T00:00:00Z")));
        assert_eq!(last("@every 1h", start, now), Some(at("2026-05-05T05:00:00Z")));
        assert_eq!(last("* * * * *", "2026-05-05T05:05:00Z", now), None, "what was at the start is over");
        assert_eq!(last("@every 1h", "2026-05-05T05:00:00Z", now), None);
    }
}
