//! Has pods go that a waiting pod is worth more than.
//!
//! Through the registry, which counts their budgets anew in the same turn: all are asked before the first one goes. Must never decide who
//! goes: that is for [`super::preemption`]. Called by the scheduler's actor.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::preemption::Victim;
use phalanx_api::{Patch, Status, meta};
use phalanx_objects::{Api, DeleteOptions, Registry, WriteOptions};
use phalanx_pods::DISRUPTION_TARGET;

/// Evicts pods with their own grace.
///
/// # Errors
/// The first that may not go, and why: 429 by its budget. Those before it may be gone then.
pub async fn evict(registry: &Registry, victims: &[Victim], manager: &str) -> Result<(), (Victim, Status)> {
    for dry_run in [true, false] {
        for victim in victims {
            match evict_one(registry, victim, dry_run, manager).await {
                // Gone already, or another pod by now.
                Err(status) if matches!(status.http_code(), 404 | 409) => {}
                result => result.map_err(|status| (victim.clone(), status))?,
            }
        }
    }
    Ok(())
}

async fn evict_one(registry: &Registry, victim: &Victim, dry_run: bool, manager: &str) -> Result<(), Status> {
    let pods = registry.api::<Pod>();
    if !dry_run {
        // First: who sees the pod end knows why, and a Job does not count it as failed. On a pod that stays after all it is taken back.
        note(&pods, victim, manager).await;
    }
    let options = DeleteOptions { uid: Some(victim.uid.to_string()), dry_run, ..DeleteOptions::default() };
    registry.evict(pods.kind()?, &victim.namespace, &victim.name, &options).await.map(drop)
}

/// Writes on a pod for whom it goes.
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
        tracing::debug!(pod = &*victim.name, %status, "why a pod is evicted was not written on it");
    }
}
