//! Finds the addresses at which a node and its pods are probed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use phalanx_api::failover::RANGE_ANSWERS_FEATURE;
use phalanx_controllers::pods::{node_name, tasks};
use phalanx_controllers::watches::Watches;
use phalanx_network::catalog::endpoints;
use phalanx_network::paths::POD_NETWORK_READY;
use phalanx_network::stable::is_placeholder;
use phalanx_objects::{InformerEvent, object_key};

use super::PODS_MAX;

/// The keys of the EndpointSlices that have an endpoint on each node.
#[derive(Default)]
pub(super) struct SlicesByNode(HashMap<String, HashSet<Arc<str>>>);

impl SlicesByNode {
    pub fn follow(&mut self, event: &InformerEvent<EndpointSlice>) {
        let (old, new) = match event {
            InformerEvent::Applied { new, old } => (old.as_deref(), Some(&**new)),
            InformerEvent::Deleted(old) => (Some(&**old), None),
            InformerEvent::Resynced => return,
        };
        let Some(key) = new.or(old).map(|slice| Arc::<str>::from(object_key(slice))) else { return };
        let before = nodes_of(old);
        let after = nodes_of(new);

        for node in before.difference(&after) {
            let Some(keys) = self.0.get_mut(*node) else { continue };
            keys.remove(&key);
            if keys.is_empty() {
                self.0.remove(*node);
            }
        }
        for node in after.difference(&before) {
            self.0.entry((*node).to_owned()).or_default().insert(key.clone());
        }
    }

    pub fn of(&self, node: &str) -> Vec<Arc<str>> {
        self.0.get(node).into_iter().flatten().cloned().collect()
    }
}

fn nodes_of(slice: Option<&EndpointSlice>) -> HashSet<&str> {
    slice.into_iter().flat_map(endpoints).filter_map(|endpoint| endpoint.node_name.as_deref()).collect()
}

/// The pods of a node by UID, each with one of its addresses.
pub(super) type Targets = BTreeMap<String, (Arc<Pod>, SocketAddr)>;

/// Finds the pods of a node that are behind a TCP port of these slices.
pub(super) fn targets(watches: &Watches, node: &str, slices: Vec<Arc<str>>) -> Targets {
    let mut targets = Targets::new();
    for slice in slices.iter().filter_map(|key| watches.endpoint_slices.informer().get(key)) {
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        let ports = slice.ports.iter().flatten().filter(|port| !is_placeholder(port));
        let mut ports = ports.filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
        let Some(port) = ports.find_map(|port| u16::try_from(port.port?).ok()) else { continue };

        for endpoint in endpoints(&slice) {
            if endpoint.node_name.as_deref() != Some(node) || targets.len() == PODS_MAX {
                continue;
            }
            let name = endpoint.target_ref.as_ref().and_then(|target| target.name.as_deref()).unwrap_or_default();
            // Users can write slices, so the address comes from the pod.
            let Some(pod) = watches.pods.informer().get(&format!("{namespace}/{name}")) else { continue };
            targets.extend(
                pod.metadata.uid.clone().zip(address(&pod, node).map(|ip| (pod.clone(), SocketAddr::new(ip, port)))),
            );
        }
    }
    targets
}

/// The address of a pod on `node`, if an accepted connection there means that the pod is alive.
pub(super) fn address(pod: &Pod, node: &str) -> Option<IpAddr> {
    // A task runs inside its agent, and the kernel accepts connections for a frozen process.
    let is_task = pod.spec.as_ref()?.runtime_class_name.as_deref() == Some(tasks::RUNTIME);
    let ip: IpAddr = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
    // A node reports the address, and must not direct the leader's requests to services that trust this machine.
    (node_name(pod) == Some(node) && !is_task && phalanx_gateway::is_remote(ip)).then_some(ip)
}

pub(super) fn pod_ranges(node: &Node) -> Vec<IpNet> {
    let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    ranges.filter_map(|range| range.parse().ok()).collect()
}

/// Whether the node answers in its pod range, and last reported that its pod traffic passes. Of two nodes between
/// which it does not, at least one reports that.
pub(super) fn has_pod_network(node: &Node) -> bool {
    let Some(status) = &node.status else { return false };
    let mut conditions = status.conditions.iter().flatten();

    status.declared_features.iter().flatten().any(|name| name == RANGE_ANSWERS_FEATURE)
        && conditions.any(|condition| condition.type_ == POD_NETWORK_READY && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(nodes: [&str; 2]) -> Arc<EndpointSlice> {
        let endpoints = nodes.map(|node| json!({"addresses": ["192.0.2.1"], "nodeName": node}));
        let metadata = json!({"namespace": "default", "name": "web"});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints});
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    #[test]
    fn a_slice_is_found_by_the_nodes_of_its_current_endpoints() {
        let mut slices = SlicesByNode::default();
        slices.follow(&InformerEvent::Applied { new: slice(["n1", "n2"]), old: None });
        slices.follow(&InformerEvent::Applied { new: slice(["n2", "n3"]), old: Some(slice(["n1", "n2"])) });
        assert_eq!(["n1", "n2", "n3"].map(|node| slices.of(node).join(",")), ["", "default/web", "default/web"]);

        slices.follow(&InformerEvent::Deleted(slice(["n2", "n3"])));
        assert!(slices.0.is_empty());
    }
}
