//! Records on a Node that it is away, lost, dead or back.
//!
//! The taint is written first, so that no more pods are scheduled there, and then all fenced pods are removed at once.
//! The writes of one step are concurrent, so the store batches them into few log entries. All functions are idempotent.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};

use phalanx_api::Status;
use phalanx_api::failover::{NOT_READY_AFTER_DEFAULT, Settings};
use phalanx_failover::outage::Contact;
use phalanx_failover::taints;
use phalanx_failover::verdict::{Action, verdict};
use phalanx_objects::{Api, DeleteOptions, HISTORY_MAX, Recorder, Registry, WriteOptions};
use phalanx_pods as pods;

/// How often a write to a node is attempted when it conflicts with another.
const NODE_WRITE_TRIES: usize = 8;

/// The reason of the history entry for a pod that has left its node.
pub const LEFT: &str = "PodLeft";

/// What [`node_lost`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The node was not marked before.
    pub marked: bool,
    /// How many pods were removed.
    pub evicted: usize,
}

/// Marks the node as suspect and lost, and force-deletes those of its `pods` that were fenced by its
/// lease, which must be over. The node controller decides on the others. Skips webhooks, which may have run on that
/// node.
///
/// # Errors
/// When the node could not be marked. A pod that could not be deleted is logged and left to the node controller.
pub async fn node_lost(registry: &Registry, node: &str, pods: Vec<Arc<Pod>>) -> Result<Loss, Status> {
    let now = Timestamp::now();
    let api: Api<Node> = registry.unasked().api();
    let (mut going, lost) = (pods, Instant::now());
    let contact = Contact {
        silent_since: Some(lost),
        lost_since: Some(lost),
        is_store_full: is_store_full(registry),
        ..Contact::default()
    };
    going.retain(|pod| {
        verdict(pod, &contact, &Settings::default(), NOT_READY_AFTER_DEFAULT, lost).action == Action::Remove
    });
    // Taint first, so that the replacements of these pods are not scheduled there.
    let tainted = write(&api, node, Part::Spec, |node| taints::marked_suspect(node, true, now)).await?;
    let status = write(&api, node, Part::Status, |node| taints::marked_suspect(node, true, now));
    let (written, (evicted, _)) = futures::join!(status, evict(registry, &going, None));
    let marked = written? || tainted;
    Ok(Loss { marked, evicted })
}

/// Returns [`Contact::is_store_full`]. Only the leader's answer counts.
pub fn is_store_full(registry: &Registry) -> bool {
    registry.store().status().read_only.is_some()
}

/// Marks the node as suspect, so that it gets no new pods. It keeps its pods, which the node controller marks as
/// suspect too. Returns whether anything was written.
///
/// # Errors
/// When the node could not be marked.
pub async fn node_away(registry: &Registry, node: &str) -> Result<bool, Status> {
    let (api, now) = (registry.unasked().api(), Timestamp::now());
    let tainted = write(&api, node, Part::Spec, |node| taints::marked_suspect(node, false, now)).await?;
    let suspect = write(&api, node, Part::Status, |node| taints::marked_suspect(node, false, now)).await?;
    Ok(tainted || suspect)
}

/// Records the proof that nothing runs on a lost node, provided that `is_dead` still holds after the node was read.
/// Returns whether it was written.
///
/// # Errors
/// When the node could not be marked.
pub async fn node_dead(registry: &Registry, node: &str, is_dead: impl Fn() -> bool) -> Result<bool, Status> {
    let marked = |node: &Node| taints::marked_dead(node, Timestamp::now()).filter(|_| is_dead());
    write(&registry.unasked().api(), node, Part::Spec, marked).await
}

/// Gives a node that is still suspect the taints and conditions of an unreachable one. Returns whether its conditions
/// changed.
pub async fn node_not_ready(registry: &Registry, node: &str) -> Result<bool, Status> {
    let api = registry.unasked().api();
    let marked = |node: &Node| taints::marked_not_ready(node, Timestamp::now());
    write(&api, node, Part::Spec, marked).await?;
    write(&api, node, Part::Status, marked).await
}

/// Records in the history, for `phalanx why`, which of these pods were removed with their node.
pub async fn remember_loss(registry: &Registry, recorder: &Recorder, pods: &[Arc<Pod>]) {
    let mut events_per_owner: HashMap<&str, usize> = HashMap::new();
    for pod in pods.iter().filter(|pod| !pods::is_finished(pod)) {
        let mut owners = pod.metadata.owner_references.iter().flatten();
        let owner = owners.find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str());
        let count = events_per_owner.entry(owner.or(pod.metadata.uid.as_deref()).unwrap_or_default()).or_default();
        // Further entries would only displace earlier ones.
        if *count == HISTORY_MAX {
            continue;
        }
        let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref().unwrap_or_default());
        let now = registry.api::<Pod>().get_local(namespace, name).await.ok();
        if is_removed(pod, now.as_ref()) {
            let node = pods::node_name(pod).unwrap_or_default();
            let message = format!("Pod {name} on node {node} was removed because the node was lost");
            recorder.remember(&**pod, LEFT, &message, "node-controller");
            *count += 1;
        }
    }
}

/// Whether a pod is gone. `now` is the current pod with its name. A pod that only finalizers keep counts as gone, such
/// as one that its Job has yet to count.
fn is_removed(pod: &Pod, now: Option<&Pod>) -> bool {
    now.is_none_or(|now| now.metadata.uid != pod.metadata.uid || pods::is_given_up(now))
}

