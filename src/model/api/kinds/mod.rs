//! The table of all served kinds. Each kind has one file here with its names, defaults, validation, update rules and
//! `kubectl get` columns.
//!
//! # Adding a kind
//! 1. Copy the most similar file (`runtime_class.rs` is a short one), and override what differs from `KindDef::new` and
//!    [`Rules::NONE`]. `definition.rs` explains each field.
//! 2. Add the file's `mod` below and its entry to `BUILTIN`. The compiler reports either one without the other.
//!
//! The store, gateway, discovery, OpenAPI, patches, watches, garbage collection and CLI then support the kind, and the
//! default roles cover it as its file specifies. Tests check it against its schema and against recorded responses from
//! real Kubernetes (`tests/oracle.rs`), and try every request with its example. Only the kind's `k8s-openapi` type must
//! be listed by hand, in `tests/typed.rs` of `phalanx-objects`.
//!
//! `schema/table.txt` has the fields of all stable Kubernetes groups. A scalar that is a pointer in Kubernetes may need
//! a line in `tools/schema/overlay.txt`. A kind that Kubernetes does not have supplies its own types
//! (`KindDef::types`). Shared rules are in `validate/`, `defaults` and `table/`; move a rule there when a second kind
//! needs it. Checks that depend on other objects belong in the object registry's `admission` module.
//!
//! Custom resources add entries at run time: see [`custom`](super::custom), [`Kind::new`] and [`Kinds::with`].

mod admission_rules;
mod api_service;
mod autoscaler;
mod autoscaler_v1;
mod certificate_request;
mod cluster_role;
mod cluster_role_binding;
mod component_status;
mod config_map;
mod controller_revision;
mod cron_job;
mod cron_schedule;
mod csi_driver;
mod csi_node;
mod csi_storage_capacity;
mod custom_resource_definition;
mod daemon_set;
mod definition;
mod deployment;
mod device_claims;
mod device_class;
mod endpoint_slice;
mod endpoints;
mod event;
mod event_v1;
mod flow_schema;
mod ingress;
mod ingress_class;
mod ip_address;
mod job;
mod lease;
mod limit_range;
mod mutating_policy;
mod mutating_policy_binding;
mod mutating_webhook;
mod namespace;
mod network_policy;
mod node;
mod owned_pods;
mod persistent_volume;
mod persistent_volume_claim;
mod pod;
mod pod_disruption_budget;
mod pod_template;
mod priority_class;
mod priority_level;
mod replica_set;
mod replication_controller;
mod resource_claim;
mod resource_claim_template;
mod resource_quota;
mod resource_slice;
mod reviews;
mod role;
mod role_binding;
mod runtime_class;
mod secret;
mod service;
mod service_account;
mod service_cidr;
mod stateful_set;
mod storage_class;
mod validating_policy;
mod validating_policy_binding;
mod validating_webhook;
mod volume_attachment;
mod volume_attributes_class;
mod webhooks;

use std::collections::HashMap;
use std::sync::Arc;

pub use cron_schedule::{Schedule, ZoneError, duration as go_duration, time_zone};
pub use definition::Rules;
pub(crate) use definition::{Access, KindDef};
use definition::{Part, Stored, SubDef};
pub use pod::{CUT_OFF, KILLED_WITH, NODE_STOPPED, has_ended as pod_has_ended};

use super::Object;
use super::custom::Custom;
use super::schema::TypeId;

