//! The configuration of a transport: identity, trust roots, limits and timeouts. This module does no I/O.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use phalanx_actors::Backoff;
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer},
    time_provider::{DefaultTimeProvider, TimeProvider},
};
use tokio::runtime::Handle;

use crate::{
    credentials::Revoked,
    event::NodeName,
    flow::{ROUTE_BYTES, ROUTES_BYTES_MAX, ROUTES_MAX, TAKEN_BYTES_MAX},
    frame::{MAX_FRAME_BYTES, PROTOCOL_VERSION},
    network::{Network, UdpNetwork},
    outbox::URGENT_FACTOR,
    ties::LINK_BYTES,
};

/// A node's certificate chain (leaf first) and the key of the leaf.
///
/// The leaf must contain the DNS name that [`server_name`](crate::server_name) returns for the node. It needs both
/// extended key usages, server and client authentication, because a node both dials and accepts connections.
pub struct Identity {
    /// Leaf first, then intermediates; the root is not needed.
    pub cert_chain: Vec<CertificateDer<'static>>,
    /// Private key of the leaf.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self { cert_chain: self.cert_chain.clone(), key: self.key.clone_key() }
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key, because configurations end up in logs.
        f.debug_struct("Identity").field("cert_chain", &self.cert_chain.len()).finish_non_exhaustive()
    }
}

/// Everything [`Transport::start`](crate::Transport::start) needs.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// Cluster name: one RFC 1123 label. Peers of another cluster are refused.
    pub cluster: String,
    /// This node's name: an RFC 1123 subdomain, as Kubernetes requires for node names.
    pub node: NodeName,
    /// This node's boot number, which must increase with each restart. Peers remember the newest incarnation they have
    /// seen and refuse older ones.
    pub incarnation: u64,
    /// UDP address to bind; port 0 picks a free one.
    pub bind: SocketAddr,
    /// This node's certificate and key.
    pub identity: Identity,
    /// The roots that a peer's certificate must chain to: the cluster's CA, or two CAs during a rotation.
    pub trust: Vec<CertificateDer<'static>>,
    /// Limits on queues, frames and streams.
    pub limits: Limits,
    /// Timeouts and intervals.
    pub timings: Timings,
    /// The runtime for message and stream handlers. `None` uses the runtime that `start` is called on.
    pub handlers: Option<Handle>,
    /// The runtime for the QUIC endpoint. `None` starts a dedicated thread named `transport`, so that a busy handler
    /// cannot delay urgent traffic such as leases. A simulation supplies its own single-threaded runtime.
    pub driver: Option<Handle>,
    /// The newest protocol version to use. Set it below [`PROTOCOL_VERSION`] while an upgrade may still be rolled back.
    /// A value below the oldest supported version, which is 3, selects that one.
    pub protocol_max: u8,
    /// The network: UDP, or a simulated one.
    pub network: Arc<dyn Network>,
    /// The initially revoked nodes and certificates. See [`Transport::set_revoked`](crate::Transport::set_revoked).
    pub revoked: Revoked,
    /// The wall clock that certificates are checked against. A simulation supplies its own.
    pub clock: Arc<dyn TimeProvider>,
    /// The seed for dial jitter, QUIC connection ids and fault injection. `None` uses the operating system's
    /// randomness. Set it only in simulations, because a known seed makes connection ids predictable.
    pub seed: Option<u64>,
}

impl TransportConfig {
    /// Creates a configuration with the default limits and timeouts.
    pub fn new(
        cluster: impl Into<String>,
        node: impl Into<NodeName>,
        incarnation: u64,
        bind: SocketAddr,
        identity: Identity,
        trust: Vec<CertificateDer<'static>>,
    ) -> Self {
        Self {
            cluster: cluster.into(),
            node: node.into(),
            incarnation,
            bind,
            identity,
            trust,
            limits: Limits::default(),
            timings: Timings::default(),
            handlers: None,
            driver: None,
            protocol_max: PROTOCOL_VERSION,
            network: Arc::new(UdpNetwork),
            revoked: Revoked::default(),
            clock: Arc::new(DefaultTimeProvider),
            seed: None,
        }
    }
}

