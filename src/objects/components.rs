//! ComponentStatus, a view of whether the parts of the control plane live. Scheduler and controllers run with the leader, so they do where
//! there is one; and the store does when a majority answers.

use serde_json::json;

use super::Registry;
use phalanx_api::{Kind, Object};
use phalanx_store::Consistency;

/// As Kubernetes names them.
const WITH_THE_LEADER: [&str; 2] = ["controller-manager", "scheduler"];
const STORE: &str = "etcd-0";

impl Registry {
    /// Whether the objects of this kind are seen and not stored.
    pub(super) fn is_view(kind: &Kind) -> bool {
        kind.is("", "ComponentStatus")
    }

    pub(super) async fn components(&self) -> Vec<Object> {
        let answer = self.store.get("/registry/namespaces/default", Consistency::Linearizable).await;
        let component = |name: &str| {
            let condition = match &answer {
                Ok(_) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
                Err(error) => json!({"type": "Healthy", "status": "False", "message": error.to_string()}),
            };
            json!({"apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name}, "conditions": [condition]})
        };
        WITH_THE_LEADER.into_iter().chain([STORE]).map(component).collect()
    }
}
