//! Computes what objects count against their namespace's ResourceQuotas, and whether they fit.
//!
//! Pure. The rules and messages are those of Kubernetes' ResourceQuota admission plugin and its evaluators. The object
//! registry calls it for each write that increases usage, and for recounts.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::cause::Cause;
use super::fields::{entries, items, text};
use super::kinds::pod_has_ended;
use super::quantity::Quantity;
use super::{Kind, Object, Status, default_class, limits, meta, qos};

/// Amounts by quota resource name.
pub type Usage = BTreeMap<String, Quantity>;

/// What precedes the quota's name in each of the two rejections.
const EXCEEDED: &str = "exceeded quota: ";
const UNSPECIFIED: &str = "failed quota: ";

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
const OF_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// Followed by a DeviceClass, another name for its devices.
const DEVICE_REQUESTS: &str = "requests.deviceclass.resource.kubernetes.io/";
/// A request for all devices of a class is charged for the most that a claim can get.
const DEVICES_MAX: i64 = 32;
/// The scope that selects claims.
const ATTRIBUTES: &str = "VolumeAttributesClass";

/// Whether quotas can track a kind. Events are transient and are not tracked.
pub fn counts(kind: &Kind) -> bool {
    kind.namespaced && !kind.is("", "Event") && !kind.is("events.k8s.io", "Event")
}

/// The quota's names that objects of a kind can use, each with the amount zero.
pub fn tracked(quota: &Object, kind: &Kind) -> Usage {
    let of_every_object = usage(kind, &Value::Null);
    let depends_on_spec = |name: &str| match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "Pod") => {
            let has_prefix = ["requests.", "limits.", "hugepages-"].iter().any(|prefix| name.starts_with(prefix));
            (has_prefix && name != "requests.storage") || matches!(name, "cpu" | "memory" | "ephemeral-storage")
        }
        ("", "PersistentVolumeClaim") => {
            matches!(name.split_once(OF_CLASS), Some((_, "requests.storage" | "persistentvolumeclaims")))
        }
        ("resource.k8s.io", "ResourceClaim") => name.ends_with(OF_DEVICE_CLASS) || name.starts_with(DEVICE_REQUESTS),
        _ => false,
    };

    let names = entries(&quota["spec"]["hard"]).keys();
    let names = names.filter(|name| of_every_object.contains_key(*name) || depends_on_spec(name));
    names.map(|name| (name.clone(), Quantity::ZERO)).collect()
}

/// Whether an update can increase the usage of an object of this kind.
pub fn grows(kind: &Kind) -> bool {
    kind.group.is_empty() && matches!(kind.kind.as_str(), "PersistentVolumeClaim" | "Pod" | "Service")
}

/// The usage of one object.
pub fn usage(kind: &Kind, object: &Object) -> Usage {
    usage_at(kind, object, Timestamp::MIN)
}

/// Like [`usage`], but a pod that is stuck in termination at `now` counts as ended.
pub fn usage_at(kind: &Kind, object: &Object, now: Timestamp) -> Usage {
    let one = Quantity::from_whole(1);
    let mut usage = Usage::from([(format!("count/{}", kind.group_resource()), one)]);
    if kind.is("", "Pod") && is_over(object, now) {
        return usage;
    }

    if let Some((_, name)) = COUNTED.iter().find(|(of, _)| kind.is("", of)) {
        usage.insert((*name).to_owned(), one);
    }
    match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "Pod") => pod(object, &mut usage),
        ("", "Service") => service(&object["spec"], &mut usage),
        ("", "PersistentVolumeClaim") => storage(object, &mut usage),
        ("resource.k8s.io", "ResourceClaim") => devices(&object["spec"], &mut usage),
        _ => {}
    }
    usage
}

