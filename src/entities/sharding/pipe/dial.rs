//! The caller's end of a pipe, and the loop that keeps one open to each host of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use phalanx_actors::{Backoff, Retry};
use phalanx_transport::Transport;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{ALL_UNREAD, FLUSH_TIMEOUT, FRAME_BYTES_MAX, Frames, LENGTH_BYTES, Outbox, PATH, ToCaller, ToHost, encode};
use crate::client::Actors;
use crate::table::SessionId;
use crate::wire::Outcome;

/// Calls of up to this many bytes have room of their own, so that they do not wait behind many large ones.
const SMALL_CALL_BYTES: usize = 64 << 10;
/// How many bytes of small calls, and again of large ones, may be unwritten. Further calls wait.
const UNWRITTEN_BYTES_MAX: usize = FRAME_BYTES_MAX + LENGTH_BYTES;

const REDIAL: Backoff = Backoff::doubling(Duration::from_millis(2), Duration::from_millis(100));
const WELCOME_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Pipe {
    outbox: Arc<Outbox>,
    /// The callers that wait for answers. `None` once the pipe is lost.
    callers: Mutex<Option<BTreeMap<u64, oneshot::Sender<Outcome>>>>,
    small_calls: Arc<Semaphore>,
    large_calls: Arc<Semaphore>,
}

/// A request in a pipe. Dropping it cancels the request.
pub(crate) struct Sent {
    pipe: Arc<Pipe>,
    number: u64,
    answer: oneshot::Receiver<Outcome>,
}

impl Pipe {
    fn new() -> Self {
        Self {
            outbox: Arc::default(),
            callers: Mutex::new(Some(BTreeMap::new())),
            small_calls: Arc::new(Semaphore::new(UNWRITTEN_BYTES_MAX)),
            large_calls: Arc::new(Semaphore::new(UNWRITTEN_BYTES_MAX)),
        }
    }

    /// Returns the room for calls with a message of this size, and how much of it one needs.
    pub fn room_for(&self, message_bytes: usize) -> (Arc<Semaphore>, u32) {
        let room = if message_bytes <= SMALL_CALL_BYTES { &self.small_calls } else { &self.large_calls };
        let needed = (message_bytes + 256).min(UNWRITTEN_BYTES_MAX);
        (room.clone(), needed as u32)
    }

    /// Sends a frame that is answered. Returns `None`, and sends nothing, if the pipe is lost.
    pub fn request(self: &Arc<Self>, number: u64, frame: Bytes, room: Option<OwnedSemaphorePermit>) -> Option<Sent> {
        let (sender, answer) = oneshot::channel();
        let mut callers = self.callers.lock();
        let is_alone = callers.as_ref()?.is_empty();
        callers.as_mut()?.insert(number, sender);
        drop(callers);

        self.outbox.push_call(frame, room, is_alone);
        Some(Sent { pipe: self.clone(), number, answer })
    }

    pub fn tell(&self, frame: &ToHost) {
        self.outbox.push(encode(frame), None);
    }

    fn take_caller(&self, number: u64) -> Option<oneshot::Sender<Outcome>> {
        self.callers.lock().as_mut()?.remove(&number)
    }

    fn lose(&self) {
        self.outbox.close();
        self.small_calls.close();
        self.large_calls.close();
        self.callers.lock().take();
    }
}

impl Sent {
    /// Returns the answer, or `None` if the pipe is lost first.
    pub async fn answer(mut self) -> Option<Outcome> {
        (&mut self.answer).await.ok()
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        if self.pipe.take_caller(self.number).is_some() {
            self.pipe.tell(&ToHost::Cancel(self.number));
        }
    }
}

/// Keeps a pipe to each other host of the table.
pub(crate) async fn keep_all(actors: Actors, transport: Transport) {
    let mut routes = actors.routes();
    let mut sessions = BTreeSet::new();
    let mut keepers = FuturesUnordered::new();
    loop {
        let table = routes.borrow_and_update().table.clone();
        for (node, host) in &table.hosts {
            if *node != **transport.node() && sessions.insert((node.clone(), host.session)) {
                let keeping = keep(actors.clone(), transport.clone(), node.clone(), host.session);
                keepers.push(AbortOnDropHandle::new(transport.spawn(keeping)));
            }
        }

        tokio::select! {
            biased;
            Some(ended) = keepers.next() => match ended {
                Ok(session) => _ = sessions.remove(&session),
                // It has panicked, or the transport has closed. The supervisor decides.
                Err(_) => return,
            },
            _ = routes.changed() => {}
        }
    }
}

/// Keeps a pipe to one session of a host, until that has ended.
async fn keep(actors: Actors, transport: Transport, node: String, session: SessionId) -> (String, SessionId) {
    let dialing = async {
        let mut retry = Retry::new(&REDIAL);
        loop {
            actors.note_unreached(session);
            if connect(&actors, &transport, &node, session).await.is_some() {
                retry = Retry::new(&REDIAL);
            }
            sleep(retry.next_delay()).await;
        }
    };
    tokio::select! {
        biased;
        () = actors.session_ended(&node, session) => {}
        () = dialing => {}
    }
    (node, session)
}

/// Opens a pipe and serves it until it is lost. Returns `None` if it could not be opened.
async fn connect(actors: &Actors, transport: &Transport, node: &str, session: SessionId) -> Option<()> {
    let (send, receive) = transport.open_stream(node, PATH, Bytes::new()).await.ok()?;
    let mut frames = Frames::new(receive, transport.clone());
    let ToCaller::Welcome = timeout(WELCOME_TIMEOUT, frames.next()).await.ok()?? else { return None };

    let open = Open { actors, node, pipe: Arc::new(Pipe::new()) };
    actors.add_pipe(node, session, open.pipe.clone());
    actors.topics().subscribe_again(&open.pipe);
    let writing = async {
        open.pipe.outbox.write_to(send, transport).await;
        // A host that stops may refuse a write before its last answers have arrived.
        sleep(FLUSH_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = open.read(frames) => {}
        () = writing => {}
    }
    Some(())
}

/// A pipe in use. Dropping it fails the pipe's calls.
struct Open<'a> {
    actors: &'a Actors,
    node: &'a str,
    pipe: Arc<Pipe>,
}

impl Open<'_> {
    async fn read(&self, mut frames: Frames) {
        while let Some(frame) = frames.next().await {
            match frame {
                ToCaller::Welcome => {}
                ToCaller::Answer(ALL_UNREAD, outcome) => {
                    let callers = self.pipe.callers.lock().take().unwrap_or_default();
                    for caller in callers.into_values() {
                        let _ = caller.send(outcome.clone());
                    }
                }
                ToCaller::Answer(number, outcome) => {
                    if let Some(caller) = self.pipe.take_caller(number) {
                        // The caller may just have given up.
                        let _ = caller.send(outcome);
                    }
                }
                ToCaller::Event(topic, event) => self.actors.topics().receive(topic, event),
                ToCaller::Loss(topic) => self.actors.topics().receive_loss(topic),
            }
        }
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.actors.remove_pipe(self.node, &self.pipe);
        self.pipe.lose();
        self.actors.topics().receive_loss(None);
    }
}
