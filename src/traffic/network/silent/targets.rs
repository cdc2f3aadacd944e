//! Which peers this node watches for silence, and how patient it is with each. Pure.
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use crate::ClusterNetwork;
use crate::abort::Side;
use crate::catalog::{Catalog, ServiceKey};
use crate::nft::Connection;
use crate::ports::service_ports;
use crate::silent::{self, Reset};

/// The port at which a client is probed. Its kernel answers there if it is alive, although nothing listens.
const DISCARD_PORT: u16 = 9;

/// Why connections to a peer may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// A server has left the Service `kubernetes`.
    ApiServer,
    /// See [`silent::replicas`].
    Replica(Reset),
    /// Its node is proven dead.
    Dead,
    /// The same, for a client of this node. The peer stands for all ports of its address.
    DeadClient,
}

/// The result of a probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Answer {
    #[default]
    None,
    /// The connection was accepted, but no program has reacted.
    OnlyKernel,
    /// A program has reacted, or the port is closed.
    Alive,
}

/// What the cluster has recorded at one time.
#[derive(Default)]
pub struct Facts {
    api_servers: BTreeSet<SocketAddr>,
    replicas: BTreeMap<SocketAddr, Reset>,
    out_of_service: BTreeSet<IpNet>,
    /// The pod ranges of all members. Unlike deleting a Node, removing a member proves its death.
    /// Each has the address of its machine, from which the pods on the host's network connect.
    members: BTreeMap<IpNet, Option<IpAddr>>,
}

impl Facts {
    pub fn new(catalog: &Catalog, members: BTreeMap<IpNet, Option<IpAddr>>) -> Self {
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
        let replicas = self.replicas.iter().filter(|(peer, reset)| before.replicas.get(peer) != Some(reset));
        servers.chain(replicas.map(|(peer, reset)| (*peer, Cause::Replica(*reset)))).collect()
    }

    /// The nodes that were proven dead since `before`.
    pub fn dead_since(&self, before: &Self) -> Dead {
        let removed = before.members.keys().filter(|range| !self.members.contains_key(range));
        let ranges: Vec<_> = self.out_of_service.difference(&before.out_of_service).chain(removed).copied().collect();

        let machines = ranges.iter().filter_map(|range| *self.members.get(range).or(before.members.get(range))?);
        Dead { machines: machines.filter(|machine| !self.is_alive(*machine)).collect(), ranges }
    }

    pub fn still_hold(&self, peer: SocketAddr, cause: Cause) -> bool {
        match cause {
            Cause::ApiServer => !self.api_servers.contains(&peer),
            Cause::Replica(_) => self.replicas.contains_key(&peer),
            Cause::Dead | Cause::DeadClient => !self.is_alive(peer.ip()),
        }
    }

    /// Whether the address belongs to a member that is not proven dead. Members may share a machine.
    fn is_alive(&self, address: IpAddr) -> bool {
        let mut alive = self.members.iter().filter(|(range, _)| !self.out_of_service.contains(range));
        alive.any(|(range, machine)| range.contains(&address) || *machine == Some(address))
    }
}

/// The addresses of dead nodes.
pub struct Dead {
    ranges: Vec<IpNet>,
    machines: Vec<IpAddr>,
}

impl Dead {
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The dead end of a connection, if it has one.
    pub fn peer_of(&self, connection: &Connection) -> Option<(SocketAddr, Cause)> {
        let has_pod = |address: IpAddr| self.ranges.iter().any(|range| range.contains(&address));
        let client = connection.from.ip();

        if has_pod(connection.answers.ip()) {
            return Some((connection.answers, Cause::Dead));
        }
        (has_pod(client) || self.machines.contains(&client)).then(|| ((client, DISCARD_PORT).into(), Cause::DeadClient))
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
            Self::ApiServer | Self::Dead | Self::DeadClient => peer == Answer::None,
        }
    }

    pub fn covers(self, peer: SocketAddr, connection: &Connection, network: &ClusterNetwork) -> bool {
        let is_pod = |end: SocketAddr| network.pods().any(|range| range.contains(&end.ip()));

        match self {
            // A client that has chosen a server's own address has no other to turn to.
            Self::ApiServer => connection.answers == peer && connection.to != peer,
            Self::Replica(_) | Self::Dead => connection.answers == peer,
            // A removed machine may live on, with connections to this one that are not the cluster's.
            Self::DeadClient => connection.from.ip() == peer.ip() && (is_pod(peer) || is_pod(connection.answers)),
        }
    }

    pub fn is_replaced(self) -> bool {
        matches!(self, Self::Replica(reset) if reset.is_replaced)
    }

    /// The side of a connection that is not the peer's.
    pub fn near_side(self, connection: &Connection) -> Side {
        if self == Self::DeadClient { Side::server(connection) } else { Side::client(connection) }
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
            assert_eq!(Cause::Replica(Reset::default()).is_silent(peer, ingress), is_silent, "{what}");
        }
    }
}
