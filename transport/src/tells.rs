//! Dispatches received tells to their handlers. `inbox` calls this module on the handlers' runtime, one batch at a
//! time. It must never panic or propagate a handler's panic.
//!
//! The handler is looked up once per batch, so whether a path is served is known only when its batch runs. Tells to an
//! actor need no future per message.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use futures::future::BoxFuture;
use phalanx_actors::{Actor, Ref, Trace};

use crate::{
    endpoint::Node,
    event::Peer,
    frame::{Route, Tell},
    guard::{guarded, panicked},
    inbox::{Receiver, Sink},
    link::Link,
    peer::Counters,
    refs::Reader,
    registry::Failure,
    remote::Remote,
};

/// The unfinished part of handling a tell.
pub(crate) type Rest = BoxFuture<'static, Result<(), Failure>>;

/// Handles tells of one message type sequentially.
pub(crate) trait Teller: Send {
    /// Starts handling a tell. Returns a future if there is more to await before the next one. Fails with `NoProc` if
    /// there is no receiver.
    fn tell(&mut self, reader: &mut Reader, peer: &Peer, body: &[u8]) -> Result<Option<Rest>, Failure>;
}

/// Puts tells into an actor's mailbox, and waits only while that is full.
pub(crate) struct ActorTeller<A: Actor, M> {
    actor: Ref<A>,
    message: std::marker::PhantomData<fn(M)>,
}

impl<A: Actor, M> ActorTeller<A, M> {
    pub(crate) fn new(actor: Ref<A>) -> Self {
        Self { actor, message: std::marker::PhantomData }
    }
}

impl<A, M> Teller for ActorTeller<A, M>
where
    A: phalanx_actors::Handler<M>,
    M: Remote + phalanx_actors::Message,
{
    fn tell(&mut self, reader: &mut Reader, _: &Peer, body: &[u8]) -> Result<Option<Rest>, Failure> {
        let message: M = reader.read(body)?;
        let Err(rejected) = self.actor.try_tell(message) else {
            return Ok(None);
        };
        if rejected.error != phalanx_actors::SendError::Full {
            return Err(Failure::NoProc);
        }
        let actor = self.actor.clone();
        Ok(Some(Box::pin(async move { actor.send(rejected.message).await.map_err(|_| Failure::NoProc) })))
    }
}

/// The destination of one sender's tells to one path.
pub(crate) struct TellRoute {
    node: Arc<Node>,
    peer: Peer,
    /// The link that the tells arrive on. `None` for tells from this node.
    link: Option<Arc<Link>>,
    /// Whether the sender gets credit when they leave the inbox.
    counted: bool,
    /// Whether the route is numbered, in which case its memory counts toward the route limit.
    numbered: bool,
    path: Arc<str>,
    name: Box<str>,
    version: u16,
    version_min: u16,
    pid: Option<u64>,
}

impl TellRoute {
    /// Creates the route of a single tell. `link` is its origin and whether that expects credit.
    pub(crate) fn of_tell(node: &Arc<Node>, peer: &Peer, link: Option<(&Arc<Link>, bool)>, tell: &Tell<'_>) -> Self {
        Self {
            node: node.clone(),
            peer: peer.clone(),
            link: link.map(|(link, _)| link.clone()),
            counted: link.is_some_and(|(_, counted)| counted),
            numbered: false,
            path: tell.path.into(),
            name: tell.name.into(),
            version: tell.version,
            version_min: tell.more.map_or(tell.version, |more| more.version_min),
            pid: tell.more.and_then(|more| more.pid),
        }
    }

    /// Creates a numbered route.
    pub(crate) fn of_route(node: &Arc<Node>, link: &Arc<Link>, route: &Route<'_>) -> Self {
        Self {
            node: node.clone(),
            peer: link.peer.clone(),
            link: Some(link.clone()),
            counted: true,
            numbered: true,
            path: route.path.into(),
            name: route.name.into(),
            version: route.version,
            version_min: route.version_min,
            pid: route.pid,
        }
    }

