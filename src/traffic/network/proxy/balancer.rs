//! Selects the endpoint for a new connection, from the port, the client and the time.
//!
//! Does no I/O. There is one balancer per Service port: `tcp` and `udp` query it, and the proxy updates it. `ingress`
//! has one per backend.
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::ServicePort;

/// The number of clients per port that are remembered for `sessionAffinity`. Beyond it, the least recently seen is
/// dropped.
const CLIENTS_MAX: usize = 16_384;
/// How long an update waits for connections that are being established. One to an unresponsive endpoint takes longer,
/// and then goes to another endpoint.
const SETTLE_MS: u64 = 100;

/// The address through which a client connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// The cluster IP.
    Cluster,
    /// The loopback address that replaces the cluster IP.
    Announced,
    External,
    Node,
}

pub struct Balancer(Mutex<State>);

/// A guard that is held from before an endpoint is selected until it has accepted.
pub type Connecting = mpsc::Sender<()>;

/// Closes when all connections that selected an endpoint before an update are established.
pub type Older = mpsc::Receiver<()>;

/// Waits for earlier selections, because a connection must reach a withdrawn endpoint before that is told to stop.
pub async fn settled(mut older: Vec<Older>) {
    let all = futures::future::join_all(older.iter_mut().map(|older| older.recv()));
    let _ = tokio::time::timeout(Duration::from_millis(SETTLE_MS), all).await;
}

struct State {
    connecting: Connecting,
    /// Closes when all clones of `connecting` are dropped.
    connected: Older,
    port: ServicePort,
    next: usize,
    clients: HashMap<IpAddr, (SocketAddr, Instant)>,
}

impl Balancer {
    pub fn new(port: ServicePort) -> Self {
        let (connecting, connected) = mpsc::channel(1);
        Self(Mutex::new(State { connecting, connected, port, next: 0, clients: HashMap::new() }))
    }

    /// Returns the guard to hold while selecting an endpoint and connecting to it.
    pub fn connecting(&self) -> Connecting {
        self.0.lock().connecting.clone()
    }

    pub fn port(&self) -> ServicePort {
        self.0.lock().port.clone()
    }

    /// Uses `port` for new connections. The result closes when no earlier selection is still connecting.
    pub fn set(&self, port: ServicePort) -> Older {
        let mut state = self.0.lock();
        let (connecting, connected) = mpsc::channel(1);
        state.connecting = connecting;
        if port.affinity_s.is_none() {
            state.clients.clear();
        }
        state.port = port;
        std::mem::replace(&mut state.connected, connected)
    }

    /// Whether new connections may still use this endpoint.
    pub fn has(&self, via: Via, endpoint: SocketAddr) -> bool {
        self.0.lock().endpoints(via).contains(&endpoint)
    }

    /// Selects an endpoint for a client, excluding those already `tried`. `None` means that the connection must be
    /// refused.
    pub fn choose(&self, client: IpAddr, via: Via, tried: &[SocketAddr], now: Instant) -> Option<SocketAddr> {
        let mut state = self.0.lock();
        let ranges = &state.port.source_ranges;
        let is_restricted = via == Via::External || (via == Via::Node && state.port.restricts_node_port());
        if is_restricted && !ranges.is_empty() && !ranges.iter().any(|range| range.contains(&client)) {
            return None;
        }
        let affinity = state.port.affinity_s.map(|seconds| Duration::from_secs(seconds.into()));
        let usable = |endpoint: &SocketAddr| !tried.contains(endpoint);
        if let Some(lasts) = affinity
            && let Some((endpoint, seen)) = state.clients.get(&client).copied()
            && now.duration_since(seen) < lasts
            && usable(&endpoint)
            && state.endpoints(via).contains(&endpoint)
        {
            state.clients.insert(client, (endpoint, now));
            return Some(endpoint);
        }
        let (endpoints, next) = (state.endpoints(via), state.next);
        let count = endpoints.len();
        let chosen = (0..count).map(|step| endpoints[(next + step) % count]).find(usable)?;
        state.next = next.wrapping_add(1);
        if affinity.is_some() {
            state.remember(client, chosen, now);
        }
        Some(chosen)
    }
}

