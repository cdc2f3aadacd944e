//! The type system and type unification.
//!
//! An object's type comes from its schema, as in Kubernetes: fields have their escaped names, dates are timestamps, and
//! lists keep their list type. Pure. Used by `check` and by callers that declare variables.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{RESERVED, escape};

/// The type of a value.
#[derive(Clone, Debug, PartialEq)]
pub enum Type {
    /// A type that is known only at run time.
    Dyn,
    /// `null`.
    Null,
    /// `true` and `false`.
    Bool,
    /// A signed 64-bit integer.
    Int,
    /// An unsigned 64-bit integer.
    Uint,
    /// A 64-bit floating-point number.
    Double,
    /// A Unicode string.
    String,
    /// Bytes; base64 in JSON.
    Bytes,
    /// A point in time.
    Timestamp,
    /// A length of time.
    Duration,
    /// The type of types: `type(1) == int`.
    Type,
    /// A list.
    List(Arc<List>),
    /// A map, with its key and value types.
    Map(Arc<[Type; 2]>),
    /// An optional value.
    Optional(Arc<Type>),
    /// An object with known fields.
    Object(Arc<Object>),
    /// A named type that only library functions can inspect.
    Opaque(&'static str),
    /// A type parameter that is inferred during checking.
    #[doc(hidden)]
    Param(usize),
}

/// The type of a list.
#[derive(Clone, Debug, PartialEq)]
pub struct List {
    /// The item type.
    pub items: Type,
    /// Determines when two lists are equal.
    pub kind: ListKind,
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListKind {
    /// The order of the items matters.
    #[default]
    Atomic,
    /// The items are unique, and their order does not matter.
    Set,
    /// The items are identified by these fields, and their order does not matter.
    Map(Vec<String>),
}

/// The type of an object.
#[derive(Clone, Debug, Default)]
pub struct Object {
    /// The name in error messages.
    pub name: String,
    /// The fields, by their escaped names.
    pub fields: BTreeMap<String, Field>,
}

/// Two object types are equal if they have the same field names. Field types are checked at run time, because schemas
/// can be large and are compared often.
impl PartialEq for Object {
    fn eq(&self, other: &Self) -> bool {
        self.fields.len() == other.fields.len() && self.fields.keys().eq(other.fields.keys())
    }
}

impl Object {
    /// Looks up a field by its name in an expression. As in Kubernetes since 1.31, reserved words also work unescaped:
    /// `request.namespace` as well as `request.__namespace__`.
    pub(super) fn field(&self, name: &str) -> Option<&Field> {
        let escaped = || escape(name).filter(|_| RESERVED.contains(&name));
        self.fields.get(name).or_else(|| self.fields.get(&escaped()?))
    }
}

/// A field of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The field's name in JSON.
    pub name: String,
    /// The field's type.
    pub of: Type,
}

impl Type {
    /// A list type with these items.
    pub fn list(items: Type) -> Self {
        Type::List(Arc::new(List { items, kind: ListKind::Atomic }))
    }

    /// A map type with these keys and values.
    pub fn map(keys: Type, values: Type) -> Self {
        Type::Map(Arc::new([keys, values]))
    }

    /// An object type with these fields, given by their JSON names. Fields whose names cannot be escaped are omitted.
    pub fn object(name: &str, fields: impl IntoIterator<Item = (String, Type)>) -> Self {
        let known = fields.into_iter().filter_map(|(name, of)| Some((escape(&name)?, Field { name, of })));
        Type::Object(Arc::new(Object { name: name.to_owned(), fields: known.collect() }))
    }

