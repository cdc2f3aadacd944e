//! What goes wrong in the processes that make pods and containers, with its causes. It stays whole until it leaves its process; there
//! [`in_one_line`](phalanx_sys::errors::in_one_line) makes text of it.
use std::error::Error;
use std::io;

use nix::errno::Errno;

use crate::RuntimeError;

/// Any error.
pub type Cause = Box<dyn Error + Send + Sync>;

/// Why something cannot be done for a pod.
#[derive(Debug, thiserror::Error)]
pub enum OciError {
    /// What was tried.
    #[error("{what}")]
    Tried { what: String, source: Cause },
    /// What is wrong, as a sentence.
    #[error("{0}")]
    Said(String),
    /// A program is there, and cannot be executed, as a sentence.
    #[error("{0}")]
    NotExecutable(String),
    /// The kernel refuses, in its words without its number.
    #[error("{}", .0.desc())]
    Kernel(Errno),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Mount(#[from] RuntimeError),
}

impl From<Errno> for OciError {
    fn from(errno: Errno) -> Self {
        Self::Kernel(errno)
    }
}

impl From<String> for OciError {
    fn from(what: String) -> Self {
        Self::Said(what)
    }
}

impl From<&str> for OciError {
    fn from(what: &str) -> Self {
        Self::Said(what.to_owned())
    }
}

/// Says what was being done when something went wrong.
pub trait Doing<T> {
    fn doing<S: Into<String>>(self, what: impl FnOnce() -> S) -> Result<T, OciError>;
}

impl<T, E: Into<Cause>> Doing<T> for Result<T, E> {
    fn doing<S: Into<String>>(self, what: impl FnOnce() -> S) -> Result<T, OciError> {
        self.map_err(|error| {
            let source = error.into().downcast().map_or_else(|other| other, |errno| OciError::Kernel(*errno).into());
            OciError::Tried { what: what().into(), source }
        })
    }
}

#[cfg(test)]
mod tests {
    use phalanx_sys::errors::in_one_line;

    use super::*;

    #[test]
    fn each_cause_is_said_once_and_in_words() {
        let refused: Result<(), OciError> = Err(Errno::EPERM).doing(|| "cannot mount /a");
        let all = refused.doing(|| "cannot make the pod's namespaces").unwrap_err();
        assert_eq!(all.to_string(), "cannot make the pod's namespaces");
        assert_eq!(in_one_line(&all), "cannot make the pod's namespaces: cannot mount /a: Operation not permitted");
    }
}
