//! The messages about CSI volumes between nodes and the control plane. Pure.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use serde::{Deserialize, Serialize};

/// The name prefix of the VolumeAttachments that the control plane creates.
pub const ATTACHMENT_PREFIX: &str = "csi-";

/// A CSI driver on a node, as it describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageDriver {
    pub name: String,
    /// The driver's ID for the node.
    pub node_id: String,
    /// The maximum number of volumes on the node; 0 if the driver reports none.
    pub volumes_max: i32,
    /// The node's topology labels for this driver.
    pub topology: BTreeMap<String, String>,
}

/// Identifies a volume of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeOf {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    /// The volume's name in the pod.
    pub volume: String,
}

/// A volume for a CSI driver to mount. Contains secrets, so it does not implement `Debug`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DrivenVolume {
    pub driver: String,
    /// The spec of the driver's CSIDriver object, if there is one.
    pub about: Option<CSIDriverSpec>,
    /// `None` for an inline volume, which the pod itself describes.
    pub volume: Option<PersistentVolume>,
    /// A message for users if the volume cannot be mounted yet because it is not attached to the node.
    pub waits: Option<String>,
    /// The metadata that attaching the volume returned.
    pub publish_context: BTreeMap<String, String>,
    pub stage_secrets: BTreeMap<String, String>,
    pub publish_secrets: BTreeMap<String, String>,
    pub expand_secrets: BTreeMap<String, String>,
    /// The pod's service account tokens by audience, in the JSON format that drivers expect.
    pub tokens: Option<String>,
    /// The volume's size in bytes, if it has grown and the claim's status does not show that yet.
    pub grown_bytes: Option<u64>,
}

/// The name of a volume in a node's status.
pub fn volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Whether a driver's volumes must be attached before they are mounted. True unless its CSIDriver says otherwise.
pub fn is_attachable(about: Option<&CSIDriverSpec>) -> bool {
    about.is_none_or(|about| about.attach_required != Some(false))
}

/// The name of the VolumeAttachment of a volume and a node. It stays the same if a live node's object is deleted and
/// recreated.
pub fn attachment_name(volume: &PersistentVolume, node: &str) -> String {
    format!("{ATTACHMENT_PREFIX}{}-{node}", volume.metadata.uid.as_deref().unwrap_or_default())
}
