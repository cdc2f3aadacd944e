//! Ends this node's connections to peers whose machine has stopped responding, so that their clients turn to another.
//!
//! The cluster must have given the peer up (`targets`), and it must be silent from this node too. A busy or stalled
//! process or a partition elsewhere therefore ends nothing. Even so the machine may return, so only a proof of death
//! ends a request at once.
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{OptionFuture, join_all};
use ipnet::IpNet;
use phalanx_network::abort::{Activity, TCP, abort};
use phalanx_network::ingress::IngressPorts;
use phalanx_network::nft::{Connection, NftError, Socket};
use phalanx_network::pods::PodSide;
use phalanx_network::policies::identify_ingress;
use phalanx_network::{ClusterNetwork, reaction};
use phalanx_node::Agent;
use phalanx_sys::spawn_blocking;
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

use self::targets::{Answer, Cause, Facts};
use super::Shared;

/// The pause between two rounds. A silent peer is probed in each, so that packet loss is not mistaken for silence.
const PAUSE: Duration = Duration::from_millis(100);
/// The interval between checks of a peer that responds.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer's kernel has to accept or refuse a connection, in addition to two round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a request waits for a silent server. An operator must renew its lease within ten seconds by default, and
/// can reach another server only after this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a server may have been silent before this node noticed.
const DETECTION: Duration = Duration::from_secs(1);
/// What a client sends this soon after receiving may be HTTP/2 flow control instead of a request.
const REACTION: Duration = Duration::from_millis(100);

/// The loop `infra/pod-network/connections`.
pub(super) async fn run(member: Shared, agent: Arc<Agent>, network: ClusterNetwork) {
    let mut changes = agent.services().changes();
    let mut members = member.roster.members();
    let mut known = Facts::default();
    let mut peers = BTreeMap::new();
    let mut table = None;
    loop {
        let ranges = members.borrow_and_update().iter().flat_map(|member| network.parts(member.index)).collect();
        let facts = agent.services().look(|catalog| Facts::new(catalog, ranges));
        peers.extend(facts.withdrawn_since(&known).into_iter().map(|(peer, cause)| (peer, Peer::new(cause))));
        peers.retain(|address, peer| facts.still_hold(*address, peer.cause));

        if let Err(error) = round(&mut peers, &mut table, &facts.dead_since(&known), &member, &agent).await {
            tracing::warn!(%error, "cannot end connections to silent machines; their clients must time out");
            peers.clear();
        }
        known = facts;

        sleep(PAUSE).await;
        if peers.is_empty() {
            table = None;
            // The senders live as long as the agent and the member.
            tokio::select! {
                _ = changes.changed() => {}
                _ = members.changed() => {}
            }
        }
    }
}

/// Checks the peers that are due, and those in the ranges that are newly `dead`. Removes those that are done.
async fn round(
    peers: &mut BTreeMap<SocketAddr, Peer>,
    table: &mut Option<(Instant, Vec<Connection>)>,
    dead: &[IpNet],
    member: &Shared,
    agent: &Agent,
) -> Result<(), NftError> {
    if dead.is_empty() && !peers.values().any(Peer::is_due) {
        return Ok(());
    }

    // The kernel's table can be large, and a peer gets no new connections while it is watched.
    let has_new_peers = !dead.is_empty() || peers.values().any(|peer| peer.checked_at.is_none());
    table.take_if(|(read_at, _)| has_new_peers || read_at.elapsed() >= CHECK_INTERVAL);
    let (_, tracked) = &*match table {
        Some(table) => table,
        None => {
            let all = spawn_blocking(|| Socket::open()?.connections(TCP)).await.map_err(io::Error::from)??;
            table.insert((Instant::now(), all))
        }
    };

    let doomed = tracked.iter().filter(|connection| dead.iter().any(|range| range.contains(&connection.answers.ip())));
    peers.extend(doomed.map(|connection| (connection.answers, Peer::new(Cause::Dead))));

    let round_trip_ms = member.transport.peers().iter().filter_map(|peer| peer.rtt_ms).fold(0.0, f64::max);
    let within = CONNECT_TIMEOUT + 2 * Duration::from_secs_f64(round_trip_ms / 1_000.0);
    let due = peers.iter_mut().filter(|(_, peer)| peer.is_due());
    let checks = due.map(async |(address, peer)| {
        (*address, peer.check(*address, ingress_beside(address.ip(), member, agent), tracked, within, agent).await)
    });

    let mut ended = BTreeSet::new();
    for (address, progress) in join_all(checks.collect::<Vec<_>>()).await {
        if progress == Progress::Ended {
            ended.insert(address);
        }
        if progress != Progress::Waiting {
            peers.remove(&address);
        }
    }
    if ended.is_empty() {
        return Ok(());
    }

    // A client on another machine has no socket here. Its next packet now reaches another endpoint, which resets it.
    let is_ended = move |connection: &Connection| ended.contains(&connection.answers);
    spawn_blocking(move || Socket::open()?.forget_connections(TCP, is_ended)).await.map_err(io::Error::from)?
}

/// The HTTP port of the Ingress on a pod's node, provided that it has the same number as here.
fn ingress_beside(pod: IpAddr, member: &Shared, agent: &Agent) -> Option<SocketAddr> {
    let IngressPorts::On { http, .. } = agent.ingress_ports() else { return None };
    let has_pod = |index| member.me.node.network.parts(index).any(|range| range.contains(&pod));

    let members = member.roster.members();
    let node: SocketAddr = members.borrow().iter().find(|node| has_pod(node.index))?.transport.parse().ok()?;
    Some(SocketAddr::new(node.ip(), http))
}

