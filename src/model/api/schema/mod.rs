//! The types and fields of Kubernetes' stable API groups, in one table that the rest of this crate reads.
//!
//! The table is generated (`tools/schema`), embedded in compressed form (`build.rs`), and parsed once on first use. It
//! is immutable, so all servers in a process share it. Kinds that Kubernetes does not have supply their own types
//! ([`TypeDef`]).

mod load;

use std::collections::HashMap;
use std::io::Read;
use std::sync::LazyLock;

use flate2::bufread::GzDecoder;

use crate::kinds::BUILTIN;

static PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/table.txt.gz"));

/// The ID of a type in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TypeId(pub(crate) u16);

/// How the values of a type are written in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A map with known fields.
    Object,
    /// `resource.Quantity`: a string such as `500m`, or a number.
    Quantity,
    /// An integer or a string.
    IntOrString,
    /// RFC 3339, whole seconds.
    Time,
    /// RFC 3339, microseconds.
    MicroTime,
    /// Any JSON value.
    Any,
}

/// One definition.
#[derive(Debug)]
pub struct Type {
    /// Such as `io.k8s.api.core.v1.Pod`.
    pub name: &'static str,
    pub form: Form,
    /// Sorted by name.
    pub fields: Vec<Field>,
    /// Server-side apply owns such a map as a whole.
    pub atomic: bool,
    /// Group, version and kind, for types that are objects or options of their own.
    pub root: Option<(&'static str, &'static str, &'static str)>,
    pub doc: &'static str,
}

/// A type that Kubernetes does not have, defined in the file of the kind that needs it.
pub struct TypeDef {
    /// The reversed group, the version and the name: `org.example.v1.BoatSpec`. The object's own type has the kind's
    /// name, and implicitly has `apiVersion`, `kind` and `metadata`.
    pub name: &'static str,
    pub doc: &'static str,
    /// Each field's name, shape, notes and description, in the table's format (`load.rs`). Protobuf tags follow the
    /// position, so add new fields at the end.
    pub fields: &'static [[&'static str; 4]],
}

/// The shape of a field's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    String,
    /// Base64 in JSON, raw in protobuf.
    Bytes,
    Bool,
    Int32,
    Int64,
    Double,
    Any,
    Type(TypeId),
    List(Box<Shape>),
    Map(Box<Shape>),
}

/// How server-side apply treats a list: `x-kubernetes-list-type`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListType {
    Atomic,
    Set,
    /// Items are identified by these keys.
    Map(Vec<&'static str>),
}

/// One field of a type.
#[derive(Debug)]
pub struct Field {
    /// The JSON name.
    pub name: &'static str,
    pub shape: Shape,
    /// The protobuf tag, or 0 if the field has none.
    pub tag: u32,
    /// The tag of an enclosing protobuf message that JSON inlines. Usually 0.
    pub outer_tag: u32,
    /// The tag of a second inlined message around that one. Almost always 0.
    pub outermost_tag: u32,
    pub required: bool,
    /// A Go pointer to a scalar: its zero differs from its absence.
    pub pointer: bool,
    pub list: Option<ListType>,
    pub atomic_map: bool,
    /// Strategic merge patch merges this list instead of replacing it.
    pub patch_merge: bool,
    /// Strategic merge patch drops the keys that `$retainKeys` does not name.
    pub patch_retain_keys: bool,
    /// The key that identifies this list's items in a strategic merge patch.
    pub merge_key: Option<&'static str>,
    /// The default that OpenAPI publishes, as JSON.
    pub default: Option<&'static str>,
    /// The enum values in the table's format; see [`Field::known_values`].
    known: Option<&'static str>,
    pub doc: &'static str,
}

impl Field {
    /// The enum that OpenAPI publishes for the field, or for each entry of a list or map. Empty if any value is
    /// allowed. It is not enforced: as in Kubernetes, validation has its own lists, and many of them differ.
    pub fn known_values(&self) -> Vec<String> {
        self.known.into_iter().flat_map(|values| values.split('|')).map(|value| value.replace('_', " ")).collect()
    }
}

impl Type {
    pub fn field(&self, name: &str) -> Option<&Field> {
        let at = self.fields.binary_search_by(|field| field.name.cmp(name)).ok()?;
        self.fields.get(at)
    }

    /// `PodSpec` of `io.k8s.api.core.v1.PodSpec`.
    pub fn short_name(&self) -> &'static str {
        self.name.rsplit('.').next().unwrap_or(self.name)
    }

    /// `v1.PodSpec`, as Go prints the type.
    pub fn go_name(&self) -> &'static str {
        match self.name.rmatch_indices('.').nth(1) {
            Some((at, _)) => &self.name[at + 1..],
            None => self.name,
        }
    }
}

struct Schema {
    types: Vec<Type>,
    by_name: HashMap<&'static str, TypeId>,
    by_root: HashMap<(&'static str, &'static str, &'static str), TypeId>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let own = BUILTIN.iter().flat_map(|kind| {
        let object = (kind.group, kind.version, kind.kind);
        kind.types.iter().map(move |ty| (object, ty))
    });
    let types = load::parse(unpacked(), &own.collect::<Vec<_>>());
    let id = |at: usize| TypeId(at as u16);
    Schema {
        by_name: types.iter().enumerate().map(|(at, ty)| (ty.name, id(at))).collect(),
        by_root: types.iter().enumerate().filter_map(|(at, ty)| Some((ty.root?, id(at)))).collect(),
        types,
    }
});