    /// The type that a structural OpenAPI v3 schema describes. Returns `None` for values that expressions cannot
    /// access, such as preserved unknown fields. `is_resource` adds `apiVersion`, `kind` and the name, regardless of
    /// the schema.
    pub fn of_schema(schema: &Json, is_resource: bool) -> Option<Self> {
        let of = |schema: &Json| Self::of_schema(schema, schema["x-kubernetes-embedded-resource"] == true);
        if schema["x-kubernetes-int-or-string"] == true {
            return Some(Type::Dyn);
        }
        Some(match schema["type"].as_str()? {
            "boolean" => Type::Bool,
            "integer" => Type::Int,
            "number" => Type::Double,
            "string" => match schema["format"].as_str() {
                Some("byte") => Type::Bytes,
                Some("duration") => Type::Duration,
                Some("date" | "date-time") => Type::Timestamp,
                _ => Type::String,
            },
            "array" => {
                let items = of(&schema["items"])?;
                let keys = schema["x-kubernetes-list-map-keys"].as_array();
                let keys = || keys.into_iter().flatten().filter_map(|key| key.as_str().map(str::to_owned));
                let kind = match schema["x-kubernetes-list-type"].as_str() {
                    Some("set") => ListKind::Set,
                    Some("map") => ListKind::Map(keys().collect()),
                    _ => ListKind::Atomic,
                };
                Type::List(Arc::new(List { items, kind }))
            }
            "object" => {
                let values = &schema["additionalProperties"];
                if values.is_object() {
                    return Some(Type::map(Type::String, of(values)?));
                }
                let known = schema["properties"].as_object().into_iter().flatten();
                let mut fields: BTreeMap<String, Type> =
                    known.filter_map(|(name, schema)| Some((name.clone(), of(schema)?))).collect();
                if is_resource {
                    let names = || ["name", "generateName"].map(|name| (name.to_owned(), Type::String));
                    for name in ["apiVersion", "kind"] {
                        fields.insert(name.to_owned(), Type::String);
                    }
                    let known = fields.remove("metadata");
                    let mut metadata: BTreeMap<String, Type> = match &known {
                        Some(Type::Object(known)) => {
                            known.fields.values().map(|field| (field.name.clone(), field.of.clone())).collect()
                        }
                        _ => BTreeMap::new(),
                    };
                    metadata.extend(names());
                    fields.insert("metadata".to_owned(), Type::object("object", metadata));
                }
                Type::object("object", fields)
            }
            _ => return None,
        })
    }

    /// Whether the checker accepts `null` for this type.
    fn is_nullable(&self) -> bool {
        matches!(
            self,
            Type::Null | Type::Timestamp | Type::Duration | Type::Object(_) | Type::Opaque(_) | Type::Optional(_)
        )
    }

    /// Whether this type is no more specific than `other`.
    fn is_less_specific(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::Dyn | Type::Param(_), _) => true,
            (_, Type::Dyn | Type::Param(_)) => false,
            (Type::List(a), Type::List(b)) => a.items.is_less_specific(&b.items),
            (Type::Map(a), Type::Map(b)) => a.iter().zip(b.iter()).all(|(a, b)| a.is_less_specific(b)),
            (Type::Optional(a), Type::Optional(b)) => a.is_less_specific(b),
            (a, b) => a == b,
        }
    }
}

/// Formats the type as in the messages of `cel-go`.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Dyn => f.write_str("dyn"),
            Type::Null => f.write_str("null"),
            Type::Bool => f.write_str("bool"),
            Type::Int => f.write_str("int"),
            Type::Uint => f.write_str("uint"),
            Type::Double => f.write_str("double"),
            Type::String => f.write_str("string"),
            Type::Bytes => f.write_str("bytes"),
            Type::Timestamp => f.write_str("timestamp"),
            Type::Duration => f.write_str("duration"),
            Type::Type => f.write_str("type"),
            Type::List(of) => write!(f, "list({})", of.items),
            Type::Map(of) => write!(f, "map({}, {})", of[0], of[1]),
            Type::Optional(of) => write!(f, "optional_type({of})"),
            Type::Object(of) => f.write_str(&of.name),
            Type::Opaque(name) => f.write_str(name),
            Type::Param(number) => write!(f, "_var{number}"),
        }
    }
}

/// The number of type traversal steps allowed for checking an expression: a base, plus more for each byte. A short
/// expression can describe an enormous type, such as a map of maps of maps.
const STEPS: usize = 10_000;
const STEPS_PER_BYTE: usize = 50;
/// The maximum depth to which types are traversed.
const DEPTH_MAX: u16 = 200;

