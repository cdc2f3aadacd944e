//! Computes what objects count against their namespace's ResourceQuotas, and whether they fit.
//!
//! Pure. The rules and messages are those of Kubernetes' ResourceQuota admission plugin and its evaluators. The object
//! registry calls it for each write that increases usage, and for recounts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::fields::{entries, items, text};
use super::kinds::pod_has_ended;
use super::quantity::Quantity;
use super::{Kind, Object, limits, meta, qos};

/// Amounts by quota resource name.
pub type Usage = BTreeMap<String, Quantity>;

/// Kinds that have their own quota resource name besides `count/…`.
const COUNTED: [(&str, &str); 7] = [
    ("ConfigMap", "configmaps"),
    ("PersistentVolumeClaim", "persistentvolumeclaims"),
    ("Pod", "pods"),
    ("ReplicationController", "replicationcontrollers"),
    ("ResourceQuota", "resourcequotas"),
    ("Secret", "secrets"),
    ("Service", "services"),
];
/// Resources that every container must specify if a quota tracks them.
const EXPLICIT: [&str; 6] = ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
/// The scope that selects claims.
const ATTRIBUTES: &str = "VolumeAttributesClass";

/// Whether quotas can track a kind. Events and leases are transient and are not tracked.
pub fn counts(kind: &Kind) -> bool {
    kind.namespaced && !kind.is_another_version() && !matches!(kind.kind.as_str(), "Event" | "Lease")
}

/// Whether an update can increase the usage of an object of this kind.
pub fn grows(kind: &Kind) -> bool {
    kind.group.is_empty() && matches!(kind.kind.as_str(), "PersistentVolumeClaim" | "Pod" | "Service")
}

/// The usage of one object.
pub fn usage(kind: &Kind, object: &Object) -> Usage {
    let one = Quantity::from_whole(1);
    let mut usage = Usage::new();
    usage.insert(format!("count/{}", kind.group_resource()), one);
    if !kind.group.is_empty() {
        return usage;
    }
    if let Some((_, name)) = COUNTED.iter().find(|(of, _)| *of == kind.kind)
        && !(kind.kind == "Pod" && is_over(object))
    {
        usage.insert((*name).to_owned(), one);
    }
    let spec = &object["spec"];
    match kind.kind.as_str() {
        "Pod" if !is_over(object) => pod(spec, &mut usage),
        "Service" => service(spec, &mut usage),
        "PersistentVolumeClaim" => {
            let storage = Quantity::from_value(&spec["resources"]["requests"]["storage"]).unwrap_or(Quantity::ZERO);
            usage.insert("requests.storage".to_owned(), storage);
            let class = text(spec, "storageClassName");
            if !class.is_empty() {
                usage.insert(format!("{class}{OF_CLASS}requests.storage"), storage);
                usage.insert(format!("{class}{OF_CLASS}persistentvolumeclaims"), one);
            }
        }
        _ => {}
    }
    usage
}

/// A terminated pod counts only toward the object count.
fn is_over(pod: &Object) -> bool {
    pod_has_ended(text(&pod["status"], "phase"))
}

/// Adds a pod's usage, including its overhead. The overhead does not create a limit for a resource that has none.
fn pod(spec: &Value, usage: &mut Usage) {
    let overhead = entries(&spec["overhead"]);
    for part in ["requests", "limits"] {
        let mut names = limits::names(spec, part);
        if part == "requests" {
            names.extend(overhead.keys().map(String::as_str));
        }
        for name in names {
            let beside = overhead.get(name).and_then(|amount| Quantity::from_value(amount).ok());
            let amount = match (limits::total(spec, part, name), beside) {
                (Some(amount), Some(beside)) => amount.plus(&beside),
                (Some(amount), None) | (None, Some(amount)) => amount,
                (None, None) => continue,
            };
            usage.insert(format!("{part}.{name}"), amount);
            if part == "requests" && !name.contains('/') {
                usage.insert(name.to_owned(), amount);
            }
        }
    }
}

