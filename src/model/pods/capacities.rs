//! The capacity that CSI drivers have for new volumes, by topology (CSIStorageCapacity).
//!
//! Pure. Follows Kubernetes' volume binder: capacity is checked only for drivers whose CSIDriver sets
//! `storageCapacity`. Part of [`VolumeView`](super::volumes::VolumeView).

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::storage::v1::{CSIDriver, CSIStorageCapacity};

use super::peers::requirements;
use super::requests::{Requirement, Term, whole};
use super::volumes::VolumeView;

#[derive(Debug, Default)]
pub(super) struct Capacities {
    /// The drivers that report their capacity.
    reporting: BTreeSet<String>,
    /// By `namespace/name`.
    by_key: BTreeMap<String, Capacity>,
}

#[derive(Debug, PartialEq)]
struct Capacity {
    class: String,
    /// The size of the largest volume that can be provisioned.
    bytes: i64,
    /// The labels of the nodes that can access it; empty means all nodes.
    place: Vec<Requirement>,
}

impl Capacities {
    /// Where a volume of a class can be provisioned, as alternatives; `None` if everywhere, or if the driver reports no
    /// capacity.
    pub fn places(&self, class: &str, driver: &str, bytes: i64) -> Option<Vec<Term>> {
        if !self.reporting.contains(driver) {
            return None;
        }
        let capacities: Vec<&Capacity> =
            self.by_key.values().filter(|entry| entry.class == class && entry.bytes >= bytes).collect();
        let term = |entry: &&Capacity| Term { labels: entry.place.clone(), fields: Vec::new() };
        (!capacities.iter().any(|entry| entry.place.is_empty())).then(|| capacities.iter().map(term).collect())
    }
}

fn key(capacity: &CSIStorageCapacity) -> String {
    let text = |part: &Option<String>| part.clone().unwrap_or_default();
    format!("{}/{}", text(&capacity.metadata.namespace), text(&capacity.metadata.name))
}

impl VolumeView {
    /// Returns whether the change can affect scheduling.
    pub fn upsert_driver(&mut self, driver: &CSIDriver) -> bool {
        let name = driver.metadata.name.clone().unwrap_or_default();
        match driver.spec.storage_capacity {
            Some(true) => self.capacities.reporting.insert(name),
            _ => self.capacities.reporting.remove(&name),
        }
    }

    /// Returns whether the change can affect scheduling.
    pub fn remove_driver(&mut self, driver: &CSIDriver) -> bool {
        self.capacities.reporting.remove(driver.metadata.name.as_deref().unwrap_or_default())
    }

    /// Returns whether the change can affect scheduling.
    pub fn upsert_capacity(&mut self, capacity: &CSIStorageCapacity) -> bool {
        let bytes = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref()).map(whole);
        // Without a topology, no node can access the capacity.
        let (Some(bytes), Some(topology)) = (bytes, &capacity.node_topology) else {
            return self.remove_capacity(capacity);
        };
        let entry = Capacity { class: capacity.storage_class_name.clone(), bytes, place: requirements(topology) };
        let is_news = self.capacities.by_key.get(&key(capacity)) != Some(&entry);
        self.capacities.by_key.insert(key(capacity), entry);
        is_news
    }

    /// Returns whether the change can affect scheduling.
    pub fn remove_capacity(&mut self, capacity: &CSIStorageCapacity) -> bool {
        self.capacities.by_key.remove(&key(capacity)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    #[test]
    fn volume_is_provisioned_where_its_driver_has_capacity() {
        let mut view = VolumeView::default();
        let class =
            json!({"metadata": {"name": "disks"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
        view.upsert_class(&serde_json::from_value(class).unwrap());
        let claim = json!({"metadata": {"name": "data", "namespace": "default"}, "status": {"phase": "Pending"},
            "spec": {"storageClassName": "disks", "resources": {"requests": {"storage": "5Gi"}}}});
        view.upsert_claim(&serde_json::from_value(claim).unwrap());
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let pod =
            json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let may_go = |view: &VolumeView, zone: &str| {
            let labels = BTreeMap::from([("zone".to_owned(), zone.to_owned())]);
            view.needs(&pod).affinity.iter().all(|places| places.iter().any(|place| place.matches("n", &labels)))
        };
        let entry = |zone: &str, size: &str| -> CSIStorageCapacity {
            let capacity = json!({"metadata": {"name": zone}, "storageClassName": "disks", "capacity": size,
                "nodeTopology": {"matchLabels": {"zone": zone}}});
            serde_json::from_value(capacity).unwrap()
        };
        assert!(view.upsert_capacity(&entry("a", "1Gi")) && view.upsert_capacity(&entry("b", "9Gi")));
        assert!(may_go(&view, "a") && may_go(&view, "b"), "the driver does not say that it tells");
        let driver =
            serde_json::from_value(json!({"metadata": {"name": "d"}, "spec": {"storageCapacity": true}})).unwrap();
        assert!(view.upsert_driver(&driver) && !view.upsert_driver(&driver));
        assert!(!may_go(&view, "a") && may_go(&view, "b"));
        assert!(view.remove_capacity(&entry("b", "9Gi")));
        assert!(!may_go(&view, "a") && !may_go(&view, "b"), "there is none left");
        assert_eq!(view.needs(&pod).makers, ["d"]);
    }
}
