//! The operations that both stores perform, each over its own protocol with one connection per server.

use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// The capacity of the event queue. A full queue applies backpressure.
pub const EVENTS_MAX: usize = 4_096;

/// A server's Raft status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The server's Raft ID.
    pub id: u64,
    pub leader: Option<u64>,
    /// The last applied log index.
    pub applied: u64,
}

/// Servers are counted from 0.
#[async_trait]
pub trait Client: Send + Sync + 'static {
    /// Writes a key; returns once a majority has it on disk.
    async fn put(&self, server: usize, key: String, value: Bytes) -> Result<(), String>;

    async fn state(&self, server: usize) -> Result<State, String>;

    /// Transfers leadership to the server with the Raft ID `to`.
    async fn hand_over(&self, leader: usize, to: u64) -> Result<(), String>;

    /// Starts `watchers` watches of one key. The receiver yields the arrival time of each event.
    async fn watch(&self, server: usize, key: String, watchers: u32) -> Result<mpsc::Receiver<Instant>, String>;
}
