//! Which peers this node watches for silence, and how patient it is with each. Pure.
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_network::catalog::{Catalog, ServiceKey};
use phalanx_network::nft::Connection;
use phalanx_network::ports::service_ports;
use phalanx_network::silent;

/// Why connections to a peer may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A server has left the Service `kubernetes`.
    ApiServer,
    /// See [`silent::replicas`].
    Replica(Duration),
    /// Its node is proven dead.
    Dead,
}

/// The result of a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    #[default]
    None,
    /// The connection was accepted, but no program has reacted.
    OnlyKernel,
    /// A program has reacted, or the port is closed.
    Alive,
}

/// What the cluster has recorded at one time.
#[derive(Default)]
pub(super) struct Facts {
    api_servers: BTreeSet<SocketAddr>,
    replicas: BTreeMap<SocketAddr, Duration>,
    out_of_service: BTreeSet<IpNet>,
    /// The pod ranges of all members. Unlike deleting a Node, removing a member proves its death.
    members: BTreeSet<IpNet>,
}

impl Facts {
    pub fn new(catalog: &Catalog, members: BTreeSet<IpNet>) -> Self {
        let key = ServiceKey::new("default", "kubernetes");
        let slices: Vec<_> = catalog.slices(&key).collect();
        let ports = catalog.service(&key).into_iter().flat_map(|service| service_ports(&key, service, &slices, ""));

        Self {
            api_servers: ports.flat_map(|port| port.endpoints).collect(),
            replicas: silent::replicas(catalog),
            out_of_service: catalog.lost_ranges(),
            members,
        }
    }

    /// The peers that have left their Service since `before`.
    pub fn withdrawn_since(&self, before: &Self) -> Vec<(SocketAddr, Cause)> {
        let servers = before.api_servers.difference(&self.api_servers).map(|server| (*server, Cause::ApiServer));
        let replicas = self.replicas.iter().filter(|(peer, wait)| before.replicas.get(peer) != Some(wait));
        servers.chain(replicas.map(|(peer, wait)| (*peer, Cause::Replica(*wait)))).collect()
    }

    /// The pod ranges of the nodes that were proven dead since `before`.
    pub fn dead_since(&self, before: &Self) -> Vec<IpNet> {
        let removed = before.members.difference(&self.members);
        self.out_of_service.difference(&before.out_of_service).chain(removed).copied().collect()
    }

    pub fn still_hold(&self, peer: SocketAddr, cause: Cause) -> bool {
        let has_peer = |ranges: &BTreeSet<IpNet>| ranges.iter().any(|range| range.contains(&peer.ip()));
        match cause {
            Cause::ApiServer => !self.api_servers.contains(&peer),
            Cause::Replica(_) => self.replicas.contains_key(&peer),
            Cause::Dead => has_peer(&self.out_of_service) || !has_peer(&self.members),
        }
    }
}

impl Cause {
    /// A busy pod looks like a hung one, or like a dead one once its accept queue is full. Its node's Ingress, which
    /// outlives the agent, tells them apart. A closed port there proves nothing, so nothing is ended then.
    pub fn is_silent(self, peer: Answer, ingress: Answer) -> bool {
        match self {
            Self::Replica(_) => matches!(
                (peer, ingress),
                (Answer::None, Answer::None) | (Answer::None | Answer::OnlyKernel, Answer::OnlyKernel)
            ),
            Self::ApiServer | Self::Dead => peer == Answer::None,
        }
    }

    /// A client that has chosen a server's own address has no other to turn to.
    pub fn covers(self, peer: SocketAddr, connection: &Connection) -> bool {
        connection.answers == peer && (self != Self::ApiServer || connection.to != peer)
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::{Alive, None, OnlyKernel};
    use super::*;

    #[test]
    fn a_busy_replica_is_told_from_a_dead_or_hung_machine() {
        for (what, peer, ingress, is_silent) in [
            ("no power", None, None, true),
            ("hung", OnlyKernel, OnlyKernel, true),
            ("busy", OnlyKernel, Alive, false),
            ("busy with a full queue", None, Alive, false),
            ("busy behind a firewall", OnlyKernel, None, false),
            ("only the Ingress hangs", Alive, OnlyKernel, false),
        ] {
            assert_eq!(Cause::Replica(Duration::ZERO).is_silent(peer, ingress), is_silent, "{what}");
        }
    }
}
