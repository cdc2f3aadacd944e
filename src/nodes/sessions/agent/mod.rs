//! The agent's ends of the session and of the feed. They run on every node, including servers.
//!
//! Must never access the state of `server`, even in the same process: the two communicate only over the network.

pub mod feed;
mod pacing;
pub mod session;

pub use phalanx_failover::renewal;
