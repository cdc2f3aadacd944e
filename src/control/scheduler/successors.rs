//! Predicts where replicated pods would go if their node failed, so that their images can be kept warm there. Pure.
//!
//! One pod of each workload is placed again by the scheduler's own rules, without its node. A node that reports a warm
//! image is preferred (see [`crate::plugins::image_locality`]), which keeps the prediction stable and makes it come
//! true. Custom profiles and device claims are not considered. A pod with a replicated volume goes to its standby.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeStatus, PersistentVolume, Pod};
use phalanx_api::meta::WARM_PREFIX;
use phalanx_api::replication::Record;
use phalanx_pods::volumes::claims_of;

use super::core::Snapshot;
use super::plugins::image_locality::full_name;
use super::requests::Requests;
use super::volumes::VolumeView;

/// The controllers that replace a pod on another node.
const REPLICATED: [&str; 3] = ["ReplicaSet", "StatefulSet", "ReplicationController"];
/// The number of nodes that are tried for one workload, if the better ones decline.
pub const TRIES_MAX: usize = 4;

/// For each node, the full names of the images to keep warm, each with a node that runs it.
pub type Plan = BTreeMap<String, BTreeMap<String, String>>;

/// The state of a cluster, as far as the prediction needs it.
#[derive(Debug, Default)]
pub struct Successors {
    /// The claims and volumes, which may tie a pod to some nodes.
    pub volumes: VolumeView,
    snapshot: Snapshot,
    nodes: BTreeMap<String, Arc<Node>>,
    /// The nodes with the standbys of replicated volumes, by the namespace and name of their claims.
    standbys: BTreeMap<(String, String), String>,
    /// One running pod, by the UID of its controller. A pod with a standby is a workload of its own.
    workloads: BTreeMap<String, Arc<Pod>>,
}

impl Successors {
    /// Starts with these nodes and no pods.
    pub fn new(nodes: Vec<Arc<Node>>) -> Self {
        let mut all = Self::default();
        for node in nodes {
            all.snapshot.upsert_node(&node);
            all.nodes.insert(node.metadata.name.clone().unwrap_or_default(), node);
        }
        all
    }

    /// Accounts for a volume. Call it before adding pods.
    pub fn add_volume(&mut self, volume: &PersistentVolume) {
        self.volumes.upsert_volume(volume);

        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let claim = claim.and_then(|claim| claim.namespace.clone().zip(claim.name.clone()));
        self.standbys.extend(claim.zip(Record::of(volume).map(|record| record.standby.node)));
    }

    /// Accounts for a pod. The first pod by name stands for its workload, in any order.
    pub fn add(&mut self, pod: Arc<Pod>) {
        self.snapshot.upsert_pod(&pod);

        let Some(owner) = workload_of(&pod) else { return };
        let owner = self.standby(&pod).and(pod.metadata.uid.as_deref()).unwrap_or(owner);
        if self.workloads.get(owner).is_none_or(|first| pod.metadata.name < first.metadata.name) {
            self.workloads.insert(owner.to_owned(), pod);
        }
    }

    /// Returns the plan for a limited number of workloads. `declines` gets a node and an image, and returns whether
    /// the node cannot keep it warm.
    pub fn plan(mut self, workloads_max: usize, declines: impl Fn(&str, &str) -> bool) -> Plan {
        let mut plan = Plan::new();
        for pod in std::mem::take(&mut self.workloads).into_values().take(workloads_max) {
            let Some(spec) = &pod.spec else { continue };
            let Some(from) = &spec.node_name else { continue };
            let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
            let pulled = containers.filter(|container| container.image_pull_policy.as_deref() != Some("Never"));
            let images: Vec<String> =
                pulled.filter_map(|container| container.image.as_deref()).map(full_name).collect();
            let is_suitable = |node: &str| !images.iter().any(|image| declines(node, image));
            let Some(node) = self.successor(&pod, from, is_suitable) else { continue };
            let listed = self.nodes.get(&node).and_then(|node| node.status.as_ref()?.images.as_ref());
            let has =
                |name: &String| listed.into_iter().flatten().any(|of| of.names.iter().flatten().any(|n| n == name));
            for image in images.into_iter().filter(|image| !has(image) || has(&format!("{WARM_PREFIX}{image}"))) {
                plan.entry(node.clone()).or_default().entry(image).or_insert_with(|| from.clone());
            }
        }
        plan
    }

