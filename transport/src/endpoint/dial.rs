//! Outbound connections: the dial loop for each peer that has an address, and the dialer's side of the hello.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quinn::{Connection, ConnectionError, VarInt};
use tokio::time::{Instant, timeout};

use super::{Node, Phase, new_link, read_hello, show_newer_identity, tls_refusal};
use crate::{
    event::{Peer, Refusal},
    frame::{Kind, MAX_HELLO_BYTES, encode},
    hello::{Hello, Origin, Welcome},
    link::{self, CloseCode},
    peer::{PeerSlot, Trouble},
    tls::{Side, server_name},
};

/// A link that lasted this long resets the dial backoff.
const BACKOFF_RESET_MS: u128 = 1_000;

/// Keeps a peer connected for as long as it has an address.
pub(super) async fn dial_loop(node: Arc<Node>, slot: Arc<PeerSlot>) {
    let mut phase = node.phase.subscribe();
    let pauses = node.timings.between_dials();
    let mut failures = 0u32;
    loop {
        let addr = {
            let mut state = slot.lock();
            if std::mem::take(&mut state.nudged) {
                failures = 0;
            }
            match state.addr {
                Some(addr) if node.is_running() => addr,
                _ => {
                    state.dialing = false;
                    return;
                }
            }
        };
        let mut links = slot.links();
        let up = links.borrow_and_update().clone();
        if let Some(link) = up {
            let since = Instant::now();
            tokio::select! {
                biased;
                _ = links.wait_for(|now| !now.as_ref().is_some_and(|l| Arc::ptr_eq(l, &link))) => {}
                // The peer may have been removed.
                () = slot.wake.notified() => continue,
                _ = phase.wait_for(|p| *p != Phase::Running) => continue,
            }
            if since.elapsed().as_millis() >= BACKOFF_RESET_MS {
                failures = 0;
            }
        } else {
            node.quiet.turn_to_dial(&slot.name).await;
            if slot.link().is_some() || slot.lock().addr != Some(addr) || !node.is_running() {
                continue;
            }
            match dial(&node, &slot, addr).await {
                Ok(()) => continue,
                Err(failure) => note_failure(&node, &slot, addr, failure),
            }
        }
        let pause = pauses.delay(failures, node.random.fraction());
        failures = failures.saturating_add(1);
        let nudged = async {
            loop {
                slot.wake.notified().await;
                let state = slot.lock();
                if state.nudged || state.addr.is_none() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep(pause) => {}
            () = nudged => {}
            _ = phase.wait_for(|p| *p != Phase::Running) => {}
        }
    }
}

fn note_failure(node: &Node, slot: &PeerSlot, addr: SocketAddr, failure: DialFailure) {
    let (trouble, refusal) = match failure {
        // A connection exists or is about to.
        DialFailure::Superseded => return,
        DialFailure::Unreachable(reason) => {
            tracing::debug!(node = %slot.name, %addr, "cannot reach {} at {addr}: {reason}", slot.name);
            let reason = format!("cannot be reached at {addr}: {reason}");
            (Trouble { refused: false, reason }, None)
        }
        DialFailure::Refused(refusal) => (Trouble { refused: true, reason: refusal.to_string() }, Some(refusal)),
    };
    {
        let mut state = slot.lock();
        if slot.link().is_none() {
            state.trouble = Some(trouble);
        }
    }
    if let Some(refusal) = refusal {
        node.refused(Some(&slot.name), addr, refusal);
    }
}

/// Why a dial failed.
enum DialFailure {
    Refused(Refusal),
    /// The peer's own dial won or came first.
    Superseded,
    Unreachable(String),
}

/// Dials once, from the first packet to a running link.
async fn dial(node: &Arc<Node>, slot: &Arc<PeerSlot>, addr: SocketAddr) -> Result<(), DialFailure> {
    node.credentials.check_name(&slot.name).map_err(DialFailure::Refused)?;
    let dial = node.next_dial.fetch_add(1, Ordering::Relaxed);
    let within = Duration::from_millis(node.timings.connect_timeout_ms);
    let dialed = timeout(within, send_hello(node, slot, addr, dial)).await;
    let mut state = slot.lock();
    if state.hello_sent == Some(dial) {
        state.hello_sent = None;
    }
    dialed.unwrap_or_else(|_| Err(DialFailure::Unreachable("the connection attempt timed out".into())))
}

/// Performs the dialer's side of the hello.
async fn send_hello(node: &Arc<Node>, slot: &Arc<PeerSlot>, addr: SocketAddr, dial: u64) -> Result<(), DialFailure> {
    let name = server_name(&node.me.cluster, &slot.name);
    let identity = node.credentials.identity_number();
    let connecting = node
        .endpoint
        .connect_with(node.client_config(&slot.name), addr, &name)
        .map_err(|e| DialFailure::Unreachable(e.to_string()))?;
    let conn = connecting.await.map_err(|e| dial_failure(&e))?;
    // Check before the hello, so that a refused peer never considers the connection up.
    admit_acceptor(node, slot, &conn)?;
    let lost = |conn: &Connection| match conn.close_reason() {
        Some(error) => dial_failure(&error),
        None => DialFailure::Unreachable("the hello stream was aborted".into()),
    };
    let (mut send, mut recv) = conn.open_bi().await.map_err(|_| lost(&conn))?;
    let hello = {
        let mut state = slot.lock();
        if slot.link().is_some() {
            return Err(DialFailure::Superseded);
        }
        state.hello_sent = Some(dial);
        node.me.hello(dial, slot.view(&state))
    };
    let hello = encode(Kind::Hello, &Hello { epoch: node.gate.epoch(), ..hello }, MAX_HELLO_BYTES)
        .map_err(|_| DialFailure::Unreachable("the hello message is too large".into()))?;
    send.write_chunk(hello.into()).await.map_err(|_| lost(&conn))?;
    let welcome: Welcome = match read_hello(&mut recv, Kind::Welcome).await {
        Ok(welcome) => welcome,
        Err(Some(refusal)) => return Err(DialFailure::Refused(refusal)),
        Err(None) => return Err(lost(&conn)),
    };
    let peer = Peer { node: slot.name.clone(), incarnation: welcome.incarnation };
    node.gate.admit(&peer, addr, welcome.epoch).map_err(|refusal| refuse(&conn, refusal))?;
    let link = {
        let mut state = slot.lock();
        let superseded = state.hello_sent != Some(dial) || state.addr != Some(addr);
        if superseded || !node.is_running() {
            conn.close(VarInt::from_u32(CloseCode::Duplicate as u32), b"this node gave up the dial");
            return Err(DialFailure::Superseded);
        }
        if let Err(refusal) = node.me.check_welcome(&slot.name, &welcome, slot.view(&state)) {
            return Err(refuse(&conn, refusal));
        }
        admit_acceptor(node, slot, &conn)?;
        let origin = Origin { dialed_by_us: true, dial };
        let link = new_link(node, slot, welcome.incarnation, origin, &conn);
        show_newer_identity(node, &link, identity);
        slot.install(&mut state, link.clone(), &node.registry, &node.events);
        link
    };
    node.driver.spawn(link::run(node.clone(), slot.clone(), link, send, recv));
    Ok(())
}

fn admit_acceptor(node: &Node, slot: &PeerSlot, conn: &Connection) -> Result<(), DialFailure> {
    node.admit(slot, conn, Side::Acceptor).map_err(|refusal| refuse(conn, refusal))
}

fn refuse(conn: &Connection, refusal: Refusal) -> DialFailure {
    conn.close(VarInt::from_u32(CloseCode::Refused as u32), refusal.to_string().as_bytes());
    DialFailure::Refused(refusal)
}

/// Returns the peer's refusal, if that is why the connection was closed.
pub(super) fn refusal_by_peer(error: &ConnectionError) -> Option<Refusal> {
    match dial_failure(error) {
        DialFailure::Refused(refusal @ Refusal::ByPeer(_)) => Some(refusal),
        _ => None,
    }
}

fn dial_failure(error: &ConnectionError) -> DialFailure {
    if let ConnectionError::ApplicationClosed(close) = error {
        let text = String::from_utf8_lossy(&close.reason).into_owned();
        return if CloseCode::Duplicate.is(close.error_code) {
            DialFailure::Superseded
        } else if CloseCode::Refused.is(close.error_code) && !text.is_empty() {
            DialFailure::Refused(Refusal::ByPeer(text))
        } else {
            DialFailure::Unreachable(format!("the peer closed the connection: {text}"))
        };
    }
    match tls_refusal(error) {
        Some(refusal) => DialFailure::Refused(refusal),
        None => DialFailure::Unreachable(error.to_string()),
    }
}
