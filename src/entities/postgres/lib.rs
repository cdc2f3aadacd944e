//! Keeps the state of entities in PostgreSQL: an implementation of [`phalanx_sharding::Storage`].
//!
//! ```text
//!  an entity's thread          the runtime that called `connect`          the server
//!
//!  storage ── request ──▶ a task ──▶ pool ──▶ connection ── one statement ──▶ phalanx_shards    the fencing tokens
//!                                                                             phalanx_entities  the records
//!                                                                             phalanx_parts     receipts, outboxes
//! ```
//! An entity's thread can block or end at any time, so it never holds a connection. Each request is one statement that
//! commits in the same round trip. `statements` explains the fencing, `history` how a failover or a restore is detected,
//! and `schema` has the tables.
//!
//! This crate must never retry a request, which its caller does, or put the URL in an error.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod connection;
mod error;
mod history;
mod pool;
mod request;
mod schema;
mod settings;
mod statements;
mod storage;

pub use error::PostgresError;
pub use storage::Postgres;
