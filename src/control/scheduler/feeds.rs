//! The scheduler's inputs: pods, nodes and everything else that placement depends on, each kind from its own informer.
//!
//! Events are read in batches, each followed by one round of scheduling. Nothing is placed until every kind has
//! delivered its initial list, or pods would get capacity that is already taken. A million pods may be pending, so only
//! the fields that placement needs are kept. Part of the scheduler's actor.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use phalanx_actors::{Ctx, Exit};
use tokio::sync::mpsc;

use super::actor::Scheduler;
use super::fit::Causes;
use super::grants::uses_claims;
use super::profiles::{CONFIG, CONFIG_KEY, CONFIG_NAMESPACE, Profiles, SCHEDULER_NAME, read};
use phalanx_objects::{AnyEvent, ApiObject, EventType, InformerEvent, InformerEvents, ObjectRef};

/// The maximum number of events in one batch.
const BATCH_EVENTS: usize = 1_024;
/// How long events accumulate while many pods are being bound. Waking up for each would cost more than handling it.
const GATHER: Duration = Duration::from_millis(1);

/// The watched kinds. No pod is placed until all are synced.
#[derive(Clone, Copy)]
enum Feed {
    Pods,
    Nodes,
    Claims,
    Volumes,
    Classes,
    CsiDrivers,
    CsiNodes,
    CsiCapacities,
    Namespaces,
    Budgets,
    /// ConfigMaps, including the one with the profiles.
    Configs,
    DeviceClaims,
    DeviceClasses,
    DeviceSlices,
}

const FEEDS: usize = Feed::DeviceSlices as usize + 1;

impl Scheduler {
    pub(super) fn listen(&mut self, ctx: &mut Ctx<Self>) {
        pump((self.deps.configs)(), Scheduler::on_config, ctx);
        pump((self.deps.namespaces)(), Scheduler::on_namespace, ctx);
        pump((self.deps.budgets)(), Scheduler::on_budget, ctx);
        pump((self.deps.nodes)(), Scheduler::on_node, ctx);
        pump((self.deps.classes)(), Scheduler::on_class, ctx);
        pump((self.deps.csi_drivers)(), Scheduler::on_csi_driver, ctx);
        pump((self.deps.csi_nodes)(), Scheduler::on_csi_node, ctx);
        pump((self.deps.csi_capacities)(), Scheduler::on_csi_capacity, ctx);
        pump((self.deps.volumes)(), Scheduler::on_volume, ctx);
        pump((self.deps.claims)(), Scheduler::on_claim, ctx);
        pump((self.deps.device_slices)(), Scheduler::on_device_slice, ctx);
        pump((self.deps.device_classes)(), Scheduler::on_device_class, ctx);
        pump((self.deps.device_claims)(), Scheduler::on_device_claim, ctx);
        pump((self.deps.pods)(), Scheduler::on_pod, ctx);
    }

    /// Whether every feed has delivered its initial list.
    pub(super) fn is_synced(&self) -> bool {
        self.synced == (1 << FEEDS) - 1
    }

    fn on_pod(&mut self, event: InformerEvent<Pod>) -> Causes {
        match event {
            InformerEvent::Applied { new, .. } => self.see(new),
            InformerEvent::Deleted(old) => {
                let Some(uid) = old.metadata.uid.as_deref() else { return Causes::NONE };
                self.leave(uid).with(self.snapshot.remove_pod(uid))
            }
            InformerEvent::Resynced => self.heard_all(Feed::Pods),
        }
    }

