//! Semantic versions.

use std::sync::Arc;

use semver::Version;

use super::super::eval::failed;
use super::super::value::{Opaque, Value};
use super::Done;

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let read = |text: &str, normal: bool| {
        if normal { Version::parse(&normalized(text)?).ok() } else { Version::parse(text).ok() }
    };
    let (own, rest) = match (name, args) {
        ("semver" | "isSemver", [Value::String(text), rest @ ..]) => {
            let normal = matches!(rest, [Value::Bool(true)]);
            return Some(match (name, read(text, normal)) {
                ("isSemver", found) => Ok(Value::Bool(found.is_some())),
                (_, Some(found)) => Ok(Value::Opaque(Opaque::Semver(Arc::new(found)))),
                (_, None) => failed(format!("{:?} is not a semantic version", &**text)),
            });
        }
        (_, [Value::Opaque(Opaque::Semver(own)), rest @ ..]) => (own, rest),
        _ => return None,
    };
    let number = |number: u64| Ok(Value::Int(i64::try_from(number).unwrap_or(i64::MAX)));
    Some(match (name, rest) {
        ("major", []) => number(own.major),
        ("minor", []) => number(own.minor),
        ("patch", []) => number(own.patch),
        (_, [Value::Opaque(Opaque::Semver(other))]) => match (name, own.cmp_precedence(other)) {
            ("isGreaterThan", order) => Ok(Value::Bool(order.is_gt())),
            ("isLessThan", order) => Ok(Value::Bool(order.is_lt())),
            ("compareTo", order) => Ok(Value::Int(order as i64)),
            _ => return None,
        },
        _ => return None,
    })
}

/// Normalizes a version: no `v`, no leading zeros, and all three numbers.
fn normalized(text: &str) -> Option<String> {
    let text = text.strip_prefix('v').unwrap_or(text);
    let mut parts: Vec<String> = text
        .splitn(3, '.')
        .map(|part| match part.trim_start_matches('0') {
            rest if part.len() > 1 && !rest.starts_with(|c: char| c.is_ascii_digit()) => format!("0{rest}"),
            rest if part.len() > 1 => rest.to_owned(),
            _ => part.to_owned(),
        })
        .collect();
    if parts.len() < 3 && parts.last()?.contains(['+', '-']) {
        return None;
    }
    parts.resize(3, "0".to_owned());
    Some(parts.join("."))
}
