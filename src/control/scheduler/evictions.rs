//! Evicts the victims that [`super::preemption`] has chosen.
//!
//! Evictions go through the registry, which recounts the budgets. The victims of a critical pod are deleted instead, as
//! in Kubernetes. All victims are checked before the first is removed.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::preemption::Victim;
use phalanx_api::{Patch, Status, meta};
use phalanx_objects::{Api, DeleteOptions, Registry, WriteOptions};
use phalanx_pods::DISRUPTION_TARGET;

/// Evicts pods with their own grace periods. Each comes with whether it makes room for a critical pod.
///
/// # Errors
/// The first victim whose eviction was rejected, and why: 429 for its budget. Earlier victims may have been evicted.
pub async fn evict(registry: &Registry, victims: &[(Victim, bool)], manager: &str) -> Result<(), (Victim, Status)> {
    for dry_run in [true, false] {
        for (victim, for_critical) in victims {
            match evict_one(registry, victim, *for_critical, dry_run, manager).await {
                // The pod is already gone, or was replaced.
                Err(status) if matches!(status.http_code(), 404 | 409) => {}
                result => result.map_err(|status| (victim.clone(), status))?,
            }
        }
    }
    Ok(())
}

async fn evict_one(
    registry: &Registry,
    victim: &Victim,
    for_critical: bool,
    dry_run: bool,
    manager: &str,
) -> Result<(), Status> {
    let pods = registry.api::<Pod>();
    if !dry_run {
        // Write the condition first, so that observers know why the pod ends and a Job does not count it as failed. If
        // the pod stays after all, a controller clears it.
        note(&pods, victim, manager).await;
    }
    let options = DeleteOptions { uid: Some(victim.uid.to_string()), dry_run, ..DeleteOptions::default() };
    if for_critical {
        return pods.delete(Some(&victim.namespace), &victim.name, &options).await.map(drop);
    }
    registry.evict(pods.kind()?, &victim.namespace, &victim.name, &options).await.map(drop)
}

/// Writes the `DisruptionTarget` condition on a victim.
async fn note(pods: &Api<Pod>, victim: &Victim, manager: &str) {
    let condition = json!({
        "type": DISRUPTION_TARGET,
        "status": "True",
        "reason": "PreemptionByScheduler",
        "message": format!("{manager}: preempting to accommodate a higher priority pod"),
        "lastTransitionTime": meta::time(Timestamp::now()),
    });
    let patch = Patch::Strategic(json!({"metadata": {"uid": &*victim.uid}, "status": {"conditions": [condition]}}));
    let options = WriteOptions { field_manager: Some(manager.to_owned()), ..WriteOptions::default() };
    if let Err(status) = pods.write_patch(Some(&victim.namespace), &victim.name, Some("status"), &patch, &options).await
    {
        tracing::debug!(pod = &*victim.name, %status, "cannot record why a pod is evicted");
    }
}
