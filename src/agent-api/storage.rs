//! What nodes and the control plane tell each other of volumes that drivers mount (CSI). Pure.
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use serde::{Deserialize, Serialize};

/// A driver that runs on a node, as it says itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageDriver {
    pub name: String,
    /// What it calls the node.
    pub node_id: String,
    /// How many volumes it can have there; 0 where it does not say.
    pub volumes_max: i32,
    /// Where the node is, for this driver: labels.
    pub topology: BTreeMap<String, String>,
}

/// A volume of a pod, by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeOf {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    /// As the pod calls it.
    pub volume: String,
}

/// A volume that a driver is to mount. Has secrets, and so nothing that shows it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DrivenVolume {
    pub driver: String,
    /// What the driver's CSIDriver says; `None`: there is none.
    pub about: Option<CSIDriverSpec>,
    /// `None`: the pod itself describes the volume.
    pub volume: Option<PersistentVolume>,
    /// Why it cannot be mounted yet, for people: it is not attached to the node.
    pub waits: Option<String>,
    /// What came of attaching it.
    pub publish_context: BTreeMap<String, String>,
    pub stage_secrets: BTreeMap<String, String>,
    pub publish_secrets: BTreeMap<String, String>,
    pub expand_secrets: BTreeMap<String, String>,
    /// Tokens of the pod's service account by audience, as drivers read them: JSON.
    pub tokens: Option<String>,
    /// How many bytes it has by now, where its claim does not say so yet.
    pub grown_bytes: Option<u64>,
}

/// How a node's status calls a volume.
pub fn volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}
