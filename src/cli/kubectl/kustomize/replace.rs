//! Applies `replacements`, which copy a value from one object to fields of others.

use phalanx_api::yaml;
use phalanx_cli_base::CliError;
use serde_json::{Map, Value};

use super::file::{FieldOptions, Replacement, Selector, Source, without_nulls};
use super::files::Folder;
use super::item::{Chooser, Item};

/// The default field path.
const USUAL_FIELD: &str = "metadata.name";

/// Applies replacements in order.
///
/// # Errors
/// A source matches no object or several, or a field is missing.
pub fn replace(items: &mut [Item], wanted: &[Replacement], folder: &Folder<'_>) -> Result<(), CliError> {
    for replacement in wanted {
        if replacement.path.is_empty() {
            one(items, replacement)?;
            continue;
        }
        for replacement in read(&replacement.path, folder)? {
            one(items, &replacement)?;
        }
    }
    Ok(())
}

/// The replacements of a file: one, or a list.
fn read(path: &str, folder: &Folder<'_>) -> Result<Vec<Replacement>, CliError> {
    let failed = |what: String| CliError::new(format!("{}: {what}", folder.shown(path)));
    let documents = yaml::documents(&folder.text(path)?).map_err(|error| failed(error.to_string()))?;
    let all = documents.into_iter().flat_map(|(document, _)| match document {
        Value::Array(items) => items,
        other => vec![other],
    });
    all.map(|value| {
        let value = match value {
            Value::Object(fields) => Value::Object(without_nulls(fields)),
            other => other,
        };
        phalanx_yaml::of_value(value).map_err(|error| failed(error.to_string()))
    })
    .collect()
}

fn one(items: &mut [Item], replacement: &Replacement) -> Result<(), CliError> {
    let failed = |what: String| CliError::new(format!("replacements: {what}"));
    let Some(source) = &replacement.source else { return Err(failed("a replacement has no source".to_owned())) };
    let value = value_of(items, source).map_err(|error| failed(error.to_string()))?;
    for target in &replacement.targets {
        let chosen = Chooser::new(&target.select)?;
        let rejected = target.reject.iter().map(Chooser::new).collect::<Result<Vec<_>, _>>()?;
        let usual = [USUAL_FIELD.to_owned()];
        let paths = if target.field_paths.is_empty() { &usual[..] } else { target.field_paths.as_slice() };
        for item in items.iter_mut() {
            if !chosen.chooses(item) || rejected.iter().any(|rejected| rejected.chooses(item)) {
                continue;
            }
            for path in paths {
                let steps = steps(path);
                let mut problem = None;
                let found = item.change(|object| {
                    at(
                        object,
                        &steps,
                        target.options.create,
                        &mut |field| match written(field, &value, &target.options) {
                            Ok(next) => *field = next,
                            Err(what) => problem = Some(what),
                        },
                    )
                });
                if let Some(what) = problem {
                    return Err(failed(format!("{path} of {}: {what}", item.shown())));
                }
                if found == 0 {
                    return Err(failed(format!(
                        "{} has no field {path}; set `create: true` in options to create it",
                        item.shown()
                    )));
                }
                if !item.object["metadata"].is_object() {
                    return Err(failed(format!("{path} leaves {} at {} without metadata", item.kind(), item.place)));
                }
            }
        }
    }
    Ok(())
}

fn value_of(items: &[Item], source: &Source) -> Result<Value, CliError> {
    let chooser = Chooser::new(&Selector {
        group: source.group.clone(),
        version: source.version.clone(),
        kind: source.kind.clone(),
        name: source.name.clone(),
        namespace: source.namespace.clone(),
        ..Selector::default()
    })?;
    let mut found = items.iter().filter(|item| chooser.chooses(item));
    let what = format!("{} \"{}\"", source.kind, source.name);
    let item = match (found.next(), found.next()) {
        (Some(item), None) => item,
        (None, _) => return Err(CliError::new(format!("no object matches the source {what}"))),
        (Some(_), Some(_)) => return Err(CliError::new(format!("several objects match the source {what}"))),
    };
    let path = if source.field_path.is_empty() { USUAL_FIELD } else { source.field_path.as_str() };
    let mut value = None;
    // Read from a copy, because the traversal is shared with writing.
    at(&mut item.object.clone(), &steps(path), false, &mut |field| value = Some(field.clone()));
    let value = value.ok_or_else(|| CliError::new(format!("the source {what} has no field {path}")))?;
    if source.options.delimiter.is_empty() {
        return Ok(value);
    }
    let text = scalar(&value).ok_or_else(|| CliError::new("a delimiter applies only to strings"))?;
    let part = usize::try_from(source.options.index).ok().and_then(|at| text.split(&source.options.delimiter).nth(at));
    let part = part.ok_or_else(|| CliError::new(format!("{path} of {what} has no part {}", source.options.index)))?;
    Ok(part.into())
}

