//! Writes the feed's batches to the agents' streams, at a bounded total rate, and only as fast as the transport has
//! time for them.
//!
//! Changes and snapshots have separate budgets, so that neither starves the other. Must never let one agent hold up
//! the others. Used by `feed`.
use std::io;
use std::time::Duration;

use bytes::Bytes;
use phalanx_transport::Bulk;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::hub::{Batch, Need, Subscription};
use super::pacer::Pacer;
use crate::feed::packing::{CHUNK_BYTES, joined};

/// The cost of sending a batch and receiving its acknowledgment: 5,000 batches a second.
const BATCH_COST: Duration = Duration::from_micros(200);
/// The cost of a byte: 16 MB a second.
const BYTE_COST: Duration = Duration::from_nanos(60);
/// How many snapshots are sent at once. The first agents are then served early, instead of all of them late.
const SNAPSHOTS_MAX: usize = 4;
/// How long a snapshot may wait for its agent in total before the next one starts beside it.
const STALL_MAX: Duration = Duration::from_millis(200);

/// The budgets that all streams of a server share.
pub(super) struct Outlet {
    bulk: Bulk,
    changes: Pacer,
    snapshots: Pacer,
    turns: Semaphore,
}

impl Outlet {
    pub fn new(bulk: Bulk) -> Self {
        Self { bulk, changes: Pacer::default(), snapshots: Pacer::default(), turns: Semaphore::new(SNAPSHOTS_MAX) }
    }

    /// Sends batches until the subscription ends.
    pub async fn serve(&self, subscription: &Subscription, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        while let Some(need) = subscription.need().await {
            let (pacer, turn) = match need {
                Need::Changes => (&self.changes, None),
                Need::Snapshot => (&self.snapshots, self.turns.acquire().await.ok()),
            };
            pacer.admit(BATCH_COST).await;
            self.bulk.turn().await;

            // Take the batch only now, so that it includes what has changed during the wait.
            if let Some(Batch { frames, upto }) = subscription.take() {
                let chunks = frames.chunks().chain([joined(&[upto])]);
                self.write(chunks, stream, pacer, turn).await?;
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        chunks: impl Iterator<Item = Bytes>,
        stream: &mut (impl AsyncWrite + Unpin),
        pacer: &Pacer,
        mut turn: Option<SemaphorePermit<'_>>,
    ) -> io::Result<()> {
        let mut chunks = chunks.peekable();
        let mut portion = Vec::new();
        let mut stalled = Duration::ZERO;
        loop {
            while portion.len() < CHUNK_BYTES
                && let Some(chunk) = chunks.next()
            {
                portion.extend_from_slice(&chunk);
            }
            pacer.charge(BYTE_COST * portion.len() as u32);
            self.bulk.count(portion.len());

            let started = Instant::now();
            let mut writing = std::pin::pin!(stream.write_all(&portion));
            match timeout(STALL_MAX.saturating_sub(stalled), &mut writing).await {
                Ok(written) => written?,
                Err(_) => {
                    drop(turn.take());
                    writing.await?;
                }
            }
            stalled += started.elapsed();

            if chunks.peek().is_none() {
                return stream.flush().await;
            }
            portion.clear();
            pacer.admit(Duration::ZERO).await;
            self.bulk.turn().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_does_not_read_its_snapshot_loses_its_turn() {
        let outlet = Outlet::new(Bulk::default());
        let chunks = [Bytes::from("object")].into_iter();
        let (mut stream, _unread) = tokio::io::duplex(1);
        let all_turns = outlet.turns.acquire_many(SNAPSHOTS_MAX as u32).await.ok();
        let start = Instant::now();

        tokio::select! {
            _ = outlet.write(chunks, &mut stream, &outlet.snapshots, all_turns) => panic!("the stream is full"),
            _ = outlet.turns.acquire() => assert!(start.elapsed() >= STALL_MAX),
        }
    }
}
