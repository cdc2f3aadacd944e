//! Decodes Kubernetes' protobuf bodies, using the tags in the schema. `encode` writes responses for clients that do not
//! accept JSON.
//!
//! ```text
//! "k8s\0"  runtime.Unknown { typeMeta = 1 { apiVersion = 1, kind = 2 }, raw = 2, contentEncoding = 3, contentType = 4 }
//! ```
//!
//! The result is JSON that [`super::conform`] must still check. Go encodes the zero values of non-pointer scalars, and
//! that step drops them.

mod encode;
mod openapi;

use base64::Engine as _;
use serde_json::{Map, Value};

use super::conform::conform;
use super::schema::{Field, Form, Shape, Type, TypeId, type_named};
use super::{Status, kinds, meta, yaml};

pub use encode::{bytes as write_part, event_to_protobuf, to_protobuf, unsigned as write_number};
pub use openapi::openapi_to_protobuf;

const MAGIC: &[u8] = b"k8s\0";

pub(crate) const JSON_SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
/// The name prefix of the union types that hold a schema or another value. In JSON they have no wrapper.
const SCHEMA_OR: &str = "JSONSchemaPropsOr";

/// The maximum nesting depth of messages. Only JSON schemas, which are recursive, come near it.
const DEPTH_MAX: usize = 64;

/// Decodes a body. `schema` looks up the type of a group, version and kind.
///
/// # Errors
/// 415 for a kind that `schema` does not know, and 400 for a malformed message.
pub fn decode(body: &[u8], schema: impl Fn(&str, &str, &str) -> Option<TypeId>) -> Result<Value, Status> {
    let message = body.strip_prefix(MAGIC).ok_or_else(|| {
        malformed("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]")
    })?;
    let (mut api_version, mut kind, mut raw) = (String::new(), String::new(), &[][..]);
    let mut reader = Reader { bytes: message };
    while let Some((tag, wire)) = reader.key()? {
        match (tag, wire) {
            (1, Wire::Len(bytes)) => {
                let mut meta = Reader { bytes };
                while let Some((tag, wire)) = meta.key()? {
                    match (tag, wire) {
                        (1, Wire::Len(bytes)) => api_version = text(bytes)?,
                        (2, Wire::Len(bytes)) => kind = text(bytes)?,
                        _ => {}
                    }
                }
            }
            (2, Wire::Len(bytes)) => raw = bytes,
            (3, Wire::Len(encoding)) if !encoding.is_empty() => {
                return Err(malformed("the content encoding of a protobuf body must be empty"));
            }
            _ => {}
        }
    }
    let (group, version) = kinds::parse_group_version(&api_version);
    let Some(ty) = schema(group, version, &kind) else {
        return Err(Status::unsupported_media_type(&["application/json", "application/yaml"]));
    };
    let mut value = object(ty.get(), raw, 0)?;
    if let Some(map) = value.as_object_mut() {
        for (field, text) in [("apiVersion", api_version), ("kind", kind)] {
            if !text.is_empty() {
                map.insert(field.to_owned(), Value::String(text));
            }
        }
    }
    Ok(value)
}

fn malformed(why: impl AsRef<str>) -> Status {
    Status::bad_request(format!("the protobuf body cannot be read: {}", why.as_ref()))
}

enum Wire<'a> {
    Varint(u64),
    Fixed64([u8; 8]),
    Fixed32([u8; 4]),
    Len(&'a [u8]),
}

struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    fn varint(&mut self) -> Result<u64, Status> {
        let mut value = 0u64;
        for at in 0..10 {
            let (&byte, rest) = self.bytes.split_first().ok_or_else(|| malformed("unexpected EOF"))?;
            self.bytes = rest;
            value |= u64::from(byte & 0x7f).checked_shl(7 * at).unwrap_or(0);
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(malformed("integer overflow"))
    }

    fn take(&mut self, len: u64) -> Result<&'a [u8], Status> {
        let len = usize::try_from(len).map_err(|_| malformed("unexpected EOF"))?;
        if len > self.bytes.len() {
            return Err(malformed("unexpected EOF"));
        }
        let (head, rest) = self.bytes.split_at(len);
        self.bytes = rest;
        Ok(head)
    }

    /// The next field, or none at the end.
    fn key(&mut self) -> Result<Option<(u32, Wire<'a>)>, Status> {
        if self.bytes.is_empty() {
            return Ok(None);
        }
        let key = self.varint()?;
        let tag = u32::try_from(key >> 3).map_err(|_| malformed("illegal tag"))?;
        if tag == 0 {
            return Err(malformed("illegal tag 0"));
        }
        let wire = match key & 7 {
            0 => Wire::Varint(self.varint()?),
            1 => Wire::Fixed64(self.take(8)?.try_into().unwrap_or_default()),
            2 => {
                let len = self.varint()?;
                Wire::Len(self.take(len)?)
            }
            5 => Wire::Fixed32(self.take(4)?.try_into().unwrap_or_default()),
            other => return Err(malformed(format!("illegal wire type {other}"))),
        };
        Ok(Some((tag, wire)))
    }
}

/// The length-delimited fields of any message, such as strings and nested messages, with their tags. For callers that
/// need only a little protobuf. [`write_part`] is the inverse.
///
/// # Errors
/// 400 for a malformed message.
pub fn read_parts(message: &[u8]) -> Result<Vec<(u32, &[u8])>, Status> {
    let (mut reader, mut parts) = (Reader { bytes: message }, Vec::new());
    while let Some((tag, wire)) = reader.key()? {
        if let Wire::Len(bytes) = wire {
            parts.push((tag, bytes));
        }
    }
    Ok(parts)
}

/// The integer at a tag of any message, as [`write_number`] writes it. A missing field is 0, as protobuf specifies.
///
/// # Errors
/// 400 for a malformed message.
pub fn read_number(message: &[u8], tag: u32) -> Result<u64, Status> {
    let (mut reader, mut number) = (Reader { bytes: message }, 0);
    while let Some((found, wire)) = reader.key()? {
        match wire {
            Wire::Varint(value) if found == tag => number = value,
            _ => {}
        }
    }
    Ok(number)
}

fn text(bytes: &[u8]) -> Result<String, Status> {
    String::from_utf8(bytes.to_vec()).map_err(|_| malformed("a string is not UTF-8"))
}

fn object(ty: &'static Type, bytes: &[u8], depth: usize) -> Result<Value, Status> {
    if depth > DEPTH_MAX {
        return Err(malformed("nested too deeply"));
    }
    let mut map = Map::new();
    fields(ty, [0, 0], bytes, depth, &mut map)?;
    Ok(Value::Object(map))
}

/// Reads the fields of a message into `map`. `path` holds the tags of the enclosing inlined messages, outermost first,
/// with 0 for none.
fn fields(
    ty: &'static Type,
    path: [u32; 2],
    bytes: &[u8],
    depth: usize,
    map: &mut Map<String, Value>,
) -> Result<(), Status> {
    let mut reader = Reader { bytes };
    while let Some((tag, wire)) = reader.key()? {
        let field = ty.fields.iter().find(|field| field.tag == tag && [field.outermost_tag, field.outer_tag] == path);
        let below = [path[1], tag];
        match (field, wire) {
            (Some(field), wire) => read_field(field, wire, depth, map)?,
            (None, Wire::Len(inner)) if path[0] == 0 && ty.fields.iter().any(|field| is_below(field, below)) => {
                fields(ty, below, inner, depth + 1, map)?;
            }
            // Ignore a field that is newer than the table, as protobuf requires.
            (None, _) => {}
        }
    }
    Ok(())
}

/// Whether a field is in the inlined message at `path`, or in one nested in it.
fn is_below(field: &Field, path: [u32; 2]) -> bool {
    [field.outermost_tag, field.outer_tag] == path || (path[0] == 0 && field.outermost_tag == path[1])
}

