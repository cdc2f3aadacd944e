//! Recognizes the nodes and directories of versions before [`OLDEST`]. Their data opens, but they cannot be peers.

use phalanx_local::layout::{NodeDir, entries};
use phalanx_local::status::NodeStatus;

use crate::node::has_run;

/// The oldest version that can run in one cluster with this one.
pub const OLDEST: &str = "0.1.12";

/// Returns whether only older versions have run in the directory.
pub fn is_older_directory(dir: &NodeDir) -> bool {
    has_run(dir) && !dir.0.join(entries::GENERATION).exists()
}

/// Returns whether a node with this status runs an older version.
pub fn is_older_node(status: &NodeStatus) -> bool {
    status.generation.is_none()
}