/// The current bindings of type parameters.
#[derive(Debug)]
pub(super) struct Params {
    known: Vec<Option<Type>>,
    /// The undo log: each changed parameter with its previous binding.
    changes: Vec<(usize, Option<Type>)>,
    steps: Cell<usize>,
    depth: Cell<u16>,
}

/// A position in the undo log.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    known: usize,
    changes: usize,
}

impl Params {
    /// Creates the state for an expression of this length in bytes.
    pub(super) fn new(bytes: usize) -> Self {
        let steps = Cell::new(STEPS + STEPS_PER_BYTE * bytes);
        Self { known: vec![], changes: vec![], steps, depth: Cell::new(0) }
    }

    /// Whether a traversal limit was exceeded, which makes all results meaningless.
    pub(super) fn is_spent(&self) -> bool {
        self.steps.get() == 0
    }

    /// Starts visiting a type, until [`Params::leave`]. Returns `false` if a limit is exceeded.
    fn enter(&self) -> bool {
        if self.depth.get() == DEPTH_MAX {
            self.steps.set(0);
        }
        if self.is_spent() {
            return false;
        }
        self.steps.set(self.steps.get() - 1);
        self.depth.set(self.depth.get() + 1);
        true
    }

    fn leave(&self) {
        self.depth.set(self.depth.get() - 1);
    }

    pub(super) fn mark(&self) -> Mark {
        Mark { known: self.known.len(), changes: self.changes.len() }
    }

    /// Undoes all bindings made since `mark`.
    pub(super) fn undo(&mut self, mark: Mark) {
        for (param, before) in self.changes.drain(mark.changes..).rev() {
            self.known[param] = before;
        }
        self.known.truncate(mark.known);
    }

    fn set(&mut self, param: usize, of: Type) {
        let before = self.known[param].replace(of);
        self.changes.push((param, before));
    }

    /// Creates an unbound type parameter.
    pub(super) fn new_type(&mut self) -> Type {
        self.known.push(None);
        Type::Param(self.known.len() - 1)
    }

    /// Creates `count` type parameters and returns the index of the first.
    pub(super) fn add(&mut self, count: usize) -> usize {
        let first = self.known.len();
        self.known.resize(first + count, None);
        first
    }

    /// Unifies two types and returns whether they are compatible. On success, the inferred bindings are kept.
    pub(super) fn agree(&mut self, a: &Type, b: &Type) -> bool {
        let before = self.mark();
        let do_agree = self.unify(a, b);
        if !do_agree {
            self.undo(before);
        }
        do_agree
    }

    pub(super) fn unify(&mut self, a: &Type, b: &Type) -> bool {
        if !self.enter() {
            return true;
        }
        let is_same = self.is_same(a, b);
        self.leave();
        is_same
    }

    fn is_same(&mut self, a: &Type, b: &Type) -> bool {
        match (a, b) {
            (Type::Param(a), Type::Param(b)) if a == b => true,
            (other, Type::Param(param)) | (Type::Param(param), other) => self.bind(*param, other),
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (Type::Null, other) | (other, Type::Null) => other.is_nullable(),
            (Type::List(a), Type::List(b)) => self.unify(&a.items, &b.items),
            (Type::Map(a), Type::Map(b)) => self.unify(&a[0], &b[0]) && self.unify(&a[1], &b[1]),
            (Type::Optional(a), Type::Optional(b)) => self.unify(a, b),
            (a, b) => a == b,
        }
    }

    fn bind(&mut self, param: usize, to: &Type) -> bool {
        let to = self.known(to);
        match self.known[param].clone() {
            Some(known) => {
                if !self.unify(&to, &known) {
                    return false;
                }
                let general = if to.is_less_specific(&known) { to } else { known };
                if !self.is_in(param, &general) {
                    self.set(param, general);
                }
                true
            }
            None if to == Type::Param(param) => true,
            None if self.is_in(param, &to) => false,
            None => {
                self.set(param, to);
                true
            }
        }
    }

