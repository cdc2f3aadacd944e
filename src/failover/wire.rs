//! What nodes say to each other about leases: datagrams, so that nothing queues behind a lost one.
//!
//! Plain data. Sent and taken by `endpoint` only.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The transport's path of these datagrams.
pub const LEASE_PATH: &str = "lease";

/// One datagram. Variants are told apart by name, so that a neighbouring version may add some.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseDatagram {
    /// A node asks for its lease.
    Renew {
        /// To be repeated in the grant.
        seq: u64,
    },
    /// The leader grants it.
    Grant {
        /// The leader's Raft term.
        term: u64,
        /// Of the renewal.
        seq: u64,
    },
    /// The leader has declared this node lost, so many times in this term. Goes before each grant: the node may not know it, if all of its clocks
    /// stood still meanwhile.
    Lapsed {
        /// The leader's Raft term.
        term: u64,
        /// At least once.
        times: u32,
    },
    /// A node that does not reach the leader has asked a server that does.
    RenewFor {
        /// The node.
        node: String,
        /// Its boot.
        incarnation: u64,
        /// Of its renewal.
        seq: u64,
    },
    /// The leader's answer to that.
    GrantFor {
        /// The node.
        node: String,
        /// The leader's Raft term.
        term: u64,
        /// Of the renewal.
        seq: u64,
    },
    /// The same on its way to the node.
    Passed {
        /// The leader's node.
        leader: String,
        /// Its Raft term.
        term: u64,
        /// Of the renewal.
        seq: u64,
    },
    /// Who leads, from a server.
    Leader {
        /// Its node.
        leader: String,
        /// Its Raft term.
        term: u64,
    },
    /// The leader asks a peer to try a node.
    Probe {
        /// The suspect.
        node: String,
    },
    /// What came of it.
    Probed {
        /// The suspect.
        node: String,
        /// Whether it answered.
        reached: bool,
    },
    /// Are you there?
    Ping {
        /// To be repeated in the answer.
        id: u64,
    },
    /// Yes.
    Pong {
        /// Of the ping.
        id: u64,
    },
    /// A leader that doubts itself asks another server: do you follow me?
    Confirm {
        /// The leader's Raft term.
        term: u64,
    },
    /// The answer.
    Confirmed {
        /// Of the question.
        term: u64,
        /// Whether it does.
        follows: bool,
    },
    /// The sender ends in order, and its containers run on for its next start. Earlier versions do not know this.
    Leaving {
        /// Within how many milliseconds it will be back, at most.
        back_ms: u64,
    },
    /// [`LeaseDatagram::Lapsed`] by way of another server: from the leader to that server, and from there to the node.
    LapsedFor {
        /// The node.
        node: String,
        /// The leader's Raft term.
        term: u64,
        /// At least once.
        times: u32,
    },
    /// A node asks a server to extend its lease directly (see `promise`). Earlier versions ignore this and all that follow.
    Ask {
        /// The node's boot, to be repeated in the promise.
        boot: u64,
        /// To be repeated in the promise.
        round: u64,
        /// For how many milliseconds.
        for_ms: u64,
    },
    /// The answer.
    Promise {
        /// Of the request.
        boot: u64,
        /// Of the request.
        round: u64,
        /// For how many milliseconds.
        for_ms: u64,
        /// How many servers and witnesses the sender knows.
        voters: usize,
    },
    /// The leader asks a server whether its promises to a node have expired.
    Inquire {
        /// The node.
        node: String,
        /// To be repeated in the answer.
        round: u64,
    },
    /// They have. There is no answer while one holds.
    Expired {
        /// The node.
        node: String,
        /// Of the inquiry.
        round: u64,
        /// How many milliseconds ago.
        expired_ms: u64,
    },
    /// Between servers: the sender waits out promises when it leads.
    KeepsPromises {
        /// Whether it wants to know the same of the receiver.
        asks: bool,
    },
    /// The only server is about to restart: nodes should ask for a promise that outlasts this.
    Restarting,
}

impl LeaseDatagram {
    /// As bytes. A few dozen.
    pub fn encode(&self) -> Bytes {
        // Strings and integers always encode.
        rmp_serde::to_vec(self).map(Bytes::from).unwrap_or_default()
    }

    /// From a peer's bytes; `None` for what is not one of ours.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        rmp_serde::from_slice(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_datagram_survives_the_wire() {
        for datagram in [
            LeaseDatagram::Grant { term: 7, seq: u64::MAX },
            LeaseDatagram::Probed { node: "n1".into(), reached: false },
            LeaseDatagram::Leaving { back_ms: 10_000 },
        ] {
            assert_eq!(LeaseDatagram::decode(&datagram.encode()), Some(datagram));
        }
    }

    proptest! {
        #[test]
        fn garbage_is_no_datagram_and_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = LeaseDatagram::decode(&bytes);
        }
    }
}
