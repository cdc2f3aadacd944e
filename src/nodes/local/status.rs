//! The status of a node and of a cluster, each with one list of problems. Does no I/O.
//!
//! ```text
//! RaisedProblems ─► NodeStatus ─► ClusterStatus ─► status, why, cluster apply
//!                       │              └─ advice ─► console, watch
//!                       └─► metrics, doctor
//! ```
//! A client collects the nodes' answers through their admin sockets; the API server collects them over the transport.
//!
//! Other versions read and write the same JSON, so a field is never renamed or removed, and each has a default. The
//! `read` functions report a missing field if its default would look healthy.

mod cluster;
pub mod dates;
mod kind;
mod list;
mod merge;
mod network;
mod node;
mod problem;
mod quorum;
#[cfg(test)]
mod tests;

use serde::Deserialize;
use serde::de::Error;
use serde_json::Value;

pub use self::cluster::{ClusterStatus, NodeRow};
pub use self::kind::{Kind, Severity};
pub use self::list::Problems;
pub(crate) use self::merge::led_from_elsewhere;
pub use self::merge::{NodeAnswer, unreadable};
pub use self::network::{AddressReport, FloatingAddress, Links};
pub use self::node::{Faults, Lease, ListedMember, MissingKey, NodeState, NodeStatus, OldDefault, Replica};
pub use self::problem::{Problem, RaisedProblems};
pub use self::quorum::Quorum;

/// Explains which nodes cannot isolate their pods: one line each for nodes that accept no pods, that run no images, and
/// that run all pods as plain processes.
pub fn unisolated(status: &Value) -> Vec<String> {
    let status = ClusterStatus { nodes: Vec::deserialize(&status["nodes"]).unwrap_or_default(), ..Default::default() };
    status.messages(|problem| matches!(problem.kind, Kind::PodsWait | Kind::NoContainers | Kind::PodsPlain))
}

/// Returns the nodes that were queried and did not respond because they are frozen, hung or unreachable.
pub fn silent(status: &Value) -> Vec<&str> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.filter(|node| node["answers"] == false).filter_map(|node| node["name"].as_str()).collect()
}

/// Fails if `object` lacks one of the fields, unless it is null.
fn require(object: &Value, fields: &[&'static str]) -> Result<(), serde_json::Error> {
    let missing = fields.iter().find(|field| !object.is_null() && object.get(field).is_none());
    missing.map_or(Ok(()), |field| Err(Error::missing_field(field)))
}
