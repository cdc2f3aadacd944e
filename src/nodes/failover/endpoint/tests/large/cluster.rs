//! Three servers and many agents, connected as the roster of a large cluster connects them. Nodes are numbered, and the
//! servers come first. There is no Raft: the test names the leader.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_transport::{QuietPeers, Transport};
use phalanx_transport_sim::Authority;
use tokio::sync::{mpsc, watch};

use super::network::{Cpu, Socket, Wires, address, work};
use crate::endpoint::{LeaseEndpoint, NodeEvent};
use crate::lease::{LeaseTimes, Millis};

pub(super) const SERVERS: usize = 3;
/// The CPU time of a packet on a server that has nothing else to do.
pub(super) const PACKET_COST: Duration = Duration::from_micros(50);
/// What the transport asks the kernel for.
const BUFFER_PACKETS_PER_PEER: usize = 4;
/// The leader's CPU time for a suspicion, in packets. It also sends the change to every node.
const SUSPICION_COST_PACKETS: u32 = 100;
const CHANGE_BYTES: usize = 300;

pub(super) struct Cluster {
    pub wires: Arc<Mutex<Wires>>,
    pub now: Millis,
    pub leader: usize,
    pub dead: BTreeSet<usize>,
    /// The nodes that were ever reported as away.
    pub away: BTreeSet<usize>,
    pub lost: BTreeSet<usize>,
    events: Option<mpsc::Receiver<NodeEvent>>,
    members: Vec<Member>,
    /// One for each server, and one for all agents.
    cpus: Vec<Cpu>,
}

pub(super) struct Member {
    pub transport: Transport,
    pub leases: LeaseEndpoint,
}

pub(super) fn name(node: usize) -> String {
    format!("n{node}")
}

fn number(name: &str) -> usize {
    name[1..].parse().unwrap()
}

impl Cluster {
    /// Starts all nodes, without a leader.
    pub fn start(size: usize) -> Self {
        let mut cluster = Self {
            wires: Arc::default(),
            now: 0,
            leader: 0,
            dead: BTreeSet::new(),
            away: BTreeSet::new(),
            lost: BTreeSet::new(),
            events: None,
            members: Vec::new(),
            cpus: (0..=SERVERS).map(|_| Cpu::new()).collect(),
        };

        let authority = Authority::new("test");
        cluster.members = (0..size).map(|node| cluster.start_member(&authority, node, size)).collect();
        cluster
    }

    fn start_member(&self, authority: &Authority, node: usize, size: usize) -> Member {
        let _entered = self.cpu(node).enter();
        let is_server = node < SERVERS;
        let packet_cost = if is_server { PACKET_COST } else { Duration::ZERO };
        let socket = Socket::new(&self.wires, self.cpu(node), packet_cost, size * BUFFER_PACKETS_PER_PEER);

        let mut config = phalanx_transport_sim::config(authority, &name(node), 1, 1);
        config.network = Arc::new(socket);
        let transport = Transport::start(config).unwrap();

        let servers: Vec<String> = (0..SERVERS).map(name).collect();
        let quiet_peers = if is_server { QuietPeers::Except } else { QuietPeers::Only };
        transport.set_quiet_peers(quiet_peers(servers.clone()));

        let agents = size - SERVERS;
        let on_ring = |steps: usize| SERVERS + (node - SERVERS + steps) % agents;
        let neighbors = if is_server { Vec::new() } else { vec![on_ring(1), on_ring(agents - 1)] };
        let others = if is_server { 0..size } else { 0..SERVERS };
        for peer in others.chain(neighbors.clone()).filter(|peer| *peer != node) {
            transport.set_peer(name(peer), address(peer));
        }

        let leases = LeaseEndpoint::start(transport.clone(), LeaseTimes::default(), watch::channel(servers).1, None);
        // A suspend of the real machine must not count.
        leases.share_sleep(true);
        leases.watch_neighbors(neighbors.into_iter().map(name).collect());
        Member { transport, leases }
    }

    /// Makes a server the leader of `term`.
    pub fn elect(&mut self, leader: usize, term: u64) {
        let nodes = (0..self.size()).map(|node| (name(node), 0));
        let lost: Vec<String> = self.lost.iter().copied().map(name).collect();
        self.events = Some(self.on(leader, |member| member.leases.lead(term, nodes, &lost)));
        self.leader = leader;

        for server in self.alive(0..SERVERS) {
            self.on(server, |member| member.leases.follow(&name(leader), term));
        }
    }

    /// Stops a node as a power failure does.
    pub fn kill(&mut self, node: usize) {
        self.on(node, |member| member.transport.abort());
        self.dead.insert(node);
    }

    pub fn pass(&mut self, ms: Millis) {
        for _ in 0..ms {
            self.step();
        }
    }

    /// Runs until `holds` is true. Panics if that takes longer than `limit_ms`.
    #[track_caller]
    pub fn within(&mut self, limit_ms: Millis, what: &str, holds: impl Fn(&Self) -> bool) {
        let start = self.now;
        while !holds(self) {
            assert!(self.now < start + limit_ms, "not within {limit_ms} ms: {what}");
            self.step();
        }

        println!("{:>6} ms: {what}, after {} ms", self.now, self.now - start);
    }

    /// Calls a member on its own clock.
    pub fn on<T>(&self, node: usize, call: impl FnOnce(&Member) -> T) -> T {
        let _entered = self.cpu(node).enter();
        call(&self.members[node])
    }

    /// Whether `holds` is true for all agents that are alive.
    pub fn all_agents(&self, holds: impl Fn(&Member) -> bool) -> bool {
        let _entered = self.cpu(SERVERS).enter();
        self.alive(SERVERS..self.size()).all(|node| holds(&self.members[node]))
    }

    pub fn size(&self) -> usize {
        self.members.len()
    }

    fn alive(&self, nodes: Range<usize>) -> impl Iterator<Item = usize> {
        nodes.filter(|node| !self.dead.contains(node))
    }

    fn cpu(&self, node: usize) -> &Cpu {
        &self.cpus[node.min(SERVERS)]
    }

    /// Runs one millisecond. Panics if a live node is suspected.
    fn step(&mut self) {
        self.wires.lock().deliver(self.now);
        self.now += 1;
        for cpu in &self.cpus {
            cpu.run_until(self.now);
        }

        // The lease endpoint of a dead node still runs.
        if self.dead.contains(&self.leader) {
            return;
        }
        while let Some(Ok(event)) = self.events.as_mut().map(mpsc::Receiver::try_recv) {
            match event {
                NodeEvent::Away { node } => self.suspect(number(&node)),
                NodeEvent::Lost { node, .. } => {
                    self.lost.insert(number(&node));
                }
                _ => {}
            }
        }
    }

    /// Does what the control plane does about a suspect, which adds to the leader's load.
    fn suspect(&mut self, node: usize) {
        assert!(self.dead.contains(&node), "at {} ms, the live node {node} is suspected", self.now);
        self.away.insert(node);

        let packet_cost = self.wires.lock().hosts[self.leader].packet_cost;
        self.on(self.leader, |leader| {
            work(packet_cost * SUSPICION_COST_PACKETS);
            for peer in leader.transport.peers() {
                let _ = leader.transport.datagram(&peer.node, "changes", Bytes::from_static(&[0; CHANGE_BYTES]));
            }
        });
    }
}