    fn teller(&self) -> Result<Box<dyn Teller>, Failure> {
        self.node.teller(&self.peer, &self.path, &self.name, self.version, self.version_min, self.pid)
    }

    fn failed(&self, failure: &Failure) {
        if matches!(failure, Failure::BadMessage(_) | Failure::NoProc | Failure::UnknownMessage) {
            self.count_dropped();
        }
        tracing::debug!(node = %self.peer.node, path = %self.path, "failed to handle tell {}: {failure:?}", self.name);
    }

    fn count_dropped(&self) {
        if let Some(link) = &self.link {
            Counters::add(&link.counters.dropped);
        }
    }

    /// Returns whether the node was aborted or the peer is no longer allowed.
    fn is_over(&self) -> bool {
        self.node.is_dead() || self.link.as_ref().is_some_and(|link| link.is_cast_out())
    }
}

impl Receiver for TellRoute {
    fn path(&self) -> &Arc<str> {
        &self.path
    }

    fn bytes(&self) -> usize {
        if self.numbered { 0 } else { self.path.len() + self.name.len() }
    }

    fn is_served(&self) -> bool {
        self.teller().is_ok()
    }

    fn sink(self: Arc<Self>) -> Box<dyn Sink> {
        Box::new(TellSink { teller: self.teller(), proven: false, reader: Reader::new(&self.node), route: self })
    }

    fn took(&self, messages: usize, body_bytes: usize) {
        if let Some(link) = self.link.as_ref().filter(|_| self.counted) {
            link.take_off(&self.path, messages, body_bytes);
        }
    }

    fn dropped(&self, body_bytes: usize, begins: bool) {
        self.took(1, body_bytes);
        self.count_dropped();
        if begins {
            let (path, node) = (&self.path, &self.peer.node);
            tracing::warn!(%node, %path, "inbox of {path} is full: dropping tells from {node} until it has capacity");
        }
    }
}

struct TellSink {
    route: Arc<TellRoute>,
    teller: Result<Box<dyn Teller>, Failure>,
    /// Whether the handler has accepted a message.
    proven: bool,
    reader: Reader,
}

impl TellSink {
    fn begin(&mut self, body: &[u8]) -> Result<Option<Rest>, Failure> {
        match &mut self.teller {
            Ok(teller) => teller.tell(&mut self.reader, &self.route.peer, body),
            Err(failure) => Err(failure.clone()),
        }
    }

    /// Like `begin`, but allows for the previous receiver having exited and been replaced.
    fn begin_again(&mut self, body: &[u8]) -> Result<Option<Rest>, Failure> {
        let begun = self.begin(body);
        if matches!(begun, Err(Failure::NoProc)) && self.proven && self.route.pid.is_none() {
            self.teller = self.route.teller();
            self.proven = false;
            return self.begin(body);
        }
        self.proven |= begun.is_ok();
        begun
    }
}

impl Sink for TellSink {
    fn take(&mut self, trace: Option<&str>, body: &[u8]) -> Option<BoxFuture<'static, ()>> {
        if self.route.is_over() {
            return None;
        }
        let trace = trace.and_then(|trace| trace.parse::<Trace>().ok());
        let begun = catch_unwind(AssertUnwindSafe(|| match trace {
            Some(trace) => trace.scope(|| self.begin_again(body)),
            None => self.begin_again(body),
        }));
        let rest = match begun.unwrap_or_else(|panic| Err(panicked(&*panic))) {
            Ok(rest) => rest?,
            Err(failure) => {
                self.route.failed(&failure);
                return None;
            }
        };
        let route = self.route.clone();
        Some(Box::pin(async move {
            let handling = guarded(|| rest);
            let handled = match trace {
                Some(trace) => trace.scope_async(handling).await,
                None => handling.await,
            };
            if let Err(failure) = handled {
                route.failed(&failure);
            }
        }))
    }
}
