//! The protocol between the agent and a shim: the files in a container's state directory and the messages on its
//! socket.
//!
//! ```text
//! <dir>/spec.json    the ContainerSpec, written by the agent before the shim starts
//!       lock         held (flock) by the living shim
//!       shim.sock    the shim's socket: JSON requests and answers, one per line
//!       state.json   the PIDs, written by the shim before it starts the container and again once that runs
//!       session-*    the leaders of separate sessions: programs with a terminal, and exec'd commands
//!       exit.json    the ExitStatus, written once by the shim, or by the agent when the shim was killed
//! ```
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::ExitStatus;
#[doc(hidden)]
pub use crate::shim::files::*;

pub const STATE_FILE: &str = "state.json";

/// A longer request closes the connection.
pub const REQUEST_BYTES_MAX: usize = 4096;
/// Connections beyond this number are closed immediately.
pub const CLIENTS_MAX: usize = 32;
/// The maximum number of attached clients.
pub const ATTACHED_MAX: usize = 32;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    Status,
    /// Sends a signal to the container's process group.
    Signal {
        signal: i32,
    },
    /// Sends SIGKILL to every process that the container started.
    Kill,
    /// Answered when the container has exited.
    Wait,
    /// Switches the connection to the container's streams; see `runtime::attach`.
    Attach {
        stdin: bool,
    },
    /// Kills the container and stops the shim.
    Shutdown,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    Done,
    Running(State),
    Exited(ExitStatus),
    /// The connection carries frames from here on.
    Attached {
        /// Whether what the client sends as stdin reaches the container.
        stdin: bool,
        tty: bool,
    },
    Error(String),
}

/// The processes of a container and its shim. Start times guard against PID reuse.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub shim_pid: i32,
    /// In clock ticks since boot, `/proc/<pid>/stat` field 22.
    pub shim_start_ticks: u64,
    /// The main process. It leads its own process group in the shim's session, or its own session if it has a terminal.
    /// 0 if the shim has not recorded it yet, because the shim is about to start it or was killed meanwhile.
    pub pid: i32,
    /// The start time of the main process. No process of the container is older.
    pub start_ticks: u64,
    pub boot_id: String,
    #[serde(with = "crate::rfc3339")]
    pub started_at: Timestamp,
}

impl State {
    /// The main process, where it is known.
    pub fn main(&self) -> Option<u32> {
        u32::try_from(self.pid).ok().filter(|pid| *pid > 0)
    }
}

/// The one message that the shim prints to stdout at startup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Started {
    Running(State),
    Failed(ExitStatus),
}