fn service(spec: &Value, usage: &mut Usage) {
    let ports = i64::try_from(items(&spec["ports"]).len()).unwrap_or(i64::MAX);
    let (of, own_ports) = (text(spec, "type"), spec["allocateLoadBalancerNodePorts"] != false);
    let own_ports = own_ports || spec["loadBalancerClass"] == crate::service::ON_NODES_CLASS;
    let node_ports = if of == "NodePort" || (of == "LoadBalancer" && own_ports) { ports } else { 0 };
    usage.insert("services.nodeports".to_owned(), Quantity::from_whole(node_ports));
    usage.insert("services.loadbalancers".to_owned(), Quantity::from_whole(i64::from(of == "LoadBalancer")));
}

/// Whether a quota's scopes match this object.
pub fn is_for(quota: &Object, kind: &Kind, object: &Object) -> bool {
    let spec = &quota["spec"];
    let mut scopes = items(&spec["scopes"]).iter().filter_map(Value::as_str);
    let mut selected = items(&spec["scopeSelector"]["matchExpressions"]).iter();
    if kind.is("", "PersistentVolumeClaim") {
        let classes = classes_of_attributes(object);
        return scopes.all(|scope| scope == ATTRIBUTES && !classes.is_empty())
            && selected.all(|term| text(term, "scopeName") == ATTRIBUTES && selects_claim(term, &classes));
    }
    if !kind.is("", "Pod") {
        return scopes.next().is_none() && selected.next().is_none();
    }
    scopes.all(|scope| has_scope(object, scope))
        && selected.all(|term| {
            let (scope, values) = (text(term, "scopeName"), items(&term["values"]));
            let class = &object["spec"]["priorityClassName"];
            match text(term, "operator") {
                "In" if scope == "PriorityClass" => values.contains(class),
                "NotIn" if scope == "PriorityClass" => !values.contains(class),
                "DoesNotExist" => !has_scope(object, scope),
                _ => has_scope(object, scope),
            }
        })
}

/// A claim's VolumeAttributesClasses: the requested one, the current one, and the target of a modification in progress.
fn classes_of_attributes(claim: &Object) -> Vec<&Value> {
    let (spec, status) = (&claim["spec"], &claim["status"]);
    let target = &status["modifyVolumeStatus"]["targetVolumeAttributesClassName"];
    let named = [&spec["volumeAttributesClassName"], &status["currentVolumeAttributesClassName"], target];
    named.into_iter().filter(|name| name.as_str().is_some_and(|name| !name.is_empty())).collect()
}

/// Whether a scope term matches a claim with these classes.
fn selects_claim(term: &Value, classes: &[&Value]) -> bool {
    let values = items(&term["values"]);
    match text(term, "operator") {
        "In" => classes.iter().any(|class| values.contains(class)),
        "NotIn" => classes.is_empty() || classes.iter().any(|class| !values.contains(class)),
        "DoesNotExist" => classes.is_empty(),
        _ => !classes.is_empty(),
    }
}

fn has_scope(pod: &Object, scope: &str) -> bool {
    let spec = &pod["spec"];
    let of_others = |term: &Value| !items(&term["namespaces"]).is_empty() || !term["namespaceSelector"].is_null();
    match scope {
        "BestEffort" => qos::class(spec) == "BestEffort",
        "NotBestEffort" => qos::class(spec) != "BestEffort",
        "Terminating" => !spec["activeDeadlineSeconds"].is_null(),
        "NotTerminating" => spec["activeDeadlineSeconds"].is_null(),
        "PriorityClass" => !text(spec, "priorityClassName").is_empty(),
        "CrossNamespacePodAffinity" => ["podAffinity", "podAntiAffinity"].iter().any(|of| {
            let terms = &spec["affinity"][*of];
            let preferred = items(&terms["preferredDuringSchedulingIgnoredDuringExecution"]);
            items(&terms["requiredDuringSchedulingIgnoredDuringExecution"]).iter().any(of_others)
                || preferred.iter().any(|term| of_others(&term["podAffinityTerm"]))
        }),
        _ => false,
    }
}

