//! The agent's end of the feed: picks a server, reads its stream, and acknowledges what has been applied.
//!
//! Any server will do, and the one in the agent's own process is preferred. The stream ends when its server is gone, or
//! does not follow the cluster's leader, because another server is then more up to date. Must never call back into
//! the agent. Used by `agent::session`.
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use phalanx_transport::{RecvStream, SendStream, Transport};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use crate::endpoint::LeaseStatus;
use crate::feed::{FEED_PATH, FRAME_BYTES_MAX, Frame, Hello, Withdrawn};
use phalanx_agent_api::{ControlPlaneError, Feed, FeedEvent};
use phalanx_network::objects::{Change, Object, ObjectKey};

/// How long a server may take to open a stream, in milliseconds.
const OPEN_MS: u64 = 1_000;
/// How long a server may lack a leader that other servers have, in milliseconds. Longer than any election.
const LEADERLESS_MS: u64 = 1_000;
/// The same while this node holds no lease, and so cannot tell whether there is a leader.
const UNCERTAIN_MS: u64 = 5_000;
/// The capacity of the agent's event queue. When it is full, the server waits, and then sends only the last versions.
const QUEUE_EVENTS: usize = 256;
/// The network latency allowed on top of a request's own timeout, in milliseconds.
const LATENCY_MS: u64 = 200;
/// How an encoded [`Frame::Applied`] begins.
const APPLIED_PREFIX: &[u8] = br#"{"applied":"#;

/// Opens feeds.
pub struct FeedClient {
    transport: Transport,
    lease: watch::Receiver<LeaseStatus>,
    servers: watch::Receiver<Vec<String>>,
    tries: AtomicUsize,
    /// Where the last stream ended, if the agent has received all of its events.
    ended_at: Arc<Mutex<Option<Position>>>,
    skips_objects: bool,
}

/// A state from which a stream can be resumed.
#[derive(Clone, Copy)]
struct Position {
    revision: u64,
    checksum: u64,
}

impl FeedClient {
    /// `lease` provides the leader, and `servers` the servers to try.
    pub fn new(
        transport: Transport,
        lease: watch::Receiver<LeaseStatus>,
        servers: watch::Receiver<Vec<String>>,
    ) -> Self {
        Self { transport, lease, servers, tries: AtomicUsize::new(0), ended_at: Arc::default(), skips_objects: false }
    }

    /// Receives objects, but neither decodes nor delivers them. For simulating thousands of agents in one process.
    #[must_use]
    pub fn skipping_objects(self) -> Self {
        Self { skips_objects: true, ..self }
    }

    /// Opens a stream from the next server. See [`phalanx_agent_api::ControlPlane::feed`].
    pub async fn open(&self, known: u64) -> Result<Feed, ControlPlaneError> {
        let failed = |error: &dyn std::fmt::Display| ControlPlaneError(error.to_string());
        let servers = preference(self.transport.node(), &self.servers.borrow());
        let connected: Vec<&String> = servers.iter().filter(|server| self.transport.is_connected(server)).collect();
        let candidates = if connected.is_empty() { servers.iter().collect() } else { connected };
        let turn = self.tries.fetch_add(1, Ordering::Relaxed);
        let server = candidates.get(turn % candidates.len().max(1)).ok_or_else(|| failed(&"no server is known"))?;
        let mut position = (*self.ended_at.lock()).filter(|position| position.revision == known);
        let hello = Hello { revision: known, checksum: position.map(|position| position.checksum) };
        let hello = serde_json::to_vec(&hello).map_err(|e| failed(&e))?;
        let opened = self.transport.open_stream(server, FEED_PATH, hello.into());
        let (send, recv) = match timeout(Duration::from_millis(OPEN_MS), opened).await {
            Ok(opened) => opened.map_err(|e| failed(&e))?,
            Err(_) => return Err(failed(&format_args!("{server} did not open a feed in time"))),
        };
        let (events, receiver) = mpsc::channel(QUEUE_EVENTS);
        let applied = watch::Sender::new(0);
        let (acks, lease, server) = (applied.subscribe(), self.lease.clone(), (*server).clone());
        let (ended_at, skips_objects) = (self.ended_at.clone(), self.skips_objects);
        *ended_at.lock() = None;
        tokio::spawn(async move {
            let ended = follow(&server, (send, recv), &events, acks, lease, &mut position, skips_objects).await;
            tracing::debug!(server, error = ?ended.err(), "the feed ended");
            // Waits until the queue is empty. Fails if the agent has dropped it, perhaps with events in it.
            if events.reserve_many(QUEUE_EVENTS).await.is_ok() {
                *ended_at.lock() = position;
            }
        });
        Ok(Feed { events: receiver, applied })
    }