/// The text of the table. The parsed types borrow from it, so it stays in memory.
fn unpacked() -> &'static str {
    let mut text = String::new();
    GzDecoder::new(PACKED).read_to_string(&mut text).expect("invariant: the build has packed it");
    Box::leak(text.into_boxed_str())
}

impl TypeId {
    pub fn get(self) -> &'static Type {
        &SCHEMA.types[usize::from(self.0)]
    }
}

/// The type of this definition name, such as `io.k8s.api.core.v1.Pod`.
pub fn type_named(name: &str) -> Option<TypeId> {
    SCHEMA.by_name.get(name).copied()
}

/// The type of a kind, including kinds that are not served.
pub fn type_of_kind(group: &str, version: &str, kind: &str) -> Option<TypeId> {
    SCHEMA.by_root.get(&(group, version, kind)).copied()
}

/// All types: Kubernetes' own, sorted by name, then those that kinds supply.
pub fn types() -> impl Iterator<Item = (TypeId, &'static Type)> {
    SCHEMA.types.iter().enumerate().map(|(at, ty)| (TypeId(at as u16), ty))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(ty: &str, name: &str) -> &'static Field {
        type_named(ty).and_then(|id| id.get().field(name)).expect("in the table")
    }

    #[test]
    fn the_packed_table_matches_the_checked_in_source() {
        assert!(unpacked() == include_str!("table.txt"));
    }

    #[test]
    fn the_table_knows_tags_merge_keys_and_inlined_messages() {
        let containers = field("io.k8s.api.core.v1.PodSpec", "containers");
        assert_eq!((containers.tag, containers.outer_tag), (2, 0));
        assert_eq!(containers.merge_key, Some("name"));
        assert!(containers.patch_merge && containers.required);
        assert_eq!(containers.list, Some(ListType::Map(vec!["name"])));
        let exec = field("io.k8s.api.core.v1.Probe", "exec");
        assert_eq!((exec.outer_tag, exec.tag), (1, 1));
        let groups = field("io.k8s.api.admissionregistration.v1.NamedRuleWithOperations", "apiGroups");
        assert_eq!((groups.outermost_tag, groups.outer_tag, groups.tag), (2, 2, 1));
        let replicas = field("io.k8s.api.apps.v1.DeploymentSpec", "replicas");
        assert!(replicas.pointer);
        assert_eq!(replicas.shape, Shape::Int32);
        let strategy = field("io.k8s.api.apps.v1.DeploymentSpec", "strategy");
        assert!(strategy.patch_retain_keys);
    }

    #[test]
    fn every_field_of_every_type_has_a_shape_and_sorted_names() {
        let mut fields = 0;
        for (_, ty) in types() {
            assert!(ty.fields.windows(2).all(|pair| pair[0].name < pair[1].name), "{}", ty.name);
            fields += ty.fields.len();
        }
        assert!(fields > 2000, "only {fields} fields");
    }

    /// OpenAPI publishes enums only for strings.
    #[test]
    fn only_string_fields_have_enum_values() {
        let mut fields = 0;
        for (ty, field) in types().flat_map(|(_, ty)| ty.fields.iter().map(move |field| (ty, field))) {
            let mut shape = &field.shape;
            while let Shape::List(inner) | Shape::Map(inner) = shape {
                shape = inner;
            }
            fields += usize::from(field.known.is_some());
            assert!(field.known.is_none() || *shape == Shape::String, "{} {}", ty.name, field.name);
        }
        assert!(fields > 90, "only {fields} fields");
    }

    /// A misspelled shape would silently accept any value.
    #[test]
    fn field_shapes_declared_by_builtin_kinds_are_recognized() {
        for ty in BUILTIN.iter().flat_map(|kind| kind.types) {
            for [name, text, ..] in ty.fields {
                let mut shape = &field(ty.name, name).shape;
                while let Shape::List(inner) | Shape::Map(inner) = shape {
                    shape = inner;
                }
                let is_any = text.trim_start_matches(['[', ']', '{', '}']) == "any";
                assert_eq!(*shape == Shape::Any, is_any, "{} {name}: {text}", ty.name);
            }
        }
    }

    /// A field without a tag is lost when a client sends protobuf, as Kubernetes' own clients do.
    #[test]
    fn every_field_that_clients_send_has_a_tag() {
        let is_sent = |ty: &Type, field: &Field| {
            // Exempt: envelope fields, fields that only servers send, and alpha-only fields.
            !matches!(field.name, "apiVersion" | "kind")
                && !ty.name.ends_with("version.Info")
                && ![ty.name, field.name].iter().any(|name| name.to_lowercase().contains("nodeallocatable"))
        };
        let untagged: Vec<String> = types()
            .flat_map(|(_, ty)| ty.fields.iter().map(move |field| (ty, field)))
            .filter(|(ty, field)| field.tag == 0 && is_sent(ty, field))
            .map(|(ty, field)| format!("{} {}", ty.name, field.name))
            .collect();
        assert_eq!(untagged, Vec::<String>::new());
    }

    #[test]
    fn kinds_are_found_by_group_version_and_kind() {
        let pod = type_of_kind("", "v1", "Pod").expect("Pod").get();
        assert_eq!((pod.short_name(), pod.go_name()), ("Pod", "v1.Pod"));
        assert!(type_of_kind("", "v2", "Pod").is_none());
    }
}
