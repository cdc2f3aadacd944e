//! Normalizes a JSON value against its type, as a round trip through Kubernetes' Go types would.
//!
//! Wrong types are rejected with Go's error messages. Unknown fields are removed and reported. Nulls, and empty values
//! of optional non-pointer fields, are removed, so that equal objects have equal JSON. Quantities and times are put in
//! canonical form.

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde_json::{Map, Value};

use super::decode_time;
use super::json::At as Path;
use super::quantity::Quantity;
use super::schema::{Field, Form, Shape, Type, TypeId};

/// Go's `base64.StdEncoding`, which requires padding and ignores the spare bits of the last symbol.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// The maximum number of unknown fields reported for one object.
const UNKNOWN_MAX: usize = 64;

/// The paths of the unknown fields that were removed, such as `spec.containers[0].nope`.
pub type Unknown = Vec<String>;

/// Conforms a value to a type.
///
/// # Errors
/// Go's one-line message, such as `json: cannot unmarshal string into Go struct field PodSpec.spec.hostNetwork of type
/// bool`.
pub fn conform(ty: TypeId, value: &mut Value) -> Result<Unknown, String> {
    let mut walk = Walk { unknown: Vec::new() };
    let at = At { owner: ty.get(), dotted: &Path::Root, path: &Path::Root, root: true };
    walk.typed(ty.get(), value, &at)?;
    Ok(walk.unknown)
}

struct Walk {
    unknown: Unknown,
}

/// A value's location: the struct name and dotted path for Go's messages, and the exact path.
struct At<'a> {
    owner: &'static Type,
    dotted: &'a Path<'a>,
    path: &'a Path<'a>,
    root: bool,
}

impl<'a> At<'a> {
    fn mismatch(&self, value: &Value, go_type: &str) -> String {
        let found = match value {
            Value::Null => "null".to_owned(),
            Value::Bool(_) => "bool".to_owned(),
            Value::Number(n) if go_type.starts_with("int") => format!("number {n}"),
            Value::Number(_) => "number".to_owned(),
            Value::String(_) => "string".to_owned(),
            Value::Array(_) => "array".to_owned(),
            Value::Object(_) => "object".to_owned(),
        };
        if self.root {
            format!("json: cannot unmarshal {found} into Go value of type {go_type}")
        } else {
            format!(
                "json: cannot unmarshal {found} into Go struct field {}.{} of type {go_type}",
                self.owner.short_name(),
                self.dotted.path()
            )
        }
    }

    fn item<'b>(&self, path: &'b Path<'b>) -> At<'b>
    where
        'a: 'b,
    {
        At { owner: self.owner, dotted: self.dotted, path, root: false }
    }
}

impl Walk {
    fn typed(&mut self, ty: &'static Type, value: &mut Value, at: &At<'_>) -> Result<(), String> {
        match ty.form {
            Form::Any => {
                // Go drops the unknown fields of a nested schema silently. Wrong types are left to validation, which
                // excuses them in a definition that is already stored.
                if value.is_object()
                    && ty.short_name().starts_with("JSONSchemaPropsOr")
                    && let Some(schema) = super::schema::type_named(super::protobuf::JSON_SCHEMA)
                {
                    conform(schema, value).ok();
                }
                Ok(())
            }
            Form::Quantity => {
                let quantity = Quantity::from_value(value).map_err(|e| e.to_string())?;
                *value = Value::String(quantity.to_string());
                Ok(())
            }
            Form::IntOrString => match value {
                Value::String(_) => Ok(()),
                Value::Number(n) if is_int32(n) => Ok(()),
                other => Err(at.mismatch(other, "intstr.IntOrString")),
            },
            Form::Time => time(value, at, "v1.Time", decode_time::time),
            Form::MicroTime => time(value, at, "v1.MicroTime", decode_time::micro_time),
            Form::Object => match value {
                Value::Object(map) => self.fields(ty, map, at),
                other => Err(at.mismatch(other, ty.go_name())),
            },
        }
    }

    fn fields(&mut self, ty: &'static Type, map: &mut Map<String, Value>, at: &At<'_>) -> Result<(), String> {
        // Unknown fields at this level are reported before those below it.
        let mut place = self.unknown.len();
        // Iterate over the fields that are present, which are far fewer than those that the type allows.
        let mut wrong: Option<String> = None;
        map.retain(|name, value| {
            let Some(field) = ty.field(name) else {
                if place < UNKNOWN_MAX {
                    self.unknown.insert(place, Path::Field(at.path, name).path());
                    self.unknown.truncate(UNKNOWN_MAX);
                    place += 1;
                }
                return false;
            };
            if wrong.is_some() {
                return true;
            }
            if value.is_null() {
                return false;
            }
            let (dotted, path) = (Path::Field(at.dotted, field.name), Path::Field(at.path, field.name));
            let below = At { owner: ty, dotted: &dotted, path: &path, root: false };
            wrong = self.shaped(&field.shape, value, &below).err();
            wrong.is_some() || field.required || field.pointer || !is_omitted(field, value)
        });
        wrong.map_or(Ok(()), Err)
    }

