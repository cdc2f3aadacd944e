//! [`RemoteRef`], the remote counterpart of [`Ref`](phalanx_actors::Ref), and the code that
//! [`RemoteNamed`](crate::RemoteNamed) shares with it.
//!
//! A reference holds no connection; each call uses the current one. It never blocks and never reaches a different
//! incarnation than the one it was created for.

use std::{
    cell::{Cell, RefCell},
    fmt,
    future::Future,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use phalanx_actors::{Actor, Exit, Handler, Message, Pid, Ref, Trace};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{
    ask::{Request, deadline_in},
    decode,
    endpoint::Node,
    error::{AskError, Rejected, SendError},
    event::{NodeName, Peer},
    flow::Letter,
    frame::{Kind, Signal, encode, signal},
    link::Link,
    outbox::{PushError, TellError},
    peer::Counters,
    registry::Failure,
    remote::{Envelope, Fields, Remote},
    shared::RemoteActor,
    ties::{lost_pid, write_exit},
};

/// The address of one incarnation of an actor, as plain data for storage and display.
/// [`Transport::resolve`](crate::Transport::resolve) turns it into a reference. In messages, send the [`RemoteRef`]
/// itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RemoteAddress {
    /// The actor's node.
    pub node: NodeName,
    /// The node's boot number.
    pub incarnation: u64,
    /// The actor's path on that node.
    pub path: Arc<str>,
    /// The actor's id on that node ([`Pid::id`]).
    pub id: u64,
}

/// A reference to one incarnation of an actor on any node, including this one. It stops working when the actor or its
/// node restarts.
///
/// It can be sent in a message and used by the receiver, even on a third node. It can be deserialized only as part of a
/// message that a transport receives.
pub struct RemoteRef<A: Actor>(Place<A>);

enum Place<A: Actor> {
    /// A local actor. Messages to it are not serialized.
    Here {
        actor: Ref<A>,
        node: Arc<Node>,
    },
    There(Arc<There>),
}

/// An actor on another node, or a local actor that has exited.
struct There {
    node: Arc<Node>,
    address: RemoteAddress,
    /// The pid, once it has been requested. Keeping it lets this reference learn of the actor's exit.
    pid: Mutex<Option<Pid>>,
}

impl<A: Actor> RemoteRef<A> {
    pub(crate) fn here(node: &Arc<Node>, actor: Ref<A>) -> Self {
        RemoteRef(Place::Here { actor, node: node.clone() })
    }

    pub(crate) fn resolve(node: &Arc<Node>, address: RemoteAddress) -> Self {
        if address.node == node.me.node && address.incarnation == node.me.incarnation {
            let found = node.shared.any(&address.path, Some(address.id)).and_then(|found| found.downcast::<A>());
            if let Some(actor) = found {
                return Self::here(node, actor);
            }
        }
        RemoteRef(Place::There(Arc::new(There { node: node.clone(), address, pid: Mutex::default() })))
    }

    /// Returns the actor's node.
    pub fn node(&self) -> &NodeName {
        match &self.0 {
            Place::Here { node, .. } => &node.me.node,
            Place::There(there) => &there.address.node,
        }
    }

    /// Returns the actor's address.
    pub fn address(&self) -> RemoteAddress {
        match &self.0 {
            Place::Here { actor, node } => {
                let pid = actor.pid();
                let Node { me, .. } = &**node;
                RemoteAddress {
                    node: me.node.clone(),
                    incarnation: me.incarnation,
                    path: pid.path().into(),
                    id: pid.id(),
                }
            }
            Place::There(there) => there.address.clone(),
        }
    }

    /// Returns the local reference if the actor is on this node.
    pub fn local(&self) -> Option<&Ref<A>> {
        match &self.0 {
            Place::Here { actor, .. } => Some(actor),
            Place::There(_) => None,
        }
    }

    /// Returns a local pid that can be [monitored](phalanx_actors::Ctx::monitor), [linked](phalanx_actors::Ctx::link)
    /// or awaited like any other.
    ///
    /// For a remote actor this is a remote pid, displayed as `path@node`. It exits with the actor's reason, or with
    /// [`Exit::NoConnection`] if the connection is lost first or there is none. After a reconnect to the same
    /// incarnation of the node, this method returns a new pid for the same actor.
    pub fn pid(&self) -> Pid {
        match &self.0 {
            Place::Here { actor, .. } => actor.pid(),
            Place::There(there) => there.pid(),
        }
    }

