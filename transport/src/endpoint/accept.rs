//! Inbound connections: admission, and the acceptor's side of the hello.

use std::{sync::Arc, time::Duration};

use quinn::{Connection, Incoming, VarInt};
use tokio::time::timeout;

use super::{Node, dial::refusal_by_peer, new_link, presented, read_hello, show_newer_identity, tls_refusal};
use crate::{
    event::{Peer, Refusal},
    frame::{Kind, MAX_HELLO_BYTES, encode},
    handshakes::{Admission, Place},
    hello::{Hello, Origin, Verdict, Welcome},
    link::{self, CloseCode},
    tls::{Side, node_of},
};

/// Accepts connections until the endpoint is closed.
pub(crate) async fn accept_loop(node: Arc<Node>) {
    while let Some(incoming) = node.endpoint.accept().await {
        let from = incoming.remote_address().ip();
        match node.handshakes.admission(from, incoming.remote_address_validated()) {
            Admission::Take if node.is_running() => {
                let place = node.handshakes.take(from);
                node.driver.spawn(accept(node.clone(), incoming, place));
                node.quiet.turn_to_accept().await;
            }
            Admission::Prove if node.is_running() => {
                // Fails only if the address is already validated.
                let _ = incoming.retry();
            }
            _ => incoming.refuse(),
        }
    }
}

async fn accept(node: Arc<Node>, incoming: Incoming, _place: Place) {
    let addr = incoming.remote_address();
    let identity = node.credentials.identity_number();
    let within = Duration::from_millis(node.timings.connect_timeout_ms);
    let accepted = timeout(within, async {
        let conn = match incoming.accept() {
            Ok(connecting) => connecting.await,
            Err(error) => Err(error),
        };
        let conn = conn.map_err(|error| tls_refusal(&error).or_else(|| refusal_by_peer(&error)))?;
        welcome(&node, &conn, identity)
            .await
            .map_err(|(name, refusal)| refusal.map(|refusal| (conn, name, refusal)))
            .map_err(Failed::After)
    });
    match accepted.await {
        Ok(Ok(())) | Ok(Err(Failed::After(None) | Failed::Before(None))) => {}
        Ok(Err(Failed::Before(Some(refusal)))) => node.refused(None, addr, refusal),
        Ok(Err(Failed::After(Some((conn, name, refusal))))) => {
            conn.close(VarInt::from_u32(CloseCode::Refused as u32), refusal.to_string().as_bytes());
            node.refused(name.as_deref(), addr, refusal);
        }
        Err(_) => tracing::debug!(%addr, "{addr} did not complete its handshake and hello in time"),
    }
}

/// Why an inbound connection failed.
enum Failed {
    Before(Option<Refusal>),
    After(Option<(Connection, Option<String>, Refusal)>),
}

impl From<Option<Refusal>> for Failed {
    fn from(refusal: Option<Refusal>) -> Self {
        Self::Before(refusal)
    }
}

/// Performs the acceptor's side of the hello. The link is running when this succeeds.
async fn welcome(node: &Arc<Node>, conn: &Connection, identity: u64) -> Result<(), (Option<String>, Option<Refusal>)> {
    let name = certified_name(conn, &node.me.cluster).map_err(|r| (None, Some(r)))?;
    let named = |refusal| (Some(name.clone()), refusal);
    if node.faults.cuts(&name) {
        // Fault injection would have dropped this peer's packets if its address had been known.
        conn.close(VarInt::from_u32(CloseCode::Refused as u32), b"");
        return Err(named(None));
    }
    // A dialer that rejects this node closes the connection with the reason instead of sending a hello.
    let (send, mut recv) = conn.accept_bi().await.map_err(|error| named(refusal_by_peer(&error)))?;
    let hello: Hello = read_hello(&mut recv, Kind::Hello).await.map_err(&named)?;
    if name == *node.me.node {
        let refusal = Refusal::Name { expected: format!("a node other than {name}"), claimed: name.clone() };
        return Err(named(Some(refusal)));
    }
    let slot = node.peer_or_new(&name).ok_or_else(|| named(Some(Refusal::TooManyPeers(node.limits.peers))))?;
    let peer = Peer { node: slot.name.clone(), incarnation: hello.incarnation };
    node.gate.admit(&peer, conn.remote_address(), hello.epoch).map_err(|refusal| named(Some(refusal)))?;
    let epoch = node.gate.epoch();
    let link = {
        let mut state = slot.lock();
        if !node.is_running() {
            return Err(named(None));
        }
        // Check this first, so that a revoked or untrusted peer gets that reason rather than another.
        node.admit(&slot, conn, Side::Dialer).map_err(|refusal| named(Some(refusal)))?;
        match node.me.check_hello(&name, &hello, slot.view(&state)) {
            Verdict::Accept(welcome) => {
                let origin = Origin { dialed_by_us: false, dial: hello.dial };
                let link = new_link(node, &slot, hello.incarnation, origin, conn);
                // This is the first frame on the connection, ahead of any tell.
                let frame =
                    encode(Kind::Welcome, &Welcome { epoch, ..welcome }, MAX_HELLO_BYTES).map_err(|_| named(None))?;
                let _ = link.control.push_unbounded(&frame);
                show_newer_identity(node, &link, identity);
                slot.install(&mut state, link.clone(), &node.registry, &node.events);
                link
            }
            Verdict::Duplicate => {
                conn.close(
                    VarInt::from_u32(CloseCode::Duplicate as u32),
                    b"another connection between the two nodes takes precedence",
                );
                return Err(named(None));
            }
            Verdict::Refuse(refusal) => return Err(named(Some(refusal))),
        }
    };
    node.driver.spawn(link::run(node.clone(), slot, link, send, recv));
    Ok(())
}

fn certified_name(conn: &Connection, cluster: &str) -> Result<String, Refusal> {
    let chain = presented(conn);
    let leaf = chain.first().ok_or_else(|| Refusal::Tls("no certificate presented".into()))?;
    node_of(leaf, cluster)
}
