//! Enforces the maximum number of volumes that a CSI driver reports for a node.
//!
//! [`Limits`] is the plugin's part of the snapshot: the drivers' limits, and the driver of each claim's volume. Generic
//! ephemeral volumes are not counted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver};

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot};

pub const PLUGIN: Plugin = Plugin {
    name: "NodeVolumeLimits",
    filter: Some(filter),
    explain,
    bearing: |snapshot, pod| if snapshot.limits.wanted(pod).is_empty() { Bearing::Alone } else { Bearing::All },
    eased_by: |event| matches!(event, Event::PodGone(had) if !had.claims.is_empty()),
    ..Plugin::SILENT
};

#[derive(Debug, Default)]
pub struct Limits {
    /// The limits, by node and driver.
    most: HashMap<String, BTreeMap<String, usize>>,
    /// By claim, as `namespace/name`: the driver and the volume.
    volumes: HashMap<String, (String, String)>,
}

/// The volumes that a pod would add to a node, by driver: the names of existing ones, and the number still to be
/// provisioned.
type Wanted<'a> = BTreeMap<&'a str, (BTreeSet<&'a str>, usize)>;

impl Limits {
    /// Sets a node's limits. Returns whether they changed.
    pub fn set_node(&mut self, node: &CSINode) -> bool {
        let limit = |driver: &CSINodeDriver| {
            let count = driver.allocatable.as_ref()?.count?;
            Some((driver.name.clone(), usize::try_from(count).unwrap_or(0)))
        };
        let most: BTreeMap<String, usize> = node.spec.drivers.iter().filter_map(limit).collect();
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if most.is_empty() {
            return self.most.remove(name).is_some();
        }
        let is_news = self.most.get(name) != Some(&most);
        self.most.insert(name.to_owned(), most);
        is_news
    }

    pub fn remove_node(&mut self, name: &str) -> bool {
        self.most.remove(name).is_some()
    }

    /// Records the driver and volume of a claim.
    pub fn set_volume(&mut self, volume: &PersistentVolume) {
        let (spec, name) = (volume.spec.as_ref(), volume.metadata.name.as_deref().unwrap_or_default());
        let Some(source) = spec.and_then(|spec| spec.csi.as_ref()) else { return };
        let Some(claim) = spec.and_then(|spec| spec.claim_ref.as_ref()) else { return self.remove_volume(volume) };
        let text = |part: &Option<String>| part.clone().unwrap_or_default();
        let claim = format!("{}/{}", text(&claim.namespace), text(&claim.name));
        self.volumes.insert(claim, (source.driver.clone(), name.to_owned()));
    }

    pub fn remove_volume(&mut self, volume: &PersistentVolume) {
        if volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some()) {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            self.volumes.retain(|_, (_, known)| known != name);
        }
    }

    /// The volumes that a pod would add. Empty if no node has a limit, as in most clusters.
    fn wanted<'a>(&'a self, pod: &'a PodInfo) -> Wanted<'a> {
        let mut wanted = Wanted::new();
        if self.most.is_empty() {
            return wanted;
        }
        for (driver, volume) in pod.requests.claims.iter().filter_map(|claim| self.volumes.get(&**claim)) {
            wanted.entry(driver).or_default().0.insert(volume);
        }
        for driver in &pod.volumes.makers {
            wanted.entry(driver).or_default().1 += 1;
        }
        wanted
    }
}

fn has_room(snapshot: &Snapshot, wanted: &Wanted<'_>, node: NodeIndex) -> bool {
    let limits = &snapshot.limits;
    let Some(most) = limits.most.get(&**snapshot.node_name(node)) else { return true };
    wanted.iter().all(|(driver, (volumes, to_make))| {
        let Some(most) = most.get(*driver) else { return true };
        let pods = snapshot.residents[node as usize].iter().filter_map(|(_, uid)| snapshot.pods.get(uid));
        let claims = pods.flat_map(|pod| pod.requests.claims.iter());
        let known = claims.filter_map(|claim| limits.volumes.get(&**claim)).filter(|(of, _)| of == driver);
        let used: BTreeSet<&str> = known.map(|(_, volume)| volume.as_str()).collect();
        let new = volumes.difference(&used).count() + to_make;
        new == 0 || used.len() + new <= *most
    })
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    let wanted = snapshot.limits.wanted(pod);
    if !wanted.is_empty() {
        left.retain(|&node| has_room(snapshot, &wanted, node));
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if !has_room(snapshot, &snapshot.limits.wanted(pod), node) {
        add_reason(&Reason::VolumeLimit.text());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::core::tests::{cluster, node, pod, with};

    fn using(name: &str, claim: &str) -> Value {
        pod(name, json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}))
    }

    fn info(pod: Value) -> PodInfo {
        PodInfo::of(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn driver_volume_limit_applies_and_shared_volumes_count_once() {
        let mut snapshot = cluster(&[node("a", "4", 9)]);
        let allocatable = json!({"count": 1});
        let drivers = json!([{"name": "d", "nodeID": "i", "allocatable": allocatable}]);
        let limits = serde_json::from_value(json!({"metadata": {"name": "a"}, "spec": {"drivers": drivers}})).unwrap();
        assert!(snapshot.limits.set_node(&limits) && !snapshot.limits.set_node(&limits));
        for claim in ["one", "two"] {
            let spec = json!({"csi": {"driver": "d", "volumeHandle": claim}, "claimRef": {"namespace": "default", "name": claim}});
            let volume = serde_json::from_value(json!({"metadata": {"name": claim}, "spec": spec})).unwrap();
            snapshot.limits.set_volume(&volume);
        }
        let running = with(using("first", "one"), "/spec/nodeName", json!("a"));
        snapshot.upsert_pod(&serde_json::from_value(running).unwrap());
        assert!(snapshot.place(&info(using("same", "one"))).is_ok());
        assert!(snapshot.place(&info(pod("none", json!({})))).is_ok());
        let second = info(using("second", "two"));
        let why = snapshot.place(&second).unwrap_err();
        assert_eq!(why.to_string(), "0/1 nodes are available: 1 node(s) exceed max volume count.");
        assert!(snapshot.remove_pod("first").meets(why.causes));
        assert!(snapshot.place(&second).is_ok());
        let mut making = info(pod("making", json!({})));
        making.volumes.makers = vec!["d".to_owned(), "d".to_owned()];
        assert!(snapshot.place(&making).is_err(), "volumes that are still to be made count, too");
    }
}