    /// Sends a message without waiting. Remote delivery is at most once, and ordered after earlier tells to the same
    /// path. `Ok` means only that the message was queued.
    ///
    /// This fails with [`SendError::NoProc`] for an exited remote actor only if [`pid`](Self::pid) was called.
    /// Otherwise the remote node drops and counts the message.
    ///
    /// # Errors
    /// See [`SendError`].
    pub fn tell<M>(&self, message: M) -> Result<(), SendError>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        self.try_tell(message).map_err(|rejected| rejected.error)
    }

    /// Like [`tell`](Self::tell), but returns the message if it is rejected.
    ///
    /// # Errors
    /// The same as for `tell`.
    pub fn try_tell<M>(&self, message: M) -> Result<(), Rejected<M>>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        match &self.0 {
            Place::Here { actor, node } => actor.try_tell(message).map_err(|rejected| Rejected {
                error: send_error(rejected.error, &node.me.node, actor.pid().path()),
                message: rejected.message,
            }),
            Place::There(there) => {
                let sent = there.known_end().and_then(|()| there.link());
                let sent = sent.and_then(|link| tell(&link, &there.address.path, Some(there.address.id), &message));
                sent.map_err(|error| Rejected { error, message })
            }
        }
    }

    /// Like [`tell`](Self::tell), but waits for capacity in the local actor's mailbox or in the outbox to the remote
    /// node. This provides backpressure; see [`Limits`](crate::Limits).
    ///
    /// # Errors
    /// The same as for `tell`, but never [`SendError::Full`].
    pub fn send<M>(&self, message: M) -> impl Future<Output = Result<(), SendError>> + Send + use<A, M>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let me = self.clone();
        async move {
            match &me.0 {
                Place::Here { actor, node } => {
                    let sent = actor.send(message).await;
                    sent.map_err(|error| send_error(error, &node.me.node, actor.pid().path()))
                }
                Place::There(there) => {
                    there.known_end()?;
                    let RemoteAddress { path, id, .. } = &there.address;
                    send(there.link()?, path, Some(*id), message).await
                }
            }
        }
    }

    /// Sends a request and waits for the reply (OTP `call` without a timeout).
    ///
    /// # Errors
    /// See [`AskError`]. Fails immediately with [`AskError::NoConnection`] if there is no connection. If the connection
    /// is lost during the request, the message may or may not have been handled.
    pub fn ask<M>(&self, message: M) -> impl Future<Output = Result<<M as Remote>::Reply, AskError>> + Send + use<A, M>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        self.ask_until(message, None)
    }

    /// Like [`ask`](Self::ask), with a timeout of `limit`. Dropping the future cancels the request, unless its handler
    /// has started.
    ///
    /// # Errors
    /// The same as for `ask`.
    pub fn ask_timeout<M>(
        &self,
        message: M,
        limit: Duration,
    ) -> impl Future<Output = Result<<M as Remote>::Reply, AskError>> + Send + use<A, M>
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        self.ask_until(message, deadline_in(limit))
    }

    /// Like [`ask`](Self::ask), with an optional deadline. The remaining time travels with the request, and the handler
    /// sees it as [`Ctx::deadline`](phalanx_actors::Ctx::deadline).
    ///
    /// # Errors
    /// The same as for `ask`.
    pub fn ask_until<M, D>(
        &self,
        message: M,
        deadline: D,
    ) -> impl Future<Output = Result<<M as Remote>::Reply, AskError>> + Send + use<A, M, D>
    where
        A: Handler<M>,
        D: Into<Option<Instant>>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let (me, deadline) = (self.clone(), deadline.into());
        async move {
            match &me.0 {
                Place::Here { actor, node } => {
                    let asked = actor.ask_until(message, deadline).await;
                    asked.map_err(|error| ask_error(error, &node.me.node, actor.pid().path()))
                }
                Place::There(there) => {
                    let RemoteAddress { node, incarnation, path, id } = &there.address;
                    let request = Request::until(&there.node, node, path, Envelope::of::<M>(), deadline)
                        .of_incarnation(*incarnation, *id);
                    ask(&there.node, request, path, message).await
                }
            }
        }
    }

    /// Asks the actor to stop. See [`Pid::stop`].
    ///
    /// # Errors
    /// If the node is not connected. `Ok` does not guarantee delivery.
    pub fn stop(&self, reason: Exit) -> Result<(), SendError> {
        match &self.0 {
            Place::Here { actor, .. } => actor.stop(reason),
            Place::There(there) => there.signal(signal::STOP, &write_exit(&reason))?,
        }
        Ok(())
    }

    /// Kills the actor. See [`Pid::kill`].
    ///
    /// # Errors
    /// The same as for [`stop`](Self::stop).
    pub fn kill(&self) -> Result<(), SendError> {
        match &self.0 {
            Place::Here { actor, .. } => actor.kill(),
            Place::There(there) => there.signal(signal::KILL, &[])?,
        }
        Ok(())
    }
}

