//! Keeps extra replicas and silent nodes from distorting an autoscaler's proposals. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use phalanx_failover::taints::is_marked;

use super::metrics::{Proposal, Unknown};
use crate::pods::failover::{is_reachable, one_each};
use crate::pods::is_ready;

/// Calls `propose` with one pod of each replica. The result is not below `replicas` while a suspect pod may carry load
/// that is not measured.
pub(crate) fn counted_once(
    pods: &[Arc<Pod>],
    replicas: i32,
    propose: impl FnOnce(&[Arc<Pod>]) -> Result<Proposal, Unknown>,
) -> Result<Proposal, Unknown> {
    let counted: Vec<Arc<Pod>> = one_each(pods, is_reachable).into_iter().cloned().collect();
    let mut proposal = propose(&counted)?;

    if pods.iter().any(|pod| is_ready(pod) && is_marked(pod)) {
        proposal.replicas = proposal.replicas.max(replicas);
    }
    Ok(proposal)
}
