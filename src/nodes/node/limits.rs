//! Converts the resource requests and limits of containers and pods to cgroup settings and OOM scores.
//!
//! Pure; the rules are the kubelet's (`cm/helpers_linux`, `qos/policy`, KEP-2837). Used at start and on resize.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use phalanx_pods::pod_level;
use phalanx_pods::requests::{milli, whole};
use phalanx_runtime::Resources;

/// The kubelet's CPU shares for a container without a CPU request.
const CPU_SHARES_MIN: u64 = 2;
/// The kubelet's minimum CPU quota per 100 ms period.
const CPU_QUOTA_US_MIN: i64 = 1_000;

/// Requests and limits: CPU in millicores and memory in bytes. `None` if unset.
#[derive(Clone, Copy, Default)]
struct Asked {
    cpu_request: Option<i64>,
    cpu_limit: Option<i64>,
    memory_request: Option<i64>,
    memory_limit: Option<i64>,
}

fn cpu(of: Option<&Quantity>) -> Option<i64> {
    of.map(milli).filter(|cpu| *cpu > 0)
}

fn memory(of: Option<&Quantity>) -> Option<i64> {
    of.map(whole).filter(|memory| *memory > 0)
}

impl Asked {
    fn of(container: &Container) -> Self {
        let resources = container.resources.as_ref();
        let requests = |name: &str| resources?.requests.as_ref()?.get(name);
        let limits = |name: &str| resources?.limits.as_ref()?.get(name);
        Self {
            cpu_request: cpu(requests("cpu")).or(cpu(limits("cpu"))),
            cpu_limit: cpu(limits("cpu")),
            memory_request: memory(requests("memory")).or(memory(limits("memory"))),
            memory_limit: memory(limits("memory")),
        }
    }

    /// The pod-level resources.
    fn shared(spec: &PodSpec) -> Self {
        let (requests, limits) = (pod_level::requests(spec), pod_level::limits(spec));
        Self {
            cpu_request: cpu(requests.get("cpu").copied()),
            cpu_limit: cpu(limits.get("cpu").copied()),
            memory_request: memory(requests.get("memory").copied()),
            memory_limit: memory(limits.get("memory").copied()),
        }
    }

    /// The runtime's overhead. It increases existing limits but does not create one.
    fn of_overhead(overhead: &BTreeMap<String, Quantity>) -> Self {
        let cpu = Some(overhead.get("cpu").map_or(0, milli));
        let memory = Some(overhead.get("memory").map_or(0, whole));
        Self { cpu_request: cpu, cpu_limit: cpu, memory_request: memory, memory_limit: memory }
    }

    /// Combines two sets with `both`. A request is kept if either has it; a limit only if both have one.
    fn with(self, other: Self, both: fn(i64, i64) -> i64) -> Self {
        let request = |a: Option<i64>, b: Option<i64>| Some(both(a.unwrap_or(0), b.unwrap_or(0)));
        let limit = |a: Option<i64>, b: Option<i64>| Some(both(a?, b?));
        Self {
            cpu_request: request(self.cpu_request, other.cpu_request),
            cpu_limit: limit(self.cpu_limit, other.cpu_limit),
            memory_request: request(self.memory_request, other.memory_request),
            memory_limit: limit(self.memory_limit, other.memory_limit),
        }
    }

    fn plus(self, other: Self) -> Self {
        self.with(other, i64::saturating_add)
    }

    /// Fills unset values from `other`.
    fn or(self, other: Self) -> Self {
        Self {
            cpu_request: self.cpu_request.or(other.cpu_request),
            cpu_limit: self.cpu_limit.or(other.cpu_limit),
            memory_request: self.memory_request.or(other.memory_request),
            memory_limit: self.memory_limit.or(other.memory_limit),
        }
    }

    fn resources(self) -> Resources {
        let shares = self.cpu_request.map_or(0, |cpu| cpu.unsigned_abs().saturating_mul(1_024) / 1_000);
        Resources {
            cpu_shares: Some(shares.max(CPU_SHARES_MIN)),
            cpu_quota_us: self.cpu_limit.map(|cpu| cpu.saturating_mul(100).max(CPU_QUOTA_US_MIN)),
            memory_limit_bytes: self.memory_limit.map(i64::unsigned_abs),
            pids_max: None,
            oom_score_adj: 0,
        }
    }
}

pub(crate) fn qos(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.qos_class.as_deref()).unwrap_or("BestEffort")
}

