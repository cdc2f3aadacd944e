//! The inputs (events) and outputs (actions) of the supervisor core.
//!
//! Plain data, shared by the core, its driver and the tests.

use crate::error::ChildError;
use crate::exit::Exit;
use std::sync::Arc;
use std::time::Duration;

/// Identifies a child within its supervisor. Keys increase as children are added, so key order is start order.
pub(crate) type Key = u64;
/// Identifies one incarnation of a child, so that events from an earlier incarnation can be ignored.
pub(crate) type Inc = u64;
/// Identifies the caller that waits for the result of a command. Chosen by the driver.
pub(crate) type Asker = u64;

/// An input to the core.
#[derive(Debug)]
pub(crate) enum Event<D> {
    /// The supervisor is starting and must start its initial children in order.
    Boot,
    /// A child's `started` returned successfully.
    Started {
        key: Key,
        inc: Inc,
    },
    /// A child exited for any reason, during or after its start.
    Exited {
        key: Key,
        inc: Inc,
        exit: Exit,
    },
    /// A timer set with [`Action::Timer`] fired.
    Timer(Timer),
    /// The supervisor is asked to stop with this reason.
    Stop(Exit),
    /// The supervisor is killed.
    Kill,
    StartChild {
        data: D,
        asker: Asker,
    },
    TerminateChild {
        id: Arc<str>,
        asker: Asker,
    },
    RestartChild {
        id: Arc<str>,
        asker: Asker,
    },
    DeleteChild {
        id: Arc<str>,
        asker: Asker,
    },
}

impl<D> Event<D> {
    /// Returns whether handling the event needs the current time. Commands do not.
    pub(crate) fn timed(&self) -> bool {
        match self {
            Event::Boot | Event::Started { .. } | Event::Exited { .. } | Event::Timer(_) => true,
            Event::Stop(_) | Event::Kill => true,
            Event::StartChild { .. } | Event::TerminateChild { .. } => false,
            Event::RestartChild { .. } | Event::DeleteChild { .. } => false,
        }
    }
}

/// An output of the core. The driver performs actions in order.
#[derive(Debug, PartialEq)]
pub(crate) enum Action<D> {
    /// Start an incarnation. The driver reports `Started` if the start succeeds, and eventually exactly one `Exited`.
    Start { key: Key, inc: Inc, restart: bool },
    /// Ask the child to stop.
    Stop { key: Key },
    /// Kill the child.
    Kill { key: Key },
    /// Publish that the child will be restarted after the delay.
    Restarting { key: Key, delay: Duration },
    /// Publish that the child is stopped but remains registered.
    Idle { key: Key },
    /// The child was removed from the list.
    Forget { key: Key, data: D },
    /// Deliver `Event::Timer` after this time. Zero means after all events that are already queued.
    Timer { timer: Timer, after: Duration },
    /// Reply to a command with the key of the affected child.
    Reply { asker: Asker, result: Result<Key, ChildError> },
    /// All initial children have started.
    Ready,
    /// All children have exited, and the supervisor exits too. This is the last action.
    Exit(Exit),
}

/// A restart that the core counted, for observers.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) child: Arc<str>,
    pub(crate) exit: Exit,
    /// The other children that are restarted with it.
    pub(crate) siblings: Vec<Arc<str>>,
    /// The restart exceeded the intensity, and is not made.
    pub(crate) gave_up: bool,
}

/// Timers are never canceled. The core recognizes and ignores stale ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The child's shutdown timeout expired.
    StopTimeout { key: Key, inc: Inc },
    /// The child's restart is due.
    Restart { key: Key, inc: Inc },
    /// The group's restart is due.
    Group { turn: u64 },
}
