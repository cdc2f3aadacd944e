//! [`Entity`]: a durable actor with async handlers, on the same shards and supervised actors as any other.
//!
//! ```text
//!  gate ──▶ runner ──▶ turns, receive: handler ──▶ live: read back ──▶ commit ──▶ events, replies
//!   ▲ ▲                                                                │   state, alarms, outbox and receipts together
//!   │ └── alarms ◀── the next wake ────────────────────────────────────┤
//!   └──── outgoing ◀── messages to deliver, receipts to audit ─────────┘
//! ```
//! `record`, `receipts`, `outbox` and `suspects` decide what is saved and when an entity is woken; they read no clock
//! and do no I/O.

mod alarms;
mod archive;
mod backlog;
mod commit;
mod comparison;
mod context;
mod declined;
pub(crate) mod encoding;
mod erased;
mod fingerprint;
mod live;
mod message;
mod observation;
mod options;
pub(crate) mod outage;
mod outbox;
mod outgoing;
pub(crate) mod queries;
mod recall;
mod receipts;
mod receive;
mod record;
mod reference;
mod repair;
mod runner;
mod saved_state;
mod scope;
mod shard_storage;
mod suspects;
mod turns;
mod unknown_fields;

use std::error::Error;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::alarms::run as run_alarms;
pub(crate) use self::archive::sweep as sweep_receipts;
pub use self::context::Context;
pub use self::declined::{DeclineReason, Declined};
pub use self::erased::Messages;
pub(crate) use self::message::Cause;
pub(crate) use self::observation::Observation;
pub(crate) use self::options::EntityKind;
pub use self::options::EntityOptions;
pub use self::outbox::UNDELIVERED_BYTES_MAX;
pub(crate) use self::outgoing::{Completion, Permit};
pub use self::queries::RefusedKey;
pub(crate) use self::receipts::PARTS_DELETED_MAX;
pub use self::receipts::REMEMBERED_REPLY_BYTES_MAX;
pub(crate) use self::record::Meta;
pub use self::reference::{Ask, EntityRef};
pub(crate) use self::repair::revision;
pub(crate) use self::runner::{child, drain};
pub use self::saved_state::SavedState;
pub(crate) use self::scope::Scope;
pub(crate) use self::shard_storage::ShardStorage;

/// Any error, as [`Entity::alarm`] and [`Entity::migrate`] return it.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// A durable actor that exists once for each key in the cluster. The value itself is its state.
///
/// An entity starts from its saved state, or from `Default`. It handles one message or alarm at a time, also while a
/// handler awaits. Each handler is a transaction: its changes, alarms, events and sends are saved together before the
/// reply leaves, and an `Err` or a panic discards them all.
///
/// ```
/// # mod phalanx { pub use phalanx_sharding::{self as entities, handles}; }
/// use phalanx::entities::{Context, Entity, Handle};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Counter {
///     count: u64,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// struct Add(u64);
///
/// impl Entity for Counter {
///     const NAME: &'static str = "counter";
/// }
///
/// phalanx::handles!(Counter { Add });
///
/// impl Handle<Add> for Counter {
///     type Reply = u64;
///
///     async fn handle(&mut self, Add(amount): Add, _: &mut Context) -> u64 {
///         self.count += amount;
///         self.count
///     }
/// }
/// ```
// The futures run on the entity's own thread, and need not be `Send`.
#[allow(async_fn_in_trait)]
pub trait Entity: HasMessages + Default + Serialize + DeserializeOwned + 'static {
    /// The name under which the entities are placed and saved: up to 63 letters, digits, `-`, `_` and `.`.
    const NAME: &'static str;

    /// The version of the state. Raise it when [`Entity::migrate`] must convert what was saved before. Code with a
    /// lower version refuses to load the state, and so cannot damage it.
    const VERSION: u32 = 1;

    /// Every handler is a transaction, so this can be omitted. `false` does not compile:
    ///
    /// ```compile_fail,E0080
    /// #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// struct Counter(u64);
    ///
    /// impl phalanx_sharding::Entity for Counter {
    ///     const NAME: &'static str = "counter";
    ///     const TRANSACTIONAL: bool = false;
    /// }
    ///
    /// phalanx_sharding::handles!(Counter {});
    /// ```
    const TRANSACTIONAL: bool = true;

    /// Converts state that was saved with a lower [`Entity::VERSION`]. By default it is decoded as it is, and
    /// refused if that would lose a field. To remove one, see [`SavedState::decode_without`].
    fn migrate(saved: SavedState) -> Result<Self, BoxError> {
        saved.decode_without(&[])
    }

    /// Handles an alarm that was set with [`Context::set_alarm`].
    ///
    /// The alarm is removed in the same write that saves the handler's changes. After an error it fires again after a
    /// second, then with doubling delays of up to five minutes.
    async fn alarm(&mut self, name: &str, _ctx: &mut Context) -> Result<(), BoxError> {
        Err(format!("{} has set the alarm {name:?}, but does not implement `Entity::alarm`", Self::NAME).into())
    }

    /// Takes back a message that this entity has [sent](Context::send), and that will never take effect. This is the place
    /// for a refund. Its changes are saved exactly once, and an `Err` discards them.
    ///
    /// After an `Err` it is repeated, and listed as stuck work. For [`DeclineReason::Full`] it is instead part of the
    /// handler that has sent the message, which an `Err` fails. By default it accepts only an operator's discard.
    async fn declined(&mut self, declined: Declined, _ctx: &mut Context) -> Result<(), BoxError> {
        match declined.reason() {
            DeclineReason::Discarded => Ok(()),
            reason => Err(format!("{} does not implement `Entity::declined`, and {reason}", Self::NAME).into()),
        }
    }
}

