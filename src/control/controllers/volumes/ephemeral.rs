//! Creates the claims of pods' generic ephemeral volumes. Each is owned by its pod and deleted with it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::core;
use crate::index::Index;
use crate::ownership::key_of;
use crate::pods::is_active;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::{Writer, is_namespace_terminating};
use phalanx_objects::{EventType, InformerEvent};

/// The controller of ephemeral volumes.
pub struct EphemeralVolumes {
    writer: Writer,
    watches: Watches,
    /// The pods that have such volumes.
    pods: Mutex<Index<Pod>>,
}

impl EphemeralVolumes {
    pub fn new(writer: Writer, watches: Watches) -> EphemeralVolumes {
        EphemeralVolumes { writer, watches, pods: Mutex::default() }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                if !core::ephemeral_claims(new).is_empty() && self.pods.lock().applied(new) {
                    keys.push(key_of(&new.metadata).into());
                }
            }
            InformerEvent::Deleted(old) => {
                let key: Key = key_of(&old.metadata).into();
                let mut pods = self.pods.lock();
                if pods.contains(&key) {
                    pods.deleted(old);
                    keys.push(key);
                }
            }
            InformerEvent::Resynced => {}
        }
    }
}

impl Reconciler for EphemeralVolumes {
    const NAME: &'static str = "ephemeralvolumes";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        vec![feed(self.watches.pods.subscribe(), move |event, keys| this.on_pod(event, keys))]
    }

    fn exists(&self, key: &str) -> bool {
        self.pods.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        if !is_active(&pod) {
            return Ok(Next::Settled);
        }
        for mut claim in core::ephemeral_claims(&pod) {
            // If another pod's claim has the name, this pod waits until that is deleted.
            if let Err(status) = self.writer.create_own(&*pod, &mut claim).await {
                if !is_namespace_terminating(&status) {
                    let message = format!("ephemeral volume: {}", status.message);
                    self.writer.note(&*pod, EventType::Warning, "FailedBinding", &message);
                }
                return Err(status.into());
            }
        }
        Ok(Next::Settled)
    }
}
