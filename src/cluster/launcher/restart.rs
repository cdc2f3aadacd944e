//! Restarts a node of `phalanx up` that has given up.
//!
//! No process stays behind to supervise the nodes of `up --detach`. Instead, a node that has given up starts its successor just before it exits: the
//! same command, which waits for that exit and for a back-off. A node that was killed or stopped starts no successor. A waiting successor has the
//! node's command line, so `chaos kill`, `chaos stop` and `down` find and end it. A successor that fails to start is not retried.

use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use phalanx_node::crash_loop::{CrashLoopTimes, backoff};
use phalanx_sys::{open_files, priority};
use rustix::process::Pid;

use crate::layout::NodeDir;
use crate::member::MemberError;

/// The first restart is immediate, later ones wait twice as long each time. Embedded nodes use the same back-off.
pub(crate) const BACKOFF: CrashLoopTimes = CrashLoopTimes {
    step: Duration::from_secs(1),
    max: Duration::from_secs(60),
    reset_after: Duration::from_secs(600),
};
/// Set in a successor: `PID,RESTARTS`, the process id of its predecessor and the number of earlier restarts.
const PREDECESSOR_ENV: &str = "PHALANX_PREDECESSOR";
const EXIT_POLL: Duration = Duration::from_millis(10);

/// The restart history of this process.
#[derive(Debug)]
pub struct Restarts {
    count: u32,
    started: Instant,
}

impl Restarts {
    /// In a successor, waits for the predecessor's exit and for the back-off; otherwise returns at once. Returns `None` if the node's directory was
    /// deleted in the meantime, in which case the node must not start.
    pub async fn wait(dir: &NodeDir) -> Option<Self> {
        let Some((predecessor, count)) = std::env::var(PREDECESSOR_ENV).ok().as_deref().and_then(parse) else {
            return Some(Self { count: 0, started: Instant::now() });
        };
        while parent_id() == predecessor {
            tokio::time::sleep(EXIT_POLL).await;
        }
        let delay = backoff(BACKOFF).delay(count, 0.0);
        tracing::warn!(?delay, "restarting the node after its failure");
        tokio::time::sleep(delay).await;
        dir.0.exists().then(|| Self { count: count.saturating_add(1), started: Instant::now() })
    }

    /// Starts a successor from `program` if a restart can repair `failure`. The caller must exit next.
    pub fn after(&self, failure: &MemberError, program: &Path) {
        if !matches!(failure, MemberError::Crashed { .. } | MemberError::GaveUp { .. }) {
            return;
        }
        let count = if self.started.elapsed() < BACKOFF.reset_after { self.count } else { 0 };
        let mut arguments = std::env::args_os();
        let mut command = Command::new(program);
        command.arg0(arguments.next().unwrap_or_default()).args(arguments).stdin(Stdio::null()).stdout(Stdio::null());
        // The node is a member by now, and its join token may have expired.
        command.env_remove("PHALANX_JOIN").env(PREDECESSOR_ENV, format!("{},{count}", std::process::id()));
        // The successor must begin with the limits that this process began with.
        open_files::lower();
        match command.spawn() {
            Ok(successor) => priority::give_up(Pid::from_child(&successor)),
            Err(error) => tracing::error!(%error, "cannot restart the node; start it with `phalanx chaos start`"),
        }
    }
}

fn parse(text: &str) -> Option<(u32, u32)> {
    let (pid, count) = text.split_once(',')?;
    pid.parse().ok().zip(count.parse().ok())
}
