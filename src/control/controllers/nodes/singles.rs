//! The single replicas of silent nodes. The node controller lists them, and the leader's detector probes them.
//!
//! A pod that is not probed never counts as silent.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use phalanx_failover::single::{Round, Silence};
use tokio::sync::watch;

/// The pods of one node by UID.
type Watched = BTreeMap<String, (Arc<Pod>, Silence)>;

/// Those pods and their silence, by node. Clones share their contents.
#[derive(Clone, Default)]
pub struct Singles(watch::Sender<BTreeMap<String, Watched>>);

impl Singles {
    /// Waits until there are pods to probe.
    pub async fn until_wanted(&self) {
        // `self` is the sender, so the channel is open.
        let _ = self.0.subscribe().wait_for(|nodes| !nodes.is_empty()).await;
    }

    /// The nodes that have pods to probe.
    pub fn nodes(&self) -> Vec<String> {
        self.0.borrow().keys().cloned().collect()
    }

    /// The pods to probe on a node.
    pub fn on(&self, node: &str) -> Vec<Arc<Pod>> {
        let pods = |watched: &Watched| watched.values().map(|(pod, _)| pod.clone()).collect();
        self.0.borrow().get(node).map(pods).unwrap_or_default()
    }

    /// Records a round of probes, unless the pod is not wanted any more.
    pub fn record(&self, node: &str, pod: &Pod, round: Round) {
        self.0.send_modify(|nodes| {
            if let Some((_, silence)) = nodes.get_mut(node).and_then(|watched| watched.get_mut(uid(pod))) {
                silence.record(round);
            }
        });
    }

    /// Sets the pods to probe on a node, and forgets the silence of all others there.
    pub(super) fn watch(&self, node: &str, pods: Vec<Arc<Pod>>) {
        self.0.send_modify(|nodes| {
            let known = nodes.remove(node).unwrap_or_default();
            for pod in pods {
                let silence = silence_in(&known, &pod);
                nodes.entry(node.to_owned()).or_default().insert(uid(&pod).to_owned(), (pod, silence));
            }
        });
    }

    pub(super) fn silence(&self, node: &str, pod: &Pod) -> Silence {
        self.0.borrow().get(node).map(|watched| silence_in(watched, pod)).unwrap_or_default()
    }
}

fn silence_in(watched: &Watched, pod: &Pod) -> Silence {
    watched.get(uid(pod)).map(|(_, silence)| *silence).unwrap_or_default()
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
