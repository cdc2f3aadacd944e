//! The pods that each node must run: an index over the leader's cache of all pods, and a queue for each open session.
//!
//! Must never wait for an agent: one that falls behind loses its session, and starts a new one with a snapshot. Lives
//! for one term. Fed by the controllers' pod hub, and read by the sessions. The index shares the hub's lean pods,
//! and a session gets whole ones.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use phalanx_agent_api::AssignmentEvent;
use phalanx_agent_api::references::{Referred, references};
use phalanx_objects::{Hub, InformerEvent, whole_pod};

/// The capacity of one agent's queue. An agent that falls further behind loses its session.
const SESSION_EVENTS_MAX: usize = 1_024;

/// The index of pods by node. Cheap to clone; stops when the last clone is dropped.
#[derive(Clone)]
pub struct Assignments {
    shared: Arc<Shared>,
    _task: Arc<AbortOnDropHandle<()>>,
}

struct Shared {
    nodes: Mutex<HashMap<String, Assigned>>,
    synced: watch::Sender<bool>,
}

/// The pods and the session of one node.
#[derive(Default)]
struct Assigned {
    /// By UID.
    pods: HashMap<String, Kept>,
    session: Option<mpsc::Sender<AssignmentEvent>>,
}

#[derive(Clone)]
struct Kept {
    pod: Arc<Pod>,
    /// The objects that the pod references. Cached, because a node requests each of them and polls them for changes.
    names: Arc<OnceLock<Vec<(Referred, String)>>>,
}

impl Assignments {
    /// Starts watching pods on `runtime`.
    pub fn start(pods: &Hub<Pod>, runtime: &Handle) -> Self {
        let shared = Arc::new(Shared { nodes: Mutex::default(), synced: watch::Sender::new(false) });
        let (mut events, index) = (pods.subscribe(), shared.clone());
        let task = phalanx_actors::spawn_linked(runtime, async move {
            while let Some(event) = events.recv().await {
                index.take(event);
            }
        });
        Self { shared, _task: Arc::new(AbortOnDropHandle::new(task)) }
    }

    /// Opens a node's session: a snapshot, then each change. It ends when the node opens another, when its reader falls
    /// behind, or when the index stops. Waits until the index is synced.
    pub async fn open(&self, node: &str) -> mpsc::Receiver<AssignmentEvent> {
        self.synced().await;
        let (session, events) = mpsc::channel(SESSION_EVENTS_MAX);
        let mut nodes = self.shared.nodes.lock();
        let assigned = nodes.entry(node.to_owned()).or_default();
        let pods = assigned.pods.values().map(|kept| whole_pod(&kept.pod)).collect();
        // A new channel has capacity for one event.
        let _ = session.try_send(AssignmentEvent::Snapshot(pods));
        assigned.session = Some(session);
        events
    }

    /// Waits until the index is synced.
    pub async fn synced(&self) {
        // The sender lives in `shared`.
        let _ = self.shared.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Removes a pod that is known to be gone before the watch has reported it.
    pub fn forget(&self, pod: &Pod) {
        remove(&mut self.shared.nodes.lock(), pod);
    }

    /// The pods of a node, as far as they are known. They may be [lean](Hub::lean_pods), so do not send them to it.
    pub fn pods(&self, node: &str) -> Vec<Arc<Pod>> {
        self.shared.nodes.lock().get(node).map(Assigned::pods).unwrap_or_default()
    }

    /// All objects that a node's pods reference in one namespace; `None` if it has no pods there.
    pub fn named(&self, node: &str, namespace: &str) -> Option<BTreeSet<(Referred, String)>> {
        self.shared.named(node, namespace)
    }
}

impl Shared {
    fn take(&self, event: InformerEvent<Pod>) {
        match event {
            InformerEvent::Applied { new, old } => {
                let (Some(node), Some(uid)) = (node_of(&new), new.metadata.uid.clone()) else { return };
                let mut nodes = self.nodes.lock();
                // The pod was deleted and recreated under the same name between two events.
                if let Some(old) = old.filter(|old| old.metadata.uid != new.metadata.uid) {
                    remove(&mut nodes, &old);
                }
                let assigned = nodes.entry(node.to_owned()).or_default();
                let before = assigned.pods.remove(&uid).filter(|before| !concerns_agent(&before.pod, &new));
                let is_news = before.is_none();
                // With the same spec and annotations, the references are unchanged.
                let names = before.map(|before| before.names).unwrap_or_default();
                assigned.pods.insert(uid, Kept { pod: new.clone(), names });
                if is_news && assigned.session.is_some() {
                    assigned.send(AssignmentEvent::Applied(whole_pod(&new)));
                }
            }
            InformerEvent::Deleted(pod) => remove(&mut self.nodes.lock(), &pod),
            InformerEvent::Resynced => drop(self.synced.send_replace(true)),
        }
    }

