//! Turns off a pod's default fencing where it gains nothing: the pod's volumes tie it to one node, or the cluster's
//! default is now off.
//!
//! This is safe while the pod runs. The control plane stops relying on the fence with the write, and the node lifts it
//! when it sees the change. The opposite change is not safe, so a stricter default applies only to new pods.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use parking_lot::Mutex;
use serde_json::json;

use crate::index::Index;
use crate::ownership::key_of;
use crate::pods::failover::{Fencing, is_fenced_by_default};
use crate::pods::volumes::{claims_of, fits_node};
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::Writer;
use phalanx_api::meta::EXCLUSIVE_DEFAULT;
use phalanx_api::{Patch, Status};
use phalanx_objects::{EventType, InformerEvent};

/// The controller. Its objects are the pods that are fenced by default.
pub struct DefaultFencing {
    writer: Writer,
    watches: Watches,
    pods: Mutex<Index<Pod>>,
}

impl DefaultFencing {
    pub fn new(writer: Writer, watches: Watches) -> Self {
        Self { writer, watches, pods: Mutex::default() }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        let mut pods = self.pods.lock();
        match event {
            InformerEvent::Applied { new, .. } if is_fenced_by_default(new) => {
                pods.applied(new);
                keys.push(key_of(&new.metadata).into());
            }
            InformerEvent::Applied { new: pod, .. } | InformerEvent::Deleted(pod) if !pods.is_empty() => {
                let key = key_of(&pod.metadata);
                if pods.contains(&key) {
                    pods.deleted(pod);
                    keys.push(key.into());
                }
            }
            _ => {}
        }
    }

    fn on_claim(&self, event: &InformerEvent<PersistentVolumeClaim>, keys: &mut Vec<Key>) {
        let InformerEvent::Applied { new, .. } = event else { return };
        let pods = self.pods.lock().in_namespace(new.metadata.namespace.as_deref().unwrap_or_default());
        let users = pods.iter().filter(|pod| claims_of(pod).any(|claim| Some(claim) == new.metadata.name));
        keys.extend(users.map(|pod| Key::from(key_of(&pod.metadata))));
    }

    /// Whether one of the pod's volumes is usable on only one node. Ephemeral volumes do not count, because the pod's
    /// successor gets new ones.
    async fn is_tied(&self, pod: &Pod) -> Result<bool, Status> {
        let (registry, namespace) = (self.writer.registry(), pod.metadata.namespace.as_deref());
        let nodes = self.watches.nodes.informer();
        nodes.synced().await;
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for source in volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref()) {
            let claim = registry.api::<PersistentVolumeClaim>().get_local(namespace, &source.claim_name).await;
            let Some(name) = Status::found(claim)?.and_then(|claim| claim.spec?.volume_name) else { continue };
            let volume = Status::found(registry.api::<PersistentVolume>().get_local(None, &name).await)?;
            let Some(volume) = volume.filter(|of| of.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some()))
            else {
                continue;
            };
            let fitting = nodes.some(|node| {
                let name = node.metadata.name.as_deref().unwrap_or_default();
                fits_node(&volume, name, node.metadata.labels.as_ref().unwrap_or(&Default::default()))
            });
            if fitting.len() == 1 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Reconciler for DefaultFencing {
    const NAME: &'static str = "fencing";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (pods, claims, settings) = (Arc::clone(self), Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
            feed(self.watches.claims.subscribe(), move |event, keys| claims.on_claim(event, keys)),
            feed(self.watches.failover_settings.subscribe(), move |_, keys| {
                keys.extend(settings.pods.lock().all().map(|pod| Key::from(key_of(&pod.metadata))));
            }),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.pods.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let why = if self.writer.registry().failover_settings().await?.exclusive == Fencing::Off {
            "fencing is off by default in this cluster"
        } else if self.is_tied(&pod).await? {
            "its volumes tie it to one node"
        } else {
            return Ok(Next::Settled);
        };
        let annotations = json!({EXCLUSIVE_DEFAULT: Fencing::Off.text()});
        let patch = Patch::Merge(json!({"metadata": {"uid": pod.metadata.uid, "annotations": annotations}}));
        let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref().unwrap_or_default());
        let api = self.writer.registry().unasked().api::<Pod>();
        api.patch(namespace, name, None, &patch, &self.writer.options()).await?;
        self.writer.note(&*pod, EventType::Normal, "Unfenced", &format!("The pod is no longer fenced: {why}"));
        Ok(Next::Settled)
    }
}
