//! CEL's built-in operators, conversions and optional values.

use std::cmp::Ordering;
use std::sync::Arc;

use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

use super::super::RunError;
use super::super::eval::{Meter, at, failed, must_be_at, no_overload};
use super::super::value::{Opaque, Text, Value};
use super::Done;
use super::time::{self, Moment};

const OVERFLOW: &str = "integer overflow";

pub(super) fn call<'a>(name: &str, args: &[Value<'a>], meter: &mut Meter) -> Option<Done<'a>> {
    let bool = |value: Result<bool, RunError>| value.map(Value::Bool);
    Some(match (name, args) {
        ("_==_", [a, b]) => bool(a.equals(b, meter)),
        ("_!=_", [a, b]) => bool(a.equals(b, meter).map(|same| !same)),
        ("_<_", [a, b]) => ordered(a, b, Ordering::is_lt),
        ("_<=_", [a, b]) => ordered(a, b, Ordering::is_le),
        ("_>_", [a, b]) => ordered(a, b, Ordering::is_gt),
        ("_>=_", [a, b]) => ordered(a, b, Ordering::is_ge),
        ("!_", [Value::Bool(value)]) => Ok(Value::Bool(!value)),
        ("_[_]", [Value::Optional(of), index]) => optional_at(of.as_deref(), index),
        ("_[_]", [of, index]) => must_be_at(of, index),
        ("_[?_]", [Value::Optional(of), index]) => optional_at(of.as_deref(), index),
        ("_[?_]", [of, index]) => optional_at(Some(of), index),
        ("@in", [wanted, Value::List(items)]) => bool(items.has(wanted, meter)),
        ("@in", [wanted, Value::Map(entries)]) => match wanted.key() {
            Some(key) => entries.get(&key).map(|found| Value::Bool(found.is_some())),
            None => Ok(Value::Bool(false)),
        },
        ("_+_", [a, b]) => plus(a, b, meter),
        ("_-_" | "_*_" | "_/_" | "_%_", [a, b]) => reckon(name, a, b),
        ("-_", [Value::Int(value)]) => {
            value.checked_neg().map_or_else(|| failed(OVERFLOW), |value| Ok(Value::Int(value)))
        }
        ("-_", [Value::Double(value)]) => Ok(Value::Double(-value)),
        ("size", [Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_)]) => {
            Ok(Value::Int(args[0].size() as i64))
        }
        ("type", [value]) => Ok(Value::Type(value.type_name())),
        ("dyn", [value]) => Ok(value.clone()),
        ("bool" | "int" | "uint" | "double" | "string" | "bytes", [value]) => convert(name, value),
        ("timestamp", [value]) => match value {
            Value::Timestamp(_) => Ok(value.clone()),
            Value::Int(seconds) => Timestamp::from_second(*seconds)
                .map_or_else(|_| failed("timestamp overflow"), |at| Ok(Value::Timestamp(at.into()))),
            Value::String(text) => match time::timestamp(text) {
                Some(at) => Ok(Value::Timestamp(at)),
                None => {
                    failed(format!("type conversion error from 'string' to 'google.protobuf.Timestamp': {:?}", &**text))
                }
            },
            _ => no_overload(),
        },
        ("duration", [value]) => match value {
            Value::Duration(_) => Ok(value.clone()),
            Value::Int(nanoseconds) => Ok(Value::Duration(SignedDuration::from_nanos(*nanoseconds))),
            Value::String(text) => match time::duration(text) {
                Some(duration) => Ok(Value::Duration(duration)),
                None => {
                    failed(format!("type conversion error from 'string' to 'google.protobuf.Duration': {:?}", &**text))
                }
            },
            _ => no_overload(),
        },
        ("optional.of", [value]) => Ok(Value::some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => {
            Ok(if is_zero(value) { Value::Optional(None) } else { Value::some(value.clone()) })
        }
        ("optional.none", []) => Ok(Value::Optional(None)),
        ("hasValue", [Value::Optional(held)]) => Ok(Value::Bool(held.is_some())),
        ("value", [Value::Optional(held)]) => match held {
            Some(held) => Ok(Value::clone(held)),
            None => failed("optional.none() dereference"),
        },
        ("or", [held @ Value::Optional(first), other @ Value::Optional(_)]) => {
            Ok(if first.is_some() { held.clone() } else { other.clone() })
        }
        ("orValue", [Value::Optional(held), other]) => Ok(held.as_deref().unwrap_or(other).clone()),
        _ => return None,
    })
}