/// The limits of one container. An unset limit falls back to the pod's, because programs read their own cgroup to size
/// themselves.
pub(crate) fn container_resources(pod: &Pod, container: &Container, memory_capacity_bytes: i64) -> Resources {
    let (own, shared) = (Asked::of(container), pod.spec.as_ref().map(Asked::shared).unwrap_or_default());
    let limit = Asked { cpu_request: shared.cpu_limit, memory_request: None, ..shared };
    Resources {
        oom_score_adj: oom_score_adj(pod, container, own.memory_request, memory_capacity_bytes),
        ..own.or(limit).resources()
    }
}

/// The kubelet's `GetContainerOOMScoreAdjust`: a container that exceeds its request is killed first.
fn oom_score_adj(pod: &Pod, container: &Container, memory_request: Option<i64>, capacity: i64) -> i32 {
    let spec = pod.spec.as_ref();
    match qos(pod) {
        _ if spec.is_some_and(|spec| spec.priority_class_name.as_deref() == Some("system-node-critical")) => -997,
        "Guaranteed" => -997,
        "BestEffort" => 1_000,
        _ => {
            let (unclaimed, least) =
                spec.map_or((0, None), |spec| (unclaimed_share(spec), least_request(spec, container)));
            let asked = i128::from(memory_request.unwrap_or(0).max(least.unwrap_or(0))) + i128::from(unclaimed);
            let share = 1_000 * asked / i128::from(capacity.max(1));
            i32::try_from(1_000 - share).unwrap_or(3).clamp(3, 999)
        }
    }
}

fn sidecars(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always"))
}

/// Each container's share of the pod-level memory request that no container requests itself.
fn unclaimed_share(spec: &PodSpec) -> i64 {
    let Some(shared) = Asked::shared(spec).memory_request else { return 0 };
    let all: Vec<i64> =
        spec.containers.iter().chain(sidecars(spec)).map(|of| Asked::of(of).memory_request.unwrap_or(0)).collect();
    let claimed = all.iter().fold(0i64, |sum, of| sum.saturating_add(*of));
    shared.saturating_sub(claimed).max(0) / i64::try_from(all.len().max(1)).unwrap_or(i64::MAX)
}

/// The smallest request among the containers that a sidecar serves. It ensures that the sidecar is not killed before
/// them.
fn least_request(spec: &PodSpec, container: &Container) -> Option<i64> {
    sidecars(spec).find(|sidecar| sidecar.name == container.name)?;
    spec.containers.iter().map(|of| Asked::of(of).memory_request.unwrap_or(0)).min()
}

