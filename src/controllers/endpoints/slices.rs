//! Writes the EndpointSlices that [`core`](super::core) plans, one service at a time.
//!
//! A pod's event finds its Services through an index on one label of their selectors, so the cost depends on neither
//! the number of Services nor that of pods.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;

use super::core::{self, Plan};
use super::topology::{self, Capacity, Zones};
use crate::index::Index;
use crate::ownership::{Labels, key_of};
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::{DeleteOptions, Deleted, InformerEvent};
use phalanx_scheduler::state::ZONE_LABEL;

/// When to reconcile a Service again whose slice writes the informer has not reported.
const AHEAD_CHECK: Duration = Duration::from_secs(6);

/// The controller of EndpointSlices.
pub struct EndpointSlices {
    writer: Writer,
    watches: Watches,
    services: Mutex<Labelled<Service>>,
    pods: Mutex<Labelled<Pod>>,
    slices: Mutex<Index<EndpointSlice>>,
    /// The nodes that count for automatic topology hints, by name.
    capacities: Mutex<HashMap<String, Capacity>>,
    synced: Synced,
}

/// Objects with an index by label.
struct Labelled<K> {
    index: Index<K>,
    by_label: HashMap<Label, HashSet<Key>>,
}

impl<K> Default for Labelled<K> {
    fn default() -> Self {
        Labelled { index: Index::default(), by_label: HashMap::new() }
    }
}

/// Namespace, key and value.
type Label = (String, String, String);

fn label(namespace: Option<&str>, (key, value): (&String, &String)) -> Label {
    (namespace.unwrap_or_default().to_owned(), key.clone(), value.clone())
}

impl<K> Labelled<K> {
    fn link(&mut self, key: &Key, labels: impl Iterator<Item = Label>) {
        for label in labels {
            self.by_label.entry(label).or_default().insert(Arc::clone(key));
        }
    }

    fn unlink(&mut self, key: &Key, labels: impl Iterator<Item = Label>) {
        for label in labels {
            if let Some(keys) = self.by_label.get_mut(&label) {
                keys.remove(key);
                if keys.is_empty() {
                    self.by_label.remove(&label);
                }
            }
        }
    }
}

fn labels_of(pod: &Pod) -> impl Iterator<Item = Label> {
    let namespace = pod.metadata.namespace.as_deref();
    pod.metadata.labels.iter().flatten().map(move |pair| label(namespace, pair))
}

/// One label that all pods of the Service have.
fn label_of(service: &Service) -> Option<Label> {
    let first = core::selector(service)?.iter().next()?;
    Some(label(service.metadata.namespace.as_deref(), first))
}

impl EndpointSlices {
    pub fn new(writer: Writer, watches: Watches) -> EndpointSlices {
        EndpointSlices {
            writer,
            watches,
            services: Mutex::default(),
            pods: Mutex::default(),
            slices: Mutex::default(),
            capacities: Mutex::default(),
            synced: Synced::of(4),
        }
    }

    fn on_service(&self, event: &InformerEvent<Service>, keys: &mut Vec<Key>) {
        let mut services = self.services.lock();
        match event {
            InformerEvent::Applied { new, .. } => {
                let key: Key = key_of(&new.metadata).into();
                let old = services.index.get(&key).and_then(|old| label_of(old));
                services.index.applied(new);
                services.unlink(&key, old.into_iter());
                services.link(&key, label_of(new).into_iter());
                keys.push(key);
            }
            InformerEvent::Deleted(old) => {
                let key: Key = key_of(&old.metadata).into();
                services.index.deleted(old);
                if !services.index.contains(&key) {
                    services.unlink(&key, label_of(old).into_iter());
                }
                keys.push(key);
            }
            InformerEvent::Resynced => self.synced.mark(0),
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                let key: Key = key_of(&new.metadata).into();
                let mut pods = self.pods.lock();
                let old = pods.index.get(&key).cloned();
                if !pods.index.applied(new) {
                    return;
                }
                if let Some(old) = &old {
                    if core::shown(old) == core::shown(new) {
                        return;
                    }
                    pods.unlink(&key, labels_of(old));
                }
                pods.link(&key, labels_of(new));
                drop(pods);
                self.concerned(new, keys);
                if let Some(old) = old.filter(|old| old.metadata.labels != new.metadata.labels) {
                    self.concerned(&old, keys);
                }
            }
            InformerEvent::Deleted(old) => {
                let key: Key = key_of(&old.metadata).into();
                let mut pods = self.pods.lock();
                let known = pods.index.get(&key).cloned();
                pods.index.deleted(old);
                if let Some(known) = known.filter(|_| !pods.index.contains(&key)) {
                    pods.unlink(&key, labels_of(&known));
                }
                drop(pods);
                self.concerned(old, keys);
            }
            InformerEvent::Resynced => self.synced.mark(1),
        }
    }

    /// The services that select the pod.
    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        let services = self.services.lock();
        for label in labels_of(pod) {
            for key in services.by_label.get(&label).into_iter().flatten() {
                let selector = services.index.get(key).and_then(|service| core::selector(service));
                if selector.is_some_and(|selector| core::selects(selector, pod.metadata.labels.as_ref())) {
                    keys.push(Arc::clone(key));
                }
            }
        }
    }

    fn on_slice(&self, event: &InformerEvent<EndpointSlice>, keys: &mut Vec<Key>) {
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(2);
        }
        keys.extend(self.slices.lock().shown(event).and_then(|slice| core::owner(slice)).map(Key::from));
    }

    fn on_node(&self, event: &InformerEvent<Node>, keys: &mut Vec<Key>) {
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
            let services = self.services.lock();
            let concerned = services.index.all().filter(|service| topology::is_auto(service));
            keys.extend(concerned.map(|service| Key::from(key_of(&service.metadata))));
        }
    }

    fn selected(&self, service: &Service, selector: &Labels) -> Vec<Arc<Pod>> {
        let pods = self.pods.lock();
        let keys = label_of(service).and_then(|label| pods.by_label.get(&label));
        let candidates = keys.into_iter().flatten().filter_map(|key| pods.index.get(key));
        candidates.filter(|pod| core::selects(selector, pod.metadata.labels.as_ref())).cloned().collect()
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
        self.services.lock().index.contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let nodes = self.watches.nodes.informer();
        nodes.synced().await;
        let Some(service) = self.services.lock().index.get(&key).cloned() else { return Ok(Next::Gone) };
        let Some(selector) = core::selector(&service).filter(|_| service.metadata.deletion_timestamp.is_none()) else {
            // Its endpoints are managed externally.
            return Ok(Next::Settled);
        };
        let pods = self.selected(&service, selector);
        let slices = {
            let mut slices = self.slices.lock();
            slices.expire(Instant::now());
            slices.owned_by(service.metadata.uid.as_deref().unwrap_or_default())
        };
        let zone = |node: &str| nodes.get(node)?.metadata.labels.as_ref()?.get(ZONE_LABEL).cloned();
        let zones = match topology::is_auto(&service) {
            true => topology::zones(self.capacities.lock().values()),
            false => Zones::new(),
        };
        let plan = core::plan_with_zones(&service, &pods, &zone, &slices, &zones);
        if !plan.is_empty() {
            self.carry_out(plan).await?;
        }
        Ok(if self.slices.lock().is_ahead() { Next::After(AHEAD_CHECK) } else { Next::Settled })
    }
}
