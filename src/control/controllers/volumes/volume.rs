//! Carries out what [`core`](super::core) decides for one volume.
//!
//! Before a volume is deleted, its claim is looked up in the store, because the cache may not have seen it yet.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;

use super::core::{self, VolumeStep};
use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::{DeleteOptions, InformerEvent};

/// The controller of volumes.
pub struct Volumes {
    writer: Writer,
    watches: Watches,
    volumes: Mutex<Index<PersistentVolume>>,
    synced: Synced,
}

impl Volumes {
    pub fn new(writer: Writer, watches: Watches) -> Volumes {
        Volumes { writer, watches, volumes: Mutex::default(), synced: Synced::of(1) }
    }

    fn on_volume(&self, event: &InformerEvent<PersistentVolume>, keys: &mut Vec<Key>) {
        if self.volumes.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    /// The claim that the volume refers to by name.
    async fn claim_of(&self, volume: &PersistentVolume, live: bool) -> Result<Option<PersistentVolumeClaim>, Status> {
        let Some(reference) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return Ok(None) };
        let claims = self.writer.registry().api::<PersistentVolumeClaim>();
        let (namespace, name) = (reference.namespace.as_deref(), reference.name.as_deref().unwrap_or_default());
        Status::found(if live { claims.get(namespace, name).await } else { claims.get_local(namespace, name).await })
    }
}

impl Reconciler for Volumes {
    const NAME: &'static str = "persistentvolumes";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        let of_claims = feed(self.watches.claims.subscribe(), |event: &InformerEvent<PersistentVolumeClaim>, keys| {
            let claim = match event {
                InformerEvent::Applied { new, .. } => new,
                InformerEvent::Deleted(old) => old,
                InformerEvent::Resynced => return,
            };
            let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
            keys.extend(volume.filter(|name| !name.is_empty()).map(Key::from));
        });
        let of_nodes = Arc::clone(self);
        let of_nodes = feed(self.watches.nodes.subscribe(), move |event: &InformerEvent<Node>, keys| {
            // A deleted node can no longer remove its directories.
            if let InformerEvent::Deleted(_) = event {
                let volumes = of_nodes.volumes.lock();
                let going = volumes.all().filter(|volume| volume.metadata.deletion_timestamp.is_some());
                keys.extend(going.map(|volume| Key::from(key_of(&volume.metadata))));
            }
        });
        let of_volumes = feed(self.watches.volumes.subscribe(), move |event, keys| this.on_volume(event, keys));
        vec![of_volumes, of_claims, of_nodes]
    }

    fn exists(&self, key: &str) -> bool {
        self.volumes.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let Some(volume) = self.volumes.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let mut step = core::volume_step(&volume, self.claim_of(&volume, false).await?.as_ref());
        if matches!(step, VolumeStep::Delete | VolumeStep::Release | VolumeStep::Phase("Released")) {
            step = core::volume_step(&volume, self.claim_of(&volume, true).await?.as_ref());
        }
        match step {
            VolumeStep::Settled => {}
            VolumeStep::Phase(phase) => {
                let mut next = (*volume).clone();
                let status = next.status.get_or_insert_default();
                status.phase = Some(phase.to_owned());
                status.last_phase_transition_time = Some(Time(Timestamp::now()));
                let written = self.writer.update_status(&next).await?;
                self.volumes.lock().wrote(Arc::new(written), Instant::now());
            }
            VolumeStep::Delete => drop(self.writer.delete(&*volume, DeleteOptions::default()).await?),
            VolumeStep::Release => {
                let nodes = self.watches.nodes.informer();
                nodes.synced().await;
                let has_node = core::node_of(&volume).is_some_and(|node| nodes.get(node).is_some());
                let metadata = core::released_volume(&volume, has_node);
                if metadata != volume.metadata {
                    self.writer.update(&PersistentVolume { metadata, ..(*volume).clone() }).await?;
                }
            }
        }
        Ok(Next::Settled)
    }
}
