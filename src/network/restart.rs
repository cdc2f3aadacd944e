//! Restarts the accept loop of a data-plane listener in place.
//!
//! These listeners come and go with Services and Ingresses, and deliberately outlive a restart of the actor that opened them. So they cannot be its
//! children.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;

const DELAY: Duration = Duration::from_millis(100);

/// Runs the future that `make` creates until it completes, and creates a new one after each panic.
pub(crate) async fn on_panic<F: Future<Output = ()>>(listener: &'static str, mut make: impl FnMut() -> F) {
    while AssertUnwindSafe(make()).catch_unwind().await.is_err() {
        tracing::error!(listener, "a listener panicked; restarting it");
        tokio::time::sleep(DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loop_is_restarted_until_it_returns() {
        let mut runs = 0;
        on_panic("test", || {
            runs += 1;
            async move { assert_eq!(runs, 3) }
        })
        .await;
        assert_eq!(runs, 3);
    }
}
