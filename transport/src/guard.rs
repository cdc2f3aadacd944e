//! Wrappers for running a handler: one enters the message's trace, and one turns a panic into a failure of that message
//! only.

use std::{any::Any, future::Future, panic::AssertUnwindSafe};

use futures::FutureExt;
use phalanx_actors::Trace;

use crate::registry::Failure;

/// Runs a handler in the sender's span, if there is one.
pub(crate) async fn traced<F: Future>(trace: Option<&str>, handling: F) -> F::Output {
    match trace.and_then(|trace| trace.parse::<Trace>().ok()) {
        Some(trace) => trace.scope_async(handling).await,
        None => handling.await,
    }
}

/// Runs a handler and converts its panic into a failure.
pub(crate) async fn guarded<T, F: Future<Output = Result<T, Failure>>>(
    handler: impl FnOnce() -> F,
) -> Result<T, Failure> {
    let handling = async { handler().await };
    AssertUnwindSafe(handling).catch_unwind().await.unwrap_or_else(|panic| Err(panicked(&*panic)))
}

/// Logs a handler's panic and returns the failure for the sender.
pub(crate) fn panicked(panic: &(dyn Any + Send)) -> Failure {
    let message = panic
        .downcast_ref::<&str>()
        .map(|s| (*s).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".into());
    tracing::error!("a handler panicked: {message}");
    Failure::Failed(format!("the handler panicked: {message}"))
}
