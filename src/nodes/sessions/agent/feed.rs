//! The agent's end of the feed: picks a server, reads its stream, and acknowledges what has been applied.
//!
//! Any server will do, and the one in the agent's own process is preferred. The stream ends when its server is gone, or
//! does not follow the cluster's leader, because another server is then more up to date. Must never call back into
//! the agent. Used by `agent::session`.
pub(crate) mod decoder;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt;
use parking_lot::Mutex;
use phalanx_transport::{RecvStream, SendStream, Transport};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use self::decoder::{DecodeError, Decoder, Gathered};
use crate::endpoint::LeaseStatus;
use crate::feed::packing::PACKED;
use crate::feed::{FEED_PATH, FRAME_BYTES_MAX, Hello, Withdrawn};
use phalanx_agent_api::{ControlPlaneError, Feed, FeedEvent};

/// How long a server may take to open a stream, in milliseconds.
const OPEN_MS: u64 = 1_000;
/// How long a server may lack a leader that other servers have, in milliseconds. Longer than any election.
const LEADERLESS_MS: u64 = 1_000;
/// The same while this node hears no leader, and so cannot tell whether there is one.
const UNCERTAIN_MS: u64 = 5_000;
/// The capacity of the agent's event queue. When it is full, the server waits, and then sends only the last versions.
const QUEUE_EVENTS: usize = 256;
/// The network latency allowed on top of a request's own timeout, in milliseconds.
const LATENCY_MS: u64 = 200;
/// How the frames that carry objects begin.
const OBJECT_PREFIXES: [&[u8]; 3] = [br#"{"applied":"#, br#"{"patched":"#, PACKED];

/// Opens feeds.
pub struct FeedClient {
    transport: Transport,
    lease: watch::Receiver<LeaseStatus>,
    in_touch: watch::Receiver<bool>,
    servers: watch::Receiver<Vec<String>>,
    tries: AtomicUsize,
    last: Arc<Mutex<LastStream>>,
    skips_objects: bool,
}

/// What a stream leaves for the next one.
#[derive(Default)]
struct LastStream {
    /// Its final state, if the agent has received all of its events.
    decoder: Decoder,
    /// It ended with a delta that did not fit. The next stream has none, so that the agent makes progress.
    had_wrong_base: bool,
}

impl FeedClient {
    /// `lease` provides the leader, and `servers` the servers to try.
    pub fn new(
        transport: Transport,
        lease: watch::Receiver<LeaseStatus>,
        servers: watch::Receiver<Vec<String>>,
    ) -> Self {
        let in_touch = watch::channel(false).1;
        Self {
            transport,
            lease,
            in_touch,
            servers,
            tries: AtomicUsize::new(0),
            last: Arc::default(),
            skips_objects: false,
        }
    }

    /// Takes [`LeaseEndpoint::in_touch`](crate::endpoint::LeaseEndpoint::in_touch), by which a node without a lease
    /// knows that there is a leader. It then leaves a server that has none sooner.
    #[must_use]
    pub fn with_contact(self, in_touch: watch::Receiver<bool>) -> Self {
        Self { in_touch, ..self }
    }

    /// Receives objects, but neither decodes nor delivers them, so only an event's revision has a meaning. For simulating
    /// thousands of agents in one process.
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

        let (position, deltas) = {
            let last = self.last.lock();
            (last.decoder.position.filter(|position| position.revision == known), !last.had_wrong_base)
        };
        let hello =
            Hello { revision: known, checksum: position.map(|position| position.checksum), deltas, packed: true };
        let hello = serde_json::to_vec(&hello).map_err(|e| failed(&e))?;
        let opened = self.transport.open_stream(server, FEED_PATH, hello.into());
        let (send, recv) = match timeout(Duration::from_millis(OPEN_MS), opened).await {
            Ok(opened) => opened.map_err(|e| failed(&e))?,
            Err(_) => return Err(failed(&format_args!("{server} did not open a feed in time"))),
        };

        let (events, receiver) = mpsc::channel(QUEUE_EVENTS);
        let applied = watch::Sender::new(0);
        let decoder = std::mem::take(&mut *self.last.lock()).decoder;
        let mut reader = Reader {
            server: (*server).clone(),
            lease: self.lease.clone(),
            in_touch: self.in_touch.clone(),
            skips_objects: self.skips_objects,
            decoder: if decoder.position == position { decoder } else { Decoder::default() },
            events,
            acks: applied.subscribe(),
        };
        let last = self.last.clone();
        tokio::spawn(async move {
            let ended = reader.follow(send, recv).await;
            tracing::debug!(server = reader.server, error = ?ended.as_ref().err(), "the feed ended");
            if let Err(StreamError::Decode(error @ DecodeError::WrongBase(_))) = ended {
                tracing::warn!(server = reader.server, %error, "reloading all Services");
                last.lock().had_wrong_base = true;
            }

            // Waits until the queue is empty. Fails if the agent has dropped it, perhaps with events in it.
            if reader.events.reserve_many(QUEUE_EVENTS).await.is_ok() {
                last.lock().decoder = std::mem::take(&mut reader.decoder);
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

/// The order in which a node tries the servers: itself, then the others in an order that differs between nodes. So the
/// agents of a dead server spread over all the others.
fn preference(me: &str, servers: &[String]) -> Vec<String> {
    let mut servers = servers.to_vec();
    servers.sort_by_cached_key(|server| {
        let mut hasher = DefaultHasher::new();
        (me, server).hash(&mut hasher);
        (server != me, hasher.finish())
    });
    servers
}

/// Reads one stream.
struct Reader {
    server: String,
    lease: watch::Receiver<LeaseStatus>,
    in_touch: watch::Receiver<bool>,
    skips_objects: bool,
    decoder: Decoder,
    events: mpsc::Sender<FeedEvent>,
    acks: watch::Receiver<u64>,
}

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the server does not follow the leader")]
    Leaderless,
}

impl Reader {
    async fn follow(&mut self, mut send: SendStream, recv: RecvStream) -> Result<(), StreamError> {
        let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
        let mut frames = FramedRead::new(recv, codec);
        let mut batch = Gathered::default();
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
                frame = next_frame(&mut frames, self.skips_objects) => match frame {
                    Some(frame) => frame?,
                    None => return Ok(()),
                },
                changed = self.acks.changed() => {
                    // The agent has dropped the feed.
                    if changed.is_err() {
                        return Ok(());
                    }
                    let revision = *self.acks.borrow_and_update();
                    send.write_u64(revision).await?;
                    send.flush().await?;
                    continue;
                }
                () = self.events.closed() => return Ok(()),
                () = leaderless => {
                    unled_ms += LEADERLESS_MS;
                    let has_other_leader = has_other_leader(&self.lease.borrow(), *self.in_touch.borrow(), &self.server);
                    if has_other_leader || unled_ms >= UNCERTAIN_MS {
                        return Err(StreamError::Leaderless);
                    }
                    unled = Some(Instant::now());
                    continue;
                }
            };

            let Some((event, led)) = self.decoder.push(&mut batch, &frame)? else { continue };
            unled = if led { None } else { unled.or_else(|| Some(Instant::now())) };
            if led {
                unled_ms = 0;
            }
            if self.events.send(event).await.is_err() {
                return Ok(());
            }
        }
    }
}

async fn next_frame(
    frames: &mut FramedRead<RecvStream, LengthDelimitedCodec>,
    skips_objects: bool,
) -> Option<std::io::Result<BytesMut>> {
    loop {
        match frames.next().await {
            Some(Ok(frame)) if skips_objects && is_object(&frame) => {}
            other => return other,
        }
    }
}

fn is_object(frame: &[u8]) -> bool {
    OBJECT_PREFIXES.iter().any(|prefix| frame.starts_with(prefix))
}

/// Whether the node hears a leader other than `server`.
fn has_other_leader(status: &LeaseStatus, is_in_touch: bool, server: &str) -> bool {
    (is_in_touch || !status.fenced) && status.leader.as_ref().is_some_and(|(leader, _)| leader != server)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feed::Frame;

    #[test]
    fn object_frames_are_recognized_without_decoding() {
        assert!(is_object(&Frame::Applied { kind: "Service".to_owned(), object: 1 }.encode()));
        let patched = Frame::<()>::Patched { namespace: String::new(), name: String::new(), deltas: vec![], hash: 0 };
        assert!(is_object(&patched.encode()));
        assert!(!is_object(&Frame::<()>::Snapshot.encode()));
    }

    #[test]
    fn a_node_without_a_lease_knows_of_another_leader_while_it_is_in_touch() {
        let resting = LeaseStatus { leader: Some(("s1".into(), 1)), fenced: true, lapses: 0 };
        assert!(has_other_leader(&resting, true, "s2"));
        assert!(!has_other_leader(&resting, true, "s1"));
        assert!(!has_other_leader(&resting, false, "s2"));
        assert!(has_other_leader(&LeaseStatus { fenced: false, ..resting }, false, "s2"));
    }

    #[test]
    fn the_agents_of_a_dead_server_spread_over_the_others() {
        let servers = ["s1", "s2", "s3"].map(String::from);
        let orders = (0..100).map(|number| preference(&format!("n{number}"), &servers));
        let next: std::collections::BTreeSet<String> =
            orders.filter(|order| order[0] == "s1").map(|order| order[1].clone()).collect();
        assert_eq!(next.len(), 2);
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
