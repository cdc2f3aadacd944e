//! Leases of nodes: who is there, who is lost, and until when a node may run what must not run twice.
//!
//! ```text
//!   renewal   a node's side, a pure core      lease   the leader's table of all nodes, a pure core
//!       └─────────── endpoint: drives both, on every member ────────────┘
//!                    timeout: when a node is suspect; promise: leases from a majority, without a leader
//!                    wire: what they say to each other; sleep: what a machine does not notice
//! ```
//! Must never know what a node runs, nor write down who is lost: that is for `control` and `cluster`, by what [`endpoint::NodeEvent`] says.
#![forbid(unsafe_code)]

pub mod endpoint;
pub mod lease;
pub mod promise;
pub mod renewal;
mod sleep;
pub mod timeout;
pub mod wire;
