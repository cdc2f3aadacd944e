//! A range of the store, followed without a task: whoever needs it takes what has changed in this server's memory since the last look, which costs
//! a look at a number when nothing has.

use std::sync::Arc;

use futures::FutureExt;

use phalanx_store::{Consistency, KeyValue, RangeRequest, Store, Watch, WatchEventKind, prefix_end};

/// All keys that begin with the same.
pub(super) struct Followed {
    prefix: String,
    /// None before the first look, and after a watch that ended.
    watch: Option<Watch>,
}

/// Something that has changed.
pub(super) enum Change {
    /// What was known is void: this is all there is.
    All(Vec<KeyValue>),
    Put(KeyValue),
    Gone(Arc<str>),
}

impl Followed {
    pub fn new(prefix: String) -> Followed {
        Followed { prefix, watch: None }
    }

    /// What has changed since the last look, in its order. While the store does not answer, nothing has.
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

    /// Whether the last look has seen all that this server has.
    pub fn is_current(&self) -> bool {
        self.watch.is_some()
    }

    /// Reads all, and watches from there.
    fn begin(&mut self, store: &dyn Store) -> Option<Vec<KeyValue>> {
        // A read from this server's own memory never waits.
        let read = store.range(RangeRequest::prefix(&self.prefix), Consistency::Local).now_or_never()?.ok()?;
        self.watch = Some(store.watch(self.prefix.clone(), prefix_end(&self.prefix), read.revision + 1).ok()?);
        Some(read.kvs)
    }
}
