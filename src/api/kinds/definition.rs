//! What a kind's file says: what is served, as data, and the rules of the kind, as functions.
//!
//! [`KindDef::new`] and [`Rules::NONE`] are a kind about which there is nothing to say; a file names what differs. Rules are pure, and see
//! conformed objects: every field has its type, though any may be missing.

use serde_json::Value;

use super::{ALL_VERBS, Kind, STATUS_VERBS, Subresource, words};
use crate::Object;
use crate::schema::{TypeDef, type_of_kind};
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, dns_subdomain};

/// A kind that is compiled in.
pub struct KindDef {
    /// Empty for the core group.
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub short_names: &'static [&'static str],
    /// `all`: `kubectl get all` shows it.
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    pub verbs: &'static [&'static str],
    /// Those that [`KindDef::has_status`] and [`KindDef::has_scale`] do not name.
    pub subresources: &'static [SubDef],
    /// What a field selector may name, besides name and namespace. Of what is no plain path, [`Rules::field`] knows the value.
    pub selectable_fields: &'static [&'static str],
    /// Status is written through a subresource only. The type of the object has a field `status` then.
    pub has_status: bool,
    pub has_scale: bool,
    /// A delete waits for the node before the object goes.
    pub graceful_delete: bool,
    /// `metadata.generation` counts changes of all but metadata and status.
    pub has_generation: bool,
    /// What the default roles `view` and `edit` let people do.
    pub access: Access,
    /// The least that an object needs besides its name, as YAML in braces: every request is tried with it.
    pub example: &'static str,
    /// Its types, if Kubernetes does not have the kind: that of the object, which is called like the kind, and those of its fields.
    pub types: &'static [TypeDef],
    pub rules: Rules,
}

/// What the default roles let people do with the objects of a kind, in the namespaces where they have the role. `admin` includes `edit`, and that `view`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Nothing by themselves. For the core group, events, leases and roles the table in [`crate::rbac::defaults`] says what they may.
    None,
    /// `view` reads them, and `edit` writes none: controllers do.
    Read,
    /// `view` reads them, and `edit` writes them.
    Write,
}

/// A subresource that is compiled in.
pub struct SubDef {
    name: &'static str,
    /// Group and version of what it speaks; none for those of the kind itself.
    of: Option<(&'static str, &'static str)>,
    kind: &'static str,
    verbs: &'static [&'static str],
}

/// What is particular about the objects of one kind. Custom resources have no such rules.
#[derive(Clone, Copy)]
pub struct Rules {
    /// What its names must be, and why one is not.
    pub(crate) name: fn(&str) -> Result<(), String>,
    /// Fills in what Kubernetes fills in, at every write. Idempotent.
    pub(crate) defaults: fn(&mut Object),
    /// A new object keeps the status that its writer gave it.
    pub(crate) status_on_create: bool,
    /// What the system adds to a new object, after its defaults.
    pub(crate) prepare_create: fn(&mut Object, jiff::Timestamp),
    /// What an update of the object itself takes from the old state, before its defaults.
    pub(crate) prepare_update: fn(&Object, &mut Object),
    /// What must hold in every state. [`Causes`] has the usual refusals.
    pub(crate) validate: fn(&Object, &mut Causes),
    /// What must hold in a new object, too.
    pub(crate) validate_create: fn(&Object, &mut Causes),
    /// What may change, and what must hold after an update, too: the old state and the new one.
    pub(crate) validate_update: fn(&Object, &Object, &mut Causes),
    /// What must hold in a new status: the old object and the new one.
    pub(crate) validate_status: fn(&Object, &Object, &mut Causes),
    /// What of the metadata a write of the status takes from the old state.
    pub(crate) prepare_status: fn(&Object, &mut Object),
    /// Writes down when a status, or another part, became what it is: the old state and the new one.
    pub(crate) stamp: fn(&Object, &mut Object, jiff::Timestamp),
    /// What the system adds to an object when it is deleted.
    pub(crate) prepare_delete: fn(&mut Object, jiff::Timestamp),
    /// What only the system may write: the old state, if there is one, and the new one.
    pub(crate) validate_user: fn(Option<&Object>, &Object, &mut Causes),
    pub(crate) parts: &'static [Part],
    /// Its objects are stored as those of another version.
    pub(crate) stored: Option<Stored>,
    /// Its objects say what is so, or come and go by themselves: nobody wants an earlier one back.
    pub(crate) is_report: bool,
    /// See [`Kind::needs_version`].
    pub(crate) needs_version: bool,
    /// What is said to everybody who uses the kind, if it is to go: Kubernetes' own words.
    pub(crate) deprecation: Option<&'static str>,
    /// What `kubectl get` prints.
    pub(crate) columns: &'static [Column],
    /// One for each column.
    pub(crate) cells: fn(&Row<'_>) -> Vec<Value>,
    /// The value of a selectable field that is no plain path.
    pub(crate) field: fn(&Object, &str) -> Option<String>,
}

/// A subresource through which a part of the object is written, and nothing else.
#[derive(Clone, Copy)]
pub(crate) struct Part {
    pub subresource: &'static str,
    /// Takes this part from what the writer sent (the second) into the old state.
    pub write: fn(&mut Object, Object),
    /// As [`Rules::validate_update`], in its place.
    pub validate: fn(&Object, &Object, &mut Causes),
}

/// The version in which the objects of a kind are stored, where that is not its own. Reading and writing lose nothing.
#[derive(Clone, Copy)]
pub(crate) struct Stored {
    /// Its group. The plural is the same.
    pub group: &'static str,
    /// From the stored version to this one.
    pub read: fn(&mut Object),
    /// From this one to the stored version.
    pub write: fn(&mut Object),
}

impl KindDef {
    /// A namespaced kind with all verbs and nothing else.
    pub const fn new(group: &'static str, version: &'static str, kind: &'static str, plural: &'static str) -> Self {
        KindDef {
            group,
            version,
            kind,
            plural,
            short_names: &[],
            categories: &[],
            namespaced: true,
            verbs: ALL_VERBS,
            subresources: &[],
            selectable_fields: &[],
            has_status: false,
            has_scale: false,
            graceful_delete: false,
            has_generation: false,
            access: Access::None,
            example: "{}",
            types: &[],
            rules: Rules::NONE,
        }
    }

