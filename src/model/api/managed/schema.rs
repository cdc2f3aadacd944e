//! The type information that field ownership needs.

use serde_json::Value;

use crate::schema::{Field, Form, ListType, Shape, Type};

/// The type of a value. It comes from the type table for built-in kinds, and from the definition for custom kinds.
pub trait Schema {
    fn parts(&self) -> Parts<'_>;

    /// The type of a map entry. Called only if [`Schema::parts`] reports a map.
    fn entry(&self, name: &str) -> Entry<'_>;

    /// The default of a missing field that is a list key.
    fn default(&self) -> Option<Value> {
        None
    }
}

/// The parts of a value that can have separate owners. A value that does not match its type has none.
pub enum Parts<'a> {
    /// A scalar, or an atomic map or list.
    None,
    /// The entries of a map.
    Entries,
    /// The members of a set.
    Members,
    /// The items of a list that is keyed by these fields, and the item type.
    Items(Vec<&'a str>, &'a dyn Schema),
}

/// An entry of a map.
pub enum Entry<'a> {
    /// A declared field. It is owned only through its contents.
    Field(&'a dyn Schema),
    /// A user-defined key, such as a label. Its creator also owns the key itself.
    Key(&'a dyn Schema),
    /// The type has no such field.
    Undeclared,
}

/// The schema of unknown values: maps are owned by entry, and lists are atomic.
pub struct Untyped;

impl Schema for Untyped {
    fn parts(&self) -> Parts<'_> {
        Parts::Entries
    }

    fn entry(&self, _name: &str) -> Entry<'_> {
        Entry::Key(&Untyped)
    }
}

impl Schema for Type {
    fn parts(&self) -> Parts<'_> {
        match self.form {
            Form::Object if self.atomic => Parts::None,
            Form::Object | Form::Any => Parts::Entries,
            _ => Parts::None,
        }
    }

    fn entry(&self, name: &str) -> Entry<'_> {
        match self.field(name) {
            Some(field) => Entry::Field(field),
            None if self.fields.is_empty() => Entry::Key(&Untyped),
            None => Entry::Undeclared,
        }
    }
}

impl Schema for Shape {
    fn parts(&self) -> Parts<'_> {
        match self {
            Shape::Type(id) => id.get().parts(),
            Shape::Map(_) | Shape::Any => Parts::Entries,
            _ => Parts::None,
        }
    }

    fn entry(&self, name: &str) -> Entry<'_> {
        match self {
            Shape::Type(id) => id.get().entry(name),
            Shape::Map(item) => Entry::Key(&**item),
            _ => Entry::Key(&Untyped),
        }
    }
}

impl Schema for Field {
    fn parts(&self) -> Parts<'_> {
        match (&self.shape, &self.list) {
            (Shape::List(_), Some(ListType::Set)) => Parts::Members,
            (Shape::List(item), Some(ListType::Map(keys))) => Parts::Items(keys.clone(), &**item),
            _ if self.atomic_map => Parts::None,
            // A user and the system may each set a part of a volume's `claimRef`. It is the only reference that is not
            // atomic.
            (Shape::Type(_), _) if self.name == "claimRef" => Parts::Entries,
            (shape, _) => shape.parts(),
        }
    }

    fn entry(&self, name: &str) -> Entry<'_> {
        self.shape.entry(name)
    }

    fn default(&self) -> Option<Value> {
        serde_json::from_str(self.default?).ok()
    }
}
