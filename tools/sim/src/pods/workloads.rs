//! The workloads of a simulated cluster, their timeouts, and the controllers and the scheduler that manage their pods.
//!
//! A workload is identified by its number. The kinds repeat, so that a larger cluster has several of each.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use phalanx_api::failover::Settings;
use phalanx_api::meta::{EXCLUSIVE, EXCLUSIVE_DEFAULT};
use phalanx_controllers::ownership::controller_reference;
use phalanx_controllers::pods::{is_active, node_name};
use phalanx_controllers::replicaset::core::{new_pod, plan};
use phalanx_failover::taints::{NO_EXECUTE, UNREACHABLE, is_silent};

use super::objects::{Objects, name_of};

/// The label with the number of a pod's workload.
const LABEL: &str = "workload";

/// The tolerations and the lease duration of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// Kubernetes' `--default-unreachable-toleration-seconds`.
    pub toleration: Duration,
    /// `tolerationSeconds` of the pods that set it explicitly.
    pub own_toleration: Duration,
    /// The duration of per-pod leases.
    pub own_lease: Duration,
}

impl Times {
    /// Uses Kubernetes' default toleration.
    pub const DEFAULT: Times = Times::seconds(300, 20, 10);
    /// Short enough that most outages last about as long as one of these times.
    pub const SHORT: Times = Times::seconds(9, 5, 7);

    const fn seconds(toleration: u64, own_toleration: u64, own_lease: u64) -> Times {
        Times {
            toleration: Duration::from_secs(toleration),
            own_toleration: Duration::from_secs(own_toleration),
            own_lease: Duration::from_secs(own_lease),
        }
    }

    /// Returns the settings that match Kubernetes with this toleration. The default times need no settings.
    pub fn settings(self) -> Settings {
        match self == Times::DEFAULT {
            true => Settings::default(),
            false => Settings { evict_after: self.toleration, ..Settings::default() },
        }
    }
}

/// The controller that replaces a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// Keeps this many replicas.
    ReplicaSet(usize),
    /// Replaces a pod once its object is deleted.
    StatefulSet,
    /// Replaces a pod as soon as it is terminating. This also models a user who recreates a bare pod, because a node
    /// treats both alike.
    Job,
}

/// The fencing that a pod's annotation requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    None,
    NodeLease,
    OwnLease,
}

/// A workload as the user specified it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    pub name: &'static str,
    pub owner: Owner,
    pub fence: Fence,
    pub has_own_toleration: bool,
}

pub const KINDS: [Workload; 10] = [
    Workload::new("replica", Owner::ReplicaSet(3), Fence::None),
    Workload::new("job", Owner::Job, Fence::None),
    Workload::new("stateful", Owner::StatefulSet, Fence::None),
    Workload::new("fenced", Owner::StatefulSet, Fence::NodeLease),
    Workload::new("leased", Owner::StatefulSet, Fence::OwnLease),
    Workload::new("fenced-replica", Owner::ReplicaSet(1), Fence::NodeLease),
    Workload::new("tolerating-replica", Owner::ReplicaSet(1), Fence::None).tolerating(),
    Workload::new("tolerating-job", Owner::Job, Fence::None).tolerating(),
    Workload::new("tolerating-fenced", Owner::StatefulSet, Fence::NodeLease).tolerating(),
    Workload::new("tolerating-leased-replica", Owner::ReplicaSet(1), Fence::OwnLease).tolerating(),
];

impl Workload {
    const fn new(name: &'static str, owner: Owner, fence: Fence) -> Workload {
        Workload { name, owner, fence, has_own_toleration: false }
    }

    const fn tolerating(self) -> Workload {
        Workload { has_own_toleration: true, ..self }
    }

    pub fn numbered(number: usize) -> Workload {
        KINDS[number % KINDS.len()]
    }

    pub fn replicas(self) -> usize {
        if let Owner::ReplicaSet(replicas) = self.owner { replicas } else { 1 }
    }

    pub fn must_run_once(self) -> bool {
        self.owner == Owner::StatefulSet || self.fence != Fence::None
    }
}

/// Returns the number of a pod's workload.
pub fn workload_of(pod: &Pod) -> usize {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL));
    label.and_then(|number| number.parse().ok()).unwrap_or_default()
}