impl There {
    fn is_own(&self) -> bool {
        self.address.node == self.node.me.node
    }

    fn no_proc(&self) -> SendError {
        SendError::NoProc { node: self.address.node.to_string(), path: self.address.path.to_string() }
    }

    /// Returns the link to the node incarnation that the actor belongs to.
    fn link(&self) -> Result<Arc<Link>, SendError> {
        if self.is_own() {
            return Err(self.no_proc());
        }
        let link = current_link(&self.node, &self.address.node)?;
        match link.peer.incarnation {
            incarnation if incarnation == self.address.incarnation => Ok(link),
            newer if newer > self.address.incarnation => Err(self.no_proc()),
            _ => Err(SendError::NoConnection { node: self.address.node.to_string() }),
        }
    }

    /// Fails if the actor is known to have exited.
    fn known_end(&self) -> Result<(), SendError> {
        let pid = self.pid.lock();
        match pid.as_ref().filter(|pid| !pid.is_alive()).and_then(Pid::exit) {
            // The node may have reconnected.
            None | Some(Exit::NoConnection) => Ok(()),
            Some(_) => Err(self.no_proc()),
        }
    }

    fn pid(&self) -> Pid {
        let RemoteAddress { node, path, id, .. } = &self.address;
        let known = self.pid.lock().clone();
        if let Some(pid) = known.filter(|pid| pid.is_alive() || pid.exit() != Some(Exit::NoConnection)) {
            return pid;
        }
        let pid = match self.link() {
            Ok(link) => link.watched_pid(path, *id, self.node.limits.links),
            Err(SendError::NoProc { .. }) => lost_pid(path, *id, node, &Exit::NoProc),
            Err(_) => lost_pid(path, *id, node, &Exit::NoConnection),
        };
        let old = self.pid.lock().replace(pid.clone());
        // Drop outside the lock, because this may be the last reference.
        drop(old);
        pid
    }

    fn signal(&self, what: u8, reason: &[u8]) -> Result<(), SendError> {
        let RemoteAddress { path, id, .. } = &self.address;
        signal_to(&*self.link()?, path, Some(*id), what, reason)
    }
}

impl<A: Actor> Clone for RemoteRef<A> {
    fn clone(&self) -> Self {
        RemoteRef(match &self.0 {
            Place::Here { actor, node } => Place::Here { actor: actor.clone(), node: node.clone() },
            Place::There(there) => Place::There(there.clone()),
        })
    }
}

impl<A: Actor> PartialEq for RemoteRef<A> {
    /// Returns whether both refer to the same incarnation of the same actor.
    fn eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }
}

impl<A: Actor> Eq for RemoteRef<A> {}

impl<A: Actor> fmt::Debug for RemoteRef<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RemoteAddress { node, path, id, .. } = self.address();
        write!(f, "RemoteRef({path}#{id}@{node})")
    }
}

impl<A: Actor> Serialize for RemoteRef<A> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.address().serialize(serializer)
    }
}

impl<'de, A: Actor> Deserialize<'de> for RemoteRef<A> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let address = RemoteAddress::deserialize(deserializer)?;
        let node = READING.with_borrow(Clone::clone);
        let node = node.ok_or_else(|| {
            serde::de::Error::custom(
                "an actor reference can only be deserialized in a message; use RemoteAddress elsewhere",
            )
        })?;
        Ok(Self::resolve(&node, address))
    }
}

thread_local! {
    /// The node that is decoding a message on this thread. References in the message are bound to it.
    static READING: RefCell<Option<Arc<Node>>> = const { RefCell::new(None) };
}

/// Decodes messages and binds the references in them to a node.
pub(crate) struct Reader(Option<Arc<Node>>);