    fn shaped(&mut self, shape: &Shape, value: &mut Value, at: &At<'_>) -> Result<(), String> {
        match (shape, &mut *value) {
            (Shape::Any, _)
            | (Shape::String, Value::String(_))
            | (Shape::Bool, Value::Bool(_))
            | (Shape::Double, Value::Number(_)) => Ok(()),
            (Shape::Int32, Value::Number(n)) if is_int32(n) => Ok(()),
            (Shape::Int64, Value::Number(n)) if n.is_i64() => Ok(()),
            (Shape::Bytes, Value::String(text)) => bytes(text),
            (Shape::Type(id), _) => self.typed(id.get(), value, at),
            (Shape::List(item), Value::Array(items)) => {
                for (index, value) in items.iter_mut().enumerate() {
                    if value.is_null() {
                        *value = zero(item);
                    }
                    self.shaped(item, value, &at.item(&Path::Item(at.path, index)))?;
                }
                Ok(())
            }
            (Shape::Map(item), Value::Object(map)) => {
                let amounts = matches!(&**item, Shape::Type(id) if id.get().form == Form::Quantity)
                    && !at.owner.name.starts_with("io.k8s.api.resource.");
                for (key, value) in map.iter_mut() {
                    if value.is_null() {
                        *value = zero(item);
                    }
                    self.shaped(item, value, &at.item(&Path::Field(at.path, key)))?;
                    // A `v1.ResourceList` has a precision of thousandths. Smaller fractions are rounded up.
                    if let (true, Ok(amount)) = (amounts, Quantity::from_value(value)) {
                        *value = Value::String(amount.in_thousandths().to_string());
                    }
                }
                Ok(())
            }
            (_, other) => Err(at.mismatch(other, &go_type(shape))),
        }
    }
}

/// Whether Go's `omitempty` omits this value. Empty typed maps stay, because they are structs or pointers to structs.
fn is_omitted(field: &Field, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Number(n) => {
            matches!(field.shape, Shape::Int32 | Shape::Int64 | Shape::Double) && n.as_f64() == Some(0.0)
        }
        Value::Object(map) => map.is_empty() && matches!(field.shape, Shape::Map(_)),
    }
}

/// The zero value, which replaces a null item in a list or map.
pub(crate) fn zero(shape: &Shape) -> Value {
    match shape {
        Shape::String | Shape::Bytes => Value::String(String::new()),
        Shape::Bool => Value::Bool(false),
        Shape::Int32 | Shape::Int64 | Shape::Double => Value::from(0),
        Shape::Any => Value::Null,
        Shape::Type(id) => match id.get().form {
            Form::Object => Value::Object(Map::new()),
            Form::Quantity => Value::String("0".to_owned()),
            Form::IntOrString => Value::from(0),
            _ => Value::Null,
        },
        Shape::List(_) => Value::Array(Vec::new()),
        Shape::Map(_) => Value::Object(Map::new()),
    }
}

fn is_int32(n: &serde_json::Number) -> bool {
    n.as_i64().is_some_and(|n| i32::try_from(n).is_ok())
}

fn go_type(shape: &Shape) -> String {
    match shape {
        Shape::String => "string".to_owned(),
        Shape::Bytes => "[]uint8".to_owned(),
        Shape::Bool => "bool".to_owned(),
        Shape::Int32 => "int32".to_owned(),
        Shape::Int64 => "int64".to_owned(),
        Shape::Double => "float64".to_owned(),
        Shape::Any => "interface {}".to_owned(),
        Shape::Type(id) => id.get().go_name().to_owned(),
        Shape::List(item) => format!("[]{}", go_type(item)),
        Shape::Map(item) => format!("map[string]{}", go_type(item)),
    }
}

fn time(value: &mut Value, at: &At<'_>, go_type: &str, read: fn(&str) -> Result<String, String>) -> Result<(), String> {
    let Value::String(text) = value else {
        return if value.is_null() { Ok(()) } else { Err(at.mismatch(value, go_type)) };
    };
    *value = Value::String(read(text)?);
    Ok(())
}