    fn is_in(&self, param: usize, within: &Type) -> bool {
        if !self.enter() {
            return false;
        }
        let is_in = match within {
            Type::Param(other) if *other == param => true,
            Type::Param(other) => self.known[*other].as_ref().is_some_and(|known| self.is_in(param, known)),
            Type::List(of) => self.is_in(param, &of.items),
            Type::Map(of) => of.iter().any(|of| self.is_in(param, of)),
            Type::Optional(of) => self.is_in(param, of),
            _ => false,
        };
        self.leave();
        is_in
    }

    /// Substitutes the current bindings into a type.
    pub(super) fn known(&self, of: &Type) -> Type {
        self.filled(of, false)
    }

    /// Like `known`, but for the final type, after inference has finished.
    pub(super) fn settled(&self, of: &Type) -> Type {
        self.filled(of, true)
    }

    fn filled(&self, of: &Type, is_last: bool) -> Type {
        if !self.enter() {
            return Type::Dyn;
        }
        let found = match of {
            Type::Param(param) => match &self.known[*param] {
                Some(known) => self.filled(known, is_last),
                None if is_last => Type::Dyn,
                None => of.clone(),
            },
            Type::List(list) => {
                let (items, kind) = (self.filled(&list.items, is_last), list.kind.clone());
                Type::List(Arc::new(List { items, kind }))
            }
            Type::Map(map) => Type::map(self.filled(&map[0], is_last), self.filled(&map[1], is_last)),
            Type::Optional(of) => Type::Optional(Arc::new(self.filled(of, is_last))),
            other => other.clone(),
        };
        self.leave();
        found
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_schema_determines_the_types_expressions_see() {
        let schema = json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": {
                "replicas": {"type": "integer"}, "ratio": {"type": "number"}, "until": {"type": "string", "format": "date-time"},
                "every": {"type": "string", "format": "duration"}, "data": {"type": "string", "format": "byte"},
                "port": {"x-kubernetes-int-or-string": true}, "labels": {"type": "object", "additionalProperties": {"type": "string"}},
                "free": {"x-kubernetes-preserve-unknown-fields": true}, "a-b": {"type": "boolean"}, "ü": {"type": "boolean"},
                "hosts": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}}}}}});
        let Some(Type::Object(root)) = Type::of_schema(&schema, true) else { panic!("an object") };
        assert_eq!(root.fields.keys().collect::<Vec<_>>(), ["apiVersion", "kind", "metadata", "spec"]);
        let Type::Object(spec) = &root.fields["spec"].of else { panic!("an object") };
        let said: Vec<String> = spec.fields.iter().map(|(name, field)| format!("{name} {}", field.of)).collect();
        assert_eq!(
            said,
            [
                "a__dash__b bool",
                "data bytes",
                "every duration",
                "hosts list(string)",
                "labels map(string, string)",
                "port dyn",
                "ratio double",
                "replicas int",
                "until timestamp",
            ]
        );
    }

    #[test]
    fn type_variables_are_inferred_and_never_recursive() {
        let mut params = Params::new(0);
        let (a, b) = (params.new_type(), params.new_type());
        assert!(params.agree(&Type::list(a.clone()), &Type::list(Type::Int)));
        assert_eq!(params.known(&a), Type::Int);
        assert!(!params.agree(&a, &Type::String));
        assert!(!params.agree(&b, &Type::list(b.clone())));
        assert!(params.agree(&b, &a) && params.known(&b) == Type::Int);
        assert!(params.agree(&Type::Null, &Type::Duration) && !params.agree(&Type::Null, &Type::Int));
    }

    #[test]
    fn failed_unification_is_rolled_back_and_huge_types_exhaust_the_budget() {
        let mut params = Params::new(0);
        let (a, b) = (params.new_type(), params.new_type());
        let pair = |one: &Type, other: &Type| Type::map(one.clone(), other.clone());
        assert!(!params.agree(&pair(&a, &b), &pair(&Type::Int, &Type::list(b.clone()))));
        assert_eq!(params.known(&a), a, "the first part had agreed");
        let mut of = Type::Int;
        for _ in 0..100 {
            of = pair(&of, &of);
        }
        assert!(!params.is_spent());
        let _ = params.known(&of);
        assert!(params.is_spent());
    }
}
