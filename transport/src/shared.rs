//! The actors that other nodes may refer to: the attached system, the shared actor types, and the messages that each
//! type accepts.

use std::{collections::HashMap, marker::PhantomData, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use phalanx_actors::__private::Delivery;
use phalanx_actors::{Actor, ActorType, AnyRef, Handler, Message, System};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    endpoint::Node,
    error::AttachError,
    event::Peer,
    refs,
    registry::{Failure, Outcome, encode_reply},
    remote::{Envelope, Fields, Remote, reader},
    tells::{ActorTeller, Teller},
};

/// An actor that other nodes may refer to, once its type is [shared](crate::Transport::share).
pub trait RemoteActor: Actor {
    /// A name for the type that is stable across builds.
    const NAME: &'static str;

    /// Declares the messages that other nodes may send. The actor may handle further messages locally.
    fn protocol(protocol: &mut Protocol<Self>);
}

/// The messages that an actor accepts from other nodes.
pub struct Protocol<A: Actor> {
    messages: Vec<(Envelope<'static>, HandOver)>,
    actor: PhantomData<fn(A)>,
}

impl<A: Actor> Protocol<A> {
    /// Accepts messages of type `M`. To accept several versions of a message, add one type for each.
    pub fn message<M>(&mut self) -> &mut Self
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let envelope = Envelope::of::<M>();
        self.messages.retain(|(known, _)| (known.name, known.version) != (envelope.name, envelope.version));
        self.messages.push((envelope, HandOver::of::<A, M>()));
        self
    }
}

/// A [`Packed`](crate::Packed) message has a delivery, and gets a reply with field names.
type AskFn = fn(Arc<Node>, AnyRef, Bytes, Instant, Option<Arc<Delivery>>) -> BoxFuture<'static, Outcome>;

/// The functions that decode a message and deliver it to an actor.
#[derive(Clone, Copy)]
pub(crate) struct HandOver {
    pub(crate) ask: AskFn,
    pub(crate) teller: fn(AnyRef) -> Result<Box<dyn Teller>, Failure>,
}

impl HandOver {
    fn of<A, M>() -> Self
    where
        A: Handler<M>,
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        Self { ask: ask::<A, M>, teller: teller::<A, M> }
    }
}

fn ask<A, M>(
    node: Arc<Node>,
    target: AnyRef,
    body: Bytes,
    deadline: Instant,
    delivery: Option<Arc<Delivery>>,
) -> BoxFuture<'static, Outcome>
where
    A: Handler<M>,
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    Box::pin(async move {
        let message: M = refs::read(&node, &body)?;
        // Do not hold the node while awaiting the actor, or a slow actor would keep the node from closing.
        drop(node);
        let actor = target.downcast::<A>().ok_or(Failure::NoProc)?;
        match delivery {
            Some(delivery) => answered(Fields::ByName, actor.ask_tracked(message, Some(deadline), delivery).await),
            None => answered(Fields::of::<M>(), actor.ask_due(message, deadline).await),
        }
    })
}

fn teller<A, M>(target: AnyRef) -> Result<Box<dyn Teller>, Failure>
where
    A: Handler<M>,
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    let actor = target.downcast::<A>().ok_or(Failure::NoProc)?;
    Ok(Box::new(ActorTeller::<A, M>::new(actor)))
}

/// Encodes an actor's reply or failure for a remote caller.
pub(crate) fn answered<R: Serialize>(fields: Fields, answer: Result<R, phalanx_actors::AskError>) -> Outcome {
    match answer {
        Ok(reply) => encode_reply(fields, &reply),
        Err(phalanx_actors::AskError::NoReply) => Err(Failure::NoReply),
        Err(phalanx_actors::AskError::Exited(exit)) => Err(Failure::Exited(exit)),
        Err(error) => Err(Failure::from(error)),
    }
}

/// A shared actor type.
struct Shared {
    name: &'static str,
    messages: Vec<(Envelope<'static>, HandOver)>,
}

/// The attached system and its shared actor types.
#[derive(Default)]
pub(crate) struct SharedActors {
    system: RwLock<Option<System>>,
    types: RwLock<HashMap<ActorType, Shared>>,
    /// Decides which peers may use the shared actors. Without it, all may.
    restriction: RwLock<Option<Restriction>>,
}

pub(crate) type Restriction = Arc<dyn Fn(&Peer) -> bool + Send + Sync>;

impl SharedActors {
    pub(crate) fn attach(&self, system: &System) -> Result<(), AttachError> {
        let mut attached = self.system.write();
        if attached.is_some() {
            return Err(AttachError::Attached);
        }
        *attached = Some(system.guest_handle());
        Ok(())
    }

    pub(crate) fn system(&self) -> Option<System> {
        self.system.read().clone()
    }

    pub(crate) fn share<A: RemoteActor>(&self) {
        if self.types.read().contains_key(&ActorType::of::<A>()) {
            return;
        }
        let mut protocol = Protocol { messages: vec![], actor: PhantomData };
        A::protocol(&mut protocol);
        let shared = Shared { name: A::NAME, messages: protocol.messages };
        self.types.write().insert(ActorType::of::<A>(), shared);
    }

    pub(crate) fn restrict(&self, restriction: Restriction) {
        drop(self.restriction.write().replace(restriction));
    }

    /// Returns whether a peer may use the shared actors.
    pub(crate) fn allows(&self, peer: &Peer) -> bool {
        let restriction = self.restriction.read().clone();
        restriction.is_none_or(|allows| allows(peer))
    }

    /// Removes everything. Actors may hold remote references, which hold the node and so form a cycle.
    pub(crate) fn clear(&self) {
        let system = self.system.write().take();
        // Drop outside the lock.
        drop(system);
        let restriction = self.restriction.write().take();
        drop(restriction);
        self.types.write().clear();
    }

    /// Finds the actor at a path if its type is shared. With a pid, finds only that incarnation.
    pub(crate) fn find(&self, path: &str, pid: Option<u64>) -> Option<AnyRef> {
        let found = self.any(path, pid)?;
        self.types.read().contains_key(&found.actor_type()).then_some(found)
    }

    /// Like `find`, for any actor type.
    pub(crate) fn any(&self, path: &str, pid: Option<u64>) -> Option<AnyRef> {
        let found = self.system.read().as_ref()?.find(path)?;
        (pid.is_none_or(|pid| pid == found.pid().id())).then_some(found)
    }

    /// Returns the name of an actor's type, if it is shared.
    pub(crate) fn type_name(&self, actor: &AnyRef) -> Option<&'static str> {
        Some(self.types.read().get(&actor.actor_type())?.name)
    }

    /// Returns the actor that receives a message and the functions that deliver it.
    pub(crate) fn taker(
        &self,
        path: &str,
        pid: Option<u64>,
        message: &Envelope<'_>,
    ) -> Result<(HandOver, AnyRef), Failure> {
        let found = self.any(path, pid).ok_or(Failure::NoProc)?;
        Ok((self.hand_over(&found, message)?, found))
    }

    /// Returns the functions that deliver a message to an actor.
    pub(crate) fn hand_over(&self, actor: &AnyRef, message: &Envelope<'_>) -> Result<HandOver, Failure> {
        let types = self.types.read();
        let shared = types.get(&actor.actor_type()).ok_or(Failure::NoProc)?;
        reader(&shared.messages, message).copied().ok_or(Failure::UnknownMessage)
    }
}
