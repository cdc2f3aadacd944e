//! The error type of an embedded member.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use phalanx_sys::errors::in_one_line;

use crate::member::MemberError as NodeError;

/// An error from a [`Member`](super::Member). It displays as a single line that includes its causes.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// A setting is missing or invalid, or the settings cannot be read.
    #[error("{0}")]
    Invalid(String),
    /// An address cannot be bound.
    #[error("cannot listen on {address}: {source}; choose another with the setting `{setting}`")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The name of the setting.
        setting: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The node did not start, for example because its directory is unusable or the cluster rejected its join.
    #[error("the member did not start: {}", in_one_line(&**.0))]
    Start(Box<dyn Error + Send + Sync>),
    /// The member was not ready within its start timeout.
    #[error("the member was not ready within {after:?}; it was waiting for {waiting_for}")]
    TimedOut {
        /// The start timeout.
        after: Duration,
        /// The missing peers with the reason for each, or another unmet condition.
        waiting_for: String,
    },
    /// The [`App`](super::App) is invalid, or the API rejected an object that it declares.
    #[error("cannot install the app: {0}")]
    App(String),
    /// The operation needs a server.
    #[error("{0} is an agent; call this on a server")]
    NotServer(String),
    /// The cluster did not complete a request, most likely because it has no quorum.
    #[error("the request failed: {0}")]
    Unavailable(String),
    /// The member has stopped by itself. Holds the reason.
    #[error("{0}")]
    Failed(String),
}

impl MemberError {
    pub(super) fn of_start(error: NodeError) -> Self {
        match error {
            NodeError::Listen { addr, source, flag, .. } => {
                Self::Listen { address: addr, setting: if flag == "--api" { "api" } else { "listen" }, source }
            }
            other => Self::Start(Box::new(other)),
        }
    }
}
