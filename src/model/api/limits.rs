//! Applies a namespace's LimitRanges to new pods and claims: default requests and limits, and minimum and maximum
//! bounds.
//!
//! Pure. The rules and messages are those of Kubernetes' LimitRanger admission plugin. The object registry calls it for
//! each new object.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::fields::{entries, items, text};
use super::quantity::Quantity;
use super::{Object, meta};

/// The pod annotation that lists the defaults that were applied.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
const CONTAINERS: [&str; 2] = ["containers", "initContainers"];
const STATUSES: [&str; 2] = ["containerStatuses", "initContainerStatuses"];

/// Applies the default requests and limits to a new pod's containers. Returns whether anything changed.
pub fn complete(pod: &mut Object, ranges: &[Object]) -> bool {
    let mut changes = Vec::new();
    for range in ranges {
        let limits = items(&range["spec"]["limits"]);
        let Some(limit) = limits.iter().find(|limit| limit["type"] == "Container") else { continue };
        for (list, what) in [("containers", "container"), ("initContainers", "init container")] {
            let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                let name = text(container, "name").to_owned();
                for (part, from, word) in [("requests", "defaultRequest", "request"), ("limits", "default", "limit")] {
                    let set = add(container, part, entries(&limit[from]));
                    if !set.is_empty() {
                        changes.push(format!("{} {word} for {what} {name}", set.join(", ")));
                    }
                }
            }
        }
    }
    if changes.is_empty() {
        return false;
    }
    let annotations = meta::metadata_mut(pod).entry("annotations").or_insert_with(|| json!({}));
    if let Some(annotations) = annotations.as_object_mut() {
        let words = format!("LimitRanger plugin set: {}", changes.join("; "));
        annotations.insert(ANNOTATION.to_owned(), words.into());
    }
    true
}

/// Adds the amounts that a container does not specify, and returns which ones.
fn add(container: &mut Value, part: &str, amounts: &Map<String, Value>) -> Vec<String> {
    if amounts.is_empty() {
        return Vec::new();
    }
    let mut resources = Value::Object(std::mem::take(meta::child_mut(container, "resources")));
    let own = meta::child_mut(&mut resources, part);
    let missing: Vec<String> = amounts.keys().filter(|name| !own.contains_key(*name)).cloned().collect();
    own.extend(missing.iter().map(|name| (name.clone(), amounts[name].clone())));
    container["resources"] = resources;
    missing
}

/// Checks a new pod or claim against the ranges.
///
/// # Errors
/// All violations of the first range that is violated.
pub fn check(object: &Object, ranges: &[Object]) -> Result<(), String> {
    for range in ranges {
        let mut faults = Vec::new();
        for limit in items(&range["spec"]["limits"]) {
            match (text(limit, "type"), text(object, "kind")) {
                ("Container", "Pod") => {
                    for list in CONTAINERS {
                        for container in items(&object["spec"][list]) {
                            let own = |part: &str, name: &str| amount(&container["resources"][part][name]);
                            against(limit, &own, &mut faults);
                        }
                    }
                }
                ("Pod", "Pod") => {
                    against(limit, &|part, name| total(&object["spec"], &Value::Null, part, name), &mut faults)
                }
                ("PersistentVolumeClaim", "PersistentVolumeClaim") => claim(limit, object, &mut faults),
                _ => {}
            }
        }
        let mut distinct: Vec<String> = Vec::new();
        for fault in faults {
            if !distinct.contains(&fault) {
                distinct.push(fault);
            }
        }
        match distinct.len() {
            0 => {}
            1 => return Err(distinct.remove(0)),
            _ => return Err(format!("[{}]", distinct.join(", "))),
        }
    }
    Ok(())
}

fn amount(value: &Value) -> Option<Quantity> {
    Quantity::from_value(value).ok()
}

fn bounds<'a>(limit: &'a Value, list: &str) -> impl Iterator<Item = (&'a str, Quantity)> {
    entries(&limit[list]).iter().filter_map(|(name, value)| Some((name.as_str(), amount(value)?)))
}

