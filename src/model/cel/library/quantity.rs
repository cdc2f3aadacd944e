//! Kubernetes quantities (`1.5Gi`, `200k`, `2e3`) in expressions.
//!
//! They are stored exactly in nano units.

use phalanx_sys::quantity::{NANO, QuantityError, WHOLE_MAX, parse};

use super::super::eval::{failed, no_overload};
use super::super::value::{Opaque, Value};
use super::Done;

/// Larger quantities are capped to this, and then do not count as integers.
const MAX: i128 = WHOLE_MAX * NANO;
/// Sums saturate at this value.
const SUM_MAX: i128 = i128::MAX / 4;

/// A quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quantity(i128);

impl Quantity {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match parse(text) {
            Ok((nanos, _)) => Ok(Self(nanos)),
            // Expressions report a malformed number as a format error.
            Err(QuantityError::Number) => Err(QuantityError::Format.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn whole(self) -> Option<i64> {
        (self.0 % NANO == 0 && self.0.abs() < MAX).then_some((self.0 / NANO) as i64)
    }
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
