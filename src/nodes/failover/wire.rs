//! The messages of the lease protocol. They are datagrams, so that nothing queues behind a lost one.
//!
//! Only `endpoint` sends and receives them.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::neighbors::Beat;
use crate::rest::Pace;

/// The transport's path of these datagrams.
pub const LEASE_PATH: &str = "lease";

/// The sequence number of a grant that only confirms the leader, and extends no lease. No renewal has this number, so
/// all versions treat it that way.
pub(crate) const NO_LEASE: u64 = 0;

/// One datagram. Variants are encoded by name, so that a later version can add more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseDatagram {
    /// A node renews its lease.
    Renew {
        /// Echoed in the grant.
        seq: u64,
    },
    /// The leader grants a renewal.
    Grant {
        /// The leader's Raft term.
        term: u64,
        /// The renewal's sequence number.
        seq: u64,
    },
    /// The leader has declared this node lost. Precedes each grant, because a node whose clocks were stopped cannot
    /// notice the lapse itself.
    Lapsed {
        /// The leader's Raft term.
        term: u64,
        /// How often in this term; at least 1.
        times: u32,
    },
    /// A server relays to the leader the renewal of a node that cannot reach it.
    RenewFor {
        /// The node.
        node: String,
        /// The node's incarnation.
        incarnation: u64,
        /// The sequence number of the node's renewal.
        seq: u64,
    },
    /// The leader's answer to [`LeaseDatagram::RenewFor`].
    GrantFor {
        /// The node.
        node: String,
        /// The leader's Raft term.
        term: u64,
        /// The renewal's sequence number.
        seq: u64,
    },
    /// A server relays [`LeaseDatagram::GrantFor`] to the node.
    Passed {
        /// The leader's node.
        leader: String,
        /// The leader's Raft term.
        term: u64,
        /// The renewal's sequence number.
        seq: u64,
    },
    /// A server names the leader.
    Leader {
        /// The leader's node.
        leader: String,
        /// The leader's Raft term.
        term: u64,
    },
    /// The leader asks a peer to ping a node.
    Probe {
        /// The suspect.
        node: String,
    },
    /// The result of a probe.
    Probed {
        /// The suspect.
        node: String,
        /// Whether it answered.
        reached: bool,
    },
    /// A liveness check.
    Ping {
        /// Echoed in the answer.
        id: u64,
    },
    /// The answer to a ping.
    Pong {
        /// The ping's id.
        id: u64,
    },
    /// The leader asks another server to confirm that it follows this leader.
    Confirm {
        /// The leader's Raft term.
        term: u64,
    },
    /// The answer to [`LeaseDatagram::Confirm`].
    Confirmed {
        /// The request's term.
        term: u64,
        /// Whether the sender follows that leader.
        follows: bool,
    },
    /// The sender is shutting down gracefully and leaves its containers running.
    Leaving {
        /// The maximum time until the sender is back, in milliseconds.
        back_ms: u64,
    },
    /// A relayed [`LeaseDatagram::Lapsed`]: from the leader to a server, and from there to the node.
    LapsedFor {
        /// The node.
        node: String,
        /// The leader's Raft term.
        term: u64,
        /// How often in this term; at least 1.
        times: u32,
    },
    /// A node asks a server to extend its lease directly (see `promise`).
    Ask {
        /// The node's incarnation, to be repeated in the promise.
        boot: u64,
        /// Echoed in the promise.
        round: u64,
        /// The requested duration in milliseconds.
        for_ms: u64,
    },
    /// The answer to [`LeaseDatagram::Ask`].
    Promise {
        /// The request's incarnation.
        boot: u64,
        /// The request's round.
        round: u64,
        /// The promised duration in milliseconds.
        for_ms: u64,
        /// How many servers and witnesses the sender knows.
        voters: usize,
    },
    /// The leader asks a server whether its promises to a node have expired.
    Inquire {
        /// The node.
        node: String,
        /// Echoed in the answer.
        round: u64,
    },
    /// The sender's promises to the node have expired. A server does not answer while one holds.
    Expired {
        /// The node.
        node: String,
        /// The inquiry's round.
        round: u64,
        /// The milliseconds since the last promise expired.
        expired_ms: u64,
    },
    /// Between servers: the sender honors promises when it leads. A server of 0.1.12 asks for this, and makes no
    /// promises until it has the answer.
    KeepsPromises {
        /// Whether the receiver should answer with the same message.
        asks: bool,
    },
    /// The only server is about to restart: nodes should ask for a promise that outlasts this.
    Restarting,
    /// The leader asks a peer whether a lost node's kernel answers in its pod range. Only a success is reported, with
    /// [`LeaseDatagram::Probed`].
    ProbeRange {
        /// The lost node.
        node: String,
        /// The transport's port at the first address of that range.
        address: SocketAddr,
    },
}

impl LeaseDatagram {
    /// Encodes the datagram in a few dozen bytes.
    pub fn encode(&self) -> Bytes {
        // Strings and integers always encode.
        rmp_serde::to_vec(self).map(Bytes::from).unwrap_or_default()
    }

    /// Decodes a datagram; `None` if it is malformed or unknown.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        rmp_serde::from_slice(bytes).ok()
    }
}

/// The datagrams of large clusters, on the same path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestDatagram {
    /// Precedes the leader's grant. Without a pace, the node should stop resting.
    Pace { term: u64, pace: Option<Pace> },
    /// Between neighbors.
    Beat(Beat),
    /// A node reports its neighbor's silence to the leader.
    Missing { node: String },
    /// The leader has found a node silent.
    Silent { node: String },
}

impl RestDatagram {
    pub fn encode(&self) -> Bytes {
        // Strings and integers always encode.
        rmp_serde::to_vec(self).map(Bytes::from).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        rmp_serde::from_slice(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_datagram_round_trips() {
        for datagram in [
            LeaseDatagram::Grant { term: 7, seq: u64::MAX },
            LeaseDatagram::Probed { node: "n1".into(), reached: false },
            LeaseDatagram::Leaving { back_ms: 10_000 },
            LeaseDatagram::ProbeRange { node: "n1".into(), address: "10.244.1.0:7443".parse().unwrap() },
        ] {
            assert_eq!(LeaseDatagram::decode(&datagram.encode()), Some(datagram));
        }
    }

    #[test]
    fn the_datagrams_of_large_clusters_are_not_mistaken_for_others() {
        for datagram in [
            RestDatagram::Pace { term: 7, pace: Some(Pace { watched_ms: 3_000, unwatched_ms: 150 }) },
            RestDatagram::Beat(Beat { asks: true, watches: false }),
            RestDatagram::Missing { node: "n1".into() },
            RestDatagram::Silent { node: "n1".into() },
        ] {
            assert_eq!(LeaseDatagram::decode(&datagram.encode()), None);
            assert_eq!(RestDatagram::decode(&datagram.encode()), Some(datagram));
        }
    }

    proptest! {
        #[test]
        fn garbage_is_rejected_without_panicking(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = LeaseDatagram::decode(&bytes);
            let _ = RestDatagram::decode(&bytes);
        }
    }
}