fn ordered<'a>(a: &Value<'a>, b: &Value<'a>, holds: fn(Ordering) -> bool) -> Done<'a> {
    match (a.order(b), a, b) {
        (Some(order), _, _) => Ok(Value::Bool(holds(order))),
        // NaN is neither less nor greater than anything.
        (None, Value::Double(_), Value::Double(_) | Value::Int(_) | Value::Uint(_))
        | (None, Value::Int(_) | Value::Uint(_), Value::Double(_)) => Ok(Value::Bool(false)),
        _ => no_overload(),
    }
}

fn optional_at<'a>(of: Option<&Value<'a>>, index: &Value<'a>) -> Done<'a> {
    let found = of.map_or(Ok(None), |of| at(of, index))?;
    Ok(Value::Optional(found.map(Arc::new)))
}

fn plus<'a>(a: &Value<'a>, b: &Value<'a>, meter: &mut Meter) -> Done<'a> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => {
            meter.make(a.len() + b.len())?;
            Ok(Value::String(Text::from([&**a, &**b].concat())))
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            meter.make(a.len() + b.len())?;
            Ok(Value::Bytes([&**a, &**b].concat().into()))
        }
        (Value::List(a), Value::List(b)) => {
            meter.make_items(a.len() + b.len())?;
            a.plus(b, meter).map(Value::list)
        }
        _ => reckon("_+_", a, b),
    }
}

fn reckon<'a>(name: &str, a: &Value<'a>, b: &Value<'a>) -> Done<'a> {
    let time = |found: Option<SignedDuration>| {
        found.map_or_else(|| failed("duration overflow"), |found| Ok(Value::Duration(found)))
    };
    let moment = |found: Result<Timestamp, jiff::Error>, offset: Offset| {
        found.map_or_else(|_| failed("timestamp overflow"), |at| Ok(Value::Timestamp(Moment { at, offset })))
    };
    match (a, b) {
        (Value::Int(a), Value::Int(b)) => {
            let found = match name {
                "_+_" => a.checked_add(*b),
                "_-_" => a.checked_sub(*b),
                "_*_" => a.checked_mul(*b),
                "_/_" if *b == 0 => return failed("division by zero"),
                "_/_" => a.checked_div(*b),
                _ if *b == 0 => return failed("modulus by zero"),
                _ => a.checked_rem(*b),
            };
            found.map_or_else(|| failed(OVERFLOW), |found| Ok(Value::Int(found)))
        }
        (Value::Uint(a), Value::Uint(b)) => {
            let found = match name {
                "_+_" => a.checked_add(*b),
                "_-_" => a.checked_sub(*b),
                "_*_" => a.checked_mul(*b),
                "_/_" if *b == 0 => return failed("division by zero"),
                "_/_" => a.checked_div(*b),
                _ if *b == 0 => return failed("modulus by zero"),
                _ => a.checked_rem(*b),
            };
            found.map_or_else(|| failed("unsigned integer overflow"), |found| Ok(Value::Uint(found)))
        }
        (Value::Double(a), Value::Double(b)) => Ok(Value::Double(match name {
            "_+_" => a + b,
            "_-_" => a - b,
            "_*_" => a * b,
            "_/_" => a / b,
            _ => return no_overload(),
        })),
        (Value::Duration(a), Value::Duration(b)) => match name {
            "_+_" => time(a.checked_add(*b)),
            "_-_" => time(a.checked_sub(*b)),
            _ => no_overload(),
        },
        (Value::Timestamp(from), Value::Duration(by)) => match name {
            "_+_" => moment(from.at.checked_add(*by), from.offset),
            "_-_" => moment(from.at.checked_sub(*by), from.offset),
            _ => no_overload(),
        },
        (Value::Duration(by), Value::Timestamp(from)) if name == "_+_" => moment(from.at.checked_add(*by), from.offset),
        (Value::Timestamp(a), Value::Timestamp(b)) if name == "_-_" => Ok(Value::Duration(a.at.duration_since(b.at))),
        _ => no_overload(),
    }
}

