//! Nodes that are silent and expected back: those that end in order, and after a power cut those whose machines are still starting.
//!
//! ```text
//!   a node that ends in order ── leaving ─────────────▶ every server, whoever leads next
//!   the first leader after a power cut ── away, written down ──▶ the next one: the time that it gave goes on
//! ```
//! Must never have a node awaited that another leader has heard of since. Part of `endpoint`.

use phalanx_transport::Peer;

use super::{LeaseEndpoint, NodeEvent, Shared};
use crate::lease::{Millis, RESTART_MS, RETURN_MS};
use crate::wire::LeaseDatagram;

impl LeaseEndpoint {
    /// This node ends in order, and its next start finds the containers that run on: whoever leads gives it time for that. It is said again until the
    /// transport ends: the end may take its time, a datagram may be lost, and a server may just be starting.
    pub fn leave(&self) {
        self.0.tell_leaving();
    }

    /// For how many milliseconds machines may still have time to start after a power cut: the first leader, which gives it, began no later than this
    /// node had its first lease. 0 where there was none yet.
    pub fn start_left_ms(&self) -> Millis {
        let since = self.0.state.lock().renewal.since();
        since.map_or(0, |since| since.saturating_add(RESTART_MS).saturating_sub(self.0.lease_time()))
    }

    /// An earlier leader has found these nodes away: the next [`LeaseEndpoint::lead`] leaves them the rest of their time.
    pub fn await_away(&self, nodes: Vec<String>) {
        let until = self.0.now().saturating_add(self.start_left_ms());
        let mut state = self.0.state.lock();
        for node in nodes {
            state.leaving.entry(node).or_insert((0, until));
        }
    }
}

impl Shared {
    pub(super) fn tell_leaving(&self) {
        self.state.lock().said_leaving = Some(self.now());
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
                leading.tell(NodeEvent::Leaving { node: peer.node.to_string() });
            }
        }
    }
}
