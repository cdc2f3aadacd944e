//! Encodes objects as protobuf, for clients that accept nothing else. Types without field numbers, such as custom
//! resources and tables, cannot be encoded.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::{JSON_SCHEMA, MAGIC, SCHEMA_OR};
use crate::schema::{Field, Form, Shape, Type, TypeId, type_named, type_of_kind};
use crate::{kinds, meta};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

/// Encodes an object, a list or a `Status`. Returns `None` if it has no protobuf form.
pub fn to_protobuf(value: &Value) -> Option<Vec<u8>> {
    let (api_version, kind) = (meta::api_version(value), meta::kind(value));
    let (group, version) = kinds::parse_group_version(api_version);
    let mut raw = Vec::new();
    if let Some(message) = Message::of(group, version, kind) {
        message.write(value, &mut raw);
    } else {
        let items = Message::of(group, version, kind.strip_suffix("List")?)?;
        metadata("ListMeta", value, &mut raw);
        for item in value["items"].as_array()? {
            let mut one = Vec::new();
            items.write(item, &mut one);
            bytes(2, &one, &mut raw);
        }
    }
    let (mut about, mut body) = (Vec::new(), MAGIC.to_vec());
    bytes(1, api_version.as_bytes(), &mut about);
    bytes(2, kind.as_bytes(), &mut about);
    bytes(1, &about, &mut body);
    bytes(2, &raw, &mut body);
    Some(body)
}

/// Encodes a watch event with a four-byte length prefix. An object without a protobuf form is embedded as JSON.
pub fn event_to_protobuf(event: &Value) -> Vec<u8> {
    let object = to_protobuf(&event["object"]).unwrap_or_else(|| event["object"].to_string().into_bytes());
    let (mut extension, mut message) = (Vec::new(), Vec::new());
    bytes(1, &object, &mut extension);
    bytes(1, event["type"].as_str().unwrap_or_default().as_bytes(), &mut message);
    bytes(2, &extension, &mut message);
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [length.to_be_bytes().to_vec(), message].concat()
}

/// How the objects of a kind are written.
#[derive(Clone, Copy)]
enum Message {
    Whole(TypeId),
    /// `PartialObjectMetadata`.
    Metadata,
}

impl Message {
    fn of(group: &str, version: &str, kind: &str) -> Option<Message> {
        match (group, kind) {
            ("meta.k8s.io", "PartialObjectMetadata") => Some(Message::Metadata),
            _ => type_of_kind(group, version, kind).map(Message::Whole),
        }
    }

    fn write(self, value: &Value, out: &mut Vec<u8>) {
        match self {
            Message::Whole(id) => object(id.get(), value, out),
            Message::Metadata => metadata("ObjectMeta", value, out),
        }
    }
}

fn metadata(of: &str, value: &Value, out: &mut Vec<u8>) {
    if let Some(id) = type_named(&format!("{META}.{of}")) {
        typed(1, id.get(), &value["metadata"], out);
    }
}

pub(super) fn varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(super) fn number(tag: u32, value: i64, out: &mut Vec<u8>) {
    unsigned(tag, value.cast_unsigned(), out);
}

/// Appends an integer field. A boolean true is 1.
pub fn unsigned(tag: u32, value: u64, out: &mut Vec<u8>) {
    varint(u64::from(tag) << 3, out);
    varint(value, out);
}

