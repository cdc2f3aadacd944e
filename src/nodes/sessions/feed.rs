//! The feed: streams the objects that every node's networking needs (Services, endpoints, policies) from any server.
//!
//! ```text
//!   store ── watches ──▶ Hub ── stream of frames ──▶ FeedClient ──▶ the agent's `services`
//!   (a server's own        ▲                                          │
//!    replica)              └───────── "applied up to revision R" ◀────┘
//! ```
//! Unlike assignments, the feed needs no leader: old Services are better than none, as long as an agent never goes back
//! to an older revision. So a server that is behind an agent sends it nothing. A server that does not keep up with the
//! leader's revision reports that, and its agents change servers. Servers track which revision each node has
//! applied, so that the leader can determine when no node sends traffic to a pod any more (`server::feed`).
//!
//! Objects are sent as JSON, reduced to the fields that nodes use. A changed EndpointSlice is sent as a `delta`, and a
//! batch is compressed (`packing`).
pub(crate) mod delta;
pub(crate) mod packing;

use bytes::Bytes;
use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};

use self::delta::Delta;
pub use super::agent::feed as client;
pub use super::server::feed as server;
use phalanx_network::objects::ObjectKey;

/// The transport path of the stream and of the related requests.
pub const FEED_PATH: &str = "feed";
/// The maximum frame size in bytes. A Kubernetes object is at most 3 MiB in a request.
pub(super) const FRAME_BYTES_MAX: usize = 4 << 20;
/// The kind whose changes are sent as deltas. Its objects are large, and change often and by little.
pub(super) const PATCHED_KIND: &str = "EndpointSlice";

/// The header with which an agent opens the stream.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The revision that the agent already has. A server that is behind it does not serve the stream.
    pub revision: u64,
    /// The checksum of the agent's objects, from its last [`Frame::Upto`]. A server that knows this state sends only
    /// the changes since.
    pub checksum: Option<u64>,
    /// The agent accepts [`Frame::Patched`]. It does not after a delta that did not fit.
    pub deltas: bool,
    /// Always true. Without it, a server of 0.1.12 sends no packed frames.
    #[serde(default)]
    pub packed: bool,
}

/// One frame to the agent. The agent sends back the revisions that it has applied, as big-endian `u64`s.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Frame<O> {
    /// The frames up to the next [`Frame::Upto`] are the complete state.
    Snapshot,
    Applied {
        kind: String,
        object: O,
    },
    /// Stands for the [`Frame::Applied`] of an EndpointSlice that results from applying the deltas to its last one.
    Patched {
        namespace: String,
        name: String,
        deltas: Vec<Delta>,
        /// The hash of the result, which is also its share of the checksum.
        hash: u64,
    },
    Removed(ObjectKey),
    /// Everything up to this revision has been sent. The agent applies it atomically.
    Upto {
        revision: u64,
        /// The server has a leader and applies its log. Otherwise its data may be stale.
        led: bool,
        /// Identifies the resulting state, see [`Hello::checksum`].
        checksum: u64,
    },
}

impl<O: Serialize> Frame<O> {
    pub fn encode(&self) -> Bytes {
        // Strings and JSON values always encode.
        let text = serde_json::to_vec(self).unwrap_or_default();
        // The journal keeps frames, and a copy has no spare capacity.
        Bytes::copy_from_slice(&text)
    }
}

/// Asks a server which of its subscribers have applied a revision. It answers when all have, or on timeout.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AppliedBy {
    pub revision: u64,
    pub within_ms: u64,
}

impl Remote for AppliedBy {
    const NAME: &'static str = "AppliedBy";
    type Reply = Vec<String>;
}

/// Asks the leader whether all nodes have removed a pod, given by UID, from their routing tables. It answers when they
/// have, or on timeout.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Withdrawn {
    pub uid: String,
    pub within_ms: u64,
}

impl Remote for Withdrawn {
    const NAME: &'static str = "Withdrawn";
    type Reply = bool;
}

#[cfg(test)]
mod delta_tests;
#[cfg(test)]
mod tests;
