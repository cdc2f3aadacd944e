//! Lets deletions finish when the store's disk is so full that it rejects all other writes.
//!
//! Deleting a pod or a claim takes several updates, and a node that has registered. The store accepts small updates
//! in a transaction that also deletes a key, so these are repeated that way. Must never do so for a periodic write, which
//! would use up the store's reserve before anybody comes to help.

use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Op, StoreError, Txn, TxnResult};
use serde_json::Value;

use super::{Registry, codec};

/// A key that never exists.
const NO_KEY: &str = "/phalanx/none";
/// The key of the taints of a silent node.
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

impl Registry {
    /// Runs a transaction that replaces `old` by `next`, or deletes it.
    pub(super) async fn commit_change(
        &self,
        kind: &Kind,
        old: &Object,
        next: Option<&Object>,
        mut txn: Txn,
    ) -> Result<TxnResult, StoreError> {
        let Some(next) = next.filter(|next| helps_deletion(kind, next)) else {
            return self.store.txn(txn).await;
        };

        match self.store.txn(txn.clone()).await {
            Err(StoreError::DiskFull { .. }) if !is_heartbeat(old, next) && !leads_to_evictions(old, next) => {
                txn.success.push(Op::Delete { key: NO_KEY.to_owned() });
                self.store.txn(txn).await
            }
            result => result,
        }
    }

    /// Runs the transactions that write these objects as one batch, and returns a result for each.
    pub(super) async fn commit_changes(
        &self,
        kind: &Kind,
        objects: Vec<&Object>,
        txns: Vec<Txn>,
    ) -> Vec<Result<TxnResult, Status>> {
        let helpful: Vec<_> =
            (0..txns.len()).filter(|at| helps_deletion(kind, objects[*at])).map(|at| (at, txns[at].clone())).collect();
        let error = match self.store.txn_many(txns).await {
            Ok(answers) => return answers.into_iter().map(Ok).collect(),
            Err(error) => error,
        };

        let is_full = matches!(error, StoreError::DiskFull { .. });
        let mut results = vec![Err(codec::store_status(error)); objects.len()];
        if !is_full {
            return results;
        }

        for (at, txn) in helpful {
            let next = objects[at];
            results[at] = match self.get(kind, Some(meta::namespace(next)), meta::name(next)).await {
                Ok(old) => self.commit_change(kind, &old, Some(next), txn).await.map_err(codec::store_status),
                Err(status) => Err(status),
            };
        }
        results
    }
}

fn helps_deletion(kind: &Kind, next: &Object) -> bool {
    meta::is_terminating(next) || (kind.group.is_empty() && kind.kind == "Node")
}

/// Whether a node gets a taint that costs it pods. The store would accept their deletion, but not their replacements.
fn leads_to_evictions(old: &Object, next: &Object) -> bool {
    let mut added = taints(next).iter().filter(|taint| !taints(old).contains(taint));
    added.any(|taint| taint["key"] == UNREACHABLE || taint["effect"] == "NoExecute")
}

fn taints(node: &Object) -> &[Value] {
    node["spec"]["taints"].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn is_heartbeat(old: &Object, next: &Object) -> bool {
    let timeless = |object: &Object| {
        let mut object = object.clone();
        object["metadata"]["managedFields"] = Value::Null;
        object["metadata"]["resourceVersion"] = Value::Null;

        let conditions = object.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
        for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
            condition.remove("lastHeartbeatTime");
        }
        object
    };
    timeless(old) == timeless(next)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_heartbeat_without_news_is_periodic() {
        let node = |ready, at| json!({"status": {"conditions": [{"status": ready, "lastHeartbeatTime": at}]}});
        assert!(is_heartbeat(&node("True", "1"), &node("True", "2")));
        assert!(!is_heartbeat(&node("False", "1"), &node("True", "2")));
    }

    #[test]
    fn a_full_store_lets_a_node_return_but_not_lose_its_pods() {
        let tainted = |key: &str, effect: &str| json!({"spec": {"taints": [{"key": key, "effect": effect}]}});
        let plain = json!({});
        let silent = tainted(UNREACHABLE, "PreferNoSchedule");

        assert!(leads_to_evictions(&plain, &silent));
        assert!(leads_to_evictions(&plain, &tainted("other", "NoExecute")));
        assert!(!leads_to_evictions(&plain, &tainted("other", "NoSchedule")));
        assert!(!leads_to_evictions(&silent, &silent));
        assert!(!leads_to_evictions(&silent, &plain));
    }
}
