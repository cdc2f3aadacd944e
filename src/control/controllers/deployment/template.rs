//! Pod templates, their hash, and the ReplicaSet that stands for one.
//!
//! Pure. The hash differs from Kubernetes', which hashes a Go dump: it is FNV-1a over canonical JSON, in the same
//! alphabet. It only has to be stable, since a ReplicaSet is recognized by comparing templates.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::rollback::COMPLETE;
use crate::configuration::core::CONFIG;
use crate::ownership::controller_reference;

pub const HASH_LABEL: &str = "pod-template-hash";
pub const REVISION: &str = "deployment.kubernetes.io/revision";
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";

/// The annotations of a Deployment that are not copied to its ReplicaSets.
const OWN_ANNOTATIONS: [&str; 10] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    "deprecated.deployment.rollback.to",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    COMPLETE,
    crate::pods::completion::COMPLETED_TASKS,
    CONFIG,
    phalanx_api::release::RELEASE,
];
/// Kubernetes' bound on the text of the revision history.
const HISTORY_LENGTH_MAX: usize = 2000;
/// No vowels and no confusable characters, so that names contain no words.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Whether two templates are equal, ignoring the hash label that a ReplicaSet adds.
pub fn same_template(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let spec = |template: &PodTemplateSpec| template.spec.clone().map(with_both_account_fields);
    bare_meta(a) == bare_meta(b) && (a.spec == b.spec || spec(a) == spec(b))
}

/// Sets `serviceAccountName` and its alias to the same value, as the API does. Earlier releases stored only the one
/// that the user wrote, and that difference must not replace pods.
pub fn with_both_account_fields(mut spec: PodSpec) -> PodSpec {
    spec.service_account_name = spec.service_account_name.take().or(spec.service_account.take());
    spec.service_account.clone_from(&spec.service_account_name);
    spec
}

/// The metadata without the hash label, and with empty maps removed.
fn bare_meta(template: &PodTemplateSpec) -> ObjectMeta {
    let mut meta = template.metadata.clone().unwrap_or_default();
    if let Some(labels) = &mut meta.labels {
        labels.remove(HASH_LABEL);
    }
    meta.labels = meta.labels.filter(|labels| !labels.is_empty());
    meta.annotations = meta.annotations.filter(|annotations| !annotations.is_empty());
    meta
}

/// The hash that names a template's ReplicaSet. `collisions` is the deployment's `collisionCount`.
pub fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let bare = PodTemplateSpec { metadata: Some(bare_meta(template)), spec: template.spec.clone() };
    let json = phalanx_api::untyped(&bare).unwrap_or_default();
    let mut hash = Fnv(0x811c_9dc5);
    hash.value(&json);
    if let Some(collisions) = collisions {
        hash.bytes(&collisions.to_le_bytes());
    }
    hash.0.to_string().bytes().map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])).collect()
}

/// A short hash of a value.
pub fn digest(value: &Value) -> String {
    let mut hash = Fnv(0x811c_9dc5);
    hash.value(value);
    format!("{:08x}", hash.0)
}

/// FNV-1a, 32 bits.
struct Fnv(u32);

impl Fnv {
    fn bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    }

    /// Each type of value has its own prefix byte and maps are sorted by key, so no two values have the same encoding.
    fn value(&mut self, value: &Value) {
        match value {
            Value::Null => self.bytes(b"0"),
            Value::Bool(flag) => self.bytes(if *flag { b"t" } else { b"f" }),
            Value::Number(number) => {
                self.bytes(b"n");
                self.bytes(number.to_string().as_bytes());
                self.bytes(b";");
            }
            Value::String(text) => {
                self.bytes(b"s");
                self.bytes(&(text.len() as u64).to_le_bytes());
                self.bytes(text.as_bytes());
            }
            Value::Array(items) => {
                self.bytes(b"[");
                items.iter().for_each(|item| self.value(item));
                self.bytes(b"]");
            }
            Value::Object(fields) => {
                self.bytes(b"{");
                for (key, field) in fields.iter().collect::<BTreeMap<&String, &Value>>() {
                    self.bytes(&(key.len() as u64).to_le_bytes());
                    self.bytes(key.as_bytes());
                    self.value(field);
                }
                self.bytes(b"}");
            }
        }
    }
}

