//! The implementations of functions and operators, and their costs (`pkg/cel/library/cost.go`).
//!
//! Pure, except for permission checks, which the caller's authorizer answers. Called by `eval`. The arguments have the
//! types that `check` inferred, or any type where that was `dyn`.

pub(super) mod authz;
mod basics;
mod formats;
mod lists;
mod net;
pub(super) mod quantity;
pub(super) mod strings;
pub(super) mod time;
pub(super) mod urls;
mod versions;

use super::eval::{Meter, no_overload};
use super::value::{Opaque, Value};
use super::{RUN_COST_MAX, RunError};

type Done<'a> = Result<Value<'a>, RunError>;

/// The cost for each character of a string, and of a pattern.
const LETTER: f64 = 0.1;
const PATTERN: f64 = 0.25;

/// Calls a function or an operator.
pub(super) fn call<'a>(name: &str, args: &[Value<'a>], meter: &mut Meter) -> Done<'a> {
    // Ordered by how often they are used.
    let found = basics::call(name, args, meter)
        .or_else(|| strings::call(name, args, meter))
        .or_else(|| lists::call(name, args, meter))
        .or_else(|| time::call(name, args))
        .or_else(|| quantity::call(name, args))
        .or_else(|| urls::call(name, args))
        .or_else(|| net::call(name, args))
        .or_else(|| versions::call(name, args))
        .or_else(|| formats::call(name, args))
        .or_else(|| authz::call(name, args));
    found.unwrap_or_else(no_overload)
}

fn letters(count: u64, factor: f64) -> u64 {
    (count as f64 * factor * LETTER).ceil() as u64
}

/// The cost of a call, computed before it runs.
pub(super) fn cost(name: &str, args: &[Value<'_>]) -> u64 {
    let size = |n: usize| args.get(n).map_or(0, Value::size);
    let is_text = |n: usize| matches!(args.get(n), Some(Value::String(_) | Value::Bytes(_)));
    match name {
        // The per-run limit allows two checks.
        "check" => 350_000,
        "fieldSelector" | "labelSelector" => 10 + letters(size(1), 1.0) + (size(1) as f64 * 0.5 * 50.0).ceil() as u64,
        "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" | "includes" => {
            let mut cost = 0;
            if let Some(value) = args.first() {
                walk(value, &mut cost);
            }
            cost
        }
        "url"
        | "isURL"
        | "lowerAscii"
        | "upperAscii"
        | "substring"
        | "trim"
        | "jsonpatch.escapeKey"
        | "cidr"
        | "isIP"
        | "isCIDR"
        | "quantity"
        | "isQuantity"
        | "semver"
        | "isSemver"
        | "startsWith"
        | "endsWith"
        | "strings.quote"
        | "format" => letters(size(0), 1.0),
        "ip" if is_text(0) => letters(size(0), 1.0),
        "replace" | "split" | "ip.isCanonical" => letters(size(0), 2.0),
        "matches" | "find" | "findAll" => strings::search_cost(size(0) as usize, size(1) as usize),
        "contains" => letters(size(0), 1.0) * letters(size(1), 1.0),
        "containsIP" => letters(2 * size(0), 1.0) + if is_text(1) { letters(size(1), 1.0) } else { 0 },
        "containsCIDR" => {
            letters(2 * size(0), 1.0) + letters(size(0), 1.0) + 1 + if is_text(1) { letters(size(1), 1.0) } else { 0 }
        }
        "validate" => match args.first() {
            Some(Value::Opaque(Opaque::Format(format))) => {
                strings::search_cost(size(1) as usize, formats::length(format))
            }
            _ => 1,
        },
        "@in" => size(1),
        "_==_" | "_!=_" => match args.first() {
            Some(Value::Opaque(_)) => 1,
            _ => letters(size(0).min(size(1)), 1.0).max(1),
        },
        "_<_" | "_<=_" | "_>_" | "_>=_" if is_text(0) => letters(size(0).min(size(1)), 1.0),
        "_+_" if is_text(0) => letters(size(0) + size(1), 1.0),
        "bytes" | "string" if is_text(0) => letters(size(0), 1.0),
        "sort" | "distinct" | "reverse" | "slice" | "flatten" => 10 + size(0),
        "sets.contains" | "sets.equivalent" | "sets.intersects" => size(0).saturating_mul(size(1)).max(1),
        _ => 1,
    }
}

/// Adds the cost of traversing a value. Stops early once the cost exceeds the limit.
fn walk(value: &Value<'_>, cost: &mut u64) {
    if *cost > RUN_COST_MAX {
        return;
    }
    match value {
        Value::String(_) | Value::Bytes(_) => *cost += (value.size() as f64 * LETTER) as u64,
        Value::List(items) if items.len() > 0 => {
            for item in items.iter() {
                match item {
                    Ok(item) => walk(&item, cost),
                    Err(_) => *cost += 1,
                }
            }
        }
        Value::Map(entries) => {
            for key in entries.keys() {
                *cost += 1;
                if let Ok(Some(value)) = entries.get(&key) {
                    walk(&value, cost);
                }
            }
        }
        _ => *cost += 1,
    }
}
