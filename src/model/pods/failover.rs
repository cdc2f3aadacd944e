//! What a pod's object records about failover: whether it is fenced, and what the silence of its node has done to it.
//!
//! Pure. The node controller writes the annotations and reasons named here; ReplicaSets, Services and `why` read them.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::requests::Tolerates;
use crate::state::{condition, is_ready, is_terminating};
pub use phalanx_api::failover::{Fencing, STATEFUL_NAME};
pub use phalanx_api::meta::{DISPLACED, REPLACES};
use phalanx_api::meta::{EXCLUSIVE, NOT_READY_AFTER, SUSPECT};
use phalanx_api::replicas::{self, Candidate};

/// The reason of the [`SUSPECT`] condition of a pod that accepts connections although its node is silent.
pub const POD_ANSWERS: &str = "PodAnswers";

/// The status of the [`SUSPECT`] condition of a pod whose node is back, until that node has reported the pod.
pub const UNCONFIRMED: &str = "Unknown";

/// Why the control plane doubts a pod that its node has reported as Ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The node has been silent briefly. The pod still serves where no other can.
    NodeSuspect,
    /// The node has been silent for long, or is known to be dead.
    NodeNotReady,
    /// The pod's lease has ended, so it has been stopped. Only its node can make it ready again.
    Fenced,
}

impl Doubt {
    /// The doubt that a pod's conditions record.
    pub fn of(pod: &Pod) -> Option<Self> {
        let ready = condition(pod, "Ready")?;
        let record = if ready.status == "True" { condition(pod, SUSPECT)? } else { ready };
        let reason = record.reason.as_deref()?;
        [Self::NodeSuspect, Self::NodeNotReady, Self::Fenced].into_iter().find(|doubt| doubt.reason() == reason)
    }

    pub fn reason(self) -> &'static str {
        match self {
            Self::NodeSuspect => "NodeSuspect",
            Self::NodeNotReady => "NodeNotReady",
            Self::Fenced => "Fenced",
        }
    }

    pub fn message(self) -> &'static str {
        match self {
            Self::NodeSuspect | Self::NodeNotReady => "Its node does not respond.",
            Self::Fenced => "Its lease has ended, so its node has stopped it.",
        }
    }
}

/// Whether a pod belongs to a StatefulSet, or did before the set was deleted with `--cascade=orphan`: another set may
/// adopt it.
pub fn is_stateful(pod: &Pod) -> bool {
    let meta = &pod.metadata;
    let named = meta.labels.as_ref().and_then(|labels| labels.get(STATEFUL_NAME));
    meta.owner_references.iter().flatten().any(|owner| owner.kind == "StatefulSet")
        || named.is_some_and(|name| Some(name) == meta.name.as_ref())
}

pub fn fencing(pod: &Pod) -> Fencing {
    Fencing::of_pod(|key| annotation(pod, key), is_stateful(pod))
}

/// Whether a pod is fenced: its node stops it before the cluster may start it elsewhere.
pub fn is_exclusive(pod: &Pod) -> bool {
    fencing(pod) != Fencing::Off
}

/// Whether a pod is fenced only because that was the cluster's default.
pub fn is_fenced_by_default(pod: &Pod) -> bool {
    is_exclusive(pod) && annotation(pod, EXCLUSIVE).is_none_or(|text| Fencing::parse(text).is_err())
}

/// Whether two copies of a pod must never run at once, by fencing or by waiting for proof.
pub fn must_run_once(pod: &Pod) -> bool {
    is_stateful(pod) || is_exclusive(pod)
}

/// Whether a pod is Ready, and either it or its node responds.
pub fn is_reachable(pod: &Pod) -> bool {
    is_ready(pod) && Doubt::of(pod).is_none()
}

/// See [`UNCONFIRMED`].
pub fn awaits_report(pod: &Pod) -> bool {
    condition(pod, SUSPECT).is_some_and(|suspect| suspect.status == UNCONFIRMED)
}

/// The pod's own value of the setting `notReadyAfter`.
pub fn not_ready_after(pod: &Pod) -> Option<Duration> {
    annotation(pod, NOT_READY_AFTER).and_then(phalanx_api::failover::not_ready_after)
}