/// Undoes what [`node_lost`], [`node_away`] or [`node_dead`] wrote on the node. Returns whether anything was written.
pub async fn node_back(registry: &Registry, node: &str) -> Result<bool, Status> {
    let api = registry.unasked().api();
    // Remove the taint last, because it decides whether the node counts as silent.
    let known = write(&api, node, Part::Status, |node| taints::marked_back(node, Timestamp::now())).await?;
    let untainted = write(&api, node, Part::Spec, |node| taints::marked_back(node, Timestamp::now())).await?;
    Ok(known || untainted)
}

/// Force-deletes pods of a node that is marked as lost, unless the node has changed since it was `seen`. It may then be
/// back and running them, so they must not start elsewhere too. The change triggers another pass.
pub async fn evict_from(registry: &Registry, seen: &Node, pods: &[Arc<Pod>]) -> Result<(), Status> {
    let name = seen.metadata.name.as_deref().unwrap_or_default();
    let key = registry.api::<Node>().kind()?.storage_key("", name);
    let revision = seen.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);
    let (_, failure) = evict(registry, pods, Some((key, revision))).await;
    failure.map_or(Ok(()), Err)
}

/// Force-deletes pods, since their node cannot confirm. Returns how many were removed, and an error that needs a
/// retry. For `decided_by`, see [`DeleteOptions`].
async fn evict(registry: &Registry, pods: &[Arc<Pod>], decided_by: Option<(String, u64)>) -> (usize, Option<Status>) {
    let api: Api<Pod> = registry.unasked().api();
    let deleted = join_all(pods.iter().map(|pod| {
        let api = &api;
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: pod.metadata.uid.clone(),
            // The pod's fence may have been lifted since. The change then triggers another pass.
            resource_version: pod.metadata.resource_version.clone(),
            decided_by: decided_by.clone(),
            ..DeleteOptions::default()
        };
        async move {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            api.delete(pod.metadata.namespace.as_deref(), name, &options).await
        }
    }))
    .await;
    let mut gone = 0;
    let mut failure = None;
    for (pod, result) in pods.iter().zip(deleted) {
        match result {
            Ok(_) => gone += 1,
            // The pod is already gone, or another pass will decide.
            Err(status) if matches!(status.http_code(), 404 | 409) => {}
            Err(status) => {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                tracing::warn!(pod = name, %status, "cannot delete a pod of a lost node");
                failure = Some(status);
            }
        }
    }
    (gone, failure)
}

/// The part of a Node that [`write()`] stores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Spec,
    Status,
}

/// Applies `change` to the node's newest state, and writes one part of the result. Returns whether anything changed.
pub async fn write(
    api: &Api<Node>,
    name: &str,
    part: Part,
    change: impl Fn(&Node) -> Option<Node>,
) -> Result<bool, Status> {
    let options = WriteOptions { field_manager: Some("node-lifecycle".to_owned()), ..WriteOptions::default() };
    let mut tries = 1;
    loop {
        let node = if tries == 1 { api.get_local(None, name).await? } else { api.get(None, name).await? };
        let Some(changed) = change(&node) else { return Ok(false) };
        let result = match part {
            Part::Spec if changed.spec != node.spec => api.update(&changed, &options).await,
            Part::Status if changed.status != node.status => api.update_status(&changed, &options).await,
            _ => return Ok(false),
        };
        match result {
            Err(status) if status.http_code() == 409 && tries < NODE_WRITE_TRIES => tries += 1,
            result => return result.map(|_| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;
    use phalanx_store::store_of_one;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_counts_as_removed_if_only_finalizers_remain_or_its_name_was_reused() {
        let with = |metadata| serde_json::from_value::<Pod>(json!({"metadata": metadata})).unwrap();
        let deleted = |grace: u32| {
            with(json!({"uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace}))
        };
        let pod = with(json!({"uid": "u"}));
        let now = [None, Some(with(json!({"uid": "v"}))), Some(deleted(0)), Some(pod.clone()), Some(deleted(30))];
        assert_eq!(now.map(|now| is_removed(&pod, now.as_ref())), [true, true, true, false, false]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stale_view_of_a_recovered_node_removes_no_pods() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let (nodes, pods, options) = (registry.api::<Node>(), registry.api::<Pod>(), WriteOptions::default());
        let node = serde_json::from_value(json!({"metadata": {"name": "n1"}})).unwrap();
        nodes.create(None, &node, &options).await.unwrap();
        let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "x"}]});
        let pod = serde_json::from_value(json!({"metadata": {"name": "db-0"}, "spec": spec})).unwrap();
        let pod = [Arc::new(pods.create(Some("default"), &pod, &options).await.unwrap())];

        node_lost(&registry, "n1", Vec::new()).await.unwrap();
        let seen = nodes.get(None, "n1").await.unwrap();
        node_back(&registry, "n1").await.unwrap();
        evict_from(&registry, &seen, &pod).await.unwrap();
        assert!(pods.get(Some("default"), "db-0").await.is_ok(), "it runs there");

        node_lost(&registry, "n1", Vec::new()).await.unwrap();
        let seen = nodes.get(None, "n1").await.unwrap();
        evict_from(&registry, &seen, &pod).await.unwrap();
        assert_eq!(pods.get(Some("default"), "db-0").await.unwrap_err().http_code(), 404);

        let again = serde_json::from_value(json!({"metadata": {"name": "db-0"}, "spec": spec})).unwrap();
        let again = [Arc::new(pods.create(Some("default"), &again, &options).await.unwrap())];
        store.shutdown().await;
        assert!(evict_from(&registry, &seen, &again).await.is_err(), "a failed removal must be retried");
    }
}