    fn standby(&self, pod: &Pod) -> Option<&String> {
        let namespace = pod.metadata.namespace.as_ref()?;
        claims_of(pod).find_map(|claim| self.standbys.get(&(namespace.clone(), claim)))
    }

    fn successor(&mut self, pod: &Pod, from: &str, is_suitable: impl Fn(&str) -> bool) -> Option<String> {
        if let Some(standby) = self.standby(pod) {
            return (standby != from && self.nodes.contains_key(standby) && is_suitable(standby))
                .then(|| standby.clone());
        }

        let mut replacement = pod.clone();
        replacement.spec.as_mut()?.node_name = None;
        let info = self.snapshot.read(&replacement).with_volumes(self.volumes.needs(&replacement));
        self.snapshot.remove_pod(&info.uid);
        let (mut without, mut found) = (vec![from.to_owned()], None);
        self.snapshot.remove_node(from);
        while found.is_none() && without.len() <= TRIES_MAX {
            let Ok(best) = self.snapshot.try_place(&info) else { break };
            let best = self.snapshot.node_name(best).to_string();
            if is_suitable(&best) {
                found = Some(best);
            } else {
                self.snapshot.remove_node(&best);
                without.push(best);
            }
        }
        for node in without.iter().filter_map(|name| self.nodes.get(name)) {
            self.snapshot.upsert_node(node);
        }
        self.snapshot.upsert_pod(pod);
        found
    }
}

/// The UID of the replicated workload that a pod runs for.
fn workload_of(pod: &Pod) -> Option<&str> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true) && REPLICATED.contains(&owner.kind.as_str()))?;
    let is_running = pod.status.as_ref()?.phase.as_deref() == Some("Running");
    (is_running && pod.metadata.deletion_timestamp.is_none()).then_some(&owner.uid)
}

/// Whether this change of a pod may change the plan. Readiness and restarts do not.
pub fn pod_matters(old: &Pod, new: &Pod) -> bool {
    workload_of(old) != workload_of(new)
        || phalanx_pods::is_finished(old) != phalanx_pods::is_finished(new)
        || old.metadata.labels != new.metadata.labels
        || old.spec != new.spec
        || Requests::held(old) != Requests::held(new)
}

/// Whether this change of a node may change the plan. The times of its conditions do not.
pub fn node_matters(old: &Node, new: &Node) -> bool {
    let (Some(before), Some(now)) = (&old.status, &new.status) else { return true };
    old.metadata.labels != new.metadata.labels
        || old.metadata.annotations != new.metadata.annotations
        || old.spec != new.spec
        || before.allocatable != now.allocatable
        || before.images != now.images
        || !conditions(before).eq(conditions(now))
}

