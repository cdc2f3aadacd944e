//! Empties a namespace that is being deleted, pods first, and finalizes it.
//!
//! Iterates over the table of kinds, so a new kind needs no change here. Polls while objects wait for their finalizers
//! or nodes, since the last object may be of any kind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::core::{self, AfterSweep, FINALIZER, Remains, Turn};
use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::Writer;
use phalanx_api::{Status, meta};
use phalanx_objects::{DeleteOptions, InformerEvent, ListOptions, Propagation};

/// How long a deleted namespace keeps its content, as in Kubernetes. `kubectl delete -f` on a manifest that starts with
/// its Namespace fails if the other objects are gone before it reaches them.
const SWEEP_DELAY: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 5 });
/// The polling interval for a namespace with remaining objects of kinds that this controller does not watch.
const SWEEP_AGAIN: Duration = Duration::from_millis(500);
/// The interval after a failure, such as a webhook that is down.
const SWEEP_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// The controller of namespaces.
pub struct Namespaces {
    writer: Writer,
    watches: Watches,
    namespaces: Mutex<Index<Namespace>>,
    /// When this leader first saw the deletion of each terminating namespace, by UID. The deletion timestamp is from
    /// another server's clock.
    deleted_at: Mutex<BTreeMap<String, Instant>>,
}

impl Namespaces {
    pub fn new(writer: Writer, watches: Watches) -> Namespaces {
        Namespaces { writer, watches, namespaces: Mutex::default(), deleted_at: Mutex::default() }
    }

    /// What remains of [`SWEEP_DELAY`].
    fn delay_left(&self, namespace: &Namespace) -> Duration {
        let deleted_at = self.deleted_at.lock().get(uid(namespace)).copied();
        deleted_at.map_or(Duration::ZERO, |at| SWEEP_DELAY.saturating_sub(at.elapsed()))
    }

    /// Deletes the objects of the namespace that are due, and returns what remains. A kind that fails does not stop the
    /// others, except that all wait for the pods.
    async fn sweep(&self, namespace: &str) -> Remains {
        let registry = self.writer.registry();
        let served = registry.served();
        let mut kinds: Vec<_> =
            served.iter().filter(|kind| kind.namespaced && kind.allows("delete")).cloned().collect();
        kinds.sort_by_key(|kind| Turn::of(kind));
        kinds.dedup_by_key(|kind| (kind.group.clone(), kind.kind.clone()));
        let options = DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
        let mut remains = Remains::default();
        let mut finalizers: BTreeMap<String, usize> = BTreeMap::new();
        for kind in kinds {
            let deleted = registry.delete_all_in(&kind, namespace, &options).await;
            let listed = registry.list(&kind, Some(namespace), &ListOptions::default()).await;
            if let Some(status) = deleted.as_ref().err().or(listed.as_ref().err()) {
                remains.failures.push(format!("{}: {}", kind.group_resource(), status.marked_message()));
            }
            let left = match listed {
                Ok(list) => list.items,
                Err(_) if Turn::of(&kind) == Turn::Pods => break,
                Err(_) => continue,
            };
            if left.is_empty() {
                continue;
            }
            for object in &left {
                for finalizer in meta::finalizers(object) {
                    *finalizers.entry(finalizer.to_owned()).or_default() += 1;
                }
            }
            remains.objects.insert(kind.group_resource(), left.len());
            if Turn::of(&kind) == Turn::Pods {
                break;
            }
        }
        remains.finalizers = finalizers;
        remains
    }

    async fn finalize(&self, namespace: &Namespace) -> Result<(), Status> {
        let mut update = namespace.clone();
        if let Some(finalizers) = update.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        }
        let name = namespace.metadata.name.as_deref().unwrap_or_default();
        let registry = self.writer.registry();
        let api = registry.api::<Namespace>();
        let kind = api.kind()?;
        let object = serde_json::to_value(&update).map_err(Status::internal)?;
        registry.update(kind, None, name, Some("finalize"), object, &self.writer.options()).await?;
        Ok(())
    }
}

fn uid(namespace: &Namespace) -> &str {
    namespace.metadata.uid.as_deref().unwrap_or_default()
}

impl Reconciler for Namespaces {
    const NAME: &'static str = "namespaces";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (namespaces, pods) = (Arc::clone(self), Arc::clone(self));
        let of_namespaces = feed(self.watches.namespaces.subscribe(), move |event: &InformerEvent<Namespace>, keys| {
            match event {
                InformerEvent::Applied { new, .. } => {
                    namespaces.namespaces.lock().applied(new);
                    // Only a terminating namespace needs an actor.
                    if new.metadata.deletion_timestamp.is_some() {
                        namespaces.deleted_at.lock().entry(uid(new).to_owned()).or_insert_with(Instant::now);
                        keys.push(key_of(&new.metadata).into());
                    }
                }
                InformerEvent::Deleted(old) => {
                    namespaces.namespaces.lock().deleted(old);
                    namespaces.deleted_at.lock().remove(uid(old));
                    keys.push(key_of(&old.metadata).into());
                }
                InformerEvent::Resynced => {}
            }
        });
        // A namespace usually waits for its pods.
        let of_pods = feed(self.watches.pods.subscribe(), move |event: &InformerEvent<Pod>, keys| {
            if let InformerEvent::Deleted(old) = event {
                let namespace = old.metadata.namespace.as_deref().unwrap_or_default();
                let leaving = pods
                    .namespaces
                    .lock()
                    .get(namespace)
                    .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some());
                if leaving {
                    keys.push(namespace.into());
                }
            }
        });
        vec![of_namespaces, of_pods]
    }

    fn exists(&self, key: &str) -> bool {
        self.namespaces.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(namespace) = self.namespaces.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        if core::next(&namespace) == core::Next::Nothing {
            return Ok(Next::Settled);
        }

        let delay = self.delay_left(&namespace);
        if !delay.is_zero() {
            return Ok(Next::After(delay));
        }

        let remains = self.sweep(&key).await;
        match core::after_sweep(&namespace, &remains, Timestamp::now()) {
            AfterSweep::Finalize => {
                match self.finalize(&namespace).await {
                    Ok(()) => {}
                    Err(status) if status.http_code() == 404 => {}
                    Err(status) => return Err(status.into()),
                }
                Ok(Next::Settled)
            }
            AfterSweep::Wait(status) => {
                if let Some(status) = status {
                    let update = Namespace { status: Some(status), ..(*namespace).clone() };
                    let written = self.writer.update_status(&update).await.map_err(ReconcileError::from)?;
                    self.namespaces.lock().wrote(Arc::new(written), Instant::now());
                }
                Ok(Next::After(if remains.failures.is_empty() { SWEEP_AGAIN } else { SWEEP_AFTER_FAILURE }))
            }
        }
    }
}
