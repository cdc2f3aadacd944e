//! Dispatches the datagrams of the lease protocol, each only if its sender may send it.

use phalanx_transport::Peer;

use super::Shared;
use crate::lease::LeaseEvent;
use crate::renewal::RenewalEvent;
use crate::wire::LeaseDatagram;

impl Shared {
    pub(super) fn take(&self, peer: &Peer, datagram: LeaseDatagram) {
        match datagram {
            LeaseDatagram::Renew { seq } => self.renewed(peer, seq),
            // Only servers are trusted to name the leader. The leader may be so new that this node knows it only from
            // other servers.
            LeaseDatagram::Grant { term, seq } if self.is_server(&peer.node) || self.follows(&peer.node) => {
                self.granted(peer.node.to_string(), term, seq);
            }
            LeaseDatagram::Lapsed { term, times } if self.is_server(&peer.node) || self.follows(&peer.node) => {
                self.renewal(RenewalEvent::Lapsed { term, times });
            }
            LeaseDatagram::Leader { leader, term } if self.is_server(&peer.node) => {
                let begins = leader == *peer.node;
                self.renewal(RenewalEvent::Leader { leader, term, begins });
            }
            LeaseDatagram::RenewFor { node, incarnation, seq } if self.is_server(&peer.node) => {
                self.renewed_for(&peer.node, node, incarnation, seq);
            }
            LeaseDatagram::GrantFor { node, term, seq } if self.is_server(&peer.node) => {
                self.send(&node, &LeaseDatagram::Passed { leader: peer.node.to_string(), term, seq });
            }
            LeaseDatagram::Passed { leader, term, seq } if self.is_server(&peer.node) => {
                self.renewal(RenewalEvent::Passed { leader, term, seq });
            }
            LeaseDatagram::LapsedFor { node, term, times } if self.is_server(&peer.node) => {
                match *node == **self.transport.node() {
                    true => self.renewal(RenewalEvent::Lapsed { term, times }),
                    false => self.send(&node.clone(), &LeaseDatagram::LapsedFor { node, term, times }),
                }
            }
            LeaseDatagram::Ask { boot, round, for_ms } => self.promise(peer, boot, round, for_ms),
            LeaseDatagram::Promise { boot, round, for_ms, voters } if self.is_server(&peer.node) => {
                self.promised(&peer.node, boot, round, for_ms, voters);
            }
            LeaseDatagram::Inquire { node, round } if self.is_server(&peer.node) => {
                self.inquired(&peer.node, node, round);
            }
            LeaseDatagram::Expired { node, round, expired_ms } if self.is_server(&peer.node) => {
                self.expired(&peer.node, node, round, expired_ms);
            }
            LeaseDatagram::KeepsPromises { asks: true } if self.is_server(&peer.node) => {
                self.send(&peer.node, &LeaseDatagram::KeepsPromises { asks: false });
            }
            LeaseDatagram::Restarting if self.is_server(&peer.node) => self.server_restarts(),
            LeaseDatagram::Probe { node } if self.is_server(&peer.node) || self.follows(&peer.node) => {
                self.ping(node, peer.node.to_string());
            }
            LeaseDatagram::ProbeRange { node, address } if self.is_server(&peer.node) || self.follows(&peer.node) => {
                self.probe_range(node, address, peer.node.to_string());
            }
            LeaseDatagram::Grant { .. }
            | LeaseDatagram::ProbeRange { .. }
            | LeaseDatagram::Probe { .. }
            | LeaseDatagram::LapsedFor { .. }
            | LeaseDatagram::Promise { .. }
            | LeaseDatagram::Inquire { .. }
            | LeaseDatagram::Expired { .. }
            | LeaseDatagram::KeepsPromises { .. }
            | LeaseDatagram::Restarting
            | LeaseDatagram::Lapsed { .. }
            | LeaseDatagram::Leader { .. }
            | LeaseDatagram::RenewFor { .. }
            | LeaseDatagram::GrantFor { .. }
            | LeaseDatagram::Passed { .. } => {
                tracing::debug!(node = %peer.node, "ignoring a leader announcement from a node that is not a known server");
            }
            LeaseDatagram::Probed { node, reached } => {
                self.lease(LeaseEvent::Probed { node, by: peer.node.to_string(), reached });
            }
            LeaseDatagram::Ping { id } => self.pinged(&peer.node, id),
            LeaseDatagram::Pong { id } => {
                let ping = {
                    let mut state = self.state.lock();
                    // Accept the answer only from the node that was pinged.
                    match state.pings.get(&id) {
                        Some(ping) if *ping.node == *peer.node => state.pings.remove(&id),
                        _ => None,
                    }
                };
                if let Some(ping) = ping {
                    self.report(ping, true);
                }
            }
            LeaseDatagram::Confirm { term } => {
                let follows = self.state.lock().known == Some((peer.node.to_string(), term));
                self.send(&peer.node, &LeaseDatagram::Confirmed { term, follows });
            }
            LeaseDatagram::Confirmed { term, follows } => self.confirmed(&peer.node, term, follows),
            LeaseDatagram::Leaving { back_ms } => self.leaves(peer, back_ms),
        }
    }
}
