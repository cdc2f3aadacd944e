//! How the leader and the nodes hold together: their sessions, the feed of services, failover. All of it goes by the nodes' leases (`leases`), which
//! are found here, too.
//!
//! ```text
//!               on servers: server/                    on every node, servers' too: agent/
//! session       session, assignments (on the leader)   session
//! feed          feed, hub (on each server)             feed
//! ```
//! What both sides say to each other lies beside the two folders: `session`, `feed`. Servers alone also have `server::node`, the actor that writes
//! down what a node's lease says, and `server::restriction`: what a node may write.
//!
//! What was decided in one term is never written in a later one: the store refuses what a deposed leader still writes (`ReplicatedStore::in_term`).
//!
//! Must never decide placement (that is `scheduler`) or touch containers (that is `node`). Assembled by `cluster`.
#![forbid(unsafe_code)]

pub mod agent;
pub mod feed;
pub mod server;
pub mod session;

pub use phalanx_failover::{endpoint, timeout, wire};

pub use self::agent::renewal;
pub use self::server::{lease, node, restriction};
