//! Validates updates of a pod, both direct and through its subresources.

use serde_json::{Map, Value};

use super::{Causes, annotations, items, text};
use crate::fields::entries;
use crate::meta::{MIRROR, annotation};
use crate::{Object, qos};

/// Kubernetes' exact message, which users search for.
const ALLOWED: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// An update of the pod itself.
pub fn main(old: &Object, new: &Object, causes: &mut Causes) {
    annotations::update(old, new, causes);
    let (before, after) = (&old["spec"], &new["spec"]);
    if before == after {
        return;
    }
    for list in ["containers", "initContainers"] {
        if items(&before[list]).len() != items(&after[list]).len() {
            return causes.forbidden(format!("spec.{list}"), "pod updates may not add or remove containers");
        }
    }
    deadline(before, after, causes);
    tolerations(before, after, causes);
    let known = |gate: &Value| items(&before["schedulingGates"]).iter().any(|old| old["name"] == gate["name"]);
    for (at, gate) in items(&after["schedulingGates"]).iter().enumerate().filter(|(_, gate)| !known(gate)) {
        let why = format!("only deletion is allowed, but found new scheduling gate '{}'", text(gate, "name"));
        causes.forbidden(format!("spec.schedulingGates[{at}].name"), &why);
    }
    let (mut before, mut after) = (before.clone(), after.clone());
    if !items(&before["schedulingGates"]).is_empty() {
        placement_of_gated(&before, &after, causes);
        for side in [&mut before, &mut after].into_iter().filter_map(Value::as_object_mut) {
            side.remove("nodeSelector");
            if let Some(affinity) = side.get_mut("affinity").and_then(Value::as_object_mut) {
                affinity.remove("nodeAffinity");
                if affinity.is_empty() {
                    side.remove("affinity");
                }
            }
        }
    }
    for side in [&mut before, &mut after] {
        for list in ["containers", "initContainers"] {
            for container in side.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
                container.as_object_mut().map(|container| container.remove("image"));
            }
        }
        if let Some(spec) = side.as_object_mut() {
            for field in ["tolerations", "activeDeadlineSeconds", "schedulingGates"] {
                spec.remove(field);
            }
        }
    }
    if before != after {
        causes.forbidden("spec", &format!("{ALLOWED}\n{}", first_difference(&before, &after, "spec")));
    }
}

/// A deadline may be added or shortened.
fn deadline(before: &Value, after: &Value, causes: &mut Causes) {
    let field = "spec.activeDeadlineSeconds";
    let seconds = |spec: &Value| spec["activeDeadlineSeconds"].as_i64();
    match (seconds(before), seconds(after)) {
        (Some(was), Some(is)) if is > was => {
            causes.invalid(field, &is.into(), "must be less than or equal to previous value");
        }
        (Some(_), None) => {
            causes.invalid(field, &Value::Null, "must not update from a positive integer to nil value");
        }
        _ => {}
    }
}

/// Tolerations may only be added, except that `tolerationSeconds` may change.
fn tolerations(before: &Value, after: &Value, causes: &mut Causes) {
    let without_time = |toleration: &Value| -> Map<String, Value> {
        let fields = entries(toleration).iter().filter(|(field, _)| *field != "tolerationSeconds");
        fields.map(|(field, value)| (field.clone(), value.clone())).collect()
    };
    let kept: Vec<_> = items(&after["tolerations"]).iter().map(without_time).collect();
    if !items(&before["tolerations"]).iter().map(without_time).all(|toleration| kept.contains(&toleration)) {
        causes.forbidden("spec.tolerations", "existing toleration can not be modified except its tolerationSeconds");
    }
}

/// A gated pod's placement may only be narrowed.
fn placement_of_gated(before: &Value, after: &Value, causes: &mut Causes) {
    let (old, new) = (entries(&before["nodeSelector"]), entries(&after["nodeSelector"]));
    if old.iter().any(|(label, value)| new.get(label) != Some(value)) {
        let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        causes.invalid("spec.nodeSelector", &after["nodeSelector"], why);
    }
    let terms = |spec: &Value| -> Vec<Value> {
        let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        items(&required["nodeSelectorTerms"]).to_vec()
    };
    let path = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    let (old, new) = (terms(before), terms(after));
    if old.is_empty() {
        return;
    }
    if old.len() != new.len() {
        let why = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return causes.invalid(path, &new.into(), why);
    }
    for (at, (old, new)) in old.iter().zip(&new).enumerate() {
        let lists = || ["matchExpressions", "matchFields"].into_iter();
        let grown = lists().all(|list| items(&new[list]).starts_with(items(&old[list])));
        // An empty term matches no node, so adding to it would widen the placement.
        let was_empty = lists().all(|list| items(&old[list]).is_empty());
        if !grown || was_empty && old != new {
            causes.invalid(format!("{path}[{at}]"), new, "only additions are allowed (no mutations or deletions)");
        }
    }
}

