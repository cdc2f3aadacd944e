//! Decides which in-place resize requests this node grants.
//!
//! ```text
//!   wanted (the pod's spec) ── settle ──▶ allocated (kept with the assignment) ── pod/resize ──▶ actual (the containers' statuses)
//!                                  └────▶ pending: Deferred, or Infeasible
//! ```
//! Pure; the rules and messages are the kubelet's. Called by `sync`, the only actor that changes assignments.
use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};

use super::disk::Assignment;
use super::status::qos_class;
use phalanx_pods::requests::{Requests, milli, whole};

/// The resize state of a pod, persisted with its assignment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Resize {
    /// The allocated resources by container name. The pod spec has the desired ones.
    pub allocated: BTreeMap<String, ResourceRequirements>,
    pub pending: Option<Pending>,
    /// The allocated pod-level resources. `None` means those in the spec.
    #[serde(default)]
    pub shared: Option<ResourceRequirements>,
}

impl Resize {
    /// The state in which all of the pod's requests are granted.
    fn granted(pod: &Pod) -> Self {
        Self { allocated: resources(pod), pending: None, shared: Some(shared(pod)) }
    }

    fn grants(&self, pod: &Pod) -> bool {
        self.allocated == resources(pod) && self.shared.as_ref().is_none_or(|held| *held == shared(pod))
    }
}

/// A resize that has not been granted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    /// Kubernetes' `Deferred` or `Infeasible`.
    pub reason: String,
    pub message: String,
    #[serde(with = "phalanx_runtime::rfc3339")]
    pub since: Timestamp,
}

impl Pending {
    /// Whether it can be granted once other pods use less.
    pub fn is_deferred(&self) -> bool {
        self.reason == "Deferred"
    }
}

fn resources(pod: &Pod) -> BTreeMap<String, ResourceRequirements> {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    containers.map(|of| (of.name.clone(), of.resources.clone().unwrap_or_default())).collect()
}

/// The pod-level resources.
pub fn shared(pod: &Pod) -> ResourceRequirements {
    pod.spec.as_ref().and_then(|spec| spec.resources.clone()).unwrap_or_default()
}

impl Assignment {
    /// Updates the pod. The allocated resources do not change until `settle` grants the new ones.
    pub fn renew(&mut self, pod: std::sync::Arc<Pod>) {
        let before = Resize::granted(&self.pod);
        if self.resize.is_none() && !before.grants(&pod) {
            self.resize = Some(before);
        }
        self.pod = pod;
    }

    /// The resources allocated to a container.
    pub fn allocated(&self, container: &Container) -> ResourceRequirements {
        let allocated = self.resize.as_ref().and_then(|resize| resize.allocated.get(&container.name));
        allocated.cloned().or_else(|| container.resources.clone()).unwrap_or_default()
    }

    /// The pod with its allocated resources in place of the desired ones.
    pub fn allocated_pod(&self) -> std::sync::Arc<Pod> {
        let mut pod = self.pod.clone();
        if let Some(resize) = &self.resize
            && let Some(spec) = &mut std::sync::Arc::make_mut(&mut pod).spec
        {
            spec.resources = resize.shared.clone().or(spec.resources.take());
            let all = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
            all.for_each(|container| container.resources = Some(self.allocated(container)));
        }
        pod
    }

    fn is_unsettled(&self) -> bool {
        self.resize.as_ref().is_some_and(|of| of.pending.is_some() || !of.grants(&self.pod))
    }
}

/// The pod's requests: CPU in millicores and memory in bytes.
fn asked(pod: &Pod) -> [i64; 2] {
    let requests = pod.spec.as_ref().map(Requests::of).unwrap_or_default();
    [requests.cpu_milli, requests.memory_bytes]
}

/// Grants the requested resizes that fit, and returns the assignments that changed. `running` are the pods that use the
/// node's resources.
pub fn settle(running: &[Assignment], allocatable: &BTreeMap<String, Quantity>, now: Timestamp) -> Vec<Assignment> {
    let amount = |name: &str, of: fn(&Quantity) -> i64| allocatable.get(name).map_or(i64::MAX, of);
    let capacity = [amount("cpu", milli), amount("memory", whole)];
    let mut held: Vec<[i64; 2]> = running.iter().map(|known| asked(&known.allocated_pod())).collect();
    let mut order: Vec<usize> = (0..running.len()).filter(|at| running[*at].is_unsettled()).collect();
    // Shrinking pods go first, because they free capacity. Then, as in Kubernetes, by priority and by waiting time.
    order.sort_by_key(|at| {
        let known = &running[*at];
        let grows = asked(&known.pod).iter().zip(held[*at]).any(|(wanted, held)| *wanted > held);
        let priority = known.pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let since = known.resize.as_ref().and_then(|of| of.pending.as_ref()).map_or(now, |pending| pending.since);
        (grows, Reverse(priority), qos_class(&known.pod) != "Guaranteed", since)
    });
    let mut changed = Vec::new();
    for at in order {
        let known = &running[at];
        let wanted = asked(&known.pod);
        let used =
            |of: usize| held.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, held)| held[of]).sum();
        let verdict = check_fit(wanted, held[at], [used(0), used(1)], capacity);
        let mut next = known.clone();
        let resize = next.resize.get_or_insert_default();
        match verdict {
            Ok(()) => {
                *resize = Resize::granted(&known.pod);
                held[at] = wanted;
            }
            Err((reason, message)) => {
                let since = resize.pending.as_ref().filter(|before| before.reason == reason).map_or(now, |of| of.since);
                resize.pending = Some(Pending { reason: reason.to_owned(), message, since });
            }
        }
        if next != *known {
            changed.push(next);
        }
    }
    changed
}

