//! Decides whether a pod that is bound to this node can run here. Two schedulers may have counted on the same capacity,
//! and a pod created with `spec.nodeName` bypasses the scheduler.
//!
//! Pure. The rules, their order and the messages are the kubelet's (`lifecycle/predicate`). Must never be applied to a
//! pod that is already running. Called by `sync`.
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::devices::unavailable;
use super::eviction::{EVICTED, Pressure, is_critical};
use super::isolation::{forbidden_sysctl, requires_apparmor};
use super::status::{kube_time, qos_class};
use phalanx_api::cause::Cause;
use phalanx_pods::requests::{Constraints, MEMORY_PRESSURE, Requests, milli, whole};
use phalanx_pods::unschedulable::Reason;

/// The properties of the node that admission checks.
pub struct Place<'a> {
    pub name: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    pub allocatable: &'a BTreeMap<String, Quantity>,
    /// The resources that device plugins provide.
    pub devices: &'a BTreeSet<String>,
    pub pressures: &'a BTreeSet<Pressure>,
    /// The reason why AppArmor profiles cannot be enforced for the pod, if any.
    pub no_apparmor: Option<&'a str>,
}

/// Why a pod cannot run here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub reason: String,
    pub message: String,
    /// Whether the decision depends on the node's labels, which may be out of date.
    pub by_labels: bool,
}

impl Refusal {
    fn new(reason: impl Into<String>, message: String) -> Self {
        Self { reason: reason.into(), message, by_labels: false }
    }

    /// The rejection while the machine is shutting down.
    pub fn shutting_down() -> Self {
        Self::new("NodeShutdown", "Pod was rejected as the node is shutting down.".to_owned())
    }

    fn out_of(resource: &str, requested: i64, used: i64, capacity: i64) -> Self {
        let amounts = format!("requested: {requested}, used: {used}, capacity: {capacity}");
        Self::new(format!("OutOf{resource}"), format!("Node didn't have enough resource: {resource}, {amounts}"))
    }

    fn no_devices(resource: &str, requested: i64, used: i64, capacity: i64) -> Self {
        let count = |amount: i64| usize::try_from(amount).unwrap_or(0);
        let why = unavailable(resource, count(requested), count(capacity - used));
        Self::new("UnexpectedAdmissionError", format!("Allocate failed due to {why}, which is unexpected"))
    }

    fn failed(predicate: &str, why: &str) -> Self {
        Self::new(predicate, format!("Predicate {predicate} failed: {why}"))
    }

    /// The status of a rejected pod. Status fields that other components have set are kept.
    pub fn status(&self, pod: &Pod, now: Timestamp) -> PodStatus {
        // The pod may have run before the node lost its state, and disruption budgets count every Ready pod.
        let mut earlier = pod.status.clone().unwrap_or_default();
        for condition in earlier.conditions.iter_mut().flatten() {
            if matches!(condition.type_.as_str(), "Ready" | "ContainersReady") && condition.status != "False" {
                condition.status = "False".to_owned();
                condition.reason = Some("PodFailed".to_owned());
                condition.last_transition_time = Some(kube_time(now));
            }
        }
        for container in earlier.container_statuses.iter_mut().flatten() {
            container.ready = false;
        }

        PodStatus {
            phase: Some("Failed".to_owned()),
            reason: Some(self.reason.clone()),
            message: Some(format!("Pod was rejected: {}", self.message)),
            qos_class: Some(qos_class(pod).to_owned()),
            observed_generation: pod.metadata.generation,
            start_time: Some(kube_time(now)),
            ..earlier
        }
    }
}

