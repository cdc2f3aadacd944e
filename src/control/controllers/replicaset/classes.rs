//! What the class of a set's pods adds to its plan. Pure.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use phalanx_api::meta::OFFLINE_START;

use super::core::Plan;
use crate::pods::class::{Class, Objects, Reason, classify};
use crate::pods::{is_active, is_leaving};

/// The single replicas to delete, because their replacements are available.
pub(super) fn superseded(plan: &Plan, objects: &dyn Objects) -> Vec<Arc<Pod>> {
    plan.superseded.iter().filter(|pod| classify(pod, objects).class() == Class::Single).cloned().collect()
}

/// Returns the pod with the annotation that makes it wait for the control plane after a reboot, if it lacks and needs
/// that. A user may have written the same annotation, so it is never removed.
pub(super) fn kept_from_offline_start(pod: &Pod, objects: &dyn Objects) -> Option<Pod> {
    let must_wait = |reason: Reason| reason != Reason::Unknown && !reason.allows_offline_start();

    (is_undecided(pod) && must_wait(classify(pod, objects))).then(|| {
        let mut pod = pod.clone();
        pod.metadata.annotations.get_or_insert_default().insert(OFFLINE_START.to_owned(), "false".to_owned());
        pod
    })
}

/// Like [`kept_from_offline_start`], for the pods whose workload has changed, or that an earlier version has created.
pub(super) fn reclassified(plan: &Plan, objects: &dyn Objects) -> Vec<Pod> {
    // The pods of a set are alike, so the first that may start ends the search.
    kept(plan).filter(|pod| is_undecided(pod)).map_while(|pod| kept_from_offline_start(pod, objects)).collect()
}

fn is_undecided(pod: &Pod) -> bool {
    pod.metadata.annotations.as_ref().is_none_or(|all| !all.contains_key(OFFLINE_START))
}

fn kept(plan: &Plan) -> impl Iterator<Item = &Arc<Pod>> {
    let deleted: HashSet<_> = plan.delete.iter().map(Arc::as_ptr).collect();
    plan.owned.iter().filter(move |pod| is_active(pod) && !is_leaving(pod) && !deleted.contains(&Arc::as_ptr(pod)))
}