/// Implemented by an entity for each message that it handles. List the messages in [`handles!`](crate::handles).
#[allow(async_fn_in_trait)]
#[diagnostic::on_unimplemented(
    message = "entity `{Self}` does not handle `{M}`",
    note = "implement `Handle<{M}> for {Self}`"
)]
pub trait Handle<M>: Entity {
    /// The type of the reply.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Handles one message. An `Err` or a panic discards the changes. A caller gets the `Err` as its reply, and a
    /// [send](Context::send) is retried unless it is [declined](Context::decline).
    async fn handle(&mut self, message: M, ctx: &mut Context) -> Self::Reply;
}

/// The messages of an entity. [`handles!`](crate::handles) implements it.
#[diagnostic::on_unimplemented(
    message = "the messages of `{Self}` are not listed",
    note = "write `phalanx::handles!({Self} {{ FirstMessage, SecondMessage }});`"
)]
pub trait HasMessages: Sized {
    /// Adds each message.
    fn messages(messages: &mut Messages<Self>);
}

/// One of the messages of an entity. [`handles!`](crate::handles) implements it.
#[diagnostic::on_unimplemented(
    message = "`{M}` is not listed as a message of `{Self}`",
    note = "add it to `phalanx::handles!({Self} {{ .. }})`"
)]
pub trait HasMessage<M> {
    /// The name that identifies the message between nodes.
    const MESSAGE: &'static str;
}

/// A message that the entity `E` handles and lists. It is implemented for all of them.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a message of `{E}`",
    note = "implement `Handle<{Self}> for {E}`, and add it to `phalanx::handles!({E} {{ .. }})`"
)]
pub trait MessageOf<E>: Serialize + DeserializeOwned {
    /// See [`HasMessage::MESSAGE`].
    const MESSAGE_NAME: &'static str;
}

impl<E: Handle<M> + HasMessage<M>, M: Serialize + DeserializeOwned> MessageOf<E> for M {
    const MESSAGE_NAME: &'static str = E::MESSAGE;
}

/// Lists the messages of an [`Entity`]. They are identified by the names of their types without the module, so renaming
/// one changes the protocol.
#[macro_export]
macro_rules! handles {
    ($entity:ty { $($($segment:ident)::+),* $(,)? }) => {
        const _: () = $crate::__private::require_transactions::<$entity>();

        impl $crate::HasMessages for $entity {
            fn messages(_messages: &mut $crate::Messages<Self>) {
                $(_messages.add::<$($segment)::+>();)*
            }
        }
        impl $crate::HasMessage<$crate::__private::NoMessage> for $entity {
            const MESSAGE: &'static str = "";
        }
        $(
            impl $crate::HasMessage<$($segment)::+> for $entity {
                const MESSAGE: &'static str = {
                    let [.., name] = [$(stringify!($segment)),+];
                    name
                };
            }
        )*
    };
}

/// Fails the compilation of an entity that expects an `Err` to save its changes.
#[doc(hidden)]
pub const fn require_transactions<E: Entity>() {
    assert!(
        E::TRANSACTIONAL,
        "every handler is a transaction, so delete `TRANSACTIONAL = false`. An `Err` discards the handler's changes: \
         return `Ok` to keep them, and call `ctx.decline` to reject a sent message for good"
    );
}