/// Whether the status was computed for the quota's current limits.
pub fn is_counted(quota: &Object) -> bool {
    entries(&quota["spec"]["hard"]) == entries(&quota["status"]["hard"])
}

/// The part of `usage` that the quota tracks.
pub fn counted(quota: &Object, usage: &Usage) -> Usage {
    let hard = entries(&quota["spec"]["hard"]);
    usage.iter().filter(|(name, _)| hard.contains_key(*name)).map(|(name, amount)| (name.clone(), *amount)).collect()
}

/// The status of a quota with this usage.
pub fn status(quota: &Object, used: &Usage) -> Value {
    let hard = entries(&quota["spec"]["hard"]);
    let amount = |name: &String| used.get(name).copied().unwrap_or(Quantity::ZERO).to_string();
    let used: Map<String, Value> = hard.keys().map(|name| (name.clone(), amount(name).into())).collect();
    let mut status = Map::new();
    if !hard.is_empty() {
        status.insert("hard".to_owned(), Value::Object(hard.clone()));
        status.insert("used".to_owned(), Value::Object(used));
    }
    Value::Object(status)
}

/// Corrects the quota's status `now` with a count made when it was `read`, keeping what was charged since. Returns
/// `None` if the quota has changed so that the count no longer applies.
pub fn corrected(read: &Object, counted: &Value, now: &Object) -> Option<Value> {
    if meta::resource_version(read) == meta::resource_version(now) {
        return Some(counted.clone());
    }
    if !is_counted(read) || !is_counted(now) || read["spec"] != now["spec"] || meta::uid(read) != meta::uid(now) {
        return None;
    }
    let amount = |status: &Value, name: &str| Quantity::from_value(&status["used"][name]).unwrap_or(Quantity::ZERO);
    let corrected = |name: &String| {
        let charged = amount(&now["status"], name).minus(&amount(&read["status"], name));
        (name.clone(), amount(counted, name).plus(&charged))
    };
    let used: Usage = entries(&now["spec"]["hard"]).keys().map(corrected).collect();
    Some(status(now, &used))
}

/// The quota's usage after adding `more`.
///
/// # Errors
/// The quota would be exceeded, or a container omits a tracked resource.
pub fn charge(quota: &Object, kind: &Kind, object: &Object, more: &Usage) -> Result<Usage, String> {
    let name = meta::name(quota);
    if kind.is("", "Pod") {
        explicit(quota, &object["spec"]).map_err(|why| format!("failed quota: {name}: must specify {why}"))?;
    }
    let read = |of: &Value, name: &str| Quantity::from_value(&of[name]).unwrap_or(Quantity::ZERO);
    let (status, hard) = (&quota["status"]["used"], &quota["spec"]["hard"]);
    let mut used: Usage = entries(hard).keys().map(|name| (name.clone(), read(status, name))).collect();
    let mut over = [Vec::new(), Vec::new(), Vec::new()];
    for (resource, amount) in more {
        let (before, most) = (read(status, resource), read(hard, resource));
        let after = before.plus(amount);
        if after > most {
            for (list, amount) in over.iter_mut().zip([*amount, before, most]) {
                list.push(format!("{resource}={amount}"));
            }
        }
        used.insert(resource.clone(), after);
    }
    if over[0].is_empty() {
        return Ok(used);
    }
    let [requested, before, most] = over.map(|list| list.join(","));
    Err(format!("exceeded quota: {name}, requested: {requested}, used: {before}, limited: {most}"))
}

/// Whether a quota would now admit the request that [`charge`] rejected with this message.
pub fn has_room(quota: &Object, refusal: &str) -> bool {
    let read = |of: &Value, name: &str| Quantity::from_value(&of[name]).unwrap_or(Quantity::ZERO);
    let (used, hard) = (&quota["status"]["used"], &quota["spec"]["hard"]);
    let fits = |part: &str| {
        let Some((name, amount)) = part.split_once('=') else { return false };
        let after = Quantity::parse(amount).map(|amount| read(used, name).plus(&amount));
        hard[name].is_null() || after.is_ok_and(|after| after <= read(hard, name))
    };
    let requested = refusal.split_once(", requested: ").and_then(|(_, rest)| rest.split_once(", used: "));
    requested.is_some_and(|(requested, _)| requested.split(',').all(fits))
}

