//! Applies a RuntimeClass to a pod: its runtime handler, overhead and scheduling constraints.
//!
//! The class's values are written into the pod when it is created. So agents need not know about classes, and a pod
//! keeps its original runtime.
//!
//! Pure. The rules and messages are those of Kubernetes' RuntimeClass admission plugin. The object registry calls it
//! for each new pod.

use serde_json::{Map, Value, json};

use super::fields::text;
use super::quantity::Quantity;
use super::{Object, meta};

/// The pod annotation with the runtime handler, if that differs from the class name. Only the system may set it.
pub const HANDLER: &str = "phalanx.dev/runtime-handler";
/// The prefix of the node labels that list a node's runtimes.
pub const NODE_LABEL_PREFIX: &str = "runtime.phalanx.dev/";

/// The node label with the runtime of pods that have no RuntimeClass.
pub const DEFAULT_LABEL: &str = "phalanx.dev/runtime";
/// The runtime that starts commands directly on the machine.
pub const PROCESS: &str = "process";
/// The runtime that calls functions of the node's own program.
pub const TASK: &str = "task";

/// Returns the runtime of a pod with this handler on a node with these labels, if Pod Security counts it as privileged.
pub fn privileged<'a>(handler: Option<&str>, label: impl Fn(&str) -> Option<&'a str>) -> Option<&'static str> {
    match (handler, label(DEFAULT_LABEL)) {
        (Some(PROCESS), _) => Some(PROCESS),
        (Some(TASK), default) if default != Some(TASK) => Some(TASK),
        // A local cluster belongs to one user, who may have no other runtime.
        (None, Some(PROCESS)) if label(meta::STARTED_BY) != Some("up") => Some(PROCESS),
        _ => None,
    }
}

/// The class for one of Phalanx's own runtimes, with the same name. Its pods stay pending until a node has that
/// runtime.
pub fn named_as_its_handler(runtime: &str) -> Object {
    let label = format!("{NODE_LABEL_PREFIX}{runtime}");
    json!({
        "apiVersion": "node.k8s.io/v1",
        "kind": "RuntimeClass",
        "metadata": {"name": runtime},
        "handler": runtime,
        "scheduling": {"nodeSelector": {label: "true"}},
    })
}

/// Writes a class's values into a new pod. `class` is null for a pod without one.
///
/// # Errors
/// The pod contradicts its class.
pub fn admit(pod: &mut Object, class: &Object) -> Result<(), String> {
    overhead(pod, &class["overhead"]["podFixed"])?;
    select(pod, class["scheduling"]["nodeSelector"].as_object())?;
    tolerate(pod, class["scheduling"]["tolerations"].as_array().map_or(&[], Vec::as_slice));
    let other = class["handler"].as_str().filter(|handler| !handler.is_empty() && *handler != meta::name(class));
    set_handler(pod, other);
    Ok(())
}

fn set_handler(pod: &mut Object, handler: Option<&str>) {
    if meta::annotation(pod, HANDLER) == handler {
        return;
    }
    let metadata = meta::metadata_mut(pod);
    let annotations = metadata.entry("annotations").or_insert_with(|| json!({}));
    let Some(annotations) = annotations.as_object_mut() else { return };
    match handler {
        Some(handler) => annotations.insert(HANDLER.to_owned(), handler.into()),
        None => annotations.remove(HANDLER),
    };
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
}

fn overhead(pod: &mut Object, of_class: &Value) -> Result<(), String> {
    let empty = Map::new();
    let amounts = |of: &Value| -> Vec<(String, Option<Quantity>)> {
        let amounts = of.as_object().unwrap_or(&empty).iter();
        amounts.map(|(resource, amount)| (resource.clone(), Quantity::from_value(amount).ok())).collect()
    };
    let (own, wanted) = (amounts(&pod["spec"]["overhead"]), amounts(of_class));
    match (own.is_empty(), of_class.is_null()) {
        (true, true) => {}
        (false, true) => {
            return Err("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead".to_owned());
        }
        (false, false) if own != wanted => {
            return Err("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".to_owned());
        }
        _ => {
            meta::child_mut(pod, "spec").insert("overhead".to_owned(), of_class.clone());
        }
    }
    Ok(())
}

fn select(pod: &mut Object, nodes: Option<&Map<String, Value>>) -> Result<(), String> {
    let Some(nodes) = nodes.filter(|nodes| !nodes.is_empty()) else { return Ok(()) };
    let spec = meta::child_mut(pod, "spec").entry("nodeSelector").or_insert_with(|| json!({}));
    let Some(own) = spec.as_object_mut() else { return Ok(()) };
    for (label, value) in nodes {
        if let Some(other) = own.get(label).filter(|other| *other != value) {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{label}] = {}; pod.spec.nodeSelector[{label}] = {}",
                text(value),
                text(other)
            ));
        }
        own.insert(label.clone(), value.clone());
    }
    Ok(())
}

