//! Probes which other servers of a cluster are still running, before a recovery continues without them.
//!
//! To those servers, the probe looks like a brief start of this server. A server that does not respond may still be
//! alive, so the result is only reported and the user decides.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use phalanx_security::certificates;
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Clock, now_s};
use phalanx_transport::{PeerEvent, Refusal, Transport, TransportConfig};
use serde_json::Value;

use crate::api_server::StatusRequest;
use crate::layout::{NodeDir, NodeFile};
use crate::member::MemberError;
use crate::membership::roster::MEMBERSHIP_PATH;
use crate::pki::credentials::Credentials;

/// Long enough to connect to a distant site despite one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Probes `servers` with the identity of the stopped server in `dir`. Returns those that respond, each with its log
/// position as in [`StoreCopy::position`](phalanx_store::StoreCopy::position), or zeros if it reports none.
///
/// # Errors
/// Fails if the credentials or the directory are unusable.
pub(super) async fn living(
    dir: &NodeDir,
    node: &NodeFile,
    servers: &[MemberRecord],
    clock: &Clock,
) -> Result<BTreeMap<String, (u64, u64)>, MemberError> {
    let place = |server: &MemberRecord| Some((server.name.clone(), server.transport.parse::<SocketAddr>().ok()?));
    let places: Vec<(String, SocketAddr)> = servers.iter().filter_map(place).collect();
    let Some((_, first)) = places.first() else { return Ok(BTreeMap::new()) };
    // The server's recorded address may belong to another machine.
    let any: IpAddr = if first.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let credentials = Credentials::open(dir, node, clock.clone())?;
    let (quic, trust) = (credentials.quic()?, certificates(&credentials.trusted().borrow())?);
    let (cluster, name, boot) = (node.cluster.as_str(), node.member.name.as_str(), dir.next_incarnation(now_s(clock))?);
    let mut settings = TransportConfig::new(cluster, name, boot, SocketAddr::new(any, 0), quic, trust);
    settings.clock = clock.clone();
    let transport = Transport::start(settings)?;
    let mut events = transport.events();
    for (server, at) in &places {
        transport.set_peer(server, *at);
    }
    let asked = places.iter().map(|(server, _)| {
        let answer = transport.ask(server, MEMBERSHIP_PATH, &StatusRequest, PROBE_TIMEOUT);
        async move { Some((server.clone(), last_entry(&answer.await.ok()?))) }
    });
    let mut living: BTreeMap<String, (u64, u64)> = join_all(asked).await.into_iter().flatten().collect();
    while let Ok(event) = events.try_recv() {
        // A server that rejects the connection is alive.
        if let PeerEvent::Refused { node: Some(server), reason: Refusal::ByPeer(_), .. } = event {
            living.entry(server.to_string()).or_default();
        }
    }
    transport.close().await;
    Ok(living)
}

fn last_entry(status: &str) -> (u64, u64) {
    let status: Value = serde_json::from_str(status).unwrap_or_default();
    // Term, leader and index.
    let part = |at: usize| status["store"]["logEnds"][at].as_u64().unwrap_or(0);
    (part(0), part(2))
}
