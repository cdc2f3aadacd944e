//! Whether and when a pod follows its replicated volumes to their standby. Pure. The leader, `phalanx why` and
//! `phalanx drill` all ask here, so that they agree.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use phalanx_api::replication::Record;

use crate::failover::{Fencing, fencing, unreachable_toleration};
use crate::requests::Constraints;
use crate::ties::{admits, labels, name};
use crate::volumes::fits_node;

/// How long a primary's node must be silent, and its link to the standby down, before a takeover.
pub const TAKEOVER_AFTER: Duration = Duration::from_secs(5);

/// Why a pod cannot run on the other machine of its replicated volumes. It displays as a clause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("it has no replicated volume")]
    NotReplicated,
    #[error("the claim {claim} has no current copy on {node}")]
    NoCopy { claim: String, node: String },
    #[error("the claim {claim} is not available on {node}")]
    Unavailable { claim: String, node: String },
    #[error("{0}, which has the other copy, is gone, cordoned, tainted, or lacks the labels that it requires")]
    NotAdmitted(String),
}

/// The node other than `from` on which a pod and all its bound `volumes` can continue.
///
/// # Errors
/// There is none.
pub fn refuge<'a>(
    pod: &Pod,
    from: &str,
    volumes: &[&PersistentVolume],
    nodes: &'a [Arc<Node>],
) -> Result<&'a Node, Obstacle> {
    let first = volumes.iter().find_map(|volume| Record::of(volume)).ok_or(Obstacle::NotReplicated)?;
    let other = if first.primary.node == from { first.standby.node } else { first.primary.node };

    let node = nodes.iter().find(|node| name(node) == other);
    for volume in volumes {
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.name.clone()).unwrap_or_default();
        match Record::of(volume) {
            Some(record) if record.primary.node == other || record.is_paired() && record.standby.node == other => {}
            Some(_) => return Err(Obstacle::NoCopy { claim, node: other }),
            None if node.is_none_or(|node| fits_node(volume, &other, labels(node))) => {}
            None => return Err(Obstacle::Unavailable { claim, node: other }),
        }
    }

    node.map(|node| &**node).filter(|node| is_admitted(pod, node)).ok_or(Obstacle::NotAdmitted(other))
}

/// Whether a node's labels, taints and cordon admit a pod.
pub fn is_admitted(pod: &Pod, node: &Node) -> bool {
    admits(node, &pod.spec.as_ref().map(Constraints::of).unwrap_or_default())
}

/// How long a pod's node must be lost before its volumes are taken over. `None` if that never happens, because nothing
/// would replace the pod, or because it has asked to stay.
pub fn takeover_after(pod: &Pod) -> Option<Duration> {
    let lease = match fencing(pod) {
        Fencing::Lease(length) => length,
        Fencing::Off | Fencing::NodeLease => Duration::ZERO,
    };
    let tolerated = unreachable_toleration(pod).unwrap_or(Some(Duration::ZERO))?;

    is_replaceable(pod).then(|| TAKEOVER_AFTER.max(lease).max(tolerated))
}

/// Whether a controller creates another pod once this one is deleted.
pub fn is_replaceable(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && owner.kind != "Node")
}
