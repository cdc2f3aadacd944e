//! Pod: containers that run together on one node. The rules of its spec, which templates share, are in `defaults` and `validate::pod`.

use serde_json::{Map, Value, json};

use super::{KindDef, PROXY_VERBS, Part, Rules, STATUS_VERBS, SubDef};
use crate::defaults::pod_spec;
use crate::fields::{absent, each, entries, items, present, replace, text, text_or};
use crate::meta::{self, child_mut};
use crate::quantity::age;
use crate::table::{AGE, Column, NAME, NONE, Row};
use crate::validate::{Causes, landlock, pod, pod_status, pod_update, resources, security};
use crate::{Object, qos};

/// The termination reason of a container that was stopped with its node. It has not failed, whatever its exit code.
pub const NODE_STOPPED: &str = "NodeStopped";
/// The termination message if the node kept running but fenced the container, because a replacement may have started
/// elsewhere.
pub const CUT_OFF: &str = "the node could not reach a leader";
/// The termination messages of containers that were killed together with the process that would have reported their
/// exit: with the whole node, as in a power failure, or while the agent kept running.
pub const KILLED_WITH: [&str; 2] =
    ["killed together with its node", "killed together with the process that watched over it"];

/// Whether this pod phase is terminal.
pub fn has_ended(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

pub static KIND: KindDef = KindDef {
    short_names: &["po"],
    categories: &["all"],
    subresources: &[
        SubDef::new("attach", "PodAttachOptions", &["create", "get"]),
        SubDef::new("binding", "Binding", &["create"]),
        SubDef::new("ephemeralcontainers", "Pod", STATUS_VERBS),
        SubDef::new("eviction", "Eviction", &["create"]).of("policy", "v1"),
        SubDef::new("exec", "PodExecOptions", &["create", "get"]),
        SubDef::new("log", "Pod", &["get"]),
        SubDef::new("portforward", "PodPortForwardOptions", &["create", "get"]),
        SubDef::new("proxy", "PodProxyOptions", PROXY_VERBS),
        SubDef::new("resize", "Pod", STATUS_VERBS),
    ],
    selectable_fields: &[
        "spec.hostNetwork",
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.schedulerName",
        "spec.serviceAccountName",
        "status.nominatedNodeName",
        "status.phase",
        "status.podIP",
        "status.podIPs",
    ],
    has_status: true,
    graceful_delete: true,
    has_generation: true,
    example: "{spec: {containers: [{name: c, image: nginx}]}}",
    rules: Rules {
        defaults,
        prepare_create: |pod, now| {
            copy_apparmor_annotations(pod);
            set_scheduling_gated_condition(pod, now);
        },
        prepare_update,
        validate: pod::pod,
        validate_create,
        validate_update: pod_update::main,
        validate_status: pod_status::update,
        validate_user: |old, new, causes| {
            if let Some(old) = old.filter(|old| old["status"] != new["status"]) {
                causes.since(old, new, pod_status::details);
            }
        },
        prepare_status: |old, new| {
            crate::failover::keep_default(old, new);
            replace(&mut new["metadata"], "ownerReferences", old["metadata"]["ownerReferences"].clone());
        },
        parts: &[
            Part {
                subresource: "ephemeralcontainers",
                write: |pod, mut wanted| {
                    replace(&mut pod["spec"], "ephemeralContainers", wanted["spec"]["ephemeralContainers"].take());
                },
                validate: pod_update::ephemeral_containers,
            },
            Part { subresource: "resize", write: resize, validate: pod_update::resize },
        ],
        columns: &[
            NAME,
            Column::text("Ready", "The aggregate readiness state of this pod for accepting traffic."),
            Column::text("Status", "The aggregate status of the containers in this pod."),
            Column::text(
                "Restarts",
                "The number of times the containers in this pod have been restarted and when the last container in this pod has restarted.",
            ),
            AGE,
            Column::text("IP", "PodStatus.podIP").wide(),
            Column::text("Node", "PodSpec.nodeName").wide(),
            Column::text("Nominated Node", "PodStatus.nominatedNodeName").wide(),
            Column::text("Readiness Gates", "PodSpec.readinessGates").wide(),
        ],
        cells,
        field: |pod, field| {
            let ips = || items(&pod["status"]["podIPs"]).iter().map(|ip| text(ip, "ip")).collect::<Vec<_>>().join(",");
            (field == "status.podIPs").then(ips)
        },
        is_report: true,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Pod", "pods")
};

fn defaults(obj: &mut Object) {
    let spec = child_mut(obj, "spec");
    pod_spec(spec);
    absent(spec, "enableServiceLinks", true);
    let host_network = spec.get("hostNetwork") == Some(&Value::Bool(true));
    for list in ["containers", "initContainers"] {
        for container in each(spec, list) {
            requests_from_limits(container);
            if host_network {
                for port in each(container, "ports") {
                    if let Some(number) = port.get("containerPort").cloned() {
                        absent(port, "hostPort", number);
                    }
                }
            }
        }
    }
    requests_of_the_whole(spec);
    // A negative grace period becomes the shortest valid one. Templates keep their value.
    if spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64).is_some_and(|seconds| seconds < 0) {
        spec.insert("terminationGracePeriodSeconds".to_owned(), 1.into());
    }
    // What Kubernetes' admission adds to every pod.
    if spec.get("serviceAccountName").is_none_or(|name| name.is_null() || name == "") {
        spec.insert("serviceAccountName".to_owned(), "default".into());
        spec.insert("serviceAccount".to_owned(), "default".into());
    }
    absent(spec, "preemptionPolicy", "PreemptLowerPriority");
    absent(spec, "priority", 0);
    let qos = qos::class(&obj["spec"]);
    let status = child_mut(obj, "status");
    absent(status, "phase", "Pending");
    absent(status, "qosClass", qos);
    for list in pod_status::CONTAINER_LISTS {
        for container in each(status, list) {
            container_status(container);
        }
    }
    addresses(status);
}

/// Sets the fields that Kubernetes returns even when they are zero.
fn container_status(container: &mut Map<String, Value>) {
    absent(container, "ready", false);
    absent(container, "restartCount", 0);
    for state in ["state", "lastState"] {
        absent(container, state, Map::new());
        if let Some(terminated) = present(container, state).and_then(|state| present(state, "terminated")) {
            absent(terminated, "exitCode", 0);
        }
    }
    if let Some(user) = present(container, "user").and_then(|user| present(user, "linux")) {
        absent(user, "uid", 0);
        absent(user, "gid", 0);
    }
}

/// Makes `podIP` the first of `podIPs`. If they disagree, `podIP` takes precedence.
fn addresses(status: &mut Map<String, Value>) {
    let first = status.get("podIPs").map(|all| all[0]["ip"].clone()).unwrap_or_default();
    match status.get("podIP").filter(|ip| ip.is_string() && **ip != "").cloned() {
        Some(ip) if ip != first => drop(status.insert("podIPs".to_owned(), json!([{"ip": ip}]))),
        None if first.is_string() => drop(status.insert("podIP".to_owned(), first)),
        _ => {}
    }
}

/// Defaults the pod-level requests of a pod with pod-level limits: to the containers' total, or else to the limit.
fn requests_of_the_whole(spec: &mut Map<String, Value>) {
    let limits = spec.get("resources").map(|resources| entries(&resources["limits"]).clone()).unwrap_or_default();
    if limits.is_empty() {
        return;
    }
    let whole = Value::Object(std::mem::take(spec));
    let mut asked = Map::new();
    for resource in ["cpu", "memory"] {
        if let Some(sum) = resources::asked_by_containers(&whole, resource) {
            asked.insert(resource.to_owned(), sum.to_string().into());
        }
    }
    for (resource, limit) in limits {
        asked.entry(resource).or_insert(limit);
    }
    if let Value::Object(taken) = whole {
        *spec = taken;
    }
    if let Some(resources) = present(spec, "resources") {
        absent(resources, "requests", Map::new());
        if let Some(requests) = present(resources, "requests") {
            for (resource, amount) in asked {
                absent(requests, &resource, amount);
            }
        }
    }
}

/// Copies legacy AppArmor annotations to the containers' fields, as Kubernetes does. Nodes read only the fields.
fn copy_apparmor_annotations(pod: &mut Object) {
    let annotations = entries(&pod["metadata"]["annotations"]).iter();
    let profiles = annotations.filter_map(|(key, value)| {
        let container = key.strip_prefix(security::APP_ARMOR_OF)?;
        let profile = match value.as_str()? {
            "unconfined" => json!({"type": "Unconfined"}),
            "runtime/default" => json!({"type": "RuntimeDefault"}),
            other => json!({"type": "Localhost", "localhostProfile": other.strip_prefix("localhost/")?}),
        };
        (profile != pod["spec"]["securityContext"]["appArmorProfile"]).then(|| (container.to_owned(), profile))
    });
    let profiles: Map<String, Value> = profiles.collect();
    if profiles.is_empty() || pod["spec"]["os"]["name"] == "windows" {
        return;
    }

    for list in ["initContainers", "containers"] {
        for container in pod["spec"].get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(profile) = profiles.get(text(container, "name")) {
                absent(child_mut(container, "securityContext"), "appArmorProfile", profile.clone());
            }
        }
    }
}

