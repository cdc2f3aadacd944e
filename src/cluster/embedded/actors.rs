//! Actors, and what a program needs to run them across a cluster.
//!
//! Most programs need only [`Entity`]: register it with [`App`](super::App), and call it through [`Actors`]. This
//! module also has all of `phalanx-actors`, for singletons, replicas and other actors that manage their own state.
//! Declare their messages with [`remote_actor!`].

pub use phalanx_actors::*;
pub use phalanx_sharding::{
    ActorRef, Actors, Ask, BoxError, CALL_TIMEOUT, CALLS_WAITING_MAX, CallError, Context, EVENT_BYTES_MAX, Entity,
    EntityOptions, EntityRef, Handle, HasMessage, HasMessages, Instance, KEY_BYTES_MAX, LEASE_DEFAULT, LEASE_MAX,
    LEASE_MIN, MESSAGE_BYTES_MAX, Messages, QUEUE_BYTES_MAX, REMEMBERED_REPLY_BYTES_MAX, SHARDS_MAX, STATE_BYTES_MAX,
    SavedState, ShardInfo, ShardOptions, StateError, Subscription, TOPIC_BYTES_MAX, TopicError, handles, remote_actor,
};
pub use phalanx_transport::{Protocol, Remote, RemoteActor, RemoteRef};

/// What an implementation of [`Storage`](storage::Storage) needs.
pub mod storage {
    pub use phalanx_sharding::{Claim, Record, Storage, StorageError, Wake, Write};
}
