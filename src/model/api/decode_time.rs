//! Parses timestamps as Kubernetes does: RFC 3339 with the rules and error messages of Go's `time.Parse`.
//!
//! `T` and `Z` must be uppercase, an offset needs a colon, a fraction may follow a period or a comma, and there is no
//! leap second. Years range from 0000 to 9999, regardless of the system clock's range.

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};

const LAYOUT: &str = "2006-01-02T15:04:05Z07:00";

/// `metav1.Time` as it is stored: UTC, whole seconds.
///
/// # Errors
/// Go's message, such as `parsing time "noon" as "2006-01-02T15:04:05Z07:00": cannot parse "noon" as "2006"`.
pub fn time(text: &str) -> Result<String, String> {
    parse(text).map(|at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

/// `metav1.MicroTime` as it is stored: UTC, with six fractional digits.
///
/// # Errors
/// As [`time`].
pub fn micro_time(text: &str) -> Result<String, String> {
    parse(text).map(|at| at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string())
}

/// The unparsed remainder of the input.
struct Rest<'a> {
    whole: &'a str,
    rest: &'a str,
}

impl<'a> Rest<'a> {
    fn unfit<T>(&self, element: &str) -> Result<T, String> {
        Err(format!("parsing time {:?} as {LAYOUT:?}: cannot parse {:?} as {element:?}", self.whole, self.rest))
    }

    fn out_of_range<T>(&self, what: &str) -> Result<T, String> {
        Err(format!("parsing time {:?}: {what} out of range", self.whole))
    }

    /// Up to `max` leading digits.
    fn digits(&self, max: usize) -> &'a str {
        let count = self.rest.bytes().take(max).take_while(u8::is_ascii_digit).count();
        &self.rest[..count]
    }

    /// Parses a number of `min` to `max` digits, at most four. `element` is the layout element for error messages.
    fn number(&mut self, min: usize, max: usize, element: &str) -> Result<i16, String> {
        let digits = self.digits(max);
        match digits.parse() {
            Ok(number) if digits.len() >= min => {
                self.rest = &self.rest[digits.len()..];
                Ok(number)
            }
            _ => self.unfit(element),
        }
    }

    fn sign(&mut self, sign: char) -> Result<(), String> {
        match self.rest.strip_prefix(sign) {
            Some(rest) => {
                self.rest = rest;
                Ok(())
            }
            None => self.unfit(&sign.to_string()),
        }
    }

    /// Nanoseconds of a fraction, if there is one.
    fn fraction(&mut self) -> i32 {
        let Some(after) =
            self.rest.strip_prefix(['.', ',']).filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        else {
            return 0;
        };
        self.rest = after;
        let digits = self.digits(usize::MAX);
        self.rest = &after[digits.len()..];
        digits.bytes().chain(std::iter::repeat(b'0')).take(9).fold(0, |sum, digit| sum * 10 + i32::from(digit - b'0'))
    }

    /// Parses the offset from UTC.
    fn offset(&mut self) -> Result<SignedDuration, String> {
        const ELEMENT: &str = "Z07:00";
        if let Some(rest) = self.rest.strip_prefix('Z') {
            self.rest = rest;
            return Ok(SignedDuration::ZERO);
        }
        let parts = (self.rest.as_bytes().first(), self.rest.get(1..3), self.rest.get(3..4), self.rest.get(4..6));
        let (Some(sign @ (b'+' | b'-')), Some(hours), Some(":"), Some(minutes)) = parts else {
            return self.unfit(ELEMENT);
        };
        // Allow only digits, because `parse` would accept a sign.
        let number = |text: &str| text.parse::<i64>().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()));
        let (Some(hours), Some(minutes)) = (number(hours), number(minutes)) else { return self.unfit(ELEMENT) };
        // Go accepts an offset of 24 hours or 60 minutes.
        if hours > 24 {
            return self.out_of_range("time zone offset hour");
        }
        if minutes > 60 {
            return self.out_of_range("time zone offset minute");
        }
        self.rest = &self.rest[6..];
        let ahead = SignedDuration::from_mins(hours * 60 + minutes);
        Ok(if *sign == b'-' { -ahead } else { ahead })
    }
}

