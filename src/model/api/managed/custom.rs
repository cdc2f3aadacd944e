//! Field ownership for custom kinds, derived from their schema.
use serde_json::Value;

use super::schema::{Entry, Parts, Schema, Untyped};
use crate::custom::{self, Additional, ListKind, META_FIELDS, object_meta};

impl Schema for custom::Schema {
    fn parts(&self) -> Parts<'_> {
        match (&self.list, &self.items) {
            (ListKind::Set, Some(_)) => Parts::Members,
            (ListKind::Map(keys), Some(item)) => Parts::Items(keys.iter().map(String::as_str).collect(), &**item),
            (ListKind::Atomic, Some(_)) => Parts::None,
            _ if self.atomic_map => Parts::None,
            _ => Parts::Entries,
        }
    }

    fn entry(&self, name: &str) -> Entry<'_> {
        if self.embedded && META_FIELDS.contains(&name) {
            return Entry::Field(if name == "metadata" { object_meta().get() } else { &Untyped });
        }
        match (self.properties.get(name), &self.additional) {
            (Some(field), _) => Entry::Field(field),
            (None, Additional::Each(each)) => Entry::Key(&**each),
            (None, Additional::Anything) => Entry::Key(&Untyped),
            (None, _) if self.preserve => Entry::Key(&Untyped),
            (None, _) => Entry::Undeclared,
        }
    }

    fn default(&self) -> Option<Value> {
        self.default.clone()
    }
}