/// A peer that the cluster has given up.
struct Peer {
    cause: Cause,
    checked_at: Option<Instant>,
    silent_since: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum Progress {
    /// There is nothing to end.
    Spared,
    Waiting,
    Ended,
}

impl Peer {
    fn new(cause: Cause) -> Self {
        Self { cause, checked_at: None, silent_since: None }
    }

    fn is_due(&self) -> bool {
        self.silent_since.is_some() || self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL)
    }

    /// Probes the peer, and ends the connections that are due. `ingress` is the HTTP port of the peer's node.
    async fn check(
        &mut self,
        address: SocketAddr,
        ingress: Option<SocketAddr>,
        tracked: &[Connection],
        within: Duration,
        agent: &Agent,
    ) -> Progress {
        let now = *self.checked_at.insert(Instant::now());
        let connections: Vec<_> = tracked.iter().filter(|of| self.cause.covers(address, of)).copied().collect();
        if connections.is_empty() {
            return Progress::Spared;
        }

        // A NetworkPolicy may admit a client pod, but not its node.
        let answered: Vec<_> = connections.iter().filter(|connection| connection.answered).copied().collect();
        let namespaces = namespaces_of(&answered, agent).await;
        let origins = namespaces.first().cloned().map(Some).into_iter().chain([None]);
        let of_peer = join_all(origins.map(|origin| probe(address, origin, within)));
        let of_machine = OptionFuture::from(ingress.map(|ingress| probe(ingress, None, within)));
        let (of_peer, of_machine) = tokio::join!(of_peer, of_machine);
        if !self.cause.is_silent(of_peer.into_iter().max().unwrap_or_default(), of_machine.unwrap_or_default()) {
            self.silent_since = None;
            // A network plugin may have given an address from the dead node's range to another node's pod.
            return if self.cause == Cause::Dead { Progress::Spared } else { Progress::Waiting };
        }

        let silent_for = self.silent_since.get_or_insert(now).elapsed();
        let (quiet_for, ends_all) = match self.cause {
            Cause::ApiServer => (Duration::ZERO, silent_for >= REQUEST_TIMEOUT),
            Cause::Replica(wait) if silent_for < wait => return Progress::Waiting,
            Cause::Replica(wait) => (wait.max(within), true),
            Cause::Dead => (Duration::ZERO, true),
        };
        let is_due = move |activity| ends_all || !awaits_response(activity, silent_for);

        let work = spawn_blocking(move || end(&answered, &namespaces, quiet_for, is_due));
        match work.await.unwrap_or_else(|panic| Err(io::Error::from(panic).into())) {
            Ok(None) => {
                self.silent_since = None;
                return Progress::Waiting;
            }
            Ok(Some(0)) => {}
            Ok(Some(ended)) => tracing::info!(peer = %address, ended, "ended connections to a silent machine"),
            Err(error) if ends_all => tracing::warn!(peer = %address, %error, "cannot end idle connections"),
            Err(_) => {}
        }
        if ends_all { Progress::Ended } else { Progress::Waiting }
    }
}

/// Aborts the connections that are due, and returns their number. Returns `None` instead if any has received data within
/// `quiet_for`: a peer whose accept queue is full ignores probes, but is alive. Blocks.
fn end(
    connections: &[Connection],
    namespaces: &[PathBuf],
    quiet_for: Duration,
    is_due: impl Fn(Activity) -> bool + Sync,
) -> Result<Option<usize>, NftError> {
    let mut is_alive = false;
    abort_everywhere(connections, namespaces, |activity| {
        is_alive |= activity.since_received < quiet_for;
        false
    })?;

    if is_alive { Ok(None) } else { abort_everywhere(connections, namespaces, &is_due).map(Some) }
}

fn abort_everywhere(
    connections: &[Connection],
    namespaces: &[PathBuf],
    mut is_due: impl FnMut(Activity) -> bool + Send,
) -> Result<usize, NftError> {
    let mut ended = abort(connections, &mut is_due)?;
    // A pod may have ended meanwhile.
    for namespace in namespaces.iter().flat_map(File::open) {
        ended += PodSide::new(namespace).run(|| abort(connections, &mut is_due))??;
    }
    Ok(ended)
}

/// Probes from a pod's network namespace, or from the node's. A refusal counts as a response: a peer that stops
/// gracefully still serves the connections that it has.
async fn probe(peer: SocketAddr, namespace: Option<PathBuf>, within: Duration) -> Answer {
    let open = move || if peer.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let socket = spawn_blocking(move || match namespace {
        Some(path) => PodSide::new(File::open(path)?).run(open)?,
        // A NetworkPolicy may admit only the Ingress.
        None => open().and_then(|socket| identify_ingress(&socket, peer).map(|()| socket)),
    });
    let Ok(Ok(socket)) = socket.await else { return Answer::Alive };

    let result = timeout(within, socket.connect(peer)).await.map(|result| result.map_err(|error| error.kind()));
    match result {
        Err(_) | Ok(Err(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)) => Answer::None,
        Ok(Err(_)) => Answer::Alive,
        Ok(Ok(mut stream)) => match timeout(within, reaction(&mut stream)).await {
            Ok(()) => Answer::Alive,
            Err(_) => Answer::OnlyKernel,
        },
    }
}

/// The network namespaces of the pods that may be the clients of `connections`.
async fn namespaces_of(connections: &[Connection], agent: &Agent) -> Vec<PathBuf> {
    let clients: BTreeSet<IpAddr> = connections.iter().map(|connection| connection.from.ip()).collect();

    let mut namespaces = Vec::new();
    for pod in agent.networked_pods() {
        if agent.pod_ips(&pod.uid).iter().any(|ip| clients.contains(ip)) {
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
