//! Actors, and what a program needs to run them across a cluster.
//!
//! Most programs need only [`entities`](super::entities). This module has all of `phalanx-actors`, for singletons,
//! replicas and other actors that manage their own state. Declare an actor's messages with [`remote_actor!`], register
//! it with [`App`](super::App), and call it through [`Actors`].

pub use phalanx_actors::*;
pub use phalanx_sharding::{
    ActorRef, Actors, CALL_TIMEOUT, CALLS_WAITING_MAX, CallError, Instance, KEY_BYTES_MAX, LEASE_DEFAULT, LEASE_MAX,
    LEASE_MIN, SHARDS_MAX, STATE_BYTES_MAX, ShardInfo, ShardOptions, StateError, remote_actor,
};
pub use phalanx_transport::{Protocol, Remote, RemoteActor, RemoteRef};