/// Gives a new pod with scheduling gates a condition that explains why it is not scheduled. The scheduler ignores it
/// until the gates are removed.
fn set_scheduling_gated_condition(pod: &mut Object, now: jiff::Timestamp) {
    if items(&pod["spec"]["schedulingGates"]).is_empty() {
        return;
    }
    let condition = json!({
        "type": "PodScheduled",
        "status": "False",
        "reason": "SchedulingGated",
        "lastTransitionTime": meta::time(now),
        "message": "Scheduling is blocked due to non-empty scheduling gates",
    });
    child_mut(pod, "status").insert("conditions".to_owned(), json!([condition]));
}

/// Keeps a pod's default fencing, and its resolved priority if the update omits it.
fn prepare_update(old: &Object, new: &mut Object) {
    crate::failover::keep_default(old, new);
    let spec = child_mut(new, "spec");
    for field in ["preemptionPolicy", "priority"] {
        if let Some(value) = old["spec"].get(field) {
            absent(spec, field, value.clone());
        }
    }
}

fn requests_from_limits(container: &mut Map<String, Value>) {
    let Some(resources) = present(container, "resources") else { return };
    let Some(limits) = present(resources, "limits").map(|limits| limits.clone()) else { return };
    absent(resources, "requests", Map::new());
    if let Some(requests) = present(resources, "requests") {
        for (name, quantity) in limits {
            absent(requests, &name, quantity);
        }
    }
}

