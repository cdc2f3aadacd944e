//! Records a panic in one of the store's background loops, so that [`crate::ReplicatedStore::crashed`] can report it.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use tokio::sync::watch;

/// A flag that is set when a monitored future panics.
#[derive(Clone, Default)]
pub struct Panics(watch::Sender<bool>);

impl Panics {
    /// Runs `future`, and sets the flag if it panics.
    pub async fn monitor(self, future: impl Future<Output = ()>) {
        if AssertUnwindSafe(future).catch_unwind().await.is_err() {
            self.0.send_replace(true);
        }
    }

    /// Resolves once the flag is set.
    pub async fn occurred(&self) {
        // Cannot fail: `self` is a sender.
        let _ = self.0.subscribe().wait_for(|panicked| *panicked).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_panic_sets_the_flag() {
        let panics = Panics::default();
        panics.clone().monitor(async {}).await;
        assert!(panics.occurred().now_or_never().is_none());
        panics.clone().monitor(async { panic!("expected") }).await;
        assert!(panics.occurred().now_or_never().is_some());
    }
}
