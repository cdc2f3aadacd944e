//! The `scale` subresource: `autoscaling/v1` Scale as a view of an object's `spec.replicas`.

use serde_json::{Value, json};

use super::Registry;
use phalanx_api::custom::{at, set};
use phalanx_api::managed::Intent;
use phalanx_api::{Cause, Decoded, FieldValidation, Kind, Object, Status, conform_patched_as, decode_as, meta};

impl Registry {
    /// The `scale` of an object.
    pub async fn scale(&self, kind: &Kind, namespace: Option<&str>, name: &str) -> Result<Object, Status> {
        self.get(kind, namespace, name).await.map(|target| of(kind, &target))
    }
}

/// The Scale of a Deployment, ReplicaSet or anything else with `spec.replicas` and `spec.selector`.
pub fn of(kind: &Kind, target: &Object) -> Object {
    let mut metadata = serde_json::Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = target["metadata"].get(field) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    let custom = kind.custom.as_ref().and_then(|custom| custom.scale.as_ref());
    let (wanted, there, selector) = match custom {
        None => {
            (&target["spec"]["replicas"], &target["status"]["replicas"], selector_text(&target["spec"]["selector"]))
        }
        Some(scale) => {
            let selector = scale.selector.as_ref().map(|path| at(target, path).as_str().unwrap_or_default());
            let selector = selector.unwrap_or_default().to_owned();
            (at(target, &scale.spec_replicas), at(target, &scale.status_replicas), selector)
        }
    };
    let mut scale = json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": metadata,
        "spec": {},
        "status": {"replicas": there.as_i64().unwrap_or(0)},
    });
    // Go omits a zero and an empty string here, and clients compare the output.
    if let Some(replicas) = wanted.as_i64().filter(|replicas| *replicas != 0) {
        scale["spec"]["replicas"] = replicas.into();
    }
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

/// Decodes and type-checks a client's Scale, so that a number too large for `replicas` never reaches the target.
///
/// # Errors
/// 400 with Kubernetes' message.
pub fn typed(scale: &Object, validation: FieldValidation) -> Result<Decoded, Status> {
    let text = serde_json::to_vec(scale).map_err(Status::internal)?;
    decode_as("autoscaling", "v1", "Scale", None, &text, validation)
}

/// Like [`typed`], for the result of a patch.
///
/// # Errors
/// 422 that names the patch.
pub fn patched(scale: Object, validation: FieldValidation) -> Result<Decoded, Status> {
    conform_patched_as("autoscaling", "v1", "Scale", scale, validation)
}

/// Converts an applied Scale into an apply intent for its target.
///
/// # Errors
/// As [`typed`], and 422 for a number below zero.
pub fn intent(kind: &Kind, scale: &Object) -> Result<Intent, Status> {
    let typed = typed(scale, FieldValidation::Strict)?.object;
    let name = meta::name(&typed);
    let target = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": {"name": name}});
    let wanted = apply(kind, &target, &typed)?;
    Ok(Intent::of(if scale["spec"]["replicas"].is_null() { target } else { wanted }))
}

/// Applies a Scale to its target and returns the new target.
pub fn apply(kind: &Kind, current: &Object, scale: &Object) -> Result<Object, Status> {
    // Zero is left out in its canonical form.
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    if replicas < 0 {
        let cause = Cause {
            reason: "FieldValueInvalid".to_owned(),
            message: format!("Invalid value: {replicas}: must be greater than or equal to 0"),
            field: "spec.replicas".to_owned(),
        };
        return Err(Status::invalid_kind("autoscaling", "Scale", meta::name(current), vec![cause]));
    }
    let mut next = current.clone();
    // An optimistic precondition of the Scale holds for the target too.
    meta::set_text(&mut next, "resourceVersion", scale["metadata"]["resourceVersion"].as_str().unwrap_or_default());
    if let Some(uid) = scale["metadata"]["uid"].as_str() {
        meta::set_text(&mut next, "uid", uid);
    }
    match kind.custom.as_ref().and_then(|custom| custom.scale.as_ref()) {
        Some(scale) => set(&mut next, &scale.spec_replicas, replicas.into()),
        None => drop(meta::child_mut(&mut next, "spec").insert("replicas".to_owned(), replicas.into())),
    }
    Ok(next)
}

/// Formats a `metav1.LabelSelector`, or a ReplicationController's plain label map, as a `labelSelector` parameter.
pub fn selector_text(selector: &Value) -> String {
    let mut terms: Vec<String> = Vec::new();
    for (key, value) in [selector, &selector["matchLabels"]].into_iter().filter_map(Value::as_object).flatten() {
        terms.extend(value.as_str().map(|value| format!("{key}={value}")));
    }
    for expression in selector["matchExpressions"].as_array().into_iter().flatten() {
        let key = expression["key"].as_str().unwrap_or_default();
        let mut values: Vec<&str> =
            expression["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        values.sort();
        let values = values.join(",");
        match expression["operator"].as_str().unwrap_or_default() {
            "In" => terms.push(format!("{key} in ({values})")),
            "NotIn" => terms.push(format!("{key} notin ({values})")),
            "Exists" => terms.push(key.to_owned()),
            "DoesNotExist" => terms.push(format!("!{key}")),
            _ => {}
        }
    }
    terms.sort();
    terms.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_is_formatted_in_query_syntax() {
        let among = json!({"key": "c", "operator": "In", "values": ["e", "d"]});
        assert_eq!(selector_text(&json!({"matchLabels": {"a": "b"}, "matchExpressions": [among]})), "a=b,c in (d,e)");
        assert_eq!(selector_text(&json!({"app": "web"})), "app=web");
        assert_eq!(selector_text(&Value::Null), "");
    }
}