    fn see(&mut self, pod: Arc<Pod>) -> Causes {
        let Some(uid) = pod.metadata.uid.as_deref() else { return Causes::NONE };
        let waits = is_waiting(&pod);
        if waits && self.snapshot.is_for(&pod) {
            // A pod that is being bound appears without its node until the watch reports the binding.
            if !self.snapshot.is_accounted(uid) {
                let info = self.read(&pod);
                let nominated = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_ref());
                if let Some(node) = nominated.filter(|_| !self.is_synced()) {
                    self.nominated.push((Arc::clone(&info.uid), node.clone()));
                }
                if uses_claims(&pod) {
                    self.claimants.insert(Arc::clone(&info.uid), pod);
                }
                self.queue.add(info);
            } else if let Some(known) = self.claimants.get_mut(uid) {
                *known = pod;
            }
            return Causes::NONE;
        }
        let eased = self.leave(uid).with(self.snapshot.upsert_pod(&pod));
        if waits {
            let text = |part: &Option<String>| Arc::from(part.as_deref().unwrap_or_default());
            self.unknown_scheduler.insert(Arc::from(uid), (text(&pod.metadata.namespace), text(&pod.metadata.name)));
        }
        eased
    }

    /// Reads a pod from this server's replica, if it is still pending.
    pub(super) fn waiting(&self, uid: &str) -> Option<Pod> {
        let (namespace, name) = match self.queue.get(uid) {
            Some(pod) => (&pod.namespace, &pod.name),
            None => {
                let (namespace, name) = self.unknown_scheduler.get(uid)?;
                (namespace, name)
            }
        };
        let pod = self.deps.objects.pod(namespace, name)?;
        // Another pod may have taken its name.
        (pod.metadata.uid.as_deref() == Some(uid) && is_waiting(&pod)).then_some(pod)
    }

    /// Reloads the profiles. If they are invalid, records an event and keeps the previous ones.
    fn on_config(&mut self, event: InformerEvent<ConfigMap>) -> Causes {
        let (map, text) = match &event {
            InformerEvent::Applied { new, .. } => (new, new.data.as_ref().and_then(|data| data.get(CONFIG_KEY))),
            InformerEvent::Deleted(old) => (old, None),
            InformerEvent::Resynced => return self.heard_all(Feed::Configs),
        };
        if (map.metadata.namespace.as_deref(), map.metadata.name.as_deref()) != (Some(CONFIG_NAMESPACE), Some(CONFIG)) {
            return Causes::NONE;
        }
        let configured = match text.map_or_else(|| Ok(Vec::new()), |text| read(text)) {
            Ok(profiles) => profiles,
            Err(why) => {
                let (about, recorder) = (ObjectRef::of_typed(&**map), &self.deps.recorder);
                recorder.record(&about, EventType::Warning, "InvalidProfiles", &why, SCHEDULER_NAME);
                return Causes::NONE;
            }
        };
        let own = self.deps.profiles.iter().cloned();
        self.snapshot.set_profiles(Profiles::of(configured.into_iter().chain(own)));
        let uids: Vec<Arc<str>> = self.queue.uids().chain(self.unknown_scheduler.keys()).cloned().collect();
        uids.iter().fold(Causes::NONE, |eased, uid| match self.waiting(uid) {
            Some(pod) => eased.with(self.see(Arc::new(pod))),
            None => eased,
        })
    }

    fn on_node(&mut self, event: InformerEvent<Node>) -> Causes {
        match event {
            InformerEvent::Applied { new, .. } => self.snapshot.upsert_node(&new),
            InformerEvent::Deleted(old) => {
                let (name, now_ms) = (old.metadata.name.as_deref().unwrap_or_default(), self.now_ms());
                self.queue.node_gone(name, now_ms);
                self.snapshot.remove_node(name)
            }
            InformerEvent::Resynced => self.heard_all(Feed::Nodes),
        }
    }

    fn on_namespace(&mut self, event: InformerEvent<Namespace>) -> Causes {
        let (namespace, exists) = match event {
            InformerEvent::Applied { new, .. } => (new, true),
            InformerEvent::Deleted(old) => (old, false),
            InformerEvent::Resynced => return self.heard_all(Feed::Namespaces),
        };
        let meta = &namespace.metadata;
        let labels = meta.labels.clone().unwrap_or_default();
        self.snapshot.set_namespace(meta.name.as_deref().unwrap_or_default(), exists.then_some(&labels))
    }

    fn on_budget(&mut self, event: InformerEvent<PodDisruptionBudget>) -> Causes {
        match event {
            InformerEvent::Applied { new, .. } => self.snapshot.upsert_budget(&new),
            InformerEvent::Deleted(old) => self.snapshot.remove_budget(&old),
            InformerEvent::Resynced => self.heard_all(Feed::Budgets),
        }
    }

    fn on_claim(&mut self, event: InformerEvent<PersistentVolumeClaim>) -> Causes {
        let changed = match event {
            InformerEvent::Applied { new, .. } => self.volumes.upsert_claim(&new),
            InformerEvent::Deleted(old) => {
                self.volumes.remove_claim(&old);
                true
            }
            InformerEvent::Resynced => return self.heard_all(Feed::Claims),
        };
        self.reread_volumes(changed)
    }

    fn on_volume(&mut self, event: InformerEvent<PersistentVolume>) -> Causes {
        let changed = match event {
            InformerEvent::Applied { new, .. } => {
                self.snapshot.limits.set_volume(&new);
                self.volumes.upsert_volume(&new)
            }
            InformerEvent::Deleted(old) => {
                self.snapshot.limits.remove_volume(&old);
                self.volumes.remove_volume(&old);
                true
            }
            InformerEvent::Resynced => return self.heard_all(Feed::Volumes),
        };
        self.reread_volumes(changed)
    }

    fn on_class(&mut self, event: InformerEvent<StorageClass>) -> Causes {
        let changed = match event {
            InformerEvent::Applied { new, .. } => self.volumes.upsert_class(&new),
            InformerEvent::Deleted(old) => {
                self.volumes.remove_class(&old);
                true
            }
            InformerEvent::Resynced => return self.heard_all(Feed::Classes),
        };
        self.reread_volumes(changed)
    }

    fn on_csi_driver(&mut self, event: InformerEvent<CSIDriver>) -> Causes {
        let changed = match event {
            InformerEvent::Applied { new, .. } => self.volumes.upsert_driver(&new),
            InformerEvent::Deleted(old) => self.volumes.remove_driver(&old),
            InformerEvent::Resynced => return self.heard_all(Feed::CsiDrivers),
        };
        self.reread_volumes(changed)
    }

    fn on_csi_capacity(&mut self, event: InformerEvent<CSIStorageCapacity>) -> Causes {
        let changed = match event {
            InformerEvent::Applied { new, .. } => self.volumes.upsert_capacity(&new),
            InformerEvent::Deleted(old) => self.volumes.remove_capacity(&old),
            InformerEvent::Resynced => return self.heard_all(Feed::CsiCapacities),
        };
        self.reread_volumes(changed)
    }

    fn on_csi_node(&mut self, event: InformerEvent<CSINode>) -> Causes {
        let changed = match event {
            InformerEvent::Applied { new, .. } => self.snapshot.limits.set_node(&new),
            InformerEvent::Deleted(old) => {
                self.snapshot.limits.remove_node(old.metadata.name.as_deref().unwrap_or_default())
            }
            InformerEvent::Resynced => return self.heard_all(Feed::CsiNodes),
        };
        if changed { Causes::VOLUMES } else { Causes::NONE }
    }

    fn heard_all(&mut self, feed: Feed) -> Causes {
        let was_synced = self.is_synced();
        self.synced |= 1 << feed as usize;

        // The previous leader reserved room for the pods whose claims it had given a node. If another pod took that
        // room now, they would stay pending for good, because a volume cannot move.
        if self.is_synced() && !was_synced {
            self.follow_claims();
            self.queue.prefer_tied_by_volumes();
        }

        Causes::NONE
    }

    /// Rereads the volume requirements of pending pods, once per batch of events.
    fn reread_volumes(&mut self, changed: bool) -> Causes {
        self.volumes_changed |= changed;
        Causes::NONE
    }

    fn on_device_claim(&mut self, event: InformerEvent<ResourceClaim>) -> Causes {
        match event {
            InformerEvent::Applied { new, .. } => self.devices.upsert_claim(&new),
            InformerEvent::Deleted(old) => self.devices.remove_claim(&old),
            InformerEvent::Resynced => return self.heard_all(Feed::DeviceClaims),
        }
        Causes::NONE
    }

    fn on_device_class(&mut self, event: InformerEvent<DeviceClass>) -> Causes {
        match event {
            InformerEvent::Applied { new, .. } => self.devices.upsert_class(&new),
            InformerEvent::Deleted(old) => self.devices.remove_class(&old),
            InformerEvent::Resynced => return self.heard_all(Feed::DeviceClasses),
        }
        Causes::NONE
    }

    fn on_device_slice(&mut self, event: InformerEvent<ResourceSlice>) -> Causes {
        match event {
            InformerEvent::Applied { new, .. } => self.devices.upsert_slice(&new),
            InformerEvent::Deleted(old) => self.devices.remove_slice(&old),
            InformerEvent::Resynced => return self.heard_all(Feed::DeviceSlices),
        }
        Causes::NONE
    }
}

