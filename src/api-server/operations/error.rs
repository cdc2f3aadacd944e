//! The error of an operation, in the words that both the commands and the console show.

use phalanx_api::Status;
use phalanx_sys::errors::{Cause, in_one_line};

/// kubectl's prefix for server errors. Scripts match on it.
pub const FROM_SERVER: &str = "Error from server";
/// Separates an object from its validation errors in a server message.
pub const INVALID: &str = " is invalid: ";

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The input is invalid, or the operation does not apply to the object.
    #[error("{0}")]
    Message(String),
    /// The cluster is not in the state that the operation needs, or that the user has seen.
    #[error("{0}")]
    Conflict(String),
    /// The API server rejected a request with a `Status`.
    #[error("{}", refused(reason, message))]
    Server { code: u16, reason: String, message: String },
    /// The [`Api`](crate::Api) got no response.
    #[error("{0}")]
    Client(Cause),
}

impl Error {
    /// Creates an error from text, or from another error and its causes.
    pub fn new(what: impl Into<Cause>) -> Self {
        Self::Message(in_one_line(&*what.into()))
    }

    /// The HTTP status code, if the server rejected a request.
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Server { code, .. } => Some(*code),
            _ => None,
        }
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::Message(format!("unexpected response from the server: {error}"))
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let reason = status.to_value()["reason"].as_str().unwrap_or_default().to_owned();
        Self::Server { code: status.http_code(), reason, message: status.message }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let (code, reason, message) = match error {
            Error::Message(message) => (422, "Invalid".to_owned(), message),
            Error::Conflict(message) => (409, "Conflict".to_owned(), message),
            Error::Server { code, reason, message } => (code, reason, message),
            Error::Client(cause) => return Self::service_unavailable(cause.to_string(), 1),
        };
        let reason = serde_json::from_value(reason.into()).ok();
        Self { success: false, message, reason, details: None, code, cause: None }
    }
}

/// Formats a server error as kubectl does.
pub fn refused(reason: &str, message: &str) -> String {
    match reason {
        "" => format!("{FROM_SERVER}: {message}"),
        "Unauthorized" => format!("You must be logged in to the server ({message})"),
        "Invalid" => {
            let (object, why) = message.split_once(INVALID).unwrap_or_default();
            match object.split_once(' ') {
                // A server names the group, too: `Deployment.apps "web"`.
                Some((kind, name)) if !kind.is_empty() && name.starts_with('"') => {
                    format!("The {} {name}{INVALID}{why}", kind.split('.').next().unwrap_or(kind))
                }
                // A request that is not an object has neither kind nor name.
                _ => format!("The request{INVALID}{}", message.trim_start_matches(" \"\" is invalid: ")),
            }
        }
        _ => format!("{FROM_SERVER} ({reason}): {message}"),
    }
}
