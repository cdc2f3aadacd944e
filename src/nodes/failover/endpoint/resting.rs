//! Drives [`crate::rest`] and [`crate::neighbors`], and ends the quiet connections of silent nodes.
//!
//! In a large cluster, the connections between agents and servers notice a failure only after 15 s. So when the leader
//! finds a node silent, those that depend on it check their own connection, and close it if it is dead too.

use phalanx_transport::Peer;

use super::{LeaseEndpoint, Shared};
use crate::lease::Millis;
use crate::neighbors::NeighborAction;
use crate::wire::{LEASE_PATH, LeaseDatagram, RestDatagram};

/// The id of a ping whose answer nobody waits for.
pub(super) const UNTRACKED: u64 = u64::MAX;
/// A tick that is later than this shows that the node was paused.
const PAUSED_MS_MIN: Millis = 10;

impl LeaseEndpoint {
    /// Sets the agents that this one watches while the cluster is large. The caller keeps them connected.
    pub fn watch_neighbors(&self, names: Vec<String>) {
        self.0.state.lock().neighbors.set(names);
        self.0.rescheduled.notify_one();
    }

    /// Sets how many heartbeats per second this server asks for when it leads.
    pub fn set_heartbeat_rate(&self, per_second: u32) {
        let mut state = self.0.state.lock();
        state.heartbeats_per_second = per_second;
        state.next_tune = 0;
    }

    /// Whether this node holds no lease only because it needs none: the cluster is large, it has no fenced pod, and a
    /// leader answers it.
    pub fn is_resting(&self) -> bool {
        self.0.state.lock().renewal.rests() && *self.0.in_touch.borrow()
    }

    /// Asks the leader now, for a caller that needs [`LeaseEndpoint::in_touch`] or [`LeaseEndpoint::is_cut_off`] to be
    /// right within half a second. A resting node otherwise takes several seconds to notice that it is cut off.
    pub fn verify_contact(&self) {
        let now = self.0.lease_time();
        self.0.state.lock().renewal.doubt_contact(now);
        self.0.rescheduled.notify_one();
    }
}

impl Shared {
    pub(super) fn send_rest(&self, node: &str, datagram: &RestDatagram) {
        // Any datagram may be lost, and the cores allow for that.
        let _ = self.transport.datagram(node, LEASE_PATH, datagram.encode());
    }

    pub(super) fn take_rest(&self, peer: &Peer, datagram: RestDatagram) {
        match datagram {
            RestDatagram::Pace { term, pace } if self.is_server(&peer.node) => {
                if self.may_rest() && self.state.lock().renewal.set_pace(pace, term) {
                    self.rescheduled.notify_one();
                }
            }
            RestDatagram::Silent { node } if self.is_server(&peer.node) => self.check_connection(&node),
            RestDatagram::Pace { .. } | RestDatagram::Silent { .. } => {
                tracing::debug!(node = %peer.node, "ignoring an instruction from a node that is not a known server");
            }
            RestDatagram::Beat(beat) => {
                let now = self.now();
                let answer = self.state.lock().neighbors.on_beat(&peer.node, beat, now);
                if let Some(answer) = answer {
                    self.send_rest(&peer.node, &RestDatagram::Beat(answer));
                }
            }
            RestDatagram::Missing { node } => self.with_table(|table, now| table.on_report(&node, &peer.node, now)),
        }
    }

    /// Voters never rest: they are few, and their failure matters to all.
    pub(super) fn may_rest(&self) -> bool {
        self.heard.is_none() && !self.is_server(self.transport.node())
    }

    /// Answers a ping. A resting node also renews through the server that asks, since its last renewal may be lost.
    pub(super) fn pinged(&self, by: &str, id: u64) {
        self.send(by, &LeaseDatagram::Pong { id });
        self.renew_through(by);
    }

    /// Handles a new connection. A resting node without a leader does not wait for its next renewal.
    pub(super) fn connected(&self, node: &str) {
        if self.state.lock().renewal.seeks_leader(node, self.lease_time()) {
            self.renew_through(node);
        }
    }

    fn renew_through(&self, server: &str) {
        if !self.is_server(server) {
            return;
        }

        let now = self.lease_time();
        let seq = self.state.lock().renewal.answer_ping(now);
        if let Some(seq) = seq {
            self.send(server, &LeaseDatagram::Renew { seq });
            // The next renewal may be due sooner than the last one had announced.
            self.rescheduled.notify_one();
        }
    }

    /// Sends the beats and reports that are due. `late_ms` is how late this tick is.
    pub(super) fn watch(&self, late_ms: Millis) {
        let now = self.now();
        let (actions, leader) = {
            let state = &mut *self.state.lock();
            state.neighbors.set_active(state.renewal.has_pace());
            if late_ms >= PAUSED_MS_MIN {
                state.neighbors.was_paused(late_ms, now);
            }
            state.renewal.set_watched(state.neighbors.is_watched(now));

            let actions = state.neighbors.tick(now);
            let reports = actions.iter().any(|action| matches!(action, NeighborAction::Report { .. }));
            (actions, state.renewal.leader().filter(|_| reports).map(str::to_owned))
        };

        for action in actions {
            match (action, &leader) {
                (NeighborAction::Send { to, beat }, _) => self.send_rest(&to, &RestDatagram::Beat(beat)),
                (NeighborAction::Report { node }, Some(leader)) => {
                    self.send_rest(leader, &RestDatagram::Missing { node });
                }
                (NeighborAction::Report { .. }, None) => {}
            }
        }
    }

    /// On the leader, names a silent node to those that may have a quiet connection to it.
    pub(super) fn announce_silence(&self, node: &str) {
        if !self.transport.has_quiet_peers() {
            return;
        }

        let datagram = RestDatagram::Silent { node: node.to_owned() };
        let mut receivers = self.servers.borrow().clone();
        if receivers.iter().any(|server| server == node) {
            receivers = self.transport.peers().iter().map(|peer| peer.node.to_string()).collect();
        }
        for receiver in receivers.iter().filter(|receiver| *receiver != node) {
            self.send_rest(receiver, &datagram);
        }
    }

    /// Sends a renewal to all servers, because the leader has not answered directly. A connection may then be dead: its
    /// server has restarted, or sessions must use a relay.
    pub(super) fn renew_with_all(&self, seq: u64) {
        let servers = self.servers.borrow().clone();
        for server in &servers {
            if self.state.lock().renewal.doubts_connection(server) {
                self.transport.expect_answer(server);
            }
            self.send(server, &LeaseDatagram::Renew { seq });
        }
    }

    /// Closes the connection to `node` if it is quiet and dead.
    pub(super) fn check_connection(&self, node: &str) {
        if self.transport.has_quiet_peers() && node != &**self.transport.node() {
            self.transport.expect_answer(node);
            self.send(node, &LeaseDatagram::Ping { id: UNTRACKED });
        }
    }
}