/// Splits a path such as `spec.containers.[name=web].image` or `metadata.annotations.[example.com/a]`. `\.` is a
/// literal dot.
fn steps(path: &str) -> Vec<String> {
    let (mut steps, mut step, mut within) = (Vec::new(), String::new(), false);
    let mut chars = path.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if chars.peek() == Some(&'.') => step.extend(chars.next()),
            '.' if !within => steps.push(std::mem::take(&mut step)),
            _ => {
                within = (within || c == '[') && c != ']';
                step.push(c);
            }
        }
    }
    steps.push(step);
    steps
}

/// Calls `change` for each value at a path, and returns their number.
fn at(value: &mut Value, steps: &[String], create: bool, change: &mut dyn FnMut(&mut Value)) -> usize {
    let Some((step, rest)) = steps.split_first() else {
        change(value);
        return 1;
    };
    let inner = step.strip_prefix('[').and_then(|step| step.strip_suffix(']'));
    match value {
        Value::Array(items) => {
            let chosen = |index: usize, item: &Value| match inner.and_then(|inner| inner.split_once('=')) {
                Some(("", wanted)) => scalar(item).is_some_and(|own| own == wanted),
                Some((field, wanted)) => item.get(field).and_then(scalar).is_some_and(|own| own == wanted),
                None => step == "*" || step.parse::<usize>() == Ok(index),
            };
            let mut found = 0;
            for (index, item) in items.iter_mut().enumerate() {
                if chosen(index, item) {
                    found += at(item, rest, create, change);
                }
            }
            found
        }
        Value::Object(fields) if step == "*" => fields.values_mut().map(|field| at(field, rest, create, change)).sum(),
        Value::Object(fields) => {
            let name = inner.unwrap_or(step);
            if create && !fields.contains_key(name) {
                let made = if rest.is_empty() { Value::Null } else { Value::Object(Map::new()) };
                fields.insert(name.to_owned(), made);
            }
            fields.get_mut(name).map_or(0, |field| at(field, rest, create, change))
        }
        _ => 0,
    }
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Returns the new value of a field, keeping its type (string or number).
fn written(field: &Value, value: &Value, options: &FieldOptions) -> Result<Value, String> {
    let Some(mut text) = scalar(value) else { return Ok(value.clone()) };
    if !options.delimiter.is_empty() {
        let own = scalar(field).ok_or("a delimiter applies only to strings")?;
        let mut parts: Vec<&str> = own.split(&options.delimiter).collect();
        match usize::try_from(options.index) {
            Err(_) => parts.insert(0, &text),
            Ok(at) if at >= parts.len() => parts.push(&text),
            Ok(at) => parts[at] = &text,
        }
        text = parts.join(options.delimiter.as_str());
    }
    Ok(match field {
        Value::String(_) => text.into(),
        Value::Number(_) | Value::Bool(_) => serde_json::from_str(&text).unwrap_or_else(|_| text.into()),
        _ if options.delimiter.is_empty() => value.clone(),
        _ => text.into(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_have_steps() {
        assert_eq!(steps("a.b"), ["a", "b"]);
        assert_eq!(steps("a.[name=x.y].b"), ["a", "[name=x.y]", "b"]);
        assert_eq!(steps("a.b\\.c/d"), ["a", "b.c/d"]);
    }

    #[test]
    fn fields_are_found_or_created() {
        let mut object = json!({"c": [{"name": "a", "image": "x"}, {"name": "b", "image": "x"}], "n": 1});
        let mut set =
            |path: &str, create: bool| at(&mut object, &steps(path), create, &mut |field| *field = "y".into());
        assert_eq!(set("c.[name=b].image", false), 1);
        assert_eq!(set("c.0.image", false), 1);
        assert_eq!(set("c.*.image", false), 2);
        assert_eq!(set("d.e", false), 0);
        assert_eq!(set("d.[e.f/g]", true), 1);
        assert_eq!(object["d"]["e.f/g"], "y");
    }

    #[test]
    fn replacements_keep_the_field_type_and_can_be_partial() {
        let part = |index: i64| FieldOptions { delimiter: "/".to_owned(), index, create: false };
        assert_eq!(written(&json!(80), &json!("8080"), &FieldOptions::default()), Ok(json!(8080)));
        assert_eq!(written(&json!("80"), &json!(8080), &FieldOptions::default()), Ok(json!("8080")));
        assert_eq!(written(&json!("a/b/c"), &json!("x"), &part(1)), Ok(json!("a/x/c")));
        assert_eq!(written(&json!("a/b"), &json!("x"), &part(-1)), Ok(json!("x/a/b")));
        assert_eq!(written(&json!("a/b"), &json!("x"), &part(9)), Ok(json!("a/b/x")));
    }
}
