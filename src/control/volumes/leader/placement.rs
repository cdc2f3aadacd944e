//! Predicts, by the scheduler's own rules, whether pods can follow their volumes to another node. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use phalanx_api::volume_data::{PAUSED, Place, annotate};
use phalanx_node_control::volumes::place_at;
use phalanx_pods::volumes::VolumeView;
use phalanx_pods::{is_finished, node_name};
use phalanx_scheduler::state::Snapshot;

use super::error::Failure;
use super::records::name;

/// The objects that decide where a pod can run.
pub(super) struct Objects {
    pub namespaces: Vec<Arc<Namespace>>,
    pub nodes: Vec<Arc<Node>>,
    pub pods: Vec<Arc<Pod>>,
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    pub volumes: Vec<Arc<PersistentVolume>>,
}

/// Fails if one of `pods` could not be scheduled once the volumes with the names `moving` are on `target`.
pub(super) fn check(objects: &Objects, pods: &[Arc<Pod>], moving: &[String], target: &str) -> Result<(), Failure> {
    let mut snapshot = Snapshot::new();
    for namespace in &objects.namespaces {
        snapshot.set_namespace(name(&**namespace), namespace.metadata.labels.as_ref());
    }
    for node in &objects.nodes {
        snapshot.upsert_node(node);
    }
    let stays = |pod: &Pod| pods.iter().all(|moved| moved.metadata.uid != pod.metadata.uid);
    for pod in objects.pods.iter().filter(|pod| node_name(pod).is_some() && !is_finished(pod) && stays(pod)) {
        snapshot.upsert_pod(pod);
    }

    let mut view = VolumeView::default();
    for claim in &objects.claims {
        view.upsert_claim(claim);
    }
    for volume in &objects.volumes {
        let mut volume = PersistentVolume::clone(volume);
        annotate(&mut volume.metadata, PAUSED, None);
        if moving.iter().any(|moved| moved == name(&volume)) {
            place_at(&mut volume, &Place { node: target.to_owned(), path: String::new() });
        }
        view.upsert_volume(&volume);
    }

    // The extra pod of a rollout that is stuck would otherwise be counted twice.
    let has_placed = pods.iter().any(|pod| node_name(pod).is_some());
    let counts = |pod: &Pod| pod.metadata.deletion_timestamp.is_none() && (node_name(pod).is_some() || !has_placed);
    for pod in pods.iter().filter(|pod| counts(pod)) {
        let mut replacement = Pod::clone(pod);
        replacement.spec.get_or_insert_default().node_name = None;

        let info = snapshot.read(&replacement).with_volumes(view.needs(&replacement));
        let node = snapshot.try_place(&info).map_err(|reason| Failure::DoesNotFit {
            pod: name(&**pod).to_owned(),
            node: target.to_owned(),
            reason: reason.to_string(),
        })?;
        snapshot.assume(&info, node);
    }
    Ok(())
}
