//! A program's actors across a cluster: sharded entities, singletons and replicas.
//!
//! ```text
//!  CALLER                    HOST (any node of the program)           COORDINATOR (on the Raft leader)
//!
//!  call ──── pipe ─────────▶ admission: may this peer send?           placement: sessions and shards (pure)
//!    ▲                         └─ gate: a bounded queue for each key    ▲  │
//!    │                              └─ dispatch ─▶ actor or entity      │  ▼
//!    │                       session ── Open, Renew, Close ───────────▶ coordinator ──▶ store (`records`)
//!    └─────────── table ◀─── host ───── Follow ───────────────────────▶    │
//!                            instance ─ Load, Save ───────────────────▶ state ───────▶ store
//!                            entity ─── storage ──────────────────────▶ server ──────▶ store, or a database
//! ```
//! A key belongs to one shard, and a shard to one *session* of a host. A singleton is a kind with one shard. The store
//! holds sessions and shards, never entities, so an activation writes nothing.
//!
//! **Why a key never has two live instances.** A host counts its lease from when it *sent* a renewal, on a clock that
//! includes a suspend. It begins no callback after the lease has ended, and kills its entities before then
//! (`phalanx_actors::Singleton`). The coordinator counts
//! from when the renewal *arrived*, and reassigns a shard only after its host has released it or its lease has ended. A
//! new coordinator first writes a new epoch to the store, and then gives every session a full lease. The old one cannot
//! extend a lease past that, because it confirms each renewal with a linearizable read of the epoch.
//!
//! A callback that has begun can outlast a lease, if it blocks or its machine is frozen. Each assignment therefore has a
//! fencing token, the store revision that recorded it, and a save succeeds only while that token is current.
//!
//! This crate must never depend on Kubernetes objects: the caller decides who may take part ([`Access`]).
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod admission;
mod call;
mod client;
mod clock;
mod coordinator;
mod crashes;
mod cycles;
mod dispatch;
mod entity;
mod error;
mod gate;
mod history;
mod host;
mod inspect;
mod instance;
mod lease;
mod link;
mod pipe;
mod placement;
mod records;
mod registry;
mod report;
mod session;
mod shard;
mod spans;
mod state;
mod storage;
mod table;
mod ticket;
mod topics;
mod trees;
mod wire;

#[cfg(test)]
mod tests;

pub use client::{ActorRef, Actors, CALL_TIMEOUT, CALLS_WAITING_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, ShardInfo};
pub use clock::{Clock, SkippingClock};
pub use coordinator::{Access, Coordinator};
pub use entity::{
    Ask, BoxError, Context, DeclineReason, Declined, Entity, EntityOptions, EntityRef, Handle, HasMessage, HasMessages,
    MessageOf, Messages, REMEMBERED_REPLY_BYTES_MAX, RefusedKey, SavedState, UNDELIVERED_BYTES_MAX,
};
pub use error::{CallError, HostError, StateError, TopicError};
pub use gate::QUEUE_BYTES_MAX;
pub use history::begin_history;
pub use host::{BLOCK_LIMIT_DEFAULT, Host, HostConfig, LEASE_DEFAULT, LEASE_MAX, LEASE_MIN, STATE_QUOTA_DEFAULT};
pub use inspect::{
    InspectError, Inspector, Overview, PAGE_KEYS_MAX, PendingFilter, PendingPage, PendingWork, Repair, Saved,
    SavedKeys, SendStage, WorkId, WorkKind,
};
pub use instance::{Instance, STATE_BYTES_MAX};
pub use records::DATA_PREFIXES;
pub use registry::{Registrations, SHARDS_MAX, ShardOptions};
pub use report::{ActorReport, EntityFailure, FailingActor, HostProblem, HostReport, StuckActor};
pub use storage::{
    BUILT_IN, Claim, History, OutboxChanges, OutboxStorage, ReceiptRecord, ReceiptStorage, Record, Storage,
    StorageError, Swept, Wake, Write,
};
pub use topics::{EVENT_BYTES_MAX, Subscription, TOPIC_BYTES_MAX};

#[doc(hidden)]
pub mod __private {
    pub use phalanx_actors::Message;
    pub use phalanx_transport::{Protocol, Remote, RemoteActor};

    pub use crate::entity::require_transactions;

    /// Every entity lists it. With only one listed type, the compiler would take any other message for a type mismatch.
    pub enum NoMessage {}
}

/// Declares the messages that an actor accepts from other nodes, with their reply types.
///
/// Messages are identified by the names of their types, so renaming one changes the protocol. To give a message a
/// version, or to send it to several actor types, implement `Message`, `Remote` and `RemoteActor` by hand.
///
/// ```
/// # mod phalanx { pub use {phalanx_actors as actors, phalanx_sharding::remote_actor}; }
/// use phalanx::actors::{Actor, Ctx, Handler, Reply};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Add(u64);
///
/// struct Counter(u64);
/// impl Actor for Counter {}
/// phalanx::remote_actor!(Counter { Add => u64 });
///
/// impl Handler<Add> for Counter {
///     fn handle(&mut self, Add(n): Add, _: &mut Ctx<Self>) -> Reply<u64> {
///         self.0 += n;
///         self.0.into()
///     }
/// }
/// ```
#[macro_export]
macro_rules! remote_actor {
    ($actor:ident { $($message:ident => $reply:ty),* $(,)? }) => {
        impl $crate::__private::RemoteActor for $actor {
            const NAME: &'static str = stringify!($actor);

            fn protocol(_protocol: &mut $crate::__private::Protocol<Self>) {
                $(_protocol.message::<$message>();)*
            }
        }
        $(
            impl $crate::__private::Message for $message {
                type Reply = $reply;
            }

            impl $crate::__private::Remote for $message {
                const NAME: &'static str = stringify!($message);
                const NAMED_FIELDS: bool = true;
                type Reply = $reply;
            }
        )*
    };
}