/// Ephemeral containers may only be added.
pub fn ephemeral_containers(old: &Object, new: &Object, causes: &mut Causes) {
    annotations::update(old, new, causes);
    if annotation(old, MIRROR).is_some() {
        return causes.forbidden("", "static pods do not support ephemeral containers");
    }
    let path = "spec.ephemeralContainers";
    for before in items(&old["spec"]["ephemeralContainers"]) {
        let name = text(before, "name");
        match items(&new["spec"]["ephemeralContainers"]).iter().find(|container| text(container, "name") == name) {
            None => causes.forbidden(path, &format!("existing ephemeral containers {name:?} may not be removed\n")),
            Some(after) if after != before => {
                causes.forbidden(path, &format!("existing ephemeral containers {name:?} may not be changed\n"));
            }
            Some(_) => {}
        }
    }
}

/// Only CPU and memory can be resized in place, and the QoS class must not change.
pub fn resize(old: &Object, new: &Object, causes: &mut Causes) {
    annotations::update(old, new, causes);
    if annotation(old, MIRROR).is_some() {
        return causes.forbidden("", "static pods cannot be resized");
    }
    if old["spec"]["os"]["name"] == "windows" {
        return causes.forbidden("", "windows pods cannot be resized");
    }
    // Earlier versions stored Guaranteed for a Burstable pod with a request of zero.
    if ![text(&old["status"], "qosClass"), qos::class(&old["spec"])].contains(&qos::class(&new["spec"])) {
        causes.invalid("spec", &old["status"]["qosClass"], "Pod QOS Class may not change as a result of resizing");
    }
    let mut same_order = true;
    for list in ["containers", "initContainers"] {
        let (before, after) = (items(&old["spec"][list]), items(&new["spec"][list]));
        if before.len() != after.len() {
            causes.forbidden(format!("spec.{list}"), &format!("{list} may not be added or removed on resize"));
            same_order = false;
        }
        for (at, _) in before.iter().zip(after).enumerate().filter(|(_, (a, b))| a["name"] != b["name"]) {
            let path = format!("spec.{list}[{at}].name");
            causes.forbidden(path, &format!("{list} may not be renamed or reordered on resize"));
            same_order = false;
        }
    }
    if !same_order {
        return;
    }
    for list in ["initContainers", "containers"] {
        for (at, (before, after)) in items(&old["spec"][list]).iter().zip(items(&new["spec"][list])).enumerate() {
            let is_init = list == "initContainers" && text(before, "restartPolicy") != "Always";
            let restarts = |policy: &Value| policy["restartPolicy"] == "RestartContainer";
            if is_init && before != after && items(&after["resizePolicy"]).iter().any(restarts) {
                let why = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                causes.forbidden(format!("spec.{list}[{at}]"), why);
            }
            kept(&before["resources"], &after["resources"], &format!("spec.{list}[{at}].resources"), causes);
            if without_cpu_and_memory(before) != without_cpu_and_memory(after) {
                causes.forbidden(
                    "spec",
                    match list {
                        "containers" => "only cpu and memory resources are mutable",
                        _ if is_init => "only cpu and memory resources for init containers are mutable",
                        _ => "only cpu and memory resources for sidecar containers are mutable",
                    },
                );
            }
        }
    }
    kept(&old["spec"]["resources"], &new["spec"]["resources"], "spec.resources", causes);
    if without_cpu_and_memory(&old["spec"]) != without_cpu_and_memory(&new["spec"]) {
        causes.forbidden("spec", "only cpu and memory resources are mutable");
    }
}

/// A request or limit can be changed, but not removed.
fn kept(before: &Value, after: &Value, path: &str, causes: &mut Causes) {
    for part in ["requests", "limits"] {
        if entries(&before[part]).keys().any(|resource| after[part].get(resource).is_none()) {
            causes.forbidden(format!("{path}.{part}"), &format!("resource {part} cannot be removed"));
        }
    }
}

/// The parts of a container, or of a pod without its containers, that a resize must not change.
fn without_cpu_and_memory(of: &Value) -> Value {
    let mut rest = of.clone();
    let Some(fields) = rest.as_object_mut() else { return rest };
    // The resize policy may change with the resize.
    for field in ["resizePolicy", "containers", "initContainers"] {
        fields.remove(field);
    }
    if let Some(resources) = fields.get_mut("resources").and_then(Value::as_object_mut) {
        for part in ["limits", "requests"] {
            if let Some(part) = resources.get_mut(part).and_then(Value::as_object_mut) {
                part.retain(|resource, _| !matches!(resource.as_str(), "cpu" | "memory"));
            }
        }
        resources.retain(|_, part| part.as_object().is_none_or(|part| !part.is_empty()));
    }
    if fields.get("resources").and_then(Value::as_object).is_some_and(Map::is_empty) {
        fields.remove("resources");
    }
    rest
}

/// Describes the first difference between two values: `spec.restartPolicy: "Always" -> "Never"`.
fn first_difference(before: &Value, after: &Value, path: &str) -> String {
    match (before, after) {
        (Value::Object(old), Value::Object(new)) => {
            let mut keys: Vec<&String> = old.keys().chain(new.keys()).collect();
            keys.sort();
            for key in keys {
                let (a, b) = (old.get(key).unwrap_or(&Value::Null), new.get(key).unwrap_or(&Value::Null));
                if a != b {
                    return first_difference(a, b, &format!("{path}.{key}"));
                }
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (at, (a, b)) in old.iter().zip(new).enumerate() {
                if a != b {
                    return first_difference(a, b, &format!("{path}[{at}]"));
                }
            }
        }
        _ => {}
    }
    format!("{path}: {before} -> {after}")
}
