//! Recognizes the nodes and directories of versions before [`OLDEST`]. Their data opens, but they cannot be peers.

use phalanx_local::layout::{NodeDir, entries};
use phalanx_local::status::NodeStatus;
use phalanx_security::TokenRole;

use crate::node::has_run;

/// The oldest version that can run in one cluster with this one.
pub const OLDEST: &str = "0.1.12";

/// Returns whether a starting node must make sure that no other member runs an older version.
///
/// Voters are upgraded first, so each asks at its first start with this version. An agent asks only if its own version was
/// older, because the wait counts against the lease of its fenced pods.
pub fn must_look_for_older(dir: &NodeDir, role: TokenRole) -> bool {
    let mark = if role == TokenRole::Agent { entries::GENERATION } else { entries::UPGRADED };
    // A witness has none of the files that show that a node has run.
    (has_run(dir) || role == TokenRole::Witness) && !dir.0.join(mark).exists()
}

/// Returns whether a node with this status runs an older version.
pub fn is_older_node(status: &NodeStatus) -> bool {
    status.generation.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_look_once_after_any_upgrade_and_agents_only_after_one_from_an_older_version() {
        for (role, files, looks) in [
            (TokenRole::Agent, "node.json agent", true),
            (TokenRole::Agent, "node.json agent generation.json", false),
            (TokenRole::Server, "node.json agent store generation.json", true),
            (TokenRole::Witness, "node.json store", true),
            // It has been restored, or has not finished joining.
            (TokenRole::Server, "node.json store", false),
        ] {
            let place = tempfile::tempdir().unwrap();
            let dir = NodeDir(place.path().into());
            for file in files.split(' ') {
                std::fs::write(dir.0.join(file), "1").unwrap();
            }
            assert_eq!(must_look_for_older(&dir, role), looks, "{role:?} with {files}");

            crate::node::run(&dir).unwrap();
            assert!(!must_look_for_older(&dir, role), "{role:?} with {files}");
        }
    }
}
