//! Which objects of the API a pod names. Pure.
//!
//! The node that runs a pod may read them, and no other node because of it (Kubernetes' node authoriser). So this is the one place that says what
//! counts as naming: for the agents' session, for nodes that ask over HTTPS, and for pods that must name nothing.
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use crate::SourceKind;
use phalanx_api::meta::MIRROR;
use phalanx_pods::volumes::claims_of;

/// What is named. All of them are in the pod's own namespace.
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

/// Fields that refer to the API, anywhere in a pod's spec: to what, and which fields in them hold its name. Those without a kind are
/// named otherwise (see [`references`]), or by nothing that a node may read.
const FIELDS: [(&str, Option<Referred>, &[&str]); 15] = [
    ("azureFile", Some(Referred::Secret), &["secretName"]),
    ("clusterTrustBundle", None, &[]),
    ("configMap", Some(Referred::ConfigMap), &["name"]),
    ("configMapKeyRef", Some(Referred::ConfigMap), &["name"]),
    ("configMapRef", Some(Referred::ConfigMap), &["name"]),
    // Brings a claim into being.
    ("ephemeral", None, &[]),
    ("imagePullSecrets", Some(Referred::Secret), &["name"]),
    ("nodePublishSecretRef", Some(Referred::Secret), &["name"]),
    ("persistentVolumeClaim", None, &[]),
    ("resourceClaims", None, &[]),
    // In a projected volume it is called by its name even for a Secret.
    ("secret", Some(Referred::Secret), &["secretName", "name"]),
    ("secretKeyRef", Some(Referred::Secret), &["name"]),
    ("secretRef", Some(Referred::Secret), &["name"]),
    ("serviceAccountName", None, &[]),
    ("serviceAccountToken", None, &[]),
];

/// What a pod names: in the environment, in volumes, to pull images, and whom it runs as. A mirror names nothing: its node itself made it,
/// and may not choose what it sees.
pub fn references(pod: &Pod) -> BTreeSet<(Referred, String)> {
    let mut found = BTreeSet::new();
    if is_mirror(pod) {
        return found;
    }
    if let Ok(spec) = serde_json::to_value(&pod.spec) {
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

/// The first field of a pod's spec that names what only the API has. Who may ask for it is decided by the pods that name it, so a node
/// must not be able to bring such pods into the API.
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

/// Whether the pod only shows a static one.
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
    fn a_pod_names_what_it_uses_and_a_mirror_names_nothing() {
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
    fn whatever_refers_to_the_api_is_found() {
        for (field, ..) in FIELDS {
            let spec = json!({"volumes": [{"name": "v", "projected": {"sources": [{field: {"a": 1}}]}}]});
            assert_eq!(api_reference(&spec), Some(field));
        }
        assert_eq!(api_reference(&json!({"serviceAccountName": "", "containers": [{"name": "secret"}]})), None);
    }
}
