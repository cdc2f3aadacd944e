//! Handles the signals that interrupt a command: SIGINT, SIGTERM and, on request, SIGHUP.

use crate::CliError;

/// Ctrl-C and SIGTERM, and a closed terminal where that is asked for. Made once and kept: a signal that comes while nobody listens would be
/// lost.
pub struct Interrupts {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hang_up: Option<tokio::signal::unix::Signal>,
}

impl Interrupts {
    /// From now on the two signals no longer end the process.
    pub fn listen() -> Result<Self, CliError> {
        use tokio::signal::unix::{SignalKind, signal};
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, hang_up: None })
    }

    /// A closed terminal (SIGHUP) counts, too: for commands that take back what they have made. Not with `nohup`, which has it
    /// ignored.
    pub fn or_hang_up(mut self) -> Result<Self, CliError> {
        use tokio::signal::unix::{SignalKind, signal};
        if !ignores_hang_up(&std::fs::read_to_string("/proc/self/status").unwrap_or_default()) {
            self.hang_up = Some(signal(SignalKind::hangup())?);
        }
        Ok(self)
    }

    /// Resolves at the next of them, also one that came before the call.
    pub async fn next(&mut self) {
        self.next_exit_code().await;
    }

    /// The same, with the exit code that shells expect of a program that it ends.
    pub async fn next_exit_code(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => 128 + 2,
            _ = self.terminate.recv() => 128 + 15,
            () = hung_up(&mut self.hang_up) => {
                // Shell and kernel may both tell of one closed terminal, and a second interrupt means haste.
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
