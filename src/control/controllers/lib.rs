//! The controllers, which run on the leader together with the scheduler and drive the cluster toward its desired state.
//!
//! ```text
//!   control (leader only)
//!   ├── scheduler
//!   └── controllers (one_for_one)
//!       ├── deployments       a kind actor; below it `objects`: one supervised actor for each Deployment
//!       ├── replicasets       the same, and so on: one for each line of `CONTROLLERS`
//!       └── ...               `phalanx tree` shows them all
//! ```
//!
//! Each controller has a pure `core` that decides, and a reconciler that carries out the decision. [`reconcile`] is the
//! framework that runs them. To add a controller, implement [`reconcile::Reconciler`] in a new module and add it to
//! `CONTROLLERS`.
//!
//! | shared module | provides |
//! |---|---|
//! | [`watches`] | one informer per kind |
//! | [`index`] | a controller's cache, including its own writes |
//! | `labels` | pods and selectors by label |
//! | [`ownership`] | controller references and selectors |
//! | `writer` | API writes and events |
//! | `members` | adopting, creating and deleting a workload's pods |
//! | [`revisions`] | the template history of StatefulSets and DaemonSets |
//! | `completions` | the tasks that must not run again in a new pod |
//! | `pauses` | the backoff for replacing finished pods |
//! | `backlog` | the order of work after a start |
//! | `quota_wakeup` | early retries when a quota has capacity again |
//! | `workqueue_metrics` | Prometheus metrics |
#![forbid(unsafe_code)]

pub mod autoscaler;
mod backlog;
pub mod bootstraptokens;
mod classes;
pub mod clusterroles;
mod completions;
pub mod configuration;
pub mod cronjob;
pub mod daemonset;
pub mod definitions;
pub mod deployment;
pub mod deviceclaims;
pub mod disruption;
pub mod endpoints;
pub mod fencing;
pub mod garbage;
pub mod index;
pub mod ingress;
pub mod job;
mod labels;
pub mod loadbalancers;
mod members;
pub mod namespace;
pub mod nodes;
pub mod orphans;
pub mod ownership;
mod pacing;
mod pauses;
pub mod policies;
mod quota_wakeup;
pub mod quotas;
pub mod ranges;
pub mod reconcile;
mod release;
pub mod replicaset;
pub mod replicationcontroller;
pub mod revisions;
pub mod serviceaccounts;
mod starts;
pub mod statefulset;
pub mod volumes;
pub mod watches;
mod workqueue_metrics;
pub mod writer;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use phalanx_actors::{ChildSpec, Strategy, SupervisorSpec};
use phalanx_api::ingress::ProxyChecks;
pub use phalanx_pods as pods;
use tokio::runtime::Handle;
use tokio::sync::watch;

use self::configuration::ConfigFollowers;
use self::reconcile::{Fault, Reconciler, listening_child};
pub use self::release::NodePorts;
use self::watches::Watches;
use self::writer::Writer;
use phalanx_objects::{Recorder, Registry};
use phalanx_scheduler::actor::{SchedulerDeps, scheduler_child};
pub use phalanx_scheduler::profiles::{Candidate, Profile};

/// How many restarts of kind actors `controllers` allows per period. Each rebuilds a controller from the informers.
const INTENSITY: u32 = 10;
const INTENSITY_PERIOD: Duration = Duration::from_secs(10);

/// The dependencies of the leader's actors.
#[derive(Clone)]
pub struct ControlDeps {
    pub registry: Registry,
    pub recorder: Recorder,
    /// The runtime for watches: that of the store, not an actor's thread.
    pub runtime: Handle,
    /// The HTTPS addresses of the servers that hold their lease.
    pub servers: watch::Receiver<BTreeSet<SocketAddr>>,
    /// The CA certificates with which pods verify the API server, as PEM; empty if there are none.
    pub root: watch::Receiver<Arc<str>>,
    /// Queries the resource usage of nodes.
    pub meter: autoscaler::Meter,
    /// Queries custom and external metrics.
    pub adapters: autoscaler::Adapters,
    /// Queries the ports of nodes. Without it, the ports of a release are not checked.
    pub ports: Option<Arc<dyn NodePorts>>,
    /// Finds what the Ingress proxy cannot apply.
    pub ingress_checks: ProxyChecks,
    /// The scheduler profiles of the embedding program.
    pub profiles: Vec<Profile>,
    /// For tests: called with the key before each pass of an object.
    pub fault: Option<Fault>,
}