/// Reports tracked resources that containers omit. They may omit those that the pod specifies at pod level.
fn explicit(quota: &Object, spec: &Value) -> Result<(), String> {
    if ["requests", "limits"].iter().any(|part| !entries(&spec["resources"][*part]).is_empty()) {
        return Ok(());
    }
    let hard = entries(&quota["spec"]["hard"]);
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for resource in EXPLICIT.into_iter().filter(|name| hard.contains_key(*name)) {
        let (part, name) = resource.split_once('.').unwrap_or(("requests", resource));
        for container in ["containers", "initContainers"].into_iter().flat_map(|list| items(&spec[list])) {
            // An explicit zero counts as specified.
            if !container["resources"][part][name].is_null() {
                continue;
            }
            missing.entry(resource).or_default().insert(text(container, "name"));
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let words = missing.into_iter().map(|(resource, containers)| {
        format!("{resource} for: {}", containers.into_iter().collect::<Vec<_>>().join(","))
    });
    Err(words.collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Kinds;

    fn quota(hard: Value, used: Value) -> Object {
        json!({"metadata": {"name": "q"}, "spec": {"hard": hard}, "status": {"hard": hard, "used": used}})
    }

    fn pod(resources: Value) -> Object {
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "resources": resources}]}})
    }

    fn kind(name: &str) -> Kind {
        Kind::clone(Kinds::builtin().by_any_name(name).expect("served"))
    }

    #[test]
    fn usage_includes_object_counts_and_requested_resources() {
        let amounts = |kind_name: &str, object: &Object| -> Vec<String> {
            usage(&kind(kind_name), object).iter().map(|(name, amount)| format!("{name}={amount}")).collect()
        };
        let mut asking = pod(json!({"requests": {"cpu": "1", "example.com/gpu": "2"}, "limits": {"cpu": "2"}}));
        assert_eq!(
            amounts("pods", &asking),
            ["count/pods=1", "cpu=1", "limits.cpu=2", "pods=1", "requests.cpu=1", "requests.example.com/gpu=2"]
        );
        asking["spec"]["overhead"] = json!({"cpu": "1", "memory": "1Mi"});
        assert_eq!(
            usage(&kind("pods"), &asking).get("limits.cpu").map(ToString::to_string).as_deref(),
            Some("3"),
            "with what its runtime takes"
        );
        assert!(amounts("pods", &asking).contains(&"requests.memory=1Mi".to_owned()));
        asking["status"]["phase"] = "Succeeded".into();
        assert_eq!(amounts("pods", &asking), ["count/pods=1"]);
        assert_eq!(amounts("deployments", &json!({})), ["count/deployments.apps=1"]);
        let open = json!({"spec": {"type": "NodePort", "ports": [{}, {}]}});
        assert_eq!(
            amounts("services", &open),
            ["count/services=1", "services=1", "services.loadbalancers=0", "services.nodeports=2"]
        );
        let claim = json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
        assert!(amounts("pvc", &claim).contains(&"fast.storageclass.storage.k8s.io/requests.storage=1Gi".to_owned()));
    }

    #[test]
    fn exceeding_a_quota_is_rejected_with_the_kubernetes_message() {
        let pods = kind("pods");
        let asking = pod(json!({"requests": {"cpu": "1"}}));
        let more = |quota: &Object| counted(quota, &usage(&pods, &asking));
        let full = quota(json!({"pods": "2", "cpu": "1500m"}), json!({"pods": "1", "cpu": "1"}));
        let refusal = charge(&full, &pods, &asking, &more(&full)).expect_err("no room");
        assert_eq!(refusal, "exceeded quota: q, requested: cpu=1, used: cpu=1, limited: cpu=1500m");
        let free = quota(json!({"pods": "2", "cpu": "2"}), json!({"pods": "1", "cpu": "1"}));
        let used = charge(&free, &pods, &asking, &more(&free)).expect("room");
        assert_eq!(status(&free, &used)["used"], json!({"pods": "2", "cpu": "2"}));
        assert_eq!([&full, &free].map(|quota| has_room(quota, &refusal)), [false, true]);
        let strict = quota(json!({"limits.memory": "1Gi", "requests.cpu": "1"}), json!({}));
        assert_eq!(
            charge(&strict, &pods, &pod(json!({})), &Usage::new()).expect_err("says nothing"),
            "failed quota: q: must specify limits.memory for: c; requests.cpu for: c"
        );
        let nothing = pod(json!({"requests": {"cpu": "0"}, "limits": {"memory": "0"}}));
        assert!(charge(&strict, &pods, &nothing, &Usage::new()).is_ok(), "it says so");
    }

    #[test]
    fn usage_charged_during_a_recount_is_kept() {
        let at = |revision: &str, used: &str| {
            let mut quota = quota(json!({"pods": "9"}), json!({"pods": used}));
            quota["metadata"]["resourceVersion"] = revision.into();
            quota
        };
        let counted = json!({"hard": {"pods": "9"}, "used": {"pods": "3"}});
        // The status had five, the count found three, and two have been charged since.
        let status = corrected(&at("1", "5"), &counted, &at("2", "7")).expect("the same quota");
        assert_eq!(status, json!({"hard": {"pods": "9"}, "used": {"pods": "5"}}));
        assert_eq!(corrected(&at("1", "5"), &counted, &at("1", "5")), Some(counted.clone()));
        let mut another = at("2", "7");
        another["spec"]["scopes"] = json!(["BestEffort"]);
        assert_eq!(corrected(&at("1", "5"), &counted, &another), None);
    }

    #[test]
    fn scopes_select_the_pods_a_quota_applies_to() {
        let (pods, idle) = (kind("pods"), pod(json!({})));
        let scoped = |spec: Value| is_for(&json!({"spec": spec}), &pods, &idle);
        assert!(scoped(json!({})) && scoped(json!({"scopes": ["BestEffort", "NotTerminating"]})));
        assert!(!scoped(json!({"scopes": ["NotBestEffort"]})));
        let term = json!({"podAffinityTerm": {"namespaces": ["other"]}, "weight": 1});
        let near = json!({"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}});
        let near = json!({"metadata": {"name": "p"}, "spec": {"affinity": near}});
        assert!(is_for(&json!({"spec": {"scopes": ["CrossNamespacePodAffinity"]}}), &pods, &near));
        let class = json!({"scopeName": "PriorityClass", "operator": "In", "values": ["high"]});
        assert!(!scoped(json!({"scopeSelector": {"matchExpressions": [class]}})));
    }

    #[test]
    fn a_claim_counts_for_each_volume_attributes_class_it_references() {
        let claims = kind("pvc");
        let plain = json!({"spec": {}});
        let changing = json!({"spec": {"volumeAttributesClassName": "gold"}, "status": {"currentVolumeAttributesClassName": "silver"}});
        let means = |operator: &str, values: Value| {
            let term = json!({"scopeName": "VolumeAttributesClass", "operator": operator, "values": values});
            let quota = json!({"spec": {"scopeSelector": {"matchExpressions": [term]}}});
            [&plain, &changing].map(|claim| is_for(&quota, &claims, claim))
        };
        assert_eq!(means("In", json!(["gold"])), [false, true]);
        assert_eq!(means("In", json!(["silver"])), [false, true], "its volume still has that");
        assert_eq!(means("In", json!(["bronze"])), [false, false]);
        assert_eq!(means("NotIn", json!(["gold", "silver"])), [true, false]);
        assert_eq!((means("Exists", Value::Null), means("DoesNotExist", Value::Null)), ([false, true], [true, false]));
        let scoped = |scope: &str| is_for(&json!({"spec": {"scopes": [scope]}}), &claims, &changing);
        assert!(scoped("VolumeAttributesClass") && !scoped("BestEffort"));
        assert!(is_for(&json!({"spec": {}}), &claims, &plain));
    }
}