/// The ReplicaSet for the deployment's template, without replicas and annotations.
pub fn new_replica_set(deployment: &Deployment) -> ReplicaSet {
    let spec = deployment.spec.clone().unwrap_or_default();
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
    let hash = template_hash(&spec.template, collisions);
    let mut template = spec.template;
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector = spec.selector;
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.to_owned(), hash.clone());
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", deployment.metadata.name.as_deref().unwrap_or_default())),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            owner_references: Some(vec![controller_reference("apps/v1", "Deployment", &deployment.metadata)]),
            ..ObjectMeta::default()
        },
        spec: Some(ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: Some(0),
            selector,
            template: Some(template),
        }),
        status: None,
    }
}

pub fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Sets an annotation. Returns whether it changed.
pub fn annotate(meta: &mut ObjectMeta, key: &str, value: String) -> bool {
    if annotation(meta, key) == Some(&value) {
        return false;
    }
    meta.annotations.get_or_insert_default().insert(key.to_owned(), value);
    true
}

/// The revision of a ReplicaSet or deployment; 0 when it has none.
pub fn revision(meta: &ObjectMeta) -> i64 {
    annotation(meta, REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub fn replicas_annotation(meta: &ObjectMeta, key: &str) -> Option<i32> {
    annotation(meta, key)?.parse().ok()
}

/// Records the replica counts for which the set was scaled. Proportional scaling uses them.
pub fn annotate_replicas(set: &mut ReplicaSet, desired: i32, most: i32) -> bool {
    let desired = annotate(&mut set.metadata, DESIRED_REPLICAS, desired.to_string());
    annotate(&mut set.metadata, MAX_REPLICAS, most.to_string()) || desired
}

/// Copies the Deployment's annotations and the revision to its current ReplicaSet. A set that is used again keeps a
/// list of its former revisions. Returns whether anything changed.
pub fn annotate_current(deployment: &Deployment, set: &mut ReplicaSet, new_revision: i64) -> bool {
    let mut changed = false;
    for (key, value) in deployment.metadata.annotations.iter().flatten() {
        if !OWN_ANNOTATIONS.contains(&key.as_str()) {
            changed |= annotate(&mut set.metadata, key, value.clone());
        }
    }
    let old = annotation(&set.metadata, REVISION).map(str::to_owned);
    let old_revision = match old.as_deref() {
        None | Some("") => 0,
        // Leave a value alone that is not a number.
        Some(text) => match text.parse::<i64>() {
            Ok(revision) => revision,
            Err(_) => return changed,
        },
    };
    if old_revision >= new_revision {
        return changed;
    }
    annotate(&mut set.metadata, REVISION, new_revision.to_string());
    if let Some(old) = old.filter(|old| !old.is_empty()) {
        let history = match annotation(&set.metadata, REVISION_HISTORY).unwrap_or_default() {
            "" => old,
            history => bounded(format!("{history},{old}")),
        };
        annotate(&mut set.metadata, REVISION_HISTORY, history);
    }
    true
}

/// Drops the oldest revisions until the text is short enough.
fn bounded(mut history: String) -> String {
    while history.len() > HISTORY_LENGTH_MAX {
        match history.split_once(',') {
            Some((_, rest)) => history = rest.to_owned(),
            None => break,
        }
    }
    history
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It names stored ReplicaSets, and labels their pods.
    #[test]
    fn the_hash_of_a_template_never_changes() {
        let container = serde_json::json!({"name": "c", "image": "a", "ports": [{"containerPort": 80}]});
        let template = serde_json::json!({
            "metadata": {"labels": {"app": "x", HASH_LABEL: "ignored"}},
            "spec": {"containers": [container], "hostNetwork": true, "hostPID": false},
        });
        let template: PodTemplateSpec = serde_json::from_value(template).unwrap();

        assert_eq!(template_hash(&template, None), "6665c5d55");
        assert_eq!(template_hash(&template, Some(1)), "866476db86");
    }
}
