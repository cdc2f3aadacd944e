//! Hides the type of an entity, so that the runner is compiled only once.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use phalanx_transport::{AskError, Packed};
use serde::de::DeserializeOwned;

use super::{BoxError, Context, Entity, Handle, HasMessage, SavedState};
use crate::wire::{Outcome, Refusal};

/// Decodes a message, and returns the future that handles it and encodes the reply.
type Handler<E> = for<'a> fn(&'a mut E, &[u8], &'a mut Context) -> Handling<'a>;
type Handling<'a> = Result<LocalBoxFuture<'a, Outcome>, Refusal>;

/// The messages of an entity, as [`handles!`](crate::handles) lists them.
pub struct Messages<E>(Vec<(&'static str, Handler<E>)>);

impl<E: Entity> Messages<E> {
    /// Adds the message `M`.
    pub fn add<M: DeserializeOwned + 'static>(&mut self)
    where
        E: Handle<M> + HasMessage<M>,
    {
        self.0.push((E::MESSAGE, handle::<E, M>));
    }
}

fn handle<'a, E: Handle<M>, M: DeserializeOwned + 'static>(
    entity: &'a mut E,
    body: &[u8],
    ctx: &'a mut Context,
) -> Handling<'a> {
    let message: M = ctx.site.link.transport.unpack(body).map_err(|error| match error {
        AskError::BadReply { reason, .. } => Refusal::Unreadable(reason),
        other => Refusal::Unreadable(other.to_string()),
    })?;

    Ok(Box::pin(async move {
        let reply = rmp_serde::to_vec_named(&entity.handle(message, ctx).await);
        reply.map(Bytes::from).map_err(|error| Refusal::BadReply(format!("cannot encode the reply: {error}")))
    }))
}

/// An entity of any type.
pub(super) trait AnyEntity {
    /// Fails if the message is unknown or unreadable.
    fn handle<'a>(&'a mut self, message: &Packed, ctx: &'a mut Context) -> Handling<'a>;
    fn alarm<'a>(&'a mut self, name: &'a str, ctx: &'a mut Context) -> LocalBoxFuture<'a, Result<(), BoxError>>;
    fn encode(&self) -> Result<Bytes, rmp_serde::encode::Error>;
}

/// Creates an entity from its saved state, or else from its default.
pub(super) type Create = Box<dyn Fn(Option<SavedState>) -> Result<Box<dyn AnyEntity>, BoxError> + Send + Sync>;

pub(super) fn creator<E: Entity>() -> Create {
    let mut messages = Messages(Vec::new());
    E::messages(&mut messages);
    let messages = Arc::new(messages);

    Box::new(move |saved| {
        let entity = match saved {
            None => E::default(),
            Some(saved) if saved.version == E::VERSION => saved.decode()?,
            Some(saved) if saved.version < E::VERSION => E::migrate(saved)?,
            Some(saved) => {
                return Err(
                    format!("it has version {}, and this node's code has only {}", saved.version, E::VERSION).into()
                );
            }
        };
        Ok(Box::new(Typed { entity, messages: messages.clone() }))
    })
}

struct Typed<E> {
    entity: E,
    messages: Arc<Messages<E>>,
}

impl<E: Entity> AnyEntity for Typed<E> {
    fn handle<'a>(&'a mut self, message: &Packed, ctx: &'a mut Context) -> Handling<'a> {
        let name = message.name();
        let Some((_, handler)) = self.messages.0.iter().find(|(known, _)| *known == name) else {
            return Err(Refusal::Unreadable(format!(
                "its code on node {} does not know the message {name}",
                ctx.node()
            )));
        };
        handler(&mut self.entity, message.body(), ctx)
    }

    fn alarm<'a>(&'a mut self, name: &'a str, ctx: &'a mut Context) -> LocalBoxFuture<'a, Result<(), BoxError>> {
        Box::pin(self.entity.alarm(name, ctx))
    }

    fn encode(&self) -> Result<Bytes, rmp_serde::encode::Error> {
        rmp_serde::to_vec_named(&self.entity).map(Bytes::from)
    }
}
