//! What servers and nodes report outside the Kubernetes API, as types that the producer and `phalanx why` share.
//!
//! Data only. A field has a default only if a released version omits it, so that a reader notices a report that it does
//! not understand. Unknown fields are ignored.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Followed by `/NAMESPACE/pods/NAME` for [`PodPorts`], or by `/NAMESPACE/services/NAME` for a list of [`FailedBind`].
pub const PORTS_PATH: &str = "/phalanx/v1/ports";

/// The protocols whose sockets a node can observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// The protocol of a container's or Service's port. `None` for SCTP.
    pub fn of(port: &Value) -> Option<Self> {
        match port["protocol"].as_str() {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some(_) => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Socket {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// What a node observes of a pod's ports at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodPorts {
    /// The ports that the pod declares or its Services target, at each of its addresses that accepts traffic there.
    pub open: Vec<Socket>,
    /// Those that refuse it. A port that is in neither list could not be checked.
    pub closed: Vec<Socket>,
    pub listening: Vec<Socket>,
    /// Whether `listening` has all the pod's sockets and no others. It does not if the pod shares the machine's network.
    pub is_complete: bool,
    /// The pod's host ports that the node could not open.
    pub failed_binds: Vec<FailedBind>,
}

/// A port of the machine that a node could not open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedBind {
    pub socket: Socket,
    pub error: BindError,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindError {
    /// Another socket has the port.
    InUse,
    /// The port needs privileges.
    Denied,
    /// Another Service takes precedence.
    Taken,
    Other(String),
}

/// The fields of the cluster status's `servers` that show whether the servers can write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writers {
    /// How many more voters can fail before the quorum is lost; negative if it is lost.
    pub spare: i64,
    /// The voters that respond but cannot write their log.
    pub stuck: Vec<String>,
    /// The leader, if its disk is too full for new writes.
    #[serde(deserialize_with = "Option::deserialize")]
    pub full: Option<String>,
}

/// The actors of the programs that embed the cluster's nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActorsOverview {
    /// The statistics of each registered name.
    pub names: Vec<Value>,
    pub nodes: Vec<NodeActors>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum NodeActors {
    Silent { node: String, error: String },
    Reported(ActorHealth),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ActorHealth {
    pub node: String,
    #[serde(deserialize_with = "Option::deserialize")]
    pub problem: Option<String>,
    pub lacks_lease: bool,
    /// The statistics of each registration.
    pub actors: Value,
    pub stuck: Vec<StuckActor>,
    #[serde(default)]
    pub failures: Vec<EntityFailure>,
    pub subscribers: u64,
    /// Whether the problem is an unusable storage.
    #[serde(default)]
    pub lacks_storage: bool,
    #[serde(default)]
    pub failing: Vec<FailingWork>,
}

/// The failing sends and alarms of one name on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingWork {
    pub name: String,
    /// The name and the counts, as a sentence.
    pub description: String,
    /// A sentence for each of the oldest. Empty for a user who may not see keys.
    pub oldest: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StuckActor {
    pub name: String,
    /// `None` for a user who may not see keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    pub for_ms: u64,
    pub blocks_thread: bool,
    pub description: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EntityFailure {
    pub name: String,
    pub ago_ms: u64,
    pub description: String,
    /// Whether its storage may have gone back in time.
    #[serde(default)]
    pub is_rewind: bool,
}
