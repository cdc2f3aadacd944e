//! Keeps one process up to date, and takes in its reports.
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use phalanx_sys::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use super::Inner;
use super::state::Parcel;
use crate::channel::Channel;
use crate::protocol::{REPORT_BYTES_MAX, Report};

/// How often a process reports its traffic, and proves that it works.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// For how many seconds a process may leave an update unanswered. Killing it cuts its connections, so this is generous.
const SILENT_SECONDS_MAX: u32 = 20;
/// The limit of messages that are logged from one report.
const MESSAGES_MAX: usize = 256;
const MESSAGE_CHARACTERS_MAX: usize = 1_024;
/// How long a process may outlast the drain timeout. It normally ends itself, but the node does not rely on that.
const DRAIN_MARGIN: Duration = Duration::from_secs(10);

impl Inner {
    /// Runs until the connection fails.
    pub(super) async fn follow(self: &Arc<Self>, pid: u32, mut channel: Channel) -> io::Result<Infallible> {
        let mut wishes = self.wishes.subscribe();
        let mut inspect_at = Instant::now();
        let mut serving_at = Instant::now();
        loop {
            wishes.mark_unchanged();
            let is_inspection = Instant::now() >= inspect_at;
            if is_inspection {
                inspect_at = Instant::now() + INSPECTION_INTERVAL;
                match self.state.lock().drain_timeout(pid) {
                    None => serving_at = Instant::now(),
                    Some(timeout) if serving_at.elapsed() > timeout.saturating_add(DRAIN_MARGIN) => {
                        return Err(io::Error::other("it has outlasted the drain timeout"));
                    }
                    Some(_) => {}
                }
            }

            let parcel = self.state.lock().parcel(pid, is_inspection);
            if let Some(parcel) = parcel {
                self.deliver(pid, &mut channel, parcel).await?;
                continue;
            }

            tokio::select! {
                _ = wishes.changed() => {}
                () = sleep_until(inspect_at) => {}
                error = channel.ended() => return Err(error),
            }
        }
    }

    async fn deliver(self: &Arc<Self>, pid: u32, channel: &mut Channel, mut parcel: Parcel) -> io::Result<()> {
        if let Some(bytes) = parcel.update.memory_limit {
            let inner = self.clone();
            spawn_blocking(move || inner.limit_memory(pid, bytes)).await?;
        }
        for (key, object) in std::mem::take(&mut parcel.objects) {
            let text = object.map(|object| phalanx_api::typed_text(&object)).transpose()?;
            parcel.update.objects.push((key, text.map(Into::into)));
            // A large catalog must not keep the node's runtime from its other tasks.
            tokio::task::consume_budget().await;
        }

        let exchange = async {
            channel.send(&parcel.update, &parcel.files()).await?;
            channel.receive::<Report>(REPORT_BYTES_MAX).await
        };
        let (report, _) = tokio::select! {
            biased;
            received = exchange => received?,
            error = silence() => return Err(error),
        };

        self.absorb(pid, parcel.version, &report);
        // The other processes may be waiting to drain.
        if parcel.update.sockets.is_some() || !report.yielded.is_empty() {
            self.wishes.send_replace(());
        }
        Ok(())
    }

    fn absorb(&self, pid: u32, version: u64, report: &Report) {
        {
            let mut state = self.state.lock();
            state.absorb(pid, version, report);
            self.figures.count(&report.traffic, |ingress| state.has(ingress));
            self.figures.measure(&state);
        }
        self.progress.send_replace(());
        if !report.yielded.is_empty() {
            self.losses.send_replace(());
        }

        for (is_warning, message) in report.log.iter().take(MESSAGES_MAX) {
            let message = printable(message);
            if *is_warning {
                tracing::warn!(pid, "data plane: {message}");
            } else {
                tracing::info!(pid, "data plane: {message}");
            }
        }
    }

    fn limit_memory(&self, pid: u32, bytes: u64) {
        if let Some(Err(error)) = self.config.limits.as_ref().map(|limits| limits.limit(pid, bytes)) {
            tracing::warn!(%error, "the kernel cannot limit the data plane's memory; only the process itself does");
        }
    }
}

/// Counts the seconds one by one, so that a node that was frozen itself does not blame the process.
async fn silence() -> io::Error {
    for _ in 0..SILENT_SECONDS_MAX {
        sleep(Duration::from_secs(1)).await;
    }
    io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {SILENT_SECONDS_MAX} s"))
}

/// Keeps a process's text from forging lines of the node's log.
pub fn printable(text: &str) -> String {
    text.chars()
        .take(MESSAGE_CHARACTERS_MAX)
        .map(|character| if character.is_control() { ' ' } else { character })
        .collect()
}
