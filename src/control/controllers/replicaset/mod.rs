//! The ReplicaSet controller: maintains the desired number of pods. Also serves ReplicationControllers.

mod classes;
pub mod core;
mod reconciler;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};

use crate::ownership::{Labels, selects};
use crate::watches::{Hub, Watches};
use phalanx_objects::ApiObject;
pub use reconciler::Replicas;

/// The controller of ReplicaSets.
pub type ReplicaSets = Replicas<ReplicaSet>;

/// A kind whose objects keep a number of pods of one template.
pub trait Replicated: ApiObject {
    /// The name of the kind's actor.
    const ACTOR: &'static str;

    fn hub(watches: &Watches) -> &Hub<Self>;

    /// The object as a ReplicaSet, with its own metadata.
    fn as_set(this: &Arc<Self>) -> Arc<ReplicaSet>;

    /// Whether its selector matches these labels.
    fn wants(&self, labels: Option<&Labels>) -> bool;

    /// The object with this status; `None` if it already has it.
    fn with_status(&self, status: ReplicaSetStatus) -> Option<Self>;
}

impl Replicated for ReplicaSet {
    const ACTOR: &'static str = "replicasets";

    fn hub(watches: &Watches) -> &Hub<ReplicaSet> {
        &watches.replica_sets
    }

    fn as_set(this: &Arc<ReplicaSet>) -> Arc<ReplicaSet> {
        Arc::clone(this)
    }

    fn wants(&self, labels: Option<&Labels>) -> bool {
        self.spec.as_ref().is_some_and(|spec| selects(&spec.selector, labels))
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Option<ReplicaSet> {
        (self.status.as_ref() != Some(&status)).then(|| ReplicaSet { status: Some(status), ..self.clone() })
    }
}
