//! Ends this node's connections to the Service `kubernetes` when their server's machine has stopped responding, so that
//! watches continue on another server.
//!
//! The server must have left the Service, and its port must be silent from this node too. A stalled process or a
//! partition elsewhere therefore ends nothing. Even so the machine may return, so a connection that seems to wait for
//! a response is kept a little longer.
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use phalanx_network::abort::{Activity, TCP, abort};
use phalanx_network::catalog::{Catalog, ServiceKey};
use phalanx_network::nft::{Connection, NftError, Socket};
use phalanx_network::pods::PodSide;
use phalanx_network::ports::service_ports;
use phalanx_node::Agent;
use phalanx_sys::spawn_blocking;

use super::Shared;

/// The interval between checks of a server that has left the Service.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server's kernel has to accept or refuse a connection, in addition to two round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a request waits for a silent server. An operator must renew its lease within ten seconds by default, and
/// can reach another server only after this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a server may have been silent before this node noticed.
const DETECTION: Duration = Duration::from_secs(1);
/// What a client sends this soon after receiving may be HTTP/2 flow control instead of a request.
const REACTION: Duration = Duration::from_millis(100);

/// The loop `infra/pod-network/api-connections`.
pub(super) async fn run(member: Shared, agent: Arc<Agent>) {
    let mut changes = agent.services().changes();
    let mut listed = BTreeSet::new();
    let mut withdrawn = BTreeMap::new();
    loop {
        let current = agent.services().look(routes);
        withdrawn.extend(listed.difference(&current).map(|route| (*route, Withdrawn::default())));
        withdrawn.retain(|route, _| !current.contains(route));
        listed = current;

        let due = withdrawn.iter_mut().filter(|(_, state)| state.is_due());
        let checks = due.map(async |(route, state)| (*route, state.check(*route, &member, &agent).await));
        for (route, is_in_use) in join_all(checks.collect::<Vec<_>>()).await {
            if let Err(error) = &is_in_use {
                tracing::warn!(server = %route.server, %error, "cannot end API connections; their clients must time out");
            }
            if !is_in_use.unwrap_or(false) {
                withdrawn.remove(&route);
            }
        }

        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if !withdrawn.is_empty() => {}
        }
    }
}

/// An endpoint of the Service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    service: SocketAddr,
    server: SocketAddr,
}

fn routes(catalog: &Catalog) -> BTreeSet<Route> {
    let key = ServiceKey::new("default", "kubernetes");
    let slices: Vec<_> = catalog.slices(&key).collect();

    let mut routes = BTreeSet::new();
    for port in catalog.service(&key).into_iter().flat_map(|service| service_ports(&key, service, &slices, "")) {
        for ip in &port.cluster_ips {
            let service = SocketAddr::new(*ip, port.port);
            routes.extend(port.endpoints.iter().map(|server| Route { service, server: *server }));
        }
    }
    routes
}

/// A server that has left the Service.
#[derive(Default)]
struct Withdrawn {
    checked_at: Option<Instant>,
    silent_since: Option<Instant>,
}

impl Withdrawn {
    fn is_due(&self) -> bool {
        self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL)
    }

    /// Ends the connections that are due, and returns whether any may be left.
    async fn check(&mut self, route: Route, member: &Shared, agent: &Agent) -> Result<bool, NftError> {
        let now = *self.checked_at.insert(Instant::now());
        let mut connections = spawn_blocking(|| Socket::open()?.connections(TCP)).await.map_err(io::Error::from)??;
        connections.retain(|connection| connection.to == route.service && connection.answers == route.server);
        if connections.is_empty() {
            return Ok(false);
        }

        if !is_silent(route.server, member).await {
            self.silent_since = None;
            return Ok(true);
        }

        let since = *self.silent_since.get_or_insert(now);
        let ends_all = since.elapsed() >= REQUEST_TIMEOUT;
        let is_due = move |activity| ends_all || !awaits_response(activity, since.elapsed());
        let namespaces = namespaces_of(&connections, agent).await;
        let work = spawn_blocking(move || {
            let mut ended = abort(&connections, is_due)?;
            // A pod may have ended meanwhile.
            for namespace in namespaces.iter().flat_map(File::open) {
                ended += PodSide::new(namespace).run(|| abort(&connections, is_due))??;
            }
            Ok::<_, NftError>(ended)
        });

        let ended = work.await.map_err(io::Error::from)??;
        if ended > 0 {
            tracing::info!(server = %route.server, ended, "ended API connections to a server that does not respond");
        }
        Ok(!ends_all)
    }
}

/// A refusal counts as a response: a server that stops gracefully still serves the connections that it has.
async fn is_silent(server: SocketAddr, member: &Shared) -> bool {
    let round_trip_ms = member.transport.peers().iter().filter_map(|peer| peer.rtt_ms).fold(0.0, f64::max);
    let timeout = CONNECT_TIMEOUT + 2 * Duration::from_secs_f64(round_trip_ms / 1_000.0);

    let result = spawn_blocking(move || TcpStream::connect_timeout(&server, timeout).map_err(|error| error.kind()));
    matches!(result.await, Ok(Err(ErrorKind::TimedOut | ErrorKind::HostUnreachable)))
}

/// The network namespaces of the pods that may be the clients of `connections`.
async fn namespaces_of(connections: &[Connection], agent: &Agent) -> Vec<PathBuf> {
    let clients: BTreeSet<IpAddr> = connections.iter().map(|connection| connection.from.ip()).collect();
    // CNI plugins choose other addresses than the agent.
    let has_plugins = agent.isolated().is_some_and(|isolated| isolated.plugins.is_some());

    let mut namespaces = Vec::new();
    for pod in agent.networked_pods() {
        if has_plugins || clients.contains(&pod.address.into()) {
            namespaces.extend(agent.network_namespace(&pod.uid).await);
        }
    }
    namespaces
}

/// Estimates whether a request is in flight. The traffic is encrypted, so only its timing is known.
fn awaits_response(activity: Activity, silent_for: Duration) -> bool {
    let sent_after_receiving = activity.since_received.checked_sub(activity.since_sent);
    let is_recent = activity.since_sent < silent_for + DETECTION;
    activity.has_unacknowledged_data || sent_after_receiving.is_some_and(|gap| gap > REACTION || is_recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_told_from_idle_watches_however_long_the_silence_lasts() {
        for (what, has_unacknowledged_data, sent_ms, received_ms, awaits) in [
            ("an idle watch", false, 20_000, 19_990, false),
            ("a watch with events", false, 20_000, 500, false),
            ("a watch that last sent flow control", false, 4_998, 5_000, false),
            ("a request that was answered", false, 510, 500, false),
            ("a request that has not arrived", true, 510, 500, true),
            ("a slow request", false, 8_000, 20_000, true),
            ("a request right after a response", false, 500, 500, true),
        ] {
            for silent_for in [0, 30].map(Duration::from_secs) {
                let since_sent = silent_for + Duration::from_millis(sent_ms);
                let since_received = silent_for + Duration::from_millis(received_ms);
                let activity = Activity { has_unacknowledged_data, since_sent, since_received };
                assert_eq!(awaits_response(activity, silent_for), awaits, "{what}");
            }
        }
    }
}
