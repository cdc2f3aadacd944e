//! Writes the EndpointSlices that [`core`](super::core) plans, one service at a time.
//!
//! A pod's event finds its Services, and a Service finds its pods, through indexes by label, so the cost depends on
//! neither the number of Services nor that of other pods.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;

use super::core::{self, Plan};
use super::failover::{Role, Roles};
use super::taken_over::TakenOver;
use super::topology::{self, Capacity, Zones};
use super::turns::Turns;
use crate::index::Index;
use crate::labels::{LabelledPods, Selectors};
use crate::ownership::{Labels, key_of};
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_failover::surge::STANDBY;
use phalanx_objects::{DeleteOptions, Deleted, InformerEvent};
use phalanx_scheduler::state::ZONE_LABEL;

/// When to reconcile a Service again whose slice writes the informer has not reported.
const AHEAD_CHECK: Duration = Duration::from_secs(6);
/// When to reconcile a Service again that withholds traffic from an extra replica.
const ROLES_CHECK: Duration = Duration::from_secs(1);

/// The controller of EndpointSlices.
pub struct EndpointSlices {
    writer: Writer,
    watches: Watches,
    services: Mutex<Index<Service>>,
    selectors: Mutex<Selectors>,
    pods: Mutex<LabelledPods>,
    taken_over: Mutex<TakenOver>,
    slices: Mutex<Index<EndpointSlice>>,
    /// The nodes that count for automatic topology hints, by name.
    capacities: Mutex<HashMap<String, Capacity>>,
    /// The Services with automatic topology hints, which are the only ones that depend on `capacities`.
    automatic: Mutex<BTreeSet<Key>>,
    turns: Turns,
    synced: Synced,
}

impl EndpointSlices {
    pub fn new(writer: Writer, watches: Watches) -> EndpointSlices {
        EndpointSlices {
            writer,
            watches,
            services: Mutex::default(),
            selectors: Mutex::default(),
            pods: Mutex::default(),
            taken_over: Mutex::default(),
            slices: Mutex::default(),
            capacities: Mutex::default(),
            automatic: Mutex::default(),
            turns: Turns::default(),
            synced: Synced::of(4),
        }
    }

