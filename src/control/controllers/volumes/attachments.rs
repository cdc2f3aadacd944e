//! Attaches volumes to the nodes whose pods use them, and detaches unused ones, as [`attach`](super::attach) decides.
//!
//! The controller creates VolumeAttachments, which the driver's `external-attacher` acts on. Its keys are nodes. It
//! watches pods only once some node has a driver, because most clusters have no driver and very many pods. Must never
//! detach a volume that a node may have mounted.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{AttachedVolume, Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::attach::{
    attached, attachment, detached_from, is_attachable, is_own, is_shared, name_on_nodes, unready_since,
};
use super::core::holds;
use crate::index::Index;
use crate::ownership::key_of;
use crate::pods::node_name;
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use crate::starts::Starts;
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_objects::{DeleteOptions, EventType, InformerEvent};
use phalanx_pods::volumes::claims_of;

/// The retry interval for a claim that is not bound in the cache yet, and for a volume that is attached to another
/// node.
const AGAIN: Duration = Duration::from_secs(2);

/// The attach-detach controller.
pub struct Attachments {
    writer: Writer,
    watches: Watches,
    attachments: Mutex<Index<VolumeAttachment>>,
    /// The pods with claims, by node.
    pods: Mutex<HashMap<Key, HashSet<Key>>>,
    /// The attachments that wait for another node to release the volume, by node. The pod gets one event for each.
    held: Mutex<HashMap<Key, BTreeSet<String>>>,
    /// Notified once some node has a driver.
    begun: Notify,
    starts: Starts,
    synced: Synced,
}

/// An attachment that a pod needs.
struct Wanted {
    attachment: VolumeAttachment,
    volume: Arc<PersistentVolume>,
    pod: Arc<Pod>,
}

impl Attachments {
    pub fn new(writer: Writer, watches: Watches) -> Attachments {
        Attachments {
            writer,
            watches,
            attachments: Mutex::default(),
            pods: Mutex::default(),
            held: Mutex::default(),
            begun: Notify::new(),
            starts: Starts::default(),
            synced: Synced::of(2),
        }
    }

    /// The feed of pods, which starts with the first driver.
    fn of_pods(self: &Arc<Self>) -> Feed {
        let controller = Arc::clone(self);
        let begin = async move {
            controller.begun.notified().await;
            let pods = controller.watches.pods.subscribe();
            feed(pods, move |event, keys| controller.on_pod(event, keys))
        };
        begin.flatten_stream().boxed_local()
    }

    fn on_driver(&self, event: &InformerEvent<CSINode>) {
        if matches!(event, InformerEvent::Applied { .. }) {
            self.begun.notify_one();
        }
    }

    /// The node may have unmounted a volume, or may be back with pods that wait for theirs.
    fn on_node(&self, event: &InformerEvent<Node>, keys: &mut Vec<Key>) {
        let (node, before) = match event {
            InformerEvent::Applied { new, old } => (&**new, old.as_deref()),
            InformerEvent::Deleted(old) => (&**old, None),
            InformerEvent::Resynced => return,
        };
        if before.is_some_and(|before| is_same(before, node)) {
            return;
        }
        let has_some = |node: &Node| {
            node.status.as_ref().is_some_and(|of| of.volumes_attached.is_some() || of.volumes_in_use.is_some())
        };
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if has_some(node) {
            self.begun.notify_one();
        }
        if has_some(node) || before.is_some_and(has_some) || self.pods.lock().contains_key(name) {
            keys.push(Key::from(name));
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        let (pod, uses) = match event {
            InformerEvent::Applied { new, .. } => (new, holds(new)),
            InformerEvent::Deleted(old) => (old, false),
            InformerEvent::Resynced => return self.synced.mark(0),
        };
        if claims_of(pod).next().is_none() {
            return;
        }
        let Some(node) = node_name(pod).map(Key::from) else { return };
        let (key, mut pods) = (Key::from(key_of(&pod.metadata)), self.pods.lock());
        if uses {
            if !pods.entry(Arc::clone(&node)).or_default().insert(key) {
                return;
            }
        } else {
            let Some(on_node) = pods.get_mut(&node) else { return };
            if !on_node.remove(&key) {
                return;
            }
            if on_node.is_empty() {
                pods.remove(&node);
            }
        }
        keys.push(node);
    }

    fn on_attachment(&self, event: &InformerEvent<VolumeAttachment>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Resynced => self.synced.mark(1),
            event => {
                self.begun.notify_one();
                let news = self.attachments.lock().shown(event).map(|of| Key::from(of.spec.node_name.as_str()));
                keys.extend(news);
            }
        }
    }