/// Checks whether a pod fits next to `others`, the pods on this node that have not ended.
///
/// # Errors
/// The first reason to reject the pod.
pub fn admit(pod: &Pod, others: &[&Pod], here: &Place<'_>) -> Result<(), Refusal> {
    let spec = pod.spec.clone().unwrap_or_default();
    let (requests, constraints) = (Requests::of(&spec), Constraints::of(&spec));
    if is_repelled(pod, here.pressures) {
        let conditions: Vec<_> = here.pressures.iter().map(|of| of.condition()).collect();
        let why = format!("The node had condition: [{}].", conditions.join(" "));
        return Err(Refusal::new(EVICTED, Cause::NodePressure.mark(&why)));
    }
    if let Some(why) = forbidden_sysctl(&spec) {
        return Err(Refusal::new("SysctlForbidden", format!("forbidden sysctl: {why}")));
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let why = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(Refusal::new("PodOSNotSupported", why.to_owned()));
    }
    let beside: Vec<Requests> = others.iter().filter_map(|other| other.spec.as_ref()).map(Requests::of).collect();
    let capacity = |name: &str, amount: fn(&Quantity) -> i64| here.allocatable.get(name).map_or(0, amount);
    let (count, pods_max) = (i64::try_from(others.len()).unwrap_or(i64::MAX), capacity("pods", whole));
    if count >= pods_max {
        return Err(Refusal::out_of("pods", 1, count, pods_max));
    }
    let fits = |name: &str, asked: i64, used: i64, capacity: i64| match asked > 0 && asked > capacity - used {
        true => Err(Refusal::out_of(name, asked, used, capacity)),
        false => Ok(()),
    };
    fits("cpu", requests.cpu_milli, beside.iter().map(|of| of.cpu_milli).sum(), capacity("cpu", milli))?;
    fits("memory", requests.memory_bytes, beside.iter().map(|of| of.memory_bytes).sum(), capacity("memory", whole))?;
    // Extended resources that the node does not have are accounted for elsewhere.
    for (name, asked) in requests.extended.iter().filter(|(name, _)| here.allocatable.contains_key(&**name)) {
        let of = |requests: &Requests| requests.extended.iter().find(|(of, _)| of == name).map_or(0, |(_, used)| *used);
        let (used, capacity) = (beside.iter().map(of).sum(), capacity(name, whole));
        fits(name, *asked, used, capacity).map_err(|refusal| match here.devices.contains(&**name) {
            true => Refusal::no_devices(name, *asked, used, capacity),
            false => refusal,
        })?;
    }
    if !constraints.selects(here.name, here.labels) {
        let refusal = Refusal::failed("NodeAffinity", &Reason::NodeAffinity.text());
        return Err(Refusal { by_labels: true, ..refusal });
    }
    let taken = |port| beside.iter().flat_map(|of| &of.host_ports).any(|used| used.conflicts(port));
    if requests.host_ports.iter().any(taken) {
        return Err(Refusal::failed("NodePorts", &Reason::HostPorts.text()));
    }
    match here.no_apparmor.filter(|_| requires_apparmor(pod)) {
        Some(why) => Err(Refusal::new("AppArmor", format!("Cannot enforce AppArmor: {why}"))),
        None => Ok(()),
    }
}

