//! The size of a memory-backed `emptyDir`.
use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource, Pod};

use super::bytes;
use crate::env::NodeFacts;

/// As in the kubelet: the smallest of the volume's limit, the pod's limit and the node's memory.
pub(super) fn memory_limit(pod: &Pod, facts: &NodeFacts, of: &EmptyDirVolumeSource) -> Option<u64> {
    let spec = pod.spec.as_ref();
    let limits = |containers: Option<&Vec<Container>>| -> Option<Vec<u64>> {
        let limit = |of: &Container| bytes(&of.resources.as_ref()?.limits.as_ref()?.get("memory")?.0);
        containers.into_iter().flatten().map(limit).collect()
    };
    let of_pod = limits(spec.map(|spec| &spec.containers)).and_then(|all| {
        let init = limits(spec.and_then(|spec| spec.init_containers.as_ref()))?;
        Some(all.into_iter().sum::<u64>().max(init.into_iter().max().unwrap_or(0)))
    });
    let of_volume = of.size_limit.as_ref().and_then(|limit| bytes(&limit.0));
    let of_node = facts.allocatable.get("memory").and_then(|memory| bytes(&memory.0));
    [of_pod, of_volume, of_node].into_iter().flatten().filter(|bytes| *bytes > 0).min()
}
