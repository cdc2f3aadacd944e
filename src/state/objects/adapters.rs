//! Queries for custom and external metrics. Autoscalers send them, and the API server forwards them to the extension
//! API server that is registered for the metrics API.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::Value;

/// The response of an extension API server, or its error. `None` if no such server is registered.
pub type Answer = Result<Option<Value>, String>;

/// Queries the registered extension API servers, with a timeout.
pub type Adapters = Arc<dyn Fn(Question) -> BoxFuture<'static, Answer> + Send + Sync>;

/// A request to a metrics API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub group: &'static str,
    /// The first of these versions that is served is used.
    pub versions: &'static [&'static str],
    /// The path below the version, with its query.
    pub path: String,
}
