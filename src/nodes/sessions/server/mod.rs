//! The server side. Most of it runs only on the leader.
//!
//! ```text
//! node          the actor that records a node's lease state; on the leader
//! session       serves agents, with `assignments`, `certificates`, `devices`, `labels`, `volumes` and `storage`
//! relay         forwards the sessions of agents that cannot reach the leader; on each server
//! pod_history   the events that record why pods restarted or left; on the leader
//! feed, hub     the objects that every node's networking needs, with `journal`, `rounds`, `outlet` and `pacer`; on each server
//! ```
//! Must never share state with `agent`: the two communicate only over the network.

mod certificates;
mod devices;
pub mod feed;
pub(crate) mod hub;
pub(crate) mod journal;
mod labels;
pub mod node;
mod outlet;
mod pacer;
mod pod_history;
mod provider;
pub mod relay;
mod rounds;
mod secret_references;
pub mod session;
mod storage;
mod volumes;

pub use phalanx_failover::lease;
pub use phalanx_node_control::{assignments, restriction};
