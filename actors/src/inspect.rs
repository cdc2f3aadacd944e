//! Snapshots of the supervision tree, and the events that describe its changes.
//!
//! These types are plain data, so holding one never blocks or retains an actor.

use crate::exit::Exit;
use crate::pid::Pid;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How many tree events a subscriber may lag behind. A subscriber that lags further receives the number of events it
/// lost.
pub const TREE_EVENTS: usize = 4_096;

/// How many past exits are kept for each path.
pub const LAST_EXITS: usize = 5;

/// The kind of a node in the tree (OTP `type`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// An actor.
    Worker,
    /// A supervisor.
    Supervisor,
}

/// The lifecycle state of a node in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// An actor's `started` has not returned yet, or a supervisor's initial children have not all started.
    Starting,
    /// Started and running.
    Running,
    /// Exited and waiting to be restarted.
    Restarting {
        /// Milliseconds until the restart.
        in_ms: u64,
    },
    /// Asked to stop, and not yet exited.
    Stopping,
    /// Exited and still registered with its supervisor, which will not restart it automatically.
    Stopped,
}

/// One node of the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorInfo {
    /// The ids from the top-level supervisor down to this node, joined by `/`.
    pub path: String,
    /// Actor or supervisor.
    pub kind: Kind,
    /// The Rust type of an actor, or the strategy of a supervisor.
    pub type_name: String,
    /// The lifecycle state.
    pub state: State,
    /// The id of the current incarnation, or `None` if none is running.
    pub id: Option<u64>,
    /// Milliseconds since the current incarnation started, or 0 if none is running.
    pub uptime_ms: u64,
    /// How many times its supervisor has restarted it.
    pub restarts: u32,
    /// The exit reason of the last incarnation.
    pub last_exit: Option<Exit>,
    /// The number of messages in the mailbox.
    pub queue_len: usize,
    /// The capacity of the mailbox. 0 for a supervisor.
    pub queue_max: usize,
    /// The number of messages that the current incarnation has handled.
    pub messages: u64,
    /// The number of messages that were accepted but never handled, over all incarnations. These were queued when an
    /// incarnation exited, displaced by newer ones ([`crate::Overflow::DropOldest`]), or canceled by their callers.
    #[serde(default)]
    pub dropped: u64,
    /// The most recent exits, newest first. At most [`LAST_EXITS`].
    #[serde(default)]
    pub last_exits: Vec<PastExit>,
    /// The age of the oldest queued message, in milliseconds. Only messages sent while an observer exists are timed.
    #[serde(default)]
    pub queue_oldest_ms: Option<u64>,
    /// Statistics per message type, busiest first, collected while an observer exists. See [`crate::System::observe`].
    #[serde(default)]
    pub by_message: Vec<MessageInfo>,
    /// What the actor is executing right now, or `None` if its code is not running.
    #[serde(default)]
    pub current: Option<Current>,
    /// What an earlier incarnation is still executing on an abandoned thread. See [`crate::SystemBuilder::watchdog`].
    #[serde(default)]
    pub stuck: Option<Current>,
}

/// The exit of an earlier incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastExit {
    /// The id of the incarnation.
    pub id: u64,
    /// The exit reason. A panic includes its source location.
    pub exit: Exit,
    /// Milliseconds since the exit.
    pub ago_ms: u64,
}

/// An actor's statistics for one message type, collected while an observer exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageInfo {
    /// The Rust type of the message, or a description of other work. Tasks, timers and streams share one entry.
    pub name: String,
    /// The number of messages handled.
    pub count: u64,
    /// The total time in handlers, in microseconds.
    pub busy_us: u64,
    /// The longest time in one handler, in microseconds.
    pub longest_us: u64,
    /// The total time that the messages waited in the mailbox, in microseconds.
    pub waited_us: u64,
}

/// What an actor is executing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Current {
    /// The type of the message being handled, or a description of other work.
    pub doing: String,
    /// How long this has been running, in milliseconds, as measured by the watchdog. 0 without a watchdog.
    pub for_ms: u64,
}

/// Converts to whole milliseconds.
pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A snapshot of an arbiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArbiterInfo {
    /// Whether the thread accepts new actors.
    pub alive: bool,
    /// Incremented on each entry into actor code and each return from it, so it is odd while actor code runs.
    pub turns: u64,
    /// The id of the incarnation that is running.
    pub running: Option<u64>,
}

/// A change in the tree. A subscriber that lags by more than [`TREE_EVENTS`] receives the number of events it lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeEvent {
    /// An incarnation has started.
    Started {
        /// The path in the tree.
        path: String,
        /// The incarnation.
        pid: Pid,
    },
    /// An incarnation has exited.
    Exited {
        /// The path in the tree.
        path: String,
        /// The incarnation.
        pid: Pid,
        /// The exit reason.
        exit: Exit,
    },
    /// A child will be restarted.
    Restarting {
        /// The path in the tree.
        path: String,
        /// Milliseconds until the restart.
        in_ms: u64,
        /// The number of earlier restarts.
        restarts: u32,
    },
    /// A child is not running, and its supervisor will not restart it automatically.
    Stopped {
        /// The path in the tree.
        path: String,
    },
    /// An actor is blocking its thread. All actors on that thread will exit with [`Exit::ArbiterStuck`].
    Stuck {
        /// The path in the tree.
        path: String,
        /// The incarnation.
        pid: Pid,
        /// The type of the message being handled, or a description of other work.
        doing: String,
        /// How long it has been blocking, in milliseconds.
        for_ms: u64,
    },
}

impl TreeEvent {
    /// Returns the path that the event refers to.
    pub fn path(&self) -> &str {
        match self {
            TreeEvent::Started { path, .. }
            | TreeEvent::Exited { path, .. }
            | TreeEvent::Restarting { path, .. }
            | TreeEvent::Stopped { path }
            | TreeEvent::Stuck { path, .. } => path,
        }
    }
}