/// Resource limits. Each field describes what happens when its limit is reached.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum size of a frame (a tell, ask, reply or stream header), in bytes. Sending a larger message fails with
    /// `TooLarge`. A peer that announces a larger frame is disconnected.
    pub frame_bytes: usize,
    /// The number of tells queued for one peer. Further tells fail with `SendError::Full`.
    pub outbox_messages: usize,
    /// The bytes queued for one peer. Further tells fail with `SendError::Full`.
    pub outbox_bytes: usize,
    /// The number of control tells queued for one peer. Further ones fail with `SendError::Full`.
    pub control_outbox_messages: usize,
    /// The number of tells from one peer queued for the handler of one path. When the inbox is full, the lane waits for
    /// `inbox_wait_ms`. After that, tells for that path are dropped, counted and logged until there is capacity again.
    pub inbox_messages: usize,
    /// The bytes in one such inbox. Overflow is handled as for `inbox_messages`.
    pub inbox_bytes: usize,
    /// The bytes in all inboxes of one peer, including overhead per message. Overflow is handled as for
    /// `inbox_messages`.
    pub inboxes_bytes: usize,
    /// The number of asks in flight to one peer. Further asks wait until their deadline.
    pub asks_in_flight: u32,
    /// The bytes of requests from one peer that are being read or handled. Further requests wait unread.
    pub ask_bytes: usize,
    /// The bytes of replies per peer, in each direction.
    ///
    /// An outgoing reply that would exceed the limit is discarded, and its caller gets `AskError::Remote`. An incoming
    /// reply beyond the limit waits unread until the deadline of its ask.
    pub reply_bytes: usize,
    /// The number of open streams to one peer. Further opens wait for up to `open_stream_ms`.
    pub streams_open: u32,
    /// The number of monitors on one peer. Further monitors fire immediately with `NoConnection`.
    pub monitors: usize,
    /// The number of group members accepted from one peer, over all groups. Further members are ignored, with a log
    /// message, until the peer reconnects with fewer.
    pub group_members: usize,
    /// The number of actor links per peer, in each direction. A further local link fires immediately with
    /// `NoConnection`. A peer that creates more is disconnected.
    pub links: usize,
    /// The number of known nodes. Further nodes are refused.
    pub peers: usize,
    /// The number of inbound handshakes in progress. Further ones are refused. Above half of this limit, a dialer must
    /// first validate its address.
    pub handshakes: usize,
    /// The same limit per IP address, so that one machine cannot occupy all handshake slots.
    pub handshakes_per_address: usize,
    /// The bytes that a peer may send on one stream before they are read. The sender then waits.
    pub stream_window_bytes: u32,
    /// The bytes of datagrams queued for one peer. The oldest are dropped.
    pub datagram_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            frame_bytes: MAX_FRAME_BYTES,
            outbox_messages: 65_536,
            outbox_bytes: 16 << 20,
            control_outbox_messages: 4_096,
            inbox_messages: 4_096,
            inbox_bytes: 16 << 20,
            inboxes_bytes: 64 << 20,
            asks_in_flight: 512,
            ask_bytes: 64 << 20,
            reply_bytes: 64 << 20,
            streams_open: 64,
            monitors: 262_144,
            group_members: 65_536,
            links: 16_384,
            peers: 10_000,
            handshakes: 256,
            handshakes_per_address: 64,
            stream_window_bytes: 512 << 10,
            datagram_bytes: 128 << 10,
        }
    }
}

/// The memory cost of a monitor on the monitored side, in bytes: two table entries and a task.
const MONITOR_BYTES: usize = 1 << 10;

/// The memory cost of a remote group member, in bytes: its recipient and two table entries.
const MEMBER_BYTES: usize = 512;

/// The memory overhead of a stream, in bytes: its task and QUIC state.
const STREAM_BYTES: usize = 16 << 10;

impl Limits {
    /// Returns an upper bound on the memory that one peer can make this node use, in bytes, whatever it sends or fails
    /// to read.
    ///
    /// The bound covers unread input, requests and replies, queued tells in both directions, monitors, links and group
    /// members. A client without a certificate of the cluster can occupy only handshake slots.
    ///
    /// It excludes memory that handlers retain, one message of up to 16 KiB per served path, and up to 1,024
    /// undelivered link exits per actor.
    pub fn peer_bytes_max(&self) -> usize {
        // Received but unread data, and sent but unacknowledged data.
        let windows = self.unread_bytes().saturating_add(self.unacknowledged_bytes());
        // Tells waiting to be written, tells waiting for credit, and the control lane.
        let lanes = 2 * self.frame_bytes + self.outbox_bytes * (2 + URGENT_FACTOR);
        let streams = self.bidi_streams() as usize * STREAM_BYTES;
        let monitors = self.monitors * MONITOR_BYTES;
        let links = self.links * LINK_BYTES;
        let routes = ROUTES_MAX * ROUTE_BYTES + ROUTES_BYTES_MAX + TAKEN_BYTES_MAX;
        let members = self.group_members * MEMBER_BYTES;
        [
            windows,
            self.ask_bytes,
            self.reply_bytes,
            self.inboxes_bytes,
            lanes,
            streams,
            monitors,
            links,
            routes,
            members,
            2 * self.datagram_bytes,
        ]
        .into_iter()
        .fold(0, usize::saturating_add)
    }

