//! One informer per kind, shared by all controllers and the scheduler, so that each object is decoded once. With very
//! many objects, the informer drops the decoded form of those that are not in use, and decodes them again on demand.
//!
//! A hub passes each event to all subscribers, in order. Queues are bounded; a full one blocks the hub and behind it
//! the informer, whose buffer is the store's history. A closed subscriber is dropped.
//!
//! A new subscriber first gets all existing objects, then `Resynced`, then each change. New subscribers are served one
//! at a time in order of arrival, so on a new leader the scheduler has all pods before the controllers do; existing
//! subscribers keep getting events meanwhile.
//!
//! [`Watches`] lasts for one term: dropping it and all receivers ends its tasks. Objects that a server has
//! [preloaded](read_ahead) are not decoded again in that term.

use std::any::{Any, TypeId};
use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Secret,
    Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;

use super::endpoints::core::LEGACY_MANAGED_BY;
use super::loadbalancers::{POOL, POOL_NAMESPACE, VIRTUAL_IP};
use super::quota_wakeup::Room;
use super::reconcile::{Feed, Key, Ready};
use super::serviceaccounts::{DEFAULT, ROOT_CERTIFICATE, SECRET_TYPE};
use phalanx_api::failover::{SETTINGS_NAME, SETTINGS_NAMESPACE};
use phalanx_api::{FieldSelector, LabelSelector};
use phalanx_network::dns::settings;
use phalanx_objects::{
    AnyEvent, AnyInformer, ApiObject, BOOTSTRAP_TOKEN_NAMESPACE, BOOTSTRAP_TOKEN_TYPE, Informer, InformerEvent,
    InformerEvents, InformerOptions, ReadAhead, Registry,
};
use phalanx_scheduler::profiles;

/// The capacity of one subscriber's queue.
const QUEUE_EVENTS: usize = 1_024;
/// How many events are buffered for a new subscriber during its initial list. Beyond that, all subscribers wait until
/// it has caught up.
const MISSED_EVENTS_MAX: usize = 65_536;
/// The number of events that a feed reads in one batch.
const BATCH_EVENTS: usize = 256;

/// The kinds that are watched from the start of a term, because several controllers or pods depend on them. Others are
/// watched on demand, through [`Watches::of`].
#[derive(Clone)]
pub struct Watches {
    pub pods: Hub<Pod>,
    pub nodes: Hub<Node>,
    pub replica_sets: Hub<ReplicaSet>,
    pub deployments: Hub<Deployment>,
    pub jobs: Hub<Job>,
    pub cron_jobs: Hub<CronJob>,
    pub autoscalers: Hub<HorizontalPodAutoscaler>,
    pub replication_controllers: Hub<ReplicationController>,
    pub stateful_sets: Hub<StatefulSet>,
    pub daemon_sets: Hub<DaemonSet>,
    pub revisions: Hub<ControllerRevision>,
    pub namespaces: Hub<Namespace>,
    pub services: Hub<Service>,
    pub endpoint_slices: Hub<EndpointSlice>,
    /// The Endpoints that users wrote, as opposed to this cluster's controllers.
    pub manual_endpoints: Hub<Endpoints>,
    pub claims: Hub<PersistentVolumeClaim>,
    pub volumes: Hub<PersistentVolume>,
    pub classes: Hub<StorageClass>,
    pub attachments: Hub<VolumeAttachment>,
    /// CSI drivers, the nodes that have them, and their reported capacity.
    pub csi_drivers: Hub<CSIDriver>,
    pub csi_nodes: Hub<CSINode>,
    pub csi_capacities: Hub<CSIStorageCapacity>,
    pub device_claims: Hub<ResourceClaim>,
    pub device_claim_templates: Hub<ResourceClaimTemplate>,
    pub device_classes: Hub<DeviceClass>,
    pub device_slices: Hub<ResourceSlice>,
    pub ingresses: Hub<Ingress>,
    pub ingress_classes: Hub<IngressClass>,
    pub accounts: Hub<ServiceAccount>,
    /// Only the Secrets with service account tokens.
    pub account_tokens: Hub<Secret>,
    /// Only the bootstrap token Secrets in `kube-system`.
    pub bootstrap_tokens: Hub<Secret>,
    /// The default ServiceAccount of each namespace.
    pub default_accounts: Hub<ServiceAccount>,
    /// The ConfigMap with the CA certificate in each namespace.
    pub root_certificates: Hub<ConfigMap>,
    /// The ConfigMap with the addresses for load balancers, and any others with its name.
    pub balancer_pools: Hub<ConfigMap>,
    /// The ConfigMap with the virtual IP of the API, and no other.
    pub(crate) virtual_ip: Hub<ConfigMap>,
    /// The ConfigMap with the scheduler's profiles, and no other.
    pub scheduler_profiles: Hub<ConfigMap>,
    /// The ConfigMap with the failover settings, and no other.
    pub failover_settings: Hub<ConfigMap>,
    /// The ConfigMap with the DNS settings, and no other.
    pub(crate) dns_settings: Hub<ConfigMap>,
    pub budgets: Hub<PodDisruptionBudget>,
    /// The pods of silent nodes that still accept connections.
    #[doc(hidden)]
    pub answers: crate::nodes::Answers,
    /// Wakes objects whose writes a quota rejected.
    pub(crate) room: Room,
    others: Arc<Others>,
}