fn resize(pod: &mut Object, mut wanted: Object) {
    let wanted = wanted["spec"].take();
    replace(&mut pod["spec"], "resources", wanted["resources"].clone());
    for list in ["containers", "initContainers"] {
        let names = |spec: &Value| -> Vec<Value> { items(&spec[list]).iter().map(|c| c["name"].clone()).collect() };
        if names(&pod["spec"]) != names(&wanted) {
            // Validation reports the error.
            replace(&mut pod["spec"], list, wanted[list].clone());
            continue;
        }
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (container, other) in containers.zip(items(&wanted[list])) {
            for field in ["resources", "resizePolicy"] {
                replace(container, field, other[field].clone());
            }
        }
    }
}

fn validate_create(pod: &Object, causes: &mut Causes) {
    let spec = &pod["spec"];
    let annotations = &pod["metadata"]["annotations"];
    landlock::annotations(annotations, spec, &"metadata.annotations", causes);
    security::profiles(annotations, spec, &"spec", causes);
    if !items(&spec["ephemeralContainers"]).is_empty() && pod["metadata"]["generation"] == 1 {
        causes.forbidden("spec.ephemeralContainers", "cannot be set on create");
    }
    if !text(spec, "nodeName").is_empty() && !items(&spec["schedulingGates"]).is_empty() {
        causes.forbidden("spec.nodeName", "cannot be set until all schedulingGates have been cleared");
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (pod, now) = (row.object, row.now);
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let summary = Summary::of(pod);
    let mut restarts = summary.restarts.to_string();
    if let (1.., Some(at)) = (summary.restarts, summary.last_restart) {
        restarts = format!("{restarts} ({} ago)", age(Some(at), now));
    }
    let ip = items(&status["podIPs"]).first().map_or(&status["podIP"], |ip| &ip["ip"]);
    vec![
        row.name(),
        format!("{}/{}", summary.ready, summary.total).into(),
        summary.word.into(),
        restarts.into(),
        row.age(),
        text_or(ip, NONE).into(),
        text_or(&spec["nodeName"], NONE).into(),
        text_or(&status["nominatedNodeName"], NONE).into(),
        readiness_gates(pod).into(),
    ]
}

fn condition<'a>(pod: &'a Object, kind: &str) -> Option<&'a Value> {
    items(&pod["status"]["conditions"]).iter().find(|condition| condition["type"] == kind)
}