/// Checks requests and limits against a range's minimum, maximum and ratio.
fn against(limit: &Value, own: &dyn Fn(&str, &str) -> Option<Quantity>, faults: &mut Vec<String>) {
    let of = text(limit, "type");
    for (name, least) in bounds(limit, "min") {
        let words = format!("minimum {name} usage per {of} is {least}");
        match (own("requests", name), own("limits", name)) {
            (None, _) => faults.push(format!("{words}.  No request is specified")),
            (Some(request), _) if request < least => faults.push(format!("{words}, but request is {request}")),
            (_, Some(most)) if most < least => faults.push(format!("{words}, but limit is {most}")),
            _ => {}
        }
    }
    for (name, most) in bounds(limit, "max") {
        let words = format!("maximum {name} usage per {of} is {most}");
        match (own("requests", name), own("limits", name)) {
            (_, None) => faults.push(format!("{words}.  No limit is specified")),
            (_, Some(limit)) if limit > most => faults.push(format!("{words}, but limit is {limit}")),
            (Some(request), _) if request > most => faults.push(format!("{words}, but request is {request}")),
            _ => {}
        }
    }
    for (name, ratio) in bounds(limit, "maxLimitRequestRatio") {
        let words = format!("{name} max limit to request ratio per {of} is {ratio}");
        let given = |part: &str| own(part, name).filter(|amount| !amount.is_zero());
        match (given("requests"), given("limits")) {
            (None, _) => faults.push(format!("{words}, but no request is specified or request is 0")),
            (_, None) => faults.push(format!("{words}, but no limit is specified or limit is 0")),
            (Some(request), Some(limit)) => {
                let provided = limit.milli() as f64 / request.milli() as f64;
                if provided * 1000.0 > ratio.milli() as f64 {
                    faults.push(format!("{words}, but provided ratio is {provided:.6}"));
                }
            }
        }
    }
}

/// Checks a claim, which has only requests.
fn claim(limit: &Value, claim: &Object, faults: &mut Vec<String>) {
    let request = |name: &str| amount(&claim["spec"]["resources"]["requests"][name]);
    for (list, word) in [("min", "minimum"), ("max", "maximum")] {
        for (name, bound) in bounds(limit, list) {
            let words = format!("{word} {name} usage per PersistentVolumeClaim is {bound}");
            match request(name) {
                None => faults.push(format!("{words}.  No request is specified")),
                Some(amount) if (list == "min" && amount < bound) || (list == "max" && amount > bound) => {
                    faults.push(format!("{words}, but request is {amount}"));
                }
                Some(_) => {}
            }
        }
    }
}

/// Whether the resources of a pod or of one of its containers have changed.
pub fn is_resized(old: &Object, new: &Object) -> bool {
    !resources(&old["spec"], CONTAINERS).eq(resources(&new["spec"], CONTAINERS))
}

/// The `resources` of a pod's spec or status, and of the containers in its `lists`.
fn resources<'a>(of: &'a Value, lists: [&'static str; 2]) -> impl Iterator<Item = &'a Value> {
    lists.into_iter().flat_map(move |list| items(&of[list])).chain([of]).map(|each| &each["resources"])
}

/// A pod's effective `requests` or `limits`, including its overhead. The overhead does not create a limit for a
/// resource that has none. During a resize, a greater amount in the pod's status counts.
pub fn totals<'a>(pod: &'a Object, part: &str) -> BTreeMap<&'a str, Quantity> {
    let overhead = &pod["spec"]["overhead"];
    let mut names = names(pod, part);
    if part == "requests" {
        names.extend(entries(overhead).keys().map(String::as_str));
    }

    let with_overhead = |name| {
        let total = total(&pod["spec"], &pod["status"], part, name).unwrap_or(Quantity::ZERO);
        let overhead = amount(&overhead[name]).filter(|_| part == "requests" || !total.is_zero());
        (name, overhead.map_or(total, |overhead| total.plus(&overhead)))
    };
    names.into_iter().map(with_overhead).collect()
}

/// The resources that a pod or one of its containers names.
fn names<'a>(pod: &'a Object, part: &str) -> BTreeSet<&'a str> {
    let all = resources(&pod["spec"], CONTAINERS).chain(resources(&pod["status"], STATUSES));
    all.flat_map(|of| entries(&of[part]).keys().map(String::as_str)).collect()
}

