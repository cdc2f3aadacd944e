//! The built-in controller as a peer in NetworkPolicies. It is no pod, but policies select it like one.

use serde_json::{Value, json};

/// The namespace that it appears to be in.
pub const NAMESPACE: &str = "kube-system";
/// The only label that it appears to have.
pub const LABEL: (&str, &str) = ("app.kubernetes.io/name", "phalanx-ingress");
/// The label with a namespace's name.
pub const NAMESPACE_LABEL: &str = "kubernetes.io/metadata.name";

/// The entry of a rule's `from` that selects it.
pub fn selector() -> Value {
    json!({
        "namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: NAMESPACE}},
        "podSelector": {"matchLabels": {LABEL.0: LABEL.1}},
    })
}
