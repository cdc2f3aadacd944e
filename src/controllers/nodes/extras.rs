//! Reads the objects that decide whether a pod on a silent node gets an extra replica.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ReplicationController};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::meta::EXTRA_REPLICA;
use phalanx_failover::surge::Workload;
use phalanx_objects::{ApiObject, Registry};

use super::core::is_shared;
use crate::deployment::{is_recreate, max_surge};
use crate::ownership::controller_of;

/// Whether a second copy of a pod may start while the first may still be running. False if in doubt.
pub(super) async fn may_run_twice(registry: &Registry, pod: &Pod) -> bool {
    let Some(mut workload) = workload(registry, pod).await else { return false };
    workload.choice = workload.choice.or(choice(&pod.metadata));
    if !workload.allows_extra(pod) {
        return false;
    }

    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    for source in volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref()) {
        let claim = get::<PersistentVolumeClaim>(registry, pod, &source.claim_name).await;
        if !claim.is_some_and(|claim| is_shared(&claim)) {
            return false;
        }
    }
    true
}

/// Returns `None` for a workload that never gets extra replicas.
async fn workload(registry: &Registry, pod: &Pod) -> Option<Workload> {
    let owner = controller_of(&pod.metadata)?;
    match owner.kind.as_str() {
        "ReplicationController" => {
            let controller: ReplicationController = get(registry, pod, &owner.name).await?;
            Some(plain(&controller.metadata, controller.spec?.replicas))
        }
        "ReplicaSet" => {
            let set: ReplicaSet = get(registry, pod, &owner.name).await?;
            match controller_of(&set.metadata).filter(|owner| owner.kind == "Deployment") {
                Some(owner) => of_deployment(&get(registry, pod, &owner.name).await?),
                None => Some(plain(&set.metadata, set.spec?.replicas)),
            }
        }
        _ => None,
    }
}

pub(crate) fn of_deployment(deployment: &Deployment) -> Option<Workload> {
    let spec = deployment.spec.as_ref().filter(|_| !is_recreate(deployment))?;
    Some(Workload { forbids_surge: max_surge(deployment) == 0, ..plain(&deployment.metadata, spec.replicas) })
}

fn plain(metadata: &ObjectMeta, replicas: Option<i32>) -> Workload {
    Workload { choice: choice(metadata), replicas: replicas.unwrap_or(1), forbids_surge: false }
}

fn choice(metadata: &ObjectMeta) -> Option<bool> {
    metadata.annotations.as_ref()?.get(EXTRA_REPLICA)?.parse().ok()
}

/// Reads an object in the pod's namespace.
async fn get<K: ApiObject>(registry: &Registry, pod: &Pod, name: &str) -> Option<K> {
    registry.api::<K>().get_local(pod.metadata.namespace.as_deref(), name).await.ok()
}
