//! Slows down a workload whose pods cannot be scheduled, so that a mistake such as `replicas: 1000000` leaves time to
//! react. Workloads whose pods find nodes are never slowed down.
//!
//! Pure, and without state: the rate follows from the creation times of the pods. Used for ReplicaSets, Jobs and
//! StatefulSets.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::pods::{condition, is_active, node_name};

/// The number of pods without a node from which a workload is slowed down.
const WAITING_MIN: usize = 500;
/// The default request rate of Kubernetes' controllers.
const PODS_PER_SECOND: usize = 20;

/// Returns how many of `wanted` new pods to create now and, if not all, when to continue.
pub fn allowance(wanted: usize, owned: &[Arc<Pod>], now: Timestamp) -> (usize, Option<Timestamp>) {
    // The scheduler reports more slowly than pods are created, so one rejection stands for all that wait.
    let waiting = || owned.iter().filter(|pod| node_name(pod).is_none() && is_active(pod));
    let is_rejected = |pod: &Arc<Pod>| condition(pod, "PodScheduled").is_some_and(|found| found.status == "False");
    if wanted == 0 || waiting().count() < WAITING_MIN || !waiting().any(is_rejected) {
        return (wanted, None);
    }

    let second = now.as_second();
    let created = waiting().filter_map(|pod| pod.metadata.creation_timestamp.as_ref());
    let allowed = PODS_PER_SECOND.saturating_sub(created.filter(|at| at.0.as_second() == second).count());
    (wanted.min(allowed), Timestamp::from_second(second + 1).ok().filter(|_| allowed < wanted))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn pods(count: usize, created: i64, node: Option<&str>, scheduled: &str) -> Vec<Arc<Pod>> {
        let pod = json!({
            "metadata": {"creationTimestamp": at(created).to_string()},
            "spec": {"containers": [], "nodeName": node},
            "status": {"conditions": [{"type": "PodScheduled", "status": scheduled}]},
        });
        std::iter::repeat_n(Arc::new(serde_json::from_value(pod).unwrap()), count).collect()
    }

    #[test]
    fn many_unschedulable_pods_limit_creations_per_second() {
        let owned = [pods(WAITING_MIN, 1, None, "Unknown"), pods(15, 9, None, "False")].concat();
        assert_eq!(allowance(500, &owned, at(1)), (0, Some(at(2))));
        assert_eq!(allowance(500, &owned, at(9)), (5, Some(at(10))));
        assert_eq!(allowance(500, &owned, at(10)), (20, Some(at(11))));
        assert_eq!(allowance(3, &owned, at(10)), (3, None));
    }

    #[test]
    fn a_busy_scheduler_or_a_few_unschedulable_pods_slow_nothing_down() {
        let few = [pods(5_000, 1, Some("n1"), "True"), pods(WAITING_MIN - 1, 1, None, "False")].concat();
        assert_eq!(allowance(500, &few, at(1)), (500, None));
        assert_eq!(allowance(500, &pods(5_000, 1, None, "Unknown"), at(1)), (500, None));
    }
}