/// All built-in kinds. If two have the same name, the first wins. The first version of a group is the preferred one.
pub(crate) static BUILTIN: &[&KindDef] = &[
    &config_map::KIND,
    &component_status::KIND,
    &event::KIND,
    &limit_range::KIND,
    &namespace::KIND,
    &node::KIND,
    &pod::KIND,
    &secret::KIND,
    &endpoints::KIND,
    &persistent_volume::KIND,
    &persistent_volume_claim::KIND,
    &pod_template::KIND,
    &replication_controller::KIND,
    &resource_quota::KIND,
    &service::KIND,
    &service_account::KIND,
    &deployment::KIND,
    &replica_set::KIND,
    &stateful_set::KIND,
    &daemon_set::KIND,
    &controller_revision::KIND,
    &job::KIND,
    &cron_job::KIND,
    &autoscaler::KIND,
    &autoscaler_v1::KIND,
    &pod_disruption_budget::KIND,
    &lease::KIND,
    &endpoint_slice::KIND,
    &event_v1::KIND,
    &ingress::KIND,
    &ingress_class::KIND,
    &network_policy::KIND,
    &ip_address::KIND,
    &service_cidr::KIND,
    &runtime_class::KIND,
    &priority_class::KIND,
    &storage_class::KIND,
    &cluster_role_binding::KIND,
    &cluster_role::KIND,
    &role_binding::KIND,
    &role::KIND,
    &reviews::SELF_SUBJECT,
    &reviews::TOKEN,
    &reviews::LOCAL_ACCESS,
    &reviews::SELF_ACCESS,
    &reviews::SELF_RULES,
    &reviews::ACCESS,
    &csi_driver::KIND,
    &csi_node::KIND,
    &csi_storage_capacity::KIND,
    &volume_attachment::KIND,
    &volume_attributes_class::KIND,
    &certificate_request::KIND,
    &validating_webhook::KIND,
    &mutating_webhook::KIND,
    &validating_policy::KIND,
    &validating_policy_binding::KIND,
    &mutating_policy::KIND,
    &mutating_policy_binding::KIND,
    &api_service::KIND,
    &flow_schema::KIND,
    &priority_level::KIND,
    &device_class::KIND,
    &resource_claim::KIND,
    &resource_claim_template::KIND,
    &resource_slice::KIND,
    &custom_resource_definition::KIND,
];

/// Kubernetes' verbs of a whole resource, in the order discovery prints them.
pub const ALL_VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// The verbs of a subresource that is a part of its object.
pub(crate) const STATUS_VERBS: &[&str] = &["get", "patch", "update"];

/// The verbs of a proxy subresource.
pub(crate) const PROXY_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];

/// A subresource, such as `deployments/web/scale`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    pub name: String,
    /// The group, version and kind of its requests and responses.
    pub group: String,
    pub version: String,
    pub kind: String,
    pub verbs: Vec<String>,
}

/// One served resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kind {
    /// Empty for the core group.
    pub group: String,
    pub version: String,
    pub kind: String,
    pub plural: String,
    pub singular: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub namespaced: bool,
    pub verbs: Vec<String>,
    pub subresources: Vec<Subresource>,
    /// Its fields in `schema`.
    pub schema: TypeId,
    /// The fields that a field selector may use besides `metadata.name` and `metadata.namespace`.
    pub selectable_fields: Vec<String>,
    /// Whether status is written through a subresource only.
    pub has_status: bool,
    /// Whether a deletion waits for the node before the object is removed, as for pods.
    pub graceful_delete: bool,
    /// Whether `metadata.generation` counts changes of the spec.
    pub has_generation: bool,
    /// A minimal valid object without its name, as YAML, for tests of every kind. Only built-in kinds have one.
    pub example: &'static str,
    /// The behavior specific to this kind.
    pub rules: &'static Rules,
    /// For a custom kind, the definition's data, which replaces `schema`. `None` for built-in kinds.
    pub custom: Option<Arc<Custom>>,
}

/// The rules of kinds that are created at run time.
static NO_RULES: Rules = Rules::NONE;

/// The rules of custom kinds. A write of their status changes nothing else.
pub(crate) static CUSTOM_RULES: Rules = Rules {
    prepare_status: |old, new| {
        let managers = new["metadata"].get("managedFields").cloned();
        crate::fields::replace(new, "metadata", old["metadata"].clone());
        if let Some(managers) = managers {
            crate::meta::metadata_mut(new).insert("managedFields".to_owned(), managers);
        }
    },
    needs_version: true,
    ..Rules::NONE
};

impl Kind {
    /// A namespaced kind with all verbs and no special behavior, whose objects have the type `schema`.
    pub fn new(group: &str, version: &str, kind: &str, plural: &str, schema: TypeId) -> Self {
        Kind {
            group: group.to_owned(),
            version: version.to_owned(),
            kind: kind.to_owned(),
            plural: plural.to_owned(),
            singular: kind.to_ascii_lowercase(),
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced: true,
            verbs: words(ALL_VERBS),
            subresources: Vec::new(),
            schema,
            selectable_fields: Vec::new(),
            has_status: false,
            graceful_delete: false,
            has_generation: false,
            example: "{}",
            rules: &NO_RULES,
            custom: None,
        }
    }

