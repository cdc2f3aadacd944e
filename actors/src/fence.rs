//! [`Fence`]: a condition that is checked before every callback of a subtree's actors.
//!
//! A kill arrives too late for a process that was frozen: on resuming, an actor's overdue timer and the timer that
//! kills it are both ready. So the actor itself must check its right to run.

use std::fmt;
use std::task::Waker;

/// The right of a subtree to run, such as a lease. See [`SupervisorSpec::fence`](crate::SupervisorSpec::fence).
pub trait Fence: fmt::Debug + Send + Sync + 'static {
    /// Returns whether actors may run now. It is called before each callback, so it must be fast.
    fn is_open(&self) -> bool;

    /// Wakes `waker` once the fence is open, which may be at once.
    fn wake_when_open(&self, waker: &Waker);
}
