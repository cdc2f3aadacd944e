//! Run-time values: borrowed JSON, interpreted through its type, and values that an expression builds.
//!
//! Inputs are never copied. A list or object is a view of the caller's JSON, and a field is read on access. Pure. Used
//! by `eval` and `library`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use jiff::SignedDuration;
use serde_json::{Map, Number, Value as Json};

use super::eval::Meter;
use super::library::authz::{Asking, Decision};
use super::library::quantity::Quantity;
use super::library::time::{self, Moment};
use super::library::urls::Url;
use super::types::{List, ListKind, Object, Type};
use super::{RunError, escape};

/// A value. Cheap to clone.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A floating-point number.
    Double(f64),
    /// A string.
    String(Text<'a>),
    /// A byte string.
    Bytes(Arc<[u8]>),
    /// A point in time.
    Timestamp(Moment),
    /// A length of time.
    Duration(SignedDuration),
    /// A type, by its name.
    Type(&'static str),
    /// A list.
    List(Items<'a>),
    /// A map or an object.
    Map(Entries<'a>),
    /// An optional value.
    Optional(Option<Arc<Value<'a>>>),
    /// A value that only library functions can inspect.
    #[doc(hidden)]
    Opaque(Opaque<'a>),
}

/// See [`Value::Opaque`].
#[derive(Clone, Debug)]
#[doc(hidden)]
pub enum Opaque<'a> {
    Url(Arc<Url>),
    Ip(IpAddr),
    Cidr(IpAddr, u8),
    Quantity(Quantity),
    Semver(Arc<semver::Version>),
    Format(&'static str),
    Asking(Asking<'a>),
    Decision(Arc<Decision>),
}

/// A string that is borrowed from the input or built during evaluation.
#[derive(Clone)]
pub enum Text<'a> {
    /// Borrowed from the input.
    Given(&'a str),
    /// Built during evaluation.
    Made(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Given(text) => text,
            Text::Made(text) => text,
        }
    }
}

impl fmt::Debug for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl From<String> for Text<'_> {
    fn from(text: String) -> Self {
        Text::Made(text.into())
    }
}

/// The items of a list.
#[derive(Clone, Debug)]
pub enum Items<'a> {
    /// Borrowed from the input.
    Given(&'a [Json], &'a List),
    /// Built during evaluation.
    Made(Arc<Vec<Value<'a>>>),
}

/// The entries of a map, or the fields of an object.
#[derive(Clone, Debug)]
pub enum Entries<'a> {
    /// An object borrowed from the input.
    Object(&'a Map<String, Json>, &'a Object),
    /// A map borrowed from the input, with the type of its values.
    Given(&'a Map<String, Json>, &'a Type),
    /// Built during evaluation.
    Made(Arc<BTreeMap<Key<'a>, Value<'a>>>),
}

/// A map key. Numbers compare by value, regardless of their type.
#[derive(Clone, Debug)]
pub enum Key<'a> {
    /// `true` or `false`.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A string.
    String(Text<'a>),
}

impl Key<'_> {
    fn order(&self) -> (u8, i128, &str) {
        match self {
            Key::Bool(value) => (0, i128::from(*value), ""),
            Key::Int(value) => (1, i128::from(*value), ""),
            Key::Uint(value) => (1, i128::from(*value), ""),
            Key::String(text) => (2, 0, text),
        }
    }
}

impl PartialEq for Key<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Key<'_> {}

impl PartialOrd for Key<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order().cmp(&other.order())
    }
}

impl<'a> From<Key<'a>> for Value<'a> {
    fn from(key: Key<'a>) -> Self {
        match key {
            Key::Bool(value) => Value::Bool(value),
            Key::Int(value) => Value::Int(value),
            Key::Uint(value) => Value::Uint(value),
            Key::String(text) => Value::String(text),
        }
    }
}

/// The maximum number of parts in a value that is converted to JSON. A built value can share one part many times.
const PARTS_MAX: usize = 1 << 20;

