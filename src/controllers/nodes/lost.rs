//! Writes down that a node is away, lost, dead or back.
//!
//! The order is: first the taint, so that nothing is placed there any more, then its fenced pods at once. The writes of one step
//! are handed to the store together, which puts them into few entries of its log. Safe to repeat.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::core;
use crate::ownership::{controller_of, revision_of};
use crate::pods;
use phalanx_api::Status;
use phalanx_api::failover::Settings;
use phalanx_failover::outage::Contact;
use phalanx_failover::verdict::{Action, verdict};
use phalanx_objects::{Api, DeleteOptions, HISTORY_MAX, Recorder, Registry, WriteOptions};

/// How often a write is tried again because somebody else wrote to the node in between.
const NODE_WRITE_TRIES: usize = 8;

/// The reason under which it is remembered that a pod has left its node.
pub const LEFT: &str = "PodLeft";

/// What [`node_lost`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Nobody had marked the node before.
    pub marked: bool,
    /// How many pods are gone.
    pub evicted: usize,
}

/// Taints the node and marks it unknown, and force-deletes those of `pods` (all that it runs, as far as known) that were fenced by its
/// lease, which must be over. [`super::Nodes`] decides on the others. No webhook is asked: it may have run there itself.
///
/// # Errors
/// When the node could not be marked. A pod that could not be deleted is logged and left to [`super::Nodes`].
pub async fn node_lost(registry: &Registry, node: &str, pods: Vec<Arc<Pod>>) -> Result<Loss, Status> {
    let now = Timestamp::now();
    let api: Api<Node> = registry.unasked().api();
    let (mut going, lost) = (pods, Instant::now());
    let contact = Contact { silent_since: Some(lost), lost_since: Some(lost), ..Contact::default() };
    going.retain(|pod| verdict(pod, &contact, &Settings::default(), lost).action == Action::Remove);
    // The taint comes first: what replaces these pods must not be placed there.
    let tainted = write(&api, node, Part::Spec, |node| core::marked_lost(node, now)).await?;
    let status = write(&api, node, Part::Status, |node| core::marked_lost(node, now));
    let (written, evicted) = futures::join!(status, evict(registry, &going, None));
    let marked = written? || tainted;
    Ok(Loss { marked, evicted })
}

/// Taints the node against new pods and marks it unknown: it may come back to those that it has. [`super::Nodes`] sees to it that these are not ready
/// meanwhile. Returns whether there was anything to write.
///
/// # Errors
/// When the node could not be marked.
pub async fn node_away(registry: &Registry, node: &str) -> Result<bool, Status> {
    let (api, now) = (registry.unasked().api(), Timestamp::now());
    let tainted = write(&api, node, Part::Spec, |node| core::marked_away(node, now)).await?;
    let unknown = write(&api, node, Part::Status, |node| core::marked_away(node, now)).await?;
    Ok(tainted || unknown)
}

/// Records the proof that nothing runs on a lost node, provided that `is_dead` still holds after the node was read. Returns whether it was written.
///
/// # Errors
/// When the node could not be marked.
pub async fn node_dead(registry: &Registry, node: &str, is_dead: impl Fn() -> bool) -> Result<bool, Status> {
    let marked = |node: &Node| core::marked_dead(node, Timestamp::now()).filter(|_| is_dead());
    write(&registry.unasked().api(), node, Part::Spec, marked).await
}

/// Remembers for `why` which of these pods have gone with their node.
pub async fn remember_loss(registry: &Registry, recorder: &Recorder, pods: &[Arc<Pod>]) {
    let mut told: HashMap<&str, usize> = HashMap::new();
    for pod in pods.iter().filter(|pod| !pods::is_finished(pod)) {
        let owner = controller_of(&pod.metadata).map(|owner| owner.uid.as_str());
        let count = told.entry(owner.or(pod.metadata.uid.as_deref()).unwrap_or_default()).or_default();
        // Each more would take the place of one before.
        if *count == HISTORY_MAX {
            continue;
        }
        let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref().unwrap_or_default());
        let now = registry.api::<Pod>().get_local(namespace, name).await.ok();
        if is_removed(pod, now.as_ref()) {
            let node = pods::node_name(pod).unwrap_or_default();
            let message = format!("Pod {name} on node {node} was given up, for the node was lost");
            recorder.remember(&**pod, LEFT, &message, "node-controller");
            *count += 1;
        }
    }
}

/// Whether a pod is gone. `now`: what has its name since. Some are still there for their finalizers alone, as those of a Job, which has yet to count them.
fn is_removed(pod: &Pod, now: Option<&Pod>) -> bool {
    now.is_none_or(|now| now.metadata.uid != pod.metadata.uid || pods::is_given_up(now))
}

/// Takes back what [`node_lost`], [`node_away`] or [`node_dead`] wrote on the node. Returns whether there was anything to take back.
pub async fn node_back(registry: &Registry, node: &str) -> Result<bool, Status> {
    let api = registry.unasked().api();
    // The taint goes last: a node that is not known to be ready takes no pods either way.
    let known = write(&api, node, Part::Status, |node| core::marked_back(node, Timestamp::now())).await?;
    let untainted = write(&api, node, Part::Spec, |node| core::marked_back(node, Timestamp::now())).await?;
    Ok(known || untainted)
}

/// Deletes without grace pods of a node that is lost by what is written on it. If anything was written there since it was `seen`, they stay: it may be
/// back and run them, and then they must not begin elsewhere, too. Whoever sees what is new there asks again.
pub(super) async fn evict_from(registry: &Registry, seen: &Node, pods: &[Arc<Pod>]) -> Result<(), Status> {
    let name = seen.metadata.name.as_deref().unwrap_or_default();
    let key = registry.api::<Node>().kind()?.storage_key("", name);
    evict(registry, pods, Some((key, revision_of(&seen.metadata)))).await;
    Ok(())
}

/// Deletes without grace: there is nobody who could confirm. Returns how many are gone. `decided_by` is that of [`DeleteOptions`].
async fn evict(registry: &Registry, pods: &[Arc<Pod>], decided_by: Option<(String, u64)>) -> usize {
    let api: Api<Pod> = registry.unasked().api();
    let deleted = join_all(pods.iter().map(|pod| {
        let api = &api;
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: pod.metadata.uid.clone(),
            // Its fence may have been lifted since. Whoever sees the change decides again.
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
    for (pod, result) in pods.iter().zip(deleted) {
        match result {
            Ok(_) => gone += 1,
            // Somebody else was first, or it is decided again.
            Err(status) if matches!(status.http_code(), 404 | 409) => {}
            Err(status) => {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                tracing::warn!(pod = name, %status, "a pod of a lost node could not be deleted");
            }
        }
    }
    gone
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Spec,
    Status,
}

/// Writes one part of a node as `change` makes it of the node's newest state. Returns whether there was a change.
pub(super) async fn write(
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
    fn a_pod_is_removed_when_only_finalizers_keep_it_or_another_has_its_name() {
        let with = |metadata| serde_json::from_value::<Pod>(json!({"metadata": metadata})).unwrap();
        let deleted = |grace: u32| {
            with(json!({"uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace}))
        };
        let pod = with(json!({"uid": "u"}));
        let now = [None, Some(with(json!({"uid": "v"}))), Some(deleted(0)), Some(pod.clone()), Some(deleted(30))];
        assert_eq!(now.map(|now| is_removed(&pod, now.as_ref())), [true, true, true, false, false]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_has_not_seen_yet_that_a_node_is_back_takes_no_pod_from_it() {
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
        store.shutdown().await;
    }
}
