//! ComponentStatus, a view of the control plane's health. The scheduler and controllers run on the leader, so they are
//! healthy if there is one. The store is healthy if a quorum responds.

use serde_json::json;

use super::Registry;
use phalanx_api::{Kind, Object};
use phalanx_store::Consistency;

/// The components that run on the leader, under their Kubernetes names.
const LEADER_COMPONENTS: [&str; 2] = ["controller-manager", "scheduler"];
const STORE: &str = "etcd-0";

impl Registry {
    /// Whether objects of this kind are computed instead of stored.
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
        LEADER_COMPONENTS.into_iter().chain([STORE]).map(component).collect()
    }
}