/// The type of JSON without a schema.
static ANY: Type = Type::Dyn;
static ANY_LIST: LazyLock<List> = LazyLock::new(|| List { items: Type::Dyn, kind: ListKind::Atomic });

fn failed(why: impl Into<String>) -> RunError {
    RunError::Failed(why.into())
}

impl<'a> Value<'a> {
    /// Wraps untyped JSON.
    pub fn any(json: &'a Json) -> Result<Self, RunError> {
        Self::given(json, &ANY)
    }

    /// Wraps JSON of a known type.
    ///
    /// # Errors
    /// The JSON does not match the type.
    pub fn given(json: &'a Json, of: &'a Type) -> Result<Self, RunError> {
        let expected = |what: &str| Err(failed(format!("invalid data, expected {what}")));
        let text = || json.as_str().ok_or_else(|| failed("invalid data, expected string"));
        Ok(match (of, json) {
            (_, Json::Null) => Value::Null,
            (Type::List(list), Json::Array(items)) => Value::List(Items::Given(items, list)),
            (Type::Map(map), Json::Object(fields)) => Value::Map(Entries::Given(fields, &map[1])),
            (Type::Object(object), Json::Object(fields)) => Value::Map(Entries::Object(fields, object)),
            (Type::List(_), _) => return expected("an array"),
            (Type::Map(_) | Type::Object(_), _) => return expected("a map"),
            (Type::Bool, _) => Value::Bool(json.as_bool().ok_or_else(|| failed("invalid data, expected bool"))?),
            (Type::Double, Json::Number(number)) => Value::Double(number.as_f64().unwrap_or(f64::NAN)),
            (Type::Int, Json::Number(number)) => match number.as_i64().or_else(|| whole(number.as_f64()?)) {
                Some(number) => Value::Int(number),
                None => return expected("int"),
            },
            (Type::Double, _) => return expected("float"),
            (Type::Int, _) => return expected("int"),
            (Type::String, _) => Value::String(Text::Given(text()?)),
            (Type::Bytes, _) => {
                let bytes = BASE64_STANDARD.decode(text()?);
                Value::Bytes(bytes.map_err(|why| failed(format!("Invalid byte formatted string: {why}")))?.into())
            }
            (Type::Timestamp, _) => {
                let at = time::timestamp(text()?).or_else(|| time::date(json.as_str()?));
                Value::Timestamp(at.ok_or_else(|| failed(format!("Invalid date-time formatted string {json}")))?)
            }
            (Type::Duration, _) => {
                let time = time::duration(text()?);
                Value::Duration(time.ok_or_else(|| failed(format!("Invalid duration {json}")))?)
            }
            // For all other types, use the JSON value's own type.
            (_, Json::Bool(value)) => Value::Bool(*value),
            (_, Json::Number(number)) => match number.as_i64() {
                Some(number) => Value::Int(number),
                None => Value::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            (_, Json::String(text)) => Value::String(Text::Given(text)),
            (_, Json::Array(items)) => Value::List(Items::Given(items, &ANY_LIST)),
            (_, Json::Object(fields)) => Value::Map(Entries::Given(fields, &ANY)),
        })
    }

    /// Builds an object from values that have already been evaluated.
    pub fn fields(fields: impl IntoIterator<Item = (String, Value<'a>)>) -> Self {
        let entries = fields.into_iter().map(|(name, value)| (Key::String(name.into()), value));
        Value::Map(Entries::Made(Arc::new(entries.collect())))
    }

    /// The result of `quantity(text)`, or `None` if the text is not a quantity.
    pub fn quantity(text: &str) -> Option<Self> {
        Quantity::parse(text).ok().map(|quantity| Value::Opaque(Opaque::Quantity(quantity)))
    }

    /// The result of `semver(text)`, or `None` if the text is not a version.
    pub fn version(text: &str) -> Option<Self> {
        semver::Version::parse(text).ok().map(|version| Value::Opaque(Opaque::Semver(Arc::new(version))))
    }

    /// Builds a list.
    pub(super) fn list(items: Vec<Value<'a>>) -> Self {
        Value::List(Items::Made(Arc::new(items)))
    }

    pub(super) fn some(value: Value<'a>) -> Self {
        Value::Optional(Some(Arc::new(value)))
    }

    /// The value as a boolean, if it is one.
    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Value::Bool(value) => Some(*value),
            _ => None,
        }
    }

