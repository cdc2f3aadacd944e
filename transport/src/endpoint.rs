//! The node's QUIC endpoint: the state that its tasks and handles share, and the dispatch of peers' requests.
//!
//! It runs on the transport's runtime. `accept` and `dial` establish connections, `hello` decides which are allowed,
//! and `peer` tracks each peer's link.

mod accept;
mod dial;

use std::{
    collections::HashMap,
    net::SocketAddr,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::{Mutex, RwLock};
use phalanx_actors::AnyRef;
use quinn::{Connection, ConnectionError, Endpoint};
use rustls::pki_types::CertificateDer;
use tokio::{runtime::Handle, sync::broadcast, time::Instant};

pub(crate) use self::accept::accept_loop;
use self::dial::dial_loop;
use crate::{
    ask::deadline_in,
    backlog::Backlog,
    bulk::Bulk,
    config::{Limits, Timings},
    credentials::Credentials,
    event::{LossReason, NodeName, Peer, PeerEvent, Refusal},
    fault::FaultTable,
    frame::{Ask, FRAME_VERSION, Frame, FrameError, Kind, MAX_HELLO_BYTES, Reply, Tell, encode, status},
    gate::Gate,
    groups::Groups,
    guard::{guarded, traced},
    handshakes::Handshakes,
    hello::{Me, Origin},
    inbox::{Bounds, Inboxes},
    link::{CloseCode, Link, ReadFrameError, read_frame},
    network::OnPeers,
    peer::{PeerSlot, SlotState},
    quiet::Quiet,
    random::Random,
    registry::{Failure, MessageHandler, Registry},
    remote::Envelope,
    shared::{HandOver, SharedActors},
    tells::Teller,
    ties::write_exit,
    tls::{Side, Tls},
    watch,
};

/// Keeps a dial loop that panics every time from spinning.
const DIAL_RESTART_DELAY: Duration = Duration::from_secs(1);

/// How many refusals are logged per second. Further ones are only counted.
const REFUSALS_LOGGED_PER_SECOND: u32 = 20;

/// The bytes buffered for a dialer before its handshake is accepted. More is dropped.
const INCOMING_BYTES: u64 = 16 << 10;

/// QUIC's range of TLS alerts (RFC 9001, section 4.8).
const TLS_ALERTS: std::ops::RangeInclusive<u64> = 0x100..=0x1ff;

/// The shutdown phase of the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Running,
    /// Accepts no new messages, and flushes the queued ones.
    Closing,
    /// Behaves as if the process had died.
    Dead,
}

/// The state of one node, shared by its tasks and handles.
pub(crate) struct Node {
    pub(crate) me: Me,
    pub(crate) limits: Limits,
    pub(crate) timings: Timings,
    pub(crate) driver: Handle,
    pub(crate) handlers: Handle,
    pub(crate) endpoint: Endpoint,
    pub(crate) credentials: Credentials,
    pub(crate) quiet: Quiet,
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) bulk: Bulk,
    /// See [`crate::Transport::answer_on`].
    pub(crate) urgent: RwLock<Option<(String, Handle)>>,
    pub(crate) faults: Arc<FaultTable>,
    pub(crate) random: Arc<Random>,
    pub(crate) registry: Registry,
    pub(crate) shared: SharedActors,
    pub(crate) groups: Arc<Groups>,
    pub(crate) events: broadcast::Sender<PeerEvent>,
    pub(crate) phase: watch::Sender<Phase>,
    /// A copy of the phase that is cheap to read for each message.
    phase_now: AtomicU8,
    /// The inboxes for messages that this node sends to itself.
    pub(crate) own_inboxes: Arc<Inboxes>,
    /// Under a single lock, so that the peer limit can be enforced.
    peers: RwLock<HashMap<NodeName, Arc<PeerSlot>>>,
    /// Changes when a peer is added.
    pub(crate) peers_known: watch::Sender<()>,
    on_peers: OnPeers,
    gate: Arc<dyn Gate>,
    handshakes: Handshakes,
    next_dial: AtomicU64,
    refusals_logged: Mutex<(Instant, u32)>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({:?})", self.me)
    }
}

