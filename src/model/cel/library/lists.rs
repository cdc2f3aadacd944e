//! Lists: Kubernetes' library, and CEL's own for lists (version 3) and sets.

use std::cmp::Ordering;
use std::sync::Arc;

use super::super::RunError;
use super::super::eval::{Meter, failed, no_overload};
use super::super::value::{Items, Value, are_ordered};
use super::{Done, basics};

/// The maximum depth that `flatten` descends.
const DEPTH_MAX: i64 = 64;

pub(super) fn call<'a>(name: &str, args: &[Value<'a>], meter: &mut Meter) -> Option<Done<'a>> {
    let items = match args {
        [Value::List(items), ..] => items,
        [Value::Int(count)] if name == "lists.range" => return Some(range(*count, meter)),
        [own, wanted] if name == "includes" => return Some(own.equals(wanted, meter).map(Value::Bool)),
        _ => return None,
    };
    Some(match (name, &args[1..]) {
        ("includes", [wanted]) => items.has(wanted, meter).map(Value::Bool),
        ("indexOf", [wanted]) => index_of(items, wanted, false, meter),
        ("lastIndexOf", [wanted]) => index_of(items, wanted, true, meter),
        ("isSorted", []) => all(items).and_then(|all| match are_ordered(&all) {
            true => Ok(Value::Bool(all.windows(2).all(|pair| pair[0].order(&pair[1]) != Some(Ordering::Greater)))),
            false => no_overload(),
        }),
        ("sum", []) => all(items).and_then(|all| {
            let mut all = all.into_iter();
            let first = all.next().unwrap_or(Value::Int(0));
            all.try_fold(first, |sum, item| basics::call("_+_", &[sum, item], meter).unwrap_or_else(no_overload))
        }),
        ("min", []) => extreme(items, name, Ordering::Less),
        ("max", []) => extreme(items, name, Ordering::Greater),
        ("first", []) => items.get(0).map(|item| Value::Optional(item.map(Arc::new))),
        ("last", []) => match items.len() {
            0 => Ok(Value::Optional(None)),
            count => items.get(count - 1).map(|item| Value::Optional(item.map(Arc::new))),
        },
        ("optional.unwrap" | "unwrapOpt", []) => all(items).and_then(|all| {
            let held = all.into_iter().filter_map(|item| match item {
                Value::Optional(None) => None,
                Value::Optional(Some(item)) => Some(Ok(Value::clone(&item))),
                _ => Some(no_overload()),
            });
            held.collect::<Result<_, _>>().map(Value::list)
        }),
        ("reverse", []) => made(items, meter, |all| all.reverse()),
        ("distinct", []) => distinct(items, meter),
        ("sort", []) => all(items).and_then(|mut all| {
            if !are_ordered(&all) {
                return failed("list elements must be comparable");
            }
            meter.make_items(all.len())?;
            all.sort_by(|a, b| a.order(b).unwrap_or(Ordering::Equal));
            Ok(Value::list(all))
        }),
        ("slice", [Value::Int(from), Value::Int(to)]) => {
            let count = items.len() as i64;
            match (*from, *to) {
                (from, to) if from < 0 || to < 0 => {
                    failed(format!("cannot slice({from}, {to}), negative indexes not supported"))
                }
                (from, to) if from > to => {
                    failed(format!("cannot slice({from}, {to}), start index must be less than or equal to end index"))
                }
                (from, to) if to > count => failed(format!("cannot slice({from}, {to}), list is length {count}")),
                (from, to) => made(items, meter, |all| {
                    all.truncate(to as usize);
                    all.drain(..from as usize);
                }),
            }
        }
        ("flatten", []) => flat(items, 1, meter),
        ("flatten", [Value::Int(depth)]) if *depth < 0 => failed("level must be non-negative"),
        ("flatten", [Value::Int(depth)]) => flat(items, (*depth).min(DEPTH_MAX), meter),
        ("sets.contains", [Value::List(part)]) => contains(items, part, meter).map(Value::Bool),
        ("sets.equivalent", [Value::List(other)]) => {
            contains(items, other, meter).and_then(|is_part| Ok(Value::Bool(is_part && contains(other, items, meter)?)))
        }
        ("sets.intersects", [Value::List(other)]) => intersects(items, other, meter).map(Value::Bool),
        _ => return None,
    })
}