/// Every controller, with the name of its writes and events, and its constructor. Controllers receive the initial lists
/// in this order, so those that replace lost pods come first.
const CONTROLLERS: &[fn(&Scope) -> ChildSpec] = &[
    |scope| scope.controller("replicaset-controller", replicaset::ReplicaSets::new),
    |scope| scope.controller("node-controller", nodes::Nodes::new),
    |scope| scope.controller("statefulset-controller", statefulset::StatefulSets::new),
    |scope| scope.controller("job-controller", job::Jobs::new),
    |scope| scope.controller("deployment-controller", deployment::Deployments::new),
    |scope| scope.controller("deployment-controller", ConfigFollowers::<Deployment>::new),
    |scope| scope.controller("statefulset-controller", ConfigFollowers::<StatefulSet>::new),
    |scope| scope.controller("daemonset-controller", ConfigFollowers::<DaemonSet>::new),
    |scope| {
        let runtime = scope.deps.runtime.clone();
        let ports = scope.deps.ports.clone();
        scope.controller(phalanx_api::release::CONTROLLER, move |writer, watches| {
            release::Releases::new(writer, watches, ports.clone(), &runtime)
        })
    },
    |scope| scope.controller("cronjob-controller", cronjob::CronJobs::new),
    |scope| {
        let (meter, adapters) = (scope.deps.meter.clone(), scope.deps.adapters.clone());
        scope.controller(autoscaler::COMPONENT, move |writer, watches| {
            autoscaler::Autoscalers::new(writer, watches, meter.clone(), adapters.clone())
        })
    },
    |scope| scope.controller("replication-controller", replicationcontroller::ReplicationControllers::new),
    |scope| scope.controller("daemonset-controller", daemonset::DaemonSets::new),
    |scope| scope.controller("garbage-collector", garbage::GarbageCollector::new),
    |scope| scope.controller("garbage-collector", |writer, _| garbage::OldEvents::new(writer)),
    |scope| scope.controller("pod-garbage-collector", garbage::OldPods::new),
    |scope| scope.controller("namespace-controller", namespace::Namespaces::new),
    |scope| scope.controller("namespace-controller", |writer, _| namespace::Strays::new(writer)),
    |scope| scope.controller("customresourcedefinition-controller", |writer, _| definitions::Definitions::new(writer)),
    |scope| scope.controller("node-controller", fencing::DefaultFencing::new),
    |scope| scope.controller("pod-garbage-collector", orphans::Orphans::new),
    |scope| scope.controller("endpointslice-controller", endpoints::EndpointSlices::new),
    |scope| scope.controller("endpointslicemirroring-controller", endpoints::MirroredEndpoints::new),
    |scope| scope.controller("endpoint-controller", endpoints::LegacyEndpoints::new),
    |scope| {
        let servers = scope.deps.servers.clone();
        scope.controller("kube-apiserver", move |writer, watches| {
            endpoints::ApiService::new(writer, watches, servers.clone())
        })
    },
    |scope| scope.controller("dns-controller", endpoints::DnsService::new),
    |scope| scope.controller("resourcequota-controller", quotas::Quotas::new),
    |scope| {
        let checks = scope.deps.ingress_checks;
        scope.controller("ingress-controller", move |writer, watches| ingress::Ingresses::new(writer, watches, checks))
    },
    |scope| scope.controller("ingress-controller", ingress::Hosts::new),
    |scope| scope.controller("service-controller", loadbalancers::LoadBalancers::new),
    |scope| scope.controller("service-cidr-controller", |writer, _| ranges::Ranges::new(writer)),
    |scope| {
        let root = scope.deps.root.clone();
        scope.controller("service-account-controller", move |writer, watches| {
            serviceaccounts::ServiceAccounts::new(writer, watches, root.clone())
        })
    },
    |scope| {
        let root = scope.deps.root.clone();
        scope.controller("token-controller", move |writer, watches| {
            serviceaccounts::AccountTokens::new(writer, watches, root.clone())
        })
    },
    |scope| scope.controller("token-cleaner", bootstraptokens::BootstrapTokens::new),
    |scope| scope.controller("persistentvolume-controller", volumes::Claims::new),
    |scope| scope.controller("persistentvolume-controller", volumes::Volumes::new),
    |scope| scope.controller("ephemeral-volume-controller", volumes::EphemeralVolumes::new),
    |scope| scope.controller("attachdetach-controller", volumes::Attachments::new),
    |scope| scope.controller("volumeattributesclass-protection-controller", volumes::AttributesClasses::new),
    |scope| scope.controller("resource-claim-controller", deviceclaims::PodClaims::new),
    |scope| scope.controller("resource-claim-controller", deviceclaims::DeviceClaims::new),
    |scope| scope.controller("clusterrole-aggregation-controller", clusterroles::ClusterRoles::new),
    |scope| scope.controller("disruption-controller", disruption::Budgets::new),
    |scope| scope.controller("disruption-controller", disruption::SparedPods::new),
    |scope| scope.controller("validatingadmissionpolicy-status-controller", policies::PolicyTypes::new),
];

