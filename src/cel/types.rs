//! What an expression may be of, and how two types become one.
//!
//! A type of an object comes from its schema, as Kubernetes sees it: fields by their names in expressions, dates as moments, lists with keys as what
//! they are. Pure. Called by `check`, and by whoever declares variables.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{RESERVED, escape};

/// The type of a value.
#[derive(Clone, Debug, PartialEq)]
pub enum Type {
    /// Whatever it turns out to be.
    Dyn,
    /// `null`.
    Null,
    /// `true` and `false`.
    Bool,
    /// 64 bits, with a sign.
    Int,
    /// 64 bits, without one.
    Uint,
    /// A number with a fraction.
    Double,
    /// Text.
    String,
    /// Bytes; base64 in JSON.
    Bytes,
    /// A moment.
    Timestamp,
    /// A time between moments.
    Duration,
    /// Of types themselves: `type(1) == int`.
    Type,
    /// Values in a row.
    List(Arc<List>),
    /// Values by keys.
    Map(Arc<[Type; 2]>),
    /// A value, or none.
    Optional(Arc<Type>),
    /// Known fields.
    Object(Arc<Object>),
    /// What only functions look into, by its name.
    Opaque(&'static str),
    /// Found out while an expression is checked.
    #[doc(hidden)]
    Param(usize),
}

/// The type of a list.
#[derive(Clone, Debug, PartialEq)]
pub struct List {
    /// Of each of its items.
    pub items: Type,
    /// What makes two of them equal.
    pub kind: ListKind,
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListKind {
    /// One thing, in its order.
    #[default]
    Atomic,
    /// Each once, in any order.
    Set,
    /// By the fields that identify an item, in any order.
    Map(Vec<String>),
}

/// The type of an object.
#[derive(Clone, Debug, Default)]
pub struct Object {
    /// What people are told it is.
    pub name: String,
    /// By their names in expressions.
    pub fields: BTreeMap<String, Field>,
}

/// Two are the same if they have the same fields. What these are turns out when an expression runs: a schema may be large, and is compared often.
impl PartialEq for Object {
    fn eq(&self, other: &Self) -> bool {
        self.fields.len() == other.fields.len() && self.fields.keys().eq(other.fields.keys())
    }
}

impl Object {
    /// What an expression calls so. A reserved word is a name here, too, as in Kubernetes since 1.31: `request.namespace`, beside
    /// `request.__namespace__`.
    pub(super) fn field(&self, name: &str) -> Option<&Field> {
        let escaped = || escape(name).filter(|_| RESERVED.contains(&name));
        self.fields.get(name).or_else(|| self.fields.get(&escaped()?))
    }
}

/// A field of an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// Its name in JSON.
    pub name: String,
    /// Its type.
    pub of: Type,
}

impl Type {
    /// A list of these.
    pub fn list(items: Type) -> Self {
        Type::List(Arc::new(List { items, kind: ListKind::Atomic }))
    }

    /// A map from these to those.
    pub fn map(keys: Type, values: Type) -> Self {
        Type::Map(Arc::new([keys, values]))
    }

    /// An object with these fields, by their names in JSON. What no expression can name is not in it.
    pub fn object(name: &str, fields: impl IntoIterator<Item = (String, Type)>) -> Self {
        let known = fields.into_iter().filter_map(|(name, of)| Some((escape(&name)?, Field { name, of })));
        Type::Object(Arc::new(Object { name: name.to_owned(), fields: known.collect() }))
    }

    /// What a structural schema (OpenAPI v3) describes. `None`: something that expressions do not see, such as fields that are kept though nobody
    /// knows them. `is_resource`: it has `apiVersion`, `kind` and a name, whatever the schema says.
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

    /// Whether `null` may stand for it where an expression is checked.
    fn is_nullable(&self) -> bool {
        matches!(
            self,
            Type::Null | Type::Timestamp | Type::Duration | Type::Object(_) | Type::Opaque(_) | Type::Optional(_)
        )
    }

    /// Whether it says no more than another.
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

/// As `cel-go` writes types in its messages.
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

/// Steps through types that checking an expression may take, and more of them for each of its bytes: a few words can describe a type that is larger
/// than any memory, such as a map of maps of maps.
const STEPS: usize = 10_000;
const STEPS_PER_BYTE: usize = 50;
/// How deep types are looked into.
const DEPTH_MAX: u16 = 200;

/// What is known by now of types that were not given.
#[derive(Debug)]
pub(super) struct Params {
    known: Vec<Option<Type>>,
    /// What was known of which before, in the order in which that changed.
    changes: Vec<(usize, Option<Type>)>,
    steps: Cell<usize>,
    depth: Cell<u16>,
}

/// A moment that can be gone back to.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    known: usize,
    changes: usize,
}

impl Params {
    /// For an expression of so many bytes.
    pub(super) fn new(bytes: usize) -> Self {
        let steps = Cell::new(STEPS + STEPS_PER_BYTE * bytes);
        Self { known: vec![], changes: vec![], steps, depth: Cell::new(0) }
    }

    /// Whether types were too large to be looked at. Then no answer is worth anything.
    pub(super) fn is_spent(&self) -> bool {
        self.steps.get() == 0
    }

    /// Begins to look at a type, which [`Params::leave`] ends. `false`: there is no way to.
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

    /// Forgets what was found out since.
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

    /// One of which nothing is known.
    pub(super) fn new_type(&mut self) -> Type {
        self.known.push(None);
        Type::Param(self.known.len() - 1)
    }

    /// So many of them at once. Gives the number of the first.
    pub(super) fn add(&mut self, count: usize) -> usize {
        let first = self.known.len();
        self.known.resize(first + count, None);
        first
    }

    /// Whether one may stand where the other is wanted. What that says of unknown types is known from then on, if it is so.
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

    /// A type with all that is known by now.
    pub(super) fn known(&self, of: &Type) -> Type {
        self.filled(of, false)
    }

    /// The same, where nothing more will be known.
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
    fn a_schema_says_what_expressions_see() {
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
    fn unknown_types_become_known_and_never_hold_themselves() {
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
    fn what_did_not_agree_is_forgotten_and_endless_types_end() {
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