    /// The attachments of a node.
    fn known(&self, node: &str) -> Vec<Arc<VolumeAttachment>> {
        self.attachments.lock().all().filter(|of| of.spec.node_name == node).cloned().collect()
    }

    /// The volume of a claim; `None` if the cache does not show it as bound yet.
    fn volume_of(&self, pod: &Pod, claim: &str) -> Option<Arc<PersistentVolume>> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let claim = self.watches.claims.informer().get(&format!("{namespace}/{claim}"))?;
        self.watches.volumes.informer().get(claim.spec.as_ref()?.volume_name.as_deref()?)
    }

    /// The attachments that a node's pods need, by name, and whether that list is complete.
    fn wanted(&self, node: &str) -> (BTreeMap<String, Wanted>, bool) {
        let keys: Vec<Key> = self.pods.lock().get(node).into_iter().flatten().cloned().collect();
        let (mut wanted, mut is_whole) = (BTreeMap::new(), true);
        for pod in keys.iter().filter_map(|key| self.watches.pods.informer().get(key)) {
            for claim in claims_of(&pod) {
                let Some(volume) = self.volume_of(&pod, &claim) else {
                    is_whole = false;
                    continue;
                };
                let Some(attachment) = attachment(&volume, node) else { continue };
                let driver = self.watches.csi_drivers.informer().get(&attachment.spec.attacher);
                if is_attachable(driver.as_ref().map(|driver| &driver.spec)) {
                    let name = attachment.metadata.name.clone().unwrap_or_default();
                    wanted.insert(name, Wanted { attachment, volume, pod: Arc::clone(&pod) });
                }
            }
        }
        (wanted, is_whole)
    }

    /// Another node that holds a volume which allows only one node.
    fn other(&self, volume: &PersistentVolume, node: &str) -> Option<String> {
        if is_shared(volume) {
            return None;
        }
        let all = self.attachments.lock();
        let has = |of: &&Arc<VolumeAttachment>| {
            of.spec.source.persistent_volume_name == volume.metadata.name && of.spec.node_name != node
        };
        all.all().find(has).map(|of| of.spec.node_name.clone())
    }

    /// The name of an attachment's volume in the status of nodes.
    fn volume_name(&self, of: &VolumeAttachment) -> Option<String> {
        let volume = self.watches.volumes.informer().get(of.spec.source.persistent_volume_name.as_deref()?)?;
        name_on_nodes(&volume)
    }
}

