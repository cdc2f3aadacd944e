//! Sessions between agents and the leader: what the agent tells and asks, and the stream of its assignments.
//!
//! ```text
//!   agent                                   leader
//!   RemoteControlPlane ── SessionCall ────▶ SessionServer ──▶ registry
//!                      ◀── stream of frames ── Assignments ◀── the leader's copy of all pods
//! ```
//! Kubernetes' objects travel as JSON, so that neighbouring versions understand each other.
//!
//! Only the leader serves sessions, and each begins with everything. An agent follows its lease: it asks the server that grants it, through another server if need be. So a server
//! that lags behind can never tell an agent to stop what it should run. Assembled by `cluster`.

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
/// Largest frame of the stream, in bytes: Kubernetes' objects have at most 3 MiB as a request.
pub const ASSIGNMENT_FRAME_BYTES_MAX: usize = 4 << 20;

/// A [`Request`] as JSON.
#[derive(Serialize, Deserialize)]
pub struct SessionCall {
    pub(super) body: ByteBuf,
}

impl Remote for SessionCall {
    const NAME: &'static str = "SessionCall";
    /// The answer as JSON.
    type Reply = ByteBuf;
}

/// A [`SessionCall`] on its way through a server that does not lead.
#[derive(Serialize, Deserialize)]
pub struct Relayed {
    /// The agent, once a server has vouched for it.
    pub(super) node: Option<String>,
    pub(super) body: ByteBuf,
}

impl Remote for Relayed {
    const NAME: &'static str = "Relayed";
    type Reply = ByteBuf;
}

/// The header of a stream of assignments on its way through such a server.
#[derive(Serialize, Deserialize)]
pub(super) struct RelayedStream {
    /// The agent, once a server has vouched for it.
    pub node: Option<String>,
    /// The newest term that the agent knows. The server in between may still follow a deposed leader.
    pub term: u64,
}

impl RelayedStream {
    pub fn encode(&self) -> bytes::Bytes {
        // A string and a number always encode.
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

/// What an agent says. It speaks for the node whose certificate it holds, and only for that.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Request {
    /// Answered with `null`.
    Register { node: Box<Node> },
    /// Answered with a list of [`ReportOutcome`](phalanx_agent_api::ReportOutcome).
    Report { reports: Vec<PodReport> },
    /// Answered with the uids of the pods that may run on.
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
    /// Kinds, namespaces and names; answered with a list of resource versions, `null` for what is not there. Who asks for `tokens`, too, finds one
    /// more at its end: what those of service accounts begin with now. Earlier versions leave it out.
    SourceVersions {
        of: Vec<(SourceKind, String, String)>,
        #[serde(default)]
        tokens: bool,
    },
    /// Answered with an [`IssuedToken`](phalanx_agent_api::IssuedToken), or `null` when the pod is none of this node's.
    #[serde(rename_all = "camelCase")]
    ServiceAccountToken { namespace: String, pod: String, uid: String, audience: Option<String>, seconds: Option<i64> },
    /// Answered with the PersistentVolume that the claim is bound to, or `null`. Who says `made` has the directory of the volume on its disk, which the
    /// volume tells from then on. Earlier versions pay no heed to that.
    ClaimedVolume {
        namespace: String,
        claim: String,
        #[serde(default)]
        made: bool,
    },
    /// Answered with `null`.
    Record { events: Vec<AgentEvent> },
    /// Answered with the PersistentVolumes whose directories the node is to remove.
    DoomedVolumes,
    /// Answered with `null`.
    VolumeRemoved { name: String },
    /// Answered with the PersistentVolumes that were made for claims on the node's disk.
    MadeVolumes,
    /// Answered with the claims whose devices are kept for the pod, each with what it is called there.
    DeviceClaims { namespace: String, pod: String, uid: String },
    /// Answered with `null`.
    StorageDrivers { drivers: Vec<StorageDriver> },
    /// Answered with a [`DrivenVolume`](phalanx_agent_api::storage::DrivenVolume).
    DrivenVolume { of: VolumeOf },
    /// Answered with `null`.
    VolumeExpanded { of: VolumeOf },
}

/// An event on its way; see [`phalanx_agent_api::EventRecord`].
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
}

/// One frame of the stream.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Frame<P> {
    /// First in every stream: so many [`Frame::Applied`] follow, and together they are all there is.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_agent_asks_for_versions_alone() {
        let asked: Request = phalanx_api::typed(br#"{"sourceVersions":{"of":[]}}"#).expect("read");
        assert!(matches!(asked, Request::SourceVersions { tokens: false, .. }));
    }

    #[test]
    fn an_earlier_agent_has_made_no_directory_that_it_would_tell_of() {
        let asked = br#"{"claimedVolume":{"namespace":"default","claim":"data"}}"#;
        let asked: Request = phalanx_api::typed(asked).expect("read");
        assert!(matches!(asked, Request::ClaimedVolume { made: false, .. }));
    }
}
