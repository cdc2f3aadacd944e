//! Passes the results of probing the pods of silent nodes to the node controller.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use crate::reconcile::{Feed, Key};

/// The UIDs of the pods that accept connections, by node. Clones share their contents.
#[derive(Clone, Default)]
pub struct Answers(watch::Sender<BTreeMap<String, BTreeSet<String>>>);

impl Answers {
    /// Records the result of a pod's latest probe.
    pub fn set(&self, node: &str, uid: &str, answers: bool) {
        self.0.send_if_modified(|nodes| {
            let pods = nodes.entry(node.to_owned()).or_default();
            if answers { pods.insert(uid.to_owned()) } else { pods.remove(uid) }
        });
    }

    /// Forgets the results of a node whose pods are no longer probed.
    pub fn forget(&self, node: &str) {
        self.0.send_if_modified(|nodes| nodes.remove(node).is_some());
    }

    pub(super) fn contains(&self, node: &str, pod: &Pod) -> bool {
        self.0.borrow().get(node).zip(pod.metadata.uid.as_ref()).is_some_and(|(pods, uid)| pods.contains(uid))
    }

    /// Yields the nodes whose results have changed.
    pub(super) fn feed(&self) -> Feed {
        let mut changes = self.0.subscribe();
        let known = changes.borrow_and_update().clone();
        let stream = futures::stream::unfold((changes, known), |(mut changes, known)| async move {
            changes.changed().await.ok()?;
            let latest = changes.borrow_and_update().clone();
            let changed = known.keys().chain(latest.keys()).filter(|node| known.get(*node) != latest.get(*node));
            let keys: Vec<Key> = changed.map(|node| node.as_str().into()).collect();
            Some((keys, (changes, latest)))
        });
        stream.boxed_local()
    }
}
