//! Parses JSON and records duplicate keys, which Kubernetes reports and serde_json would drop silently.

use std::cell::RefCell;
use std::fmt;

use serde::de::{DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Number, Value};

/// The maximum number of duplicates reported for one body.
const DUPLICATES_MAX: usize = 64;

/// The maximum nesting depth that serde_json can parse.
const DEPTH_MAX: usize = 127;

/// Parses JSON that a server wrote. Every write and watch needs this, so it is compiled once, here.
///
/// # Errors
/// The text is not valid JSON.
pub fn from_text(text: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_str(utf8(text)?)
}

/// Checks a whole text, which is much faster than serde_json's check of each string.
pub(crate) fn utf8(text: &[u8]) -> serde_json::Result<&str> {
    std::str::from_utf8(text).map_err(serde::de::Error::custom)
}

/// Encodes a value as JSON; see [`from_text`].
///
/// # Errors
/// Never fails for a `Value`.
pub fn to_text(value: &Value) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(value)
}

/// The value of a JSON text (the last of duplicate keys wins), and the paths of duplicate keys, such as `data.a`.
///
/// # Errors
/// The first syntax error, with line and column; also nesting deeper than 128.
pub fn parse(text: &[u8]) -> Result<(Value, Vec<String>), serde_json::Error> {
    match utf8(text) {
        Ok(text) => parse_all(serde_json::Deserializer::from_str(text)),
        // This finds the line and the column.
        Err(_) => parse_all(serde_json::Deserializer::from_slice(text)),
    }
}

fn parse_all<'de>(
    mut deserializer: serde_json::Deserializer<impl serde_json::de::Read<'de>>,
) -> Result<(Value, Vec<String>), serde_json::Error> {
    let parsed = with_duplicates(&mut deserializer)?;
    deserializer.end()?;
    Ok(parsed)
}

/// As [`parse`], from any deserializer whose values are those of JSON.
pub fn with_duplicates<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<(Value, Vec<String>), D::Error> {
    let duplicates = RefCell::new(Vec::new());
    let value = Seed { at: &At::Root, duplicates: &duplicates }.deserialize(deserializer)?;
    Ok((value, duplicates.into_inner()))
}

/// A value's location. It is formatted only when there is an error to report.
pub enum At<'a> {
    Root,
    Field(&'a At<'a>, &'a str),
    Item(&'a At<'a>, usize),
}

impl At<'_> {
    /// Formats the path, such as `spec.containers[0].image`.
    pub fn path(&self) -> String {
        match self {
            At::Root => String::new(),
            At::Field(above, name) => join(&above.path(), name),
            At::Item(above, index) => format!("{}[{index}]", above.path()),
        }
    }
}

impl fmt::Display for At<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path())
    }
}

struct Seed<'a> {
    at: &'a At<'a>,
    duplicates: &'a RefCell<Vec<String>>,
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value;

    fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        loop {
            let at = At::Item(self.at, items.len());
            match seq.next_element_seed(Seed { at: &at, duplicates: self.duplicates })? {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = access.next_key::<String>()? {
            let place = map.entry(key);
            let at = At::Field(self.at, place.key());
            if matches!(place, Entry::Occupied(_)) && self.duplicates.borrow().len() < DUPLICATES_MAX {
                self.duplicates.borrow_mut().push(at.path());
            }
            let value = access.next_value_seed(Seed { at: &at, duplicates: self.duplicates })?;
            match place {
                Entry::Vacant(place) => {
                    place.insert(value);
                }
                Entry::Occupied(mut place) => {
                    place.insert(value);
                }
            }
        }
        Ok(Value::Object(map))
    }
}

/// Appends a field to a path, which may be empty.
pub fn join(path: &str, field: &str) -> String {
    if path.is_empty() { field.to_owned() } else { format!("{path}.{field}") }
}

/// Whether a value is nested too deeply for its JSON to be parsed again.
pub fn is_too_deep(value: &Value) -> bool {
    exceeds(value, DEPTH_MAX)
}

fn exceeds(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(list) => levels == 0 || list.iter().any(|value| exceeds(value, levels - 1)),
        Value::Object(map) => levels == 0 || map.values().any(|value| exceeds(value, levels - 1)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_duplicate_key_wins_and_all_duplicates_are_reported() {
        let (value, duplicates) = parse(br#"{"a": [{"b": 1, "b": {"c": 2, "c": 3}}], "a": 4}"#).expect("JSON");
        assert_eq!(value, serde_json::json!({"a": 4}));
        assert_eq!(duplicates, ["a[0].b", "a[0].b.c", "a"]);
    }

    #[test]
    fn json_within_the_depth_limit_is_parsed() {
        for depth in [1, DEPTH_MAX, DEPTH_MAX + 1, 2 * DEPTH_MAX] {
            let value = (0..depth).fold(Value::Null, |value, _| Value::Array(vec![value]));
            let text = serde_json::to_vec(&value).expect("JSON");
            assert_eq!(is_too_deep(&value), serde_json::from_slice::<Value>(&text).is_err(), "{depth}");
        }
    }
}
