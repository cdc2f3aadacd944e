//! Handles the signals that interrupt a command: SIGINT, SIGTERM and, on request, SIGHUP.

use crate::CliError;

/// Listens for Ctrl-C, SIGTERM and optionally SIGHUP. Create it once and keep it, so that no signal is missed.
pub struct Interrupts {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hang_up: Option<tokio::signal::unix::Signal>,
}

impl Interrupts {
    /// Installs the handlers. From now on, SIGINT and SIGTERM no longer terminate the process.
    pub fn listen() -> Result<Self, CliError> {
        use tokio::signal::unix::{SignalKind, signal};
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, hang_up: None })
    }

    /// Also listens for SIGHUP (a closed terminal), unless it is ignored, as under `nohup`. For commands that clean up
    /// after themselves.
    pub fn or_hang_up(mut self) -> Result<Self, CliError> {
        use tokio::signal::unix::{SignalKind, signal};
        if !ignores_hang_up(&std::fs::read_to_string("/proc/self/status").unwrap_or_default()) {
            self.hang_up = Some(signal(SignalKind::hangup())?);
        }
        Ok(self)
    }

    /// Resolves on the next signal, including one that arrived before the call.
    pub async fn next(&mut self) {
        self.next_exit_code().await;
    }

    /// Like [`Self::next`], but returns the conventional exit code for the signal.
    pub async fn next_exit_code(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => 128 + 2,
            _ = self.terminate.recv() => 128 + 15,
            () = hung_up(&mut self.hang_up) => {
                // Both the shell and the kernel may send SIGHUP, and a second interrupt would skip graceful shutdown.
                self.hang_up = None;
                128 + 1
            }
        }
    }
}

async fn hung_up(signal: &mut Option<tokio::signal::unix::Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}

/// Whether a process ignores SIGHUP, by its `/proc/PID/status`.
fn ignores_hang_up(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_seen_in_the_mask_of_ignored_signals() {
        assert!(ignores_hang_up("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hang_up("SigBlk:\t0000000000000001\nSigIgn:\t0000000000001000\n"));
        assert!(!ignores_hang_up(""));
    }
}
