//! The objects besides a pod that decide its class, and what they declare. Pure.

use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec, ReplicationController};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use phalanx_api::meta::{COMPOSE_PROJECT, EXTRA_REPLICA};

use super::{controller, flag};

/// Finds objects that are already in memory.
pub trait Objects {
    fn replica_set(&self, namespace: &str, name: &str) -> Option<Arc<ReplicaSet>>;

    fn replication_controller(&self, namespace: &str, name: &str) -> Option<Arc<ReplicationController>>;

    fn deployment(&self, namespace: &str, name: &str) -> Option<Arc<Deployment>>;

    fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>>;

    fn has_autoscaler(&self, namespace: &str, matches: &dyn Fn(&HorizontalPodAutoscaler) -> bool) -> bool;
}

/// [`Objects`] for a caller without caches.
#[derive(Debug, Default)]
pub struct Listed {
    pub replica_sets: Vec<ReplicaSet>,
    pub replication_controllers: Vec<ReplicationController>,
    pub deployments: Vec<Deployment>,
    pub claims: Vec<PersistentVolumeClaim>,
    pub autoscalers: Vec<HorizontalPodAutoscaler>,
}

impl Objects for Listed {
    fn replica_set(&self, namespace: &str, name: &str) -> Option<Arc<ReplicaSet>> {
        find(&self.replica_sets, namespace, name)
    }

    fn replication_controller(&self, namespace: &str, name: &str) -> Option<Arc<ReplicationController>> {
        find(&self.replication_controllers, namespace, name)
    }

    fn deployment(&self, namespace: &str, name: &str) -> Option<Arc<Deployment>> {
        find(&self.deployments, namespace, name)
    }

    fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        find(&self.claims, namespace, name)
    }

    fn has_autoscaler(&self, namespace: &str, matches: &dyn Fn(&HorizontalPodAutoscaler) -> bool) -> bool {
        self.autoscalers.iter().any(|one| one.metadata.namespace.as_deref() == Some(namespace) && matches(one))
    }
}

/// Whether pods on several nodes may use a claim at once.
pub fn is_shared(claim: &PersistentVolumeClaim) -> bool {
    let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    !modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"))
}

/// Whether a template names one node, so that its pods can run nowhere else.
pub fn is_pinned(template: &PodTemplateSpec) -> bool {
    template.spec.as_ref().is_some_and(|spec| {
        spec.node_name.as_ref().is_some_and(|node| !node.is_empty())
            || spec.node_selector.as_ref().is_some_and(|labels| labels.contains_key("kubernetes.io/hostname"))
    })
}

/// What the owners of a replica declare.
pub(super) struct Workload {
    /// The outermost known owner, which an autoscaler would target.
    owner: OwnerReference,
    /// The value of the annotation [`EXTRA_REPLICA`].
    pub choice: Option<bool>,
    pub replicas: i32,
    pub rollout: Rollout,
    pub is_pinned: bool,
}

impl Workload {
    /// Returns `None` if an owner is missing.
    pub fn of(pod: &Pod, objects: &dyn Objects) -> Option<Self> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let owner = controller(&pod.metadata)?;
        let of_set = |metadata: &ObjectMeta, replicas: Option<i32>, template: Option<&PodTemplateSpec>| Self {
            owner: controller(metadata).unwrap_or(owner).clone(),
            choice: flag(metadata, EXTRA_REPLICA),
            replicas: replicas.unwrap_or(1),
            rollout: Rollout::Surge,
            is_pinned: template.is_some_and(is_pinned),
        };

        if owner.kind == "ReplicationController" {
            let set = objects.replication_controller(namespace, &owner.name)?;
            return set.spec.as_ref().map(|spec| of_set(&set.metadata, spec.replicas, spec.template.as_ref()));
        }

        let set = objects.replica_set(namespace, &owner.name)?;
        let workload = set.spec.as_ref().map(|spec| of_set(&set.metadata, spec.replicas, spec.template.as_ref()))?;
        if workload.owner.kind != "Deployment" {
            return Some(workload);
        }

        let deployment = objects.deployment(namespace, &workload.owner.name)?;
        Some(Self {
            choice: flag(&deployment.metadata, EXTRA_REPLICA),
            replicas: deployment.spec.as_ref()?.replicas.unwrap_or(1),
            rollout: Rollout::of(&deployment),
            ..workload
        })
    }

    /// Whether an autoscaler may give it several replicas.
    pub fn is_autoscaled(&self, namespace: &str, objects: &dyn Objects) -> bool {
        objects.has_autoscaler(namespace, &|autoscaler| {
            let spec = &autoscaler.spec;
            spec.scale_target_ref.kind == self.owner.kind
                && spec.scale_target_ref.name == self.owner.name
                && spec.max_replicas > 1
        })
    }
}

/// Whether the author allows more pods than replicas during an update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rollout {
    Surge,
    NoSurge,
    Recreate,
}

impl Rollout {
    fn of(deployment: &Deployment) -> Self {
        let Some(strategy) = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref()) else {
            return Self::Surge;
        };

        match strategy.rolling_update.as_ref().and_then(|rolling| rolling.max_surge.as_ref()) {
            _ if strategy.type_.as_deref() == Some("Recreate") => Self::Recreate,
            // The conversion wrote this `maxSurge`, only to get Compose's order of an update.
            _ if label(&deployment.metadata, COMPOSE_PROJECT).is_some() => Self::Surge,
            Some(IntOrString::Int(0)) => Self::NoSurge,
            Some(IntOrString::String(percent)) if percent.trim_start_matches('0') == "%" => Self::NoSurge,
            _ => Self::Surge,
        }
    }
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

fn find<K: Metadata<Ty = ObjectMeta> + Clone>(all: &[K], namespace: &str, name: &str) -> Option<Arc<K>> {
    let has_name = |object: &&K| {
        let metadata = object.metadata();
        metadata.name.as_deref() == Some(name) && metadata.namespace.as_deref().unwrap_or_default() == namespace
    };
    all.iter().find(has_name).cloned().map(Arc::new)
}
