//! Carries out what [`core`](super::core) decides for one claim.
//!
//! The volume is written first, guarded by its resource version: if two claims want the same volume, one gets it and
//! the other retries. A crash between the writes leaves a volume that references its claim, and the next pass continues
//! from there.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;

use super::core::{self, ClaimStep};
use super::provision;
use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, REMIND, Ready, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_api::lifecycle::PVC_PROTECTION;
use phalanx_api::volume_data::LastClaim;
use phalanx_objects::{EventType, InformerEvent, ListOptions};
use phalanx_pods::volumes::{claims_of, is_provisioned};

/// The maximum number of steps in one pass: provisioning, binding, and retries.
const STEPS_MAX: usize = 4;
/// How soon to check again whether the selected node can have the volume.
const ADAPT_RETRY: Duration = Duration::from_secs(15);

/// The controller of claims.
pub struct Claims {
    writer: Writer,
    watches: Watches,
    claims: Mutex<Index<PersistentVolumeClaim>>,
    volumes: Mutex<Index<PersistentVolume>>,
    /// Pods that hold a claim, by claim.
    holders: Mutex<HashMap<Key, HashSet<Key>>>,
    synced: Synced,
}

impl Claims {
    pub fn new(writer: Writer, watches: Watches) -> Claims {
        Claims {
            writer,
            watches,
            claims: Mutex::default(),
            volumes: Mutex::default(),
            holders: Mutex::default(),
            synced: Synced::of(4),
        }
    }

    fn on_claim(&self, event: &InformerEvent<PersistentVolumeClaim>, keys: &mut Vec<Key>) {
        if self.claims.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    fn on_volume(&self, event: &InformerEvent<PersistentVolume>, keys: &mut Vec<Key>) {
        let volume = match event {
            InformerEvent::Applied { new, .. } => {
                self.volumes.lock().applied(new);
                new
            }
            InformerEvent::Deleted(old) => {
                self.volumes.lock().deleted(old);
                old
            }
            InformerEvent::Resynced => return self.synced.mark(1),
        };
        match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
            Some(claim) => {
                let text = |value: &Option<String>| value.clone().unwrap_or_default();
                keys.push(format!("{}/{}", text(&claim.namespace), text(&claim.name)).into());
            }
            None => self.unbound(keys),
        }
    }

