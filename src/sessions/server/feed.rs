//! A server's end of the feed: streams to agents, and determines whether any node still sends traffic to a pod.
//!
//! ```text
//!   agent that stops a pod ── Withdrawn ──▶ leader: wait until no slice has the pod as ready, at revision R
//!                                             ├── AppliedBy R ──▶ every server: which subscribers have applied R?
//!                                             └── answer once they include every node that holds its lease
//! ```
//! Must never delay a pod's termination beyond the requested timeout, which is at most one second of its grace period.
//! `phalanx-cluster` creates one per server.
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, SinkExt, StreamExt};
use phalanx_transport::{RecvStream, SendStream, Transport};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::codec::{FramedWrite, LengthDelimitedCodec};

use super::hub::{Hub, Subscription};
use crate::feed::{AppliedBy, FEED_PATH, FRAME_BYTES_MAX, Hello, Withdrawn};
use phalanx_objects::Registry;

/// How long a server that is behind an agent may take to catch up before it closes the stream, in milliseconds.
const CATCH_UP_MS: u64 = 2_000;
/// The upper limit of a request's timeout, in milliseconds.
const QUESTION_MS_MAX: u64 = 5_000;
/// The delay before the servers are asked again about subscribers that are switching servers, in milliseconds.
const ASK_AGAIN_MS: u64 = 10;

/// Returns the nodes that hold their lease; only their routing tables count. Meaningful on the leader.
pub type Holders = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

/// Serves the feed until it is dropped.
#[derive(Clone)]
pub struct FeedServer {
    hub: Hub,
    transport: Transport,
    servers: watch::Receiver<Vec<String>>,
    holders: Holders,
}

impl FeedServer {
    /// Starts serving on the transport, from this server's own replica.
    pub fn start(
        transport: &Transport,
        registry: Registry,
        servers: watch::Receiver<Vec<String>>,
        holders: Holders,
    ) -> Self {
        Self::serve(transport, Hub::start(registry), servers, holders)
    }

    /// Like [`FeedServer::start`], but spawns nothing: the caller supervises [`FeedServer::run`].
    pub fn new(transport: &Transport, servers: watch::Receiver<Vec<String>>, holders: Holders) -> Self {
        Self::serve(transport, Hub::idle(), servers, holders)
    }

    /// Fills the feed of a server created by [`FeedServer::new`]. Never returns, and may be called again after it was dropped.
    pub async fn run(self, registry: Registry) {
        self.hub.run(registry).await;
    }

    fn serve(transport: &Transport, hub: Hub, servers: watch::Receiver<Vec<String>>, holders: Holders) -> Self {
        let server = Self { hub, transport: transport.clone(), servers, holders };
        let hub = server.hub.clone();
        transport.serve_stream(FEED_PATH, move |peer, header, send, recv| {
            let hub = hub.clone();
            async move {
                let Ok(Hello { revision, checksum }) = serde_json::from_slice(&header) else { return };
                if !hub.reached(revision, Instant::now() + Duration::from_millis(CATCH_UP_MS)).await {
                    return tracing::debug!(node = %peer.node, revision, "an agent is ahead of this server");
                }
                let ended = stream(hub.subscribe(&peer.node, checksum), send, recv).await;
                tracing::debug!(node = %peer.node, error = ?ended.err(), "a feed ended");
            }
        });
        let hub = server.hub.clone();
        transport.serve(FEED_PATH, move |_, AppliedBy { revision, within_ms }| {
            let hub = hub.clone();
            async move { Ok(hub.applied(revision, deadline(within_ms)).await) }
        });
        let leader = server.clone();
        transport.serve(FEED_PATH, move |_, Withdrawn { uid, within_ms }| {
            let leader = leader.clone();
            async move { Ok(leader.withdrawn(&uid, deadline(within_ms)).await) }
        });
        server
    }

    /// The nodes that have applied a revision. Waits a few seconds for those that hold their lease.
    pub async fn applied_by(&self, revision: u64) -> BTreeSet<String> {
        self.applied(revision, deadline(QUESTION_MS_MAX)).await
    }

    async fn withdrawn(&self, uid: &str, deadline: Instant) -> bool {
        let Some(revision) = self.hub.unready(uid, deadline).await else { return false };
        loop {
            let applied = self.applied(revision, deadline).await;
            if (self.holders)().iter().all(|node| applied.contains(node)) {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(ASK_AGAIN_MS)).await;
        }
    }

    /// The nodes that have applied a revision, whichever server they use. Returns as soon as they include all lease
    /// holders.
    async fn applied(&self, revision: u64, deadline: Instant) -> BTreeSet<String> {
        let within = deadline.saturating_duration_since(Instant::now());
        let question = AppliedBy { revision, within_ms: within.as_millis() as u64 };
        let own = self.hub.applied(revision, deadline).boxed();
        let mut answers = FuturesUnordered::from_iter([own]);
        for server in self.servers.borrow().iter().filter(|server| ***server != **self.transport.node()) {
            // The subscribers of a server that is gone have moved to another one, or will.
            if self.transport.is_connected(server) {
                let answer = self.transport.ask(server, FEED_PATH, &question, within);
                answers.push(answer.map(Result::unwrap_or_default).boxed());
            }
        }
        let mut applied = BTreeSet::new();
        while let Some(nodes) = answers.next().await {
            applied.extend(nodes);
            if (self.holders)().iter().all(|node| applied.contains(node)) {
                break;
            }
        }
        applied
    }
}

fn deadline(within_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(within_ms.min(QUESTION_MS_MAX))
}

async fn stream(to: Subscription, send: SendStream, mut recv: RecvStream) -> std::io::Result<()> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
    let mut frames: FramedWrite<_, LengthDelimitedCodec> = FramedWrite::new(send, codec);
    let reading = async {
        loop {
            to.applied(recv.read_u64().await?);
        }
    };
    let writing = async {
        while let Some(batch) = to.next().await {
            for frame in batch.frames {
                frames.feed(frame).await?;
            }
            SinkExt::<Bytes>::flush(&mut frames).await?;
            tokio::time::sleep(batch.pause).await;
        }
        // Do not finish the stream: the agent must see an abnormal end, and reconnect.
        Ok::<(), std::io::Error>(())
    };
    tokio::select! {
        ended = reading => ended,
        ended = writing => ended,
    }
}
