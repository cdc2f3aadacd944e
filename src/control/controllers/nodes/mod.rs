//! The node lifecycle controller: the driver of [`phalanx_failover`]'s decisions on the leader, and eviction by taints.
//!
//! [`node_away`], [`node_lost`] and [`node_back`] record a node's lease state on its Node, and [`node_dead`] records
//! proof of its death. [`Nodes`] watches those records, tracks them in [`phalanx_failover::outage`], and applies
//! [`phalanx_failover::verdict`] to each pod.

mod answers;
mod bound;
pub mod core;
mod reconciler;
mod singles;

#[doc(hidden)]
pub use answers::Answers;
pub use bound::Bound;
pub use phalanx_node_control::liveness::{Loss, node_away, node_back, node_dead, node_lost};
pub use reconciler::Nodes;
#[doc(hidden)]
pub use singles::Singles;