/// The limits of a whole pod: its pod-level resources, or else the maximum that its containers can use at one time.
pub(crate) fn pod_resources(spec: &PodSpec) -> Resources {
    let mut together = spec.containers.iter().map(Asked::of).reduce(Asked::plus).unwrap_or_default();
    let (mut beside, mut beginning): (Option<Asked>, Option<Asked>) = (None, None);
    for init in spec.init_containers.iter().flatten() {
        let own = Asked::of(init);
        let now = beside.map_or(own, |sidecars| sidecars.plus(own));
        if init.restart_policy.as_deref() == Some("Always") {
            beside = Some(now);
        }
        beginning = Some(beginning.map_or(now, |before| before.with(now, i64::max)));
    }
    together = beside.into_iter().fold(together, Asked::plus);
    if let Some(beginning) = beginning {
        together = together.with(beginning, i64::max);
    }
    let asked = spec.overhead.iter().map(Asked::of_overhead).fold(Asked::shared(spec).or(together), Asked::plus);
    asked.resources()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value, qos: &str) -> Pod {
        serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": {"qosClass": qos}})).unwrap()
    }

    fn of(pod: &Pod, container: usize) -> Resources {
        container_resources(pod, &pod.spec.as_ref().unwrap().containers[container], 1_000 << 20)
    }

    fn group(spec: Value) -> (u64, Option<i64>, Option<u64>) {
        let resources = pod_resources(&serde_json::from_value(spec).unwrap());
        (resources.cpu_shares.unwrap(), resources.cpu_quota_us, resources.memory_limit_bytes)
    }

    #[test]
    fn limits_convert_to_kubelet_cgroup_values() {
        let resources = |resources: Value, qos: &str| {
            of(&pod(json!({"containers": [{"name": "c", "resources": resources}]}), qos), 0)
        };
        let all = resources(
            json!({"requests": {"cpu": "250m", "memory": "100Mi"}, "limits": {"cpu": "1", "memory": "200Mi"}}),
            "Burstable",
        );
        assert_eq!(
            (all.cpu_shares, all.cpu_quota_us, all.memory_limit_bytes),
            (Some(256), Some(100_000), Some(200 << 20))
        );
        assert_eq!(all.oom_score_adj, 900);
        let none = resources(json!({}), "BestEffort");
        assert_eq!((none.cpu_shares, none.cpu_quota_us, none.memory_limit_bytes), (Some(2), None, None));
        assert_eq!(none.oom_score_adj, 1_000);
        let tiny = resources(json!({"limits": {"cpu": "1m", "memory": "1Mi"}}), "Guaranteed");
        assert_eq!((tiny.cpu_shares, tiny.cpu_quota_us, tiny.oom_score_adj), (Some(2), Some(1_000), -997));
        let most = resources(json!({"limits": {"cpu": "9223372036854775807"}}), "Burstable");
        assert_eq!(most.cpu_quota_us, Some(i64::MAX));
    }

    #[test]
    fn a_pod_is_limited_only_if_all_of_its_containers_are() {
        let limited = json!({"name": "a", "resources": {"limits": {"cpu": "1", "memory": "1Mi"}}});
        let free = json!({"name": "b", "resources": {"requests": {"cpu": "500m"}}});
        assert_eq!(group(json!({"containers": [limited, limited]})), (2_048, Some(200_000), Some(2 << 20)));
        assert_eq!(group(json!({"containers": [limited, free]})), (1_536, None, None));
        let heavy = |container: &Value| group(json!({"containers": [container], "overhead": {"cpu": "500m"}}));
        assert_eq!(heavy(&limited), (1_536, Some(150_000), Some(1 << 20)));
        assert_eq!(heavy(&json!({"name": "a"})), (512, None, None));
    }

    #[test]
    fn pod_limits_account_for_init_containers() {
        let limited = |memory: &str, policy: Option<&str>| json!({"name": "a", "restartPolicy": policy, "resources": {"limits": {"memory": memory}}});
        let memory = |init: Value| group(json!({"containers": [limited("10Mi", None)], "initContainers": init})).2;
        assert_eq!(memory(json!([limited("99Mi", None)])), Some(99 << 20));
        assert_eq!(memory(json!([limited("5Mi", None)])), Some(10 << 20));
        assert_eq!(memory(json!([limited("5Mi", Some("Always"))])), Some(15 << 20));
        assert_eq!(memory(json!([limited("5Mi", Some("Always")), limited("7Mi", Some("Never"))])), Some(15 << 20));
        assert_eq!(memory(json!([limited("5Mi", Some("Always")), limited("70Mi", None)])), Some(75 << 20));
        assert_eq!(memory(json!([{"name": "a"}])), None, "it may take what it wants");
    }

    #[test]
    fn pod_level_limits_apply() {
        let containers = json!([{"name": "a", "resources": {"requests": {"cpu": "1", "memory": "100Mi"}, "limits": {"memory": "150Mi"}}},
            {"name": "b"}]);
        let shared = json!({"requests": {"cpu": "2", "memory": "300Mi"}, "limits": {"cpu": "4", "memory": "500Mi"}});
        let spec = json!({"containers": containers, "resources": shared});
        assert_eq!(group(spec.clone()), (2_048, Some(400_000), Some(500 << 20)));
        let pod = pod(spec, "Burstable");
        let (a, b) = (of(&pod, 0), of(&pod, 1));
        assert_eq!((a.cpu_shares, a.cpu_quota_us, a.memory_limit_bytes), (Some(1_024), Some(400_000), Some(150 << 20)));
        assert_eq!((b.cpu_shares, b.cpu_quota_us, b.memory_limit_bytes), (Some(4_096), Some(400_000), Some(500 << 20)));
        // 100 of 300 MiB are requested, so each container gets half of the rest on top of its own request.
        assert_eq!((a.oom_score_adj, b.oom_score_adj), (800, 900));
    }

    #[test]
    fn sidecar_is_not_killed_before_the_containers_it_serves() {
        let asks = |name: &str, memory: &str| json!({"name": name, "resources": {"requests": {"memory": memory}}});
        let sidecar = json!({"name": "s", "restartPolicy": "Always"});
        let mut spec = json!({"containers": [asks("a", "200Mi"), asks("b", "300Mi")], "initContainers": [sidecar]});
        let score = |spec: &Value| {
            let pod = pod(spec.clone(), "Burstable");
            let sidecar = pod.spec.as_ref().unwrap().init_containers.as_ref().unwrap()[0].clone();
            container_resources(&pod, &sidecar, 1_000 << 20).oom_score_adj
        };
        assert_eq!(score(&spec), 800);
        spec["priorityClassName"] = json!("system-node-critical");
        assert_eq!(score(&spec), -997);
    }
}