/// Whether these pressures keep the pod away.
pub(crate) fn is_repelled(pod: &Pod, pressures: &BTreeSet<Pressure>) -> bool {
    let copes =
        || pod.spec.as_ref().is_some_and(|spec| Constraints::of(spec).tolerates(MEMORY_PRESSURE, "", "NoSchedule"));
    pressures.iter().any(|pressure| *pressure != Pressure::Memory || !copes()) && !is_critical(pod)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    fn asking(requests: Value) -> Pod {
        pod(json!({"containers": [{"name": "c", "resources": {"requests": requests}}]}))
    }

    fn try_admit(asks: &Pod, others: &[&Pod], pressures: &[Pressure]) -> Result<(), (String, String)> {
        let labels = BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]);
        let amounts =
            [("cpu", "2"), ("memory", "1Gi"), ("pods", "3"), ("ephemeral-storage", "10Gi"), ("example.com/gpu", "2")];
        let allocatable = amounts.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned()))).into();
        let pressures = pressures.iter().copied().collect();
        let here = Place {
            name: "n1",
            labels: &labels,
            allocatable: &allocatable,
            devices: &BTreeSet::from(["example.com/gpu".to_owned()]),
            pressures: &pressures,
            no_apparmor: Some("AppArmor is not enabled on the host"),
        };
        admit(asks, others, &here).map_err(|refusal| (refusal.reason, refusal.message))
    }

    fn reason(asks: &Pod, others: &[&Pod], pressures: &[Pressure]) -> String {
        try_admit(asks, others, pressures).map_or_else(|(reason, _)| reason, |()| "admitted".to_owned())
    }

    #[test]
    fn capacity_check_and_messages_match_kubelet() {
        let other = asking(json!({"cpu": "1500m", "memory": "512Mi"}));
        let (reason_, message) = try_admit(&asking(json!({"cpu": "501m"})), &[&other], &[]).unwrap_err();
        assert_eq!(reason_, "OutOfcpu");
        assert_eq!(message, "Node didn't have enough resource: cpu, requested: 501, used: 1500, capacity: 2000");
        for (asks, expected) in [
            (json!({"cpu": "500m", "memory": "512Mi"}), "admitted"),
            (json!({"memory": "513Mi"}), "OutOfmemory"),
            (json!({"ephemeral-storage": "11Gi"}), "OutOfephemeral-storage"),
            (json!({"example.com/unknown": "5"}), "admitted"),
        ] {
            assert_eq!(reason(&asking(asks), &[&other], &[]), expected);
        }
        let free = asking(json!({}));
        assert_eq!(reason(&free, &[&free, &free], &[]), "admitted");
        assert_eq!(reason(&free, &[&free, &free, &free], &[]), "OutOfpods");
        // A full node admits a pod without requests.
        assert_eq!(reason(&free, &[&asking(json!({"cpu": "9"}))], &[]), "admitted");
    }

    #[test]
    fn rejected_pod_that_ran_before_is_no_longer_ready() {
        let conditions = ["PodScheduled", "Ready", "ContainersReady"].map(|of| json!({"type": of, "status": "True"}));
        let containers = [json!({"name": "c", "ready": true})];
        let status = json!({"phase": "Running", "conditions": conditions, "containerStatuses": containers});
        let ran = Pod { status: serde_json::from_value(status).unwrap(), ..asking(json!({})) };

        let status = Refusal::shutting_down().status(&ran, Timestamp::UNIX_EPOCH);
        let states = Vec::from_iter(status.conditions.unwrap().into_iter().map(|condition| condition.status));
        assert_eq!(states, ["True", "False", "False"]);
        assert!(!status.container_statuses.unwrap()[0].ready);
    }

    #[test]
    fn pod_without_its_devices_fails_with_kubelet_message() {
        let gpus = |count: &str| asking(json!({"example.com/gpu": count}));
        assert_eq!(try_admit(&gpus("1"), &[&gpus("1")], &[]), Ok(()));
        let (reason, message) = try_admit(&gpus("2"), &[&gpus("1")], &[]).unwrap_err();
        assert_eq!(reason, "UnexpectedAdmissionError");
        let why = "requested number of devices unavailable for example.com/gpu. Requested: 2, Available: 1";
        assert_eq!(message, format!("Allocate failed due to {why}, which is unexpected"));
    }

    #[test]
    fn admission_checks_labels_and_ports() {
        let at = |disk: &str| pod(json!({"containers": [], "nodeSelector": {"disk": disk}}));
        assert_eq!(reason(&at("ssd"), &[], &[]), "admitted");
        assert_eq!(reason(&at("tape"), &[], &[]), "NodeAffinity");
        let port =
            |port: u16| pod(json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": port}]}]}));
        assert_eq!(reason(&port(80), &[&port(81)], &[]), "admitted");
        let (reason, message) = try_admit(&port(80), &[&port(80)], &[]).unwrap_err();
        assert_eq!(reason, "NodePorts");
        assert_eq!(message, "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports");
    }

    /// The pod's controller recreates it, possibly on another node.
    #[test]
    fn pod_unsupported_by_this_machine_is_rejected_before_start() {
        let with = |fields: Value| {
            let mut spec = json!({"containers": [{"name": "c"}]});
            spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            try_admit(&pod(spec), &[], &[])
        };
        let refused = |reason: &str, message: &str| Err((reason.to_owned(), message.to_owned()));
        let profile = |kind: &str| json!({"appArmorProfile": {"type": kind}});
        let no_apparmor = refused("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host");
        assert_eq!(with(json!({"securityContext": profile("RuntimeDefault")})), no_apparmor);
        let init = json!([{"name": "i", "securityContext": profile("Localhost")}]);
        assert_eq!(with(json!({"initContainers": init})), no_apparmor);
        assert_eq!(with(json!({"securityContext": profile("Unconfined")})), Ok(()));
        let own = json!([{"name": "c", "securityContext": profile("Unconfined")}]);
        assert_eq!(with(json!({"securityContext": profile("RuntimeDefault"), "containers": own})), Ok(()));

        let sysctl = |name: &str| json!({"sysctls": [{"name": name, "value": "1"}]});
        let forbidden = |why: &str| refused("SysctlForbidden", &format!("forbidden sysctl: {why}"));
        assert_eq!(with(json!({"securityContext": sysctl("net.ipv4.tcp_syncookies")})), Ok(()));
        assert_eq!(
            with(json!({"securityContext": sysctl("kernel.msgmax")})),
            forbidden("\"kernel.msgmax\" not allowlisted")
        );
        let shared = json!({"securityContext": sysctl("kernel.shm_rmid_forced"), "hostIPC": true});
        assert_eq!(with(shared), forbidden("\"kernel.shm_rmid_forced\" not allowed with host ipc enabled"));

        assert_eq!(with(json!({"os": {"name": "linux"}})), Ok(()));
        let other = refused("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS");
        assert_eq!(with(json!({"os": {"name": "windows"}})), other);
    }

    #[test]
    fn node_under_pressure_admits_only_tolerating_pods() {
        let (modest, careless) = (asking(json!({"memory": "1Mi"})), asking(json!({})));
        let critical = pod(json!({"containers": [], "priority": 2_000_001_000}));
        assert_eq!(reason(&modest, &[], &[Pressure::Memory]), "admitted");
        assert_eq!(reason(&critical, &[], &[Pressure::Memory, Pressure::Disk]), "admitted");
        assert_eq!(reason(&careless, &[], &[Pressure::Memory]), "Evicted");
        let (_, message) = try_admit(&modest, &[], &[Pressure::Memory, Pressure::Disk]).unwrap_err();
        assert_eq!(message, "The node had condition: [MemoryPressure DiskPressure]. [NodePressure]");
    }
}
