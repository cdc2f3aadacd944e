//! Sessions between agents and the leader: the agent's requests, and the stream of its assignments.
//!
//! ```text
//!   agent                                   leader
//!   RemoteControlPlane ── SessionCall ────▶ SessionServer ──▶ registry
//!                      ◀── stream of frames ── Assignments ◀── the leader's copy of all pods
//! ```
//! Objects are sent as JSON, so that adjacent versions interoperate.
//!
//! Only the leader serves sessions, and each starts with a snapshot. An agent uses the server that grants its lease,
//! through another server if necessary. So a lagging server can never make an agent stop a pod that it should run.

use k8s_openapi::api::core::v1::{Node, NodeStatus, Pod};
use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

pub use super::agent::session as client;
pub use super::server::{assignments, session as server};
use phalanx_agent_api::storage::{StorageDriver, VolumeOf};
use phalanx_agent_api::{EventType, PodId, PodReport, SourceKind};

/// The transport's path of [`SessionCall`].
pub const SESSION_PATH: &str = "session";
/// The transport's path of the stream of assignments.
pub const ASSIGNMENTS_PATH: &str = "session/assignments";
/// The transport's path of [`Relayed`], and of a relayed stream of assignments.
pub const RELAY_PATH: &str = "session/relay";
/// The maximum frame size in bytes. A Kubernetes object is at most 3 MiB in a request.
pub const ASSIGNMENT_FRAME_BYTES_MAX: usize = 4 << 20;

/// A `Request` as JSON.
#[derive(Serialize, Deserialize)]
pub struct SessionCall {
    pub(super) body: ByteBuf,
}

impl Remote for SessionCall {
    const NAME: &'static str = "SessionCall";
    /// The answer as JSON.
    type Reply = ByteBuf;
}

/// A [`SessionCall`] that is relayed by a server that does not lead.
#[derive(Serialize, Deserialize)]
pub struct Relayed {
    /// The agent, once a server has authenticated it.
    pub(super) node: Option<String>,
    pub(super) body: ByteBuf,
}

impl Remote for Relayed {
    const NAME: &'static str = "Relayed";
    type Reply = ByteBuf;
}

/// The header of a relayed stream of assignments.
#[derive(Serialize, Deserialize)]
pub(super) struct RelayedStream {
    /// The agent, once a server has authenticated it.
    pub node: Option<String>,
    /// The newest term that the agent knows. The relaying server may still follow a deposed leader.
    pub term: u64,
}

impl RelayedStream {
    pub fn encode(&self) -> bytes::Bytes {
        // A string and a number always encode.
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

/// An agent's request. An agent acts only for the node whose certificate it holds.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Request {
    /// Answered with `null`.
    Register { node: Box<Node> },
    /// Answered with a list of [`ReportOutcome`](phalanx_agent_api::ReportOutcome).
    Report { reports: Vec<PodReport> },
    /// Answered with the UIDs of the pods that may keep running.
    RenewLeases { pods: Vec<PodId> },
    /// Answered with a map.
    NodeLabels,
    /// Answered with `null`.
    NodeStatus { status: Box<NodeStatus> },
    /// Answered with `null`.
    PodTerminated { namespace: String, name: String, uid: String },
    /// Answered with `null`.
    Mirror { pod: Box<Pod> },
    /// Answered with the object, or `null`.
    ConfigMap { namespace: String, name: String },
    /// Answered with the object, or `null`.
    Secret { namespace: String, name: String },
    /// Kinds, namespaces and names. Answered with a list of resource versions, with `null` for missing objects. With
    /// `tokens`, the list has one more entry: the current prefix of service account tokens.
    SourceVersions { of: Vec<(SourceKind, String, String)>, tokens: bool },
    /// Answered with an [`IssuedToken`](phalanx_agent_api::IssuedToken), or `null` if the pod is not assigned to this
    /// node.
    #[serde(rename_all = "camelCase")]
    ServiceAccountToken { namespace: String, pod: String, uid: String, audience: Option<String>, seconds: Option<i64> },
    /// Answered with the PersistentVolume that the claim is bound to, or `null`. `made` reports that the node has the
    /// volume's directory, which is then recorded on the volume.
    ClaimedVolume { namespace: String, claim: String, made: bool },
    /// Answered with `null`.
    Record { events: Vec<AgentEvent> },
    /// Answered with the PersistentVolumes whose directories the node is to remove.
    DoomedVolumes,
    /// Answered with `null`.
    VolumeRemoved { name: String },
    /// Answered with the PersistentVolumes that were provisioned on the node's disk.
    MadeVolumes,
    /// Answered with the claims that are reserved for the pod, each with its name in the pod.
    DeviceClaims { namespace: String, pod: String, uid: String },
    /// Answered with `null`.
    StorageDrivers { drivers: Vec<StorageDriver> },
    /// Answered with a [`DrivenVolume`](phalanx_agent_api::storage::DrivenVolume).
    DrivenVolume { of: VolumeOf },
    /// Answered with `null`.
    VolumeExpanded { of: VolumeOf },
}

/// The wire form of [`phalanx_agent_api::EventRecord`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AgentEvent {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub field_path: Option<String>,
    pub event_type: EventType,
    pub reason: String,
    pub message: String,
    pub count: u32,
    /// How long ago it first occurred. Not a time, because the clocks of the machines may differ.
    #[serde(default)]
    pub first_age_ms: u32,
    /// How long ago it last occurred.
    #[serde(default)]
    pub last_age_ms: u32,
}

/// One frame of the stream.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Frame<P> {
    /// The first frame of every stream. This many [`Frame::Applied`] frames follow, and together they are the complete
    /// state.
    Snapshot {
        pods: usize,
    },
    Applied(P),
    #[serde(rename_all = "camelCase")]
    Removed {
        namespace: String,
        name: String,
        uid: String,
        grace_seconds: Option<u64>,
    },
}