fn parse(text: &str) -> Result<DateTime, String> {
    let mut at = Rest { whole: text, rest: text };
    let year = at.number(4, 4, "2006")?;
    at.sign('-')?;
    let month = at.number(2, 2, "01")?;
    if !(1..=12).contains(&month) {
        return at.out_of_range("month");
    }
    at.sign('-')?;
    let day = at.number(2, 2, "02")?;
    at.sign('T')?;
    let hour = at.number(1, 2, "15")?;
    if hour > 23 {
        return at.out_of_range("hour");
    }
    at.sign(':')?;
    let minute = at.number(2, 2, "04")?;
    if minute > 59 {
        return at.out_of_range("minute");
    }
    at.sign(':')?;
    let second = at.number(2, 2, "05")?;
    if second > 59 {
        return at.out_of_range("second");
    }
    let nanosecond = at.fraction();
    let offset = at.offset()?;
    if !at.rest.is_empty() {
        return Err(format!("parsing time {text:?}: extra text: {:?}", at.rest));
    }
    // Both values are below 60 here, so the casts are safe.
    let Ok(date) = Date::new(year, month as i8, day as i8) else { return at.out_of_range("day") };
    let Ok(time) = Time::new(hour as i8, minute as i8, second as i8, nanosecond) else {
        return at.out_of_range("time");
    };
    let utc = date.to_datetime(time).checked_sub(offset).ok().filter(|utc| utc.year() >= 0);
    utc.map_or_else(|| at.out_of_range("year"), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_accepted_by_go_are_parsed() {
        for (text, stored) in [
            ("9999-12-31T23:59:59Z", "9999-12-31T23:59:59Z"),
            ("0001-01-01T00:00:00Z", "0001-01-01T00:00:00Z"),
            ("2024-02-29T00:30:00+05:30", "2024-02-28T19:00:00Z"),
            ("2024-12-31T23:00:00-01:00", "2025-01-01T00:00:00Z"),
            ("2024-01-01T10:00:00.999999999Z", "2024-01-01T10:00:00Z"),
            ("2024-01-01T10:00:00,5Z", "2024-01-01T10:00:00Z"),
            ("2024-01-01T9:00:00Z", "2024-01-01T09:00:00Z"),
        ] {
            assert_eq!(time(text).as_deref(), Ok(stored), "{text}");
        }
        assert_eq!(micro_time("2024-01-01T10:00:00.1234567+01:00").as_deref(), Ok("2024-01-01T09:00:00.123456Z"));
        assert_eq!(micro_time("9999-12-31T23:59:59Z").as_deref(), Ok("9999-12-31T23:59:59.000000Z"));
    }

    #[test]
    fn times_rejected_by_go_get_the_same_error_message() {
        let unfit = |text: &str, rest: &str, element: &str| {
            format!("parsing time {text:?} as {LAYOUT:?}: cannot parse {rest:?} as {element:?}")
        };
        for (text, says) in [
            ("noon", unfit("noon", "noon", "2006")),
            ("", unfit("", "", "2006")),
            ("2024-1-01T00:00:00Z", unfit("2024-1-01T00:00:00Z", "1-01T00:00:00Z", "01")),
            ("2024-01-01t00:00:00Z", unfit("2024-01-01t00:00:00Z", "t00:00:00Z", "T")),
            ("2024-01-01 00:00:00Z", unfit("2024-01-01 00:00:00Z", " 00:00:00Z", "T")),
            ("2024-01-01T00:00:00z", unfit("2024-01-01T00:00:00z", "z", "Z07:00")),
            ("2024-01-01T00:00:00", unfit("2024-01-01T00:00:00", "", "Z07:00")),
            ("2024-01-01T00:00:00+0100", unfit("2024-01-01T00:00:00+0100", "+0100", "Z07:00")),
            ("2024-01-01", unfit("2024-01-01", "", "T")),
            ("2024-13-01T00:00:00Z", "parsing time \"2024-13-01T00:00:00Z\": month out of range".to_owned()),
            ("2023-02-29T00:00:00Z", "parsing time \"2023-02-29T00:00:00Z\": day out of range".to_owned()),
            ("2016-12-31T23:59:60Z", "parsing time \"2016-12-31T23:59:60Z\": second out of range".to_owned()),
            ("2024-01-01T24:00:00Z", "parsing time \"2024-01-01T24:00:00Z\": hour out of range".to_owned()),
            ("2024-01-01T00:00:00Zx", "parsing time \"2024-01-01T00:00:00Zx\": extra text: \"x\"".to_owned()),
            ("9999-12-31T23:59:59-01:00", "parsing time \"9999-12-31T23:59:59-01:00\": year out of range".to_owned()),
        ] {
            assert_eq!(time(text), Err(says));
        }
        assert!(time("２０２４-01-01T00:00:00Z").is_err() && time("2024-01-01T00:00:00+é1:00").is_err());
    }
}
