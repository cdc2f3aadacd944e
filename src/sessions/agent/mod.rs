//! What runs on every node, servers' too: its agent's ends of the session and of the feed.
//!
//! Must never read what `control::server` has, though that may run in the same process: the two speak over the network alone.

pub mod feed;
pub mod session;

pub use phalanx_failover::renewal;
