//! What runs on servers, most of it only while one leads.
//!
//! ```text
//! node          the actor that writes down what a node's lease says; on the leader
//! session       what agents ask, with `assignments`, `certificates`, `volumes` and `storage`; on the leader
//! relay         forwards the sessions of agents that cannot reach the leader; on each server
//! memories      what is remembered of pods: why they were started again, and why they left; on the leader
//! feed, hub     what every node's network must know; on each server
//! restriction   what a node may write, in its session and over HTTPS; on each server
//! ```
//! Must never hold what its counterpart in `control::agent` has: the two speak over the network alone.

pub mod assignments;
mod certificates;
mod devices;
pub mod feed;
mod hub;
pub mod node;
mod pod_history;
pub mod relay;
pub mod restriction;
pub mod session;
mod storage;
mod volumes;

pub use phalanx_failover::lease;