impl State {
    fn endpoints(&self, via: Via) -> &[SocketAddr] {
        let local = match via {
            Via::Cluster | Via::Announced => self.port.internal_local,
            Via::External | Via::Node => self.port.external_local,
        };
        if local { &self.port.local_endpoints } else { &self.port.endpoints }
    }

    fn remember(&mut self, client: IpAddr, endpoint: SocketAddr, now: Instant) {
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&client) {
            let oldest = self.clients.iter().min_by_key(|(_, (_, seen))| *seen).map(|(client, _)| *client);
            oldest.map(|oldest| self.clients.remove(&oldest));
        }
        self.clients.insert(client, (endpoint, now));
    }
}

#[cfg(test)]
pub(super) fn test_port(name: &str, endpoints: &[SocketAddr]) -> ServicePort {
    ServicePort { endpoints: endpoints.to_vec(), ..ServicePort::new(name, crate::Protocol::Tcp, 80) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(n: u8) -> SocketAddr {
        ([10, 0, 0, n], 80).into()
    }

    fn client(n: u8) -> IpAddr {
        [192, 0, 2, n].into()
    }

    #[tokio::test]
    async fn endpoints_rotate_round_robin_and_tried_ones_are_skipped() {
        let balancer = Balancer::new(test_port("s", &[at(1), at(2), at(3)]));
        let now = Instant::now();
        let next = |tried: &[SocketAddr]| balancer.choose(client(1), Via::Cluster, tried, now);
        assert_eq!([next(&[]), next(&[]), next(&[]), next(&[])], [Some(at(1)), Some(at(2)), Some(at(3)), Some(at(1))]);
        assert_eq!(next(&[at(2)]), Some(at(3)));
        assert_eq!(next(&[at(1), at(2), at(3)]), None);
        drop(balancer.set(test_port("s", &[])));
        assert_eq!(balancer.choose(client(1), Via::Cluster, &[], now), None);
    }

    #[tokio::test]
    async fn session_affinity_lasts_until_endpoint_removal_or_timeout() {
        let with = |endpoints: &[SocketAddr]| ServicePort { affinity_s: Some(10), ..test_port("s", endpoints) };
        let balancer = Balancer::new(with(&[at(1), at(2)]));
        let start = Instant::now();
        let choose = |n: u8, s: u64| balancer.choose(client(n), Via::Cluster, &[], start + Duration::from_secs(s));
        assert_eq!(
            [choose(1, 0), choose(2, 0), choose(1, 0), choose(1, 9), choose(1, 18)].map(Option::unwrap),
            [at(1), at(2), at(1), at(1), at(1)]
        );
        drop(balancer.set(with(&[at(2), at(3)])));
        let moved = choose(1, 19).unwrap();
        assert_ne!(moved, at(1));
        assert_eq!(choose(1, 20), Some(moved));
        // The affinity has expired, so round robin applies.
        let later: Vec<_> = (0..2).map(|n| choose(1, 40 + 20 * n).unwrap()).collect();
        assert_ne!(later[0], later[1]);
    }

    #[tokio::test]
    async fn update_settles_when_earlier_connection_attempts_finish() {
        let balancer = Balancer::new(test_port("s", &[at(1)]));
        let connecting = balancer.connecting();
        let mut settled = balancer.set(test_port("s", &[at(2)]));
        let _later = balancer.connecting();
        assert!(tokio::time::timeout(Duration::from_millis(20), settled.recv()).await.is_err());
        drop(connecting);
        assert_eq!(settled.recv().await, None);
    }

    #[tokio::test]
    async fn traffic_policies_and_source_ranges_depend_on_entry_point() {
        let port = ServicePort {
            external_local: true,
            local_endpoints: vec![at(2)],
            source_ranges: vec!["192.0.2.0/31".parse().unwrap()],
            ..test_port("s", &[at(1)])
        };
        let balancer = Balancer::new(port.clone());
        let choose = |n: u8, via: Via| balancer.choose(client(n), via, &[], Instant::now());
        assert_eq!(choose(9, Via::Cluster), Some(at(1)));
        assert_eq!((choose(9, Via::Node), choose(9, Via::External)), (Some(at(2)), None));
        assert_eq!(choose(1, Via::External), Some(at(2)));

        drop(balancer.set(ServicePort { node_port: Some(port.port), ..port }));
        assert_eq!((choose(1, Via::Node), choose(9, Via::Node)), (Some(at(2)), None));
    }
}
