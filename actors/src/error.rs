//! Error types, one per operation. Messages are meant for people and do not repeat their source error.
//!
//! Returned by [`crate::Ref`], [`crate::SupervisorRef`] and [`crate::System`]. They never expose an actor's internals.

use crate::exit::Exit;
use crate::pid::Pid;

/// A message could not be put into a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The mailbox is at capacity, and the message was not queued.
    #[error("the mailbox is full")]
    Full,
    /// The actor has exited or is exiting.
    #[error("the actor has exited")]
    Closed,
    /// No actor is currently running at this path.
    #[error("no running actor has this name")]
    NoProc,
}

/// An `ask` got no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// No actor is currently running at this path, or the actor had already exited.
    #[error("no such actor")]
    NoProc,
    /// The actor exited before it replied. It may or may not have seen the message.
    #[error("the actor exited before it replied: {0}")]
    Exited(Exit),
    /// The actor dropped its [`crate::Replier`].
    #[error("the actor dropped the request without replying")]
    NoReply,
    /// The deadline passed. A handler that has started runs to completion; a request that is still queued is not
    /// handled.
    #[error("no reply before the deadline")]
    Timeout,
    /// The mailbox is full, and its policy is [`crate::Overflow::Fail`].
    #[error("the mailbox is full")]
    Full,
    /// The request was dropped from a full mailbox to admit a newer message. See [`crate::Overflow::DropOldest`].
    #[error("the request was dropped from a full mailbox to make room for a newer message")]
    Dropped,
}

/// A supervisor could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// A process is already running at this path.
    #[error("`{0}` is already running")]
    AlreadyRunning(String),
    /// The supervisor exited during its start. The children that had started were stopped in reverse order.
    #[error("start failed: {0}")]
    Failed(Exit),
    /// The system is shut down.
    #[error("the actor system is shut down")]
    SystemDown,
}

/// A command to a supervisor failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChildError {
    /// A child with this id is already running (OTP `already_started`).
    #[error("a child with this id is already running")]
    AlreadyStarted,
    /// A child with this id exists but is not running (OTP `already_present`).
    #[error("a child with this id is already present; restart or delete it")]
    AlreadyPresent,
    /// There is no child with this id (OTP `not_found`).
    #[error("no child with this id")]
    NotFound,
    /// The child is running, so it cannot be restarted or deleted (OTP `running`).
    #[error("the child is running")]
    Running,
    /// The child is about to be restarted (OTP `restarting`).
    #[error("the child is being restarted")]
    Restarting,
    /// The child exited before its start completed.
    #[error("the child failed to start: {0}")]
    StartFailed(Exit),
    /// The specification is inconsistent, or conflicts with the supervisor's (OTP `bad_combination`).
    #[error("{0}")]
    BadCombination(&'static str),
    /// Another command stopped the child before its start completed.
    #[error("the child was stopped before it finished starting")]
    Stopped,
    /// The supervisor has exited or is exiting.
    #[error("the supervisor has exited")]
    SupervisorDown,
}

/// An actor could not join a group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The actor has already exited.
    #[error("{0} has exited and cannot join a group")]
    Ended(Pid),
}

/// An actor system could not be built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The operating system could not create a thread.
    #[error("cannot start the arbiter thread `{name}`")]
    Thread {
        /// The name of the thread.
        name: String,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// A local system must be built inside a tokio `LocalSet`.
    #[error("a local actor system must be built inside a tokio LocalSet")]
    NoLocalSet,
}