fn read_field(field: &Field, wire: Wire<'_>, depth: usize, map: &mut Map<String, Value>) -> Result<(), Status> {
    match &field.shape {
        Shape::List(item) => {
            let values = match (item.as_ref(), &wire) {
                (Shape::Int32 | Shape::Int64, Wire::Len(packed)) => {
                    let mut reader = Reader { bytes: packed };
                    let mut values = Vec::new();
                    while !reader.bytes.is_empty() {
                        values.push(Value::from(reader.varint()? as i64));
                    }
                    values
                }
                _ => vec![scalar(item, wire, depth)?],
            };
            let slot = map.entry(field.name).or_insert_with(|| Value::Array(Vec::new()));
            if let Value::Array(items) = slot {
                items.extend(values);
            }
        }
        Shape::Map(item) => {
            let Wire::Len(entry) = wire else {
                return Err(malformed(format!("{} is not a map entry", field.name)));
            };
            let (mut key, mut value) = (String::new(), None);
            let mut reader = Reader { bytes: entry };
            while let Some((tag, wire)) = reader.key()? {
                match (tag, wire) {
                    (1, Wire::Len(bytes)) => key = text(bytes)?,
                    (2, wire) => value = Some(map_value(item, wire, depth)?),
                    _ => {}
                }
            }
            let value = match value {
                Some(value) => value,
                None => map_value(item, Wire::Len(&[]), depth)?,
            };
            let slot = map.entry(field.name).or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(entries) = slot {
                entries.insert(key, value);
            }
        }
        shape => {
            let value = scalar(shape, wire, depth)?;
            if !value.is_null() {
                map.insert(field.name.to_owned(), value);
            }
        }
    }
    Ok(())
}

/// A map's value. Go's named string lists (`ExtraValue`, `Verbs`) travel as a message with the items at tag 1.
fn map_value(shape: &Shape, wire: Wire<'_>, depth: usize) -> Result<Value, Status> {
    let (Shape::List(item), Wire::Len(bytes)) = (shape, &wire) else {
        return scalar(shape, wire, depth);
    };
    let mut items = Vec::new();
    let mut reader = Reader { bytes };
    while let Some((tag, wire)) = reader.key()? {
        if tag == 1 {
            items.push(scalar(item, wire, depth)?);
        }
    }
    Ok(Value::Array(items))
}

fn scalar(shape: &Shape, wire: Wire<'_>, depth: usize) -> Result<Value, Status> {
    Ok(match (shape, wire) {
        (Shape::String, Wire::Len(bytes)) => Value::String(text(bytes)?),
        (Shape::Bytes, Wire::Len(bytes)) => Value::String(base64::engine::general_purpose::STANDARD.encode(bytes)),
        (Shape::Bool, Wire::Varint(n)) => Value::Bool(n != 0),
        (Shape::Int32, Wire::Varint(n)) => Value::from(n as i32),
        (Shape::Int64, Wire::Varint(n)) => Value::from(n as i64),
        // Go encodes a whole float as an integer in JSON.
        (Shape::Double, Wire::Fixed64(bytes)) => yaml::whole(Value::from(f64::from_le_bytes(bytes))),
        (Shape::Double, Wire::Fixed32(bytes)) => Value::from(f32::from_le_bytes(bytes)),
        (Shape::Any, Wire::Len(bytes)) => raw_json(bytes)?,
        (Shape::Type(id), Wire::Len(bytes)) => typed(id.get(), bytes, depth + 1)?,
        (shape, _) => return Err(malformed(format!("wrong wire type for {shape:?}"))),
    })
}