    /// The value as a string, if it is one.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(text),
            _ => None,
        }
    }

    /// The number of bytes in the value itself, excluding its children.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Value::String(text) => text.len(),
            Value::Bytes(bytes) => bytes.len(),
            _ => 0,
        }
    }

    /// The result of `type(value)`.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::String(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Type(_) => "type",
            Value::List(_) => "list",
            Value::Map(Entries::Object(..)) => "object",
            Value::Map(_) => "map",
            Value::Optional(_) => "optional_type",
            Value::Opaque(opaque) => match opaque {
                Opaque::Url(_) => "kubernetes.URL",
                Opaque::Ip(_) => "net.IP",
                Opaque::Cidr(..) => "net.CIDR",
                Opaque::Quantity(_) => "kubernetes.Quantity",
                Opaque::Semver(_) => "kubernetes.Semver",
                Opaque::Format(_) => "kubernetes.NamedFormat",
                Opaque::Asking(_) => super::AUTHORIZER,
                Opaque::Decision(_) => "kubernetes.authorization.Decision",
            },
        }
    }

    /// The number of characters, bytes, items or entries. Any other value has size one.
    pub(super) fn size(&self) -> u64 {
        let size = match self {
            Value::String(text) => text.chars().count(),
            Value::Bytes(bytes) => bytes.len(),
            Value::List(items) => items.len(),
            Value::Map(entries) => entries.len(),
            Value::Optional(Some(value)) => return value.size(),
            Value::Opaque(Opaque::Ip(address) | Opaque::Cidr(address, _)) => {
                if address.is_ipv4() {
                    4
                } else {
                    16
                }
            }
            _ => 1,
        };
        size as u64
    }

    /// Converts the value to JSON.
    ///
    /// # Errors
    /// The value cannot be represented as JSON, or is too large.
    pub fn to_json(&self) -> Result<Json, RunError> {
        let mut room = PARTS_MAX;
        self.json(&mut room)
    }

    /// `room` is the remaining number of parts allowed.
    fn json(&self, room: &mut usize) -> Result<Json, RunError> {
        take(room, self.bytes())?;
        Ok(match self {
            Value::Null | Value::Optional(None) => Json::Null,
            Value::Bool(value) => Json::Bool(*value),
            Value::Int(value) => Json::Number((*value).into()),
            Value::Uint(value) => Json::Number((*value).into()),
            Value::Double(value) => Number::from_f64(*value).map_or(Json::Null, Json::Number),
            Value::String(text) => Json::String(text.to_string()),
            Value::Bytes(bytes) => Json::String(BASE64_STANDARD.encode(bytes)),
            Value::Timestamp(at) => Json::String(at.to_string()),
            Value::Duration(duration) => Json::String(time::written(*duration)),
            Value::Optional(Some(value)) => value.json(room)?,
            Value::List(Items::Given(items, _)) => {
                Json::Array(items.iter().map(|item| copied(item, room)).collect::<Result<_, _>>()?)
            }
            Value::List(Items::Made(items)) => {
                Json::Array(items.iter().map(|item| item.json(room)).collect::<Result<_, _>>()?)
            }
            Value::Map(Entries::Object(fields, _) | Entries::Given(fields, _)) => fields_copied(fields, room)?,
            Value::Map(Entries::Made(entries)) => {
                let field = |(key, value): (&Key<'_>, &Value<'_>)| match key {
                    Key::String(name) => Ok((name.to_string(), value.json(room)?)),
                    _ => Err(failed("only maps with string keys can be converted to JSON")),
                };
                Json::Object(entries.iter().map(field).collect::<Result<_, _>>()?)
            }
            Value::Type(_) | Value::Opaque(_) => {
                return Err(failed(format!("a value of type {} cannot be converted to JSON", self.type_name())));
            }
        })
    }

    /// Whether two values are equal. Values of different types are not, except that numbers compare by value.
    pub(super) fn equals(&self, other: &Value<'a>, meter: &mut Meter) -> Result<bool, RunError> {
        meter.charge_visits(1)?;
        meter.read(self.bytes().max(other.bytes()))?;
        Ok(match (self, other) {
            (Value::Null, Value::Null) => true,
            (Value::Bytes(a), Value::Bytes(b)) => a == b,
            (Value::Type(a), Value::Type(b)) => a == b,
            (Value::List(a), Value::List(b)) => a.equals(b, meter)?,
            (Value::Map(a), Value::Map(b)) => {
                if a.len() != b.len() {
                    return Ok(false);
                }
                for key in a.keys() {
                    match (a.get(&key)?, b.get(&key)?) {
                        (Some(a), Some(b)) if a.equals(&b, meter)? => {}
                        _ => return Ok(false),
                    }
                }
                true
            }
            (Value::Optional(a), Value::Optional(b)) => match (a, b) {
                (Some(a), Some(b)) => a.equals(b, meter)?,
                (a, b) => a.is_none() && b.is_none(),
            },
            (Value::Opaque(a), Value::Opaque(b)) => match (a, b) {
                (Opaque::Url(a), Opaque::Url(b)) => a == b,
                (Opaque::Ip(a), Opaque::Ip(b)) => a == b,
                (Opaque::Cidr(a, n), Opaque::Cidr(b, m)) => (a, n) == (b, m),
                (Opaque::Quantity(a), Opaque::Quantity(b)) => a == b,
                (Opaque::Semver(a), Opaque::Semver(b)) => a.cmp_precedence(b) == Ordering::Equal,
                (Opaque::Format(a), Opaque::Format(b)) => a == b,
                _ => false,
            },
            (a, b) => a.order(b) == Some(Ordering::Equal),
        })
    }

    /// Orders two values. Returns `None` if they are not comparable, such as lists.
    pub(super) fn order(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
            (Value::String(a), Value::String(b)) => Some((**a).cmp(&**b)),
            (Value::Bytes(a), Value::Bytes(b)) => Some(a.cmp(b)),
            (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.at.cmp(&b.at)),
            (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
            (Value::Double(a), b) => order_of_double(*a, b),
            (a, Value::Double(b)) => order_of_double(*b, a).map(Ordering::reverse),
            (a, b) => Some(a.whole_number()?.cmp(&b.whole_number()?)),
        }
    }

    fn whole_number(&self) -> Option<i128> {
        match self {
            Value::Int(number) => Some(i128::from(*number)),
            Value::Uint(number) => Some(i128::from(*number)),
            _ => None,
        }
    }

    /// This value as a map key.
    pub(super) fn key(&self) -> Option<Key<'a>> {
        match self {
            Value::Bool(value) => Some(Key::Bool(*value)),
            Value::Int(value) => Some(Key::Int(*value)),
            Value::Uint(value) => Some(Key::Uint(*value)),
            Value::Double(value) => whole(*value).map(Key::Int),
            Value::String(text) => Some(Key::String(text.clone())),
            _ => None,
        }
    }
}

