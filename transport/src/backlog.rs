//! How far the transport's thread is behind its socket.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Transport;

/// So many full reads take more packets than the socket's buffer usually holds. Whatever waited before them has been
/// read, so a socket that is merely never empty does not look further and further behind.
const READS_PER_BUFFER: u32 = 256;

/// Since when the oldest packet in the socket may have waited.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The number of consecutive reads that have left packets behind.
    full_reads: AtomicU32,
    /// When the last two runs of [`READS_PER_BUFFER`] such reads began, the earlier first.
    begun: Mutex<Option<[Instant; 2]>>,
}

impl Backlog {
    /// Records a read. One that fills all its buffers has probably left packets behind.
    pub(crate) fn note_read(&self, filled_all: bool) {
        if !filled_all {
            if self.full_reads.swap(0, Ordering::Relaxed) > 0 {
                *self.begun.lock() = None;
            }
        } else if self.full_reads.fetch_add(1, Ordering::Relaxed).is_multiple_of(READS_PER_BUFFER) {
            let now = Instant::now();
            let mut begun = self.begun.lock();
            *begun = Some([begun.map_or(now, |[_, last]| last), now]);
        }
    }

    pub(crate) fn age(&self) -> Duration {
        self.begun.lock().map_or(Duration::ZERO, |[earlier, _]| earlier.elapsed())
    }
}

impl Transport {
    /// Estimates for how long packets may have been waiting in this node's socket, or dropped by it; zero if it is empty.
    /// A failure detector should not count that time as a peer's silence.
    pub fn backlog(&self) -> Duration {
        self.node.backlog.age()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backlog_ages_until_a_read_empties_the_socket() {
        let backlog = Backlog::default();
        for _ in 0..3 {
            backlog.note_read(true);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(backlog.age(), Duration::from_secs(3));

        backlog.note_read(false);
        assert_eq!(backlog.age(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_socket_that_is_never_empty_but_read_quickly_has_a_short_backlog() {
        let backlog = Backlog::default();
        for _ in 0..10 * READS_PER_BUFFER {
            backlog.note_read(true);
            tokio::time::advance(Duration::from_millis(1)).await;
        }

        assert_eq!(backlog.age(), 2 * READS_PER_BUFFER * Duration::from_millis(1));
    }
}
