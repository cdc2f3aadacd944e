//! Exit reasons. They are plain data that can be compared, logged, serialized and sent between machines, so they must
//! never hold a pid or a reference.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The reason why an actor or a supervisor exited (the OTP exit reason).
///
/// ```
/// use phalanx_actors::Exit;
/// assert!(!Exit::Normal.is_abnormal() && !Exit::Shutdown.is_abnormal());
/// assert!(Exit::Error("disk full".into()).is_abnormal()); // a transient child is restarted after it
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// The actor finished its work (OTP `normal`).
    Normal,
    /// The actor was asked to stop, usually by its supervisor (OTP `shutdown`).
    Shutdown,
    /// The actor was killed (OTP `killed`).
    Killed,
    /// The actor panicked: in a handler, `started`, `stopping`, a future, a timer, or the `Drop` of its state.
    Panic {
        /// The panic message.
        message: String,
        /// The `file:line:column` of the panic, if known.
        location: Option<String>,
    },
    /// The actor failed with this error message.
    Error(String),
    /// The process did not exist when it was monitored or linked (OTP `noproc`).
    NoProc,
    /// The connection to the actor's node was lost (OTP `noconnection`).
    NoConnection,
    /// The actor's thread exited.
    ArbiterGone,
    /// A supervisor gave up: a child crashed more often than its restart intensity allows
    /// (OTP `reached_max_restart_intensity`).
    RestartIntensity {
        /// The id of the child that crashed last.
        child: String,
        /// The exit reason of that child.
        last: Box<Exit>,
    },
    /// A supervisor failed to start because one of its children did (OTP `failed_to_start_child`).
    StartFailed {
        /// The id of the child that failed.
        child: String,
        /// The exit reason of that child.
        reason: Box<Exit>,
    },
    /// The actor stopped gracefully for the given reason (OTP `{shutdown, Term}`). This is not abnormal.
    ShutdownWith(String),
    /// Returned from [`crate::Actor::started`] when the actor has nothing to do (OTP `ignore`). This is not a failure.
    /// A temporary child is removed; any other child stays registered but does not run.
    Ignore,
    /// The watchdog abandoned the actor's thread because an actor blocked it. See [`crate::SystemBuilder::watchdog`].
    ArbiterStuck {
        /// The path of the actor that blocked the thread. This may be the exiting actor itself.
        path: Box<str>,
        /// The type of the message that it was handling, or a description of its other activity.
        doing: Box<str>,
    },
}

impl Exit {
    /// Returns whether this reason causes a transient child to be restarted.
    ///
    /// As in OTP, `normal`, `shutdown` and `{shutdown, Term}` are not abnormal. Unlike in OTP,
    /// [`Exit::RestartIntensity`] is abnormal, so a transient subtree that gave up is restarted by its parent.
    pub fn is_abnormal(&self) -> bool {
        !matches!(self, Exit::Normal | Exit::Shutdown | Exit::ShutdownWith(_) | Exit::Ignore)
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Normal => f.write_str("normal"),
            Exit::Shutdown => f.write_str("shutdown"),
            Exit::Killed => f.write_str("killed"),
            Exit::Panic { message, location: Some(at) } => write!(f, "panic at {at}: {message}"),
            Exit::Panic { message, location: None } => write!(f, "panic: {message}"),
            Exit::Error(message) => f.write_str(message),
            Exit::NoProc => f.write_str("no such process"),
            Exit::NoConnection => f.write_str("connection to the node lost"),
            Exit::ArbiterGone => f.write_str("its thread is gone"),
            Exit::ArbiterStuck { path, doing } => {
                write!(f, "its thread is stuck: `{path}` does not return from {doing}")
            }
            Exit::RestartIntensity { child, last } => write!(f, "child `{child}` crashed too often, last: {last}"),
            Exit::StartFailed { child, reason } => write!(f, "child `{child}` failed to start: {reason}"),
            Exit::ShutdownWith(why) => write!(f, "shutdown: {why}"),
            Exit::Ignore => f.write_str("nothing to do"),
        }
    }
}

impl std::error::Error for Exit {}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size matters because the result of every `ask` can hold an `Exit`.
    #[test]
    fn exit_is_no_larger_than_its_panic_payload() {
        assert_eq!(size_of::<Exit>(), size_of::<(String, Option<String>)>());
    }
}
