//! The error type of the processes that create pods and containers. An error keeps its chain of causes until it leaves
//! the process, where [`in_one_line`] converts it to text.
use std::error::Error;
use std::io;

use nix::errno::Errno;
use phalanx_api::cause;
use phalanx_sys::errors::in_one_line;

use crate::RuntimeError;
use crate::capabilities::CapabilityError;

/// Any error.
pub type Cause = Box<dyn Error + Send + Sync>;

/// A failed operation on a pod or container.
#[derive(Debug, thiserror::Error)]
pub enum OciError {
    /// An operation and the cause of its failure.
    #[error("{what}")]
    Operation { what: String, source: Cause },
    /// A plain message.
    #[error("{0}")]
    Message(String),
    /// A program, or something that it needs, does not exist.
    #[error("{0}")]
    NotFound(String, Option<cause::Cause>),
    /// A program exists but cannot be executed.
    #[error("{0}")]
    NotExecutable(String, Option<cause::Cause>),
    /// A system call failed. Displays the description without the error number.
    #[error("{}", .0.desc())]
    Kernel(Errno),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Capability(#[from] CapabilityError),
    #[error(transparent)]
    Mount(#[from] RuntimeError),
}

impl OciError {
    /// The message for a container's status, which is marked with the type of the failure.
    pub fn marked_message(&self) -> String {
        let cause = match self {
            Self::NotFound(_, cause) | Self::NotExecutable(_, cause) => *cause,
            _ => None,
        };
        cause::Cause::mark_if_known(cause, &in_one_line(self))
    }
}

impl From<Errno> for OciError {
    fn from(errno: Errno) -> Self {
        Self::Kernel(errno)
    }
}

impl From<String> for OciError {
    fn from(what: String) -> Self {
        Self::Message(what)
    }
}

impl From<&str> for OciError {
    fn from(what: &str) -> Self {
        Self::Message(what.to_owned())
    }
}

/// Adds the attempted operation to an error as context.
pub trait Context<T> {
    fn context<S: Into<String>>(self, what: impl FnOnce() -> S) -> Result<T, OciError>;
}

impl<T, E: Into<Cause>> Context<T> for Result<T, E> {
    fn context<S: Into<String>>(self, what: impl FnOnce() -> S) -> Result<T, OciError> {
        self.map_err(|error| {
            let source = error.into().downcast().map_or_else(|other| other, |errno| OciError::Kernel(*errno).into());
            OciError::Operation { what: what().into(), source }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_printed_once_as_readable_text() {
        let refused: Result<(), OciError> = Err(Errno::EPERM).context(|| "cannot mount /a");
        let all = refused.context(|| "cannot create the pod's namespaces").unwrap_err();
        assert_eq!(all.to_string(), "cannot create the pod's namespaces");
        assert_eq!(in_one_line(&all), "cannot create the pod's namespaces: cannot mount /a: Operation not permitted");
    }
}