    fn named(&self, node: &str, namespace: &str) -> Option<BTreeSet<(Referred, String)>> {
        let is_there = |kept: &&Kept| kept.pod.metadata.namespace.as_deref() == Some(namespace);
        let kept: Vec<Kept> = self.nodes.lock().get(node)?.pods.values().filter(is_there).cloned().collect();
        let mut named = BTreeSet::new();
        for Kept { pod, names } in &kept {
            named.extend(names.get_or_init(|| references(&whole_pod(pod)).into_iter().collect()).iter().cloned());
        }
        (!kept.is_empty()).then_some(named)
    }
}

fn remove(nodes: &mut HashMap<String, Assigned>, pod: &Pod) {
    let (Some(node), Some(uid)) = (node_of(pod), pod.metadata.uid.as_deref()) else { return };
    let Some(assigned) = nodes.get_mut(node) else { return };
    if assigned.pods.remove(uid).is_none() {
        return;
    }
    assigned.send(AssignmentEvent::Removed {
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        uid: uid.to_owned(),
        // A pod's object is removed when its node has stopped it or when it is force-deleted, whatever its grace period
        // was.
        grace_seconds: Some(0),
    });
}

impl Assigned {
    fn pods(&self) -> Vec<Arc<Pod>> {
        self.pods.values().map(|kept| kept.pod.clone()).collect()
    }

    fn send(&mut self, event: AssignmentEvent) {
        if self.session.as_ref().is_some_and(|session| session.try_send(event).is_err()) {
            self.session = None;
        }
    }
}

fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|node| !node.is_empty())
}

/// Whether anything changed besides the agent's own reports. Conditions that others set count if they are readiness
/// gates, or ask for a report.
fn concerns_agent(before: &Pod, after: &Pod) -> bool {
    let (old, new) = (&before.metadata, &after.metadata);
    old.deletion_timestamp != new.deletion_timestamp
        || old.deletion_grace_period_seconds != new.deletion_grace_period_seconds
        || old.labels != new.labels
        || old.annotations != new.annotations
        || phalanx_pods::failover::awaits_report(after)
        || before.spec != after.spec
        || after.spec.as_ref().is_some_and(|spec| spec.readiness_gates.as_ref().is_some_and(|gates| !gates.is_empty()))
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;
    use phalanx_objects::{Registry, WriteOptions};
    use phalanx_store::store_of_one;
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_whose_object_is_deleted_has_zero_grace_period() {
        let shared = Shared { nodes: Mutex::default(), synced: watch::Sender::new(false) };
        let (session, mut events) = mpsc::channel(4);
        shared.nodes.lock().entry("n1".to_owned()).or_default().session = Some(session);
        for (uid, grace) in [("deleted", json!(45)), ("forced", json!(null))] {
            let pod = json!({"metadata": {"name": uid, "uid": uid, "deletionGracePeriodSeconds": grace},
                "spec": {"nodeName": "n1", "terminationGracePeriodSeconds": 45, "containers": []}});
            let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
            shared.take(InformerEvent::Applied { new: pod.clone(), old: None });
            shared.take(InformerEvent::Deleted(pod));
            assert!(matches!(events.try_recv(), Ok(AssignmentEvent::Applied(_))));
            let removed = events.try_recv();
            assert!(
                matches!(&removed, Ok(AssignmentEvent::Removed { uid: of, grace_seconds: Some(0), .. }) if of == uid),
                "{removed:?}"
            );
        }
    }

    #[tokio::test]
    async fn agents_get_whole_pods_from_a_hub_of_lean_ones() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let hub = Hub::lean_pods(&registry, &Handle::current());
        let assignments = Assignments::start(&hub, &Handle::current());
        let mut events = assignments.open("n1").await;
        assert!(matches!(events.recv().await, Some(AssignmentEvent::Snapshot(pods)) if pods.is_empty()));

        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true});
        let pod = json!({"metadata": {"name": "p", "ownerReferences": [owner]},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "web"}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let stored = registry.api().create(Some("default"), &pod, &WriteOptions::default()).await.unwrap();
        assert!(matches!(events.recv().await, Some(AssignmentEvent::Applied(pod)) if *pod == stored));
        let snapshot = assignments.open("n1").await.recv().await;
        assert!(matches!(snapshot, Some(AssignmentEvent::Snapshot(pods)) if *pods[0] == stored));
        assert_eq!(assignments.named("n1", "default"), Some(references(&stored)));

        let kept = assignments.pods("n1").remove(0);
        assert!(Arc::ptr_eq(&kept, &hub.informer().get("default/p").unwrap()));
        assert_ne!(references(&kept), references(&stored), "it is lean");
        store.shutdown().await;
    }

    #[test]
    fn referenced_objects_follow_pod_specs() {
        let shared = Shared { nodes: Mutex::default(), synced: watch::Sender::new(false) };
        assert_eq!(shared.named("n1", "default"), None);
        for (map, phase) in [("a", "Pending"), ("a", "Running"), ("b", "Running")] {
            let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "u"}, "status": {"phase": phase},
                "spec": {"nodeName": "n1", "containers": [], "volumes": [{"name": "v", "configMap": {"name": map}}]}});
            let new: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
            shared.take(InformerEvent::Applied { new, old: None });
            assert_eq!(shared.named("n1", "default"), Some([(Referred::ConfigMap, map.to_owned())].into()));
        }
        assert_eq!(shared.named("n1", "other"), None);
    }
}