impl Reconciler for Attachments {
    const NAME: &'static str = "volumeattachments";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (attachments, drivers, nodes) = (Arc::clone(self), Arc::clone(self), Arc::clone(self));
        vec![
            self.of_pods(),
            feed(self.watches.attachments.subscribe(), move |event, keys| attachments.on_attachment(event, keys)),
            feed(self.watches.csi_nodes.subscribe(), move |event, _| drivers.on_driver(event)),
            feed(self.watches.nodes.subscribe(), move |event, keys| nodes.on_node(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.pods.lock().contains_key(key)
            || !self.known(key).is_empty()
            || self.watches.nodes.informer().get(key).is_some()
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        self.watches.nodes.informer().synced().await;
        self.watches.volumes.informer().synced().await;
        self.watches.claims.informer().synced().await;
        self.watches.csi_drivers.informer().synced().await;
        let node = self.watches.nodes.informer().get(&key);
        let now = Timestamp::now();
        let restarted = self.starts.replacement(&key, node.as_deref().and_then(unready_since), now);
        // Even if the Node object is gone: the node may be alive and about to register again.
        let (wanted, is_whole) = self.wanted(&key);
        let mut again = (!is_whole).then_some(AGAIN);
        let mut sooner = |time: Duration| again = Some(again.map_or(time, |known| known.min(time)));
        let known = self.known(&key);
        for old in known.iter().filter(|old| is_own(old)) {
            let name = old.metadata.name.as_deref().unwrap_or_default();
            // While a claim is unresolved, any volume may belong to it.
            if wanted.contains_key(name) || !is_whole || old.metadata.deletion_timestamp.is_some() {
                continue;
            }
            let volume = self.volume_name(old).unwrap_or_default();
            match detached_from(node.as_deref(), &volume, restarted, now) {
                Some(Duration::ZERO) => drop(self.writer.delete(&**old, DeleteOptions::default()).await?),
                Some(time) => sooner(time),
                None => {}
            }
        }
        let mut held = BTreeSet::new();
        let reported = self.held.lock().remove(&key).unwrap_or_default();
        for (name, Wanted { attachment, volume, pod }) in &wanted {
            if node.is_none() || known.iter().any(|old| old.metadata.name.as_ref() == Some(name)) {
                continue;
            }
            if let Some(other) = self.other(volume, &key) {
                if !reported.contains(name) {
                    let volume = volume.metadata.name.as_deref().unwrap_or_default();
                    let why = format!(
                        "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to node {other} and can't be attached to another"
                    );
                    self.writer.note(&**pod, EventType::Warning, "FailedAttachVolume", &why);
                }
                held.insert(name.clone());
                sooner(AGAIN);
                continue;
            }
            let made = self.writer.create(None, attachment).await?;
            self.attachments.lock().wrote(Arc::new(made), Instant::now());
        }
        if !held.is_empty() {
            self.held.lock().insert(Arc::clone(&key), held);
        }
        if let Some(node) = &node {
            let is_attached = |of: &&Arc<VolumeAttachment>| of.status.as_ref().is_some_and(|status| status.attached);
            let volumes = attached(known.iter().filter(is_attached).filter_map(|of| self.volume_name(of)).collect());
            let before = node.status.as_ref().and_then(|status| status.volumes_attached.as_ref());
            if before != volumes.as_ref() {
                let mut next = (**node).clone();
                next.status.get_or_insert_default().volumes_attached.clone_from(&volumes);
                self.writer.update_status(&next).await?;
                let is_new = |name: &String| {
                    let has = |all: Option<&Vec<AttachedVolume>>| all.into_iter().flatten().any(|of| of.name == *name);
                    has(volumes.as_ref()) && !has(before)
                };
                for Wanted { volume, pod, .. } in wanted.values() {
                    if name_on_nodes(volume).as_ref().is_some_and(is_new) {
                        let name = volume.metadata.name.as_deref().unwrap_or_default();
                        let message = format!("AttachVolume.Attach succeeded for volume {name:?}");
                        self.writer.note(&**pod, EventType::Normal, "SuccessfulAttachVolume", &message);
                    }
                }
            }
        }
        Ok(match again {
            Some(time) => Next::After(time),
            None if !self.exists(&key) => {
                self.starts.forget(&key);
                Next::Gone
            }
            None => Next::Settled,
        })
    }
}

/// Whether two versions of a node are equal in everything that affects its volumes, as most are.
fn is_same(one: &Node, other: &Node) -> bool {
    let is_ready = |node: &Node| {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    };
    let (one_status, other_status) = (one.status.as_ref(), other.status.as_ref());
    one.metadata.uid == other.metadata.uid
        && one.spec == other.spec
        && is_ready(one) == is_ready(other)
        && one_status.and_then(|of| of.volumes_in_use.as_ref())
            == other_status.and_then(|of| of.volumes_in_use.as_ref())
        && one_status.and_then(|of| of.volumes_attached.as_ref())
            == other_status.and_then(|of| of.volumes_attached.as_ref())
}
