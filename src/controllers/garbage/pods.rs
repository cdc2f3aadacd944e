//! Pods that have ended stay to be looked at, until there are too many of them: then the oldest go, as in Kubernetes (`podgc`, by
//! kube-controller-manager's `--terminated-pod-gc-threshold`). Whoever makes one each minute would else fill the store.
//!
//! Its one "object" is the next look.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{iter, once, pending};
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::pods::is_finished;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::Watches;
use crate::writer::Writer;
use phalanx_objects::DeleteOptions;

/// So many stay.
const KEPT_MAX: usize = 12_500;
/// Between two looks at all of them.
const LOOK: Duration = Duration::from_secs(60);
/// Pods that are being deleted at a time.
const DELETIONS: usize = 64;
const ALL: &str = "all";

/// The controller that removes them.
pub struct OldPods {
    writer: Writer,
    watches: Watches,
}

impl OldPods {
    pub fn new(writer: Writer, watches: Watches) -> OldPods {
        OldPods { writer, watches }
    }
}

/// Those that have to go where `kept_max` may stay: evicted ones first, then those that were made first.
fn surplus(mut pods: Vec<Arc<Pod>>, kept_max: usize) -> Vec<Arc<Pod>> {
    pods.retain(|pod| is_finished(pod));
    let count = pods.len().saturating_sub(kept_max);
    if count > 0 {
        pods.sort_by(|one, other| turn(one).cmp(&turn(other)));
    }
    pods.truncate(count);
    pods
}

fn turn(pod: &Pod) -> (bool, Option<Timestamp>, Option<&str>) {
    let is_evicted = pod.status.as_ref().and_then(|status| status.reason.as_deref()) == Some("Evicted");
    (!is_evicted, pod.metadata.creation_timestamp.as_ref().map(|at| at.0), pod.metadata.uid.as_deref())
}

impl Reconciler for OldPods {
    const NAME: &'static str = "endedpods";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let first = tokio::time::sleep(LOOK).map(|()| vec![Key::from(ALL)]);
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
        let ended = surplus(pods.some(is_finished), KEPT_MAX);
        let mut deletions = iter(ended.into_iter().map(delete)).buffer_unordered(DELETIONS);
        let mut refusal = None;
        while let Some(done) = deletions.next().await {
            // One that a webhook keeps does not keep the others.
            refusal = done.err().or(refusal);
        }
        refusal.map_or(Ok(Next::After(LOOK)), |status| Err(status.into()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_oldest_of_too_many_ended_pods_go_and_none_that_runs() {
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
