//! Computes the resources of a whole pod for its status: `allocatedResources` and `resources`.
//!
//! Pure. In `resources`, an amount that is set at pod level appears without the overhead, because the next agent reads
//! the actual pod-level resources from there.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use crate::limits::pod_resources;
use phalanx_api::limits::totals;

type Amounts = BTreeMap<String, Quantity>;

/// Completes a status that has the containers' statuses. `spec` has the allocated resources, and `shared` are the actual
/// pod-level ones.
pub(crate) fn added_to(status: PodStatus, spec: &PodSpec, shared: Option<ResourceRequirements>) -> PodStatus {
    let allocated = resources_only(spec, |container| container.resources.clone());
    let actual = resources_only(spec, |container| {
        let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        let own = statuses.find(|status| status.name == container.name).and_then(|status| status.resources.clone());
        own.or_else(|| container.resources.clone())
    });
    let actual = PodSpec { resources: None, ..actual };

    // The containers' limits bound the pod only if each of them has one.
    let group = pod_resources(&actual);
    let mut limits = total(&actual, "limits");
    limits.retain(|name, _| match name.as_str() {
        "cpu" => group.cpu_quota_us.is_some(),
        "memory" => group.memory_limit_bytes.is_some(),
        _ => true,
    });

    let mut requests = total(&actual, "requests");
    let shared = shared.unwrap_or_default();
    requests.extend(shared.requests.into_iter().flatten());
    limits.extend(shared.limits.into_iter().flatten());

    let resources =
        ResourceRequirements { requests: unless_empty(requests), limits: unless_empty(limits), claims: None };
    PodStatus {
        allocated_resources: unless_empty(total(&allocated, "requests")),
        resources: Some(resources).filter(|resources| *resources != ResourceRequirements::default()),
        ..status
    }
}

/// The part of a status's `resources` that `shared` sets at pod level.
pub(crate) fn pod_level_part(reported: &ResourceRequirements, shared: &ResourceRequirements) -> ResourceRequirements {
    let part = |reported: &Option<Amounts>, shared: &Option<Amounts>| {
        let shared = shared.as_ref()?;
        let mut amounts = reported.clone().unwrap_or_default();
        amounts.retain(|name, _| shared.contains_key(name));
        Some(amounts)
    };
    ResourceRequirements {
        requests: part(&reported.requests, &shared.requests),
        limits: part(&reported.limits, &shared.limits),
        claims: shared.claims.clone(),
    }
}

/// The fields of a spec on which its totals depend, with these resources for its containers.
fn resources_only(spec: &PodSpec, resources: impl Fn(&Container) -> Option<ResourceRequirements>) -> PodSpec {
    let reduced = |container: &Container| Container {
        resources: resources(container),
        restart_policy: container.restart_policy.clone(),
        ..Container::default()
    };
    PodSpec {
        containers: spec.containers.iter().map(reduced).collect(),
        init_containers: Some(spec.init_containers.iter().flatten().map(reduced).collect()),
        overhead: spec.overhead.clone(),
        resources: spec.resources.clone(),
        ..PodSpec::default()
    }
}

fn total(spec: &PodSpec, part: &str) -> Amounts {
    let pod: Value = json!({"spec": spec});
    totals(&pod, part).into_iter().map(|(name, amount)| (name.to_owned(), Quantity(amount.to_string()))).collect()
}

fn unless_empty(amounts: Amounts) -> Option<Amounts> {
    Some(amounts).filter(|amounts| !amounts.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_pods::requests::Requests;

    fn container(name: &str, cpu: &str, memory: &str) -> Value {
        let amounts = json!({"cpu": cpu, "memory": memory});
        json!({"name": name, "resources": {"requests": amounts, "limits": amounts}})
    }

    fn completed(spec: &Value, status: Value) -> Value {
        let spec: PodSpec = serde_json::from_value(spec.clone()).unwrap();
        json!(added_to(serde_json::from_value(status).unwrap(), &spec, spec.resources.clone()))
    }

    #[test]
    fn totals_include_sidecars_the_largest_init_container_and_overhead() {
        let mut sidecar = container("proxy", "100m", "16Mi");
        sidecar["restartPolicy"] = "Always".into();
        let spec = json!({
            "containers": [container("web", "1", "64Mi")],
            "initContainers": [sidecar, container("migrate", "2", "8Mi")],
            "overhead": {"cpu": "50m", "memory": "4Mi"},
        });

        let all = json!({"cpu": "2150m", "memory": "84Mi"});
        let expected = json!({"allocatedResources": all, "resources": {"requests": all, "limits": all}});
        assert_eq!(completed(&spec, json!({})), expected);
    }

    #[test]
    fn a_container_without_a_limit_leaves_the_pod_unlimited() {
        let spec = json!({"containers": [container("web", "1", "64Mi"), {"name": "free"}]});
        assert_eq!(completed(&spec, json!({}))["resources"], json!({"requests": {"cpu": "1", "memory": "64Mi"}}));
        assert_eq!(completed(&json!({"containers": [{"name": "free"}]}), json!({})), json!({}));
    }

    #[test]
    fn during_a_resize_the_actual_total_follows_the_containers() {
        let spec = json!({"containers": [container("web", "2", "64Mi")]});
        let status = completed(&spec, json!({"containerStatuses": [container("web", "1", "64Mi")]}));
        assert_eq!(status["allocatedResources"]["cpu"], "2");
        assert_eq!(status["resources"]["requests"]["cpu"], "1");
    }

    #[test]
    fn pod_level_resources_can_be_read_back_and_overhead_counts_once() {
        let shared = json!({"requests": {"cpu": "3"}, "limits": {"cpu": "4"}});
        let overhead = json!({"cpu": "1", "memory": "4Mi"});
        let spec = json!({"containers": [container("web", "1", "64Mi")], "resources": shared, "overhead": overhead});
        let status = completed(&spec, json!({}));
        assert_eq!(status["allocatedResources"], json!({"cpu": "4", "memory": "68Mi"}));

        let typed = |resources: &Value| serde_json::from_value::<ResourceRequirements>(resources.clone()).unwrap();
        assert_eq!(pod_level_part(&typed(&status["resources"]), &typed(&shared)), typed(&shared));

        let held = Requests::held(&serde_json::from_value(json!({"spec": spec, "status": status})).unwrap());
        assert_eq!((held.cpu_milli, held.memory_bytes), (4_000, 68 << 20));
    }
}