fn typed(ty: &'static Type, bytes: &[u8], depth: usize) -> Result<Value, Status> {
    match ty.form {
        Form::Object => object(ty, bytes, depth),
        Form::Any if ty.short_name().starts_with(SCHEMA_OR) => schema_or_other(ty, bytes, depth),
        Form::Any => raw_json(bytes),
        Form::Quantity => {
            let mut quantity = String::from("0");
            let mut reader = Reader { bytes };
            while let Some((tag, wire)) = reader.key()? {
                if let (1, Wire::Len(bytes)) = (tag, wire) {
                    quantity = text(bytes)?;
                }
            }
            Ok(Value::String(quantity))
        }
        Form::IntOrString => {
            let (mut is_text, mut number, mut word) = (false, 0i32, String::new());
            let mut reader = Reader { bytes };
            while let Some((tag, wire)) = reader.key()? {
                match (tag, wire) {
                    (1, Wire::Varint(n)) => is_text = n == 1,
                    (2, Wire::Varint(n)) => number = n as i32,
                    (3, Wire::Len(bytes)) => word = text(bytes)?,
                    _ => {}
                }
            }
            Ok(if is_text { Value::String(word) } else { Value::from(number) })
        }
        Form::Time | Form::MicroTime => {
            let (mut seconds, mut nanos) = (0i64, 0i32);
            let mut reader = Reader { bytes };
            while let Some((tag, wire)) = reader.key()? {
                match (tag, wire) {
                    (1, Wire::Varint(n)) => seconds = n as i64,
                    (2, Wire::Varint(n)) => nanos = n as i32,
                    _ => {}
                }
            }
            // Go's zero time is sent as zero seconds and means unset.
            if seconds == 0 && nanos == 0 {
                return Ok(Value::Null);
            }
            let at = jiff::Timestamp::new(seconds, nanos).map_err(|_| malformed("a time is out of range"))?;
            Ok(Value::String(if ty.form == Form::Time { meta::time(at) } else { meta::micro_time(at) }))
        }
    }
}

/// Decodes `JSONSchemaPropsOrArray`, `JSONSchemaPropsOrBool` or `JSONSchemaPropsOrStringArray`.
fn schema_or_other(ty: &'static Type, bytes: &[u8], depth: usize) -> Result<Value, Status> {
    let (mut value, mut list) = (Value::Null, Vec::new());
    let mut reader = Reader { bytes };
    while let Some((tag, wire)) = reader.key()? {
        match (ty.short_name(), tag, wire) {
            // The boolean is always present, and a schema that follows it takes precedence.
            ("JSONSchemaPropsOrBool", 1, Wire::Varint(allows)) => value = Value::Bool(allows != 0),
            ("JSONSchemaPropsOrBool", 2, Wire::Len(schema)) | (_, 1, Wire::Len(schema)) => {
                value = json_schema(schema, depth)?;
            }
            ("JSONSchemaPropsOrArray", 2, Wire::Len(schema)) => list.push(json_schema(schema, depth)?),
            ("JSONSchemaPropsOrStringArray", 2, Wire::Len(name)) => list.push(Value::String(text(name)?)),
            _ => {}
        }
    }
    Ok(if list.is_empty() { value } else { Value::Array(list) })
}

/// Decodes a schema in an untyped position. `conform` does not reach it, so Go's zero values are dropped here.
fn json_schema(bytes: &[u8], depth: usize) -> Result<Value, Status> {
    let ty = type_named(JSON_SCHEMA).ok_or_else(Status::unknown_resource)?;
    let mut schema = object(ty.get(), bytes, depth)?;
    conform(ty, &mut schema).map_err(malformed)?;
    Ok(schema)
}

/// `FieldsV1`, `RawExtension`, `JSON`: a message whose tag 1 holds JSON.
fn raw_json(bytes: &[u8]) -> Result<Value, Status> {
    let mut reader = Reader { bytes };
    while let Some((tag, wire)) = reader.key()? {
        if let (1, Wire::Len(bytes)) = (tag, wire) {
            return serde_json::from_slice(bytes).map_err(|e| malformed(e.to_string()));
        }
    }
    Ok(Value::Null)
}

#[cfg(test)]
mod tests;