/// A pod's effective request or limit: the pod-level value if set. Otherwise, the greater of all containers plus
/// sidecars, and any init container plus the sidecars before it. During a resize, a greater amount in `status` counts.
fn total(spec: &Value, status: &Value, part: &str, name: &str) -> Option<Quantity> {
    let greatest = |spec: &Value, status: &Value| {
        let allocated = amount(&status["allocatedResources"][name]).filter(|_| part == "requests");
        // What is allocated to a whole pod includes its overhead.
        let overhead = amount(&spec["overhead"][name]).unwrap_or(Quantity::ZERO);
        let allocated = allocated.map(|allocated| allocated.minus(&overhead));
        allocated.max(amount(&status["resources"][part][name])).max(amount(&spec["resources"][part][name]))
    };
    if !spec["resources"][part][name].is_null() {
        return greatest(spec, status);
    }

    let of = |container: &Value| {
        let mut statuses = STATUSES.into_iter().flat_map(|list| items(&status[list]));
        greatest(container, statuses.find(|own| own["name"] == container["name"]).unwrap_or(&Value::Null))
    };
    let sum = |one: Option<Quantity>, other: Option<Quantity>| match (one, other) {
        (Some(one), Some(other)) => Some(one.plus(&other)),
        (one, other) => one.or(other),
    };
    let (mut sidecars, mut most) = (None, None);
    for container in items(&spec["initContainers"]) {
        let with_it = sum(sidecars, of(container));
        most = most.max(with_it);
        if container["restartPolicy"] == "Always" {
            sidecars = with_it;
        }
    }
    let together = items(&spec["containers"]).iter().map(of).fold(sidecars, sum);
    most.max(together)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(limit: Value) -> Object {
        json!({"spec": {"limits": [limit]}})
    }

    fn pod(resources: &[Value]) -> Object {
        let containers: Vec<Value> =
            resources.iter().enumerate().map(|(n, of)| json!({"name": format!("c{n}"), "resources": of})).collect();
        json!({"kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": containers}})
    }

    #[test]
    fn overhead_counts_once_and_creates_no_limit() {
        let pod = json!({
            "spec": {"overhead": {"cpu": "250m", "memory": "1Mi"}, "resources": {"requests": {"cpu": "1"}}},
            "status": {"allocatedResources": {"cpu": "1250m"}},
        });
        assert_eq!(totals(&pod, "requests")["cpu"].to_string(), "1250m");
        assert!(totals(&pod, "limits").is_empty());
    }

    #[test]
    fn a_container_without_resources_gets_the_limit_range_defaults() {
        let ranges = [range(
            json!({"type": "Container", "default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "100m"}}),
        )];
        let mut pod = pod(&[json!({"limits": {"cpu": "2"}}), json!({})]);
        assert!(complete(&mut pod, &ranges));
        let containers = &pod["spec"]["containers"];
        assert_eq!(
            containers[0]["resources"],
            json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "100m"}})
        );
        assert_eq!(containers[1]["resources"]["limits"], json!({"cpu": "1", "memory": "1Gi"}));
        assert_eq!(
            meta::annotation(&pod, ANNOTATION),
            Some(
                "LimitRanger plugin set: cpu request for container c0; memory limit for container c0; cpu request for container c1; cpu, memory limit for container c1"
            )
        );
        assert!(!complete(&mut pod, &ranges), "nothing is left to say");
    }

    #[test]
    fn values_outside_the_limit_range_are_rejected_with_kubernetes_messages() {
        let refused = |limit: Value, object: &Object| check(object, &[range(limit)]).expect_err("refused");
        let big = pod(&[
            json!({"requests": {"memory": "1Gi"}, "limits": {"memory": "2Gi"}}),
            json!({"limits": {"memory": "3Gi"}}),
        ]);
        assert_eq!(
            refused(json!({"type": "Container", "max": {"memory": "1Gi"}}), &big),
            "[maximum memory usage per Container is 1Gi, but limit is 2Gi, maximum memory usage per Container is 1Gi, but limit is 3Gi]"
        );
        assert_eq!(
            refused(json!({"type": "Pod", "max": {"memory": "4Gi"}}), &big),
            "maximum memory usage per Pod is 4Gi, but limit is 5Gi"
        );
        assert_eq!(
            refused(json!({"type": "Container", "min": {"cpu": "1"}}), &pod(&[json!({})])),
            "minimum cpu usage per Container is 1.  No request is specified"
        );
        let loose = pod(&[json!({"requests": {"cpu": "1"}, "limits": {"cpu": "4"}})]);
        assert_eq!(
            refused(json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}}), &loose),
            "cpu max limit to request ratio per Container is 2, but provided ratio is 4.000000"
        );
        let claim = json!({"kind": "PersistentVolumeClaim", "spec": {"resources": {"requests": {"storage": "20Gi"}}}});
        let limit = json!({"type": "PersistentVolumeClaim", "max": {"storage": "10Gi"}});
        assert_eq!(
            refused(limit.clone(), &claim),
            "maximum storage usage per PersistentVolumeClaim is 10Gi, but request is 20Gi"
        );
        assert_eq!(check(&loose, &[range(limit)]), Ok(()));
    }
}
