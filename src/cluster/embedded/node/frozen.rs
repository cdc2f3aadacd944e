//! The runtime of an unplugged node's tasks. They do not run, but are not dropped either, so their sockets stay open.
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;

use super::{THREADS_TIMEOUT, Threads, WORKERS};

const DROP_POLL: Duration = Duration::from_millis(1);

/// The order of the fields matters: the runtime must be shutting down before its workers are released.
pub(super) struct Frozen {
    threads: Threads,
    /// Each worker thread is blocked until its sender is dropped.
    _workers: Vec<SyncSender<()>>,
}

impl Frozen {
    /// Occupies all worker threads. Blocks.
    pub fn new(runtime: Runtime) -> Self {
        let mut workers = Vec::new();
        for _ in 0..WORKERS {
            let (release, released) = mpsc::sync_channel(0);
            let (begin, begun) = mpsc::sync_channel::<()>(0);
            runtime.spawn(async move {
                drop(begin);
                released.recv()
            });

            // A worker that a task is blocking takes its turn later.
            let _ = begun.recv_timeout(THREADS_TIMEOUT);
            workers.push(release);
        }

        Self { threads: Threads(Some(runtime)), _workers: workers }
    }

    /// Drops the tasks, and waits for that. Blocks.
    pub fn end(self) {
        let Some(metrics) = self.threads.0.as_ref().map(Runtime::metrics) else { return };
        drop(self);

        let deadline = Instant::now() + THREADS_TIMEOUT;
        while metrics.num_alive_tasks() > 0 && Instant::now() < deadline {
            std::thread::sleep(DROP_POLL);
        }
    }
}