    /// Asks the leader. See [`phalanx_agent_api::ControlPlane::withdrawn`].
    pub async fn withdrawn(&self, uid: &str, within: Duration) -> Result<(), ControlPlaneError> {
        let Some((leader, _)) = self.lease.borrow().leader.clone() else {
            return Err(ControlPlaneError("the cluster has no leader".to_owned()));
        };
        let question = Withdrawn { uid: uid.to_owned(), within_ms: within.as_millis() as u64 };
        let within = within + Duration::from_millis(LATENCY_MS);
        match self.transport.ask(&leader, FEED_PATH, &question, within).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ControlPlaneError("some nodes still have the pod in their tables".to_owned())),
            Err(error) => Err(ControlPlaneError(error.to_string())),
        }
    }
}

/// The order in which a node tries the servers: itself, then the others from an offset that differs between nodes.
fn preference(me: &str, servers: &[String]) -> Vec<String> {
    let mut others: Vec<String> = servers.iter().filter(|server| *server != me).cloned().collect();
    others.sort();
    if !others.is_empty() {
        let mut hasher = DefaultHasher::new();
        me.hash(&mut hasher);
        let start = hasher.finish() as usize % others.len();
        others.rotate_left(start);
    }
    servers.iter().filter(|server| *server == me).cloned().chain(others).collect()
}

/// The frames of a batch that is not complete yet.
enum Gathering {
    Snapshot(Vec<(ObjectKey, Object)>),
    Changes(Vec<Change>),
}

async fn follow(
    server: &str,
    (mut send, recv): (SendStream, RecvStream),
    events: &mpsc::Sender<FeedEvent>,
    mut acks: watch::Receiver<u64>,
    lease: watch::Receiver<LeaseStatus>,
    position: &mut Option<Position>,
    skips_objects: bool,
) -> std::io::Result<()> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
    let mut frames = FramedRead::new(recv, codec);
    let mut gathering = Gathering::Changes(Vec::new());
    let mut unled: Option<Instant> = None;
    let mut unled_ms = 0;
    loop {
        let leaderless = async {
            match unled {
                Some(since) => tokio::time::sleep_until(since + Duration::from_millis(LEADERLESS_MS)).await,
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            frame = frames.next() => match frame {
                Some(Ok(frame)) if skips_objects && frame.starts_with(APPLIED_PREFIX) => continue,
                Some(frame) => serde_json::from_slice::<Frame<Value>>(&frame?)?,
                None => return Ok(()),
            },
            changed = acks.changed() => {
                // The agent has dropped the feed.
                if changed.is_err() {
                    return Ok(());
                }
                let revision = *acks.borrow_and_update();
                send.write_u64(revision).await?;
                send.flush().await?;
                continue;
            }
            () = events.closed() => return Ok(()),
            () = leaderless => {
                let status = lease.borrow().clone();
                let has_other_leader = !status.fenced && status.leader.is_some_and(|(leader, _)| leader != server);
                unled_ms += LEADERLESS_MS;
                if has_other_leader || unled_ms >= UNCERTAIN_MS {
                    return Err(std::io::Error::other("the server does not follow the leader"));
                }
                unled = Some(Instant::now());
                continue;
            }
        };
        match frame {
            Frame::Snapshot => gathering = Gathering::Snapshot(Vec::new()),
            Frame::Applied { kind, object } => {
                let Some(key) = ObjectKey::of(&kind, &object) else { continue };
                let object = match Object::parse(&kind, object) {
                    Ok(Some(object)) => object,
                    // A kind that only a newer version knows.
                    Ok(None) => continue,
                    Err(error) => {
                        tracing::warn!(kind, name = key.name, %error, "cannot decode an object of the feed");
                        continue;
                    }
                };
                match &mut gathering {
                    Gathering::Snapshot(objects) => objects.push((key, object)),
                    Gathering::Changes(changes) => changes.push(Change::Applied(key, object)),
                }
            }
            Frame::Removed(key) => {
                if let Gathering::Changes(changes) = &mut gathering {
                    changes.push(Change::Removed(key));
                }
            }
            Frame::Upto { revision, led, checksum } => {
                *position = checksum.map(|checksum| Position { revision, checksum });
                unled = if led { None } else { unled.or_else(|| Some(Instant::now())) };
                if led {
                    unled_ms = 0;
                }
                let event = match std::mem::replace(&mut gathering, Gathering::Changes(Vec::new())) {
                    Gathering::Snapshot(objects) => FeedEvent::Snapshot { objects, revision },
                    Gathering::Changes(changes) => FeedEvent::Changed { changes, revision },
                };
                if events.send(event).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_frames_are_recognized_without_decoding() {
        assert!(Frame::Applied { kind: "Service".to_owned(), object: 1 }.encode().starts_with(APPLIED_PREFIX));
    }

    #[test]
    fn server_prefers_itself_and_agents_spread_over_servers() {
        let servers: Vec<String> = ["s1", "s2", "s3"].map(String::from).to_vec();
        assert_eq!(preference("s2", &servers)[0], "s2");
        let first: std::collections::BTreeSet<String> =
            (0..50).map(|n| preference(&format!("n{n}"), &servers)[0].clone()).collect();
        assert_eq!(first.len(), 3);
        assert_eq!(preference("n1", &[]), Vec::<String>::new());
    }
}