/// The hubs of the kinds that have no field in [`Watches`].
struct Others {
    registry: Registry,
    runtime: Handle,
    /// Each is the [`Hub`] of its type.
    hubs: Mutex<HashMap<TypeId, Box<dyn Any + Send + Sync>>>,
}

impl Watches {
    /// Starts to watch, on `runtime`.
    pub fn start(registry: &Registry, runtime: &Handle) -> Watches {
        Watches {
            pods: Hub::start(registry, runtime),
            nodes: Hub::start(registry, runtime),
            replica_sets: Hub::start(registry, runtime),
            deployments: Hub::start(registry, runtime),
            jobs: Hub::start(registry, runtime),
            cron_jobs: Hub::start(registry, runtime),
            autoscalers: Hub::start(registry, runtime),
            replication_controllers: Hub::start(registry, runtime),
            stateful_sets: Hub::start(registry, runtime),
            daemon_sets: Hub::start(registry, runtime),
            revisions: Hub::start(registry, runtime),
            namespaces: Hub::start(registry, runtime),
            services: Hub::start(registry, runtime),
            endpoint_slices: Hub::start(registry, runtime),
            manual_endpoints: Hub::start_with(registry, runtime, manual_endpoints()),
            claims: Hub::start(registry, runtime),
            volumes: Hub::start(registry, runtime),
            classes: Hub::start(registry, runtime),
            attachments: Hub::start(registry, runtime),
            csi_drivers: Hub::start(registry, runtime),
            csi_nodes: Hub::start(registry, runtime),
            csi_capacities: Hub::start(registry, runtime),
            device_claims: Hub::start(registry, runtime),
            device_claim_templates: Hub::start(registry, runtime),
            device_classes: Hub::start(registry, runtime),
            device_slices: Hub::start(registry, runtime),
            ingresses: Hub::start(registry, runtime),
            ingress_classes: Hub::start(registry, runtime),
            accounts: Hub::start(registry, runtime),
            account_tokens: Hub::start_with(registry, runtime, secrets(registry, SECRET_TYPE)),
            bootstrap_tokens: Hub::start_with(registry, runtime, bootstrap_tokens(registry)),
            default_accounts: Hub::start_named(registry, runtime, DEFAULT),
            root_certificates: Hub::start_named(registry, runtime, ROOT_CERTIFICATE),
            balancer_pools: Hub::start_named(registry, runtime, POOL),
            virtual_ip: Hub::start_with(registry, runtime, one(POOL_NAMESPACE, VIRTUAL_IP)),
            scheduler_profiles: Hub::start_with(registry, runtime, one(profiles::CONFIG_NAMESPACE, profiles::CONFIG)),
            failover_settings: Hub::start_with(registry, runtime, one(SETTINGS_NAMESPACE, SETTINGS_NAME)),
            dns_settings: Hub::start_with(registry, runtime, one(settings::NAMESPACE, settings::NAME)),
            budgets: Hub::start(registry, runtime),
            answers: crate::nodes::Answers::default(),
            room: Room::default(),
            others: Arc::new(Others { registry: registry.clone(), runtime: runtime.clone(), hubs: Mutex::default() }),
        }
    }

