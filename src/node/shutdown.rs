//! Graceful node shutdown: stops the pods in order, critical ones last, and admits no new ones.
//!
//! ```text
//! no new pods ─▶ the Node is NotReady ─▶ ordinary pods ─▶ critical pods ─▶ report the result
//! ```
//! The rules are the kubelet's (`shutdownGracePeriod`, `shutdownGracePeriodCriticalPods`). Each pod is removed from its
//! Services before it is stopped, and is replaced elsewhere meanwhile. Must never delay the machine beyond the given
//! time. Called by `cluster` when the machine is switched off. If it keeps running, the node admits pods again after
//! the agent restarts.
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use phalanx_actors::System;
use phalanx_sys::seconds;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use super::control_plane::ControlPlane;
use super::disk::{Assignment, Assignments};
use super::leftovers::KILL_TIMEOUT;
use super::node_info::NodeInfo;
use super::pod::{Fail, PodActor, WhichUid};
use super::report::StatusBoard;
use super::status::Failure;
use super::sync::{Close, SyncActor, own_grace};

/// How long to wait for a report to reach the control plane. The shutdown continues without it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval for polling whether pods have stopped.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// kubelet's `SystemCriticalPriority`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;
/// The built-in classes with that priority, which need no PriorityClass object.
const CRITICAL_CLASSES: [&str; 2] = ["system-cluster-critical", "system-node-critical"];
/// Kubernetes' reason and message for a pod that is stopped by a node shutdown.
const REASON: &str = "Terminated";
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// The time that a machine's pods have to stop, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownGrace {
    /// The total for all pods (`shutdownGracePeriod`).
    pub total_s: u64,
    /// The part of the total that is reserved for critical pods (`shutdownGracePeriodCriticalPods`).
    pub critical_s: u64,
}

fn is_critical(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    spec.and_then(|spec| spec.priority).is_some_and(|priority| priority >= CRITICAL_PRIORITY)
        || spec.and_then(|spec| spec.priority_class_name.as_deref()).is_some_and(|of| CRITICAL_CLASSES.contains(&of))
}

/// Pods that stop in parallel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The time for the whole group.
    pub seconds: u64,
    /// Each pod's key, UID and grace period.
    pub pods: Vec<(String, String, u64)>,
}

/// Splits the pods into ordinary and critical ones. A pod's grace period is capped at its group's time.
pub fn groups(pods: &[Assignment], grace: ShutdownGrace) -> [Group; 2] {
    let critical_s = grace.critical_s.min(grace.total_s);
    [(false, grace.total_s - critical_s), (true, critical_s)].map(|(critical, seconds)| {
        let members = pods.iter().filter(|known| is_critical(&known.pod) == critical);
        let pods = members.map(|known| (known.key(), known.uid().to_owned(), own_grace(&known.pod).min(seconds)));
        Group { seconds, pods: pods.collect() }
    })
}

/// Stops all pods in order. Returns the number of pods, and how many were still running at the deadline.
pub(crate) async fn shut_down(
    system: &System,
    grace: ShutdownGrace,
    node: &NodeInfo,
    assignments: &Assignments,
    board: &StatusBoard,
    control: &dyn ControlPlane,
) -> (usize, usize) {
    // After the reply, new pods are rejected and all earlier ones are in the assignments.
    if system.named::<SyncActor>("agent/sync").ask(Close).await.is_err() {
        node.begin_shutdown();
    }
    let reported = timeout(REPORT_TIMEOUT, control.node_status(node.name(), node.status())).await;
    if !matches!(reported, Ok(Ok(()))) {
        tracing::warn!("cannot report this node's shutdown to the control plane");
    }
    let (mut ended, mut late) = (0, 0);
    for group in groups(&assignments.all(), grace) {
        tracing::info!(pods = group.pods.len(), seconds = group.seconds, "stopping pods");
        let deadline = Instant::now() + seconds(group.seconds) + KILL_TIMEOUT;
        for (key, uid, grace_seconds) in &group.pods {
            let failure = Failure { reason: REASON.to_owned(), message: MESSAGE.to_owned(), disruption: true };
            let order = Fail { uid: uid.clone(), failure, grace_seconds: *grace_seconds };
            let _ = system.named::<PodActor>(&format!("agent/pods/{key}")).tell(order);
        }
        for (key, uid, _) in &group.pods {
            let over = async {
                // Wait until the pod is removed or its status is terminal.
                while assignments.find(uid).is_some() && !assignments.layout().is_over(uid) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                // The actor saves the status and puts it on the board before it replies.
                let _ = system.named::<PodActor>(&format!("agent/pods/{key}")).ask(WhichUid).await;
            };
            late += usize::from(timeout_at(deadline, over).await.is_err());
        }
        ended += group.pods.len();
    }
    if timeout(REPORT_TIMEOUT, board.delivered()).await.is_err() {
        tracing::warn!("the final statuses of some pods have not reached the control plane");
    }
    (ended, late)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use serde_json::json;

    use super::*;

    fn assignment(name: &str, priority: i64, grace: u64) -> Assignment {
        let pod = json!({"metadata": {"name": name, "namespace": "d", "uid": name},
            "spec": {"priority": priority, "terminationGracePeriodSeconds": grace, "containers": []}});
        let pod = Arc::new(serde_json::from_value(pod).unwrap());
        Assignment {
            pod,
            ip: None,
            plugin_ips: Vec::new(),
            accepted_at: Timestamp::UNIX_EPOCH,
            stop: None,
            resize: None,
            manifest: None,
        }
    }

    #[test]
    fn critical_pods_stop_last_within_their_groups_remaining_time() {
        let pods = [assignment("dns", 2_000_000_000, 60), assignment("web", 0, 5), assignment("db", 1_000, 60)];
        let split = |total_s, critical_s| {
            let [ordinary, critical] = groups(&pods, ShutdownGrace { total_s, critical_s });
            let members = |group: &Group| group.pods.iter().map(|(_, uid, s)| format!("{uid} {s}")).collect::<Vec<_>>();
            (ordinary.seconds, members(&ordinary), critical.seconds, members(&critical))
        };
        assert_eq!(split(30, 10), (20, vec!["web 5".into(), "db 20".into()], 10, vec!["dns 10".into()]));
        assert_eq!(split(5, 10), (0, vec!["web 0".into(), "db 0".into()], 5, vec!["dns 5".into()]));
    }
}
