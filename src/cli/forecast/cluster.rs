//! Indexes the facts: which pods form a workload, run on a node, or back a Service. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{
    ContainerStatus, Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::meta::STARTED_BY;
use phalanx_api::service::SERVICE_NAME;
use phalanx_controllers::ownership::controller_of;
use phalanx_failover::taints::is_silent;
use phalanx_pods::class::Objects;
use phalanx_pods::failover::is_reachable;
use phalanx_pods::{is_active, is_leaving, node_name};

use crate::webhooks::Webhooks;
use crate::{Facts, Subject};

/// An index of [`Cluster::replicas`].
pub type ReplicaId = usize;

/// A namespace and a name.
pub type Key<'a> = (&'a str, &'a str);

pub struct Cluster<'a> {
    pub facts: &'a Facts,
    pub replicas: Vec<Replica<'a>>,
    pub by_uid: HashMap<&'a str, ReplicaId>,
    pub by_node: HashMap<&'a str, Vec<ReplicaId>>,
    pub workloads: HashMap<Subject, Vec<ReplicaId>>,
    /// The workloads that should serve, but have no Ready replica now.
    pub unready: BTreeSet<Subject>,
    pub backends: HashMap<Key<'a>, Backends<'a>>,
    pub nodes: BTreeMap<&'a str, &'a Node>,
    pub claims: ByName<'a, PersistentVolumeClaim>,
    pub volumes: ByName<'a, PersistentVolume>,
    pub webhooks: Webhooks,
    daemon_sets: ByName<'a, DaemonSet>,
    deployments: ByName<'a, Deployment>,
    replica_sets: ByName<'a, ReplicaSet>,
    replication_controllers: ByName<'a, ReplicationController>,
    stateful_sets: ByName<'a, StatefulSet>,
}

/// A pod that has a node, and is meant to keep running.
pub struct Replica<'a> {
    pub pod: &'a Pod,
    pub node: &'a str,
    pub workload: Subject,
    /// `None` unless a built-in controller would replace the pod on another node.
    pub template: Option<&'a PodSpec>,
    pub is_serving: bool,
    /// The Services that send it requests.
    pub services: Vec<Key<'a>>,
}

/// The pods that get a Service's requests.
pub struct Backends<'a> {
    pub service: &'a Service,
    pub slice: &'a EndpointSlice,
    pub replicas: BTreeSet<ReplicaId>,
}

impl<'a> Cluster<'a> {
    pub fn new(facts: &'a Facts) -> Self {
        let mut cluster = Self {
            facts,
            replicas: Vec::new(),
            by_uid: HashMap::new(),
            by_node: HashMap::new(),
            workloads: HashMap::new(),
            unready: BTreeSet::new(),
            backends: HashMap::new(),
            nodes: facts.nodes.iter().map(|node| (key(&node.metadata).1, &**node)).collect(),
            claims: ByName::new(&facts.claims),
            volumes: ByName::new(&facts.volumes),
            webhooks: Webhooks::new(facts),
            daemon_sets: ByName::new(&facts.daemon_sets),
            deployments: ByName::new(&facts.deployments),
            replica_sets: ByName::new(&facts.replica_sets),
            replication_controllers: ByName::new(&facts.replication_controllers),
            stateful_sets: ByName::new(&facts.stateful_sets),
        };

        for pod in facts.pods.iter().filter(|pod| is_lasting(pod)) {
            cluster.add(pod);
        }
        cluster.add_backends();
        cluster.unready = cluster.find_unready();
        cluster
    }

