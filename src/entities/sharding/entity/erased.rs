//! Hides the type of an entity, so that the runner is compiled only once.

use std::cmp::Ordering;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use phalanx_transport::Packed;
use serde::de::DeserializeOwned;

use super::comparison::Comparison;
use super::encoding::{self, Encoded, EncodingError};
use super::fingerprint::{Fingerprint, Ignoring};
use super::saved_state::refuse_renames;
use super::{BoxError, Context, Declined, Entity, Handle, HasMessage, SavedState, Scope};
use crate::wire::{Outcome, Refusal};

/// Decodes a message, and returns the future that handles it and encodes the reply.
type Handler<E> = for<'a> fn(&'a mut E, &[u8], &'a mut Context) -> Handling<'a>;
pub(super) type Handling<'a> = Result<LocalBoxFuture<'a, Replied>, Refusal>;
/// Only decodes a message.
type Check = fn(&Scope, &[u8]) -> Result<(), Refusal>;

/// How the encoding of a `Result::Err` begins.
const ERR_PREFIX: &[u8] = b"\x81\xa3Err";

pub(super) struct Replied {
    pub outcome: Outcome,
    /// Whether the reply is a `Result::Err`, or cannot be encoded.
    pub is_err: bool,
}

impl From<Result<(), BoxError>> for Replied {
    fn from(result: Result<(), BoxError>) -> Self {
        let error = result.err().map(|error| error.to_string());
        Self { is_err: error.is_some(), outcome: Ok(crate::records::encode(&error)) }
    }
}

/// The messages of an entity, as [`handles!`](crate::handles) lists them.
pub struct Messages<E>(Vec<(&'static str, Handler<E>, Check)>);

impl<E: Entity> Messages<E> {
    /// Adds the message `M`.
    pub fn add<M: DeserializeOwned + 'static>(&mut self)
    where
        E: Handle<M> + HasMessage<M>,
    {
        self.0.push((E::MESSAGE, handle::<E, M>, |scope, body| scope.unpack::<M>(body).map(drop)));
    }
}

fn handle<'a, E: Handle<M>, M: DeserializeOwned + 'static>(
    entity: &'a mut E,
    body: &[u8],
    ctx: &'a mut Context,
) -> Handling<'a> {
    let message: M = ctx.scope.unpack(body)?;

    Ok(Box::pin(async move {
        let reply = entity.handle(message, ctx).await;
        match rmp_serde::to_vec_named(&reply) {
            Ok(bytes) => {
                // A map with the key `Err` has the same encoding.
                let is_err = bytes.starts_with(ERR_PREFIX)
                    && Fingerprint::of(&reply, Ignoring::Nothing).is_ok_and(|reply| reply.is_err);
                Replied { outcome: Ok(bytes.into()), is_err }
            }
            Err(error) => {
                Replied { outcome: Err(Refusal::BadReply(format!("cannot encode the reply: {error}"))), is_err: true }
            }
        }
    }))
}

/// An entity of any type.
pub(super) trait AnyEntity {
    /// Fails if the message is unknown or unreadable.
    fn handle<'a>(&'a mut self, message: &Packed, ctx: &'a mut Context) -> Handling<'a>;
    fn alarm<'a>(&'a mut self, name: &'a str, ctx: &'a mut Context) -> LocalBoxFuture<'a, Result<(), BoxError>>;
    fn declined<'a>(&'a mut self, declined: Declined, ctx: &'a mut Context)
    -> LocalBoxFuture<'a, Result<(), BoxError>>;
    fn encode(&self) -> Result<Encoded, EncodingError>;
    /// See [`encoding::verify`].
    fn verify(&self, bytes: &[u8], hash: u64) -> Result<(), EncodingError>;
    /// See [`compare`].
    fn compare(&self, saved: &SavedState, encoded: &Encoded) -> Comparison;
}

/// Creates an entity from its saved state, or else from its default. Check the former with [`refuse_renames`].
pub(super) type Create = Box<dyn Fn(Option<SavedState>) -> Result<Box<dyn AnyEntity>, BoxError> + Send + Sync>;

/// Also returns the names of the entity's messages.
pub(super) fn creator<E: Entity>() -> (Create, Vec<&'static str>) {
    let mut messages = Messages(Vec::new());
    E::messages(&mut messages);
    let names = messages.0.iter().map(|(name, ..)| *name).collect();
    let messages = Arc::new(messages);

    let create: Create = Box::new(move |saved| {
        let entity = saved.map_or_else(|| Ok(E::default()), convert)?;
        Ok(Box::new(Typed { entity, messages: messages.clone() }))
    });
    (create, names)
}

/// Returns a message if `E` can decode it.
pub(super) fn checked<E: Entity>(scope: &Scope, message: Packed) -> Result<Packed, BoxError> {
    let mut messages = Messages(Vec::new());
    E::messages(&mut messages);

    if let Some((.., check)) = messages.0.iter().find(|(name, ..)| *name == message.name()) {
        check(scope, message.body())?;
    }
    Ok(message)
}

/// Loads an entity as its host would.
pub(super) fn restore<E: Entity>(saved: SavedState) -> Result<E, BoxError> {
    let entity = convert(saved.clone())?;
    refuse_renames(&compare::<E>(&saved, &encoding::encode(&entity)?))?;
    Ok(entity)
}

/// Compares a state with the encoding of the entity that was created from it. A migration checks for itself.
fn compare<E: Entity>(saved: &SavedState, encoded: &Encoded) -> Comparison {
    match saved.version == E::VERSION {
        true => Comparison::of::<E>(&saved.state, &saved.omitted, encoded),
        false => Comparison::default(),
    }
}

fn convert<E: Entity>(saved: SavedState) -> Result<E, BoxError> {
    match saved.version.cmp(&E::VERSION) {
        Ordering::Equal => saved.decode(),
        Ordering::Less => E::migrate(saved),
        Ordering::Greater => {
            Err(format!("it has version {}, and this node's code has only {}", saved.version, E::VERSION).into())
        }
    }
}

struct Typed<E> {
    entity: E,
    messages: Arc<Messages<E>>,
}

impl<E: Entity> AnyEntity for Typed<E> {
    fn handle<'a>(&'a mut self, message: &Packed, ctx: &'a mut Context) -> Handling<'a> {
        let name = message.name();
        let Some((_, handler, _)) = self.messages.0.iter().find(|(known, ..)| *known == name) else {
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

    fn declined<'a>(
        &'a mut self,
        declined: Declined,
        ctx: &'a mut Context,
    ) -> LocalBoxFuture<'a, Result<(), BoxError>> {
        Box::pin(self.entity.declined(declined, ctx))
    }

    fn encode(&self) -> Result<Encoded, EncodingError> {
        encoding::encode(&self.entity)
    }

    fn verify(&self, bytes: &[u8], hash: u64) -> Result<(), EncodingError> {
        encoding::verify::<E>(bytes, hash)
    }

    fn compare(&self, saved: &SavedState, encoded: &Encoded) -> Comparison {
        compare::<E>(saved, encoded)
    }
}