fn bytes(text: &mut String) -> Result<(), String> {
    match BASE64.decode(text.as_bytes()) {
        Ok(raw) => {
            *text = base64::engine::general_purpose::STANDARD.encode(raw);
            Ok(())
        }
        Err(error) => {
            let at = match error {
                base64::DecodeError::InvalidByte(offset, _) | base64::DecodeError::InvalidLastSymbol { offset, .. } => {
                    offset
                }
                // The start of the incomplete group.
                _ => text.len() - text.len() % 4,
            };
            // Go skips line breaks inside base64; `kubectl` never sends them, hand-written manifests may.
            if text.contains(['\n', '\r']) {
                text.retain(|c| c != '\n' && c != '\r');
                return bytes(text);
            }
            Err(format!("illegal base64 data at input byte {at}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema;

    fn conformed(kind: &str, mut value: Value) -> Result<Value, String> {
        let ty = schema::type_named(&format!("io.k8s.api.{kind}")).expect("a type");
        conform(ty, &mut value).map(|_| value)
    }

    #[test]
    fn int32_fields_reject_larger_values() {
        let too_much = i64::from(i32::MAX) + 1;
        let mut tried = 0;
        for (id, ty) in schema::types() {
            for field in &ty.fields {
                let value = match field.shape {
                    Shape::Int32 => json!(too_much),
                    Shape::Type(of) if of.get().form == Form::IntOrString => json!(too_much),
                    Shape::Int64 => json!(u64::MAX),
                    _ => continue,
                };
                let refused = conform(id, &mut json!({(field.name): value}));
                assert!(refused.is_err(), "{}.{}", ty.name, field.name);
                tried += 1;
            }
        }
        assert!(tried > 100, "only {tried} fields");
    }

    #[test]
    fn bytes_are_decoded_as_in_go() {
        let stored = |text: &str| conformed("core.v1.Secret", json!({"data": {"a": text}}));
        for text in ["YQ==", "YR==", "YQ=\n=", "Y\r\nQ==\n"] {
            assert_eq!(stored(text), Ok(json!({"data": {"a": "YQ=="}})), "{text:?}");
        }
        for text in ["Y", "YQ=", "YQ===", "YQ==YQ==", "YWI", "YW Jj", "Y-_j", "YWJj=", "YWJj\nYQ"] {
            assert!(stored(text).is_err(), "{text:?}");
        }
        assert_eq!(stored("YWJjYQ"), Err("illegal base64 data at input byte 4".to_owned()));
    }

    #[test]
    fn outer_unknown_fields_are_reported_first_and_up_to_a_limit() {
        let inner: Map<String, Value> = (0..2 * UNKNOWN_MAX).map(|at| (format!("x{at:03}"), Value::Null)).collect();
        let mut pod = json!({"a": 1, "spec": inner, "z": 1});
        let unknown = conform(schema::type_named("io.k8s.api.core.v1.Pod").expect("a type"), &mut pod).expect("valid");
        assert_eq!(unknown[..3], ["a", "z", "spec.x000"]);
        assert_eq!((unknown.len(), pod), (UNKNOWN_MAX, json!({"spec": {}})));
    }

    #[test]
    fn a_type_without_fields_has_only_unknown_ones() {
        let name = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceSubresources";
        let mut subresources = json!({"status": {"enabled": true}});
        let unknown = conform(schema::type_named(name).expect("a type"), &mut subresources);
        assert_eq!((unknown, subresources), (Ok(vec!["status.enabled".to_owned()]), json!({"status": {}})));
    }

    /// A driver compares the stored object with its desired one, and writes again if they differ.
    #[test]
    fn false_device_fields_from_a_driver_are_preserved() {
        let device =
            json!({"name": "gpu-0", "allNodes": false, "allowMultipleAllocations": false, "bindsToNode": false});
        assert_eq!(conformed("resource.v1.Device", device.clone()), Ok(device));
    }

    #[test]
    fn resource_lists_are_rounded_up_to_milli_units() {
        let asked = json!({"requests": {"cpu": "0.30000000000000004", "memory": "400m"}, "limits": {"cpu": 0.0001, "a/b": "100u"}});
        let stored = json!({"requests": {"cpu": "301m", "memory": "400m"}, "limits": {"cpu": "1m", "a/b": "1m"}});
        assert_eq!(conformed("core.v1.ResourceRequirements", asked), Ok(stored));
        // A single quantity is not rounded like a resource list.
        let size = json!({"sizeLimit": "100u"});
        assert_eq!(conformed("core.v1.EmptyDirVolumeSource", size.clone()), Ok(size));
    }
}
