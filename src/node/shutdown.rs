//! The end of the machine: its pods end in order, what others cannot do without last, and nobody sends them anything new.
//!
//! ```text
//! no new pods ─▶ the Node is NotReady ─▶ ordinary pods ─▶ critical pods ─▶ an answer that says how it went
//! ```
//! The rules are the kubelet's (`shutdownGracePeriod`, `shutdownGracePeriodCriticalPods`). Each pod is withdrawn from its services before it
//! is told to end, and replaced elsewhere meanwhile. Must never hold up the machine for longer than it was given. Called by `cluster`,
//! for whoever switches the machine off; a node that goes on living takes pods again when its agent starts anew.
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use phalanx_actors::System;
use phalanx_sys::seconds;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use super::control_plane::ControlPlane;
use super::disk::{Assignment, Assignments};
use super::leftovers::KILLED_WITHIN;
use super::node_info::NodeInfo;
use super::pod::{Fail, PodActor, WhichUid};
use super::report::StatusBoard;
use super::status::Failure;
use super::sync::{Close, SyncActor, own_grace};

/// How long the control plane may take to hear of something; without it the machine ends all the same.
const TOLD_WITHIN: Duration = Duration::from_secs(3);
/// How often is looked whether pods have ended.
pub(super) const LOOK: Duration = Duration::from_millis(20);
/// kubelet's `SystemCriticalPriority`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;
/// The classes of that priority, which need no PriorityClass to exist.
const CRITICAL_CLASSES: [&str; 2] = ["system-cluster-critical", "system-node-critical"];
/// Kubernetes' words for a pod that ends with its machine.
const REASON: &str = "Terminated";
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// How long the pods of a machine have for their end, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownGrace {
    /// All of them together (`shutdownGracePeriod`).
    pub total_s: u64,
    /// What of it is for critical pods alone (`shutdownGracePeriodCriticalPods`).
    pub critical_s: u64,
}

fn is_critical(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    spec.and_then(|spec| spec.priority).is_some_and(|priority| priority >= CRITICAL_PRIORITY)
        || spec.and_then(|spec| spec.priority_class_name.as_deref()).is_some_and(|of| CRITICAL_CLASSES.contains(&of))
}

/// Pods that end together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// For all of them.
    pub seconds: u64,
    /// By key and uid, and what each has of it.
    pub pods: Vec<(String, String, u64)>,
}

/// Who ends when. A pod has its own grace period, or what there is for its group if that is less.
pub fn groups(pods: &[Assignment], grace: ShutdownGrace) -> [Group; 2] {
    let critical_s = grace.critical_s.min(grace.total_s);
    [(false, grace.total_s - critical_s), (true, critical_s)].map(|(critical, seconds)| {
        let members = pods.iter().filter(|known| is_critical(&known.pod) == critical);
        let pods = members.map(|known| (known.key(), known.uid().to_owned(), own_grace(&known.pod).min(seconds)));
        Group { seconds, pods: pods.collect() }
    })
}

/// Ends all pods in order. Returns how many there were, and how many of them still ran when their time was over.
pub(crate) async fn shut_down(
    system: &System,
    grace: ShutdownGrace,
    node: &NodeInfo,
    assignments: &Assignments,
    board: &StatusBoard,
    control: &dyn ControlPlane,
) -> (usize, usize) {
    // Whoever comes later is refused; whoever came before is among the assignments.
    if system.named::<SyncActor>("agent/sync").ask(Close).await.is_err() {
        node.begin_shutdown();
    }
    let told = timeout(TOLD_WITHIN, control.node_status(node.name(), node.status())).await;
    if !matches!(told, Ok(Ok(()))) {
        tracing::warn!("the control plane does not know yet that this node is shutting down");
    }
    let (mut ended, mut late) = (0, 0);
    for group in groups(&assignments.all(), grace) {
        tracing::info!(pods = group.pods.len(), seconds = group.seconds, "ending pods");
        let deadline = Instant::now() + seconds(group.seconds) + KILLED_WITHIN;
        for (key, uid, grace_seconds) in &group.pods {
            let failure = Failure { reason: REASON.to_owned(), message: MESSAGE.to_owned(), disruption: true };
            let order = Fail { uid: uid.clone(), failure, grace_seconds: *grace_seconds };
            let _ = system.named::<PodActor>(&format!("agent/pods/{key}")).tell(order);
        }
        for (key, uid, _) in &group.pods {
            let over = async {
                // Nothing of it runs here, and its status says so.
                while assignments.find(uid).is_some() && !assignments.layout().is_over(uid) {
                    tokio::time::sleep(LOOK).await;
                }
                // The status is on disk first, then on the board: the actor answers after both.
                let _ = system.named::<PodActor>(&format!("agent/pods/{key}")).ask(WhichUid).await;
            };
            late += usize::from(timeout_at(deadline, over).await.is_err());
        }
        ended += group.pods.len();
    }
    if timeout(TOLD_WITHIN, board.delivered()).await.is_err() {
        tracing::warn!("the control plane does not know yet how all pods have ended");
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
    fn critical_pods_end_last_and_each_has_what_is_left_for_its_group() {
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
