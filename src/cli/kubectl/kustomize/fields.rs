//! Accesses fields by paths such as `spec/template/metadata/labels`, visiting every item of a list on the way.

use serde_json::{Map, Value};

use super::file::Texts;

/// Calls `change` with each value at a path.
pub fn visit(value: &mut Value, path: &str, change: &mut dyn FnMut(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| visit(item, path, change)),
        Value::Object(fields) => {
            let (step, rest) = split(path);
            match (fields.get_mut(step), rest) {
                (Some(next), Some(rest)) => visit(next, rest, change),
                (Some(next), None) => change(next),
                (None, _) => {}
            }
        }
        _ => {}
    }
}

/// Sets entries of the map at a path. With `create`, a missing map is created; after a segment that ends in `[]`, only
/// within an existing list.
pub fn put(value: &mut Value, path: &str, create: bool, entries: &Texts) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| put(item, path, create, entries)),
        Value::Object(fields) => {
            let (step, rest) = split(path);
            let name = step.strip_suffix("[]").unwrap_or(step);
            if fields.get(name).is_none_or(Value::is_null) {
                if !create || name.len() < step.len() {
                    return;
                }
                fields.insert(name.to_owned(), Value::Object(Map::new()));
            }
            match (fields.get_mut(name), rest) {
                (Some(next), Some(rest)) => put(next, rest, create, entries),
                (Some(Value::Object(map)), None) => {
                    map.extend(entries.iter().map(|(key, value)| (key.clone(), value.as_str().into())));
                }
                _ => {}
            }
        }
        _ => {}
    }
}

fn split(path: &str) -> (&str, Option<&str>) {
    match path.split_once('/') {
        Some((step, rest)) => (step, Some(rest)),
        None => (path, None),
    }
}