    /// The hub of a kind that has no field here. The first call starts the watch, and later calls share it. Do not use
    /// it for kinds with thousands of objects, such as Secret and ConfigMap; add a field with a selector instead.
    pub fn of<K: ApiObject>(&self) -> Hub<K> {
        let Others { registry, runtime, hubs } = &*self.others;
        let mut hubs = hubs.lock();
        let hub = hubs.entry(TypeId::of::<K>()).or_insert_with(|| Box::new(Hub::<K>::start(registry, runtime)));
        hub.downcast_ref::<Hub<K>>().expect("invariant: each hub is stored under its own type").clone()
    }
}

/// The kinds that a follower preloads: those with many objects that are watched here without a selector.
pub fn read_ahead() -> ReadAhead {
    let workloads = ReadAhead::default().and::<Pod>().and::<ReplicaSet>().and::<Deployment>().and::<Job>();
    let workloads = workloads.and::<StatefulSet>().and::<ControllerRevision>().and::<Node>().and::<Namespace>();
    let services = workloads.and::<Service>().and::<EndpointSlice>().and::<ServiceAccount>();
    services.and::<PersistentVolumeClaim>().and::<PersistentVolume>()
}

fn manual_endpoints() -> InformerOptions {
    let label = LabelSelector::parse(&format!("!{LEGACY_MANAGED_BY}"));
    InformerOptions { label: label.expect("invariant: a constant selector"), ..InformerOptions::default() }
}

fn one(namespace: &str, name: &str) -> InformerOptions {
    InformerOptions {
        namespace: Some(namespace.to_owned()),
        field: FieldSelector::name(name),
        ..InformerOptions::default()
    }
}

fn bootstrap_tokens(registry: &Registry) -> InformerOptions {
    let namespace = Some(BOOTSTRAP_TOKEN_NAMESPACE.to_owned());
    InformerOptions { namespace, ..secrets(registry, BOOTSTRAP_TOKEN_TYPE) }
}

/// The Secrets of a type.
fn secrets(registry: &Registry, secret_type: &str) -> InformerOptions {
    let of_type =
        |kind| FieldSelector::parse(kind, &format!("type={secret_type}")).expect("invariant: a constant selector");
    let field = registry.kinds().by_kind("", "v1", "Secret").map(|kind| of_type(kind)).unwrap_or_default();
    InformerOptions { field, ..InformerOptions::default() }
}

/// The shared watch of one kind.
pub struct Hub<K> {
    shared: Arc<Shared>,
    informer: Informer<K>,
    _task: Arc<Abort>,
}

struct Shared {
    /// The subscribers that wait for their initial list; at most one per starting actor.
    joining: Mutex<VecDeque<mpsc::Sender<AnyEvent>>>,
    joined: Notify,
}

impl Shared {
    fn join(&self) -> mpsc::Receiver<AnyEvent> {
        let (sender, receiver) = mpsc::channel(QUEUE_EVENTS);
        self.joining.lock().push_back(sender);
        self.joined.notify_one();
        receiver
    }
}

struct Abort(AbortHandle);

impl Drop for Abort {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<K> Clone for Hub<K> {
    fn clone(&self) -> Self {
        Hub { shared: Arc::clone(&self.shared), informer: self.informer.clone(), _task: Arc::clone(&self._task) }
    }
}

impl<K: ApiObject> Hub<K> {
    pub fn start(registry: &Registry, runtime: &Handle) -> Hub<K> {
        Hub::start_with(registry, runtime, InformerOptions::default())
    }

    /// Only objects of one name, in all namespaces.
    fn start_named(registry: &Registry, runtime: &Handle, name: &str) -> Hub<K> {
        Hub::start_with(
            registry,
            runtime,
            InformerOptions { field: FieldSelector::name(name), ..InformerOptions::default() },
        )
    }