    /// The kind as it is served.
    pub fn served(&'static self) -> Kind {
        let schema = type_of_kind(self.group, self.version, self.kind);
        let schema = schema.expect("invariant: the schema has every kind that is compiled in");
        let status = self.has_status.then(|| SubDef::new("status", self.kind, STATUS_VERBS));
        let scale = self.has_scale.then(|| SubDef::new("scale", "Scale", STATUS_VERBS).of("autoscaling", "v1"));
        let mut subresources: Vec<Subresource> =
            self.subresources.iter().chain(&status).chain(&scale).map(|sub| sub.served(self)).collect();
        subresources.sort_by(|a, b| a.name.cmp(&b.name));
        Kind {
            short_names: words(self.short_names),
            categories: words(self.categories),
            namespaced: self.namespaced,
            verbs: words(self.verbs),
            subresources,
            selectable_fields: words(self.selectable_fields),
            has_status: self.has_status,
            graceful_delete: self.graceful_delete,
            has_generation: self.has_generation,
            example: self.example,
            rules: &self.rules,
            ..Kind::new(self.group, self.version, self.kind, self.plural, schema)
        }
    }
}

impl SubDef {
    /// One that speaks a kind of the same group and version as the object.
    pub const fn new(name: &'static str, kind: &'static str, verbs: &'static [&'static str]) -> Self {
        SubDef { name, of: None, kind, verbs }
    }

    /// Of another group and version.
    pub const fn of(mut self, group: &'static str, version: &'static str) -> Self {
        self.of = Some((group, version));
        self
    }

    fn served(&self, owner: &KindDef) -> Subresource {
        let (group, version) = self.of.unwrap_or((owner.group, owner.version));
        Subresource {
            name: self.name.to_owned(),
            group: group.to_owned(),
            version: version.to_owned(),
            kind: self.kind.to_owned(),
            verbs: words(self.verbs),
        }
    }
}

impl Rules {
    /// Nothing is particular: any state will do, and name and age are printed.
    pub const NONE: Rules = Rules {
        name: dns_subdomain,
        defaults: |_| {},
        status_on_create: false,
        prepare_create: |_, _| {},
        prepare_update: |_, _| {},
        validate: |_, _| {},
        validate_create: |_, _| {},
        validate_update: |_, _, _| {},
        validate_status: |_, _, _| {},
        prepare_status: |_, _| {},
        stamp: |_, _, _| {},
        prepare_delete: |_, _| {},
        validate_user: |_, _, _| {},
        parts: &[],
        stored: None,
        is_report: false,
        needs_version: false,
        deprecation: None,
        columns: &[NAME, AGE],
        cells: |row| vec![row.name(), row.age()],
        field: |_, _| None,
    };

    /// What is written through this subresource, if it is a part of the object.
    pub(crate) fn part(&self, subresource: &str) -> Option<&Part> {
        self.parts.iter().find(|part| part.subresource == subresource)
    }
}

/// Rules are those of one kind or another's, whatever their functions do.
impl PartialEq for Rules {
    fn eq(&self, other: &Rules) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Rules {}

impl std::fmt::Debug for Rules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rules").finish_non_exhaustive()
    }
}
