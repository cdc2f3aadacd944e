//! Converts MessagePack to JSON without losing a value. What JSON lacks becomes an object with one key:
//!
//! ```text
//! {"$binary": BASE64}            bytes, or a string that is not UTF-8
//! {"$map": [[KEY, VALUE], …]}    a map with a key that is not a string, is repeated, or starts with `$`
//! {"$float": "NaN"}              also "inf" and "-inf"
//! {"$extension": [TYPE, DATA]}
//! {"$messagePack": BASE64}       the whole input, if it is invalid or nested too deeply
//! ```

use std::fmt;
use std::io::Cursor;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value, json};

const DEPTH_MAX: usize = 64;

pub fn to_json(bytes: &[u8]) -> Value {
    let mut reader = rmp_serde::Deserializer::new(Cursor::new(bytes));
    reader.set_max_depth(DEPTH_MAX);

    match Converted::deserialize(&mut reader) {
        Ok(Converted(value)) if reader.position() == bytes.len() as u64 => value,
        _ => json!({"$messagePack": BASE64_STANDARD.encode(bytes)}),
    }
}

struct Converted(Value);

impl<'de> Deserialize<'de> for Converted {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Converter).map(Converted)
    }
}

struct Converter;

impl<'de> Visitor<'de> for Converter {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or_else(|| json!({"$float": value.to_string()}), Value::Number))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<Value, E> {
        Ok(json!({"$binary": BASE64_STANDARD.encode(value)}))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let extension = deserializer.deserialize_any(Converter)?;
        Ok(json!({"$extension": extension}))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Converted(item)) = access.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut pairs = Vec::new();
        while let Some((Converted(key), Converted(value))) = access.next_entry()? {
            pairs.push((key, value));
        }

        let fields = pairs.iter().filter_map(|(key, value)| {
            let key = key.as_str().filter(|key| !key.starts_with('$'))?;
            Some((key.to_owned(), value.clone()))
        });
        let object: Map<String, Value> = fields.collect();
        Ok(if object.len() == pairs.len() { object.into() } else { json!({"$map": pairs}) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_values_stay_as_they_are() {
        let value = json!({"a": [null, true, -1, u64::MAX, 0.5, "é"], "b": {}});
        assert_eq!(to_json(&rmp_serde::to_vec(&value).expect("encoded")), value);
    }

    #[test]
    fn what_json_lacks_is_marked() {
        let cases: [(&[u8], Value); 9] = [
            (b"\xc4\x01\xff", json!({"$binary": "/w=="})),
            (b"\xa1\xff", json!({"$binary": "/w=="})),
            (b"\x82\x01\x02\xa11\x03", json!({"$map": [[1, 2], ["1", 3]]})),
            (b"\x82\xa1a\x01\xa1a\x02", json!({"$map": [["a", 1], ["a", 2]]})),
            (b"\x81\xa1$\x01", json!({"$map": [["$", 1]]})),
            (b"\xca\x7f\x80\0\0", json!({"$float": "inf"})),
            (b"\xd4\x05\xff", json!({"$extension": [5, {"$binary": "/w=="}]})),
            (b"\x01\x01", json!({"$messagePack": "AQE="})),
            (b"\x92\x01", json!({"$messagePack": "kgE="})),
        ];
        for (bytes, expected) in cases {
            assert_eq!(to_json(bytes), expected);
        }
        assert!(to_json(&[0x91; 60_000])["$messagePack"].is_string());
    }
}
