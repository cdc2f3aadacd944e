//! A server's answers to the renewals of nodes.

use std::time::Duration;

use phalanx_transport::Peer;

use super::{Shared, leader_silence_ms};
use crate::rest::Rest;
use crate::wire::{LeaseDatagram, NO_LEASE, RestDatagram};

impl Shared {
    pub(super) fn renewed(&self, peer: &Peer, seq: u64) {
        let may_grant = self.ask_quorum();
        let granted_seq = self.granted_seq(&peer.node, seq);
        let (answer, lapsed) = {
            let state = self.state.lock();
            let lapsed = state.leading.as_ref().map(|leading| (leading.term, leading.table.losses(&peer.node)));
            let answer = match (&state.leading, &state.known) {
                (Some(_), _) if !(may_grant && state.quorum) => None,
                (Some(leading), _) => Some(LeaseDatagram::Grant { term: leading.term, seq: granted_seq }),
                (None, Some((leader, term))) => Some(LeaseDatagram::Leader { leader: leader.clone(), term: *term }),
                (None, None) => None,
            };
            (answer, lapsed)
        };
        let granted = matches!(answer, Some(LeaseDatagram::Grant { .. }));
        if let Some((term, times)) = lapsed.filter(|(_, times)| granted && *times > 0) {
            self.send(&peer.node, &LeaseDatagram::Lapsed { term, times });
        }
        if granted {
            self.send_pace(&peer.node, seq);
        }
        if let Some(LeaseDatagram::Leader { leader, .. }) = &answer
            && *leader != *peer.node
        {
            // A node asks all servers when the leader is silent, so its link to the leader may be down.
            let (node, incarnation) = (peer.node.to_string(), peer.incarnation);
            self.send(leader, &LeaseDatagram::RenewFor { node, incarnation, seq });
        }
        if let Some(answer) = answer {
            self.send(&peer.node, &answer);
        }
        if granted {
            self.with_table(|table, now| table.on_renewal(peer.node.to_string(), peer.incarnation, Rest::of(seq), now));
        }
    }

    /// On the leader, sends an agent its pace, or ends its rest if there is none.
    fn send_pace(&self, node: &str, seq: u64) {
        let Some((term, pace)) = self.state.lock().leading.as_ref().map(|leading| (leading.term, leading.table.pace()))
        else {
            return;
        };

        if (pace.is_some() || Rest::of(seq).is_some()) && !self.is_server(node) {
            self.send_rest(node, &RestDatagram::Pace { term, pace });
        }
    }

    /// On the leader, handles a renewal that another server has relayed.
    pub(super) fn renewed_for(&self, server: &str, node: String, incarnation: u64, seq: u64) {
        if !self.ask_quorum() {
            return;
        }
        let now = self.now();
        let (term, times) = {
            let state = self.state.lock();
            let Some(leading) = state.leading.as_ref().filter(|_| state.quorum) else { return };
            if leading.table.state(&node, now).is_none() {
                return;
            }
            (leading.term, leading.table.losses(&node))
        };
        if times > 0 {
            self.send(server, &LeaseDatagram::LapsedFor { node: node.clone(), term, times });
        }
        self.send(server, &LeaseDatagram::GrantFor { node: node.clone(), term, seq: self.granted_seq(&node, seq) });
        self.with_table(|table, now| table.on_renewal(node, incarnation, Rest::of(seq), now));
    }

    /// The sequence number with which the leader grants a renewal of `node`. Another node's lease is extended only
    /// while no other leader can exist. The leader's own lease counts from its quorum's response anyway.
    fn granted_seq(&self, node: &str, seq: u64) -> u64 {
        let is_own = *node == **self.transport.node();
        let is_certain = || self.heard_ago().is_some_and(|ago| ago < Duration::from_millis(leader_silence_ms()));
        if is_own || self.heard.is_none() || is_certain() { seq } else { NO_LEASE }
    }
}
