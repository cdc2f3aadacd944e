//! The two kinds of handler for a path: a function and a local actor.
//!
//! Both hold the node weakly, so that serving a path does not keep an otherwise unused transport alive.

use std::{
    future::Future,
    marker::PhantomData,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx_actors::{Actor, Handler, Message, Named};
use tokio::time::Instant;

use crate::{
    endpoint::Node,
    event::Peer,
    refs::{self, Reader},
    registry::{Failure, Outcome, Serve, encode_reply},
    remote::{Fields, Remote},
    tells::{ActorTeller, Rest, Teller},
};

/// A function that handles messages.
pub(super) struct Served<M, F> {
    f: F,
    node: Weak<Node>,
    message: PhantomData<fn(M)>,
}

impl<M, F> Served<M, F> {
    pub(super) fn new(f: F, node: &Arc<Node>) -> Self {
        Self { f, node: Arc::downgrade(node), message: PhantomData }
    }
}

impl<M, F, Fut> Serve for Served<M, F>
where
    M: Remote,
    F: Fn(Peer, M) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<M::Reply, String>> + Send + 'static,
{
    fn ask(&self, peer: Peer, body: Bytes, _: Instant) -> BoxFuture<'static, Outcome> {
        let handling = read_message(&self.node, &body).map(|message| (self.f)(peer, message));
        Box::pin(async move { encode_reply(Fields::of::<M>(), &handling?.await.map_err(Failure::Failed)?) })
    }

    fn teller(self: Arc<Self>) -> Result<Box<dyn Teller>, Failure> {
        Ok(Box::new(ServedTeller(self)))
    }
}

struct ServedTeller<M, F>(Arc<Served<M, F>>);

impl<M, F, Fut> Teller for ServedTeller<M, F>
where
    M: Remote,
    F: Fn(Peer, M) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<M::Reply, String>> + Send + 'static,
{
    fn tell(&mut self, reader: &mut Reader, peer: &Peer, body: &[u8]) -> Result<Option<Rest>, Failure> {
        let handling = (self.0.f)(peer.clone(), reader.read(body)?);
        Ok(Some(Box::pin(async move { handling.await.map(drop).map_err(Failure::Failed) })))
    }
}

/// An actor that handles messages.
pub(super) struct Exposed<A: Actor, M> {
    actor: Named<A>,
    node: Weak<Node>,
    message: PhantomData<fn(M)>,
}

impl<A: Actor, M> Exposed<A, M> {
    pub(super) fn new(actor: Named<A>, node: &Arc<Node>) -> Self {
        Self { actor, node: Arc::downgrade(node), message: PhantomData }
    }
}

impl<A, M> Serve for Exposed<A, M>
where
    A: Handler<M>,
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    fn ask(&self, _: Peer, body: Bytes, deadline: Instant) -> BoxFuture<'static, Outcome> {
        let message = read_message::<M>(&self.node, &body);
        let actor = self.actor.clone();
        Box::pin(async move {
            let actor = actor.resolve().ok_or(Failure::NoProc)?;
            let reply = actor.ask_due(message?, deadline).await.map_err(Failure::from)?;
            encode_reply(Fields::of::<M>(), &reply)
        })
    }

    fn teller(self: Arc<Self>) -> Result<Box<dyn Teller>, Failure> {
        let actor = self.actor.resolve().ok_or(Failure::NoProc)?;
        Ok(Box::new(ActorTeller::<A, M>::new(actor)))
    }
}

fn read_message<M: Remote>(node: &Weak<Node>, body: &[u8]) -> Result<M, Failure> {
    // The node is gone, so no reply could be sent.
    let node = node.upgrade().ok_or(Failure::NoProc)?;
    refs::read(&node, body)
}
