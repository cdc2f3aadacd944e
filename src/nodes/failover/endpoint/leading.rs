//! Drives the leader's lease table, and sends the probes and inquiries that it requests.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::mpsc;

use super::resting::UNTRACKED;
use super::{Leading, LeaseEndpoint, NodeEvent, PINGS_MAX, Ping, RangeProbe, Shared, State, TUNE_EVERY_MS, millis};
use crate::lease::{LeaseAction, LeaseEvent, LeaseState, LeaseTable, Millis};
use crate::wire::{LEASE_PATH, LeaseDatagram};

impl LeaseEndpoint {
    /// Resolves when [`LeaseEndpoint::leases`] may show another node as suspect or lost, also if that happened since
    /// the last call. For one caller at a time.
    pub async fn node_fell_silent(&self) {
        self.0.fell_silent.notified().await;
    }

    /// Like [`LeaseEndpoint::node_fell_silent`], for [`LeaseEndpoint::overdue`].
    pub async fn node_became_overdue(&self) {
        self.0.became_overdue.notified().await;
    }

    /// On the leader, how much longer than their timeouts nodes may be silent at the moment, because of overload.
    pub fn overload_delay(&self) -> Option<Duration> {
        self.0.state.lock().leading.as_ref().map(|leading| Duration::from_millis(leading.table.delay_ms()))
    }

    /// The nodes that are suspect or lost, and those whose heartbeat is late but whose timeout has not expired yet.
    pub fn overdue(&self) -> Vec<String> {
        self.names_where(|state, is_away| is_away || state != LeaseState::Held)
    }

    /// The nodes that [`LeaseEndpoint::leases`] shows as suspect or lost.
    pub fn silent(&self) -> Vec<String> {
        self.names_where(|state, is_away| is_away || state == LeaseState::Lost)
    }

    /// Asks some peers whether they reach a lost node. Successive turns go through all that are connected to it.
    /// With `in_range`, an answer at that address counts too.
    pub fn ask_about(&self, node: &str, in_range: Option<SocketAddr>, turn: usize) {
        let peers = self.0.state.lock().leading.as_mut().map(|leading| leading.table.ask_about(node, turn));
        for peer in peers.into_iter().flatten() {
            self.0.send(&peer, &LeaseDatagram::Probe { node: node.to_owned() });
            if let Some(address) = in_range {
                self.0.send(&peer, &LeaseDatagram::ProbeRange { node: node.to_owned(), address });
            }
        }
    }

    /// Sets how this member probes a pod range for the leader. Only the first call counts.
    pub fn set_range_probe(&self, probe: RangeProbe) {
        let _ = self.0.range_probe.set(probe);
    }

    /// Whether the node has answered a peer since the last [`LeaseEndpoint::ask_about`].
    pub fn is_reached(&self, node: &str) -> bool {
        self.0.state.lock().leading.as_ref().is_some_and(|leading| leading.table.is_reached(node))
    }

    /// The name of this member.
    pub fn own_name(&self) -> String {
        self.0.transport.node().to_string()
    }

    fn names_where(&self, holds: impl Fn(LeaseState, bool) -> bool) -> Vec<String> {
        let state = self.0.state.lock();
        state.leading.as_ref().map_or_else(Vec::new, |leading| leading.table.names_where(holds))
    }
}

impl Shared {
    /// Updates the leader's table with the current round-trip times, timeouts and number of voters.
    pub(super) fn tune(&self) {
        let now = self.now();
        {
            let mut state = self.state.lock();
            let State { leading: Some(leading), next_tune, heartbeats_per_second, .. } = &mut *state else { return };
            if now < *next_tune {
                return;
            }
            leading.table.set_heartbeat_rate(*heartbeats_per_second);
            *next_tune = now + TUNE_EVERY_MS.max(leading.table.pace().map_or(0, |pace| pace.watched_ms));
        }
        let (peers, voters) = (self.transport.peers(), self.servers.borrow().clone());
        let State { leading: Some(leading), ranges: (cluster, own), .. } = &mut *self.state.lock() else { return };
        leading.table.set_voters(voters.len());
        leading.table.set_hubs(voters);
        let peers = peers.iter().map(|peer| (&peer.node, peer.rtt_ms.map(|ms| ms as Millis)));
        for (node, round_trip_ms) in peers.chain([(self.transport.node(), None)]) {
            leading.table.tune(node, round_trip_ms, own.get(&**node).copied().or(*cluster));
        }
    }

    /// Feeds an event to the leader's core, if this server leads, and performs the resulting actions.
    pub(super) fn lease(&self, event: LeaseEvent) {
        self.with_table(|table, now| table.on_event(event, now));
    }

    /// `late_ms` is how long ago this tick was due.
    pub(super) fn tick_table(&self, late_ms: Millis) {
        let mut pings = Vec::new();
        self.with_table(|table, now| {
            let actions = table.on_tick(millis(self.transport.backlog()), late_ms, now);
            pings = table.due_pings(now);
            actions
        });

        for node in pings {
            self.send(&node, &LeaseDatagram::Ping { id: UNTRACKED });
        }
    }

