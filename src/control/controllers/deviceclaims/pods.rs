//! Generates ResourceClaims from pods' templates, and records their names in the pods' statuses.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaimTemplate;
use parking_lot::Mutex;
use serde_json::json;

use super::core;
use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::{Writer, is_namespace_terminating};
use phalanx_api::{Patch, Status};
use phalanx_objects::{EventType, InformerEvent};
use phalanx_pods::devices::device_claims;

/// The controller of pods that lack claims.
pub struct PodClaims {
    writer: Writer,
    watches: Watches,
    pods: Mutex<Index<Pod>>,
}

impl PodClaims {
    pub fn new(writer: Writer, watches: Watches) -> PodClaims {
        PodClaims { writer, watches, pods: Mutex::default() }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        let (pod, lacks) = match event {
            InformerEvent::Applied { new, .. } => (new, !core::is_done(new) && !core::missing(new).is_empty()),
            InformerEvent::Deleted(old) => (old, false),
            InformerEvent::Resynced => return,
        };
        // Most pods have no claims, so skip them early.
        if device_claims(pod).next().is_none() {
            return;
        }
        let key: Key = key_of(&pod.metadata).into();
        let mut pods = self.pods.lock();
        if lacks {
            pods.applied(pod);
        } else if pods.contains(&key) {
            pods.deleted(pod);
        } else {
            return;
        }
        keys.push(key);
    }

    /// Requeues the pods that wait for a template when it appears.
    fn on_template(&self, event: &InformerEvent<ResourceClaimTemplate>, keys: &mut Vec<Key>) {
        if let InformerEvent::Applied { new, .. } = event {
            let pods = self.pods.lock();
            let near = pods.all().filter(|pod| pod.metadata.namespace == new.metadata.namespace);
            keys.extend(near.map(|pod| Key::from(key_of(&pod.metadata))));
        }
    }

    /// Creates the claim unless it exists, and returns its name.
    async fn make(&self, pod: &Pod, name: &str, template: &str) -> Result<String, Status> {
        let (registry, namespace) = (self.writer.registry(), pod.metadata.namespace.as_deref());
        let template = registry.api::<ResourceClaimTemplate>().get(namespace, template).await?;
        let mut claim = core::new_claim(pod, name, &template);
        self.writer.create_own(pod, &mut claim).await?;
        Ok(claim.metadata.name.unwrap_or_default())
    }
}

impl Reconciler for PodClaims {
    const NAME: &'static str = "podclaims";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (pods, templates) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
            feed(self.watches.device_claim_templates.subscribe(), move |event, keys| {
                templates.on_template(event, keys)
            }),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.pods.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let mut made = Vec::new();
        for (name, template) in core::missing(&pod) {
            match self.make(&pod, name, template).await {
                Ok(claim) => made.push(json!({"name": name, "resourceClaimName": claim})),
                Err(status) if is_namespace_terminating(&status) => return Ok(Next::Settled),
                Err(status) => {
                    let message = format!("PodResourceClaim {name}: {}", status.message);
                    self.writer.note(&*pod, EventType::Warning, "FailedResourceClaimCreation", &message);
                    // The pod is requeued when the template appears.
                    return if status.http_code() == 404 { Ok(Next::Settled) } else { Err(status.into()) };
                }
            }
        }
        if made.is_empty() {
            return Ok(Next::Settled);
        }
        let change = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"resourceClaimStatuses": made}});
        let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref().unwrap_or_default());
        let api = self.writer.registry().api::<Pod>();
        api.patch(namespace, name, Some("status"), &Patch::Strategic(change), &self.writer.options()).await?;
        Ok(Next::Settled)
    }
}
