//! The API objects that a pod references. Pure.
//!
//! A reference entitles the pod's node, and no other, to read the object (Kubernetes' node authorizer). This module is
//! the only definition of a reference: for agent sessions, for nodes that use HTTPS, and for mirror pods, which must
//! have none.
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use crate::SourceKind;
use phalanx_api::meta::MIRROR;
use phalanx_pods::volumes::claims_of;

/// The kind of a referenced object. All are in the pod's own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Referred {
    ConfigMap,
    Secret,
    Claim,
    Account,
}

impl From<SourceKind> for Referred {
    fn from(kind: SourceKind) -> Self {
        match kind {
            SourceKind::ConfigMap => Self::ConfigMap,
            SourceKind::Secret => Self::Secret,
        }
    }
}

/// The fields that refer to API objects anywhere in a pod's spec: the field, the kind, and the subfields that hold the
/// name. Fields without a kind are handled separately (see [`references`]), or refer to nothing that a node may read.
const FIELDS: [(&str, Option<Referred>, &[&str]); 15] = [
    ("azureFile", Some(Referred::Secret), &["secretName"]),
    ("clusterTrustBundle", None, &[]),
    ("configMap", Some(Referred::ConfigMap), &["name"]),
    ("configMapKeyRef", Some(Referred::ConfigMap), &["name"]),
    ("configMapRef", Some(Referred::ConfigMap), &["name"]),
    // Causes a claim to be created.
    ("ephemeral", None, &[]),
    ("imagePullSecrets", Some(Referred::Secret), &["name"]),
    ("nodePublishSecretRef", Some(Referred::Secret), &["name"]),
    ("persistentVolumeClaim", None, &[]),
    ("resourceClaims", None, &[]),
    // In a projected volume, a Secret is referenced by `name`.
    ("secret", Some(Referred::Secret), &["secretName", "name"]),
    ("secretKeyRef", Some(Referred::Secret), &["name"]),
    ("secretRef", Some(Referred::Secret), &["name"]),
    ("serviceAccountName", None, &[]),
    ("serviceAccountToken", None, &[]),
];

/// The objects that a pod references: in environment variables, volumes, image pull secrets and its service account. A
/// mirror pod has no references, because its node created it and must not choose what it can read.
pub fn references(pod: &Pod) -> BTreeSet<(Referred, String)> {
    let mut found = BTreeSet::new();
    if is_mirror(pod) {
        return found;
    }
    if let Some(Ok(spec)) = pod.spec.as_ref().map(phalanx_api::untyped) {
        collect(&spec, &mut found);
    }
    found.extend(claims_of(pod).map(|name| (Referred::Claim, name)));
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
    found.extend(account.filter(|name| !name.is_empty()).map(|name| (Referred::Account, name)));
    found
}

fn collect(spec: &Value, found: &mut BTreeSet<(Referred, String)>) {
    match spec {
        Value::Object(fields) => {
            for (field, value) in fields {
                let row = FIELDS.iter().find(|(name, ..)| name == field);
                let Some((_, Some(kind), names)) = row else {
                    collect(value, found);
                    continue;
                };
                let objects = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                let named = objects.iter().flat_map(|object| names.iter().filter_map(|name| object[name].as_str()));
                found.extend(named.map(|name| (*kind, name.to_owned())));
            }
        }
        Value::Array(items) => items.iter().for_each(|item| collect(item, found)),
        _ => {}
    }
}

/// The first field of a pod's spec that references an API object. References grant read access, so a node must not be
/// able to create such pods.
pub fn api_reference(spec: &Value) -> Option<&str> {
    match spec {
        Value::Object(fields) => fields.iter().find_map(|(field, value)| {
            let named = FIELDS.iter().any(|(name, ..)| name == field) && !value.is_null() && value != "";
            if named { Some(field.as_str()) } else { api_reference(value) }
        }),
        Value::Array(items) => items.iter().find_map(api_reference),
        _ => None,
    }
}

/// Whether the pod is the mirror of a static pod.
pub fn is_mirror(pod: &Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(annotations: &Value) -> Pod {
        let container = json!({
            "name": "c",
            "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "key", "key": "k"}}}, {"name": "B", "value": "secret"}],
            "envFrom": [{"configMapRef": {"name": "all"}}, {"secretRef": {"name": "from"}}],
        });
        let projected = json!([{"secret": {"name": "part"}}, {"configMap": {"name": "root"}}]);
        let spec = json!({
            "containers": [],
            "initContainers": [container],
            "imagePullSecrets": [{"name": "pull"}, {"name": "pull2"}],
            "nodeSelector": {"secret": "no"},
            "serviceAccountName": "runner",
            "volumes": [
                {"name": "v1", "secret": {"secretName": "whole"}},
                {"name": "v2", "projected": {"sources": projected}},
                {"name": "v3", "persistentVolumeClaim": {"claimName": "data"}},
                {"name": "v4", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}},
                {"name": "v5", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "mount"}}},
            ],
        });
        serde_json::from_value(json!({"metadata": {"name": "p", "annotations": annotations}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_pod_references_the_objects_it_uses_and_a_mirror_pod_none() {
        let found = references(&pod(&json!({})));
        let named = |kind: Referred| -> Vec<&str> {
            found.iter().filter(|(of, _)| *of == kind).map(|(_, name)| name.as_str()).collect()
        };
        assert_eq!(named(Referred::Secret), ["from", "key", "mount", "part", "pull", "pull2", "whole"]);
        assert_eq!(named(Referred::ConfigMap), ["all", "root"]);
        assert_eq!(named(Referred::Claim), ["data", "p-v4"]);
        assert_eq!(named(Referred::Account), ["runner"]);
        assert_eq!(references(&pod(&json!({MIRROR: "x"}))), BTreeSet::new());
    }

    #[test]
    fn every_reference_to_an_api_object_is_found() {
        for (field, ..) in FIELDS {
            let spec = json!({"volumes": [{"name": "v", "projected": {"sources": [{field: {"a": 1}}]}}]});
            assert_eq!(api_reference(&spec), Some(field));
        }
        assert_eq!(api_reference(&json!({"serviceAccountName": "", "containers": [{"name": "secret"}]})), None);
    }
}