    /// Adds the keys of unbound claims, which a change of volumes or classes may help.
    fn unbound(&self, keys: &mut Vec<Key>) {
        let claims = self.claims.lock();
        let unbound = claims
            .all()
            .filter(|claim| claim.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound"));
        keys.extend(unbound.map(|claim| Key::from(key_of(&claim.metadata))));
    }

    fn on_class(&self, event: &InformerEvent<StorageClass>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Resynced => self.synced.mark(2),
            _ => self.unbound(keys),
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        let (pod, holds) = match event {
            InformerEvent::Applied { new, .. } => (new, core::holds(new)),
            InformerEvent::Deleted(old) => (old, false),
            InformerEvent::Resynced => return self.synced.mark(3),
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let pod_key: Key = key_of(&pod.metadata).into();
        for claim in claims_of(pod) {
            let claim: Key = format!("{namespace}/{claim}").into();
            let mut holders = self.holders.lock();
            if holds {
                holders.entry(claim).or_default().insert(Arc::clone(&pod_key));
                continue;
            }
            let Some(pods) = holders.get_mut(&claim) else { continue };
            if pods.remove(&pod_key) && pods.is_empty() {
                holders.remove(&claim);
                drop(holders);
                keys.push(claim);
            }
        }
    }

    fn step(&self, claim: &PersistentVolumeClaim, key: &Key) -> ClaimStep {
        let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let class = class.and_then(|name| self.watches.classes.informer().get(name));
        let volumes: Vec<Arc<PersistentVolume>> = self.volumes.lock().all().cloned().collect();
        let labels = |node: &str| {
            let node = self.watches.nodes.informer().get(node)?;
            Some(node.metadata.labels.clone().unwrap_or_default())
        };
        let held = self.holders.lock().contains_key(key);
        core::claim_step(claim, &volumes, class.as_deref(), &labels, held)
    }

    /// Adapts a new volume to its node. Returns `None` if that node cannot have it now.
    fn adapted(&self, volume: PersistentVolume, claim: &PersistentVolumeClaim) -> Option<PersistentVolume> {
        let class = self.watches.classes.informer().get(claim.spec.as_ref()?.storage_class_name.as_deref()?)?;
        let node = self.watches.nodes.informer().get(core::node_of(&volume)?)?;
        provision::adapted(volume, claim, &class, &node)
            .inspect_err(|why| self.writer.note(claim, EventType::Warning, "ProvisioningFailed", &why.to_string()))
            .ok()
    }

    async fn bind(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<(), Status> {
        if let Some(bound) = core::bound_volume(volume, claim) {
            let written = self.writer.update(&bound).await?;
            self.volumes.lock().wrote(Arc::new(written), Instant::now());
        }
        let written = self.writer.update(&core::bound_claim(claim, volume)).await?;
        self.write_status(&core::with_bound_status(written, volume)).await
    }

    async fn write_status(&self, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let written = self.writer.update_status(claim).await?;
        self.claims.lock().wrote(Arc::new(written), Instant::now());
        Ok(())
    }

    /// Records a claim on its local-path volume, whose node keeps the data when neither claim nor namespace exists.
    async fn record_last(&self, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(()) };
        let registry = self.writer.registry();
        let volume = Status::found(registry.api::<PersistentVolume>().get(None, name).await)?;
        let Some(volume) = volume.filter(|volume| is_provisioned(volume) && core::refers_to(volume, claim)) else {
            return Ok(());
        };

        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        let namespace = registry.api::<Namespace>().get(None, namespace).await?;
        let mut next = volume.clone();
        LastClaim::new(claim, &namespace.metadata).write_to(&mut next);
        if next != volume {
            // A webhook for volumes must not hold up the deletion of a claim.
            let writer = self.writer.unasked();
            writer.update(&next).await?;
        }
        Ok(())
    }

    /// Reads the store, because a pod that is not in the cache yet would lose its volume.
    async fn is_used(&self, claim: &PersistentVolumeClaim) -> Result<bool, Status> {
        let namespace = claim.metadata.namespace.as_deref();
        let pods = self.writer.registry().api::<Pod>().list(namespace, &ListOptions::default()).await?;
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        Ok(pods.iter().any(|pod| core::holds(pod) && claims_of(pod).any(|used| used == name)))
    }
}

impl Reconciler for Claims {
    const NAME: &'static str = "persistentvolumeclaims";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (claims, volumes) = (Arc::clone(self), Arc::clone(self));
        let (classes, pods) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.claims.subscribe(), move |event, keys| claims.on_claim(event, keys)),
            feed(self.watches.volumes.subscribe(), move |event, keys| volumes.on_volume(event, keys)),
            feed(self.watches.classes.subscribe(), move |event, keys| classes.on_class(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.claims.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        self.watches.nodes.informer().synced().await;
        for _ in 0..STEPS_MAX {
            let Some(claim) = self.claims.lock().get(&key).cloned() else { return Ok(Next::Gone) };
            match self.step(&claim, &key) {
                ClaimStep::Settled => return Ok(Next::Settled),
                ClaimStep::Bind(volume) => {
                    self.bind(&claim, &volume).await?;
                    return Ok(Next::Settled);
                }
                ClaimStep::Provision(volume) => {
                    let name = volume.metadata.name.clone().unwrap_or_default();
                    let Some(volume) = self.adapted(*volume, &claim) else { return Ok(Next::After(ADAPT_RETRY)) };
                    let made = self.writer.create(None, &volume).await?;
                    self.volumes.lock().wrote(Arc::new(made), Instant::now());
                    let message = format!("Successfully provisioned volume {name}");
                    self.writer.note(&*claim, EventType::Normal, "ProvisioningSucceeded", &message);
                }
                ClaimStep::Unselect => {
                    let written = self.writer.update(&core::unselected(&claim)).await?;
                    self.claims.lock().wrote(Arc::new(written), Instant::now());
                }
                ClaimStep::Ask(provisioner) => {
                    let written = self.writer.update(&core::asked(&claim, &provisioner)).await?;
                    self.claims.lock().wrote(Arc::new(written), Instant::now());
                }
                ClaimStep::Wait(reason, message) => {
                    let classes = self.watches.classes.informer().objects();
                    if let Some(classed) = provision::with_default_class(&claim, &classes) {
                        let written = self.writer.update(&classed).await?;
                        self.claims.lock().wrote(Arc::new(written), Instant::now());
                        continue;
                    }

                    let is_wrong = matches!(reason, "ProvisioningFailed" | "VolumeMismatch");
                    let kind = if is_wrong { EventType::Warning } else { EventType::Normal };
                    self.writer.note(&*claim, kind, reason, &message);
                    return Ok(if reason == "WaitForFirstConsumer" { Next::Settled } else { Next::After(REMIND) });
                }
                ClaimStep::Grow(volume) => {
                    let volume = match core::grown(&volume, &claim) {
                        Some(grown) => {
                            let written = Arc::new(self.writer.update(&grown).await?);
                            self.volumes.lock().wrote(Arc::clone(&written), Instant::now());
                            written
                        }
                        None => volume,
                    };
                    if !core::has_its_size(&volume) {
                        return Ok(Next::Settled);
                    }

                    self.write_status(&core::with_bound_status((*claim).clone(), &volume)).await?;
                    let message = "Resize volume succeeded";
                    self.writer.note(&*claim, EventType::Normal, "VolumeResizeSuccessful", message);
                    return Ok(Next::Settled);
                }
                ClaimStep::Lost => {
                    let message = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
                    self.writer.note(&*claim, EventType::Warning, "ClaimLost", message);
                    let mut lost = (*claim).clone();
                    let status = lost.status.get_or_insert_default();
                    status.phase = Some("Lost".to_owned());
                    (status.access_modes, status.capacity) = (None, None);
                    self.write_status(&lost).await?;
                    return Ok(Next::Settled);
                }
                ClaimStep::Release => {
                    if !self.is_used(&claim).await? {
                        match self.record_last(&claim).await {
                            Ok(()) => {}
                            Err(status) if status.http_code() == 409 => return Err(status.into()),
                            // A deletion must work on a full disk too. The data is then kept for an administrator.
                            Err(error) => tracing::debug!(%error, "cannot record a deleted claim on its volume"),
                        }

                        let metadata = core::released(&claim.metadata, PVC_PROTECTION);
                        let free = PersistentVolumeClaim { metadata, ..(*claim).clone() };
                        self.writer.update(&free).await?;
                    }
                    return Ok(Next::Settled);
                }
            }
        }
        Ok(Next::Settled)
    }
}
