//! The feed: what every node's network must know (services, endpoints, policies), from any server.
//!
//! ```text
//!   store ── watches ──▶ Hub ── stream of frames ──▶ FeedClient ──▶ the agent's `services`
//!   (a server's own        ▲                                          │
//!    replica)              └───────── "applied up to revision R" ◀────┘
//! ```
//! Unlike assignments it needs no leader: old news of services does no harm, as long as an agent never goes back to older news than it has. A
//! server that is behind an agent therefore tells it nothing. The servers count which node has applied what, so that the leader can say when no
//! node sends anything to a pod any more (`server::feed`).
//! Kubernetes' objects travel as JSON, cut down to what nodes use. Assembled by `cluster`.

use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};

pub use super::agent::feed as client;
pub use super::server::feed as server;
use phalanx_network::objects::ObjectKey;

/// The transport's path of the stream and of what is asked about it.
pub const FEED_PATH: &str = "feed";
/// Largest frame, in bytes: Kubernetes' objects have at most 3 MiB as a request.
pub(super) const FRAME_BYTES_MAX: usize = 4 << 20;

/// What the agent begins with.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The revision that it knows. A server that has not come so far has nothing to say to it.
    pub revision: u64,
}

/// One frame to the agent. What it sends back are revisions, eight bytes each, the highest first byte first.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Frame<O> {
    /// What follows, up to the next [`Frame::Upto`], is everything there is.
    Snapshot,
    Applied {
        kind: String,
        object: O,
    },
    Removed(ObjectKey),
    /// Everything up to this revision has been told. The agent applies it in one go.
    Upto {
        revision: u64,
        /// The server hears from a leader. One that does not may be missing the news.
        led: bool,
    },
}

/// Asks a server which of its followers go by a revision; it answers when all do, or when the time is over.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AppliedBy {
    pub revision: u64,
    pub within_ms: u64,
}

impl Remote for AppliedBy {
    const NAME: &'static str = "AppliedBy";
    type Reply = Vec<String>;
}

/// Asks the leader whether all nodes have taken a pod, by its uid, out of their tables; it answers when they have, or when
/// the time is over.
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
mod tests;
