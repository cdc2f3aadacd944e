//! Records which address ranges the clusters on this machine use: each node binds abstract Unix sockets named after
//! them. These names are per network namespace, can be listed by any user, and disappear with their process, so a crash
//! needs no cleanup.
use std::io;
use std::os::unix::net::UnixDatagram;

use ipnet::IpNet;

use super::{Doing, NetworkError};
use crate::ClusterNetwork;
use crate::kernel::abstract_address;
use crate::plan::overlap;

const SOCKETS: &str = "/proc/thread-self/net/unix";
/// The prefix of the socket names. The range, the cluster and the node follow.
const PREFIX: &str = "phalanx/";

/// A node's claim on its cluster's ranges, valid until it is dropped.
#[derive(Debug)]
pub struct Claim {
    _sockets: Vec<UnixDatagram>,
}

impl Claim {
    /// Claims a cluster's ranges for one of its nodes, in the calling thread's network namespace.
    ///
    /// # Errors
    /// [`NetworkError::ClusterHere`] if a node of another cluster has claimed an overlapping range.
    pub fn new(plan: &ClusterNetwork, cluster: &str, node: u32) -> Result<Self, NetworkError> {
        let doing = || "claim this cluster's address ranges".to_owned();
        let mut sockets = Vec::new();
        for range in plan.pods().chain(plan.services()) {
            let name = abstract_address(format!("{PREFIX}{range}/{cluster}/{node}")).doing(doing)?;
            match UnixDatagram::bind_addr(&name) {
                // An earlier start of this node in the same process is still shutting down.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                socket => sockets.push(socket.doing(doing)?),
            }
        }
        // Check after binding, so that two concurrent claimants see each other.
        refuse_others(plan, cluster)?;
        Ok(Self { _sockets: sockets })
    }
}

/// Whether a running node of another cluster uses the names that this node would use. If so, this node's leftovers now
/// belong to that node.
///
/// # Errors
/// The sockets cannot be listed.
pub fn is_taken_over(plan: &ClusterNetwork, cluster: &str, node: u32) -> Result<bool, NetworkError> {
    for (taken, number) in of_others(cluster)? {
        // Node numbers are comparable only within the same range.
        if plan.pods().any(|range| overlap(&range, &taken) && (number == node || range != taken)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether this node is running on this machine, from any directory.
///
/// # Errors
/// The sockets cannot be listed.
pub fn is_alive(cluster: &str, node: u32) -> Result<bool, NetworkError> {
    Ok(listed()?.lines().filter_map(claim).any(|(_, of, number)| (of, number) == (cluster, node)))
}

/// # Errors
/// Another cluster has ranges that overlap with the plan's.
pub(super) fn refuse_others(plan: &ClusterNetwork, cluster: &str) -> Result<(), NetworkError> {
    for (taken, _) in of_others(cluster)? {
        if let Some(range) = plan.pods().chain(plan.services()).find(|range| overlap(range, &taken)) {
            return Err(NetworkError::ClusterHere { range, taken });
        }
    }
    Ok(())
}

/// The ranges that running nodes of other clusters have claimed, each with the node's number.
fn of_others(cluster: &str) -> Result<Vec<(IpNet, u32)>, NetworkError> {
    let sockets = listed()?;
    let claims = sockets.lines().filter_map(claim).filter(|(_, of, _)| *of != cluster);
    Ok(claims.map(|(taken, _, node)| (taken, node)).collect())
}

/// The kernel's list of Unix sockets, which includes the claims.
fn listed() -> Result<String, NetworkError> {
    std::fs::read_to_string(SOCKETS).doing(|| format!("read {SOCKETS}"))
}

/// Parses the range, cluster and node from a line of that list.
fn claim(line: &str) -> Option<(IpNet, &str, u32)> {
    let (_, name) = line.split_once(" @")?;
    let (of_cluster, node) = name.strip_prefix(PREFIX)?.rsplit_once('/')?;
    let (range, cluster) = of_cluster.rsplit_once('/')?;
    Some((range.parse().ok()?, cluster, node.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_socket_names_are_parsed_and_foreign_ones_ignored() {
        let line = "0000000000000000: 00000002 00000000 00000000 0002 01 53207 @phalanx/10.244.0.0/14/7ffb-1/3";
        assert_eq!(claim(line), Some(("10.244.0.0/14".parse().unwrap(), "7ffb-1", 3)));
        for other in ["0: 2 0 0 1 1 5 /run/phalanx/x", "0: 2 0 0 1 1 5 @phalanx/x", "Num RefCount Protocol"] {
            assert_eq!(claim(other), None, "{other}");
        }
    }

    #[test]
    fn ranges_are_shared_within_a_cluster_and_exclusive_between_clusters() {
        // Use ranges that no cluster on a test machine has, because socket names are shared within a network namespace.
        let plan = ClusterNetwork::parse(Some("10.201.0.0/16"), Some("10.202.0.0/16")).unwrap();
        let claims = [1, 2].map(|node| Claim::new(&plan, "one", node).unwrap());
        let half = ClusterNetwork::parse(Some("10.203.0.0/16"), Some("10.202.8.0/24")).unwrap();
        let refused = Claim::new(&half, "two", 1).unwrap_err();
        assert!(matches!(refused, NetworkError::ClusterHere { .. }), "{refused}");
        drop(claims);
        Claim::new(&half, "two", 1).unwrap();
    }

    #[test]
    fn leftovers_of_a_node_belong_to_the_live_node_with_its_number() {
        let plan = |pods| ClusterNetwork::parse(Some(pods), Some("10.205.0.0/16")).unwrap();
        let (whole, part, other) = (plan("10.204.0.0/16"), plan("10.204.4.0/22"), plan("10.206.0.0/16"));
        let _living = Claim::new(&whole, "new", 1).unwrap();
        for (plan, cluster, node, expected) in [
            (&whole, "old", 1, true),
            (&whole, "old", 2, false),
            (&whole, "new", 1, false),
            // With a different range, the number does not show which node has the running one's addresses.
            (&part, "old", 2, true),
            (&other, "old", 1, false),
        ] {
            assert_eq!(is_taken_over(plan, cluster, node).unwrap(), expected, "{plan:?} {cluster} {node}");
        }
        let lives = [("new", 1), ("new", 2), ("old", 1)].map(|(cluster, node)| is_alive(cluster, node).unwrap());
        assert_eq!(lives, [true, false, false]);
    }
}
