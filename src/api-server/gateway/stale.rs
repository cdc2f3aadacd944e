//! Sends clients to other servers while this one does not apply the log.
//!
//! Watches end cleanly and new ones get 503, so that clients resume them at their last revision. Each response closes
//! its connection, because a client would otherwise retry on the same one forever. Other requests are still attempted,
//! and streams into pods continue.

use futures::FutureExt;
use futures::future::BoxFuture;
use phalanx_api::Status;
use phalanx_store::{Stale, Store};

/// Returns a future that resolves when `store` becomes stale.
///
/// # Errors
/// 503 if it already is.
pub fn until_stale(store: &dyn Store) -> Result<BoxFuture<'static, ()>, Status> {
    let mut staleness = store.staleness();
    if let Some(reason) = *staleness.borrow() {
        let message =
            format!("this server cannot serve watches: {reason}; use another server, or see `phalanx status`");
        return Err(Status::service_unavailable(message, 1));
    }

    let stale = async move {
        if staleness.wait_for(Option::<Stale>::is_some).await.is_err() {
            std::future::pending().await
        }
    };
    Ok(stale.boxed())
}
