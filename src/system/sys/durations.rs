//! The syntax of Go's durations, such as `1h30m` or `1.5s`, which Kubernetes, kubectl and Compose share.
//!
//! Signs, the empty text and the range are left to the caller. CEL has its own parser, because it needs exact
//! nanoseconds.

const UNITS_S: [(&str, f64); 8] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("\u{b5}s", 1e-6),
    ("\u{3bc}s", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
];

/// Why a text is not a duration. Go's message is this one, followed by the quoted text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("invalid duration")]
    Invalid,
    #[error("missing unit in duration")]
    MissingUnit,
    #[error("unknown unit {0:?} in duration")]
    UnknownUnit(String),
}

/// Adds up the terms of a duration, in seconds. `extra_units_s` are accepted besides Go's units.
///
/// # Errors
/// The first term that is not a number with a unit.
pub fn sum_s(mut text: &str, extra_units_s: &[(&str, f64)]) -> Result<f64, DurationError> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';

    let mut total_s = 0.0;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c: char| !is_numeric(c)).unwrap_or(text.len()));
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        text = rest;

        let number: f64 = number.parse().map_err(|_| DurationError::Invalid)?;
        match UNITS_S.iter().chain(extra_units_s).find(|(name, _)| *name == unit) {
            Some((_, unit_s)) => total_s += number * unit_s,
            None if unit.is_empty() => return Err(DurationError::MissingUnit),
            None => return Err(DurationError::UnknownUnit(unit.to_owned())),
        }
    }
    Ok(total_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_add_up() {
        for (text, total_s) in [("1h30m", 5400.0), ("1m.5s", 60.5), ("1.s1s", 2.0), ("1\u{3bc}s", 1e-6)] {
            assert_eq!(sum_s(text, &[]), Ok(total_s), "{text}");
        }
        for text in ["s", ".s", "1.2.3s", "-1s", " 1s"] {
            assert_eq!(sum_s(text, &[]), Err(DurationError::Invalid), "{text}");
        }
    }

    #[test]
    fn other_units_than_gos_must_be_given() {
        assert_eq!(sum_s("1d", &[]), Err(DurationError::UnknownUnit("d".into())));
        assert_eq!(sum_s("1m30", &[]), Err(DurationError::MissingUnit));
        assert_eq!(sum_s("1d30", &[("d", 86_400.0), ("", 1.0)]), Ok(86_430.0));
    }
}