fn check_fit(
    wanted: [i64; 2],
    held: [i64; 2],
    used: [i64; 2],
    capacity: [i64; 2],
) -> Result<(), (&'static str, String)> {
    let names = ["cpu", "memory"];
    for of in [1, 0] {
        if wanted[of] > capacity[of] {
            let (name, wanted, capacity) = (names[of], wanted[of], capacity[of]);
            let message =
                format!("Node didn't have enough capacity: {name}, requested: {wanted}, capacity: {capacity}");
            return Err(("Infeasible", message));
        }
    }
    for of in [0, 1] {
        // A decrease is never rejected, however full the node is.
        if wanted[of] > held[of] && wanted[of].saturating_add(used[of]) > capacity[of] {
            let (name, wanted, used, capacity) = (names[of], wanted[of], used[of], capacity[of]);
            let message = format!(
                "Node didn't have enough resource: {name}, requested: {wanted}, used: {used}, capacity: {capacity}"
            );
            return Err(("Deferred", message));
        }
    }
    Ok(())
}

/// The resources that determine a container's cgroup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effective {
    pub own: ResourceRequirements,
    /// The pod-level resources, whose limits apply where the container has none.
    pub shared: ResourceRequirements,
}

impl Effective {
    /// Whether changing to `other` changes the container's status or its cgroup.
    pub fn differs(&self, other: &Self) -> bool {
        self.own != other.own || ["cpu", "memory"].iter().any(|name| self.amounts(name) != other.amounts(name))
    }

    /// The request and the limit of a resource. Zero means none.
    fn amounts(&self, name: &str) -> (i64, i64) {
        let unit = if name == "cpu" { milli } else { whole };
        let amount = |of: &Option<BTreeMap<String, Quantity>>| of.as_ref().and_then(|of| of.get(name)).map_or(0, unit);
        let own_limit = amount(&self.own.limits);
        (amount(&self.own.requests), if own_limit > 0 { own_limit } else { amount(&self.shared.limits) })
    }
}