fn conditions(status: &NodeStatus) -> impl Iterator<Item = (&String, &String)> {
    status.conditions.iter().flatten().map(|condition| (&condition.type_, &condition.status))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::core::tests::{cluster, node, place, pod, with};

    const IMAGE: &str = "docker.io/library/web:1";

    fn replica(kind: &str) -> Value {
        let mut pod = pod("p", json!({"nodeName": "a", "containers": [{"name": "c", "image": "web:1"}]}));
        let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": "web", "controller": true});
        pod["metadata"]["ownerReferences"] = json!([owner]);
        pod["status"] = json!({"phase": "Running"});
        pod
    }

    fn having(name: &str, images: &[&str]) -> Value {
        with(node(name, "4", 9), "/status/images", json!([{"names": images, "sizeBytes": 1}]))
    }

    /// Returns the nodes that are to keep the image warm.
    fn warmed(nodes: &[Value], pod: Value, declining: &str) -> Vec<String> {
        let mut all =
            Successors::new(nodes.iter().map(|node| Arc::new(serde_json::from_value(node.clone()).unwrap())).collect());
        all.add(Arc::new(serde_json::from_value(pod).unwrap()));
        let plan = all.plan(usize::MAX, |node, _| node == declining);
        assert!(plan.values().all(|images| images.len() == 1 && images[IMAGE] == "a"), "{plan:?}");
        plan.into_keys().collect()
    }

    #[test]
    fn each_replica_with_a_replicated_volume_is_warmed_on_its_standby() {
        let nodes = ["a", "b", "c", "d"].map(|name| Arc::new(serde_json::from_value(having(name, &[])).unwrap()));
        let mut all = Successors::new(nodes.into());

        for standby in ["c", "d"] {
            let record = json!({
                "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": "Paired", "needsComparison": false, "leftovers": [],
                "primary": {"node": "a", "id": "1"}, "standby": {"node": standby, "id": "2"},
            });
            let volume = json!({
                "metadata": {"name": standby, "annotations": {phalanx_api::replication::RECORD: record.to_string()}},
                "spec": {"claimRef": {"namespace": "shop", "name": standby}},
            });
            all.add_volume(&serde_json::from_value(volume).unwrap());

            let mut pod = replica("StatefulSet");
            pod["metadata"]["namespace"] = json!("shop");
            pod["metadata"]["uid"] = json!(standby);
            pod["spec"]["volumes"] = json!([{"name": "db", "persistentVolumeClaim": {"claimName": standby}}]);
            all.add(Arc::new(serde_json::from_value(pod).unwrap()));
        }

        assert_eq!(all.plan(usize::MAX, |_, _| false).into_keys().collect::<Vec<_>>(), ["c", "d"]);
    }

    #[test]
    fn routine_reports_need_no_new_plan() {
        let pod_change = |path: &str, value: Value| {
            let typed = |pod| serde_json::from_value::<Pod>(pod).unwrap();
            pod_matters(&typed(replica("ReplicaSet")), &typed(with(replica("ReplicaSet"), path, value)))
        };
        assert!(!pod_change("/status/conditions", json!([{"type": "Ready", "status": "False"}])));
        assert!(pod_change("/status/phase", json!("Failed")));
        assert!(pod_change("/spec/containers", json!([{"name": "c", "image": "web:2"}])));

        let node_change = |path: &str, value: Value| {
            let typed = |node| serde_json::from_value::<Node>(node).unwrap();
            node_matters(&typed(having("a", &[IMAGE])), &typed(with(having("a", &[IMAGE]), path, value)))
        };
        let ready = |status| json!([{"type": "Ready", "status": status, "lastHeartbeatTime": "2026-01-01T00:00:00Z"}]);
        assert!(!node_change("/status/conditions", ready("True")));
        assert!(node_change("/status/conditions", ready("Unknown")));
        assert!(node_change("/status/images", json!([])));
    }

    #[test]
    fn the_successor_is_schedulable_willing_and_then_preferred() {
        let tainted = with(node("b", "4", 9), "/spec/taints", json!([{"key": "gpu", "effect": "NoSchedule"}]));
        let mut nodes = [having("a", &[IMAGE]), tainted, node("c", "4", 9), node("d", "4", 9)];
        assert_eq!(warmed(&nodes, replica("ReplicaSet"), ""), ["c"]);
        assert_eq!(warmed(&nodes, replica("StatefulSet"), "c"), ["d"]);
        assert!(warmed(&nodes, replica("DaemonSet"), "").is_empty());

        nodes[3] = having("d", &[IMAGE, &format!("{WARM_PREFIX}{IMAGE}")]);
        assert_eq!(warmed(&nodes, replica("ReplicaSet"), ""), ["d"]);
        let replacement = pod("q", json!({"containers": [{"name": "c", "image": "web:1"}]}));
        assert_eq!(place(&mut cluster(&nodes[1..]), &replacement), "d");

        nodes[3] = having("d", &[IMAGE]);
        assert!(warmed(&nodes, replica("ReplicaSet"), "c").is_empty(), "it has the image anyway");
    }
}
