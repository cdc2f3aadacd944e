//! Deletes pods whose node was deleted or never existed. No node can confirm that they have stopped, so they and their
//! namespace would otherwise stay forever.
//!
//! The controller's keys are the node names that pods are bound to and that no Node has.

pub mod core;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, Pod};
use parking_lot::Mutex;

use super::index::Index;
use super::nodes::Bound;
use super::ownership::key_of;
use super::pods::node_name;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use super::starts::wall_time;
use super::watches::{Synced, Watches, feed};
use super::writer::{Writer, until};
use phalanx_api::Status;
use phalanx_objects::{DeleteOptions, InformerEvent};

/// The controller that deletes pods without a node.
pub struct Orphans {
    writer: Writer,
    watches: Watches,
    nodes: Mutex<Index<Node>>,
    pods: Mutex<Bound>,
    /// When each node was first found missing. Resets when the controller restarts, as in Kubernetes.
    absent: Mutex<HashMap<Key, Instant>>,
    absent_max: SignedDuration,
    synced: Synced,
}

impl Orphans {
    pub fn new(writer: Writer, watches: Watches) -> Orphans {
        Orphans::after(core::ABSENT_MAX, writer, watches)
    }

    /// Deletes the pods of a node that has been absent for this long.
    pub fn after(absent_max: SignedDuration, writer: Writer, watches: Watches) -> Orphans {
        Orphans {
            writer,
            watches,
            nodes: Mutex::default(),
            pods: Mutex::default(),
            absent: Mutex::default(),
            absent_max,
            synced: Synced::of(2),
        }
    }

    async fn remove(&self, pod: &Pod, now: Timestamp) -> Result<(), Status> {
        if let Some(failed) = core::failed(pod, now) {
            self.writer.update_status(&failed).await?;
        }
        let at_once = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        self.writer.delete(pod, at_once).await.map(drop)
    }

    fn on_node(&self, event: &InformerEvent<Node>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                self.nodes.lock().applied(new);
                let key: Key = key_of(&new.metadata).into();
                if self.absent.lock().contains_key(&key) {
                    keys.push(key);
                }
            }
            InformerEvent::Deleted(old) => {
                self.nodes.lock().deleted(old);
                let key: Key = key_of(&old.metadata).into();
                if self.exists(&key) {
                    keys.push(key);
                }
            }
            InformerEvent::Resynced => self.synced.mark(0),
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                let Some(node) = node_name(new) else { return };
                // A node that is not in the cache yet is looked up before anything is deleted.
                if self.pods.lock().applied(new, node) && self.exists(node) {
                    keys.push(node.into());
                }
            }
            InformerEvent::Deleted(old) => self.pods.lock().deleted(old),
            InformerEvent::Resynced => self.synced.mark(1),
        }
    }
}

impl Reconciler for Orphans {
    const NAME: &'static str = "orphans";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (nodes, pods) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.nodes.subscribe(), move |event, keys| nodes.on_node(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        !self.nodes.lock().contains(key) && self.pods.lock().has_any(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        if !self.exists(&key) {
            self.absent.lock().remove(&key);
            return Ok(Next::Gone);
        }
        let now = Timestamp::now();
        let since = *self.absent.lock().entry(Arc::clone(&key)).or_insert_with(Instant::now);
        let due = wall_time(since, now).saturating_add(self.absent_max).unwrap_or(Timestamp::MAX);
        if now < due {
            return Ok(Next::After(until(due, now)));
        }
        // A deletion cannot be undone, so check the store.
        match self.writer.registry().api::<Node>().get(None, &key).await {
            Err(status) if status.http_code() == 404 => {}
            Err(status) => return Err(status.into()),
            Ok(_) => return Ok(Next::Settled),
        }
        let (orphans, mut refusal) = (self.pods.lock().on(&key), None);
        for pod in orphans.into_iter().filter(|pod| core::may_go(pod)) {
            // A webhook that rejects one deletion must not block the others.
            refusal = self.remove(&pod, now).await.err().or(refusal);
        }
        refusal.map_or(Ok(Next::Settled), |status| Err(status.into()))
    }
}
