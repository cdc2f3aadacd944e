//! Computes a pod's QoS class, which decides which pods are evicted first under resource pressure.
//!
//! Pure. Follows Kubernetes' `ComputePodQOS`. Called when a pod is created and when its resources change.

use serde_json::Value;

use super::fields::{entries, items};
use super::quantity::Quantity;

/// `Guaranteed`, `Burstable` or `BestEffort`, based on CPU and memory. Pod-level resources take precedence over the
/// containers'.
pub fn class(spec: &Value) -> &'static str {
    let whole = &spec["resources"];
    let has_pod_resources = ["requests", "limits"].iter().any(|part| !entries(&whole[*part]).is_empty());
    let containers = ["initContainers", "containers"].into_iter().flat_map(|list| items(&spec[list]));
    let of_containers = || containers.map(|container| &container["resources"]).collect();
    let all: Vec<&Value> = if has_pod_resources { vec![whole] } else { of_containers() };
    let (mut any, mut guaranteed) = (false, true);
    let quantity = |value: &Value| Quantity::from_value(value).ok().filter(|quantity| !quantity.is_zero());
    for resources in all {
        for resource in ["cpu", "memory"] {
            let limit = quantity(&resources["limits"][resource]);
            let request = resources["requests"].get(resource).map_or(limit, quantity);
            any |= limit.is_some() || request.is_some();
            guaranteed &= limit.is_some() && request == limit;
        }
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_level_resources_determine_the_qos_class() {
        let equal = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1Gi"}});
        let some = json!({"requests": {"cpu": "100m"}});
        let of = |whole: &Value, container: &Value| {
            class(&json!({"resources": whole, "containers": [{"resources": container}]}))
        };
        assert_eq!(of(&json!({}), &equal), "Guaranteed");
        assert_eq!(of(&json!({}), &some), "Burstable");
        assert_eq!(of(&json!({}), &json!({})), "BestEffort");
        assert_eq!(of(&equal, &some), "Guaranteed");
        assert_eq!(of(&some, &equal), "Burstable");
    }

    #[test]
    fn a_request_of_zero_does_not_default_to_the_limit() {
        let resources = json!({"requests": {"cpu": "0"}, "limits": {"cpu": "1", "memory": "1Gi"}});
        assert_eq!(class(&json!({"containers": [{"resources": resources}]})), "Burstable");
    }
}
