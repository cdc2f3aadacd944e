//! Lets bulk work for many peers use only the time that the transport's thread has left.
//!
//! That thread serves its connections in turn, and reads its socket once in each round. If thousands have data to send,
//! a round takes so long that heartbeats wait or are dropped, and the retransmissions add to the load. So bulk work is
//! admitted in small portions, and the next one only after the thread has sent the last and emptied its socket.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::Mutex,
    task::yield_now,
    time::{sleep, timeout},
};

use crate::{Transport, backlog::Backlog};

/// The size of a portion. It takes the thread a few milliseconds.
const PORTION_BYTES: usize = 64 << 10;
/// What a message costs besides its content.
const MESSAGE_BYTES: usize = 2 << 10;
/// The longest wait for one portion, so that a flood of packets cannot stop bulk work.
const WAIT_MAX: Duration = Duration::from_millis(100);
const BACKLOG_POLL: Duration = Duration::from_millis(1);

/// The queue that all bulk work of a node shares. Cheap to clone, and does not keep the transport running. The default
/// belongs to no transport, and never waits.
#[derive(Clone, Debug, Default)]
pub struct Bulk(Option<Arc<Queue>>);

#[derive(Debug)]
struct Queue {
    driver: Handle,
    backlog: Arc<Backlog>,
    /// Fair, so callers are admitted in the order of their arrival.
    turn: Mutex<()>,
    /// What the current portion has so far.
    bytes: AtomicUsize,
}

impl Bulk {
    pub(crate) fn new(driver: Handle, backlog: Arc<Backlog>) -> Self {
        Self(Some(Arc::new(Queue { driver, backlog, turn: Mutex::default(), bytes: AtomicUsize::new(0) })))
    }

    /// Waits until the transport has time for another message. Report its size to [`Bulk::count`].
    pub async fn turn(&self) {
        let Some(queue) = &self.0 else { return };
        let _turn = queue.turn.lock().await;

        if queue.bytes.load(Ordering::Relaxed) >= PORTION_BYTES {
            let _ = timeout(WAIT_MAX, queue.caught_up()).await;
            queue.bytes.store(0, Ordering::Relaxed);
        }
        self.count(MESSAGE_BYTES);
    }

    /// Records the size of a message, which later callers of [`Bulk::turn`] wait for.
    pub fn count(&self, bytes: usize) {
        if let Some(queue) = &self.0 {
            queue.bytes.fetch_add(bytes.min(PORTION_BYTES), Ordering::Relaxed);
        }
    }
}

impl Queue {
    /// Waits until the thread has served every connection that is waiting now, and has read all packets.
    async fn caught_up(&self) {
        // A new task is behind those that other threads have woken, and by yielding it gets behind all others. It fails
        // only if the transport has stopped.
        let _ = self.driver.spawn(yield_now()).await;

        while !self.backlog.age().is_zero() {
            sleep(BACKLOG_POLL).await;
        }
    }
}

impl Transport {
    /// Returns the queue for work that goes to many peers at once and can wait. Heartbeats and requests then go first.
    pub fn bulk(&self) -> Bulk {
        self.node.bulk.clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::{runtime::Builder, time::Instant};

    use super::*;

    #[test]
    fn the_next_portion_waits_until_the_thread_has_run() {
        let runtime = || Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let driver = runtime();
        let caller = runtime();
        let _entered = caller.enter();
        let bulk = Bulk::new(driver.handle().clone(), Arc::default());

        assert!(bulk.turn().now_or_never().is_some());
        bulk.count(PORTION_BYTES);
        let mut next = Box::pin(bulk.turn());
        assert!(next.as_mut().now_or_never().is_none());

        driver.block_on(async { sleep(BACKLOG_POLL).await });
        assert!(next.as_mut().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_socket_slows_bulk_work_but_does_not_stop_it() {
        let backlog = Arc::new(Backlog::default());
        let bulk = Bulk::new(Handle::current(), backlog.clone());
        let two_portions = async || {
            let start = Instant::now();
            for _ in 0..2 * PORTION_BYTES / MESSAGE_BYTES {
                bulk.turn().await;
            }
            start.elapsed()
        };
        assert_eq!(two_portions().await, Duration::ZERO);

        backlog.note_read(true);
        sleep(BACKLOG_POLL).await;
        assert_eq!(two_portions().await, 2 * WAIT_MAX);

        backlog.note_read(false);
        assert_eq!(two_portions().await, Duration::ZERO);
    }
}
