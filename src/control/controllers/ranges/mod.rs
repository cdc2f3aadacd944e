//! The ServiceCIDR controller: marks a range as ready, and keeps it until no Service depends on it, as in Kubernetes.
//!
//! `phalanx-objects` tracks which ranges are active and which Services use them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::pods::clock::is_ahead;
use futures::StreamExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use phalanx_actors::Retry;
use serde_json::{Value, json};

use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler, WATCH_BACKOFF};
use super::writer::{Writer, until};
use phalanx_api::lifecycle::SERVICE_CIDR_PROTECTION;
use phalanx_api::{Kind, Object, Patch, Status, meta};
use phalanx_objects::{ObjectEvent, ObjectWatch, WatchOptions};

/// This long after a range's deletion, every server has seen it and allocates no more addresses from it.
const KNOWN_AFTER: Duration = Duration::from_secs(2);
/// The interval between checks whether Services still depend on a terminating range.
const CHECK_AGAIN: Duration = Duration::from_secs(1);

/// The controller of ServiceCIDRs.
pub struct Ranges {
    writer: Writer,
    known: Mutex<BTreeSet<Key>>,
}

impl Ranges {
    pub fn new(writer: Writer) -> Ranges {
        Ranges { writer, known: Mutex::default() }
    }

    fn kind(&self) -> Result<Arc<Kind>, Status> {
        let kinds = self.writer.registry().kinds();
        kinds.by_kind("networking.k8s.io", "v1", "ServiceCIDR").cloned().ok_or_else(Status::unknown_resource)
    }

    /// Starts a watch that begins with all existing ranges.
    async fn watch(&self) -> Result<ObjectWatch, Status> {
        self.writer.registry().watch(&*self.kind()?, None, &WatchOptions::default()).await
    }

    /// Returns the keys of the next event, starting a watch if there is none.
    async fn step(&self, watch: Option<ObjectWatch>, retry: &mut Retry) -> (Vec<Key>, Option<ObjectWatch>) {
        let Some(mut watch) = watch else {
            return match self.watch().await {
                Ok(watch) => {
                    // The new watch lists all existing ranges. The others were deleted since the last watch.
                    let known = std::mem::take(&mut *self.known.lock());
                    (known.into_iter().collect(), Some(watch))
                }
                Err(status) => {
                    tracing::warn!(%status, "cannot watch ServiceCIDRs");
                    tokio::time::sleep(retry.next_delay()).await;
                    (Vec::new(), None)
                }
            };
        };
        retry.reset();

        match watch.next().await {
            Some(ObjectEvent::Added(range) | ObjectEvent::Modified(range)) => {
                let name = Key::from(meta::name(&range));
                self.known.lock().insert(Arc::clone(&name));
                (vec![name], Some(watch))
            }
            Some(ObjectEvent::Deleted(range)) => {
                let name = Key::from(meta::name(&range));
                self.known.lock().remove(&name);
                (vec![name], Some(watch))
            }
            Some(ObjectEvent::Bookmark(_)) => (Vec::new(), Some(watch)),
            Some(ObjectEvent::Error(_)) | None => {
                tokio::time::sleep(WATCH_BACKOFF.initial).await;
                (Vec::new(), None)
            }
        }
    }

    async fn write(&self, range: &Object, subresource: Option<&str>, mut change: Value) -> Result<(), Status> {
        change["metadata"]["resourceVersion"] = range["metadata"]["resourceVersion"].clone();
        let (registry, options) = (self.writer.registry(), self.writer.options());
        let (kind, patch) = (self.kind()?, Patch::Merge(change));
        registry.patch(&kind, None, meta::name(range), subresource, &patch, &options).await.map(drop)
    }
}

/// A range's new Ready condition; `None` if it is up to date.
fn condition(range: &Object, is_going: bool, now: Timestamp) -> Option<Value> {
    let (status, reason, message) = match is_going {
        false => ("True", "", "Kubernetes Service CIDR is ready"),
        true => (
            "False",
            "Terminating",
            "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
        ),
    };
    let known = range["status"]["conditions"].as_array().into_iter().flatten();
    if known.clone().any(|known| known["type"] == "Ready" && known["status"] == status) {
        return None;
    }
    let others = known.filter(|known| known["type"] != "Ready").cloned();
    let ready = json!({
        "type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": meta::time(now),
    });
    Some(json!({"status": {"conditions": others.chain([ready]).collect::<Vec<_>>()}}))
}

impl Reconciler for Ranges {
    const NAME: &'static str = "servicecidrs";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let state = (Arc::clone(self), None::<ObjectWatch>, Retry::new(&WATCH_BACKOFF));
        let feed = futures::stream::unfold(state, |(this, watch, mut retry)| async move {
            let (keys, watch) = this.step(watch, &mut retry).await;
            Some((keys, (this, watch, retry)))
        });
        vec![feed.boxed_local()]
    }

    fn exists(&self, key: &str) -> bool {
        self.known.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let (registry, now) = (self.writer.registry(), Timestamp::now());
        let range = match registry.get(&*self.kind()?, None, &key).await {
            Err(status) if status.http_code() == 404 => {
                // The watch queues the range once more when it reports the deletion.
                return Ok(if self.exists(&key) { Next::Settled } else { Next::Gone });
            }
            range => range?,
        };
        let finalizers = meta::finalizers(&range);
        let is_held = finalizers.contains(&SERVICE_CIDR_PROTECTION);
        let Some(deleted) = meta::deletion_timestamp(&range) else {
            if !is_held {
                let finalizers: Vec<&str> = finalizers.into_iter().chain([SERVICE_CIDR_PROTECTION]).collect();
                self.write(&range, None, json!({"metadata": {"finalizers": finalizers}})).await?;
                // Its next version queues it again.
            } else if let Some(ready) = condition(&range, false, now) {
                self.write(&range, Some("status"), ready).await?;
            }
            return Ok(Next::Settled);
        };
        if !is_held {
            return Ok(Next::Settled);
        }
        let left = until(deleted + KNOWN_AFTER, now);
        if registry.is_range_needed(&range).await? {
            if let Some(going) = condition(&range, true, now) {
                self.write(&range, Some("status"), going).await?;
            }
            return Ok(Next::After(CHECK_AGAIN));
        }
        if !left.is_zero() && !is_ahead(deleted, now) {
            return Ok(Next::After(left));
        }
        let kept: Vec<&str> = finalizers.into_iter().filter(|own| *own != SERVICE_CIDR_PROTECTION).collect();
        self.write(&range, None, json!({"metadata": {"finalizers": kept}})).await?;
        Ok(Next::Settled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_condition_is_written_once_per_change() {
        let mut range = json!({"status": {"conditions": [{"type": "Mine", "status": "True"}]}});
        for (is_going, status) in [(false, "True"), (true, "False")] {
            let said = condition(&range, is_going, Timestamp::UNIX_EPOCH).expect("news");
            let conditions = &said["status"]["conditions"];
            assert_eq!((conditions.as_array().map(Vec::len), &conditions[1]["status"]), (Some(2), &json!(status)));
            range["status"] = said["status"].clone();
            assert_eq!(condition(&range, is_going, Timestamp::UNIX_EPOCH), None);
        }
    }
}