    /// The names of all machines. A witness has no Node, and a user may see only pods.
    pub fn machines(&self) -> BTreeSet<&'a str> {
        let voters = self.facts.status.servers.iter().flat_map(|servers| &servers.voters).map(String::as_str);
        self.nodes.keys().chain(self.by_node.keys()).copied().chain(voters).collect()
    }

    /// Whether `phalanx up` has started all nodes, which then share their addresses.
    pub fn is_local(&self) -> bool {
        !self.nodes.is_empty() && self.nodes.values().all(|node| label(&node.metadata, STARTED_BY) == Some("up"))
    }

    pub fn stateful_set(&self, workload: &Subject) -> Option<&'a StatefulSet> {
        let set = self.stateful_sets.get(&workload.namespace, &workload.name)?;
        (workload.kind == "StatefulSet").then_some(set)
    }

    /// Returns `None` for a workload that was not read.
    pub fn metadata(&self, workload: &Subject) -> Option<&'a ObjectMeta> {
        self.object(workload).map(|(metadata, _)| metadata)
    }

    /// How many replicas a workload should have.
    pub fn wanted(&self, workload: &Subject) -> usize {
        let declared = self.object(workload).and_then(|(_, replicas)| usize::try_from(replicas?).ok());
        declared.unwrap_or_else(|| self.workloads.get(workload).map_or(0, Vec::len))
    }

    fn object(&self, workload: &Subject) -> Option<(&'a ObjectMeta, Option<i32>)> {
        let Subject { kind, namespace, name } = workload;

        match kind.as_str() {
            "DaemonSet" => Some((&self.daemon_sets.get(namespace, name)?.metadata, None)),
            "Deployment" => {
                let one = self.deployments.get(namespace, name)?;
                Some((&one.metadata, one.spec.as_ref()?.replicas))
            }
            "StatefulSet" => {
                let one = self.stateful_sets.get(namespace, name)?;
                Some((&one.metadata, one.spec.as_ref()?.replicas))
            }
            "ReplicaSet" => {
                let one = self.replica_sets.get(namespace, name)?;
                Some((&one.metadata, one.spec.as_ref()?.replicas))
            }
            "ReplicationController" => {
                let one = self.replication_controllers.get(namespace, name)?;
                Some((&one.metadata, one.spec.as_ref()?.replicas))
            }
            _ => None,
        }
    }

    /// Includes the workloads whose pods are all pending, evicted or refused.
    fn find_unready(&self) -> BTreeSet<Subject> {
        let facts = self.facts;
        let wanted = |kind: &str, metadata: &ObjectMeta, replicas: Option<i32>| {
            let (namespace, name) = key(metadata);
            (replicas != Some(0) && metadata.deletion_timestamp.is_none()).then(|| Subject::new(kind, namespace, name))
        };
        let deployments = facts.deployments.iter();
        let sets = facts.stateful_sets.iter();

        let mut all: BTreeSet<_> = self.workloads.keys().cloned().collect();
        all.extend(deployments.filter_map(|one| wanted("Deployment", &one.metadata, one.spec.as_ref()?.replicas)));
        all.extend(sets.filter_map(|one| wanted("StatefulSet", &one.metadata, one.spec.as_ref()?.replicas)));

        for replica in self.replicas.iter().filter(|replica| replica.is_serving) {
            all.remove(&replica.workload);
        }
        for task in facts.pods.iter().filter(|pod| is_active(pod) && has_completed(pod)) {
            all.remove(&self.workload_of(task));
        }
        all
    }

    fn add(&mut self, pod: &'a Pod) {
        let Some(node) = node_name(pod) else { return };
        let id = self.replicas.len();
        let workload = self.workload_of(pod);
        let is_serving = is_reachable(pod) && self.nodes.get(node).is_none_or(|node| !is_silent(node));
        let template = self.template_of(pod);

        self.by_uid.insert(pod.metadata.uid.as_deref().unwrap_or_default(), id);
        self.by_node.entry(node).or_default().push(id);
        self.workloads.entry(workload.clone()).or_default().push(id);
        self.replicas.push(Replica { pod, node, workload, template, is_serving, services: Vec::new() });
    }

    /// Reads the EndpointSlices instead of the selectors, because a database may write its own endpoints.
    fn add_backends(&mut self) {
        let services = ByName::new(&self.facts.services);
        let pods = || self.replicas.iter().map(|replica| replica.pod).zip(0..);
        let by_name: HashMap<_, ReplicaId> = pods().map(|(pod, id)| (key(&pod.metadata), id)).collect();
        let by_address: HashMap<_, ReplicaId> =
            pods().filter_map(|(pod, id)| Some((pod.status.as_ref()?.pod_ip.as_ref()?, id))).collect();

        for slice in &self.facts.slices {
            let (namespace, _) = key(&slice.metadata);
            let name = label(&slice.metadata, SERVICE_NAME).unwrap_or_default();
            let Some(service) = services.get(namespace, name) else { continue };

            let is_ready = |endpoint: &&Endpoint| endpoint.conditions.as_ref().and_then(|all| all.ready) != Some(false);
            let replica = |endpoint: &'a Endpoint| match &endpoint.target_ref {
                Some(target) => by_name.get(&(namespace, target.name.as_deref()?)).copied(),
                None => by_address.get(endpoint.addresses.first()?).copied(),
            };

            let empty = Backends { service, slice, replicas: BTreeSet::new() };
            let backends = self.backends.entry((namespace, name)).or_insert(empty);
            for id in slice.endpoints.iter().flatten().filter(is_ready).filter_map(replica) {
                backends.replicas.insert(id);
                self.replicas[id].services.push((namespace, name));
            }
        }
    }

    pub fn workload_of(&self, pod: &Pod) -> Subject {
        let (namespace, name) = key(&pod.metadata);
        // A node owns the mirrors of its static pods, which are unrelated.
        let Some(owner) = controller_of(&pod.metadata).filter(|owner| owner.kind != "Node") else {
            return Subject::new("Pod", namespace, name);
        };

        let set = self.replica_sets.get(namespace, &owner.name).filter(|_| owner.kind == "ReplicaSet");
        let outermost = set.and_then(|set| controller_of(&set.metadata)).unwrap_or(owner);
        Subject::new(&outermost.kind, namespace, &outermost.name)
    }

    fn template_of(&self, pod: &Pod) -> Option<&'a PodSpec> {
        let (namespace, _) = key(&pod.metadata);
        let owner = controller_of(&pod.metadata)?;

        let template = match owner.kind.as_str() {
            "ReplicaSet" => self.replica_sets.get(namespace, &owner.name)?.spec.as_ref()?.template.as_ref()?,
            "StatefulSet" => &self.stateful_sets.get(namespace, &owner.name)?.spec.as_ref()?.template,
            "ReplicationController" => {
                self.replication_controllers.get(namespace, &owner.name)?.spec.as_ref()?.template.as_ref()?
            }
            _ => return None,
        };
        template.spec.as_ref()
    }
}