/// How long the pod tolerates an unreachable node: `None` without a matching toleration, `Some(None)` if forever.
pub fn unreachable_toleration(pod: &Pod) -> Option<Option<Duration>> {
    let all = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    let mut matching =
        all.filter(|one| Tolerates::of(one).covers("node.kubernetes.io/unreachable", "", "NoExecute")).peekable();
    matching.peek()?;

    let shortest = matching.filter_map(|toleration| toleration.toleration_seconds).min();
    Some(shortest.map(|seconds| Duration::from_secs(u64::try_from(seconds).unwrap_or(0))))
}

/// Whether the pod has asked to stay on a node that has been lost for this long.
///
/// Admission adds no default toleration, so any that a pod has is deliberate.
pub fn tolerates_loss(pod: &Pod, lost_for: Duration) -> bool {
    lost_for < replace_after(pod, Duration::ZERO)
}

/// When a single replica on a silent node gets its replacement: after the `setting` or its toleration, whichever is
/// longer.
pub fn replace_after(pod: &Pod, setting: Duration) -> Duration {
    unreachable_toleration(pod).map_or(setting, |own| setting.max(own.unwrap_or(Duration::MAX)))
}

/// When a pod on a lost node is evicted, if ever. The arguments are the settings, which the pod's own values override.
pub fn evict_after(pod: &Pod, not_ready_setting: Duration, evict_setting: Duration) -> Option<Duration> {
    let tolerated = unreachable_toleration(pod).unwrap_or(Some(evict_setting))?;
    Some(tolerated.saturating_add(not_ready_after(pod).unwrap_or(not_ready_setting)))
}

/// Returns one pod of each replica, see [`replicas::one_each`]. A terminating pod is never healthy.
pub fn one_each<'a>(pods: impl IntoIterator<Item = &'a Arc<Pod>>, is_healthy: fn(&Pod) -> bool) -> Vec<&'a Arc<Pod>> {
    replicas::one_each(pods, |pod| {
        let owner = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        Candidate {
            name: pod.metadata.name.as_deref().unwrap_or_default(),
            replaces: replaces(pod),
            owner: owner.map_or("", |owner| &owner.uid),
            is_healthy: is_healthy(pod) && !is_terminating(pod),
        }
    })
}

/// See [`DISPLACED`].
pub fn is_displaced(pod: &Pod) -> bool {
    annotation(pod, DISPLACED).is_some()
}

/// See [`REPLACES`].
pub fn replaces(pod: &Pod) -> Option<&str> {
    annotation(pod, REPLACES)
}

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use phalanx_api::typed_of;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_longer_toleration_of_an_unreachable_node_delays_a_replacement() {
        let seconds = Duration::from_secs;
        let lasting = |key: &str, seconds: i64| json!({"key": key, "operator": "Exists", "tolerationSeconds": seconds});
        let unreachable = "node.kubernetes.io/unreachable";

        for (tolerations, tolerated, replaced, evicted) in [
            (json!([]), 0, 15, 350),
            (json!([lasting("node.kubernetes.io/not-ready", 3600)]), 0, 15, 350),
            (json!([lasting(unreachable, -1)]), 0, 15, 50),
            (json!([lasting(unreachable, 5)]), 5, 15, 55),
            (json!([lasting(unreachable, 300)]), 300, 300, 350),
            (json!([lasting("", 3600)]), 3600, 3600, 3650),
        ] {
            let pod: Pod = typed_of(&json!({"spec": {"tolerations": tolerations}})).unwrap();

            assert_eq!(replace_after(&pod, seconds(15)), seconds(replaced), "{tolerations}");
            assert_eq!(evict_after(&pod, seconds(50), seconds(300)), Some(seconds(evicted)), "{tolerations}");
            assert_eq!(tolerates_loss(&pod, seconds(tolerated) / 2), tolerated > 0, "{tolerations}");
            assert!(!tolerates_loss(&pod, seconds(tolerated)), "{tolerations}");
        }
    }
}
