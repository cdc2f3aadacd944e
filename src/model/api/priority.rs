//! Applies a PriorityClass to a pod: its priority and its preemption policy.
//!
//! Pure. The rules and messages are those of Kubernetes' Priority admission plugin. The object registry calls it for
//! each new pod.

use serde_json::{Value, json};

use super::{Object, meta};

/// The name prefix reserved for system classes.
pub const SYSTEM_PREFIX: &str = "system-";
/// The highest value of a user-defined class.
pub const USER_VALUE_MAX: i64 = 1_000_000_000;
/// The default preemption policy.
const PREEMPT: &str = "PreemptLowerPriority";

/// The classes for cluster-critical and node-critical pods: name, value and description. As in Kubernetes, pods in any
/// namespace may use them unless a quota forbids it.
pub const SYSTEM_CLASSES: [(&str, i64, &str); 2] = [
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
];

/// The system's classes as objects.
pub fn system_classes() -> impl Iterator<Item = Object> {
    SYSTEM_CLASSES.into_iter().map(|(name, value, description)| {
        json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "description": description,
        })
    })
}

/// The default class for pods that specify none. If there are several, the one with the lowest value.
pub fn global_default(classes: &[Object]) -> Option<&Object> {
    let defaults = classes.iter().filter(|class| class["globalDefault"] == Value::Bool(true));
    defaults.min_by_key(|class| class["value"].as_i64().unwrap_or(0))
}

/// Writes a class's values into a new pod. `class` is null for a pod without one. Defaulting has already set 0 and
/// `PreemptLowerPriority`, so those do not count as explicit values. With `strict`, a pod without a class may not set
/// its own priority.
///
/// # Errors
/// The pod contradicts its class.
pub fn admit(pod: &mut Object, class: &Object, strict: bool) -> Result<(), String> {
    let value = class["value"].as_i64().unwrap_or(0);
    let policy = class["preemptionPolicy"].as_str().unwrap_or(PREEMPT);
    let given = pod["spec"]["priority"].as_i64().unwrap_or(0);
    if class.is_null() && !strict {
        return Ok(());
    }
    if given != 0 && given != value {
        return Err(format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {value} from the given PriorityClass name"
        ));
    }
    let own = pod["spec"]["preemptionPolicy"].as_str().unwrap_or(PREEMPT);
    if own != PREEMPT && own != policy {
        return Err(format!(
            "the string value of PreemptionPolicy ({own}) must not be provided in pod spec; priority admission controller computed {policy} from the given PriorityClass name"
        ));
    }
    let spec = meta::child_mut(pod, "spec");
    if !class.is_null() {
        spec.insert("priorityClassName".to_owned(), meta::name(class).into());
    }
    spec.insert("priority".to_owned(), value.into());
    spec.insert("preemptionPolicy".to_owned(), policy.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(spec: Value) -> Object {
        json!({"metadata": {"name": "p"}, "spec": spec})
    }

    #[test]
    fn a_pod_gets_the_priority_of_its_class() {
        let class = json!({"metadata": {"name": "high"}, "value": 5, "preemptionPolicy": "Never"});
        let mut new = pod(json!({"priority": 0, "preemptionPolicy": PREEMPT}));
        admit(&mut new, &class, true).expect("admitted");
        assert_eq!(new["spec"], json!({"priorityClassName": "high", "priority": 5, "preemptionPolicy": "Never"}));
        let why = admit(&mut pod(json!({"priority": 7})), &class, true).expect_err("contradicts its class");
        assert!(why.starts_with("the integer value of priority (7) must not be provided in pod spec"), "{why}");
        let gentle = json!({"metadata": {"name": "low"}, "value": 5});
        assert!(admit(&mut pod(json!({"preemptionPolicy": "Never"})), &gentle, true).is_err());
    }

    #[test]
    fn priority_without_a_class_is_rejected_from_users_but_kept_for_stored_templates() {
        let mut own = pod(json!({"priority": 9}));
        assert!(admit(&mut own.clone(), &Value::Null, true).is_err());
        admit(&mut own, &Value::Null, false).expect("a template of before classes were there");
        assert_eq!(own["spec"]["priority"], 9);
    }

    #[test]
    fn the_lowest_of_several_default_classes_wins() {
        let class = |name: &str, value: i64, default: bool| json!({"metadata": {"name": name}, "value": value, "globalDefault": default});
        let classes = [class("a", 9, true), class("b", 3, true), class("c", 1, false)];
        assert_eq!(global_default(&classes).map(meta::name), Some("b"));
        assert_eq!(global_default(&classes[2..]), None);
    }
}