/// Builds a workload's ReplicaSet. For other owners, only its template is used.
fn set_of(number: usize, times: Times) -> ReplicaSet {
    let workload = Workload::numbered(number);
    let (key, value) = match workload.fence {
        Fence::None => (EXCLUSIVE_DEFAULT, "false".to_owned()),
        Fence::NodeLease => (EXCLUSIVE, "true".to_owned()),
        Fence::OwnLease => (EXCLUSIVE, format!("{}s", times.own_lease.as_secs())),
    };
    let toleration = Toleration {
        key: Some(UNREACHABLE.to_owned()),
        operator: Some("Exists".to_owned()),
        effect: Some(NO_EXECUTE.to_owned()),
        toleration_seconds: times.own_toleration.as_secs().try_into().ok(),
        value: None,
    };
    let (name, labels) = (Some(workload.name.to_owned()), Some([(LABEL.to_owned(), number.to_string())].into()));
    let annotations = Some([(key.to_owned(), value)].into());
    let tolerations = workload.has_own_toleration.then(|| vec![toleration]);
    let template = PodTemplateSpec {
        metadata: Some(ObjectMeta { labels: Option::clone(&labels), annotations, ..ObjectMeta::default() }),
        spec: Some(PodSpec { tolerations, ..PodSpec::default() }),
    };
    let spec = ReplicaSetSpec {
        replicas: workload.replicas().try_into().ok(),
        selector: LabelSelector { match_labels: labels, match_expressions: None },
        template: Some(template),
        ..ReplicaSetSpec::default()
    };
    let metadata = ObjectMeta { name, uid: Some(number.to_string()), ..ObjectMeta::default() };
    ReplicaSet { metadata, spec: Some(spec), status: None }
}

/// Creates and deletes the pods of one workload.
pub fn reconcile(objects: &mut Objects, number: usize, times: Times, now: Timestamp) {
    let (set, owner) = (set_of(number, times), Workload::numbered(number).owner);
    let own: Vec<Arc<Pod>> = objects.pods.values().filter(|pod| workload_of(pod) == number).cloned().collect();
    let pod = |kind| new_pod(&set, controller_reference("apps/v1", kind, &set.metadata));
    let created = match owner {
        Owner::ReplicaSet(_) => {
            let plan = plan(&set, &own, &own, now);
            plan.delete.iter().for_each(|pod| objects.delete_gracefully(name_of(pod), now));
            let extras = plan.extras.iter().map(|extra| extra.apply(pod("ReplicaSet")));
            (0..plan.create).map(|_| pod("ReplicaSet")).chain(extras).collect()
        }
        Owner::StatefulSet if own.is_empty() => vec![pod("StatefulSet")],
        Owner::Job if !own.iter().any(|pod| is_active(pod)) => vec![pod("Job")],
        Owner::StatefulSet | Owner::Job => Vec::new(),
    };
    for mut pod in created {
        objects.created += 1;
        // The name is the uid, also for StatefulSets.
        let name = format!("{}{}", pod.metadata.generate_name.take().unwrap_or_default(), objects.created);
        (pod.metadata.name, pod.metadata.uid) = (Some(name.clone()), Some(name.clone()));
        pod.metadata.creation_timestamp = Some(Time(now));
        objects.pods.insert(name, Arc::new(pod));
    }
}

/// Binds each pending pod to the node with the fewest pods of its kind. Skips tainted nodes, and nodes that the pod's
/// affinity excludes.
pub fn schedule(objects: &mut Objects) {
    let waiting: Vec<Arc<Pod>> = objects.pods.values().filter(|pod| node_name(pod).is_none()).cloned().collect();
    for pod in waiting {
        let fitting = objects.nodes.iter().filter(|(name, node)| !is_silent(node) && !avoids(&pod, name));
        let is_alike = |other: &&Arc<Pod>| workload_of(other) % KINDS.len() == workload_of(&pod) % KINDS.len();
        let load = |name: &&String| (objects.on(name).filter(is_alike).count(), objects.on(name).count());
        let Some(node) = fitting.map(|(name, _)| name).min_by_key(load).cloned() else { continue };
        objects.change(name_of(&pod), |pod| pod.spec.get_or_insert_default().node_name = Some(node));
    }
}

/// Returns whether the pod's node affinity excludes `node`. In the simulation, only extra replicas have an affinity.
fn avoids(pod: &Pod, node: &str) -> bool {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
    let required = affinity.and_then(|of| of.required_during_scheduling_ignored_during_execution.as_ref());
    let terms = required.into_iter().flat_map(|required| &required.node_selector_terms);
    let mut avoided = terms.flat_map(|term| term.match_fields.iter().flatten());
    avoided.any(|field| field.values.iter().flatten().any(|name| name == node))
}