/// Whether all values are mutually comparable. Checking neighbors is enough, because comparability is transitive.
pub(super) fn are_ordered<'v, 'a: 'v>(all: impl IntoIterator<Item = &'v Value<'a>>) -> bool {
    let mut before: Option<&Value<'a>> = None;
    all.into_iter()
        .all(|value| before.replace(value).unwrap_or(value).order(value).is_some() && value.order(value).is_some())
}

/// The number as an integer, if it has no fraction.
fn whole(number: f64) -> Option<i64> {
    // The upper bound is exclusive, because `i64::MAX` is not exactly representable.
    (number.fract() == 0.0 && number >= i64::MIN as f64 && number < i64::MAX as f64).then_some(number as i64)
}

fn order_of_double(a: f64, b: &Value<'_>) -> Option<Ordering> {
    match b {
        Value::Double(b) => a.partial_cmp(b),
        _ => {
            let b = b.whole_number()?;
            // Floats this large have no fraction.
            match a {
                a if a.is_nan() => None,
                a if a >= 2f64.powi(64) => Some(Ordering::Greater),
                a if a < -(2f64.powi(64)) => Some(Ordering::Less),
                a => Some((a.floor() as i128).cmp(&b).then(if a.fract() == 0.0 {
                    Ordering::Equal
                } else {
                    Ordering::Greater
                })),
            }
        }
    }
}