    /// Returns how many streams a peer may open: one for the hello, one per ask and per body, and a few that are
    /// closing.
    pub(crate) fn bidi_streams(&self) -> u32 {
        const STREAMS_CLOSING: u32 = 64;
        self.asks_in_flight.saturating_add(self.streams_open).saturating_add(STREAMS_CLOSING)
    }

    /// Returns the connection's receive window, which is the sum of all stream windows. With a smaller one, waiting
    /// requests or unread bodies could use up the window that running requests and exit signals need to make progress.
    pub(crate) fn unread_bytes(&self) -> usize {
        (self.bidi_streams() as usize + 1).saturating_mul(self.stream_window_bytes as usize)
    }

    /// Returns the connection's send window: enough for every body, both lanes, and all replies that may be queued.
    pub(crate) fn unacknowledged_bytes(&self) -> usize {
        (self.streams_open as usize)
            .saturating_add(2)
            .saturating_mul(self.stream_window_bytes as usize)
            .saturating_add(self.reply_bytes)
    }
}

/// Timeouts and intervals, all in milliseconds.
#[derive(Clone, Debug)]
pub struct Timings {
    /// The interval of keep-alive packets on an idle connection.
    pub keep_alive_ms: u64,
    /// A peer is lost after this long without a packet. This is how a killed process is detected.
    pub idle_timeout_ms: u64,
    /// The timeout of a dial, including handshake and hello. A dial takes two to four round trips, or more with packet
    /// loss. A dial that gets no response at all ends at the idle timeout.
    pub connect_timeout_ms: u64,
    /// The initial delay between dials. It doubles with each failure.
    pub backoff_initial_ms: u64,
    /// The maximum delay between dials.
    pub backoff_max_ms: u64,
    /// How long a peer may take to send a complete request after opening its stream.
    pub request_read_ms: u64,
    /// The timeout of `open_stream`.
    pub open_stream_ms: u64,
    /// How long a full inbox blocks its lane before messages are dropped.
    pub inbox_wait_ms: u64,
    /// The timeout of an actor lookup.
    pub lookup_ms: u64,
    /// How long `close` waits for queued tells to be written.
    pub close_flush_ms: u64,
    /// The interval at which local and peer certificates are checked for expiry. A connection is closed at most this
    /// long after its certificate expires.
    pub certificate_check_ms: u64,
}

impl Timings {
    /// Returns the backoff between dials. It has 50% jitter, so that many nodes do not dial a restarted one at once,
    /// and is never zero.
    pub(crate) fn between_dials(&self) -> Backoff {
        let first = Duration::from_millis(self.backoff_initial_ms.max(1));
        Backoff { jitter: 0.5, ..Backoff::doubling(first, first.max(Duration::from_millis(self.backoff_max_ms))) }
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            keep_alive_ms: 250,
            idle_timeout_ms: 1_000,
            connect_timeout_ms: 5_000,
            backoff_initial_ms: 50,
            backoff_max_ms: 2_000,
            request_read_ms: 30_000,
            open_stream_ms: 10_000,
            inbox_wait_ms: 1_000,
            lookup_ms: 5_000,
            close_flush_ms: 500,
            certificate_check_ms: 5_000,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users may name every field in a struct literal, so adding one is a breaking change. Add new settings as methods
    /// of the running transport, like [`set_renew_after`](crate::Transport::set_renew_after).
    const _: fn(TransportConfig) = |config| {
        let TransportConfig {
            cluster: _,
            node: _,
            incarnation: _,
            bind: _,
            identity: _,
            trust: _,
            limits: _,
            timings: _,
            handlers: _,
            driver: _,
            protocol_max: _,
            network: _,
            revoked: _,
            clock: _,
            seed: _,
        } = config;
    };

    #[test]
    fn the_default_limits_of_one_peer_add_up_to_what_the_readme_says() {
        let mib = Limits::default().peer_bytes_max() >> 20;
        assert!((1_060..1_070).contains(&mib), "{mib} MiB");
    }

    #[test]
    fn dial_backoff_grows_to_maximum_and_is_never_zero() {
        let pauses = Timings::default().between_dials();
        let ms = |failures, chance| pauses.delay(failures, chance).as_millis();
        assert_eq!([ms(0, 0.0), ms(0, 1.0), ms(1, 0.0), ms(9, 0.0), ms(9, 1.0)], [50, 25, 100, 2_000, 1_000]);
        let none = Timings { backoff_initial_ms: 0, backoff_max_ms: 0, ..Timings::default() }.between_dials();
        assert!((0..9).all(|failures| !none.delay(failures, 1.0).is_zero()));
    }
}
