//! The runtime of the dedicated transport thread, where no busy actor can delay a packet.

use std::{future::Future, io};

use tokio::runtime::{Handle, Runtime};

/// How many task polls pass between checks for tasks woken by other threads. With tokio's default of 31, a tell could
/// wait several milliseconds behind a bulk stream's packets.
const REMOTE_WAKES_EVERY: u32 = 2;

/// How many task polls pass between checks for I/O and timers. tokio's default is 61.
const EVENTS_EVERY: u32 = 8;

/// Wraps the runtime so that it can be dropped in async code, as when `start` fails. A plain `Runtime` panics there.
pub(super) struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    pub(super) fn new() -> io::Result<(Handle, Self)> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .global_queue_interval(REMOTE_WAKES_EVERY)
            .event_interval(EVENTS_EVERY)
            .build()?;
        Ok((runtime.handle().clone(), Self(Some(runtime))))
    }

    /// Runs until `main` completes, then drops all other tasks.
    pub(super) fn run(mut self, main: impl Future<Output = ()>) {
        if let Some(runtime) = self.0.take() {
            runtime.block_on(main);
            runtime.shutdown_background();
        }
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
