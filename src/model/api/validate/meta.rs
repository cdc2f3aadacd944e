//! Validates metadata, and small types that many kinds use: selectors, taints and tolerations.

use std::collections::HashSet;
use std::fmt::Display;

use serde_json::Value;

use super::{Causes, Path, items, names, text};
use crate::meta as metadata;
use crate::{Kind, Object};

/// The maximum total size of all annotations: 256 KiB.
const ANNOTATIONS_LEN_MAX: usize = 256 << 10;

pub fn object(kind: &Kind, obj: &Object, causes: &mut Causes) {
    let name = metadata::name(obj);
    let check = kind.rules.name;
    let prefix = metadata::generate_name(obj);
    if !prefix.is_empty()
        && let Err(why) = check(&without_last_dash(prefix))
    {
        causes.invalid("metadata.generateName", &prefix.into(), &why);
    }
    if name.is_empty() {
        causes.required("metadata.name", "name or generateName is required");
    } else if let Err(why) = check(name) {
        causes.invalid("metadata.name", &name.into(), &why);
    }
    let namespace = metadata::namespace(obj);
    if kind.namespaced {
        if namespace.is_empty() {
            causes.required("metadata.namespace", "");
        } else if let Err(why) = names::dns_label(namespace) {
            causes.invalid("metadata.namespace", &namespace.into(), &why);
        }
    } else if !namespace.is_empty() {
        causes.forbidden("metadata.namespace", "not allowed on this type");
    }
    labels(&obj["metadata"]["labels"], &"metadata.labels", causes);
    annotations(&obj["metadata"]["annotations"], &"metadata.annotations", causes);
    owners(obj, causes);
    let finalizers = metadata::finalizers(obj);
    // Kubernetes allows unqualified finalizer names on these kinds. Argo CD and Rook use them on their own kinds.
    let by_others = kind.custom.is_some()
        || kind.is("", "Event")
        || matches!(
            &*kind.group,
            "admissionregistration.k8s.io"
                | "apiextensions.k8s.io"
                | "apiregistration.k8s.io"
                | "coordination.k8s.io"
                | "node.k8s.io"
                | "policy"
        );
    for (at, finalizer) in finalizers.iter().enumerate() {
        let field = format_args!("metadata.finalizers[{at}]");
        if !by_others {
            finalizer_name(finalizer, field, causes);
        } else if let Err(why) = names::qualified_name(finalizer) {
            causes.invalid(field, &(*finalizer).into(), &why);
        }
    }
    if ["orphan", "foregroundDeletion"].iter().all(|both| finalizers.contains(both)) {
        let why = "finalizer orphan and foregroundDeletion cannot be both set";
        causes.invalid("metadata.finalizers", &obj["metadata"]["finalizers"], why);
    }
}

/// Makes a name prefix valid as a name. A prefix may end with a dash, but a name may not.
fn without_last_dash(prefix: &str) -> String {
    match prefix.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => {
            let start = rest.char_indices().next_back().map_or(0, |(at, _)| at);
            format!("{}a", &rest[..start])
        }
        _ => prefix.to_owned(),
    }
}

/// Checks that a finalizer name is standard or fully qualified.
pub fn finalizer_name(finalizer: &str, field: impl Display, causes: &mut Causes) {
    if let Err(why) = names::qualified_name(finalizer) {
        causes.invalid(field, &finalizer.into(), &why);
    } else if !finalizer.contains('/') && !matches!(finalizer, "orphan" | "foregroundDeletion" | "kubernetes") {
        let why = "name is neither a standard finalizer name nor is it fully qualified";
        causes.invalid(field, &finalizer.into(), why);
    }
}

fn owners(obj: &Object, causes: &mut Causes) {
    let mut controllers: Vec<String> = Vec::new();
    for (at, owner) in metadata::owner_references(obj).iter().enumerate() {
        let path = format_args!("metadata.ownerReferences[{at}]");
        let version_of = |api_version: &str| api_version.rsplit('/').next().unwrap_or_default().is_empty();
        if version_of(text(owner, "apiVersion")) {
            causes.invalid(format_args!("{path}.apiVersion"), &owner["apiVersion"], "version must not be empty");
        }
        for field in ["kind", "name", "uid"] {
            if text(owner, field).is_empty() {
                causes.invalid(format_args!("{path}.{field}"), &"".into(), "must not be empty");
            }
        }
        if text(owner, "apiVersion") == "v1" && text(owner, "kind") == "Event" {
            causes.invalid(path, owner, "/v1, Kind=Event is disallowed from being an owner");
        }
        if owner["controller"] == Value::Bool(true) {
            controllers.push(format!("{}/{}", text(owner, "kind"), text(owner, "name")));
        }
    }
    if let [first, second, ..] = controllers.as_slice() {
        let why = format!(
            "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {second}"
        );
        causes.invalid("metadata.ownerReferences", &obj["metadata"]["ownerReferences"], &why);
    }
}

