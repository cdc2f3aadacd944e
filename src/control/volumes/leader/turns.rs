//! Limits how many jobs of one kind run at once. Further ones wait, in order.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A job's place, until it is dropped.
pub(super) type Turn = Option<OwnedSemaphorePermit>;

#[derive(Default)]
pub(super) struct Turns(Mutex<HashMap<String, Weak<Semaphore>>>);

impl Turns {
    /// Waits until fewer than `limit` jobs have a turn in this queue.
    pub async fn take(&self, queue: &str, limit: usize) -> Turn {
        // The semaphore is never closed.
        self.queue(queue, limit).acquire_owned().await.ok()
    }

    /// Like [`Self::take`], but one namespace always leaves a turn for the others.
    pub async fn fair(&self, queue: &str, namespace: &str, limit: usize) -> [Turn; 2] {
        let own = self.take(&format!("{queue} of {namespace}"), limit - 1).await;
        [own, self.take(queue, limit).await]
    }

    /// Waits until no other actor works on a volume.
    pub async fn volume(&self, name: &str) -> Turn {
        self.take(&format!("volume {name}"), 1).await
    }

    /// Like [`Self::volume`], but returns `None` instead of waiting.
    pub fn idle_volume(&self, name: &str) -> Option<Turn> {
        self.queue(&format!("volume {name}"), 1).try_acquire_owned().ok().map(Some)
    }

    fn queue(&self, name: &str, limit: usize) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.retain(|_, turns| turns.strong_count() > 0);

        let turns = all.get(name).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(limit)));
        all.insert(name.to_owned(), Arc::downgrade(&turns));
        turns
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn one_namespace_cannot_take_all_turns() {
        let turns = Turns::default();
        let take = |queue, namespace| turns.fair(queue, namespace, 3).now_or_never();

        let hanging = [take("backups", "a"), take("backups", "a")];
        assert!(hanging.iter().all(Option::is_some) && take("backups", "a").is_none());
        assert!(take("backups", "b").is_some() && take("restores", "a").is_some());
    }
}