impl Objects for Cluster<'_> {
    fn replica_set(&self, namespace: &str, name: &str) -> Option<Arc<ReplicaSet>> {
        self.replica_sets.get(namespace, name).cloned()
    }

    fn replication_controller(&self, namespace: &str, name: &str) -> Option<Arc<ReplicationController>> {
        self.replication_controllers.get(namespace, name).cloned()
    }

    fn deployment(&self, namespace: &str, name: &str) -> Option<Arc<Deployment>> {
        self.deployments.get(namespace, name).cloned()
    }

    fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.claims.get(namespace, name).cloned()
    }

    fn has_autoscaler(&self, namespace: &str, matches: &dyn Fn(&HorizontalPodAutoscaler) -> bool) -> bool {
        self.facts.autoscalers.iter().any(|one| key(&one.metadata).0 == namespace && matches(one))
    }
}

pub struct ByName<'a, K>(HashMap<&'a str, HashMap<&'a str, &'a Arc<K>>>);

impl<'a, K: Metadata<Ty = ObjectMeta>> ByName<'a, K> {
    fn new(objects: &'a [Arc<K>]) -> Self {
        let mut all = Self(HashMap::new());
        for object in objects {
            let (namespace, name) = key(object.metadata());
            all.0.entry(namespace).or_default().insert(name, object);
        }
        all
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<&'a Arc<K>> {
        self.0.get(namespace)?.get(name).copied()
    }
}

pub fn key(metadata: &ObjectMeta) -> Key<'_> {
    (metadata.namespace.as_deref().unwrap_or_default(), metadata.name.as_deref().unwrap_or_default())
}

pub fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Jobs and one-off pods come and go, so they would make the forecast depend on the minute in which it is taken.
fn is_lasting(pod: &Pod) -> bool {
    let may_end = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_ref()).is_some_and(|when| when != "Always");
    is_active(pod) && !is_leaving(pod) && !may_end && !has_completed(pod)
}

/// The pod of a Compose task stays `Running` after that.
fn has_completed(pod: &Pod) -> bool {
    let exit_code = |container: &ContainerStatus| Some(container.state.as_ref()?.terminated.as_ref()?.exit_code);
    let containers = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());

    containers.is_some_and(|all| all.iter().all(|container| exit_code(container) == Some(0)))
}