impl Reader {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self(Some(node.clone()))
    }

    pub(crate) fn read<T: DeserializeOwned>(&mut self, body: &[u8]) -> Result<T, Failure> {
        /// On drop, restores the thread's previous node and returns this one to its reader.
        struct Restore<'a>(&'a mut Option<Arc<Node>>);
        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                *self.0 = READING.replace(self.0.take());
            }
        }
        self.0 = READING.replace(self.0.take());
        let _restore = Restore(&mut self.0);
        decode::from_slice(body).map_err(|e| Failure::BadMessage(e.to_string()))
    }
}

/// Decodes a message and binds the references in it to `node`.
pub(crate) fn read<T: DeserializeOwned>(node: &Arc<Node>, body: &[u8]) -> Result<T, Failure> {
    Reader::new(node).read(body)
}

// ---- lookups ---------------------------------------------------------------------------------------------------------------

/// The reserved path at which every node answers lookups. No path in a supervision tree looks like it.
pub(crate) const LOOKUP_PATH: &str = "@lookup";

/// A request for the actor at a path.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Lookup {
    path: String,
    /// The expected [`RemoteActor::NAME`].
    actor: String,
}

/// The result of a lookup.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Found {
    Actor { incarnation: u64, id: u64 },
    NoProc {},
    OtherType { name: String },
}

impl Remote for Lookup {
    const NAME: &'static str = "transport/Lookup";
    type Reply = Found;
}

impl Lookup {
    pub(crate) fn answer(self, node: &Node, peer: &Peer) -> Found {
        let Some(found) = node.shared.find(&self.path, None).filter(|_| node.shared.allows(peer)) else {
            return Found::NoProc {};
        };
        match node.shared.type_name(&found) {
            Some(name) if name == self.actor => Found::Actor { incarnation: node.me.incarnation, id: found.pid().id() },
            Some(name) => Found::OtherType { name: name.into() },
            None => Found::NoProc {},
        }
    }
}

/// Returns a reference to the actor that currently runs at a path on a node.
pub(crate) async fn lookup<A: RemoteActor>(own: &Arc<Node>, node: &str, path: &str) -> Result<RemoteRef<A>, AskError> {
    let no_proc = || AskError::NoProc { node: node.into(), path: path.into() };
    let lookup = Lookup { path: path.into(), actor: A::NAME.into() };
    if *node == *own.me.node {
        let found = own.shared.any(path, None).ok_or_else(no_proc)?;
        let other = own.shared.type_name(&found).map(str::to_owned);
        return match (found.downcast::<A>(), other) {
            (Some(actor), _) => Ok(RemoteRef::here(own, actor)),
            (None, Some(found)) => Err(AskError::OtherType { node: node.into(), path: path.into(), found }),
            (None, None) => Err(no_proc()),
        };
    }
    let within = Duration::from_millis(own.timings.lookup_ms);
    let request = Request::new(own, node, LOOKUP_PATH, Envelope::of::<Lookup>(), within);
    // A node that is starting or closing does not serve the lookup path. The error must name the caller's path.
    let found = ask(own, request, LOOKUP_PATH, lookup).await.map_err(|error| match error {
        AskError::NoProc { .. } => no_proc(),
        other => other,
    })?;
    match found {
        Found::Actor { incarnation, id } => {
            let address = RemoteAddress { node: node.into(), incarnation, path: path.into(), id };
            Ok(RemoteRef::resolve(own, address))
        }
        Found::NoProc {} => Err(no_proc()),
        Found::OtherType { name } => Err(AskError::OtherType { node: node.into(), path: path.into(), found: name }),
    }
}

// ---- sending ---------------------------------------------------------------------------------------------------------------

pub(crate) fn current_link(own: &Node, node: &str) -> Result<Arc<Link>, SendError> {
    if !own.is_running() {
        return Err(SendError::Closed);
    }
    own.peer(node).and_then(|slot| slot.link()).ok_or_else(|| SendError::NoConnection { node: node.into() })
}

pub(crate) fn tell<M: Remote>(link: &Link, path: &str, pid: Option<u64>, message: &M) -> Result<(), SendError> {
    encoded(message, |body| {
        let trace = Trace::current().map(|trace| trace.to_string());
        let letter = Letter { path, message: Envelope::of::<M>(), pid, trace: trace.as_deref(), body };
        link.tells.tell(&letter, link.frame_bytes).map_err(|error| tell_error(error, link))
    })?;
    Counters::add(&link.counters.sent);
    Ok(())
}