/// The components that a node is constructed from.
pub(crate) struct Parts {
    pub(crate) me: Me,
    pub(crate) limits: Limits,
    pub(crate) timings: Timings,
    pub(crate) driver: Handle,
    pub(crate) handlers: Handle,
    pub(crate) endpoint: Endpoint,
    pub(crate) credentials: Credentials,
    pub(crate) quic: Arc<quinn::TransportConfig>,
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) faults: Arc<FaultTable>,
    pub(crate) random: Arc<Random>,
    pub(crate) events: broadcast::Sender<PeerEvent>,
    pub(crate) on_peers: OnPeers,
    pub(crate) gate: Arc<dyn Gate>,
}

impl Node {
    pub(crate) fn new(parts: Parts) -> Self {
        let inboxes = inboxes(&parts.handlers, &parts.limits, &parts.timings);
        Self {
            me: parts.me,
            bulk: Bulk::new(parts.driver.clone(), parts.backlog.clone()),
            urgent: RwLock::default(),
            driver: parts.driver,
            handlers: parts.handlers,
            endpoint: parts.endpoint,
            credentials: parts.credentials,
            quiet: Quiet::new(parts.quic, &parts.limits, &parts.timings),
            backlog: parts.backlog,
            faults: parts.faults,
            random: parts.random,
            registry: Registry::default(),
            shared: SharedActors::default(),
            groups: Arc::new(Groups::new(parts.limits.group_members, parts.limits.frame_bytes)),
            events: parts.events,
            phase: watch::Sender::new(Phase::Running),
            phase_now: AtomicU8::new(Phase::Running as u8),
            own_inboxes: inboxes,
            peers: RwLock::default(),
            peers_known: watch::Sender::new(()),
            on_peers: parts.on_peers,
            gate: parts.gate,
            handshakes: Handshakes::new(parts.limits.handshakes, parts.limits.handshakes_per_address),
            next_dial: AtomicU64::new(1),
            refusals_logged: Mutex::new((Instant::now(), 0)),
            limits: parts.limits,
            timings: parts.timings,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.phase_now.load(Ordering::Acquire) == Phase::Running as u8
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.phase_now.load(Ordering::Acquire) == Phase::Dead as u8
    }

    /// Advances to a later phase. Returns false if the node has already reached or passed it.
    pub(crate) fn enter(&self, phase: Phase) -> bool {
        self.phase.send_if_modified(|now| {
            let later = *now < phase;
            if later {
                *now = phase;
                self.phase_now.store(phase as u8, Ordering::Release);
            }
            later
        })
    }

    pub(crate) fn own_peer(&self) -> Peer {
        Peer { node: self.me.node.clone(), incarnation: self.me.incarnation }
    }

    /// Calls `f` with the current link to a peer, without cloning it.
    pub(crate) fn with_link<R>(&self, node: &str, f: impl FnOnce(&Link) -> R) -> Option<R> {
        self.peers.read().get(node)?.with_link(f)
    }

    pub(crate) fn peer(&self, node: &str) -> Option<Arc<PeerSlot>> {
        self.peers.read().get(node).cloned()
    }

    pub(crate) fn peers(&self) -> Vec<Arc<PeerSlot>> {
        let mut peers: Vec<_> = self.peers.read().values().cloned().collect();
        peers.sort_by(|a, b| a.name.cmp(&b.name));
        peers
    }

    /// Returns a node's slot, creating it if necessary. Returns `None` at the peer limit.
    pub(crate) fn peer_or_new(&self, node: &str) -> Option<Arc<PeerSlot>> {
        if let Some(slot) = self.peer(node) {
            return Some(slot);
        }
        let slot = {
            let mut peers = self.peers.write();
            if let Some(slot) = peers.get(node) {
                return Some(slot.clone());
            }
            if peers.len() >= self.limits.peers {
                return None;
            }
            let name: NodeName = node.into();
            let inboxes = inboxes(&self.handlers, &self.limits, &self.timings);
            let slot = Arc::new(PeerSlot::new(name.clone(), inboxes));
            peers.insert(name, slot.clone());
            (self.on_peers)(peers.len());
            slot
        };
        self.peers_known.send_replace(());
        Some(slot)
    }

    /// Starts the dial loop of a peer that has an address, unless it is already running.
    pub(crate) fn ensure_dialing(self: &Arc<Self>, slot: &Arc<PeerSlot>, state: &mut SlotState) {
        if !state.dialing && self.is_running() {
            state.dialing = true;
            let (node, slot) = (self.clone(), slot.clone());
            self.driver.spawn(async move {
                // Otherwise a panic would leave this peer unreachable for good.
                while AssertUnwindSafe(dial_loop(node.clone(), slot.clone())).catch_unwind().await.is_err() {
                    tracing::error!("a dial loop panicked; restarting it");
                    tokio::time::sleep(DIAL_RESTART_DELAY).await;
                }
            });
        }
        slot.wake.notify_one();
    }

    /// Finds the receiver of a message: the handler served at the path, or else the actor there. With a pid, only that
    /// incarnation.
    fn taker(&self, from: &Peer, path: &str, message: &Envelope<'_>, pid: Option<u64>) -> Result<Taker, Failure> {
        if pid.is_none()
            && let Some(served) = self.registry.message(path, message)
        {
            return served.map(Taker::Served);
        }
        if !self.shared.allows(from) {
            return Err(Failure::NoProc);
        }
        let (hand_over, actor) = self.shared.taker(path, pid, message)?;
        Ok(Taker::Actor(hand_over, actor))
    }

    /// Returns whether a tell has a receiver.
    pub(crate) fn serves(&self, from: &Peer, tell: &Tell<'_>) -> bool {
        let version_min = tell.more.map_or(tell.version, |more| more.version_min);
        let message = Envelope { name: tell.name, version: tell.version, version_min };
        self.taker(from, tell.path, &message, tell.more.and_then(|more| more.pid)).is_ok()
    }

    /// Returns the receiver of tells to a path.
    pub(crate) fn teller(
        &self,
        from: &Peer,
        path: &str,
        name: &str,
        version: u16,
        version_min: u16,
        pid: Option<u64>,
    ) -> Result<Box<dyn Teller>, Failure> {
        match self.taker(from, path, &Envelope { name, version, version_min }, pid)? {
            Taker::Served(handler) => handler.teller(),
            Taker::Actor(hand_over, actor) => (hand_over.teller)(actor),
        }
    }

    /// Handles a local or remote ask, and returns a status with the encoded reply or error text. The caller must drop
    /// the future at the deadline.
    pub(crate) async fn answer(self: &Arc<Self>, peer: Peer, ask: &Ask<'_>, body: Bytes) -> (u8, Bytes) {
        let deadline = deadline_in(Duration::from_millis(ask.deadline_ms));
        let version_min = ask.more.map_or(ask.version, |more| more.version_min);
        let message = Envelope { name: ask.name, version: ask.version, version_min };
        let outcome = match self.taker(&peer, ask.path, &message, ask.more.and_then(|more| more.pid)) {
            Ok(taker) => {
                let handling = guarded(|| match taker {
                    Taker::Served(handler) => handler.ask(peer, body, deadline),
                    Taker::Actor(hand_over, actor) => (hand_over.ask)(self.clone(), actor, body, deadline, None),
                });
                traced(ask.more.and_then(|more| more.trace), handling).await
            }
            Err(failure) => Err(failure),
        };
        match outcome {
            Ok(reply) => (status::OK, reply.into()),
            Err(Failure::Exited(exit)) => (status::EXITED, write_exit(&exit).into()),
            Err(Failure::NoReply) => (status::NO_REPLY, Bytes::new()),
            Err(Failure::BadMessage(text)) => (status::BAD_MESSAGE, text.into()),
            Err(Failure::Failed(text)) => (status::FAILED, text.into()),
            Err(Failure::NoProc) => (status::NO_PROC, Bytes::new()),
            Err(Failure::Timeout) => (status::TIMEOUT, Bytes::new()),
            Err(Failure::UnknownMessage) => (status::UNKNOWN_MESSAGE, Bytes::new()),
        }
    }

    pub(crate) fn encode_reply(&self, status: u8, body: &[u8]) -> Bytes {
        let limit = self.limits.frame_bytes;
        let reply = Reply { status, body };
        encode(Kind::Reply, &reply, limit)
            .or_else(|_| {
                let text = format!("the reply of {} bytes is over the limit of {limit}", body.len());
                let reply = Reply { status: status::FAILED, body: text.as_bytes() };
                encode(Kind::Reply, &reply, limit)
            })
            .unwrap_or_default()
            .into()
    }

    /// Calls a datagram's handler inline. Returns false if there is none.
    pub(crate) fn take_datagram(&self, peer: &Peer, datagram: Bytes) -> bool {
        let Some((path, body)) = parse_datagram(&datagram) else {
            return false;
        };
        let Some(handler) = self.registry.datagram(path) else {
            return false;
        };
        let handled = std::panic::catch_unwind(AssertUnwindSafe(|| handler(peer.clone(), body)));
        if handled.is_err() {
            tracing::error!(path, "the datagram handler of {path} panicked");
        }
        true
    }

    fn refused(&self, node: Option<&str>, addr: SocketAddr, reason: Refusal) {
        let log = {
            let mut logged = self.refusals_logged.lock();
            if logged.0.elapsed() >= Duration::from_secs(1) {
                *logged = (Instant::now(), 0);
            }
            logged.1 += 1;
            logged.1 <= REFUSALS_LOGGED_PER_SECOND
        };
        if log {
            let who = node.unwrap_or("an unknown node");
            tracing::warn!(%addr, "refused the connection with {who} at {addr}: {reason}");
        }
        let _ = self.events.send(PeerEvent::Refused { node: node.map(Into::into), addr, reason });
    }

    fn client_config(&self, peer: &str) -> quinn::ClientConfig {
        let mut config = quinn::ClientConfig::new(self.credentials.tls().client.clone());
        config.transport_config(self.quiet.for_dialing(peer));
        config
    }

    /// Checks whether this connection is allowed. Called under the slot's lock, before the link is installed.
    fn admit(&self, slot: &PeerSlot, conn: &Connection, side: Side) -> Result<(), Refusal> {
        self.credentials.admit(&self.me.cluster, &slot.name, &presented(conn), side)
    }

    pub(crate) fn server_config(&self, tls: &Tls) -> quinn::ServerConfig {
        server_config(tls, &self.quiet.for_accepting(), &self.limits)
    }
}

/// The receiver of a message.
enum Taker {
    Served(MessageHandler),
    Actor(HandOver, AnyRef),
}

pub(crate) fn server_config(tls: &Tls, quic: &Arc<quinn::TransportConfig>, limits: &Limits) -> quinn::ServerConfig {
    let mut config = quinn::ServerConfig::with_crypto(tls.server.clone());
    config.transport_config(quic.clone());
    config.max_incoming(limits.handshakes);
    config.incoming_buffer_size(INCOMING_BYTES).incoming_buffer_size_total(INCOMING_BYTES * limits.handshakes as u64);
    // Fault injection identifies a peer by its address, so a peer that moves must reconnect.
    config.migration(false);
    config
}

fn inboxes(handlers: &Handle, limits: &Limits, timings: &Timings) -> Arc<Inboxes> {
    Arc::new(Inboxes::new(
        handlers.clone(),
        Bounds {
            messages_max: limits.inbox_messages,
            bytes_max: limits.inbox_bytes,
            total_bytes_max: limits.inboxes_bytes,
        },
        Duration::from_millis(timings.inbox_wait_ms),
    ))
}

/// Encodes a datagram as version, path length, path and body.
pub(crate) fn encode_datagram(path: &str, body: &[u8]) -> Option<Bytes> {
    let path_bytes = u16::try_from(path.len()).ok()?;
    let mut datagram = Vec::with_capacity(3 + path.len() + body.len());
    datagram.push(FRAME_VERSION);
    datagram.extend_from_slice(&path_bytes.to_be_bytes());
    datagram.extend_from_slice(path.as_bytes());
    datagram.extend_from_slice(body);
    Some(datagram.into())
}

pub(crate) fn parse_datagram(datagram: &Bytes) -> Option<(&str, Bytes)> {
    let (head, rest) = datagram.split_first_chunk::<3>()?;
    let [FRAME_VERSION, high, low] = *head else {
        return None;
    };
    let path_bytes = usize::from(u16::from_be_bytes([high, low]));
    let path = std::str::from_utf8(rest.get(..path_bytes)?).ok()?;
    Some((path, datagram.slice(3 + path_bytes..)))
}

fn new_link(node: &Node, slot: &PeerSlot, incarnation: u64, origin: Origin, conn: &Connection) -> Arc<Link> {
    node.faults.see(&slot.name, conn.remote_address());
    let peer = Peer { node: slot.name.clone(), incarnation };
    tracing::info!(node = %slot.name, incarnation, "connected to {}", slot.name);
    Arc::new(Link::new(node, slot, peer, origin, conn.clone()))
}

/// Presents the current identity if it has changed since the handshake began.
fn show_newer_identity(node: &Node, link: &Link, began_with: u64) {
    if node.credentials.identity_number() != began_with {
        link.show_identity(&node.credentials.tls().identity);
    }
}

/// Returns the certificates that the peer presented in the handshake, leaf first.
pub(crate) fn presented(conn: &Connection) -> Vec<CertificateDer<'static>> {
    conn.peer_identity()
        .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok())
        .map(|chain| *chain)
        .unwrap_or_default()
}

