//! Nodes that are silent but expected back: after a graceful shutdown, or while machines boot after a power failure.
//!
//! ```text
//!   a node that shuts down ── Leaving ──────────────────────▶ every server, since any may lead next
//!   the first leader after a power failure ── stores "away" ──▶ the next leader, which keeps the deadline
//! ```
//! Must never wait for a node that has since renewed with another leader.

use phalanx_transport::Peer;

use super::{LeaseEndpoint, NodeEvent, Shared};
use crate::lease::{Millis, RESTART_MS, RETURN_MS};
use crate::wire::LeaseDatagram;

impl LeaseEndpoint {
    /// Announces a graceful shutdown that leaves the containers running, so that the leader allows time for a restart.
    /// The announcement repeats until the transport stops: shutdown may be slow, a datagram may be lost, and a server
    /// may just be starting.
    pub fn leave(&self) {
        self.0.announce_leaving();
    }

    /// How many more milliseconds machines may have to boot after a power failure. The first leader, which grants that
    /// time, began no later than this node's first lease. Returns 0 before the first lease.
    pub fn start_left_ms(&self) -> Millis {
        let since = self.0.state.lock().renewal.first_answered();
        since.map_or(0, |since| since.saturating_add(RESTART_MS).saturating_sub(self.0.lease_time()))
    }

    /// Reports nodes that an earlier leader found away. The next [`LeaseEndpoint::lead`] gives them their remaining
    /// time.
    pub fn await_away(&self, nodes: Vec<String>) {
        let until = self.0.now().saturating_add(self.start_left_ms());
        let mut state = self.0.state.lock();
        for node in nodes {
            state.leaving.entry(node).or_insert((0, until));
        }
    }
}

impl Shared {
    pub(super) fn announce_leaving(&self) {
        self.state.lock().leaving_announced_at = Some(self.now());
        self.send_to_servers(&LeaseDatagram::Leaving { back_ms: RETURN_MS });
        if self.is_only_server() {
            self.transport.peers().iter().for_each(|peer| self.send(&peer.node, &LeaseDatagram::Restarting));
        }
    }

    pub(super) fn leaves(&self, peer: &Peer, back_ms: Millis) {
        let now = self.now();
        let until = now.saturating_add(back_ms.min(RETURN_MS));
        let mut state = self.state.lock();
        state.leaving.retain(|_, (_, until)| *until > now);
        let known = state.leaving.insert(peer.node.to_string(), (peer.incarnation, until));
        if let Some(leading) = &mut state.leading {
            leading.table.await_return(&peer.node, peer.incarnation, until);
            if known.is_none_or(|(incarnation, _)| incarnation != peer.incarnation) {
                leading.emit(NodeEvent::Leaving { node: peer.node.to_string() });
            }
        }
    }
}