fn all<'a>(items: &Items<'a>) -> Result<Vec<Value<'a>>, RunError> {
    items.iter().collect()
}

/// Copies the items into a new list and applies `change` to it.
fn made<'a>(items: &Items<'a>, meter: &mut Meter, change: impl FnOnce(&mut Vec<Value<'a>>)) -> Done<'a> {
    meter.make_items(items.len())?;
    let mut all = all(items)?;
    change(&mut all);
    Ok(Value::list(all))
}

fn range<'a>(count: i64, meter: &mut Meter) -> Done<'a> {
    let count = count.max(0);
    meter.charge(count as u64)?;
    meter.make_items(usize::try_from(count).unwrap_or(usize::MAX))?;
    Ok(Value::list((0..count).map(Value::Int).collect()))
}

fn index_of<'a>(items: &Items<'a>, wanted: &Value<'a>, last: bool, meter: &mut Meter) -> Done<'a> {
    let mut found = -1;
    for (n, item) in items.iter().enumerate() {
        if item?.equals(wanted, meter)? {
            found = n as i64;
            if !last {
                break;
            }
        }
    }
    Ok(Value::Int(found))
}

fn extreme<'a>(items: &Items<'a>, name: &str, wanted: Ordering) -> Done<'a> {
    let mut found: Option<Value<'a>> = None;
    for item in items.iter() {
        let item = item?;
        let is_better = match &found {
            None => true,
            Some(known) => match item.order(known) {
                Some(order) => order == wanted,
                None => return no_overload(),
            },
        };
        if is_better {
            found = Some(item);
        }
    }
    found.map_or_else(|| failed(format!("{name} called on empty list")), Ok)
}

/// Removes duplicates, keeping the first occurrence. Each comparison is charged.
fn distinct<'a>(items: &Items<'a>, meter: &mut Meter) -> Done<'a> {
    let mut found: Vec<Value<'a>> = vec![];
    for item in items.iter() {
        let item = item?;
        meter.charge(1 + found.len() as u64 / 10)?;
        let mut is_new = true;
        for known in &found {
            if known.equals(&item, meter)? {
                is_new = false;
                break;
            }
        }
        if is_new {
            meter.make_items(1)?;
            found.push(item);
        }
    }
    Ok(Value::list(found))
}

fn flat<'a>(items: &Items<'a>, depth: i64, meter: &mut Meter) -> Done<'a> {
    fn add<'a>(items: &Items<'a>, depth: i64, into: &mut Vec<Value<'a>>, meter: &mut Meter) -> Result<(), RunError> {
        meter.charge_visits(1)?;
        for item in items.iter() {
            match item? {
                Value::List(within) if depth > 0 => add(&within, depth - 1, into, meter)?,
                item => {
                    meter.charge(1)?;
                    meter.make_items(1)?;
                    into.push(item);
                }
            }
        }
        Ok(())
    }
    let mut all = vec![];
    add(items, depth, &mut all, meter)?;
    Ok(Value::list(all))
}

/// Whether `items` contains every item of `part`.
fn contains<'a>(items: &Items<'a>, part: &Items<'a>, meter: &mut Meter) -> Result<bool, RunError> {
    for item in part.iter() {
        if !items.has(&item?, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn intersects<'a>(items: &Items<'a>, other: &Items<'a>, meter: &mut Meter) -> Result<bool, RunError> {
    for item in items.iter() {
        if other.has(&item?, meter)? {
            return Ok(true);
        }
    }
    Ok(false)
}