fn convert<'a>(to: &str, value: &Value<'a>) -> Done<'a> {
    if value.type_name() == to {
        return Ok(value.clone());
    }
    let wrong = |text: &str| failed(format!("type conversion error from 'string' to '{to}': {text:?}"));
    match (to, value) {
        ("bool", Value::String(text)) => match &**text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(Value::Bool(false)),
            other => wrong(other),
        },
        ("int", Value::String(text)) => text.parse().map_or_else(|_| wrong(text), |number| Ok(Value::Int(number))),
        ("int", Value::Uint(number)) => {
            i64::try_from(*number).map_or_else(|_| failed(OVERFLOW), |number| Ok(Value::Int(number)))
        }
        ("int", Value::Double(number)) => match *number {
            number if number > -9_223_372_036_854_775_808.0 && number < 9_223_372_036_854_775_808.0 => {
                Ok(Value::Int(number as i64))
            }
            _ => failed(OVERFLOW),
        },
        ("int", Value::Timestamp(moment)) => Ok(Value::Int(moment.at.as_second())),
        ("int", Value::Duration(duration)) => {
            i64::try_from(duration.as_nanos()).map_or_else(|_| failed(OVERFLOW), |number| Ok(Value::Int(number)))
        }
        ("uint", Value::String(text)) => text.parse().map_or_else(|_| wrong(text), |number| Ok(Value::Uint(number))),
        ("uint", Value::Int(number)) => u64::try_from(*number)
            .map_or_else(|_| failed("unsigned integer overflow"), |number| Ok(Value::Uint(number))),
        ("uint", Value::Double(number)) => match *number {
            number if (0.0..18_446_744_073_709_551_616.0).contains(&number) => Ok(Value::Uint(number as u64)),
            _ => failed("unsigned integer overflow"),
        },
        ("double", Value::String(text)) => {
            text.parse().map_or_else(|_| wrong(text), |number| Ok(Value::Double(number)))
        }
        ("double", Value::Int(number)) => Ok(Value::Double(*number as f64)),
        ("double", Value::Uint(number)) => Ok(Value::Double(*number as f64)),
        ("bytes", Value::String(text)) => Ok(Value::Bytes(text.as_bytes().into())),
        ("string", value) => written(value).map_or_else(no_overload, |text| Ok(Value::String(text.into()))),
        _ => no_overload(),
    }
}

/// The result of `string(value)`, or `None` if the type has no conversion.
pub(super) fn written(value: &Value<'_>) -> Option<String> {
    Some(match value {
        Value::String(text) => text.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Double(number) => double(*number),
        Value::Bytes(bytes) => str::from_utf8(bytes).ok()?.to_owned(),
        Value::Timestamp(moment) => moment.to_string(),
        Value::Duration(duration) => time::written(*duration),
        Value::Type(name) => (*name).to_owned(),
        Value::Opaque(Opaque::Ip(address)) => address.to_string(),
        Value::Opaque(Opaque::Cidr(address, length)) => format!("{address}/{length}"),
        _ => return None,
    })
}

/// Formats a double as Go does: the shortest form, with an exponent for very large and very small numbers.
pub(super) fn double(number: f64) -> String {
    match number {
        number if number.is_nan() => "NaN".to_owned(),
        number if number.is_infinite() => if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned(),
        number if number != 0.0 && !(1e-4..1e6).contains(&number.abs()) => {
            let (digits, exponent) =
                format!("{number:e}").split_once('e').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap_or_default();
            let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', &*exponent), |rest| ('-', rest));
            format!("{digits}e{sign}{exponent:0>2}")
        }
        number => number.to_string(),
    }
}

fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Optional(None) => true,
        Value::Bool(value) => !value,
        Value::Int(number) => *number == 0,
        Value::Uint(number) => *number == 0,
        Value::Double(number) => *number == 0.0,
        Value::Duration(duration) => duration.is_zero(),
        Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_) => value.size() == 0,
        _ => false,
    }
}