    /// `deployments.apps`, or `pods` for the core group, as used in messages and RBAC.
    pub fn group_resource(&self) -> String {
        in_group(&self.plural, &self.group)
    }

    /// `apps/v1`, or `v1` for the core group.
    pub fn api_version(&self) -> String {
        group_version(&self.group, &self.version)
    }

    /// The store key prefix of this kind, with a trailing slash. All versions of a kind share it.
    pub fn storage_prefix(&self) -> String {
        let group = self.rules.stored.as_ref().map_or(self.group.as_str(), |stored| stored.group);
        if group.is_empty() {
            ["/registry/", self.plural.as_str(), "/"].concat()
        } else {
            ["/registry/", group, "/", self.plural.as_str(), "/"].concat()
        }
    }

    /// Whether this is an alternative version of another kind's objects. Code that visits all objects skips it.
    pub fn is_another_version(&self) -> bool {
        self.rules.stored.is_some()
    }

    /// Whether earlier versions of its objects are kept. They are for kinds that express desired state.
    pub fn keeps_versions(&self) -> bool {
        !self.rules.is_report
    }

    /// Whether a user's update must include a `resourceVersion`, as Kubernetes requires for this kind.
    pub fn needs_version(&self) -> bool {
        self.rules.needs_version
    }

    /// The warning for clients, if this kind or version is deprecated.
    pub fn deprecation(&self) -> Option<&str> {
        self.custom.as_ref().map_or(self.rules.deprecation, |custom| custom.deprecation.as_deref())
    }

    /// Converts an object from this version to the storage version.
    pub fn write(&self, object: &mut Object) {
        if let Some(stored) = &self.rules.stored {
            (stored.write)(object);
        }
    }

    /// The key of one object. `namespace` is ignored for cluster-scoped kinds.
    pub fn storage_key(&self, namespace: &str, name: &str) -> String {
        let prefix = self.storage_prefix();
        if self.namespaced { [prefix.as_str(), namespace, "/", name].concat() } else { prefix + name }
    }

    /// The kind of a list of these: `PodList`.
    pub fn list_kind(&self) -> String {
        match &self.custom {
            Some(custom) if !custom.list_kind.is_empty() => custom.list_kind.clone(),
            _ => format!("{}List", self.kind),
        }
    }

    /// Converts a stored object to the form that this kind serves. It may have been written in another version or under
    /// an earlier schema.
    pub fn read(&self, object: &mut Object) {
        if let Some(stored) = &self.rules.stored {
            (stored.read)(object);
        }
        if let Some(custom) = &self.custom {
            object["apiVersion"] = self.api_version().into();
            custom.read(object);
        }
    }

    /// Whether [`Kind::read`] leaves every object as it is.
    pub fn is_served_as_stored(&self) -> bool {
        self.rules.stored.is_none() && self.custom.is_none()
    }

    /// Adds the system-managed fields that an object gets on its first deletion request.
    pub fn prepare_delete(&self, object: &mut Object, now: jiff::Timestamp) {
        (self.rules.prepare_delete)(object, now);
    }

    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    pub fn allows(&self, verb: &str) -> bool {
        self.verbs.iter().any(|allowed| allowed == verb)
    }

    /// Whether this is `group`/`kind`, in any version.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }

    /// Whether a DELETE returns the removed object instead of a Status, as in Kubernetes. Generated clients decode the
    /// response as that type.
    pub fn is_returned_by_delete(&self) -> bool {
        matches!(
            (self.group.as_str(), self.kind.as_str()),
            ("", "PersistentVolume" | "PersistentVolumeClaim" | "Pod" | "PodTemplate")
                | ("", "ResourceQuota" | "Service" | "ServiceAccount")
                | ("resource.k8s.io", _)
                | ("storage.k8s.io", "CSIDriver" | "CSINode" | "StorageClass")
                | ("storage.k8s.io", "VolumeAttachment" | "VolumeAttributesClass")
        )
    }
}

/// `deployments.apps`, or `pods` for the core group.
pub fn in_group(name: &str, group: &str) -> String {
    if group.is_empty() { name.to_owned() } else { format!("{name}.{group}") }
}

/// `apps/v1`, or `v1` for the core group.
pub fn group_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