fn is_true(condition: Option<&Value>) -> bool {
    condition.is_some_and(|condition| condition["status"] == "True")
}

fn readiness_gates(pod: &Object) -> String {
    let gates = items(&pod["spec"]["readinessGates"]);
    if gates.is_empty() {
        return NONE.to_owned();
    }
    let open = gates.iter().filter(|gate| is_true(condition(pod, text_or(&gate["conditionType"], ""))));
    format!("{}/{}", open.count(), gates.len())
}

#[derive(Default)]
struct Restarts {
    count: i64,
    last: Option<jiff::Timestamp>,
}

impl Restarts {
    fn add(&mut self, container: &Value) {
        self.count += container["restartCount"].as_i64().unwrap_or(0);
        let ended = container["lastState"]["terminated"]["finishedAt"].as_str().and_then(|at| at.parse().ok());
        self.last = self.last.max(ended);
    }
}

/// The status summary that `kubectl get pods` prints.
struct Summary {
    /// Such as `Running`, `Init:0/1`, `CrashLoopBackOff`, `Terminating`.
    pub word: String,
    pub ready: usize,
    pub total: usize,
    pub restarts: i64,
    pub last_restart: Option<jiff::Timestamp>,
}

impl Summary {
    pub fn of(pod: &Object) -> Self {
        let (spec, status) = (&pod["spec"], &pod["status"]);
        let init = items(&spec["initContainers"]);
        let is_sidecar = |name: &Value| init.iter().any(|c| c["name"] == *name && c["restartPolicy"] == "Always");
        let sidecars = init.iter().filter(|c| c["restartPolicy"] == "Always").count();
        let mut word = text_or(&status["reason"], text_or(&status["phase"], "")).to_owned();
        if condition(pod, "PodScheduled").is_some_and(|c| c["reason"] == "SchedulingGated") {
            word = "SchedulingGated".to_owned();
        }
        let (mut restarts, mut sidecar_restarts) = (Restarts::default(), Restarts::default());
        let (mut ready, mut initializing) = (0, false);
        for (at, container) in items(&status["initContainerStatuses"]).iter().enumerate() {
            restarts.add(container);
            let sidecar = is_sidecar(&container["name"]);
            if sidecar {
                sidecar_restarts.add(container);
            }
            let (ended, waits) = (&container["state"]["terminated"], &container["state"]["waiting"]);
            if !ended.is_null() && ended["exitCode"].as_i64().unwrap_or(0) == 0 {
                continue;
            }
            if sidecar && container["started"] == Value::Bool(true) {
                ready += usize::from(container["ready"] == Value::Bool(true));
                continue;
            }
            let why = text_or(&waits["reason"], "");
            word = if !ended.is_null() {
                format!("Init:{}", ending(ended))
            } else if !why.is_empty() && why != "PodInitializing" {
                format!("Init:{why}")
            } else {
                format!("Init:{at}/{}", init.len())
            };
            initializing = true;
            break;
        }
        if !initializing || is_true(condition(pod, "Initialized")) {
            restarts = sidecar_restarts;
            let mut running = false;
            for container in items(&status["containerStatuses"]).iter().rev() {
                restarts.add(container);
                let state = &container["state"];
                let waits = text_or(&state["waiting"]["reason"], "");
                if !waits.is_empty() {
                    word = waits.to_owned();
                } else if !state["terminated"].is_null() {
                    word = ending(&state["terminated"]);
                } else if container["ready"] == Value::Bool(true) && !state["running"].is_null() {
                    running = true;
                    ready += 1;
                }
            }
            if word == "Completed" && running {
                word = if is_true(condition(pod, "Ready")) { "Running" } else { "NotReady" }.to_owned();
            }
        }
        if word == "Running"
            && let Some(reason) = doubt(pod)
        {
            word = reason.to_owned();
        }
        if meta::is_terminating(pod) {
            if status["reason"] == "NodeLost" {
                word = "Unknown".to_owned();
            } else if !has_ended(text_or(&status["phase"], "")) {
                word = "Terminating".to_owned();
            }
        }
        Summary {
            word,
            ready,
            total: items(&spec["containers"]).len() + sidecars,
            restarts: restarts.count,
            last_restart: restarts.last,
        }
    }
}

