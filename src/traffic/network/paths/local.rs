//! Probes the paths that end on the node's own machine: from a pod to the DNS server, and from an unknown host to the
//! Ingress ports. Both pass the machine's firewall.
//!
//! A probe counts as lost only if the same request from the machine itself is answered, so a server that is busy or
//! restarting raises no alarm.
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout};

use super::losses::Losses;
use super::{Condition, Control, DNS_BLOCKED, INGRESS_FILTERED};
use crate::pods::PodInterfaces;
use crate::pods::probe::ProbeSocket;

/// The pause between passes while all results are clear, and otherwise.
const SLOW: Duration = Duration::from_secs(5);
const FAST: Duration = Duration::from_millis(200);
/// The pause between visits to the Ingress once a result is known. `ufw limit` bans a host after six connections in 30 s.
const VISIT_INTERVAL: Duration = Duration::from_secs(20);
/// How long a request may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How much later than the machine's own query that of the pod may be answered.
const LAG_MAX: Duration = Duration::from_millis(200);
/// The lost probes after which a path has failed: if it has never worked, and otherwise, which outlasts a firewall's reload.
const DNS_LIMITS: [u32; 2] = [3, 15];
const VISIT_LIMITS: [u32; 2] = [3, 2];
/// The quick passes in which the DNS server is expected to start.
const STARTING_PASSES: u32 = 15;
/// A header without a question, which the server rejects without looking anything up.
const EMPTY_QUERY: [u8; 12] = [0; 12];
const DNS_PORT: u16 = 53;

/// What the node serves on its own machine.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Listeners {
    /// Whether it answers its pods' DNS queries.
    pub has_dns: bool,
    /// The open Ingress ports.
    pub ingress: Vec<SocketAddr>,
}

/// The results of one pass: whether each probe was answered. `None` is inconclusive.
#[derive(Default)]
pub(super) struct Pass {
    /// The outer `None` means that the node does not serve DNS.
    dns: Option<Option<bool>>,
    ports: BTreeMap<u16, Option<bool>>,
}

/// The results so far.
#[derive(Default)]
pub(super) struct LocalPaths {
    dns: Losses,
    ports: BTreeMap<u16, Losses>,
    /// The passes in which the DNS server has not answered at all, which it does not at the node's start.
    silent_passes: u32,
    visited_at: Option<Instant>,
}

/// When the next pass starts, and whether it includes the Ingress ports.
pub(super) struct Plan {
    pause: Duration,
    visits: bool,
}

impl LocalPaths {
    pub fn record(&mut self, pass: &Pass) {
        match pass.dns {
            Some(Some(is_answered)) => self.dns.record(is_answered),
            Some(None) => {}
            None => self.dns = Losses::default(),
        }
        self.silent_passes = if pass.dns.flatten().is_some() { u32::MAX } else { self.silent_passes.saturating_add(1) };

        self.ports.retain(|port, _| pass.ports.contains_key(port));
        for (port, is_answered) in pass.ports.iter().filter_map(|(port, result)| Some((*port, (*result)?))) {
            self.ports.entry(port).or_default().record(is_answered);
            self.visited_at = Some(Instant::now());
        }
    }

    pub fn plan(&self) -> Plan {
        let is_unknown = self.ports.values().any(|port| !port.has_worked() && port.is_in_doubt(VISIT_LIMITS));
        let is_due = self.ports.is_empty() || self.visited_at.is_none_or(|at| at.elapsed() + SLOW >= VISIT_INTERVAL);

        let is_urgent = is_unknown || self.silent_passes < STARTING_PASSES || self.dns.is_in_doubt(DNS_LIMITS);
        Plan { pause: if is_urgent { FAST } else { SLOW }, visits: is_unknown || is_due }
    }

    /// The condition of a node whose pods cannot reach its DNS server.
    pub fn dns_problem(&self) -> Option<Condition> {
        let message = "its pods cannot resolve names, because a firewall on its machine drops pod traffic to the machine \
                       itself. Accept the pod range in the input chain; `phalanx doctor` there has the commands for firewalld";
        self.dns.has_failed(DNS_LIMITS).then(|| Condition {
            is_ready: false,
            reason: DNS_BLOCKED,
            message: message.to_owned(),
        })
    }

    /// The condition of a node whose Ingress ports are closed. That is no failure: they may be open for some hosts.
    pub fn ingress_remark(&self) -> Option<Condition> {
        let closed = self.ports.iter().filter(|(_, losses)| losses.has_failed(VISIT_LIMITS));
        let closed: Vec<String> = closed.map(|(port, _)| format!("{port}/tcp")).collect();

        let message = format!(
            "its firewall blocks the Ingress on {} for unknown hosts; unless that is intended, run `phalanx doctor` there",
            closed.join(" and ")
        );
        (!closed.is_empty()).then_some(Condition { is_ready: true, reason: INGRESS_FILTERED, message })
    }
}

/// Probes all local paths once, after a pause. Returns `None` if the endpoint has lost its interface.
pub(super) async fn probe(
    endpoint: Option<Arc<ProbeSocket>>,
    interfaces: &PodInterfaces,
    control: &dyn Control,
    plan: Plan,
) -> Option<Pass> {
    sleep(plan.pause).await;
    let mut pass = Pass::default();
    let Some(endpoint) = endpoint else { return Some(pass) };
    let listeners = control.listeners();
    let cluster = interfaces.config().cluster;

    if listeners.has_dns {
        pass.dns = Some(ask_dns(&endpoint, cluster.dns_service()).await.ok()?);
    }

    // The endpoint accepts no reply from the pod range.
    let is_outside = |at: &&SocketAddr| matches!(at, SocketAddr::V4(at) if !at.ip().is_loopback() && !cluster.pods.contains(at.ip()));
    for at in listeners.ingress.iter().filter(is_outside) {
        let result = if plan.visits { visit(&endpoint, interfaces, *at).await } else { None };
        pass.ports.insert(at.port(), result);
    }
    Some(pass)
}

/// Each query has a new socket, because a firewall passes the packets of an established flow.
async fn ask_dns(endpoint: &ProbeSocket, server: Ipv4Addr) -> io::Result<Option<bool>> {
    let pod = endpoint.socket_of_pod().await?;
    pod.send_to(&EMPTY_QUERY, (server, DNS_PORT)).await?;

    let own_query = async {
        let machine = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        machine.send_to(&EMPTY_QUERY, (server, DNS_PORT)).await?;
        machine.recv(&mut [0; 1]).await
    };
    let is_serving = matches!(timeout(ANSWER_TIMEOUT, own_query).await, Ok(Ok(_)));
    let is_answered = matches!(timeout(LAG_MAX, pod.recv(&mut [0; 1])).await, Ok(Ok(_)));
    Ok((is_serving || is_answered).then_some(is_answered))
}

async fn visit(endpoint: &ProbeSocket, interfaces: &PodInterfaces, at: SocketAddr) -> Option<bool> {
    let as_visitor = async { endpoint.socket_of_visitor().await?.connect(at).await };
    if let Ok(Ok(_)) = timeout(ANSWER_TIMEOUT, as_visitor).await {
        return Some(true);
    }

    // The first probe has no address yet, and a network manager may remove the route.
    let lacked_route = endpoint.admit_visitor(interfaces).await.ok()?;
    let is_serving = matches!(timeout(ANSWER_TIMEOUT, TcpStream::connect(at)).await, Ok(Ok(_)));
    (is_serving && !lacked_route).then_some(false)
}
