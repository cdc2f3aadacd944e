//! Durable entities: actors with async handlers, saved state and alarms.
//!
//! Implement [`Entity`] and [`Handle`], list the messages in [`handles!`], register the entity with
//! [`App::entity`](super::App::entity), and call it through [`Actors::get`]. The guide `phalanx::guide::entities` states
//! the guarantees.

pub use phalanx_sharding::{
    Actors, Ask, BoxError, CALL_TIMEOUT, CallError, Context, DeclineReason, Declined, EVENT_BYTES_MAX, Entity,
    EntityOptions, EntityRef, Handle, HasMessage, HasMessages, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, MessageOf, Messages,
    PendingFilter, PendingPage, PendingWork, QUEUE_BYTES_MAX, REMEMBERED_REPLY_BYTES_MAX, RefusedKey, Repair,
    STATE_BYTES_MAX, SavedState, SendStage, StateError, Subscription, TOPIC_BYTES_MAX, TopicError,
    UNDELIVERED_BYTES_MAX, WorkId, WorkKind, handles,
};

/// What an implementation of [`Storage`](storage::Storage) needs.
pub mod storage {
    pub use phalanx_sharding::{
        Claim, History, OutboxChanges, OutboxStorage, ReceiptRecord, ReceiptStorage, Record, Storage, StorageError,
        Swept, Wake, Write,
    };
}
