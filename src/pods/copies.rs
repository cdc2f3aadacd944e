//! What a pod's own object shows about whether another copy of it can take its place, or run beside it. Pure.

use k8s_openapi::api::core::v1::{Pod, Volume};
use phalanx_api::meta::{EXTRA_REPLICA, OFFLINE_START};

use crate::must_run_once;

/// Whether the pod is a replica without state, so that any other replica serves its clients as well.
pub fn is_interchangeable(pod: &Pod) -> bool {
    matches!(controller(pod), Some("ReplicaSet" | "ReplicationController"))
        && !must_run_once(pod)
        && choice(pod, EXTRA_REPLICA) != Some(false)
        && !writes_lasting_data(pod)
}

/// Whether a node may start the pod without the control plane, although it may have been replaced meanwhile.
pub fn starts_offline(pod: &Pod) -> bool {
    let is_harmless = || match controller(pod) {
        Some("DaemonSet") => true,
        Some(_) => is_interchangeable(pod),
        None => {
            let policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
            matches!(policy, None | Some("Always")) && !writes_lasting_data(pod)
        }
    };
    !must_run_once(pod) && choice(pod, OFFLINE_START).unwrap_or_else(is_harmless)
}

/// Whether the pod can write to a volume that outlives it.
pub fn writes_lasting_data(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let is_writable = |volume: &Volume| {
        spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(|container| {
            let mut mounts = container.volume_mounts.iter().flatten();
            mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
                || container.volume_devices.iter().flatten().any(|device| device.name == volume.name)
        })
    };
    let lasts = |volume: &&Volume| {
        volume.host_path.is_some()
            || volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only != Some(true))
            || volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only != Some(true))
            || volume.csi.as_ref().is_some_and(|csi| csi.read_only != Some(true))
    };
    spec.volumes.iter().flatten().filter(lasts).any(is_writable)
}

fn controller(pod: &Pod) -> Option<&str> {
    let owner = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    Some(&owner.kind)
}

fn choice(pod: &Pod, key: &str) -> Option<bool> {
    pod.metadata.annotations.as_ref()?.get(key)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_harmless_pods_and_those_that_ask_start_offline() {
        for (owner, writes, annotations, expected) in [
            ("ReplicaSet", false, json!({}), [true, true]),
            ("ReplicaSet", true, json!({}), [false, false]),
            ("ReplicaSet", true, json!({OFFLINE_START: "true"}), [true, false]),
            ("ReplicaSet", false, json!({OFFLINE_START: "false"}), [false, true]),
            ("ReplicaSet", false, json!({EXTRA_REPLICA: "false"}), [false, false]),
            ("DaemonSet", true, json!({}), [true, false]),
            ("Job", false, json!({}), [false, false]),
            ("StatefulSet", false, json!({OFFLINE_START: "true"}), [false, false]),
        ] {
            let pod = json!({
                "metadata": {"annotations": annotations, "ownerReferences": [{"kind": owner, "controller": true}]},
                "spec": {
                    "containers": [{"name": "c", "volumeMounts": [{"name": "v", "readOnly": !writes}]}],
                    "volumes": [{"name": "v", "hostPath": {"path": "/data"}}],
                },
            });
            let pod = serde_json::from_value(pod).unwrap();
            assert_eq!([starts_offline(&pod), is_interchangeable(&pod)], expected, "{owner} {writes} {annotations}");
        }
    }
}
