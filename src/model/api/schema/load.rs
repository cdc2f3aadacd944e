//! Parses the generated table. Its format, with tabs between columns:
//!
//! ```text
//! io.k8s.api.core.v1.PodSpec <form> <notes> <doc>            a type; form: object, quantity, time, ...
//! <tab> containers <shape> <tag> <notes> <doc>                a field of the type above
//! ```
//!
//! A shape is `string`, `bytes`, `bool`, `int32`, `int64`, `double`, `any`, `@TYPE`, `[]SHAPE` or `{}SHAPE`. A tag `1.2` is
//! tag 2 inside the protobuf message of tag 1, which JSON does not have; `3.1.2` is in two such messages. Notes are words
//! such as `required`, `pointer`, `list=map:name`, `patch=merge`, `key=name`, `map=atomic`, `default="TCP"`, `gvk=apps/v1/Deployment`, and
//! `enum=Always|Never` for the allowed strings of a field, or of each entry in a list or map; `_` stands for a space.
//!
//! A field keeps `0`, `false` or an empty string, list or map only if it has `pointer` or `required`. Otherwise `fuel:
//! 0` is dropped from the stored object. Mark an optional field with `pointer` and its default, as in `pointer
//! default=50`, and a mandatory one with `required`. `required`, `enum` and `default` are only published in OpenAPI.
//! The kind's `validate` and `defaults` must enforce them.
//!
//! The table is part of the binary, so a malformed line is a bug in the generator, and tests parse every line. Types
//! that kinds supply themselves use the same shapes and notes.

use std::collections::HashMap;

use super::{Field, Form, ListType, Shape, Type, TypeDef, TypeId};

