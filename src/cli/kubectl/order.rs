//! `--sort-by`: sorts objects by a field.
//!
//! Numbers and quantities (`1Gi`) compare by value, and everything else as text. Objects without the field come first.

use std::cmp::Ordering;

use phalanx_api::quantity::Quantity;
use phalanx_cli_base::CliError;
use phalanx_cli_base::template::field_path;
use serde_json::Value;

/// Sorts items by the field at a JSONPath. `object` returns an item's object.
///
/// # Errors
/// The path is invalid, or no object has the field.
pub fn sort(items: &mut [Value], path: &str, object: impl Fn(&Value) -> &Value) -> Result<(), CliError> {
    let parsed = field_path(path).map_err(CliError::new)?;
    let key = |item: &Value| parsed.find(object(item)).first().map(|found| (*found).clone());
    if !items.is_empty() && items.iter().all(|item| key(item).is_none()) {
        return Err(CliError::new(format!("couldn't find any field with path \"{path}\" in the list of objects")));
    }
    items.sort_by(|a, b| compare(key(a).as_ref(), key(b).as_ref()));
    Ok(())
}

/// Merges tables into one with sorted rows. The rows must include the full objects.
pub fn sorted(mut answers: Vec<Value>, path: &str) -> Result<Vec<Value>, CliError> {
    let mut rows: Vec<Value> = Vec::new();
    for answer in &mut answers {
        if let Some(own) = answer.get_mut("rows").and_then(Value::as_array_mut) {
            rows.append(own);
        }
    }
    sort(&mut rows, path, |row| &row["object"])?;
    if let Some(first) = answers.iter_mut().find(|answer| answer["kind"] == "Table") {
        first["rows"] = rows.into();
    }
    Ok(answers)
}

fn compare(a: Option<&Value>, b: Option<&Value>) -> Ordering {
    let (Some(a), Some(b)) = (a, b) else { return a.is_some().cmp(&b.is_some()) };
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => {
            a.as_f64().unwrap_or_default().total_cmp(&b.as_f64().unwrap_or_default())
        }
        (Value::String(a), Value::String(b)) => match (Quantity::parse(a), Quantity::parse(b)) {
            (Ok(a), Ok(b)) => a.cmp(&b),
            // Sorting needs a total order.
            (Ok(_), Err(_)) => Ordering::Less,
            (Err(_), Ok(_)) => Ordering::Greater,
            _ => a.cmp(b),
        },
        _ => a.to_string().cmp(&b.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn objects_sort_by_numbers_quantities_and_strings() {
        let mut items = vec![json!({"n": 10, "q": "1Gi"}), json!({"n": 9, "q": "900Mi"}), json!({"t": "x"})];
        sort(&mut items, "{.n}", |item| item).expect("sorted");
        assert_eq!(items[0]["t"], "x");
        assert_eq!(items[1]["n"], 9);
        sort(&mut items, ".q", |item| item).expect("sorted");
        assert_eq!(items[2]["q"], "1Gi");
        assert!(sort(&mut items, ".nope", |item| item).is_err());
        assert!(sort(&mut items, ".a[", |item| item).is_err());
    }

    #[test]
    fn rows_of_several_tables_are_sorted_together() {
        let table = |name: &str| json!({"kind": "Table", "rows": [{"object": {"metadata": {"name": name}}}]});
        let sorted = sorted(vec![table("b"), table("a")], ".metadata.name").expect("sorted");
        assert_eq!(sorted[0]["rows"][0]["object"]["metadata"]["name"], "a");
        assert_eq!(sorted[0]["rows"].as_array().map(Vec::len), Some(2));
        assert_eq!(sorted[1]["rows"].as_array().map(Vec::len), Some(0));
    }
}