    /// Like [`Shared::lease`], for any input of the core.
    pub(super) fn with_table(&self, input: impl FnOnce(&mut LeaseTable, Millis) -> Vec<LeaseAction>) {
        let now = self.now();
        let mut silent = Vec::new();
        // Sent after the lock is released.
        let (mut outbox, mut own) = (Vec::new(), Vec::new());
        {
            let mut state = self.state.lock();
            if !state.quorum {
                return;
            }
            let State { leading: Some(leading), leaving, .. } = &mut *state else { return };
            for action in input(&mut leading.table, now) {
                match action {
                    LeaseAction::Probe { node, via } => {
                        for peer in via {
                            outbox.push((peer, LeaseDatagram::Probe { node: node.clone() }));
                        }
                        own.push(node);
                        self.became_overdue.notify_one();
                    }
                    LeaseAction::Lost { node, incarnation, silent_ms } => {
                        tracing::warn!(node, incarnation, silent_ms, "node lost");
                        // For the second time, in case a datagram was lost.
                        silent.push(node.clone());
                        leading.emit(NodeEvent::Lost { node, incarnation, silent_ms });
                        // A pause of the leader may have restarted the lease since the node was reported as away.
                        self.fell_silent.notify_one();
                    }
                    LeaseAction::Away { node } => {
                        tracing::warn!(node, "node suspect");
                        silent.push(node.clone());
                        leading.emit(NodeEvent::Away { node });
                        self.fell_silent.notify_one();
                    }
                    LeaseAction::Inquire { node, round } => {
                        let inquiry = LeaseDatagram::Inquire { node, round };
                        outbox.extend(self.servers.borrow().iter().map(|server| (server.clone(), inquiry.clone())));
                    }
                    LeaseAction::Back { node, incarnation } => {
                        tracing::info!(node, incarnation, "node renews its lease");
                        // Stop waiting for the node, unless it has announced a shutdown.
                        if leaving.get(&node).is_some_and(|(boot, _)| *boot == 0) {
                            leaving.remove(&node);
                        }
                        // A new leader sees every node as back, including one that is shutting down.
                        let ends = leaving.get(&node).is_some_and(|(boot, until)| *boot == incarnation && *until > now);
                        leading.emit(NodeEvent::Back { node: node.clone(), incarnation });
                        if ends {
                            leading.emit(NodeEvent::Leaving { node });
                        }
                    }
                    LeaseAction::Confirm => {
                        leading.followers.clear();
                        for server in self.servers.borrow().iter() {
                            outbox.push((server.clone(), LeaseDatagram::Confirm { term: leading.term }));
                        }
                    }
                }
            }
        }
        for (node, datagram) in outbox {
            self.send(&node, &datagram);
        }
        for node in own {
            self.ping(node, self.transport.node().to_string());
        }
        for node in silent {
            self.announce_silence(&node);
        }
    }

    pub(super) fn confirmed(&self, server: &str, term: u64, follows: bool) {
        let majority = {
            // Clone, because other code locks the state first.
            let servers = self.servers.borrow().clone();
            let mut state = self.state.lock();
            let Some(leading) = state.leading.as_mut().filter(|leading| leading.term == term && follows) else {
                return;
            };
            if !servers.iter().any(|s| s == server) || leading.followers.iter().any(|s| s == server) {
                return;
            }
            leading.followers.push(server.to_owned());
            // The leader's own answer arrives over loopback and counts like the others.
            leading.followers.len() * 2 > servers.len()
        };
        // Only the store knows the voters. The list of servers may include non-voters, and servers that never joined.
        if majority || self.heard_ago().is_some() {
            self.lease(LeaseEvent::Confirmed { majority: true });
        }
    }

    pub(super) fn ping(&self, node: String, asked_by: String) {
        let id = {
            let mut state = self.state.lock();
            if state.pings.len() >= PINGS_MAX {
                return;
            }
            let id = state.next_ping;
            state.next_ping += 1;
            let ping = Ping { node: node.clone(), asked_by, sent: self.now() };
            state.pings.insert(id, ping);
            id
        };
        self.send(&node, &LeaseDatagram::Ping { id });
    }

    pub(super) fn probe_range(&self, node: String, address: SocketAddr, asked_by: String) {
        let Some(probe) = self.range_probe.get() else { return };
        let answers = probe(address);
        let transport = self.transport.clone();

        self.transport.spawn(async move {
            if answers.await {
                // Any datagram may be lost, and the leader asks again.
                let _ =
                    transport.datagram(&asked_by, LEASE_PATH, LeaseDatagram::Probed { node, reached: true }.encode());
            }
        });
    }

    pub(super) fn report(&self, ping: Ping, reached: bool) {
        if *ping.asked_by == **self.transport.node() {
            self.lease(LeaseEvent::Probed { node: ping.node, by: ping.asked_by, reached });
        } else {
            self.send(&ping.asked_by, &LeaseDatagram::Probed { node: ping.node, reached });
        }
    }
}

impl Leading {
    pub(super) fn emit(&mut self, event: NodeEvent) {
        let is_loss = matches!(event, NodeEvent::Lost { .. });
        match self.events.try_send(event) {
            Ok(()) => self.losses += u64::from(is_loss),
            Err(mpsc::error::TrySendError::Full(event)) => {
                tracing::error!(?event, "dropping a node event: the control plane's queue is full");
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {}
        }
    }
}
