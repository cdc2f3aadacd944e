//! Keeps a pod that an update would delete while the API rejects its replacement as invalid.
//!
//! Validation of a StatefulSet cannot rule that out: the set may have been stored under older rules, and admission
//! policies see only the pod. Called by the StatefulSet reconciler.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::Pod;

use super::core::{Plan, Revision};
use super::identity::{new_pod, ordinal_of};
use crate::pods::is_finished;
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::{EventType, WriteOptions};

/// Tries the replacement in a dry run, and removes the update's deletions from the plan if it is invalid. Scaling down
/// goes on.
///
/// # Errors
/// Why the replacement is invalid.
pub async fn check(writer: &Writer, set: &StatefulSet, spec: &StatefulSetSpec, plan: &mut Plan) -> Result<(), Status> {
    let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    let wanted = start..start.saturating_add(spec.replicas.unwrap_or(1));
    let replaced =
        |pod: &Arc<Pod>| ordinal_of(set, pod).filter(|ordinal| wanted.contains(ordinal) && !is_finished(pod));
    let Some(ordinal) = plan.delete.iter().find_map(replaced) else { return Ok(()) };
    let update =
        Revision { name: plan.status.update_revision.clone().unwrap_or_default(), template: spec.template.clone() };
    let pod = new_pod(set, &update, ordinal);
    let options = WriteOptions { dry_run: true, ..writer.options() };
    match writer.registry().api::<Pod>().create(set.metadata.namespace.as_deref(), &pod, &options).await {
        Err(status) if status.http_code() == 422 => {
            plan.delete.retain(|pod| replaced(pod).is_none());
            let message = format!("The update is blocked and running pods are kept: {}", status.message);
            writer.note(set, EventType::Warning, "FailedUpdate", &message);
            Err(status)
        }
        // The old pod still holds the name, and its share of a quota.
        _ => Ok(()),
    }
}