/// Reads events in batches, each followed by one round of scheduling.
fn pump<K: ApiObject>(
    events: InformerEvents<K>,
    on: fn(&mut Scheduler, InformerEvent<K>) -> Causes,
    ctx: &mut Ctx<Scheduler>,
) {
    let on: On = Box::new(move |scheduler, event| on(scheduler, event.typed()));
    pump_after(Duration::ZERO, K::KIND, events.untyped(), on, ctx);
}

/// The handler of a feed's events.
type On = Box<dyn Fn(&mut Scheduler, AnyEvent) -> Causes>;

/// The part of `pump` that does not depend on the kind.
fn pump_after(
    pause: Duration,
    kind: &'static str,
    mut receiver: mpsc::Receiver<AnyEvent>,
    on: On,
    ctx: &mut Ctx<Scheduler>,
) {
    let next = async move {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        let mut batch = Vec::new();
        receiver.recv_many(&mut batch, BATCH_EVENTS).await;
        (batch, receiver)
    };
    ctx.pipe(next, move |scheduler, (batch, receiver), ctx| {
        if batch.is_empty() {
            return ctx.stop(Exit::Error(format!("the watch of {kind}s ended")));
        }
        let mut eased = Causes::NONE;
        for event in batch {
            eased = eased.with(on(scheduler, event));
        }
        scheduler.follow_claims();
        let now_ms = scheduler.now_ms();
        scheduler.queue.eased(eased, now_ms);
        scheduler.work(ctx);
        pump_after(if scheduler.binds_many() { GATHER } else { Duration::ZERO }, kind, receiver, on, ctx);
    });
}

/// Whether a pod is pending: it has no node and no scheduling gate, and is neither finished nor terminating.
fn is_waiting(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    spec.node_name.as_deref().is_none_or(str::is_empty)
        && spec.scheduling_gates.as_ref().is_none_or(Vec::is_empty)
        && phalanx_pods::is_active(pod)
}