impl<'a> Items<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Items::Given(items, _) => items.len(),
            Items::Made(items) => items.len(),
        }
    }

    pub(super) fn get(&self, index: usize) -> Result<Option<Value<'a>>, RunError> {
        match self {
            Items::Given(items, of) => items.get(index).map(|item| Value::given(item, &of.items)).transpose(),
            Items::Made(items) => Ok(items.get(index).cloned()),
        }
    }

    /// Iterates over the items.
    pub(super) fn iter(&self) -> impl Iterator<Item = Result<Value<'a>, RunError>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index).transpose())
    }

    fn kind(&self) -> &ListKind {
        match self {
            Items::Given(_, of) => &of.kind,
            Items::Made(_) => &ListKind::Atomic,
        }
    }

    pub(super) fn has(&self, wanted: &Value<'a>, meter: &mut Meter) -> Result<bool, RunError> {
        for item in self.iter() {
            if item?.equals(wanted, meter)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Maps each item's identity to its index. Returns `None` if an item has no identity.
    fn by_identity(&self, kind: &ListKind) -> Result<Option<BTreeMap<Identity<'a>, usize>>, RunError> {
        let mut all = BTreeMap::new();
        for (n, item) in self.iter().enumerate() {
            let Some(identity) = identity(kind, &item?)? else { return Ok(None) };
            all.entry(identity).or_insert(n);
        }
        Ok(Some(all))
    }

    fn equals(&self, other: &Items<'a>, meter: &mut Meter) -> Result<bool, RunError> {
        if self.len() != other.len() {
            return Ok(false);
        }
        if *self.kind() == ListKind::Atomic {
            for (a, b) in self.iter().zip(other.iter()) {
                if !a?.equals(&b?, meter)? {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        // The order does not matter, and the items of such lists are unique.
        meter.charge_visits(other.len())?;
        let places = other.by_identity(self.kind())?;
        for item in self.iter() {
            let item = item?;
            let is_there = match (&places, identity(self.kind(), &item)?) {
                (Some(places), Some(identity)) => match places.get(&identity) {
                    Some(n) => other.get(*n)?.map_or(Ok(false), |found| found.equals(&item, meter))?,
                    None => false,
                },
                _ => other.has(&item, meter)?,
            };
            if !is_there {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Concatenates two lists. In a set or map list, items of the second replace those of the first with the same
    /// identity.
    pub(super) fn plus(&self, other: &Items<'a>, meter: &mut Meter) -> Result<Vec<Value<'a>>, RunError> {
        let mut all: Vec<Value<'a>> = self.iter().collect::<Result<_, _>>()?;
        if *self.kind() == ListKind::Atomic {
            for item in other.iter() {
                all.push(item?);
            }
            return Ok(all);
        }
        let own = all.len();
        let places = self.by_identity(self.kind())?;
        for item in other.iter() {
            let item = item?;
            let mut place = None;
            match (&places, identity(self.kind(), &item)?) {
                (Some(places), Some(identity)) => place = places.get(&identity).copied(),
                _ => {
                    for (n, known) in all[..own].iter().enumerate() {
                        if known.equals(&item, meter)? {
                            place = Some(n);
                            break;
                        }
                    }
                }
            }
            match place {
                Some(n) => all[n] = item,
                None => all.push(item),
            }
        }
        Ok(all)
    }
}

/// The identity of a list item: its own value, or some of its fields.
type Identity<'a> = Vec<Option<Key<'a>>>;

/// Returns `None` if the item has no identity that can be used as a key.
fn identity<'a>(kind: &ListKind, item: &Value<'a>) -> Result<Option<Identity<'a>>, RunError> {
    let (keys, fields) = match (kind, item) {
        (ListKind::Map(keys), Value::Map(fields)) => (keys, fields),
        (ListKind::Set, item) => return Ok(item.key().map(|key| vec![Some(key)])),
        _ => return Ok(None),
    };
    let mut all = Vec::with_capacity(keys.len());
    for key in keys {
        match fields.get(&Key::String(key.clone().into()))? {
            None => all.push(None),
            Some(value) => match value.key() {
                Some(key) => all.push(Some(key)),
                None => return Ok(None),
            },
        }
    }
    Ok(Some(all))
}

/// Charges one part of this many bytes to the remaining allowance.
fn take(room: &mut usize, bytes: usize) -> Result<(), RunError> {
    *room = room.checked_sub(1 + bytes / 64).ok_or(RunError::TooCostly)?;
    Ok(())
}

fn copied(json: &Json, room: &mut usize) -> Result<Json, RunError> {
    take(room, json.as_str().map_or(0, str::len))?;
    Ok(match json {
        Json::Array(items) => Json::Array(items.iter().map(|item| copied(item, room)).collect::<Result<_, _>>()?),
        Json::Object(fields) => fields_copied(fields, room)?,
        other => other.clone(),
    })
}

fn fields_copied(fields: &Map<String, Json>, room: &mut usize) -> Result<Json, RunError> {
    let fields = fields.iter().map(|(name, field)| copied(field, room).map(|field| (name.clone(), field)));
    Ok(Json::Object(fields.collect::<Result<_, _>>()?))
}

impl<'a> Entries<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Entries::Object(fields, _) | Entries::Given(fields, _) => fields.len(),
            Entries::Made(entries) => entries.len(),
        }
    }

    pub(super) fn get(&self, key: &Key<'a>) -> Result<Option<Value<'a>>, RunError> {
        match (self, key) {
            (Entries::Made(entries), key) => Ok(entries.get(key).cloned()),
            (Entries::Object(fields, of), Key::String(name)) => {
                // Most fields have the same name in JSON and in expressions.
                let known = of.fields.get(&**name).filter(|field| field.name == **name);
                let known = known.or_else(|| of.fields.get(&escape(name)?));
                let known = known.map_or(&ANY, |field| &field.of);
                fields.get(&**name).map(|field| Value::given(field, known)).transpose()
            }
            (Entries::Given(fields, of), Key::String(name)) => {
                fields.get(&**name).map(|field| Value::given(field, of)).transpose()
            }
            _ => Ok(None),
        }
    }

    pub(super) fn has(&self, key: &Key<'a>) -> bool {
        match (self, key) {
            (Entries::Made(entries), key) => entries.contains_key(key),
            (Entries::Object(fields, _) | Entries::Given(fields, _), Key::String(name)) => fields.contains_key(&**name),
            _ => false,
        }
    }

    pub(super) fn keys(&self) -> Vec<Key<'a>> {
        match self {
            Entries::Object(fields, _) | Entries::Given(fields, _) => {
                fields.keys().map(|name| Key::String(Text::Given(name))).collect()
            }
            Entries::Made(entries) => entries.keys().cloned().collect(),
        }
    }
}
