//! Forwards the sessions of agents that cannot reach the leader.
//!
//! ```text
//!   agent ── Relayed { node: None } ──▶ any server ── Relayed { node: the agent } ──▶ leader
//! ```
//! Only a server may act for another node, and a request is forwarded at most once. Runs on each server.

use std::time::Duration;

use phalanx_transport::{Peer, Transport};
use tokio::sync::watch;

use super::session::SessionServer;
use crate::endpoint::LeaseStatus;
use crate::session::{RELAY_PATH, Relayed, RelayedStream};

/// How long the leader may take to answer: the agent's longest timeout. An agent that gives up earlier cancels the call.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// The same without a connection to the leader. The agent then tries another server.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// What a server needs to decide where a relayed request goes.
#[derive(Clone)]
struct Relay {
    transport: Transport,
    sessions: SessionServer,
    lease: watch::Receiver<LeaseStatus>,
    servers: watch::Receiver<Vec<String>>,
}

/// Where a relayed request goes.
#[derive(Debug, PartialEq, Eq)]
enum Route {
    /// To this leader, on behalf of the peer.
    Forward(String),
    /// To this server's own sessions, on behalf of this node.
    Serve(String),
}

fn route(peer: &str, speaks_for: Option<String>, servers: &[String], leader: Option<String>) -> Result<Route, String> {
    match speaks_for {
        None => leader.map(Route::Forward).ok_or_else(|| "the cluster has no leader".to_owned()),
        Some(node) if servers.iter().any(|server| server == peer) => Ok(Route::Serve(node)),
        Some(node) => Err(format!("{peer} is not a server, and may not act for {node}")),
    }
}

impl Relay {
    fn route(&self, peer: &Peer, speaks_for: Option<String>) -> Result<Route, String> {
        let leader = self.lease.borrow().leader.clone().map(|(leader, _)| leader);
        route(&peer.node, speaks_for, &self.servers.borrow(), leader)
    }
}

/// Serves relayed calls and streams of assignments.
pub fn serve(
    transport: &Transport,
    sessions: SessionServer,
    lease: watch::Receiver<LeaseStatus>,
    servers: watch::Receiver<Vec<String>>,
) {
    let relay = Relay { transport: transport.clone(), sessions, lease, servers };
    let calls = relay.clone();
    transport.serve(RELAY_PATH, move |peer, Relayed { node, body }| {
        let relay = calls.clone();
        async move {
            match relay.route(&peer, node)? {
                Route::Serve(node) => relay.sessions.answer(&node, &body).await,
                Route::Forward(leader) => {
                    let call = Relayed { node: Some(peer.node.to_string()), body };
                    let within = if relay.transport.is_connected(&leader) { ANSWER_WITHIN } else { CONNECT_WITHIN };
                    let answer = relay.transport.ask(&leader, RELAY_PATH, &call, within);
                    answer.await.map_err(|error| error.to_string())
                }
            }
        }
    });
    transport.serve_stream(RELAY_PATH, move |peer, header, mut send, _recv| {
        let relay = relay.clone();
        async move {
            let Ok(RelayedStream { node, term }) = serde_json::from_slice(&header) else { return };
            match relay.route(&peer, node) {
                Ok(Route::Serve(node)) => relay.sessions.assign(&node, term, send).await,
                Ok(Route::Forward(leader)) => {
                    let header = RelayedStream { node: Some(peer.node.to_string()), term }.encode();
                    let opened = relay.transport.open_stream(&leader, RELAY_PATH, header);
                    if let Ok((_send, mut assignments)) = opened.await {
                        // However the stream ends, the agent opens another.
                        let _ = tokio::io::copy(&mut assignments, &mut send).await;
                    }
                }
                Err(why) => tracing::debug!(why, "cannot relay a session"),
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_may_relay_for_another_node() {
        let (servers, name) = (["s1".to_owned(), "s2".to_owned()], |name: &str| Some(name.to_owned()));
        assert_eq!(route("a1", None, &servers, name("s1")), Ok(Route::Forward("s1".to_owned())));
        assert_eq!(route("s2", name("a1"), &servers, name("s1")), Ok(Route::Serve("a1".to_owned())));
        assert!(route("a2", name("a1"), &servers, name("s1")).is_err_and(|why| why.contains("may not act")));
    }
}