pub fn update(old: &Object, new: &Object, causes: &mut Causes) {
    for field in ["name", "namespace", "uid"] {
        let (before, after) = (&old["metadata"][field], &new["metadata"][field]);
        if before != after {
            causes.invalid(format!("metadata.{field}"), after, "field is immutable");
        }
    }
    // A terminating object can lose finalizers, but not gain them.
    if metadata::is_terminating(old) {
        let before = metadata::finalizers(old);
        let added: Vec<&str> = metadata::finalizers(new).into_iter().filter(|f| !before.contains(f)).collect();
        if !added.is_empty() {
            let why = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers {added:?}"
            );
            causes.forbidden("metadata.finalizers", &why);
        }
    }
}

pub fn labels(labels: &Value, path: Path<'_>, causes: &mut Causes) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        if let Err(why) = names::label_key(key) {
            causes.invalid(path, &key.as_str().into(), &why);
        }
        if let Err(why) = names::label_value(value.as_str().unwrap_or_default()) {
            causes.invalid(path, value, &why);
        }
    }
}

pub fn annotations(annotations: &Value, path: Path<'_>, causes: &mut Causes) {
    let mut size = 0;
    for (key, value) in annotations.as_object().into_iter().flatten() {
        // The key of an annotation may have upper case in its prefix.
        if let Err(why) = names::qualified_name(&key.to_ascii_lowercase()) {
            causes.invalid(path, &key.as_str().into(), &why);
        }
        size += key.len() + value.as_str().map_or(0, str::len);
    }
    if size > ANNOTATIONS_LEN_MAX {
        causes.too_long(path, ANNOTATIONS_LEN_MAX);
    }
}

/// A `metav1.LabelSelector`.
pub fn label_selector(selector: &Value, path: Path<'_>, causes: &mut Causes) {
    labels(&selector["matchLabels"], &format_args!("{path}.matchLabels"), causes);
    for (at, expression) in items(&selector["matchExpressions"]).iter().enumerate() {
        let path = format_args!("{path}.matchExpressions[{at}]");
        let values = items(&expression["values"]);
        operator(expression, &path, causes);
        let key = text(expression, "key");
        if let Err(why) = names::label_key(key) {
            causes.invalid(format_args!("{path}.key"), &key.into(), &why);
        }
        for (at, value) in values.iter().enumerate() {
            if let Err(why) = names::label_value(value.as_str().unwrap_or_default()) {
                causes.invalid(format_args!("{path}.values[{at}]"), value, &why);
            }
        }
    }
}

/// Validates a selector operator and its values.
pub fn operator(expression: &Value, path: Path<'_>, causes: &mut Causes) {
    let none = items(&expression["values"]).is_empty();
    match text(expression, "operator") {
        "In" | "NotIn" if none => {
            causes.required(format_args!("{path}.values"), "must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if !none => {
            let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            causes.forbidden(format_args!("{path}.values"), why);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => causes.invalid(format_args!("{path}.operator"), &other.into(), "not a valid selector operator"),
    }
}

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

pub fn taints(taints: &Value, path: Path<'_>, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, taint) in items(taints).iter().enumerate() {
        let path = format_args!("{path}[{at}]");
        let key = text(taint, "key");
        if let Err(why) = names::qualified_name(key) {
            causes.invalid(format_args!("{path}.key"), &key.into(), &why);
        }
        if let Err(why) = names::label_value(text(taint, "value")) {
            causes.invalid(format_args!("{path}.value"), &taint["value"], &why);
        }
        causes.one_of(format_args!("{path}.effect"), &taint["effect"], &EFFECTS);
        if !seen.insert((key, text(taint, "effect"))) {
            let why = format!("Duplicate value: {taint}: taints must be unique by key and effect pair");
            causes.push("FieldValueDuplicate", path, why);
        }
    }
}

pub fn tolerations(tolerations: &Value, path: Path<'_>, causes: &mut Causes) {
    for (at, toleration) in items(tolerations).iter().enumerate() {
        let path = format_args!("{path}[{at}]");
        let (key, value) = (text(toleration, "key"), text(toleration, "value"));
        let (operator, effect) = (text(toleration, "operator"), text(toleration, "effect"));
        if !key.is_empty()
            && let Err(why) = names::qualified_name(key)
        {
            causes.invalid(format_args!("{path}.key"), &key.into(), &why);
        }
        if key.is_empty() && operator != "Exists" {
            causes.invalid(
                format_args!("{path}.operator"),
                &operator.into(),
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            );
        }
        if !toleration["tolerationSeconds"].is_null() && effect != "NoExecute" {
            causes.invalid(
                format_args!("{path}.effect"),
                &effect.into(),
                "effect must be 'NoExecute' when `tolerationSeconds` is set",
            );
        }
        match operator {
            "" | "Equal" => {
                if let Err(why) = names::label_value(value) {
                    causes.invalid(format_args!("{path}.operator"), &value.into(), &why);
                }
            }
            "Exists" if !value.is_empty() => {
                causes.invalid(
                    format_args!("{path}.operator"),
                    &value.into(),
                    "value must be empty when `operator` is 'Exists'",
                );
            }
            "Exists" => {}
            other => causes.not_supported(format_args!("{path}.operator"), other, &["Equal", "Exists"]),
        }
        if !effect.is_empty() && !EFFECTS.contains(&effect) {
            causes.not_supported(format_args!("{path}.effect"), effect, &EFFECTS);
        }
    }
}