    fn start_with(registry: &Registry, runtime: &Handle, options: InformerOptions) -> Hub<K> {
        let _entered = runtime.enter();
        let (informer, events) = Informer::start(registry, options);
        let (shared, task) = begin(informer.untyped(), events.untyped(), runtime);
        Hub { shared, informer, _task: task }
    }

    /// Subscribes to all existing objects, then `Resynced`, then each change.
    pub fn subscribe(&self) -> InformerEvents<K> {
        InformerEvents::of(self.shared.join())
    }

    /// The underlying cache.
    pub fn informer(&self) -> &Informer<K> {
        &self.informer
    }
}

// The code below passes events on without knowing their type. `feed` restores it.

/// Starts forwarding an informer's events to subscribers.
fn begin(informer: &AnyInformer, events: mpsc::Receiver<AnyEvent>, runtime: &Handle) -> (Arc<Shared>, Arc<Abort>) {
    let shared = Arc::new(Shared { joining: Mutex::default(), joined: Notify::new() });
    let task = phalanx_actors::spawn_linked(runtime, spread(informer.clone(), events, Arc::clone(&shared)));
    (shared, Arc::new(Abort(task.abort_handle())))
}

/// The delivery of events to a new subscriber. Yields its sender when it has received them all, unless it is closed.
type Newcomer = BoxFuture<'static, Option<mpsc::Sender<AnyEvent>>>;

/// The events for a new subscriber, produced lazily.
type Replay = Box<dyn Iterator<Item = AnyEvent> + Send>;

fn send_replay(newcomer: mpsc::Sender<AnyEvent>, events: Replay) -> Newcomer {
    Box::pin(async move {
        for event in events {
            newcomer.send(event).await.ok()?;
        }
        Some(newcomer)
    })
}

async fn spread(informer: AnyInformer, mut events: mpsc::Receiver<AnyEvent>, shared: Arc<Shared>) {
    let mut subscribers: Vec<mpsc::Sender<AnyEvent>> = Vec::new();
    let mut newcomer: Option<Newcomer> = None;
    let mut missed: Vec<AnyEvent> = Vec::new();
    loop {
        if newcomer.is_none() && informer.is_synced() {
            let next = shared.joining.lock().pop_front();
            newcomer = next.map(|next| {
                // Events that are still queued repeat what the cache already has; receivers compare revisions. This
                // order groups similar pods, which spares the scheduler a scan of all nodes for each.
                let present = informer.in_order().map(|new| AnyEvent::Applied { new, old: None });
                send_replay(next, Box::new(present.chain([AnyEvent::Resynced])))
            });
        }
        let replaying = async {
            match &mut newcomer {
                Some(newcomer) => newcomer.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            event = events.recv(), if missed.len() < MISSED_EVENTS_MAX => {
                let Some(event) = event else { return };
                for subscriber in &subscribers {
                    // A closed subscriber is dropped below.
                    let _ = subscriber.send(event.clone()).await;
                }
                subscribers.retain(|subscriber| !subscriber.is_closed());
                if newcomer.is_some() {
                    missed.push(event);
                }
            }
            replayed = replaying => {
                let missed = mem::take(&mut missed);
                newcomer = match replayed {
                    Some(subscriber) if missed.is_empty() => {
                        subscribers.push(subscriber);
                        None
                    }
                    Some(subscriber) => Some(send_replay(subscriber, Box::new(missed.into_iter()))),
                    None => None,
                };
            }
            () = shared.joined.notified() => {}
        }
    }
}

/// Turns events into keys to reconcile. `on` must update the indexes before it adds a key.
pub fn feed<K: ApiObject>(
    events: InformerEvents<K>,
    mut on: impl FnMut(&InformerEvent<K>, &mut Vec<Key>) + 'static,
) -> Feed {
    fed(events.untyped(), Box::new(move |event, keys| on(&event.typed(), keys)))
}

/// Maps an event to the keys that it affects.
type Keys = Box<dyn FnMut(AnyEvent, &mut Vec<Key>)>;

fn fed(receiver: mpsc::Receiver<AnyEvent>, on: Keys) -> Feed {
    futures::stream::unfold((receiver, on), |(mut receiver, mut on)| async move {
        let mut batch = Vec::new();
        if receiver.recv_many(&mut batch, BATCH_EVENTS).await == 0 {
            return None;
        }
        let mut keys = Vec::new();
        for event in batch {
            on(event, &mut keys);
        }
        keys.sort_unstable();
        keys.dedup();
        Some((keys, (receiver, on)))
    })
    .boxed_local()
}

/// Delays passes until every feed has delivered its initial list. With an incomplete cache, a controller would create
/// pods that already exist.
pub struct Synced {
    feeds: u32,
    done: watch::Sender<u32>,
}

impl Synced {
    /// Waits for `feeds` feeds, numbered from 0.
    pub fn of(feeds: u32) -> Synced {
        Synced { feeds, done: watch::Sender::new(0) }
    }

    pub fn mark(&self, feed: u32) {
        self.done.send_if_modified(|done| {
            let before = *done;
            *done |= 1 << feed;
            *done != before
        });
    }

    pub async fn wait(&self) {
        // The sender is in `self`, so this ends only with all feeds complete.
        until(self.done.subscribe(), self.feeds).await;
    }

    /// Like [`Synced::wait`], but as an owned future, which also resolves if this value is dropped.
    pub fn complete(&self) -> Ready {
        until(self.done.subscribe(), self.feeds).boxed_local()
    }
}

/// Resolves when all feeds are complete, or when the sender is dropped.
async fn until(mut done: watch::Receiver<u32>, feeds: u32) {
    drop(done.wait_for(|done| *done == (1 << feeds) - 1).await);
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::Duration;

    use futures::future::try_join_all;
    use k8s_openapi::api::rbac::v1::ClusterRole;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use phalanx_api::Kinds;
    use phalanx_objects::WriteOptions;
    use phalanx_store::store_of_one;

    use super::*;

    const WITHIN: Duration = Duration::from_secs(60);

    async fn make(registry: &Registry, names: impl Iterator<Item = String>) {
        let (maps, options) = (&registry.api::<ConfigMap>(), &WriteOptions::default());
        let made = names.map(|name| async move {
            let metadata = ObjectMeta { name: Some(name), ..ObjectMeta::default() };
            maps.create(Some("default"), &ConfigMap { metadata, ..ConfigMap::default() }, options).await
        });
        try_join_all(made).await.unwrap();
    }

    /// The names that a subscriber receives up to `last`. The empty name stands for `Resynced`.
    async fn told(subscriber: &mut InformerEvents<ConfigMap>, last: &str) -> HashSet<String> {
        let mut names = HashSet::new();
        while !names.contains(last) {
            let event = tokio::time::timeout(WITHIN, subscriber.recv()).await.expect("an event").expect("a hub");
            names.extend(match event {
                InformerEvent::Applied { new, .. } => new.metadata.name.clone(),
                InformerEvent::Deleted(_) => None,
                InformerEvent::Resynced => Some(String::new()),
            });
        }
        names
    }

    #[tokio::test]
    async fn a_kind_without_a_field_selector_shares_one_watch_among_subscribers() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let watches = Watches::start(&registry, &Handle::current());
        let hubs = [watches.of::<ClusterRole>(), watches.clone().of::<ClusterRole>()];
        assert!(Arc::ptr_eq(&hubs[0].shared, &hubs[1].shared));
        store.shutdown().await;
    }

    #[tokio::test]
    async fn a_subscriber_slow_on_the_initial_list_blocks_no_others_and_misses_no_events() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        make(&registry, (0..=QUEUE_EVENTS).map(|number| format!("old-{number}"))).await;
        let hub = Hub::<ConfigMap>::start(&registry, &Handle::current());
        let mut quick = hub.subscribe();
        let all = told(&mut quick, "").await;
        make(&registry, ["first".to_owned()].into_iter()).await;
        told(&mut quick, "first").await;
        let slow = hub.subscribe().untyped();
        let is_full = async {
            while slow.len() < QUEUE_EVENTS {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(WITHIN, is_full).await.expect("it is being told");
        make(&registry, ["news".to_owned()].into_iter()).await;
        told(&mut quick, "news").await;
        assert_eq!(told(&mut InformerEvents::of(slow), "news").await.len(), all.len() + 2);
        store.shutdown().await;
    }
}