/// Like `tell`, but waits for capacity in this connection's outbox.
pub(crate) async fn send<M: Remote>(
    link: Arc<Link>,
    path: &str,
    pid: Option<u64>,
    message: M,
) -> Result<(), SendError> {
    // Like a local send, yield periodically so that a send loop does not starve other tasks.
    tokio::task::coop::consume_budget().await;
    match tell(&link, path, pid, &message) {
        Err(SendError::Full { .. }) => {}
        done => return done,
    }
    let body = Fields::of::<M>().encode(&message).map_err(|e| SendError::Unencodable(e.to_string()))?;
    drop(message);
    let trace = Trace::current().map(|trace| trace.to_string());
    let letter = Letter { path, message: Envelope::of::<M>(), pid, trace: trace.as_deref(), body: &body };
    link.tells.tell_when_free(&letter, link.frame_bytes).await.map_err(|error| tell_error(error, &link))?;
    Counters::add(&link.counters.sent);
    Ok(())
}

thread_local! {
    /// This thread's reusable buffer for encoding tells.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The largest buffer capacity that is kept, in bytes.
const SCRATCH_BYTES: usize = 64 << 10;

/// Encodes a message into a temporary buffer and calls `f` with it.
pub(crate) fn encoded<M: Remote, R>(
    message: &M,
    f: impl FnOnce(&[u8]) -> Result<R, SendError>,
) -> Result<R, SendError> {
    // Take the buffer, so that a nested tell during encoding gets an empty one.
    let mut scratch = SCRATCH.take();
    scratch.clear();
    let written = Fields::of::<M>().write(&mut scratch, message);
    let done = written.map_err(|e| SendError::Unencodable(e.to_string())).and_then(|()| f(&scratch));
    if scratch.capacity() <= SCRATCH_BYTES {
        SCRATCH.set(scratch);
    }
    done
}

pub(crate) fn tell_error(error: TellError, link: &Link) -> SendError {
    match error {
        TellError::Encode(error) => error.into(),
        TellError::Push(error) => push_error(error, link),
    }
}

pub(crate) fn push_error(error: PushError, link: &Link) -> SendError {
    let node = link.peer.node.to_string();
    match error {
        PushError::Closed => SendError::NoConnection { node },
        PushError::Full => SendError::Full { node },
    }
}

pub(crate) async fn ask<M: Remote>(
    own: &Arc<Node>,
    request: Request,
    path: &str,
    message: M,
) -> Result<M::Reply, AskError> {
    let body = Fields::of::<M>().encode(&message).map_err(|e| AskError::Unencodable(e.to_string()))?;
    drop(message);
    let reply = request.run(body.into()).await?;
    read_reply(own, path, &reply)
}

/// Decodes a reply from a path.
pub(crate) fn read_reply<T: DeserializeOwned>(own: &Arc<Node>, path: &str, reply: &[u8]) -> Result<T, AskError> {
    read(own, reply).map_err(|failure| AskError::BadReply {
        path: path.into(),
        reason: match failure {
            Failure::BadMessage(reason) => reason,
            other => format!("{other:?}"),
        },
    })
}

pub(crate) fn signal_to(link: &Link, path: &str, pid: Option<u64>, what: u8, reason: &[u8]) -> Result<(), SendError> {
    let signal = Signal { path, pid, from: None, what, reason };
    let frame = encode(Kind::Signal, &signal, link.frame_bytes)?;
    link.control.push(&frame).map_err(|error| push_error(error, link))
}

pub(crate) fn send_error(error: phalanx_actors::SendError, node: &str, path: &str) -> SendError {
    match error {
        phalanx_actors::SendError::Full => SendError::Full { node: node.into() },
        phalanx_actors::SendError::Closed | phalanx_actors::SendError::NoProc => {
            SendError::NoProc { node: node.into(), path: path.into() }
        }
    }
}

pub(crate) fn ask_error(error: phalanx_actors::AskError, node: &str, path: &str) -> AskError {
    use phalanx_actors::AskError as Local;
    let text = error.to_string();
    let (node, path) = (node.into(), path.into());
    match error {
        Local::NoProc => AskError::NoProc { node, path },
        Local::Exited(exit) => AskError::Exited { node, path, exit },
        Local::NoReply => AskError::NoReply { node, path },
        Local::Timeout => AskError::Timeout { node, path },
        // Report these in the same form as a remote node would.
        Local::Full | Local::Dropped => AskError::Remote(text),
    }
}