    fn on_service(&self, event: &InformerEvent<Service>, keys: &mut Vec<Key>) {
        let service = match event {
            InformerEvent::Applied { new: service, .. } | InformerEvent::Deleted(service) => service,
            InformerEvent::Resynced => return self.synced.mark(0),
        };
        let (key, mut services) = (key_of(&service.metadata), self.services.lock());
        services.follow(event, keys);
        match services.get(&key).and_then(|service| core::selector(service)) {
            Some(selector) => self.selectors.lock().insert(&service.metadata, Some(selector)),
            None => self.selectors.lock().remove(&key),
        }

        if services.get(&key).is_some_and(|service| topology::is_auto(service)) {
            self.automatic.lock().insert(key.into());
        } else {
            self.automatic.lock().remove(key.as_str());
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                let mut pods = self.pods.lock();
                let old = pods.get(&key_of(&new.metadata)).cloned();
                if !pods.applied(new) || old.as_ref().is_some_and(|old| core::shown(old) == core::shown(new)) {
                    return;
                }
                drop(pods);
                if !core::counts(new) && old.as_ref().is_none_or(|old| !core::counts(old)) {
                    return;
                }
                self.concerned(new, keys);
                if let Some(old) = old.filter(|old| old.metadata.labels != new.metadata.labels) {
                    self.concerned(&old, keys);
                }
            }
            InformerEvent::Deleted(old) => {
                self.taken_over.lock().deleted(old, &self.watches);
                self.pods.lock().deleted(old);
                self.concerned(old, keys);
            }
            InformerEvent::Resynced => self.synced.mark(1),
        }
    }

    /// The services that select the pod.
    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        let candidates = self.selectors.lock().candidates(&pod.metadata);
        let services = self.services.lock();
        keys.extend(candidates.into_iter().filter(|key| {
            let selector = services.get(key).and_then(|service| core::selector(service));
            selector.is_some_and(|selector| core::selects(selector, pod.metadata.labels.as_ref()))
        }));
    }

    fn on_slice(&self, event: &InformerEvent<EndpointSlice>, keys: &mut Vec<Key>) {
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(2);
        }
        keys.extend(self.slices.lock().shown(event).and_then(|slice| core::owner(slice)).map(Key::from));
    }

    fn on_node(&self, event: &InformerEvent<Node>, keys: &mut Vec<Key>) {
        let released = self.taken_over.lock().release(&self.watches);
        for pod in released {
            self.concerned(&pod, keys);
        }

        let (node, now) = match event {
            InformerEvent::Applied { new, .. } => (new, topology::capacity(new)),
            InformerEvent::Deleted(old) => (old, None),
            InformerEvent::Resynced => return self.synced.mark(3),
        };
        let name = node.metadata.name.clone().unwrap_or_default();
        let before = match now.clone() {
            Some(now) => self.capacities.lock().insert(name, now),
            None => self.capacities.lock().remove(&name),
        };
        if before != now {
            keys.extend(self.automatic.lock().iter().cloned());
        }
    }

    fn selected(&self, service: &Service, selector: &Labels) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.lock().candidates(&service.metadata, Some(selector));
        pods.retain(|pod| core::selects(selector, pod.metadata.labels.as_ref()));
        pods
    }

    /// The number of pods that a Service selects.
    fn size(&self, key: &str) -> usize {
        let Some(service) = self.services.lock().get(key).cloned() else { return 0 };
        core::selector(&service).map_or(0, |selector| self.selected(&service, selector).len())
    }

    async fn write(&self, key: &str) -> Result<Next, ReconcileError> {
        let Some(service) = self.services.lock().get(key).cloned() else { return Ok(Next::Gone) };
        let Some(selector) = core::selector(&service).filter(|_| service.metadata.deletion_timestamp.is_none()) else {
            // Its endpoints are managed externally.
            return Ok(Next::Settled);
        };
        let mut pods = self.selected(&service, selector);
        let slices = {
            let mut slices = self.slices.lock();
            slices.expire(Instant::now());
            slices.owned_by(service.metadata.uid.as_deref().unwrap_or_default())
        };
        let nodes = self.watches.nodes.informer();
        let zone = |node: &str| nodes.get(node)?.metadata.labels.as_ref()?.get(ZONE_LABEL).cloned();
        let zones = match topology::is_auto(&service) {
            true => topology::zones(self.capacities.lock().values()),
            false => Zones::new(),
        };

        let mut roles = Roles::new(&pods, &self.watches, STANDBY, jiff::Timestamp::now());
        let taken_over = self.taken_over.lock().selected(&service, selector);
        for pod in taken_over {
            roles.set(&pod, Role::Replaced);
            pods.push(pod);
        }

        let plan = core::plan_with_zones(&service, &pods, &zone, &slices, &zones, &roles);
        if !plan.is_empty() {
            self.carry_out(plan).await?;
        }
        if roles.is_provisional() {
            return Ok(Next::After(ROLES_CHECK));
        }
        Ok(if self.slices.lock().is_ahead() { Next::After(AHEAD_CHECK) } else { Next::Settled })
    }

    async fn carry_out(&self, plan: Plan) -> Result<(), Status> {
        let namespace = |slice: &EndpointSlice| slice.metadata.namespace.clone();
        let writes = plan.update.iter().map(async |slice| self.writer.update(slice).await);
        let creations =
            plan.create.iter().map(async |slice| self.writer.create(namespace(slice).as_deref(), slice).await);
        let (updated, created) = futures::join!(try_join_all(writes), try_join_all(creations));
        for slice in updated?.into_iter().chain(created?) {
            self.slices.lock().wrote(Arc::new(slice), Instant::now());
        }
        // Delete last, so that an endpoint that moves is always in some slice.
        let deletions = plan.delete.iter().map(|slice| self.writer.delete(&**slice, DeleteOptions::default()));
        for (slice, result) in plan.delete.iter().zip(join_all(deletions).await) {
            if matches!(result?, Some(Deleted::Removed(_)) | None) {
                self.slices.lock().removed(&slice.metadata, Instant::now());
            }
        }
        Ok(())
    }
}

impl Reconciler for EndpointSlices {
    const NAME: &'static str = "endpointslices";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (services, pods, slices, nodes) = (Arc::clone(self), Arc::clone(self), Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.services.subscribe(), move |event, keys| services.on_service(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
            feed(self.watches.endpoint_slices.subscribe(), move |event, keys| slices.on_slice(event, keys)),
            feed(self.watches.nodes.subscribe(), move |event, keys| nodes.on_node(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.services.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        self.watches.classes_synced().await;
        self.turns.run(self.size(&key), self.write(&key)).await
    }
}
