//! The access to a cluster that operations need.

use async_trait::async_trait;
use serde_json::Value;

use crate::Error;

/// The media type of plain JSON.
pub const JSON: &str = "application/json";
/// Maximum size of a request body, as in Kubernetes and in our API server.
const REQUEST_BYTES_MAX: usize = 3 * 1024 * 1024;

/// A request to the Kubernetes API.
pub struct Request<'a> {
    pub method: &'static str,
    /// With its query.
    pub path: &'a str,
    pub accept: &'static str,
    /// Empty without a body.
    pub media_type: &'static str,
    pub body: Vec<u8>,
}

/// The API with one user's permissions, implemented by the CLI's client and, in process, by the API server.
#[async_trait]
pub trait Api: Sync {
    /// Sends a request, and passes the server's warnings to [`Api::warn`].
    async fn send(&self, request: Request<'_>) -> Result<Value, Error>;

    /// Shows a warning to the user, or keeps it for [`Api::take_warnings`].
    fn warn(&self, text: String);

    /// Returns the warnings that were kept since the last call.
    fn take_warnings(&self) -> Vec<String>;

    /// Reads an object or a list.
    async fn get(&self, path: &str) -> Result<Value, Error> {
        self.send(Request { method: "GET", path, accept: JSON, media_type: "", body: Vec::new() }).await
    }

    /// Reads an object, if it exists.
    async fn find(&self, path: &str) -> Result<Option<Value>, Error> {
        match self.get(path).await {
            Err(Error::Server { code: 404, .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Sends a request with a JSON body.
    async fn write(&self, method: &'static str, path: &str, body: &Value) -> Result<Value, Error> {
        self.send(Request { method, path, accept: JSON, media_type: JSON, body: serde_json::to_vec(body)? }).await
    }

    /// Sends a patch of the given type.
    async fn patch(&self, path: &str, media_type: &'static str, patch: &Value) -> Result<Value, Error> {
        self.send(Request { method: "PATCH", path, accept: JSON, media_type, body: serde_json::to_vec(patch)? }).await
    }
}

/// Rejects a body that the API server would not accept.
pub fn check_size(body: &[u8]) -> Result<(), Error> {
    if body.len() <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let message = format!("request too large: the API accepts at most {} MiB", REQUEST_BYTES_MAX >> 20);
    Err(Error::Server { code: 413, reason: "RequestEntityTooLarge".into(), message })
}

/// The text of a `Warning: 299 - "text"` header (RFC 7234, section 5.5).
pub fn warning_text(header: &str) -> Option<String> {
    let quoted = header.splitn(3, ' ').nth(2)?;
    let inner = quoted.trim().strip_prefix('"')?.strip_suffix('"')?;
    Some(inner.replace("\\\"", "\"").replace("\\\\", "\\"))
}