/// Appends a length-delimited field, such as a string or a nested message.
pub fn bytes(tag: u32, value: &[u8], out: &mut Vec<u8>) {
    varint((u64::from(tag) << 3) | 2, out);
    varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

fn object(ty: &'static Type, value: &Value, out: &mut Vec<u8>) {
    if let Some(map) = value.as_object() {
        fields(ty, [0, 0], map, out);
    }
}

/// Writes the fields of the inlined message at `path`, as [`super::fields`] reads them.
fn fields(ty: &'static Type, path: [u32; 2], map: &Map<String, Value>, out: &mut Vec<u8>) {
    let own = ty.fields.iter().filter(|field| field.tag != 0 && [field.outermost_tag, field.outer_tag] == path);
    for field in own {
        if let Some(value) = map.get(field.name).filter(|value| !value.is_null()) {
            write(field, value, out);
        }
    }
    // Visit inlined messages in tag order without allocating a list, because almost no type has any.
    let behind = |last: u32| ty.fields.iter().filter_map(|field| below(field, path)).filter(|tag| *tag > last).min();
    let mut next = behind(0);
    while let Some(tag) = next {
        let mut message = Vec::new();
        fields(ty, [path[1], tag], map, &mut message);
        if !message.is_empty() {
            bytes(tag, &message, out);
        }
        next = behind(tag);
    }
}

/// The tag of the next inlined message between `path` and a field. `None` if the field is directly at `path` or not
/// below it.
fn below(field: &Field, path: [u32; 2]) -> Option<u32> {
    match path {
        [0, 0] => [field.outermost_tag, field.outer_tag].into_iter().find(|tag| *tag != 0),
        [0, outer] => (field.outermost_tag == outer).then_some(field.outer_tag),
        _ => None,
    }
}

fn write(field: &Field, value: &Value, out: &mut Vec<u8>) {
    match &field.shape {
        Shape::List(item) => {
            value.as_array().into_iter().flatten().for_each(|value| scalar(field.tag, item, value, out));
        }
        Shape::Map(item) => {
            for (key, value) in value.as_object().into_iter().flatten() {
                let mut entry = Vec::new();
                bytes(1, key.as_bytes(), &mut entry);
                match item.as_ref() {
                    // Go's named string lists are separate messages.
                    Shape::List(item) => {
                        let mut list = Vec::new();
                        value.as_array().into_iter().flatten().for_each(|value| scalar(1, item, value, &mut list));
                        bytes(2, &list, &mut entry);
                    }
                    item => scalar(2, item, value, &mut entry),
                }
                bytes(field.tag, &entry, out);
            }
        }
        shape => scalar(field.tag, shape, value, out),
    }
}

fn scalar(tag: u32, shape: &Shape, value: &Value, out: &mut Vec<u8>) {
    let text = || value.as_str().unwrap_or_default();
    match shape {
        Shape::String => bytes(tag, text().as_bytes(), out),
        Shape::Bytes => bytes(tag, &STANDARD.decode(text()).unwrap_or_default(), out),
        Shape::Bool => number(tag, i64::from(*value == true), out),
        Shape::Int32 | Shape::Int64 => number(tag, value.as_i64().unwrap_or_default(), out),
        Shape::Double => {
            varint((u64::from(tag) << 3) | 1, out);
            out.extend_from_slice(&value.as_f64().unwrap_or_default().to_le_bytes());
        }
        Shape::Any => raw_json(tag, value, out),
        Shape::Type(id) => typed(tag, id.get(), value, out),
        // No field is a list of lists.
        Shape::List(_) | Shape::Map(_) => {}
    }
}

fn raw_json(tag: u32, value: &Value, out: &mut Vec<u8>) {
    let mut message = Vec::new();
    bytes(1, value.to_string().as_bytes(), &mut message);
    bytes(tag, &message, out);
}

fn typed(tag: u32, ty: &'static Type, value: &Value, out: &mut Vec<u8>) {
    let mut message = Vec::new();
    match ty.form {
        Form::Object => object(ty, value, &mut message),
        Form::Any if ty.short_name().starts_with(SCHEMA_OR) => schema_or_other(ty, value, &mut message),
        Form::Any => return raw_json(tag, value, out),
        Form::Quantity => {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            bytes(1, text.as_bytes(), &mut message);
        }
        Form::IntOrString => {
            number(1, i64::from(value.is_string()), &mut message);
            number(2, value.as_i64().unwrap_or_default(), &mut message);
            bytes(3, value.as_str().unwrap_or_default().as_bytes(), &mut message);
        }
        Form::Time | Form::MicroTime => {
            if let Some(at) = value.as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok()) {
                number(1, at.as_second(), &mut message);
                number(2, i64::from(at.subsec_nanosecond()), &mut message);
            }
        }
    }
    bytes(tag, &message, out);
}

/// Encodes a union of a schema and another value.
fn schema_or_other(ty: &'static Type, value: &Value, out: &mut Vec<u8>) {
    match (ty.short_name(), value) {
        ("JSONSchemaPropsOrBool", Value::Bool(allows)) => number(1, i64::from(*allows), out),
        ("JSONSchemaPropsOrBool", value) => {
            number(1, 1, out);
            schema(2, value, out);
        }
        ("JSONSchemaPropsOrArray", Value::Array(schemas)) => schemas.iter().for_each(|value| schema(2, value, out)),
        (_, Value::Array(names)) => {
            names.iter().filter_map(Value::as_str).for_each(|name| bytes(2, name.as_bytes(), out));
        }
        (_, value) => schema(1, value, out),
    }
}

fn schema(tag: u32, value: &Value, out: &mut Vec<u8>) {
    if let Some(id) = type_named(JSON_SCHEMA) {
        typed(tag, id.get(), value, out);
    }
}
