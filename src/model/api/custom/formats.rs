//! The string and number `format`s that Kubernetes validates (`pkg/apiserver/validation/formats.go`, and `strfmt` of
//! kube-openapi). Other formats are only documentation.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine as _;

use super::schema::Type;
use crate::validate::{dns_label, dns_subdomain};

/// A format that is validated.
#[derive(Clone, Copy)]
pub struct Format {
    /// The name used in error messages.
    pub name: &'static str,
    pub check: Check,
}

#[derive(Clone, Copy)]
pub enum Check {
    Text(Test),
    /// A 32-bit integer.
    Int32,
    /// Any number of the type.
    Number,
}

impl std::fmt::Debug for Format {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

type Test = fn(&str) -> bool;

/// The string formats, by name without hyphens.
const TEXTS: [(&str, Test); 25] = [
    ("bsonobjectid", |text| text.len() == 24 && is_hex(text)),
    ("uri", |text| text.starts_with('/') || text.split_once(':').is_some_and(|(scheme, _)| is_scheme(scheme))),
    ("email", is_email),
    ("hostname", is_hostname),
    ("ipv4", |text| text.parse::<Ipv4Addr>().is_ok()),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
    ("cidr", is_cidr),
    ("mac", is_mac),
    ("uuid", |text| is_uuid(text, None)),
    ("uuid3", |text| is_uuid(text, Some('3'))),
    ("uuid4", |text| is_uuid(text, Some('4'))),
    ("uuid5", |text| is_uuid(text, Some('5'))),
    ("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("creditcard", is_credit_card),
    ("ssn", |text| digits_of(text).len() == 9 && digits_of(text).bytes().all(|b| b.is_ascii_digit())),
    ("hexcolor", |text| matches!(text.trim_start_matches('#').len(), 3 | 6) && is_hex(text.trim_start_matches('#'))),
    ("rgbcolor", is_rgb),
    ("byte", |text| base64::engine::general_purpose::STANDARD.decode(text).is_ok()),
    ("date", |text| text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok()),
    ("duration", is_duration),
    ("datetime", |text| text.contains(['T', 't']) && text.parse::<jiff::Timestamp>().is_ok()),
    ("k8sshortname", |text| dns_label(text).is_ok()),
    ("k8slongname", |text| dns_subdomain(text).is_ok()),
];

impl Format {
    /// Looks up a format for a type. Returns `None` if it is not validated.
    pub fn of(ty: Type, word: &str) -> Option<Format> {
        match ty {
            Type::Any | Type::String => {
                let plain = word.replace('-', "");
                let (_, check) = TEXTS.iter().find(|(name, _)| *name == plain)?;
                let name = NAMES.iter().find(|name| **name == word || name.replace('-', "") == plain)?;
                Some(Format { name, check: Check::Text(*check) })
            }
            Type::Integer => match word {
                "int32" => Some(Format { name: "int32", check: Check::Int32 }),
                "int64" => Some(Format { name: "int64", check: Check::Number }),
                _ => None,
            },
            _ => None,
        }
    }
}

/// The names as they are written in schemas.
const NAMES: [&str; 25] = [
    "bsonobjectid",
    "uri",
    "email",
    "hostname",
    "ipv4",
    "ipv6",
    "cidr",
    "mac",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
    "isbn",
    "isbn10",
    "isbn13",
    "creditcard",
    "ssn",
    "hexcolor",
    "rgbcolor",
    "byte",
    "date",
    "duration",
    "date-time",
    "k8s-short-name",
    "k8s-long-name",
];

fn is_hex(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_hexdigit())
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b))
}

/// `name@host`, or `Name <name@host>`.
fn is_email(text: &str) -> bool {
    let address = text.strip_suffix('>').and_then(|text| text.rsplit_once('<')).map_or(text, |(_, address)| address);
    let parts = address.rsplit_once('@');
    parts.is_some_and(|(name, host)| !name.is_empty() && !host.is_empty() && !address.contains(char::is_whitespace))
}

/// Labels may have letters of any script. The last of several labels may have only letters.
fn is_hostname(text: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || "$+<=>^`|~".contains(c);
    let label = |label: &str| {
        let ends = label.starts_with(part) && label.ends_with(part);
        ends && label.len() <= 63 && label.chars().all(|c| part(c) || c == '-')
    };
    if text.len() > 255 {
        return false;
    }
    match text.rsplit_once('.') {
        Some((others, last)) => {
            others.split('.').all(label) && label(last) && last.len() > 1 && last.chars().all(char::is_alphabetic)
        }
        None => label(text),
    }
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    let bits = match address.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => 32,
        Ok(IpAddr::V6(_)) => 128,
        Err(_) => return false,
    };
    length.bytes().all(|b| b.is_ascii_digit()) && length.parse::<u8>().is_ok_and(|length| length <= bits)
}

