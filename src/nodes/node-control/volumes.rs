//! The state of a volume that belongs to a claim, and of a local-path volume's directory on its node.
//!
//! Pure. The volume controllers and the nodes' sessions both write these objects, by the same rules.

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeClaim, VolumeNodeAffinity,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::lifecycle::PV_PROTECTION;
use phalanx_api::volume_data::Place;
use phalanx_pods::volumes::{MADE, is_made, is_provisioned, is_replicated};

/// The finalizer that keeps a local-path volume until its node has removed the directory. Added when the node first
/// requests the volume.
pub const DIRECTORY: &str = "phalanx.dev/local-path";
/// The node label that ties a local-path volume to its node.
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// Whether a volume is reserved for this claim. A reference without a UID matches any claim with the name.
pub fn refers_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(reference) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    let meta = &claim.metadata;
    (&reference.namespace, &reference.name) == (&meta.namespace, &meta.name)
        && reference.uid.as_deref().is_none_or(|uid| uid.is_empty() || Some(uid) == meta.uid.as_deref())
}

/// The claim's status once it is bound.
pub fn with_bound_status(mut claim: PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaim {
    let status = claim.status.get_or_insert_default();
    if status.phase.as_deref() != Some("Bound") {
        // Later changes are written by the driver's sidecars, which modify the volume.
        let class = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
        status.current_volume_attributes_class_name = class;
    }
    status.phase = Some("Bound".to_owned());
    status.access_modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.clone());
    status.capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.clone());
    claim
}

/// Metadata without one finalizer.
pub fn released(meta: &ObjectMeta, finalizer: &str) -> ObjectMeta {
    let mut meta = meta.clone();
    if let Some(finalizers) = &mut meta.finalizers {
        finalizers.retain(|own| own != finalizer);
    }
    meta
}

/// The node of a local-path volume.
pub fn node_of(volume: &PersistentVolume) -> Option<&str> {
    let required = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
    let mut terms = required.node_selector_terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    terms.find(|term| term.key == HOSTNAME)?.values.as_ref()?.first().map(String::as_str)
}

/// The affinity of a local-path volume.
pub fn on_node(node: &str) -> VolumeNodeAffinity {
    let requirement = NodeSelectorRequirement {
        key: HOSTNAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![requirement]), match_fields: None };
    VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) }
}

/// Points a volume at another directory. Only its record moves a replicated volume to another node.
pub fn place_at(volume: &mut PersistentVolume, place: &Place) {
    let is_replicated = is_replicated(volume);
    let spec = volume.spec.get_or_insert_default();
    spec.host_path = None;
    spec.local = Some(LocalVolumeSource { path: place.path.clone(), fs_type: None });
    if !is_replicated {
        spec.node_affinity = Some(on_node(&place.node));
    }
}

/// The volume marked as possibly having a directory on its node, so that it is kept until that is removed; with `made`,
/// as having one. `None` if it is already marked.
pub fn held(volume: &PersistentVolume, made: bool) -> Option<PersistentVolume> {
    // A replicated volume has a finalizer of its own from the start.
    let is_held = is_replicated(volume) || volume.metadata.finalizers.iter().flatten().any(|one| one == DIRECTORY);
    let is_marked = !made || is_made(volume);
    if !is_provisioned(volume) || (is_held && is_marked) || volume.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let mut held = volume.clone();
    if !is_held {
        held.metadata.finalizers.get_or_insert_default().push(DIRECTORY.to_owned());
    }
    if made {
        held.metadata.annotations.get_or_insert_default().insert(MADE.to_owned(), "true".to_owned());
    }
    Some(held)
}

/// Whether a node is to remove the directory of a volume now.
pub fn is_doomed(volume: &PersistentVolume, node: &str) -> bool {
    let finalizers = volume.metadata.finalizers.as_deref().unwrap_or_default();
    volume.metadata.deletion_timestamp.is_some()
        && is_provisioned(volume)
        && node_of(volume) == Some(node)
        && finalizers.iter().any(|finalizer| finalizer == DIRECTORY)
        && finalizers.iter().all(|finalizer| finalizer != PV_PROTECTION)
}
