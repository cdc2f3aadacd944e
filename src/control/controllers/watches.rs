//! One [`Hub`] per kind, shared by all controllers and the scheduler, so that each object is decoded once. With very
//! many objects, the informer drops the decoded form of those that are not in use, and decodes them again on demand.
//!
//! [`Watches`] lasts for one term: dropping it and all receivers ends its tasks. Objects that a server has
//! [preloaded](lean_read_ahead) are not decoded again in that term.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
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
use tokio::sync::mpsc;

use super::endpoints::core::LEGACY_MANAGED_BY;
use super::loadbalancers::{POOL, POOL_NAMESPACE, VIRTUAL_IP};
use super::quota_wakeup::Room;
use super::reconcile::{Feed, Key};
use super::serviceaccounts::{DEFAULT, ROOT_CERTIFICATE, SECRET_TYPE};
use phalanx_api::failover::{SETTINGS_NAME, SETTINGS_NAMESPACE};
use phalanx_api::ingress::hosts;
use phalanx_api::{FieldSelector, LabelSelector};
use phalanx_network::dns::settings;
use phalanx_objects::{
    AnyEvent, ApiObject, BOOTSTRAP_TOKEN_NAMESPACE, BOOTSTRAP_TOKEN_TYPE, InformerEvent, InformerEvents,
    InformerOptions, ReadAhead, Registry,
};
pub use phalanx_objects::{Hub, Synced};
use phalanx_scheduler::profiles;

/// The number of events that a feed reads in one batch.
const BATCH_EVENTS: usize = 256;

/// The kinds that are watched from the start of a term, because several controllers or pods depend on them. Others are
/// watched on demand, through [`Watches::of`].
#[derive(Clone)]
pub struct Watches {
    /// On a server, these are [lean](Hub::lean_pods).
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
    /// The ConfigMap with the owners of hosts, and no other.
    pub(crate) ingress_hosts: Hub<ConfigMap>,
    pub budgets: Hub<PodDisruptionBudget>,
    /// The pods of silent nodes that still accept connections.
    #[doc(hidden)]
    pub answers: crate::nodes::Answers,
    /// The single replicas of silent nodes.
    #[doc(hidden)]
    pub singles: crate::nodes::Singles,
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
        Watches::with_pods(Hub::start(registry, runtime), registry, runtime)
    }

    pub(crate) fn with_pods(pods: Hub<Pod>, registry: &Registry, runtime: &Handle) -> Watches {
        Watches {
            pods,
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
            ingress_hosts: Hub::start_with(registry, runtime, one(hosts::RECORD_NAMESPACE, hosts::RECORD)),
            budgets: Hub::start(registry, runtime),
            singles: crate::nodes::Singles::default(),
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
/// Its pods are lean, for [`lean_control_children`](crate::lean_control_children).
pub fn lean_read_ahead() -> ReadAhead {
    let pods = ReadAhead::default().and_lean_pods();
    let workloads = pods.and::<ReplicaSet>().and::<Deployment>().and::<Job>();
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

#[cfg(test)]
mod tests {
    use k8s_openapi::api::rbac::v1::ClusterRole;
    use phalanx_api::Kinds;
    use phalanx_store::store_of_one;

    use super::*;

    #[tokio::test]
    async fn a_kind_without_a_field_selector_shares_one_watch_among_subscribers() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let watches = Watches::start(&registry, &Handle::current());
        let hubs = [watches.of::<ClusterRole>(), watches.clone().of::<ClusterRole>()];
        assert!(hubs[0].is_same(&hubs[1]));
        store.shutdown().await;
    }
}