/// 6, 8 or 20 bytes, with colons, hyphens or dots.
fn is_mac(text: &str) -> bool {
    let (separator, digits) = match text.find([':', '-', '.']) {
        Some(2) if !text.contains('.') => (&text[2..3], 2),
        Some(4) if text.contains('.') => (".", 4),
        _ => return false,
    };
    let parts: Vec<&str> = text.split(separator).collect();
    matches!(parts.len() * digits / 2, 6 | 8 | 20) && parts.iter().all(|part| part.len() == digits && is_hex(part))
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    let placed =
        text.len() == 32 || text.match_indices('-').all(|(at, _)| matches!(at, 8 | 12 | 13 | 16..=18 | 20..=23));
    let variant = !matches!(version, Some('4' | '5')) || digits.chars().nth(16).is_some_and(|c| "89abAB".contains(c));
    placed
        && digits.len() == 32
        && is_hex(&digits)
        && version.is_none_or(|v| digits.chars().nth(12) == Some(v))
        && variant
}

fn digits_of(text: &str) -> String {
    text.chars().filter(|c| !matches!(c, '-' | ' ')).collect()
}

fn is_isbn10(text: &str) -> bool {
    let digits = digits_of(text);
    let value = |c: char| if c == 'X' { Some(10) } else { c.to_digit(10) };
    // Limit the digits, so that the sum cannot overflow.
    let sum = digits.chars().take(10).zip(1..).try_fold(0, |sum, (c, at)| Some(sum + at * value(c)?));
    digits.len() == 10 && sum.is_some_and(|sum| sum % 11 == 0)
}

fn is_isbn13(text: &str) -> bool {
    let digits = digits_of(text);
    let sum = digits
        .chars()
        .enumerate()
        .try_fold(0, |sum, (at, c)| Some(sum + c.to_digit(10)? * if at % 2 == 0 { 1 } else { 3 }));
    digits.len() == 13 && sum.is_some_and(|sum| sum % 10 == 0)
}

/// Thirteen to sixteen digits with a valid Luhn check digit.
fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(10)).collect();
    let doubled = |digit: u32| if digit > 4 { digit * 2 - 9 } else { digit * 2 };
    let sum: u32 = digits.iter().rev().enumerate().map(|(at, d)| if at % 2 == 1 { doubled(*d) } else { *d }).sum();
    (13..=16).contains(&digits.len()) && sum.is_multiple_of(10)
}

fn is_rgb(text: &str) -> bool {
    let inner = text.strip_prefix("rgb(").and_then(|text| text.strip_suffix(')'));
    inner.is_some_and(|inner| {
        inner.split(',').count() == 3 && inner.split(',').all(|part| part.trim().parse::<u8>().is_ok())
    })
}

/// A Go duration such as `1h2m3.5s`, or a number with a unit word such as `22 ns` or `3 days`.
fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 8] = ["ns", "us", "µs", "ms", "s", "m", "h", "d"];
    const WORDS: [&str; 9] = ["nano", "micro", "milli", "sec", "min", "hr", "hour", "day", "week"];
    if matches!(text, "0" | "+0" | "-0") {
        return true;
    }
    let mut rest = text.trim_start_matches(['+', '-']);
    if rest.is_empty() {
        return false;
    }
    while !rest.is_empty() {
        let number = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let behind = rest[number..].trim_start();
        let unit = behind.find(|c: char| !c.is_alphabetic()).unwrap_or(behind.len());
        let word = behind[..unit].to_lowercase();
        let known = UNITS.contains(&&*word)
            || matches!(&*word, "w" | "wk")
            || WORDS.iter().any(|start| word.starts_with(start));
        if rest[..number].parse::<f64>().is_err() || !known {
            return false;
        }
        rest = behind[unit..].trim_start();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn takes(format: &str, text: &str) -> bool {
        match Format::of(Type::String, format).expect("a format that is checked").check {
            Check::Text(check) => check(text),
            _ => panic!("{format} is of numbers"),
        }
    }

    #[test]
    fn each_format_accepts_only_its_valid_values() {
        for (format, good, bad) in [
            ("date-time", "2014-12-15T19:30:20.000Z", "2014-12-15"),
            ("datetime", "2014-12-15T19:30:20+02:00", "yesterday"),
            ("date", "2006-01-02", "2006-13-02"),
            ("duration", "1h2m3.5s", "1x"),
            ("duration", "22 ns", ""),
            ("ipv4", "10.0.0.1", "10.0.0.300"),
            ("ipv6", "::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("mac", "00:00:5e:00:53:01", "00:00:5e:00:53"),
            ("mac", "0000.5e00.5301", "0000:5e00:5301"),
            ("uuid", "123e4567-e89b-12d3-a456-426614174000", "123e4567"),
            ("uuid4", "123e4567-e89b-42d3-a456-426614174000", "123e4567-e89b-12d3-a456-426614174000"),
            ("isbn", "0321751043", "0321751044"),
            ("isbn13", "978-0321751041", "978-0321751042"),
            ("hexcolor", "#FFFFFF", "#FFFFG"),
            ("rgbcolor", "rgb(255,255,255)", "rgb(256,0,0)"),
            ("byte", "YQ==", "a"),
            ("email", "a@example.org", "a"),
            ("hostname", "web.example.org", "web_1.example.org"),
            ("uri", "https://example.org/a", "example"),
            ("k8s-short-name", "web", "Web"),
        ] {
            assert!(takes(format, good), "{format} {good}");
            assert!(!takes(format, bad), "{format} {bad}");
        }
        assert!(!takes("isbn", &"9".repeat(100_000)));
        assert!(Format::of(Type::String, "nonsense").is_none() && Format::of(Type::Object, "date").is_none());
    }
}
