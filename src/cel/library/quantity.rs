//! Kubernetes quantities (`1.5Gi`, `200k`, `2e3`) in expressions.
//!
//! They are stored exactly in nano units, as in `phalanx_api::quantity`, which this crate cannot depend on.

use super::super::eval::{failed, no_overload};
use super::super::value::{Opaque, Value};
use super::Done;

/// Nano units in one whole unit.
const NANO: i128 = 1_000_000_000;
/// Larger quantities are capped to this, and then do not count as integers.
const MAX: i128 = i64::MAX as i128 * NANO;
/// Sums saturate at this value.
const SUM_MAX: i128 = i128::MAX / 4;

const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
const DECIMAL: [(&str, i32); 10] =
    [("n", -9), ("u", -6), ("m", -3), ("", 0), ("k", 3), ("M", 6), ("G", 9), ("T", 12), ("P", 15), ("E", 18)];

/// A quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quantity(i128);

impl Quantity {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        const FORM: &str =
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";
        let (negative, rest) = match text.strip_prefix('-') {
            Some(rest) => (true, rest),
            None => (false, text.strip_prefix('+').unwrap_or(text)),
        };
        let (number, unit) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(FORM.to_owned());
        }
        let exponent = || unit.strip_prefix(['e', 'E'])?.parse::<i32>().ok();
        let decimal = DECIMAL.iter().find(|(known, _)| *known == unit).map(|(_, power)| *power).or_else(exponent);
        let value = match (decimal, BINARY.iter().position(|known| *known == unit)) {
            (Some(power), _) => scaled(whole, fraction, power, 1),
            (None, Some(step)) => scaled(whole, fraction, 0, 1 << (10 * step)),
            (None, None) => {
                let is_form = unit.chars().all(|c| "eEinumkKMGTP+-".contains(c) || c.is_ascii_digit());
                return Err(if is_form { "unable to parse quantity's suffix" } else { FORM }.to_owned());
            }
        };
        Ok(Self(if negative { -value } else { value }))
    }

    fn whole(self) -> Option<i64> {
        (self.0 % NANO == 0 && self.0.abs() < MAX).then_some((self.0 / NANO) as i64)
    }
}

/// `whole.fraction` times a power of ten and a factor, in nano units, rounded up.
fn scaled(whole: &str, fraction: &str, power: i32, factor: i128) -> i128 {
    let digits = format!("{whole}{fraction}");
    let digits = digits.trim_start_matches('0');
    // The power of ten to multiply the digits by.
    let shift = power.saturating_add(9).saturating_sub(i32::try_from(fraction.len()).unwrap_or(i32::MAX));
    if digits.is_empty() {
        return 0;
    }
    let length = i32::try_from(digits.len()).unwrap_or(i32::MAX);
    if length.saturating_add(shift) > 30 {
        return MAX;
    }
    // Keep as many digits as cannot overflow with the largest factor. The rest only affect rounding.
    let kept = digits.len().min(20);
    let dropped = i32::try_from(digits.len() - kept).unwrap_or(i32::MAX);
    let mut value: i128 = digits[..kept].parse().unwrap_or(MAX);
    let shift = shift.saturating_add(dropped);
    value = value.saturating_mul(factor);
    let is_more = digits[kept..].bytes().any(|digit| digit != b'0');
    match u32::try_from(shift) {
        Ok(shift) => value = value.saturating_mul(10i128.checked_pow(shift).unwrap_or(i128::MAX)),
        Err(_) => match 10i128.checked_pow(shift.unsigned_abs()) {
            Some(by) => value = value / by + i128::from(value % by != 0 || is_more),
            None => value = 1,
        },
    }
    value.min(MAX)
}

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let quantity = |value: i128| Ok(Value::Opaque(Opaque::Quantity(Quantity(value.clamp(-SUM_MAX, SUM_MAX)))));
    let (own, rest) = match (name, args) {
        ("quantity", [Value::String(text)]) => {
            return Some(Quantity::parse(text).map_or_else(failed, |found| quantity(found.0)));
        }
        ("isQuantity", [Value::String(text)]) => return Some(Ok(Value::Bool(Quantity::parse(text).is_ok()))),
        (_, [Value::Opaque(Opaque::Quantity(own)), rest @ ..]) => (*own, rest),
        _ => return None,
    };
    Some(match (name, rest) {
        ("sign", []) => Ok(Value::Int(own.0.signum() as i64)),
        ("isInteger", []) => Ok(Value::Bool(own.whole().is_some())),
        ("asInteger", []) => {
            own.whole().map_or_else(|| failed("cannot convert value to integer"), |number| Ok(Value::Int(number)))
        }
        ("asApproximateFloat", []) => Ok(Value::Double(own.0 as f64 / NANO as f64)),
        (_, [Value::Opaque(Opaque::Quantity(other))]) => match name {
            "isGreaterThan" => Ok(Value::Bool(own > *other)),
            "isLessThan" => Ok(Value::Bool(own < *other)),
            "compareTo" => Ok(Value::Int(own.cmp(other) as i64)),
            "add" => quantity(own.0 + other.0),
            "sub" => quantity(own.0 - other.0),
            _ => return None,
        },
        ("add", [Value::Int(other)]) => quantity(own.0 + i128::from(*other) * NANO),
        ("sub", [Value::Int(other)]) => quantity(own.0 - i128::from(*other) * NANO),
        ("isGreaterThan" | "isLessThan" | "compareTo" | "add" | "sub", _) => no_overload(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_parse_as_in_kubernetes() {
        for (text, nanos) in [
            ("1.5G", Some(1_500_000_000 * NANO)),
            ("1Ki", Some(1024 * NANO)),
            ("0.5Ki", Some(512 * NANO)),
            ("100m", Some(NANO / 10)),
            ("-1", Some(-NANO)),
            ("2e3", Some(2000 * NANO)),
            ("1E", Some(1_000_000_000_000_000_000 * NANO)),
            ("1n", Some(1)),
            ("0.1n", Some(1)),
            (".5", Some(NANO / 2)),
            ("9999999999999999999999999999999999999G", Some(MAX)),
            ("0.00000000000000000000000000000000000000000000000001", Some(1)),
            ("200K", None),
            ("Three", None),
            ("Mi", None),
            ("1,3G", None),
            ("", None),
            ("1.2.3", None),
        ] {
            assert_eq!(Quantity::parse(text).ok(), nanos.map(Quantity), "{text}");
        }
    }
}
