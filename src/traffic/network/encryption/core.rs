//! Plans the changes to a WireGuard interface, from the cluster's keys and the kernel's state. Pure.
//!
//! - **Relay.** An agent assigns the whole pod range to one server, and a peer's own range to that peer while they have
//!   a session. The longer prefix wins, so traffic is direct where that works. Both ends see the same handshake and
//!   choose the same server, so they agree on the path.
//! - **Rotation.** A node announces its next key, which its peers add without any range. When it changes its key, it
//!   starts a handshake with every peer, and each moves the range as soon as it sees that.
//! - **Endpoints.** The kernel learns a peer's endpoint from its packets. The advertised address is used only while
//!   there is no session, because it is of no use for a peer behind NAT.
//!
//! Must never read a clock, or compare the kernel's wall clock times with one. Driven by [`super::Tunnel`].
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{KeyPair, PORT, Peer, PublicKey, Reach};
use crate::ClusterNetwork;
use crate::pods::links::{Device, DeviceChange, DevicePeer};

/// Keeps NAT mappings open, which often expire after 30 seconds.
const KEEPALIVE_S: u16 = 25;
/// WireGuard repeats the handshake after two minutes, and rejects a session after three.
const SESSION_MAX: Duration = Duration::from_secs(180);
/// How long an announced key is expected at any moment. Its node may have stopped.
const EXPECTED_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Planner {
    cluster: ClusterNetwork,
    is_server: bool,
    /// For each key, the kernel's time of the last handshake, and when that was first seen.
    handshakes: BTreeMap<PublicKey, (i64, Instant)>,
    /// The announced keys that are not in use yet, and when they were first seen.
    announced: BTreeMap<PublicKey, Instant>,
}

impl Planner {
    pub fn new(cluster: ClusterNetwork, is_server: bool) -> Self {
        Self { cluster, is_server, handshakes: BTreeMap::new(), announced: BTreeMap::new() }
    }

    /// Returns the changes in the order in which to apply them, and how each peer is reached afterwards.
    pub fn plan(
        &mut self,
        own: &KeyPair,
        peers: &[Peer],
        device: &Device,
        now: Instant,
    ) -> (Vec<DeviceChange>, Vec<Reach>) {
        self.observe(peers, device, now);
        let has_session = |key: &PublicKey| self.handshakes.get(key).is_some_and(|(_, at)| now - *at < SESSION_MAX);
        let in_use = |peer: &Peer| peer.next_key.filter(|next| self.handshakes.contains_key(next)).unwrap_or(peer.key);
        let relays = peers.iter().filter(|peer| !self.is_server && peer.is_server && has_session(&in_use(peer)));
        let relay = relays.min_by_key(|peer| (!peer.is_connected, peer.route.number)).map(|peer| peer.route.number);

        let (mut wanted, mut reaches) = (BTreeMap::new(), Vec::new());
        for peer in peers {
            let (key, number) = (in_use(peer), peer.route.number);
            let reach = match relay {
                _ if has_session(&key) => Reach::Direct,
                Some(_) if !peer.is_server => Reach::Relayed,
                _ => Reach::Unreached,
            };
            reaches.push(reach);
            let mut ranges: BTreeSet<_> = self.cluster.parts(number).filter(|_| reach != Reach::Relayed).collect();
            ranges.extend(self.cluster.pods().filter(|_| relay == Some(number)));
            // After a missed announcement, the node's previous key is the one that has its range.
            let previous = || {
                let range = self.cluster.parts(number).next()?;
                device.peers.iter().find(|(_, known)| known.ranges.contains(&range))
            };
            let known = device.peers.get_key_value(&key).or_else(previous);
            let learned = known.filter(|(key, _)| has_session(key)).and_then(|(_, known)| known.endpoint);
            let endpoint = Some(learned.unwrap_or(SocketAddr::new(peer.route.address, PORT)));
            let entry = |ranges| DevicePeer { endpoint, ranges, keepalive_s: KEEPALIVE_S, handshake_s: None };
            wanted.entry(key).or_insert(entry(ranges));
            if let Some(next) = peer.next_key {
                wanted.entry(next).or_insert(entry(BTreeSet::new()));
            }
        }
        // The kernel ignores a peer with the interface's own key.
        wanted.remove(&own.public);
        (changes(own, &wanted, device), reaches)
    }

    pub fn expects_new_key(&self, now: Instant) -> bool {
        self.announced.values().any(|since| now - *since < EXPECTED_MAX)
    }

    fn observe(&mut self, peers: &[Peer], device: &Device, now: Instant) {
        let handshake = |(key, peer): (&PublicKey, &DevicePeer)| {
            let time = peer.handshake_s?;
            let known = self.handshakes.get(key).filter(|(known, _)| *known == time);
            Some((*key, known.copied().unwrap_or((time, now))))
        };
        self.handshakes = device.peers.iter().filter_map(handshake).collect();
        let unused = peers.iter().filter_map(|peer| peer.next_key).filter(|next| !self.handshakes.contains_key(next));
        self.announced = unused.map(|next| (next, self.announced.get(&next).copied().unwrap_or(now))).collect();
    }
}

fn changes(own: &KeyPair, wanted: &BTreeMap<PublicKey, DevicePeer>, device: &Device) -> Vec<DeviceChange> {
    let is_new_key = device.key != Some(own.public);
    let mut changes = Vec::from_iter(is_new_key.then(|| DeviceChange::Key(own.clone())));
    for (key, peer) in wanted {
        let known = device.peers.get(key);
        if is_new_key && known.is_some() {
            // Turning keepalives off and on starts a handshake at once.
            changes.push(DeviceChange::Peer { key: *key, endpoint: None, ranges: None, keepalive_s: 0 });
        }
        // Only what differs is written: the kernel may have learned another endpoint since it was read.
        let endpoint = peer.endpoint.filter(|_| known.is_none_or(|known| known.endpoint != peer.endpoint));
        let ranges = known.is_none_or(|known| known.ranges != peer.ranges).then(|| peer.ranges.clone());
        let keeps_alive = !is_new_key && known.is_some_and(|known| known.keepalive_s == peer.keepalive_s);
        if endpoint.is_some() || ranges.is_some() || !keeps_alive {
            changes.push(DeviceChange::Peer { key: *key, endpoint, ranges, keepalive_s: peer.keepalive_s });
        }
    }
    // Last, so that a range never lacks a peer.
    changes.extend(device.peers.keys().filter(|key| !wanted.contains_key(*key)).map(|key| DeviceChange::Remove(*key)));
    changes
}

#[cfg(test)]
mod tests;
