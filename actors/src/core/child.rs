//! The core's record of one child: its specification and its lifecycle state.
//!
//! State transitions belong to the supervisor. The record is kept small because there may be one per pod.

use super::backoff::Attempts;
use super::event::{Asker, Inc};
use crate::exit::Exit;
use crate::spec::Policy;
use std::sync::Arc;
use std::time::Duration;

/// The parts of a child's specification that the core needs. The driver owns the specification.
pub(crate) trait Spec {
    /// The child's id, unique among its siblings.
    fn id(&self) -> &Arc<str>;
    fn policy(&self) -> &Policy;
}

/// The lifecycle state of a child.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ChildState {
    /// Registered but not running, with no start pending.
    Idle,
    /// Will be started by the current operation.
    Queued,
    Starting(Why),
    Running {
        /// The supervisor's time, in nanoseconds. A `u64` is half the size of a `Duration`.
        since_ns: u64,
    },
    /// Was asked to stop or was killed, and has not exited yet.
    Stopping {
        forget: bool,
    },
    /// Exited during an operation. The exit is handled when the operation ends.
    Dead {
        exit: Box<Exit>,
    },
    /// Waiting for its restart timer. The retry of a `failed` restart is counted when the timer fires; other restarts
    /// were counted earlier.
    Waiting {
        failed: Option<Box<Exit>>,
    },
}

/// Why a child is being started.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Why {
    /// As part of the current operation.
    Op,
    /// After its own crash.
    Restart,
    /// `start_child`.
    New(Asker),
    /// `restart_child`.
    Again(Asker),
}

#[derive(Debug)]
pub(crate) struct Child<D> {
    pub(crate) data: D,
    pub(crate) state: ChildState,
    pub(crate) inc: Inc,
    pub(crate) attempts: Attempts,
}

impl ChildState {
    /// Returns the state of a child that finished starting at `now`.
    pub(crate) fn running(now: Duration) -> Self {
        ChildState::Running { since_ns: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX) }
    }
}

impl<D> Child<D> {
    pub(crate) fn new(data: D, state: ChildState) -> Self {
        Child { data, state, inc: 0, attempts: Attempts::default() }
    }

    /// Returns whether the child is waiting for a restart or is being restarted.
    pub(crate) fn restarting(&self) -> bool {
        match self.state {
            ChildState::Queued | ChildState::Dead { .. } | ChildState::Waiting { .. } => true,
            ChildState::Starting(why) => why == Why::Restart,
            ChildState::Idle | ChildState::Running { .. } | ChildState::Stopping { .. } => false,
        }
    }

    /// Returns whether an incarnation of the child exists.
    pub(crate) fn alive(&self) -> bool {
        matches!(self.state, ChildState::Starting(_) | ChildState::Running { .. } | ChildState::Stopping { .. })
    }
}
