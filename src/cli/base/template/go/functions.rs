//! The functions of `-o go-template=`: the common ones from Go's text/template, and kubectl's `base64decode`.

use std::cmp::Ordering;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::go_text;

/// Maximum padding width of `printf`, in characters.
const WIDTH_MAX: usize = 1000;

/// Returns whether a value is true in Go's sense, that is, not empty.
pub fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is) => *is,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Calls a function.
pub fn call(name: &str, arguments: &[Value]) -> Result<Value, String> {
    let wrong = || format!("wrong number of args for {name}: got {}", arguments.len());
    let first = || arguments.first().ok_or_else(wrong);
    Ok(match name {
        "and" => arguments.iter().find(|value| !is_true(value)).or(arguments.last()).ok_or_else(wrong)?.clone(),
        "or" => arguments.iter().find(|value| is_true(value)).or(arguments.last()).ok_or_else(wrong)?.clone(),
        "not" => (!is_true(first()?)).into(),
        "eq" => match arguments {
            [first, others @ ..] if !others.is_empty() => {
                others.iter().any(|other| compare(first, other).is_eq()).into()
            }
            _ => return Err(wrong()),
        },
        "ne" | "lt" | "le" | "gt" | "ge" => {
            let [a, b] = arguments else { return Err(wrong()) };
            let order = compare(a, b);
            match name {
                "ne" => order.is_ne(),
                "lt" => order.is_lt(),
                "le" => order.is_le(),
                "gt" => order.is_gt(),
                _ => order.is_ge(),
            }
            .into()
        }
        "len" => match first()? {
            Value::String(text) => text.len(),
            Value::Array(items) => items.len(),
            Value::Object(map) => map.len(),
            other => return Err(format!("len of {}", go_text(other))),
        }
        .into(),
        "index" => {
            let mut value = first()?;
            for key in &arguments[1..] {
                value = match (value, key) {
                    (Value::Array(items), Value::Number(at)) => {
                        let item = at.as_u64().and_then(|at| items.get(usize::try_from(at).ok()?));
                        item.ok_or_else(|| format!("error calling index: index out of range: {at}"))?
                    }
                    (Value::Object(map), Value::String(key)) => map.get(key).unwrap_or(&Value::Null),
                    (Value::Null, _) => return Err("error calling index: index of untyped nil".to_owned()),
                    (_, key) => return Err(format!("error calling index: cannot index with {}", go_text(key))),
                };
            }
            value.clone()
        }
        "slice" => {
            let whole = first()?;
            let ends = arguments[1..].iter().map(|at| at.as_u64().and_then(|at| usize::try_from(at).ok()));
            let ends: Vec<usize> = ends.collect::<Option<_>>().ok_or("error calling slice: invalid slice index")?;
            let range = |length: usize| ends.first().copied().unwrap_or(0)..ends.get(1).copied().unwrap_or(length);
            let part = match whole {
                Value::String(text) => text.get(range(text.len())).map(Value::from),
                Value::Array(items) => items.get(range(items.len())).map(Value::from),
                other => return Err(format!("error calling slice: can't slice {}", go_text(other))),
            };
            part.ok_or("error calling slice: index out of range")?
        }
        // A kubectl extension: tests whether these keys exist.
        "exists" => {
            let object = first()?;
            let found = arguments[1..].iter().try_fold(object, |value, key| match key {
                Value::String(key) => value.get(key.as_str()),
                key => value.get(usize::try_from(key.as_u64()?).ok()?),
            });
            found.is_some().into()
        }
        "print" => arguments.iter().map(go_text).collect::<String>().into(),
        "println" => format!("{}\n", arguments.iter().map(go_text).collect::<Vec<_>>().join(" ")).into(),
        "printf" => match arguments {
            [Value::String(format), values @ ..] => printf(format, values)?.into(),
            _ => return Err(wrong()),
        },
        "base64decode" => {
            let bytes = STANDARD.decode(go_text(first()?)).map_err(|why| format!("base64decode: {why}"))?;
            String::from_utf8_lossy(&bytes).into_owned().into()
        }
        _ => {
            return Err(format!(
                "function \"{name}\" not defined; available: and, or, not, eq, ne, lt, le, gt, ge, len, index, slice, exists, print, println, printf, base64decode"
            ));
        }
    })
}

/// Compares numbers numerically and other values as text.
fn compare(a: &Value, b: &Value) -> Ordering {
    match (a.as_f64(), b.as_f64()) {
        (Some(a), Some(b)) => a.total_cmp(&b),
        _ => go_text(a).cmp(&go_text(b)),
    }
}

/// `%s`, `%v`, `%d`, `%q`, `%t` and `%%`, with a width, `-` and `0`.
fn printf(format: &str, values: &[Value]) -> Result<String, String> {
    let (mut out, mut rest, mut values) = (String::new(), format, values.iter());
    while let Some(at) = rest.find('%') {
        out.push_str(&rest[..at]);
        let directive = &rest[at + 1..];
        let end = directive
            .find(|c: char| !c.is_ascii_digit() && c != '-')
            .ok_or_else(|| format!("printf: {format:?} ends with an incomplete verb"))?;
        let (flags, verb) = directive.split_at(end);
        let letter = verb.chars().next().unwrap_or('%');
        rest = &verb[letter.len_utf8()..];
        if letter == '%' {
            out.push('%');
            continue;
        }
        let value = values.next().ok_or_else(|| format!("printf: too few arguments for {format:?}"))?;
        let text = match letter {
            's' | 'v' | 'd' | 't' => go_text(value),
            'q' => Value::String(go_text(value)).to_string(),
            other => return Err(format!("printf: %{other} is not supported; use %s, %v, %d, %q or %t")),
        };
        let digits = flags.trim_start_matches('-');
        let width = if digits.is_empty() { 0 } else { digits.parse().unwrap_or(usize::MAX).min(WIDTH_MAX) };
        out.push_str(&match (flags.starts_with('-'), digits.starts_with('0')) {
            (true, _) => format!("{text:<width$}"),
            (false, true) => format!("{text:0>width$}"),
            (false, false) => format!("{text:>width$}"),
        });
    }
    out.push_str(rest);
    Ok(out)
}
