//! Recomputes the usage of ResourceQuotas after objects are deleted, finish or shrink. Increases are counted in the
//! write itself ([`phalanx_objects`]), so a lagging controller never admits too much.
//!
//! Each namespace with quotas has one actor. This controller also wakes rejected objects when there may be capacity
//! again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{LimitRange, ResourceQuota};
use parking_lot::Mutex;
use phalanx_actors::Retry;

use super::quota_wakeup::leaves_more;
use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler, WATCH_BACKOFF};
use super::watches::{Watches, feed};
use super::writer::Writer;
use phalanx_objects::QuotaChanges;

/// No write announces that a pod is stuck in termination. Kubernetes recounts equally often.
const RECOUNT_PERIOD: Duration = Duration::from_secs(300);

pub struct Quotas {
    writer: Writer,
    watches: Watches,
    namespaces: Mutex<BTreeSet<Key>>,
}

impl Quotas {
    pub fn new(writer: Writer, watches: Watches) -> Quotas {
        Quotas { writer, watches, namespaces: Mutex::default() }
    }

    async fn next(&self, changes: &mut Option<QuotaChanges>, retry: &mut Retry) -> Vec<Key> {
        if changes.is_none() {
            match self.writer.registry().quota_changes().await {
                Ok(found) => *changes = Some(found),
                Err(status) => {
                    tracing::warn!(%status, "the quota controller cannot start a watch");
                    tokio::time::sleep(retry.next_delay()).await;
                }
            }
        }
        let Some(watch) = changes else { return Vec::new() };
        retry.reset();

        let Some(found) = watch.next().await else {
            *changes = None;
            return Vec::new();
        };
        let keys: Vec<Key> = found.into_iter().map(Key::from).collect();
        self.namespaces.lock().extend(keys.iter().cloned());
        keys
    }
}

impl Reconciler for Quotas {
    const NAME: &'static str = "quotas";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let state = (Arc::clone(self), None, Retry::new(&WATCH_BACKOFF));
        let changes = futures::stream::unfold(state, |(this, mut changes, mut retry)| async move {
            let keys = this.next(&mut changes, &mut retry).await;
            Some((keys, (this, changes, retry)))
        });
        let (of_quotas, of_ranges) = (self.watches.room.clone(), self.watches.room.clone());
        vec![
            changes.boxed_local(),
            feed(self.watches.of::<ResourceQuota>().subscribe(), move |event, _| of_quotas.changed(event, leaves_more)),
            // Any change of a LimitRange may admit some pod.
            feed(self.watches.of::<LimitRange>().subscribe(), move |event, _| of_ranges.changed(event, |_, _| true)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.namespaces.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        if self.writer.registry().recount(&key).await? {
            return Ok(Next::After(RECOUNT_PERIOD));
        }
        self.namespaces.lock().remove(&key);
        Ok(Next::Gone)
    }
}
