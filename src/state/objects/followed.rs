//! Follows a key range without a background task. The caller polls for changes in the local replica, which costs one
//! revision comparison if there are none.

use std::sync::Arc;

use futures::FutureExt;

use phalanx_store::{Consistency, KeyValue, RangeRequest, Store, Watch, WatchEventKind, prefix_end};

/// All keys with a given prefix.
pub(super) struct Followed {
    prefix: String,
    /// `None` before the first poll, and after the watch has ended.
    watch: Option<Watch>,
}

/// A change to the range.
pub(super) enum Change {
    /// The complete contents, which replace all earlier state.
    All(Vec<KeyValue>),
    Put(KeyValue),
    Gone(Arc<str>),
}

impl Followed {
    pub fn new(prefix: String) -> Followed {
        Followed { prefix, watch: None }
    }

    /// The changes since the last poll, in order. Returns none while the store is unavailable.
    pub fn changes(&mut self, store: &dyn Store) -> Vec<Change> {
        let mut changes = Vec::new();
        loop {
            match self.watch.as_mut().map(Watch::try_next) {
                Some(None) => return changes,
                Some(Some(Ok(batch))) => changes.extend(batch.events.into_iter().map(|event| match event.kind {
                    WatchEventKind::Put => Change::Put(event.kv),
                    WatchEventKind::Delete => Change::Gone(event.kv.key),
                })),
                Some(Some(Err(_))) => self.watch = None,
                None => match self.begin(store) {
                    Some(all) => changes = vec![Change::All(all)],
                    None => return changes,
                },
            }
        }
    }

    /// Whether the last poll caught up with the local replica.
    pub fn is_current(&self) -> bool {
        self.watch.is_some()
    }

    /// Reads the whole range and starts a watch from that revision.
    fn begin(&mut self, store: &dyn Store) -> Option<Vec<KeyValue>> {
        // A read from the local replica never blocks.
        let read = store.range(RangeRequest::prefix(&self.prefix), Consistency::Local).now_or_never()?.ok()?;
        self.watch = Some(store.watch(self.prefix.clone(), prefix_end(&self.prefix), read.revision + 1).ok()?);
        Some(read.kvs)
    }
}