/// Why the pod has left its Services, if its node's silence is the cause. Its containers' statuses are then outdated.
fn doubt(pod: &Object) -> Option<&str> {
    let reasons = ["Ready", meta::SUSPECT].map(|name| condition(pod, name)?["reason"].as_str());
    reasons.into_iter().flatten().find(|reason| matches!(*reason, "NodeSuspect" | "NodeNotReady"))
}

/// Describes a termination: its reason, else its signal, else its exit code.
fn ending(terminated: &Value) -> String {
    match (text_or(&terminated["reason"], ""), terminated["signal"].as_i64().unwrap_or(0)) {
        ("", 0) => format!("ExitCode:{}", terminated["exitCode"].as_i64().unwrap_or(0)),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_pod_is_not_shown_as_running() {
        for (condition, reason, word) in [
            (meta::SUSPECT, "NodeSuspect", "NodeSuspect"),
            (meta::SUSPECT, "PodAnswers", "Running"),
            ("Ready", "NodeNotReady", "NodeNotReady"),
            ("Ready", "ContainersNotReady", "Running"),
        ] {
            let pod = json!({"status": {"phase": "Running", "conditions": [{"type": condition, "reason": reason}]}});
            assert_eq!(Summary::of(&pod).word, word);
        }
    }

    #[test]
    fn a_new_pod_with_scheduling_gates_is_reported_as_gated() {
        let made = |gates: Value| {
            let mut pod =
                json!({"metadata": {"name": "p"}, "spec": {"schedulingGates": gates}, "status": {"phase": "Pending"}});
            (KIND.rules.prepare_create)(&mut pod, jiff::Timestamp::UNIX_EPOCH);
            pod["status"].take()
        };
        assert_eq!(made(json!([])), json!({"phase": "Pending"}));
        let gated = made(json!([{"name": "example.org/quota"}]));
        assert_eq!(gated["conditions"][0]["reason"], "SchedulingGated");
        assert_eq!(gated["phase"], "Pending");
    }
}
