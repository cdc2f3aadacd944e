//! The definition of a built-in kind: its API properties as data, and its rules as functions.
//!
//! [`KindDef::new`] and [`Rules::NONE`] are the defaults, and each kind's file overrides what differs. Rules are pure
//! and receive conformed objects: every field has the right type, although any may be missing.

use serde_json::Value;

use super::{ALL_VERBS, Kind, STATUS_VERBS, Subresource, words};
use crate::Object;
use crate::schema::{TypeDef, type_of_kind};
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, dns_subdomain};

/// A built-in kind.
pub struct KindDef {
    /// Empty for the core group.
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub short_names: &'static [&'static str],
    /// Discovery categories. `all` includes the kind in `kubectl get all`.
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    pub verbs: &'static [&'static str],
    /// Subresources other than those from [`KindDef::has_status`] and [`KindDef::has_scale`].
    pub subresources: &'static [SubDef],
    /// The fields that a field selector may use besides name and namespace. `Rules::field` computes those that are
    /// not plain paths.
    pub selectable_fields: &'static [&'static str],
    /// Status is written only through its subresource. The object's type must then have a `status` field.
    pub has_status: bool,
    pub has_scale: bool,
    /// A deletion waits for the node before the object is removed.
    pub graceful_delete: bool,
    /// `metadata.generation` counts changes to everything except metadata and status.
    pub has_generation: bool,
    /// The access that the default roles `view` and `edit` grant.
    pub access: Access,
    /// A minimal valid object without its name, as flow-style YAML. Tests use it for every request.
    pub example: &'static str,
    /// For a kind that Kubernetes does not have: the object's type, which has the kind's name, and the types of its
    /// fields.
    pub types: &'static [TypeDef],
    pub rules: Rules,
}

/// The access to a kind that the default roles grant in the namespaces where they are bound. `admin` includes `edit`,
/// which includes `view`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No automatic access. [`crate::rbac::defaults`] lists the access for the core group, events, leases and roles.
    None,
    /// `view` can read the objects, and `edit` cannot write them, because controllers do.
    Read,
    /// `view` can read the objects, and `edit` can write them.
    Write,
}

/// A subresource of a built-in kind.
pub struct SubDef {
    name: &'static str,
    /// The group and version of the subresource's object. `None` for those of the kind itself.
    of: Option<(&'static str, &'static str)>,
    kind: &'static str,
    verbs: &'static [&'static str],
}

/// The behavior specific to one built-in kind. Custom resources have no such rules.
#[derive(Clone, Copy)]
pub struct Rules {
    /// Validates an object name.
    pub(crate) name: fn(&str) -> Result<(), String>,
    /// Applies Kubernetes' defaults on every write. Idempotent.
    pub(crate) defaults: fn(&mut Object),
    /// A create keeps the status that the client sent.
    pub(crate) status_on_create: bool,
    /// Adds system-managed fields to a new object, after defaulting.
    pub(crate) prepare_create: fn(&mut Object, jiff::Timestamp),
    /// Copies fields from the old state during an update of the object itself, before defaulting.
    pub(crate) prepare_update: fn(&Object, &mut Object),
    /// Validates every state. [`Causes`] has helpers for the usual errors.
    pub(crate) validate: fn(&Object, &mut Causes),
    /// Additional validation for a create.
    pub(crate) validate_create: fn(&Object, &mut Causes),
    /// Additional validation for an update, given the old and the new state.
    pub(crate) validate_update: fn(&Object, &Object, &mut Causes),
    /// Validates a status update, given the old and the new object.
    pub(crate) validate_status: fn(&Object, &Object, &mut Causes),
    /// Restores metadata from the old state during a status write.
    pub(crate) prepare_status: fn(&Object, &mut Object),
    /// Sets the timestamps that an update leaves to the server, given the old and the new state.
    pub(crate) stamp: fn(&Object, &mut Object, jiff::Timestamp),
    /// Adds system-managed fields to an object when it is deleted.
    pub(crate) prepare_delete: fn(&mut Object, jiff::Timestamp),
    /// Rejects a user's changes to fields that only the system may write, given the old state (if any) and the new one.
    pub(crate) validate_user: fn(Option<&Object>, &Object, &mut Causes),
    pub(crate) parts: &'static [Part],
    /// Set if the objects are stored in another version.
    pub(crate) stored: Option<Stored>,
    /// The objects report state or are transient, so no earlier versions are kept.
    pub(crate) is_report: bool,
    /// See [`Kind::needs_version`].
    pub(crate) needs_version: bool,
    /// Kubernetes' deprecation warning for the kind, if it is deprecated.
    pub(crate) deprecation: Option<&'static str>,
    /// The columns that `kubectl get` prints.
    pub(crate) columns: &'static [Column],
    /// Computes one cell for each column.
    pub(crate) cells: fn(&Row<'_>) -> Vec<Value>,
    /// Computes a selectable field that is not a plain path.
    pub(crate) field: fn(&Object, &str) -> Option<String>,
}

/// A subresource that writes only one part of the object.
#[derive(Clone, Copy)]
pub(crate) struct Part {
    pub subresource: &'static str,
    /// Copies this part from the client's object (the second argument) into the old state.
    pub write: fn(&mut Object, Object),
    /// Used instead of [`Rules::validate_update`].
    pub validate: fn(&Object, &Object, &mut Causes),
}

/// The storage version of a kind that is stored in another version. Conversion is lossless in both directions.
#[derive(Clone, Copy)]
pub(crate) struct Stored {
    /// The storage group. The plural is the same.
    pub group: &'static str,
    /// Converts from the storage version to this one.
    pub read: fn(&mut Object),
    /// Converts from this version to the storage version.
    pub write: fn(&mut Object),
}

impl KindDef {
    /// A namespaced kind with all verbs and no special behavior.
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
    /// A subresource whose kind is in the same group and version as the object.
    pub const fn new(name: &'static str, kind: &'static str, verbs: &'static [&'static str]) -> Self {
        SubDef { name, of: None, kind, verbs }
    }

    /// Sets another group and version for the subresource's kind.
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
    /// The default rules: every state is valid, and the columns are name and age.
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

    /// The part that a subresource writes, if it is one.
    pub(crate) fn part(&self, subresource: &str) -> Option<&Part> {
        self.parts.iter().find(|part| part.subresource == subresource)
    }
}

/// Compares by identity.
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
