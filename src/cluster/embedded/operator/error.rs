//! The error type of an [`Operator`](super::Operator).

use std::error::Error;

use phalanx_sys::errors::in_one_line;

/// An error from an [`Operator`](super::Operator) or a [`BackupFile`](super::BackupFile).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// The name is unknown, the key has no saved state, or the send or alarm has ended.
    #[error("{0}")]
    NotFound(String),
    /// The state has changed since it was read, and was not replaced.
    #[error("{0}")]
    Changed(String),
    /// The request was rejected, and has changed nothing.
    #[error("{0}")]
    Invalid(String),
    /// The impersonated user may not do this.
    #[error("{0}")]
    Forbidden(String),
    /// The operation needs a server.
    #[error("{0} is an agent; call this on a server")]
    NotServer(String),
    /// A member or a storage did not answer. A change may have taken effect.
    #[error("{0}")]
    Unavailable(String),
    /// A backup cannot be written or restored.
    #[error("{0}")]
    Backup(String),
}

impl OperatorError {
    pub(super) fn of_request(error: kube::Error) -> Self {
        let kube::Error::Api(status) = &error else { return Self::unavailable(error) };

        let message = status.message.clone();
        match status.code {
            400 | 413 => Self::Invalid(message),
            403 => Self::Forbidden(message),
            404 => Self::NotFound(message),
            409 => Self::Changed(message),
            _ => Self::Unavailable(message),
        }
    }

    pub(super) fn invalid(error: impl Error + 'static) -> Self {
        Self::Invalid(in_one_line(&error))
    }

    pub(super) fn unavailable(error: impl Error + 'static) -> Self {
        Self::Unavailable(in_one_line(&error))
    }

    pub(super) fn backup(error: impl Error + 'static) -> Self {
        Self::Backup(in_one_line(&error))
    }
}
