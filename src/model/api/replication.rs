//! The record of a replicated volume, which says which of its two copies is current. Pure.
//!
//! The crate `phalanx-replication` changes the record and acts on it. Everything else only reads it.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::{Deserialize, Serialize};

use crate::volume_data::{annotate, annotation};
use crate::{Object, meta};

/// The name of the StorageClass that every cluster has.
pub const CLASS: &str = "replicated";
/// The provisioner, and the finalizer that keeps a volume until its copies are erased.
pub const PROVISIONER: &str = "phalanx.dev/replicated";
/// On a volume: its [`Record`].
pub const RECORD: &str = "phalanx.dev/replication";
/// On a volume: the node whose copy a person has chosen, although it may not be current. The leader removes it.
pub const CONTINUE_ON: &str = "phalanx.dev/continue-on";
/// On a claim without a volume: its [`Sites`].
pub const SITES: &str = "phalanx.dev/replication-sites";

/// The primary mounts a volume at `MOUNTS/VOLUME`. The volume's directories are inside that file system.
pub const MOUNTS: &str = "/run/phalanx-replicated";
/// The volume with slot 0 uses this TCP port, at the first address of its nodes' pod ranges.
pub const FIRST_PORT: u16 = 28_500;
/// The number of slots, and so of replicated volumes in a cluster.
pub const SLOTS: u16 = 1_000;

/// Which copies a volume has, and which of them have every acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The first Raft term of the restored cluster that has last written the record, or 0.
    pub era: u64,
    /// Grows with every write.
    pub version: u64,
    /// Unique in the cluster. It selects the volume's device and port.
    pub slot: u16,
    /// The size of the file system, or 0 until it has been made on both copies.
    pub bytes: u64,
    /// The copy that pods use. The volume's node affinity names its node.
    pub primary: Replica,
    pub standby: Replica,
    pub state: State,
    /// Identifies the standby's present use of its copy. It ends when the kernel lets go of the copy.
    pub attachment: Option<String>,
    /// Whether the standby may have lost writes that it has confirmed, so that it must be compared in full.
    pub needs_comparison: bool,
    pub request: Option<Request>,
    /// When the standby has ceased to be current, unless it is now or has never been.
    pub alone_since_s: Option<i64>,
    /// Copies that have been replaced, until their nodes have erased them.
    pub leftovers: Vec<Replica>,
}

/// One copy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replica {
    pub node: String,
    /// Distinguishes it from earlier copies on that node.
    pub id: String,
    /// For people: what its node cannot do at the moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The capacity for which its file has been extended. The device grows while both copies have the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_bytes: Option<u64>,
    /// Only while the volume is being deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_erased: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// Only the primary is current.
    Alone,
    /// The primary acknowledges no write that the standby lacks. It holds only for the [`Record::attachment`].
    Paired,
    /// The record is from a backup of the cluster, so either copy may be the newer one.
    Unknown,
}

/// Why the standby should become the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// The primary's node is silent. The standby acts if its own link is down too.
    Takeover,
    /// A pod can run only on the standby's node. The primary steps down once no pod uses it.
    Handover,
    /// The primary has stepped down.
    Yielded,
    /// The primary's disk has failed, so its copy may lack acknowledged writes.
    Failed,
    /// A person has chosen the copy on this node.
    Choice(String),
}

impl Record {
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        serde_json::from_str(annotation(&volume.metadata, RECORD)?).ok()
    }

    pub fn of_object(volume: &Object) -> Option<Self> {
        serde_json::from_str(meta::annotation(volume, RECORD)?).ok()
    }

    pub fn write_to(&self, volume: &mut PersistentVolume) {
        annotate(&mut volume.metadata, RECORD, Some(serde_json::json!(self).to_string()));
    }

    /// Whether the volume has no file system yet. It is not bound before that.
    pub fn is_new(&self) -> bool {
        self.bytes == 0
    }

    /// Whether the standby is current, and so may take over.
    pub fn is_paired(&self) -> bool {
        self.state == State::Paired
    }

    /// Whether the primary's copy may be the older one. It is then used only after the copies have met, or if a person
    /// chooses it.
    pub fn is_in_doubt(&self) -> bool {
        self.state == State::Unknown || self.request == Some(Request::Failed)
    }
}

impl Replica {
    pub fn new(node: String, id: String) -> Self {
        Self { node, id, problem: None, reserved_bytes: None, is_erased: false }
    }
}

/// Where a new claim can get its primary copy. The scheduler chooses among these nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Sites {
    Nodes(Vec<String>),
    /// For people: what is missing, and what to do.
    Missing(String),
}

impl Sites {
    pub fn of(claim: &PersistentVolumeClaim) -> Option<Self> {
        serde_json::from_str(annotation(&claim.metadata, SITES)?).ok()
    }
}

/// The StorageClass [`CLASS`].
pub fn class() -> Object {
    serde_json::json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": CLASS},
        "provisioner": PROVISIONER,
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

/// Whether an update of a volume gives it another primary, which changes its node affinity. Only the control plane can
/// change the record.
pub(crate) fn is_takeover(old: &Object, new: &Object) -> bool {
    let primaries = Record::of_object(old).zip(Record::of_object(new));
    primaries.is_some_and(|(old, new)| old.primary.node != new.primary.node)
}
