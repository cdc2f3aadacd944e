//! ReplicationControllers, the predecessors of ReplicaSets. They are converted to ReplicaSets and reconciled by the
//! same code.
//!
//! Pure: this module only converts between the two kinds.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::ownership::{Labels, selects};
use crate::replicaset::{Replicas, Replicated};
use crate::watches::{Hub, Watches};

/// The controller of ReplicationControllers.
pub type ReplicationControllers = Replicas<ReplicationController>;

impl Replicated for ReplicationController {
    const ACTOR: &'static str = "replicationcontrollers";

    fn hub(watches: &Watches) -> &Hub<ReplicationController> {
        &watches.replication_controllers
    }

    fn as_set(this: &Arc<ReplicationController>) -> Arc<ReplicaSet> {
        let spec = this.spec.as_ref().map(|spec| ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: selector(this),
            template: spec.template.clone(),
        });
        Arc::new(ReplicaSet { metadata: this.metadata.clone(), spec, status: this.status.as_ref().map(of_set) })
    }

    fn wants(&self, labels: Option<&Labels>) -> bool {
        selects(&selector(self), labels)
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Option<ReplicationController> {
        let status = own(status);
        (self.status.as_ref() != Some(&status)).then(|| ReplicationController { status: Some(status), ..self.clone() })
    }
}

fn selector(controller: &ReplicationController) -> LabelSelector {
    let labels = controller.spec.as_ref().and_then(|spec| spec.selector.clone());
    LabelSelector { match_labels: labels, match_expressions: None }
}

fn of_set(status: &ReplicationControllerStatus) -> ReplicaSetStatus {
    let condition = |own: &ReplicationControllerCondition| ReplicaSetCondition {
        last_transition_time: own.last_transition_time.clone(),
        message: own.message.clone(),
        reason: own.reason.clone(),
        status: own.status.clone(),
        type_: own.type_.clone(),
    };
    ReplicaSetStatus {
        available_replicas: status.available_replicas,
        conditions: status.conditions.as_ref().map(|own| own.iter().map(condition).collect()),
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
        terminating_replicas: None,
    }
}

/// A ReplicationController does not count its terminating pods.
fn own(status: ReplicaSetStatus) -> ReplicationControllerStatus {
    let condition = |of_set: ReplicaSetCondition| ReplicationControllerCondition {
        last_transition_time: of_set.last_transition_time,
        message: of_set.message,
        reason: of_set.reason,
        status: of_set.status,
        type_: of_set.type_,
    };
    ReplicationControllerStatus {
        available_replicas: status.available_replicas,
        conditions: status.conditions.map(|of_set| of_set.into_iter().map(condition).collect()),
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::replicaset::core::{Failure, plan, status};

    #[test]
    fn it_behaves_like_a_replica_set_and_does_not_rewrite_an_unchanged_status() {
        let value = json!({
            "metadata": {"name": "r", "namespace": "default", "uid": "rc", "generation": 2},
            "spec": {"replicas": 2, "selector": {"app": "x"}, "template": {"metadata": {"labels": {"app": "x"}}}},
        });
        let controller: Arc<ReplicationController> = Arc::new(serde_json::from_value(value).unwrap());
        let labels = |app: &str| Labels::from([("app".to_owned(), app.to_owned())]);
        assert!(controller.wants(Some(&labels("x"))) && !controller.wants(Some(&labels("y"))));
        let set = Replicated::as_set(&controller);
        assert_eq!(plan(&set, &[], &[], Timestamp::UNIX_EPOCH).create, 2);
        let failure = Failure { reason: "FailedCreate", message: "no".to_owned() };
        let told = |of: &ReplicaSet| status(of, &[], Some(&failure), Timestamp::UNIX_EPOCH).0;
        let written = Arc::new(controller.with_status(told(&set)).unwrap());
        assert_eq!(written.status.as_ref().unwrap().conditions.as_ref().unwrap()[0].type_, "ReplicaFailure");
        assert_eq!(written.with_status(told(&Replicated::as_set(&written))), None);
    }
}
