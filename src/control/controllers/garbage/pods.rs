//! Deletes the oldest finished pods when there are too many, as Kubernetes does (`podgc`, with
//! kube-controller-manager's `--terminated-pod-gc-threshold`). Otherwise a client that creates a pod every minute would
//! fill the store. Of a ReplicaSet whose pods are evicted again and again, only the latest are kept.
//!
//! The controller has a single key, which stands for the next sweep.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{iter, once, pending};
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::pods::is_finished;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::replicaset::core::YOUNG;
use crate::watches::Watches;
use crate::writer::Writer;
use phalanx_objects::DeleteOptions;

/// The number of finished pods to keep.
const KEPT_MAX: usize = 12_500;
/// The number of evicted pods to keep for each ReplicaSet, besides those that its back-off still counts.
const EVICTED_KEPT_MAX: usize = 5;
/// The interval between sweeps.
const INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of concurrent deletions.
const DELETIONS: usize = 64;
const ALL: &str = "all";

/// The controller that deletes old finished pods.
pub struct OldPods {
    writer: Writer,
    watches: Watches,
}

impl OldPods {
    pub fn new(writer: Writer, watches: Watches) -> OldPods {
        OldPods { writer, watches }
    }
}

/// The pods to delete so that `kept_max` remain: evicted ones first, then the oldest.
fn surplus(mut pods: Vec<Arc<Pod>>, kept_max: usize) -> Vec<Arc<Pod>> {
    pods.retain(|pod| is_finished(pod));
    let count = pods.len().saturating_sub(kept_max);
    if count > 0 {
        pods.sort_by(|one, other| turn(one).cmp(&turn(other)));
    }
    pods.truncate(count);
    pods
}

/// The evicted pods of ReplicaSets that only repeat what newer ones show.
fn repeatedly_evicted(mut pods: Vec<Arc<Pod>>, now: Timestamp) -> Vec<Arc<Pod>> {
    let created = |pod: &Pod| pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
    pods.retain(|pod| is_evicted(pod) && created(pod).is_some_and(|at| now.duration_since(at) >= YOUNG));
    pods.sort_by_key(|pod| Reverse(created(pod)));

    let mut counts: HashMap<String, usize> = HashMap::new();
    pods.retain(|pod| {
        let mut owners = pod.metadata.owner_references.iter().flatten();
        let Some(set) = owners.find(|owner| owner.kind == "ReplicaSet") else { return false };
        let count = counts.entry(set.uid.clone()).or_default();
        *count += 1;
        *count > EVICTED_KEPT_MAX
    });
    pods
}

fn is_evicted(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.reason.as_deref()) == Some("Evicted")
}

fn turn(pod: &Pod) -> (bool, Option<Timestamp>, Option<&str>) {
    (!is_evicted(pod), pod.metadata.creation_timestamp.as_ref().map(|at| at.0), pod.metadata.uid.as_deref())
}

impl Reconciler for OldPods {
    const NAME: &'static str = "endedpods";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let first = tokio::time::sleep(INTERVAL).map(|()| vec![Key::from(ALL)]);
        vec![once(first).chain(pending()).boxed_local()]
    }

    fn exists(&self, _: &str) -> bool {
        true
    }

    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, ReconcileError> {
        let pods = self.watches.pods.informer();
        pods.synced().await;
        let delete = async |pod: Arc<Pod>| {
            let at_once = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
            self.writer.delete(&*pod, at_once).await
        };
        let mut ended = surplus(pods.some(is_finished), KEPT_MAX);
        ended.extend(repeatedly_evicted(pods.some(is_finished), Timestamp::now()));
        let mut deletions = iter(ended.into_iter().map(delete)).buffer_unordered(DELETIONS);
        let mut refusal = None;
        while let Some(done) = deletions.next().await {
            // A webhook that rejects one deletion must not block the others.
            refusal = done.err().or(refusal);
        }
        refusal.map_or(Ok(Next::After(INTERVAL)), |status| Err(status.into()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn evicted_pods_of_a_replica_set_do_not_pile_up() {
        let at = |minute: i64| Timestamp::from_second(minute * 60).unwrap();
        let pod = |kind: &str, reason: &str, minute: i64| {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": "web", "uid": kind});
            let metadata = json!({"creationTimestamp": at(minute).to_string(), "ownerReferences": [owner]});
            let pod = json!({"metadata": metadata, "status": {"phase": "Failed", "reason": reason}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let sorts = [("ReplicaSet", "Evicted"), ("ReplicaSet", "OutOfcpu"), ("Job", "Evicted")];
        let all = (0..16).flat_map(|minute| sorts.map(|(kind, reason)| pod(kind, reason, minute))).collect();

        assert_eq!(repeatedly_evicted(all, at(16)), [1, 0].map(|minute| pod("ReplicaSet", "Evicted", minute)));
    }

    #[test]
    fn the_oldest_excess_terminated_pods_are_deleted_and_running_ones_never() {
        let pod = |name: &str, phase: &str, reason: &str, hour: u32| {
            let metadata = json!({"name": name, "creationTimestamp": format!("2026-01-01T{hour:02}:00:00Z")});
            let pod = json!({"metadata": metadata, "status": {"phase": phase, "reason": reason}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let all = vec![
            pod("runs", "Running", "", 0),
            pod("late", "Succeeded", "", 3),
            pod("early", "Failed", "", 1),
            pod("evicted", "Failed", "Evicted", 9),
            pod("middle", "Failed", "", 2),
        ];
        let gone = |kept_max| {
            let gone = surplus(all.clone(), kept_max).into_iter();
            gone.map(|pod| pod.metadata.name.clone().unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(gone(4), Vec::<String>::new());
        assert_eq!(gone(2), ["evicted", "early"]);
        assert_eq!(gone(0), ["evicted", "early", "middle", "late"]);
    }
}