async fn read_hello<T: serde::de::DeserializeOwned>(
    recv: &mut quinn::RecvStream,
    kind: Kind,
) -> Result<T, Option<Refusal>> {
    let refuse = |error: FrameError| Some(Refusal::Hello(error.to_string()));
    let frame: Frame = read_frame(recv, MAX_HELLO_BYTES).await.map_err(|error| match error {
        ReadFrameError::Frame(error) => refuse(error),
        ReadFrameError::Gone => None,
    })?;
    if frame.kind != kind {
        return Err(refuse(FrameError::Unexpected(frame.kind)));
    }
    frame.read().map_err(refuse)
}

/// Returns the refusal if a handshake failed because of certificates or protocols, rather than a lack of response.
fn tls_refusal(error: &ConnectionError) -> Option<Refusal> {
    match error {
        ConnectionError::TransportError(error) if TLS_ALERTS.contains(&u64::from(error.code)) => {
            Some(Refusal::Tls(error.reason.clone()))
        }
        ConnectionError::ConnectionClosed(close) if TLS_ALERTS.contains(&u64::from(close.error_code)) => {
            Some(Refusal::ByPeer(format!("TLS: {}", String::from_utf8_lossy(&close.reason))))
        }
        _ => None,
    }
}

/// Closes every link. Each loss is reported as usual.
pub(crate) fn close_links(node: &Node, code: CloseCode, text: &str) {
    for slot in node.peers() {
        if let Some(link) = slot.link() {
            link.close(code, LossReason::Closing, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn datagram_round_trips() {
        let datagram = encode_datagram("agent/lease", b"42").expect("short path");
        assert_eq!(parse_datagram(&datagram), Some(("agent/lease", Bytes::from_static(b"42"))));
        assert_eq!(encode_datagram(&"p".repeat(70_000), b""), None);
    }

    proptest! {
        #[test]
        fn datagrams_never_panic_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..64), version in any::<bool>()) {
            let mut bytes = bytes;
            if let (Some(first), true) = (bytes.first_mut(), version) {
                *first = FRAME_VERSION;
            }
            let _ = parse_datagram(&bytes.into());
        }
    }
}