/// Group, version and kind.
type Object = (&'static str, &'static str, &'static str);

/// The fields that every object has, in the table's format.
static COMMON: [&str; 3] = [
    "apiVersion\tstring\t\t\tAPIVersion defines the versioned schema of this representation of an object.",
    "kind\tstring\t\t\tKind is a string value representing the REST resource this object represents.",
    "metadata\t@io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta\t1\t\tStandard object's metadata.",
];

/// Parses the table, and appends the types that kinds supply, each given with its kind.
pub fn parse(text: &'static str, own: &[(Object, &TypeDef)]) -> Vec<Type> {
    let lines = || text.lines().filter(|line| !line.starts_with('#'));
    let ids: HashMap<&str, TypeId> = lines()
        .filter(|line| !line.starts_with('\t'))
        .filter_map(|line| line.split('\t').next())
        .chain(own.iter().map(|(_, ty)| ty.name))
        .enumerate()
        .map(|(at, name)| (name, TypeId(at as u16)))
        .collect();
    let mut types: Vec<Type> = Vec::with_capacity(ids.len());
    for line in lines() {
        match line.strip_prefix('\t') {
            None => types.push(parse_type(line)),
            Some(rest) => {
                if let Some(ty) = types.last_mut() {
                    ty.fields.push(parse_field(rest, &ids));
                }
            }
        }
    }
    types.extend(own.iter().map(|(object, ty)| own_type(*object, ty, &ids)));
    for ty in &mut types {
        ty.fields.sort_by_key(|field| field.name);
        ty.fields.shrink_to_fit();
    }
    types
}

fn parse_type(line: &'static str) -> Type {
    let mut columns = line.split('\t');
    let mut next = || columns.next().unwrap_or_default();
    let (name, form, notes, doc) = (next(), next(), next(), next());
    let root = notes.split(' ').find_map(|note| note.strip_prefix("gvk=")).and_then(|gvk| {
        let (group, rest) = gvk.split_once('/')?;
        let (version, kind) = rest.split_once('/')?;
        Some((group, version, kind))
    });
    Type {
        name,
        form: match form {
            "object" => Form::Object,
            "quantity" => Form::Quantity,
            "intorstring" => Form::IntOrString,
            "time" => Form::Time,
            "microtime" => Form::MicroTime,
            _ => Form::Any,
        },
        fields: Vec::new(),
        atomic: notes.split(' ').any(|note| note == "map=atomic"),
        root,
        doc,
    }
}

fn own_type(object: Object, ty: &TypeDef, ids: &HashMap<&str, TypeId>) -> Type {
    let root = (ty.name.rsplit('.').next() == Some(object.2)).then_some(object);
    let common = COMMON.iter().filter(|_| root.is_some()).map(|line| parse_field(line, ids));
    // Tag 1 is the metadata.
    let first = if root.is_some() { 2 } else { 1 };
    let own = ty.fields.iter().zip(first..);
    let own = own.map(|(&[name, shape, notes, doc], tag)| Field { tag, ..field(name, shape, notes, doc, ids) });
    Type { name: ty.name, form: Form::Object, fields: common.chain(own).collect(), atomic: false, root, doc: ty.doc }
}

fn parse_field(line: &'static str, ids: &HashMap<&str, TypeId>) -> Field {
    let mut columns = line.split('\t');
    let mut next = || columns.next().unwrap_or_default();
    let (name, shape, tag, notes, doc) = (next(), next(), next(), next(), next());
    let mut path = tag.rsplit('.').map(|tag| tag.parse::<u32>().unwrap_or(0));
    let mut next_tag = || path.next().unwrap_or(0);
    Field { tag: next_tag(), outer_tag: next_tag(), outermost_tag: next_tag(), ..field(name, shape, notes, doc, ids) }
}

/// A field without its tags.
fn field(
    name: &'static str,
    shape: &str,
    notes: &'static str,
    doc: &'static str,
    ids: &HashMap<&str, TypeId>,
) -> Field {
    let mut field = Field {
        name,
        shape: parse_shape(shape, ids),
        tag: 0,
        outer_tag: 0,
        outermost_tag: 0,
        required: false,
        pointer: false,
        list: None,
        atomic_map: false,
        patch_merge: false,
        patch_retain_keys: false,
        merge_key: None,
        default: None,
        known: None,
        doc,
    };
    for note in notes.split(' ') {
        match note.split_once('=').unwrap_or((note, "")) {
            ("required", _) => field.required = true,
            ("pointer", _) => field.pointer = true,
            ("list", "set") => field.list = Some(ListType::Set),
            ("list", kind) => {
                field.list = Some(match kind.strip_prefix("map:") {
                    Some(keys) => ListType::Map(keys.split(',').collect()),
                    None => ListType::Atomic,
                });
            }
            ("map", _) => field.atomic_map = true,
            ("patch", strategy) => {
                field.patch_merge = strategy.contains("merge");
                field.patch_retain_keys = strategy.contains("retainKeys");
            }
            ("key", key) => field.merge_key = Some(key),
            ("default", value) => field.default = Some(value),
            ("enum", values) => field.known = Some(values),
            _ => {}
        }
    }
    field
}

fn parse_shape(text: &str, ids: &HashMap<&str, TypeId>) -> Shape {
    if let Some(item) = text.strip_prefix("[]") {
        return Shape::List(Box::new(parse_shape(item, ids)));
    }
    if let Some(value) = text.strip_prefix("{}") {
        return Shape::Map(Box::new(parse_shape(value, ids)));
    }
    if let Some(name) = text.strip_prefix('@') {
        return ids.get(name).map_or(Shape::Any, |&id| Shape::Type(id));
    }
    match text {
        "string" => Shape::String,
        "bytes" => Shape::Bytes,
        "bool" => Shape::Bool,
        "int32" => Shape::Int32,
        "int64" => Shape::Int64,
        "double" => Shape::Double,
        _ => Shape::Any,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Constants, as in a kind's file: `types: &[BOAT, SPEC]` takes them by value.
    const BOAT: TypeDef = TypeDef {
        name: "org.example.v1.Boat",
        doc: "A boat.",
        fields: &[["spec", "@org.example.v1.BoatSpec", "", "What it is to be."]],
    };
    const SPEC: TypeDef = TypeDef {
        name: "org.example.v1.BoatSpec",
        doc: "What a boat is to be.",
        fields: &[
            ["sails", "int32", "required", "How many."],
            ["masts", "int32", "pointer default=1", "How many, if not one."],
            ["crew", "[]string", "list=set", "Who is on it."],
            ["rig", "string", "enum=|gaff|full_rigged", "How they are set."],
        ],
    };

    #[test]
    fn a_non_kubernetes_kind_supplies_its_own_types() {
        let table = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta\tobject\t\tWhat every object has.";
        let boat = ("example.org", "v1", "Boat");
        let types = parse(table, &[BOAT, SPEC].each_ref().map(|ty| (boat, ty)));
        let tags = |ty: &Type| ty.fields.iter().map(|field| (field.name, field.tag)).collect::<Vec<_>>();
        assert_eq!(tags(&types[1]), [("apiVersion", 0), ("kind", 0), ("metadata", 1), ("spec", 2)]);
        assert_eq!(tags(&types[2]), [("crew", 3), ("masts", 2), ("rig", 4), ("sails", 1)]);
        assert_eq!((types[1].root, types[2].root), (Some(boat), None));
        let shapes: Vec<&Shape> = types[1].fields[2..].iter().map(|field| &field.shape).collect();
        assert_eq!(shapes, [&Shape::Type(TypeId(0)), &Shape::Type(TypeId(2))]);
        let [crew, masts, rig, sails] = &types[2].fields[..] else { panic!("four fields") };
        assert!(sails.required && masts.pointer && crew.list == Some(ListType::Set));
        assert_eq!(masts.default, Some("1"));
        assert_eq!(rig.known_values(), ["", "gaff", "full rigged"]);
        assert!(crew.known_values().is_empty());
    }
}