/// Splits `apps/v1` or `v1` into group and version.
pub fn parse_group_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// All kinds that one server serves. Immutable: a change creates a new table.
#[derive(Clone, Debug, Default)]
pub struct Kinds {
    kinds: Vec<Arc<Kind>>,
    /// The indexes of the kinds with each plural, in any group and version. Each request does several lookups, and this
    /// key needs no allocation.
    by_resource: HashMap<String, Vec<usize>>,
    by_kind: HashMap<String, Vec<usize>>,
}

impl Kinds {
    /// The built-in kinds.
    pub fn builtin() -> Arc<Kinds> {
        Arc::new(BUILTIN.iter().map(|definition| definition.served()).fold(Kinds::default(), Kinds::with))
    }

    /// Adds a kind, replacing one with the same group, version and kind.
    #[must_use]
    pub fn with(self, kind: Kind) -> Self {
        self.with_shared(Arc::new(kind))
    }

    /// Like [`Kinds::with`], for a kind that is shared with other tables.
    #[must_use]
    pub fn with_shared(mut self, kind: Arc<Kind>) -> Self {
        let (plural, name) = (kind.plural.clone(), kind.kind.clone());
        let at = match self.place(self.by_kind.get(&name), &kind.group, &kind.version) {
            Some(at) => {
                let old = std::mem::replace(&mut self.kinds[at], kind);
                self.by_resource.entry(old.plural.clone()).or_default().retain(|other| *other != at);
                at
            }
            None => {
                let at = self.kinds.len();
                self.kinds.push(kind);
                self.by_kind.entry(name).or_default().push(at);
                at
            }
        };
        self.by_resource.entry(plural).or_default().push(at);
        self
    }

    /// The last of these indexes whose kind has this group and version.
    fn place(&self, places: Option<&Vec<usize>>, group: &str, version: &str) -> Option<usize> {
        let is_it = |at: &usize| self.kinds[*at].group == group && self.kinds[*at].version == version;
        places?.iter().rev().copied().find(is_it)
    }

    /// Looks up a kind by the segments of a URL: `apps`, `v1`, `deployments`.
    pub fn by_resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Kind>> {
        self.place(self.by_resource.get(plural), group, version).map(|at| &self.kinds[at])
    }

    /// Looks up a kind as a manifest names it: `apps`, `v1`, `Deployment`.
    pub fn by_kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Kind>> {
        self.place(self.by_kind.get(kind), group, version).map(|at| &self.kinds[at])
    }

    /// Looks up the kind for an object's `apiVersion` and `kind`.
    pub fn of(&self, object: &Object) -> Option<&Arc<Kind>> {
        let (group, version) = parse_group_version(super::meta::api_version(object));
        self.by_kind(group, version, super::meta::kind(object))
    }

    /// Looks up a kind by user input: plural, singular, short name or kind, with or without `.group`, ignoring case.
    pub fn by_any_name(&self, word: &str) -> Option<&Arc<Kind>> {
        let word = word.to_ascii_lowercase();
        let (name, group) = match word.split_once('.') {
            Some((name, group)) => (name, Some(group)),
            None => (word.as_str(), None),
        };
        let named = |kind: &Kind| {
            kind.plural == name
                || kind.singular == name
                || kind.kind.to_ascii_lowercase() == name
                || kind.short_names.iter().any(|short| short == name)
        };
        self.kinds.iter().find(|kind| {
            let in_group = group.is_none_or(|g| g == kind.group || g == format!("{}.{}", kind.version, kind.group));
            in_group && named(kind)
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Kind>> {
        self.kinds.iter()
    }

    /// Each group with its versions, in the order of the table; the first version is the preferred one.
    pub fn groups(&self) -> Vec<(String, Vec<String>)> {
        let mut groups: Vec<(String, Vec<String>)> = Vec::new();
        for kind in &self.kinds {
            let at = match groups.iter().position(|(group, _)| *group == kind.group) {
                Some(at) => at,
                None => {
                    groups.push((kind.group.clone(), Vec::new()));
                    groups.len() - 1
                }
            };
            if !groups[at].1.contains(&kind.version) {
                groups[at].1.push(kind.version.clone());
            }
        }
        groups
    }
}

pub(crate) fn words(list: &[&str]) -> Vec<String> {
    list.iter().map(|&word| word.to_owned()).collect()
}

#[cfg(test)]
mod tests;