/// The shared inputs of the controllers.
struct Scope {
    deps: ControlDeps,
    watches: Watches,
}

impl Scope {
    /// A kind actor whose writes are attributed to `component`. `make` runs again after each restart.
    fn controller<R: Reconciler>(
        &self,
        component: &'static str,
        make: impl Fn(Writer, Watches) -> R + Send + Sync + 'static,
    ) -> ChildSpec {
        let (registry, recorder) = (self.deps.registry.clone(), self.deps.recorder.clone());
        let watches = self.watches.clone();
        let begin = move || make(Writer::new(registry.clone(), recorder.clone(), component), watches.clone());
        listening_child(begin, self.deps.fault.clone(), self.deps.registry.metrics(), &self.watches.room)
    }
}

/// The scheduler and the controllers, as children of one term's `control` supervisor, and their watches. Everything
/// stops when these children are stopped and dropped.
pub fn control_children(deps: &ControlDeps) -> (Vec<ChildSpec>, Watches) {
    children_with(Watches::start(&deps.registry, &deps.runtime), deps)
}

/// Like [`control_children`], but the watches have [lean](watches::Hub::lean_pods) pods. Servers use this.
pub fn lean_control_children(deps: &ControlDeps) -> (Vec<ChildSpec>, Watches) {
    let pods = watches::Hub::lean_pods(&deps.registry, &deps.runtime);
    children_with(Watches::with_pods(pods, &deps.registry, &deps.runtime), deps)
}

fn children_with(watches: Watches, deps: &ControlDeps) -> (Vec<ChildSpec>, Watches) {
    let (pods, nodes, claims) = (watches.pods.clone(), watches.nodes.clone(), watches.claims.clone());
    let (volumes, classes) = (watches.volumes.clone(), watches.classes.clone());
    let (csi_drivers, csi_nodes) = (watches.csi_drivers.clone(), watches.csi_nodes.clone());
    let csi_capacities = watches.csi_capacities.clone();
    let (namespaces, budgets) = (watches.namespaces.clone(), watches.budgets.clone());
    let configs = watches.scheduler_profiles.clone();
    let (device_claims, device_classes) = (watches.device_claims.clone(), watches.device_classes.clone());
    let device_slices = watches.device_slices.clone();
    let scheduler = scheduler_child(SchedulerDeps {
        registry: deps.registry.clone(),
        objects: Arc::new(deps.registry.clone()),
        recorder: deps.recorder.clone(),
        runtime: deps.runtime.clone(),
        pods: Arc::new(move || pods.subscribe()),
        nodes: Arc::new(move || nodes.subscribe()),
        claims: Arc::new(move || claims.subscribe()),
        volumes: Arc::new(move || volumes.subscribe()),
        classes: Arc::new(move || classes.subscribe()),
        csi_drivers: Arc::new(move || csi_drivers.subscribe()),
        csi_nodes: Arc::new(move || csi_nodes.subscribe()),
        csi_capacities: Arc::new(move || csi_capacities.subscribe()),
        device_claims: Arc::new(move || device_claims.subscribe()),
        device_classes: Arc::new(move || device_classes.subscribe()),
        device_slices: Arc::new(move || device_slices.subscribe()),
        namespaces: Arc::new(move || namespaces.subscribe()),
        budgets: Arc::new(move || budgets.subscribe()),
        configs: Arc::new(move || configs.subscribe()),
        profiles: deps.profiles.clone(),
    });
    let scope = Scope { deps: deps.clone(), watches: watches.clone() };
    let controllers = ChildSpec::supervisor("controllers", move || {
        let spec = SupervisorSpec::new("controllers", Strategy::OneForOne).intensity(INTENSITY, INTENSITY_PERIOD);
        CONTROLLERS.iter().fold(spec, |spec, controller| spec.child(controller(&scope)))
    });
    (vec![scheduler, controllers], watches)
}

#[cfg(test)]
mod tests;