/// Whether a pod has ended, or is a further grace period past its deletion time, as on a lost node.
fn is_over(pod: &Object, now: Timestamp) -> bool {
    let grace_s = pod["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(i64::MAX);
    let is_stuck = meta::deletion_timestamp(pod).is_some_and(|at| now.as_second() - at.as_second() >= grace_s);
    is_stuck || pod_has_ended(text(&pod["status"], "phase"))
}

/// Adds a pod's usage, including its overhead. The overhead does not create a limit for a resource that has none.
fn pod(pod: &Object, usage: &mut Usage) {
    for part in ["requests", "limits"] {
        for (name, total) in limits::totals(pod, part) {
            usage.insert(format!("{part}.{name}"), total);
            if part == "requests" && !name.contains('/') {
                usage.insert(name.to_owned(), total);
            }
        }
    }
}

fn service(spec: &Value, usage: &mut Usage) {
    let of = text(spec, "type");
    let opens_all =
        spec["allocateLoadBalancerNodePorts"] != false || spec["loadBalancerClass"] == crate::service::ON_NODES_CLASS;
    let is_open = |port: &Value| match of {
        "LoadBalancer" => opens_all || port["nodePort"].as_i64().is_some_and(|number| number != 0),
        _ => of == "NodePort",
    };

    let node_ports = items(&spec["ports"]).iter().map(|port| i64::from(is_open(port))).sum();
    usage.insert("services.nodeports".to_owned(), Quantity::from_whole(node_ports));
    usage.insert("services.loadbalancers".to_owned(), Quantity::from_whole(i64::from(of == "LoadBalancer")));
}

/// Adds a claim's usage in whole bytes. Lowering its request does not free what an expansion has been allocated.
fn storage(claim: &Object, usage: &mut Usage) {
    let requested = amount_of(&claim["spec"]["resources"]["requests"], "storage");
    let size = amount_of(&claim["status"]["allocatedResources"], "storage").max(requested);
    let size = if size.is_whole() { size } else { Quantity::from_whole(size.value()) };
    usage.insert("requests.storage".to_owned(), size);

    if let Some(class) = default_class::STORAGE.chosen_by(claim).filter(|class| !class.is_empty()) {
        usage.insert(format!("{class}{OF_CLASS}requests.storage"), size);
        usage.insert(format!("{class}{OF_CLASS}persistentvolumeclaims"), Quantity::from_whole(1));
    }
}

/// Adds the most devices of each class that a ResourceClaim can get, whichever alternatives are chosen.
fn devices(spec: &Value, usage: &mut Usage) {
    for request in items(&spec["devices"]["requests"]) {
        let mut by_class: BTreeMap<&str, i64> = BTreeMap::new();
        for wanted in items(&request["firstAvailable"]).iter().chain(request.get("exactly")) {
            let is_for_all = wanted["allocationMode"] == "All";
            let count = if is_for_all { DEVICES_MAX } else { wanted["count"].as_i64().unwrap_or(1) };
            let most = by_class.entry(text(wanted, "deviceClassName")).or_default();
            *most = count.max(*most);
        }

        for (class, count) in by_class {
            for name in [format!("{class}{OF_DEVICE_CLASS}"), format!("{DEVICE_REQUESTS}{class}")] {
                let sum = usage.entry(name).or_insert(Quantity::ZERO);
                *sum = sum.plus(&Quantity::from_whole(count));
            }
        }
    }
}

fn amount_of(amounts: &Value, name: &str) -> Quantity {
    Quantity::from_value(&amounts[name]).unwrap_or(Quantity::ZERO)
}

/// Whether an update changes what a pod asks of quotas: its resources, or its scope.
pub fn asks_again(old: &Object, new: &Object) -> bool {
    limits::is_resized(old, new) || has_scope(old, "Terminating") != has_scope(new, "Terminating")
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
                "DoesNotExist" if scope == "PriorityClass" => !has_scope(object, scope),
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

/// The status of a quota with this usage. A name that nothing counts has no usage, so that it does not look enforced.
pub fn status(quota: &Object, used: &Usage) -> Value {
    let hard = entries(&quota["spec"]["hard"]).clone();
    let used = counted(quota, used).into_iter().map(|(name, amount)| (name, Value::from(amount.to_string())));

    let mut status = Map::new();
    for (field, amounts) in [("hard", hard), ("used", used.collect())] {
        if !amounts.is_empty() {
            status.insert(field.to_owned(), Value::Object(amounts));
        }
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
    let corrected = |name: &String| {
        let charged = amount_of(&now["status"]["used"], name).minus(&amount_of(&read["status"]["used"], name));
        let is_tracked = !counted["used"][name].is_null() || !charged.is_zero();
        is_tracked.then(|| (name.clone(), amount_of(&counted["used"], name).plus(&charged)))
    };
    let used: Usage = entries(&now["spec"]["hard"]).keys().filter_map(corrected).collect();
    Some(status(now, &used))
}

/// The quota's usage after adding `more`.
///
/// # Errors
/// The quota would be exceeded, or a container omits a tracked resource.
pub fn charge(quota: &Object, kind: &Kind, object: &Object, more: &Usage) -> Result<Usage, Status> {
    let name = meta::name(quota);
    let refused = |cause, why: String| Status::forbidden(kind, meta::name(object), &why).caused_by(cause);
    if kind.is("", "Pod") {
        explicit(quota, &object["spec"])
            .map_err(|why| refused(Cause::QuotaNeedsResources, format!("{UNSPECIFIED}{name}: must specify {why}")))?;
    }
    let (status, hard) = (&quota["status"]["used"], &quota["spec"]["hard"]);
    let mut used: Usage = entries(status).keys().map(|name| (name.clone(), amount_of(status, name))).collect();
    let mut over = [Vec::new(), Vec::new(), Vec::new()];
    for (resource, amount) in more {
        let (before, most) = (amount_of(status, resource), amount_of(hard, resource));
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
    let why = format!("{EXCEEDED}{name}, requested: {requested}, used: {before}, limited: {most}");
    Err(refused(Cause::QuotaExceeded, why))
}

/// The name of the quota for which [`charge`] rejected a request with this message.
pub fn named_in(refusal: &str) -> Option<&str> {
    let (_, rest) = refusal.split_once(EXCEEDED).or_else(|| refusal.split_once(UNSPECIFIED))?;
    rest.split([',', ':']).next()
}

/// Whether a quota would now admit the request that [`charge`] rejected with this message.
pub fn has_room(quota: &Object, refusal: &str) -> bool {
    let (used, hard) = (&quota["status"]["used"], &quota["spec"]["hard"]);
    let fits = |part: &str| {
        let Some((name, amount)) = part.split_once('=') else { return false };
        let after = Quantity::parse(amount).map(|amount| amount_of(used, name).plus(&amount));
        hard[name].is_null() || after.is_ok_and(|after| after <= amount_of(hard, name))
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
        assert_eq!((refusal.cause, named_in(&refusal.message)), (Some(Cause::QuotaExceeded), Some("q")));
        let why = "exceeded quota: q, requested: cpu=1, used: cpu=1, limited: cpu=1500m";
        let unmarked = Status::forbidden(&pods, meta::name(&asking), why);
        assert_eq!(json!(refusal), json!(unmarked), "a client gets no cause");
        let free = quota(json!({"pods": "2", "cpu": "2"}), json!({"pods": "1", "cpu": "1"}));
        let used = charge(&free, &pods, &asking, &more(&free)).expect("room");
        assert_eq!(status(&free, &used)["used"], json!({"pods": "2", "cpu": "2"}));
        assert_eq!([&full, &free].map(|quota| has_room(quota, &refusal.message)), [false, true]);
        let strict = quota(json!({"limits.memory": "1Gi", "requests.cpu": "1"}), json!({}));
        let refusal = charge(&strict, &pods, &pod(json!({})), &Usage::new()).expect_err("says nothing");
        assert!(refusal.message.ends_with("failed quota: q: must specify limits.memory for: c; requests.cpu for: c"));
        assert_eq!((refusal.cause, named_in(&refusal.message)), (Some(Cause::QuotaNeedsResources), Some("q")));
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

        let term = json!({"scopeName": "VolumeAttributesClass", "operator": "DoesNotExist"});
        assert!(!is_for(&json!({"spec": {"scopeSelector": {"matchExpressions": [term]}}}), &kind("pods"), &plain));
    }

    /// Also checks that a recount looks for this name in this kind.
    fn used(kind_name: &str, object: &Object, name: &str) -> String {
        let kind = kind(kind_name);
        assert!(tracked(&quota(json!({name: "1"}), json!({})), &kind).contains_key(name), "{name}");
        usage(&kind, object)[name].to_string()
    }

    #[test]
    fn a_claim_for_devices_is_charged_for_its_worst_case() {
        let gpus = |count: u8| json!({"deviceClassName": "gpu", "count": count});
        let nics = json!({"deviceClassName": "nic", "allocationMode": "All"});
        let requests = json!([{"exactly": gpus(2)}, {"firstAvailable": [gpus(3), gpus(1), nics]}]);
        let claim = json!({"spec": {"devices": {"requests": requests}}});

        assert_eq!(used("resourceclaims", &claim, "gpu.deviceclass.resource.k8s.io/devices"), "5");
        assert_eq!(used("resourceclaims", &claim, "requests.deviceclass.resource.kubernetes.io/gpu"), "5");
        assert_eq!(used("resourceclaims", &claim, "nic.deviceclass.resource.k8s.io/devices"), "32");
    }

    #[test]
    fn a_named_node_port_counts_without_allocation() {
        let ports = json!([{"nodePort": 30080}, {}]);
        let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports});
        assert_eq!(used("services", &json!({"spec": spec}), "services.nodeports"), "1");
    }

    #[test]
    fn storage_counts_in_whole_bytes_as_allocated_and_for_the_annotated_class() {
        let mut claim = json!({"spec": {"resources": {"requests": {"storage": "1500m"}}}});
        assert_eq!(used("pvc", &claim, "requests.storage"), "2");

        claim["metadata"] = json!({"annotations": {"volume.beta.kubernetes.io/storage-class": "fast"}});
        claim["status"] = json!({"allocatedResources": {"storage": "4Gi"}});
        assert_eq!(used("pvc", &claim, "fast.storageclass.storage.k8s.io/requests.storage"), "4Gi");
    }

    #[test]
    fn a_shrinking_pod_is_charged_for_what_it_still_has() {
        let mut pod = pod(json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}));
        let applied = json!({"requests": {"cpu": "2"}, "limits": {"cpu": "2"}});
        pod["status"]["containerStatuses"] =
            json!([{"name": "c", "resources": applied, "allocatedResources": {"cpu": "3"}}]);

        assert_eq!(["cpu", "limits.cpu"].map(|name| used("pods", &pod, name)), ["3", "2"]);
    }

    #[test]
    fn pod_level_huge_pages_count_and_a_limit_of_zero_gets_no_overhead() {
        let mut pod = pod(json!({"limits": {"cpu": "0"}}));
        pod["spec"]["overhead"] = json!({"cpu": "1"});
        pod["spec"]["resources"] = json!({"requests": {"hugepages-2Mi": "8Mi"}});

        assert_eq!(["hugepages-2Mi", "limits.cpu"].map(|name| used("pods", &pod, name)), ["8Mi", "0"]);
    }

    #[test]
    fn a_pod_that_is_stuck_in_termination_counts_only_as_an_object() {
        let pod = json!({"metadata": {"deletionTimestamp": "1970-01-01T00:01:00Z", "deletionGracePeriodSeconds": 30}});
        let names = |second: i64| -> Vec<String> {
            usage_at(&kind("pods"), &pod, Timestamp::from_second(second).unwrap()).into_keys().collect()
        };

        assert_eq!(names(89), ["count/pods", "pods"]);
        assert_eq!(names(90), ["count/pods"]);
    }
}
