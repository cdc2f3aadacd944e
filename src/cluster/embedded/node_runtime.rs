//! The tokio runtime of a member's node, on which the program's load cannot delay Raft or a lease.
//!
//! A runtime cannot wait for its threads from async code, so a plain thread owns it. That thread shuts it down when the
//! last [`KeepAlive`] is dropped, which also ends whatever a failed or canceled start has left.

use std::cell::Cell;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::dispatcher::{self, DefaultGuard};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Instrument};

/// The bounds of the number of worker threads, which is otherwise the number of CPUs.
const WORKERS_MIN: usize = 2;
const WORKERS_MAX: usize = 8;
/// How long a shutdown waits for blocking calls, such as a DNS lookup.
const THREADS_TIMEOUT: Duration = Duration::from_secs(1);

thread_local! {
    static SUBSCRIBER: Cell<Option<DefaultGuard>> = const { Cell::new(None) };
}

/// A handle to the runtime. It does not keep the runtime running.
#[derive(Clone)]
pub(super) struct NodeRuntime {
    handle: Handle,
    ended: CancellationToken,
}

/// Keeps a [`NodeRuntime`] running.
#[derive(Clone)]
pub(super) struct KeepAlive {
    _owner: mpsc::Sender<Runtime>,
}

impl NodeRuntime {
    /// Starts the threads, which log to the caller's tracing subscriber. `release` is called when they have ended.
    pub fn start(name: &str, release: impl FnOnce() + Send + 'static) -> io::Result<(Self, KeepAlive)> {
        let ended = CancellationToken::new();
        let on_end = ended.clone().drop_guard();
        let (owner, inbox) = mpsc::channel::<Runtime>();
        std::thread::Builder::new().name(format!("{name}-owner")).spawn(move || {
            if let Ok(runtime) = inbox.recv() {
                // Nothing more is sent, so this returns when the last sender is dropped.
                let _ = inbox.recv();
                runtime.shutdown_timeout(THREADS_TIMEOUT);
            }
            release();
            drop(on_end);
        })?;

        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(cpus.clamp(WORKERS_MIN, WORKERS_MAX)).thread_name(name).enable_all();

        // Without a subscriber, the threads must still see a global one that is installed later.
        let subscriber = dispatcher::get_default(Dispatch::clone);
        if !subscriber.is::<NoSubscriber>() {
            builder.on_thread_start(move || SUBSCRIBER.set(Some(dispatcher::set_default(&subscriber))));
            builder.on_thread_stop(|| SUBSCRIBER.set(None));
        }

        let runtime = builder.build()?;
        let handle = runtime.handle().clone();
        owner.send(runtime).expect("invariant: the thread waits for the runtime");
        Ok((Self { handle, ended }, KeepAlive { _owner: owner }))
    }

    /// Runs `work` on the runtime, until it completes or this future is dropped. Returns `None` if the runtime ends
    /// first.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        match AbortOnDropHandle::new(self.handle.spawn(work.in_current_span())).await {
            Ok(done) => Some(done),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => None,
        }
    }

    /// Resolves when all tasks have been dropped, and `release` has returned.
    pub async fn ended(&self) {
        self.ended.cancelled().await;
    }
}
