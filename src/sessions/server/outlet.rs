//! Writes the feed's batches to the agents' streams, at a bounded total rate.
//!
//! Changes and snapshots have separate budgets, so that neither starves the other. Must never let one agent hold up
//! the others. Used by `feed`.
use std::io;
use std::time::Duration;

use bytes::BufMut;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::hub::{Batch, Need, Subscription};
use super::pacer::Pacer;

/// The cost of sending a batch and receiving its acknowledgment: 5,000 batches a second.
const BATCH_COST: Duration = Duration::from_micros(200);
/// The cost of a byte: 16 MB a second. Twice as much has kept a leader from hearing its quorum in time.
const BYTE_COST: Duration = Duration::from_nanos(60);
/// Frames are written, and paid for, in chunks of about this size.
const CHUNK_BYTES: usize = 64 << 10;
/// How many snapshots are sent at once. The first agents are then served early, instead of all of them late.
const SNAPSHOTS_MAX: usize = 4;
/// How long a snapshot may wait for its agent in total before the next one starts beside it.
const STALL_MAX: Duration = Duration::from_millis(200);

/// The budgets that all streams of a server share.
pub(super) struct Outlet {
    changes: Pacer,
    snapshots: Pacer,
    turns: Semaphore,
}

impl Outlet {
    pub fn new() -> Self {
        Self { changes: Pacer::default(), snapshots: Pacer::default(), turns: Semaphore::new(SNAPSHOTS_MAX) }
    }

    /// Sends batches until the subscription ends.
    pub async fn serve(&self, subscription: &Subscription, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        while let Some(need) = subscription.need().await {
            let (pacer, turn) = match need {
                Need::Changes => (&self.changes, None),
                Need::Snapshot => (&self.snapshots, self.turns.acquire().await.ok()),
            };
            pacer.admit(BATCH_COST).await;

            // Take the batch only now, so that it includes what has changed during the wait.
            if let Some(batch) = subscription.take() {
                write(&batch, stream, pacer, turn).await?;
            }
        }
        Ok(())
    }
}

async fn write(
    batch: &Batch,
    stream: &mut (impl AsyncWrite + Unpin),
    pacer: &Pacer,
    mut turn: Option<SemaphorePermit<'_>>,
) -> io::Result<()> {
    let mut next = 0;
    let mut chunk = Vec::new();
    let mut stalled = Duration::ZERO;
    loop {
        while next <= batch.frames.len() && chunk.len() < CHUNK_BYTES {
            let frame = batch.frames.get(next).unwrap_or(&batch.upto);
            chunk.put_u32(frame.len() as u32);
            chunk.put_slice(frame);
            next += 1;
        }
        pacer.charge(BYTE_COST * chunk.len() as u32);

        let started = Instant::now();
        let mut writing = std::pin::pin!(stream.write_all(&chunk));
        match timeout(STALL_MAX.saturating_sub(stalled), &mut writing).await {
            Ok(written) => written?,
            Err(_) => {
                drop(turn.take());
                writing.await?;
            }
        }
        stalled += started.elapsed();

        if next > batch.frames.len() {
            return stream.flush().await;
        }
        chunk.clear();
        pacer.admit(Duration::ZERO).await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_does_not_read_its_snapshot_loses_its_turn() {
        let outlet = Outlet::new();
        let batch = Batch { frames: [Bytes::from("object")].into(), upto: Bytes::from("upto") };
        let (mut stream, _unread) = tokio::io::duplex(1);
        let all_turns = outlet.turns.acquire_many(SNAPSHOTS_MAX as u32).await.ok();
        let start = Instant::now();

        tokio::select! {
            _ = write(&batch, &mut stream, &outlet.snapshots, all_turns) => panic!("the stream is full"),
            _ = outlet.turns.acquire() => assert!(start.elapsed() >= STALL_MAX),
        }
    }
}