fn tolerate(pod: &mut Object, more: &[Value]) {
    if more.is_empty() {
        return;
    }
    let own = meta::child_mut(pod, "spec").entry("tolerations").or_insert_with(|| json!([]));
    let Some(own) = own.as_array_mut() else { return };
    for toleration in std::mem::take(own).iter().chain(more) {
        if !own.iter().any(|kept| covers(kept, toleration)) {
            own.retain(|kept| !covers(toleration, kept));
            own.push(toleration.clone());
        }
    }
}

/// Whether one toleration tolerates all that another does, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let is_same = |field: &str| text(wide, field) == text(narrow, field);
    let seconds = |of: &Value| of["tolerationSeconds"].as_i64().unwrap_or(i64::MAX);

    let has_taint = match text(wide, "operator") {
        "Exists" => is_same("key") || text(wide, "key").is_empty(),
        "Equal" | "" => is_same("key") && is_same("value") && text(narrow, "operator") == "Equal",
        _ => false,
    };
    let has_effect = is_same("effect") || text(wide, "effect").is_empty();
    wide == narrow || (has_taint && has_effect && seconds(wide) >= seconds(narrow))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own_keys::{self, Writer};

    fn class(fields: Value) -> Object {
        let mut class = named_as_its_handler("kata");
        class.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        class
    }

    fn admitted(spec: Value, class: &Object) -> Result<Object, String> {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": spec});
        admit(&mut pod, class).map(|()| pod)
    }

    #[test]
    fn a_pod_inherits_the_settings_of_its_runtime_class() {
        let gpu = json!({"key": "gpu", "operator": "Exists"});
        let class = class(json!({
            "handler": "vm", "overhead": {"podFixed": {"cpu": "250m", "memory": "64Mi"}},
            "scheduling": {"nodeSelector": {"vm": "yes"}, "tolerations": [gpu, {"key": "vm", "operator": "Exists"}]},
        }));
        let pod = admitted(json!({"nodeSelector": {"disk": "ssd"}, "tolerations": [gpu]}), &class).unwrap();
        assert_eq!(pod["spec"]["overhead"], json!({"cpu": "250m", "memory": "64Mi"}));
        assert_eq!(pod["spec"]["nodeSelector"], json!({"disk": "ssd", "vm": "yes"}));
        assert_eq!(pod["spec"]["tolerations"], json!([gpu, {"key": "vm", "operator": "Exists"}]));
        assert_eq!(pod["metadata"]["annotations"][HANDLER], "vm");
    }

    #[test]
    fn a_pod_with_a_phalanx_runtime_requires_a_node_that_has_it() {
        let pod = admitted(json!({}), &named_as_its_handler("oci")).unwrap();
        assert_eq!(pod["spec"]["nodeSelector"], json!({"runtime.phalanx.dev/oci": "true"}));
        assert!(pod["metadata"].get("annotations").is_none());
    }

    #[test]
    fn a_pod_conflicting_with_its_runtime_class_is_rejected_with_kubernetes_messages() {
        let refused = |spec: Value, class: &Object| admitted(spec, class).unwrap_err();
        let none = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
        assert_eq!(refused(json!({"overhead": {"cpu": "1"}}), &class(json!({}))), none);
        assert_eq!(refused(json!({"overhead": {"cpu": "1"}}), &Value::Null), none);
        let heavy = class(json!({"overhead": {"podFixed": {"cpu": "1"}}}));
        let differs = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
        assert_eq!(refused(json!({"overhead": {"cpu": "2"}}), &heavy), differs);
        assert!(admitted(json!({"overhead": {"cpu": "1000m"}}), &heavy).is_ok(), "the same amount, written otherwise");
        let placed = class(json!({"scheduling": {"nodeSelector": {"disk": "ssd"}}}));
        let conflict = "conflict: runtimeClass.scheduling.nodeSelector[disk] = ssd; pod.spec.nodeSelector[disk] = hdd";
        assert_eq!(refused(json!({"nodeSelector": {"disk": "hdd"}}), &placed), conflict);
    }

    #[test]
    fn a_pod_cannot_override_the_runtime_of_its_class() {
        let wished = json!({"metadata": {"annotations": {HANDLER: "process"}}, "spec": {}});
        let mut pod = wished.clone();
        admit(&mut pod, &Value::Null).unwrap();
        assert_eq!(pod, json!({"metadata": {}, "spec": {}}));
        let mut changed = wished;
        let kinds = crate::Kinds::builtin();
        own_keys::enforce(kinds.by_kind("", "v1", "Pod").unwrap(), Writer::User, &pod, &mut changed);
        assert_eq!(changed, pod);
    }

    #[test]
    fn the_wider_of_two_tolerations_is_kept() {
        let lasting = |seconds: u32| json!({"key": "vm", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let class = json!({"scheduling": {"tolerations": [lasting(60)]}});
        let all = json!({"operator": "Exists"});

        for (own, kept) in [(lasting(30), lasting(60)), (lasting(90), lasting(90)), (all.clone(), all)] {
            let pod = admitted(json!({"tolerations": [own]}), &class).unwrap();
            assert_eq!(pod["spec"]["tolerations"], json!([kept]));
        }
    }
}
