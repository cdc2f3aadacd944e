//! Resources that a pod has as a whole (`spec.resources`, KEP-2837). Its containers share them; what they say for themselves divides them up.
//!
//! Pure. Whoever counts what a pod asks for, or limits it, asks here: the scheduler, the nodes and their kernels must agree.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Whether a pod as a whole may have it: processor time, memory and huge pages.
fn is_shared(resource: &str) -> bool {
    matches!(resource, "cpu" | "memory") || is_huge_pages(resource)
}

fn is_huge_pages(resource: &str) -> bool {
    resource.starts_with("hugepages-")
}

/// What of `spec.resources` says anything.
pub fn resources(spec: &PodSpec) -> Option<&ResourceRequirements> {
    let said = |of: &Option<BTreeMap<String, Quantity>>| of.as_ref().is_some_and(|amounts| !amounts.is_empty());
    spec.resources.as_ref().filter(|of| said(&of.requests) || said(&of.limits))
}

/// What the pod as a whole asks for. It counts instead of what its containers ask for; of a resource that is not in here, theirs counts.
pub fn requests(spec: &PodSpec) -> BTreeMap<&str, &Quantity> {
    let Some(resources) = resources(spec) else { return BTreeMap::new() };
    let containers = || spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let asks = |of: &Container, name: &str| {
        let requests = of.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        requests.is_some_and(|requests| requests.contains_key(name))
    };
    // A limit is a request, too, where nobody asks for less.
    let limits = resources.limits.iter().flatten();
    let limits = limits.filter(|(name, _)| is_huge_pages(name) || !containers().any(|of| asks(of, name)));
    let all = limits.chain(resources.requests.iter().flatten());
    all.filter(|(name, _)| is_shared(name)).map(|(name, amount)| (&**name, amount)).collect()
}

/// The limits of the pod as a whole. A container without a limit of its own has them.
pub fn limits(spec: &PodSpec) -> BTreeMap<&str, &Quantity> {
    let limits = resources(spec).and_then(|resources| resources.limits.as_ref()).into_iter().flatten();
    limits.filter(|(name, _)| is_shared(name)).map(|(name, amount)| (&**name, amount)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn what_a_pod_asks_for_counts_before_what_its_containers_do() {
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
