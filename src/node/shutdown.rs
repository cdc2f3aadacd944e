//! Graceful node shutdown: stops the pods in order, critical ones last, and admits no new ones.
//!
//! ```text
//! no new pods ─▶ the Node is NotReady ─▶ ordinary pods ─▶ critical pods ─▶ report the result
//! ```
//! The rules are the kubelet's (`shutdownGracePeriod`, `shutdownGracePeriodCriticalPods`). Each pod is removed from its
//! Services before it is stopped, and is replaced elsewhere meanwhile. Must never delay the machine beyond the given
//! time. Called by `cluster` when the machine is switched off. If it keeps running, the node admits pods again after
//! the agent restarts.
//!
//! A *drain* adds a step before the pods stop: the node marks the pods of ReplicaSets as leaving, and runs them until
//! their ReplicaSets have replaced and deleted them. So the node needs no right to read other nodes' pods.
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use phalanx_actors::System;
pub use phalanx_agent_api::ShutdownGrace;
use phalanx_sys::seconds;
use tokio::time::{Instant, timeout, timeout_at};

use super::Agent;
use super::control_plane::ControlPlane;
use super::disk::{Assignment, Assignments};
use super::leftovers::KILL_TIMEOUT;
use super::node_info::NodeInfo;
use super::pod::{AwaitReplacement, Fail, PodActor, WhichUid, ordered_grace};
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
    close(system, node, control).await;
    stop_pods(system, grace, assignments, board).await
}

/// See [`Agent::drain`].
pub(crate) async fn drain(agent: &Agent, system: &System, grace: Duration, handover: Duration) {
    let (began, assignments) = (Instant::now(), &agent.assignments);
    if close(system, &agent.node, &*agent.control).await && !handover.is_zero() {
        let left = handover.saturating_sub(began.elapsed());
        if timeout(left, hand_over(system, assignments)).await.is_err() {
            tracing::warn!("stopping pods whose replacements are not ready yet");
        }
    }
    let mut running = assignments.all();
    running.retain(|known| !assignments.layout().is_over(known.uid()));
    let total_s = grace.saturating_sub(began.elapsed()).as_secs_f64().ceil() as u64;
    stop_pods(system, divide(&running, total_s), assignments, &agent.board).await;
    // A deleted pod stays `Terminating` until its node has confirmed that it stopped.
    let is_unconfirmed = |known: &Assignment| {
        let meta = &known.pod.metadata;
        meta.deletion_timestamp.is_some() && meta.finalizers.as_ref().is_none_or(Vec::is_empty) && known.stop.is_none()
    };
    let confirmed = async {
        while assignments.all().iter().any(is_unconfirmed) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(REPORT_TIMEOUT, confirmed).await;
}

/// Divides a drain's time: critical pods get a third, or all of it if there are no others.
fn divide(pods: &[Assignment], total_s: u64) -> ShutdownGrace {
    let critical_s = match pods.iter().filter(|known| is_critical(&known.pod)).count() {
        0 => 0,
        critical if critical == pods.len() => total_s,
        _ => total_s.div_ceil(3),
    };
    ShutdownGrace { total_s, critical_s }
}

/// Has the ready pods that may overlap with their replacements replaced, and waits until they are deleted.
async fn hand_over(system: &System, assignments: &Assignments) {
    let layout = assignments.layout();
    let mut pods = assignments.all();
    pods.retain(|known| {
        let mut owners = known.pod.metadata.owner_references.iter().flatten();
        let conditions = layout.read_status(known.uid()).and_then(|status| status.conditions).unwrap_or_default();
        owners.any(|owner| owner.controller == Some(true) && owner.kind == "ReplicaSet")
            && !phalanx_pods::must_run_once(&known.pod)
            && conditions.iter().any(|of| of.type_ == "Ready" && of.status == "True")
    });
    for known in &pods {
        let order = AwaitReplacement { uid: known.uid().to_owned() };
        let _ = system.named::<PodActor>(&format!("agent/pods/{}", known.key())).tell(order);
    }
    for known in &pods {
        let uid = known.uid();
        while assignments.find(uid).is_some_and(|now| ordered_grace(&now).is_none()) && !layout.is_over(uid) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Rejects new pods and reports the Node as not ready. Returns whether the control plane has received that.
async fn close(system: &System, node: &NodeInfo, control: &dyn ControlPlane) -> bool {
    // After the reply, new pods are rejected and all earlier ones are in the assignments.
    if system.named::<SyncActor>("agent/sync").ask(Close).await.is_err() {
        node.begin_shutdown();
    }
    let reported = timeout(REPORT_TIMEOUT, control.node_status(node.name(), node.status())).await;
    let is_reported = matches!(reported, Ok(Ok(())));
    if !is_reported {
        tracing::warn!("cannot report this node's shutdown to the control plane");
    }
    is_reported
}

async fn stop_pods(
    system: &System,
    grace: ShutdownGrace,
    assignments: &Assignments,
    board: &StatusBoard,
) -> (usize, usize) {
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
                assignments.layout().saved(uid).await;
                // The actor puts the status on the board before it replies.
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
    fn a_drain_reserves_time_for_critical_pods_only_if_there_are_any() {
        let pods = [assignment("dns", 2_000_000_000, 60), assignment("web", 0, 60)];
        let critical_s = |pods: &[Assignment]| divide(pods, 30).critical_s;
        assert_eq!((critical_s(&pods), critical_s(&pods[..1]), critical_s(&pods[1..])), (10, 30, 0));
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
