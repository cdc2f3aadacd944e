//! Pod-level resources (`spec.resources`, KEP-2837). The containers share them, and their own resources subdivide them.
//!
//! Pure. The scheduler and the nodes both use these functions, so that requests and cgroup limits agree.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Whether a resource can be set at pod level: CPU, memory and huge pages.
fn is_shared(resource: &str) -> bool {
    matches!(resource, "cpu" | "memory") || is_huge_pages(resource)
}

fn is_huge_pages(resource: &str) -> bool {
    resource.starts_with("hugepages-")
}

/// `spec.resources`, unless it is empty.
pub fn resources(spec: &PodSpec) -> Option<&ResourceRequirements> {
    let is_set = |of: &Option<BTreeMap<String, Quantity>>| of.as_ref().is_some_and(|amounts| !amounts.is_empty());
    spec.resources.as_ref().filter(|of| is_set(&of.requests) || is_set(&of.limits))
}

/// The pod-level requests. They replace the sum of the containers' requests; for a resource that is not listed, that
/// sum counts.
pub fn requests(spec: &PodSpec) -> BTreeMap<&str, &Quantity> {
    let Some(resources) = resources(spec) else { return BTreeMap::new() };
    let containers = || spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let asks = |of: &Container, name: &str| {
        let requests = of.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        requests.is_some_and(|requests| requests.contains_key(name))
    };
    // A limit is also the request, unless a lower one is given.
    let limits = resources.limits.iter().flatten();
    let limits = limits.filter(|(name, _)| is_huge_pages(name) || !containers().any(|of| asks(of, name)));
    let all = limits.chain(resources.requests.iter().flatten());
    all.filter(|(name, _)| is_shared(name)).map(|(name, amount)| (&**name, amount)).collect()
}

/// The pod-level limits. They apply to containers that have no limit of their own.
pub fn limits(spec: &PodSpec) -> BTreeMap<&str, &Quantity> {
    let limits = resources(spec).and_then(|resources| resources.limits.as_ref()).into_iter().flatten();
    limits.filter(|(name, _)| is_shared(name)).map(|(name, amount)| (&**name, amount)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn pod_level_requests_override_container_requests() {
        let asked = |resources: Value, container: Value| -> String {
            let spec =
                json!({"resources": resources, "containers": [{"name": "c", "resources": {"requests": container}}]});
            let spec: PodSpec = serde_json::from_value(spec).unwrap();
            requests(&spec).iter().map(|(name, amount)| format!("{name}={}", amount.0)).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(asked(json!({"requests": {"cpu": "2", "example.com/gpu": "1"}}), json!({"cpu": "1"})), "cpu=2");
        let limits = json!({"limits": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "4Mi"}});
        assert_eq!(asked(limits.clone(), json!({})), "cpu=2 hugepages-2Mi=4Mi memory=1Gi");
        assert_eq!(asked(limits, json!({"cpu": "1"})), "hugepages-2Mi=4Mi memory=1Gi", "its containers say how much");
        assert_eq!(asked(json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}), json!({})), "cpu=1");
        assert_eq!(asked(json!({}), json!({"cpu": "1"})), "");
    }
}
