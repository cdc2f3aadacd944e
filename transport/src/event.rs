//! Events and status about peers and about this node's certificate.

use std::{net::SocketAddr, sync::Arc};

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A node's name, unique in its cluster.
pub type NodeName = Arc<str>;

/// The authenticated sender of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Peer {
    /// Node name from the certificate.
    pub node: NodeName,
    /// The node's boot number, from its hello.
    pub incarnation: u64,
}

/// A change in a peer's connection. For each node, `Up` and `Down` alternate, starting with `Up`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// The connection was lost. Every monitor on that node has already fired, and its members have left all groups.
    Down {
        /// The peer's name.
        node: NodeName,
        /// The peer's boot number.
        incarnation: u64,
        /// Why the connection was lost.
        reason: LossReason,
    },
    /// Either side refused a connection.
    Refused {
        /// The peer's name, if known.
        node: Option<NodeName>,
        /// The peer's address.
        addr: SocketAddr,
        /// Why the connection was refused.
        reason: Refusal,
    },
    /// Both sides are authenticated and have exchanged hellos. Messages can be sent.
    Up {
        /// The peer's name.
        node: NodeName,
        /// The peer's boot number.
        incarnation: u64,
    },
}

/// Why an established connection ended.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossReason {
    /// The peer closed the connection gracefully.
    #[error("closed by the peer: {0}")]
    ClosedByPeer(String),
    /// This transport was closed.
    #[error("this transport was closed")]
    Closing,
    /// No packet arrived within the idle timeout. The peer was killed, partitioned or stalled.
    #[error("no packet received within the idle timeout")]
    IdleTimeout,
    /// One side violated the protocol.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// `remove_peer` was called, or `set_peer` with a different address.
    #[error("peer removed or moved")]
    Removed,
    /// The peer reconnected, because it restarted or had lost this connection.
    #[error("replaced by a newer connection")]
    Replaced,
    /// This node revoked the peer or its certificate.
    #[error("revoked")]
    Revoked,
    /// The peer's certificate has expired, or its CA is no longer trusted.
    #[error("the peer's certificate is no longer trusted: {0}")]
    Untrusted(String),
}

/// Why a connection was refused before it was established.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The peer refused this node, with this message.
    #[error("the peer refused: {0}")]
    ByPeer(String),
    /// The certificate is from a trusted CA but does not name a node of this cluster.
    #[error("the certificate is not for a node of cluster {cluster}: {presented}")]
    CertificateName {
        /// This node's cluster.
        cluster: String,
        /// Names in the certificate.
        presented: String,
    },
    /// The hello names a different cluster.
    #[error("wrong cluster: got {theirs}, expected {ours}")]
    Cluster {
        /// This node's cluster.
        ours: String,
        /// The peer's cluster.
        theirs: String,
    },
    /// The hello was late or invalid.
    #[error("no valid hello: {0}")]
    Hello(String),
    /// The name in the hello differs from the one in the certificate, or is this node's own.
    #[error("wrong node name: got {claimed}, expected {expected}")]
    Name {
        /// The expected name.
        expected: String,
        /// The name in the hello.
        claimed: String,
    },
    /// This node has revoked the peer or its certificate.
    #[error("node {0} is revoked")]
    Revoked(String),
    /// A newer incarnation of the peer has already been seen.
    #[error("incarnation {theirs} is stale: {newest} has been seen")]
    StaleIncarnation {
        /// The refused incarnation.
        theirs: u64,
        /// The newest incarnation seen.
        newest: u64,
    },
    /// TLS rejected the certificate, for example for an unknown issuer, a name mismatch or expiry.
    #[error("TLS: {0}")]
    Tls(String),
    /// The limit of `Limits::peers` known nodes has been reached.
    #[error("the limit of {0} peers has been reached")]
    TooManyPeers(usize),
    /// No protocol version in common.
    #[error("no common protocol version: got {their_min} to {their_max}, expected {our_min} to {our_max}")]
    Version {
        /// The oldest version that this node supports.
        our_min: u8,
        /// The newest version that this node supports.
        our_max: u8,
        /// The oldest version that the peer supports.
        their_min: u8,
        /// The newest version that the peer supports.
        their_max: u8,
    },
}

impl Refusal {
    /// The refusal of one revoked certificate. The node may reconnect with a different one.
    pub(crate) fn of_certificate(node: &str) -> Self {
        Self::Revoked(format!("{node} (this certificate)"))
    }

    /// Returns whether the peer refused this node, named `node`, because it has revoked this node's certificate.
    pub fn revokes_ours(&self, node: &str) -> bool {
        matches!(self, Self::ByPeer(text) if *text == Self::of_certificate(node).to_string())
    }

    /// If the peer refused incarnation `ours` as stale, returns the newest incarnation of this node that it has seen.
    pub fn newer_than(&self, ours: u64) -> Option<u64> {
        let Self::ByPeer(text) = self else { return None };
        let newest = text.strip_prefix(&format!("incarnation {ours} is stale: "))?;
        newest.strip_suffix(" has been seen")?.parse().ok()
    }
}

/// An event about this node's own certificate. Times are Unix times in seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityEvent {
    /// A new certificate is in use.
    Changed {
        /// The last second in which it is valid.
        expires_secs: u64,
    },
    /// The certificate is due for renewal, by default after about two thirds of its lifetime.
    /// [`Transport::renew_with`](crate::Transport::renew_with) renews it automatically.
    Due {
        /// The last second in which it is valid.
        expires_secs: u64,
    },
    /// The certificate has expired. Peers refuse this node and close their connections to it.
    Expired,
    /// The `renew_with` callback did not return a usable identity and will be retried.
    RenewalFailed {
        /// Why the renewal failed.
        reason: String,
        /// The delay until the next attempt.
        retry_in_secs: u64,
        /// The last second in which the current certificate is valid.
        expires_secs: u64,
    },
}

/// The status of one peer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeerInfo {
    /// Node name.
    pub node: NodeName,
    /// The address that is dialed, or that the peer connected from.
    pub addr: Option<SocketAddr>,
    /// Connection state.
    pub state: PeerState,
    /// The newest incarnation seen.
    pub incarnation: Option<u64>,
    /// Smoothed round-trip time, while connected.
    pub rtt_ms: Option<f64>,
    /// Tells, asks, replies and datagrams sent.
    pub sent_messages: u64,
    /// Tells, asks, replies and datagrams received.
    pub received_messages: u64,
    /// UDP payload bytes sent.
    pub sent_bytes: u64,
    /// UDP payload bytes received.
    pub received_bytes: u64,
    /// Messages from the peer that were dropped because the path was not served or its inbox was full.
    pub dropped_messages: u64,
}

/// State of the connection to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerState {
    /// The connection is up.
    Connected,
    /// Being dialed for the first time.
    Connecting,
    /// The connection was lost or could not be made. A peer added with `set_peer` is redialed.
    Down {
        /// Why the peer is down.
        reason: String,
    },
}