/// Whether `resizePolicy` requires a restart to change a container from the resources in `held` to the new ones.
pub fn needs_restart(container: &Container, held: &Effective, wanted: &Effective) -> bool {
    let policies = container.resize_policy.iter().flatten();
    let mut restarting = policies.filter(|policy| policy.restart_policy == "RestartContainer");
    restarting.any(|policy| held.amounts(&policy.resource_name) != wanted.amounts(&policy.resource_name))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    fn pod(name: &str, cpu: &str, priority: i32) -> Arc<Pod> {
        let resources = json!({"requests": {"cpu": cpu, "memory": "1Gi"}});
        let pod = json!({"metadata": {"name": name, "uid": name, "namespace": "d"},
            "spec": {"priority": priority, "containers": [{"name": "c", "resources": resources}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn assignment(name: &str, cpu: &str, priority: i32) -> Assignment {
        Assignment {
            pod: pod(name, cpu, priority),
            ip: None,
            plugin_ips: Vec::new(),
            accepted_at: at(0),
            stop: None,
            resize: None,
            manifest: None,
        }
    }

    fn node() -> BTreeMap<String, Quantity> {
        BTreeMap::from([("cpu".into(), Quantity("4".into())), ("memory".into(), Quantity("8Gi".into()))])
    }

    fn cpu(of: &Assignment) -> String {
        let held = of.allocated(&of.pod.spec.as_ref().unwrap().containers[0]);
        held.requests.unwrap()["cpu"].0.clone()
    }

    fn pending(of: &Assignment) -> Option<(&str, &str)> {
        let pending = of.resize.as_ref()?.pending.as_ref()?;
        Some((&pending.reason, &pending.message))
    }

    #[test]
    fn resize_is_granted_when_it_fits_and_changes_nothing_before() {
        let mut web = assignment("web", "1", 0);
        assert_eq!(settle(&[web.clone()], &node(), at(0)), []);
        web.renew(pod("web", "3", 0));
        assert_eq!(cpu(&web), "1", "held until it is granted");
        let granted = settle(&[web.clone()], &node(), at(0)).remove(0);
        assert_eq!((cpu(&granted), pending(&granted)), ("3".to_owned(), None));
        assert_eq!(settle(&[granted], &node(), at(1)), [], "once");
    }

    #[test]
    fn pod_level_resources_are_resized() {
        let with = |cpu: &str| {
            let mut pod = (*pod("web", "1", 0)).clone();
            let shared = json!({"requests": {"cpu": cpu}, "limits": {"cpu": "4"}});
            pod.spec.as_mut().unwrap().resources = Some(serde_json::from_value(shared).unwrap());
            Arc::new(pod)
        };
        let held = |of: &Assignment| {
            of.allocated_pod().spec.clone().unwrap().resources.unwrap().requests.unwrap()["cpu"].0.clone()
        };
        let mut web = Assignment { pod: with("2"), ..assignment("web", "1", 0) };
        web.renew(with("3"));
        assert_eq!(held(&web), "2", "held until it is granted");
        let deferred = settle(&[web.clone(), assignment("other", "2", 0)], &node(), at(0)).remove(0);
        assert_eq!((held(&deferred), pending(&deferred).map(|why| why.0)), ("2".to_owned(), Some("Deferred")));
        let granted = settle(&[web], &node(), at(0)).remove(0);
        assert_eq!((held(&granted), pending(&granted)), ("3".to_owned(), None));
        assert_eq!(settle(&[granted], &node(), at(1)), [], "once");
    }

    #[test]
    fn resize_is_infeasible_if_it_never_fits_and_otherwise_deferred() {
        let (mut web, other) = (assignment("web", "1", 0), assignment("other", "2", 0));
        web.renew(pod("web", "5", 0));
        let mut infeasible = settle(&[web, other.clone()], &node(), at(0)).remove(0);
        let message = "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000";
        assert_eq!((cpu(&infeasible), pending(&infeasible)), ("1".to_owned(), Some(("Infeasible", message))));
        infeasible.renew(pod("web", "3", 0));
        let deferred = settle(&[infeasible, other], &node(), at(1)).remove(0);
        let message = "Node didn't have enough resource: cpu, requested: 3000, used: 2000, capacity: 4000";
        assert_eq!((cpu(&deferred), pending(&deferred)), ("1".to_owned(), Some(("Deferred", message))));
        let granted = settle(std::slice::from_ref(&deferred), &node(), at(2)).remove(0);
        assert_eq!((cpu(&granted), pending(&granted)), ("3".to_owned(), None), "the other is gone");
        let mut back = deferred;
        back.renew(pod("web", "1", 0));
        let back = settle(&[back], &node(), at(2)).remove(0);
        assert_eq!(pending(&back), None, "nothing is asked for any more");
    }

    #[test]
    fn resizes_go_by_priority_and_shrinking_is_always_granted() {
        let mut all = [assignment("a", "1", 0), assignment("b", "1", 5), assignment("c", "2", 0)];
        all[0].renew(pod("a", "2", 0));
        all[1].renew(pod("b", "2", 5));
        all[2].renew(pod("c", "1", 0));
        let settled = settle(&all, &node(), at(0));
        let held: Vec<_> = settled.iter().map(|of| (of.name(), cpu(of), pending(of).map(|why| why.0))).collect();
        let full = Some("Deferred");
        assert_eq!(held, [("c", "1".into(), None), ("b", "2".into(), None), ("a", "1".into(), full)]);
    }

    #[test]
    fn only_changed_resources_trigger_a_restart() {
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"},
            {"resourceName": "cpu", "restartPolicy": "NotRequired"}]);
        let container: Container = serde_json::from_value(json!({"name": "c", "resizePolicy": policy})).unwrap();
        let limits = |cpu: &str, memory: &str| -> ResourceRequirements {
            serde_json::from_value(json!({"limits": {"cpu": cpu, "memory": memory}})).unwrap()
        };
        let own = |cpu, memory| Effective { own: limits(cpu, memory), ..Effective::default() };
        let inherited = |cpu, memory| Effective { shared: limits(cpu, memory), ..Effective::default() };
        let both = |own, shared| Effective { own: limits("1", own), shared: limits("1", shared) };

        for (held, wanted, restarts) in [
            (own("1", "1Gi"), own("2", "1Gi"), false),
            (own("1", "1Gi"), own("1", "2Gi"), true),
            (own("1", "1Gi"), own("1", "1073741824"), false),
            (inherited("1", "1Gi"), inherited("2", "1Gi"), false),
            (inherited("1", "1Gi"), inherited("1", "2Gi"), true),
            (Effective::default(), inherited("1", "1Gi"), true),
            (both("1Gi", "2Gi"), both("1Gi", "3Gi"), false),
            (both("0", "2Gi"), both("0", "3Gi"), true),
            (inherited("1", "1Gi"), both("1Gi", "2Gi"), false),
        ] {
            assert_eq!(needs_restart(&container, &held, &wanted), restarts, "{held:?} to {wanted:?}");
        }
    }
}
