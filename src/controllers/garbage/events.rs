//! Objects that count for a while. Events go an hour after they were last counted, as in Kubernetes (kube-apiserver's `--event-ttl`), unless they
//! are remembered of an object that still exists ([`phalanx_objects::HISTORY`]); requests for certificates as [`requests`](super::requests) says;
//! earlier versions of objects as the registry bounds them.
//!
//! Its one "object" is the next look.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{iter, once, pending};
use futures::{FutureExt, StreamExt};
use jiff::{SignedDuration, Timestamp};

use super::requests;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::writer::Writer;
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_objects::{DeleteOptions, ListOptions, Registry};

/// How long an event is kept.
const KEPT: SignedDuration = SignedDuration::from_hours(1);
/// Between two looks at all of them.
const LOOK: Duration = Duration::from_secs(300);
/// Objects read at a time.
const PAGE: usize = 500;
/// Objects of them that are being deleted at a time.
const DELETIONS: usize = 64;
/// What goes in time: group, kind, and whether one of its objects may go now.
const PASSING: [(&str, &str, IsOver); 2] =
    [("", "Event", is_over), ("certificates.k8s.io", "CertificateSigningRequest", requests::is_over)];
const ALL: &str = "all";

type IsOver = fn(&Object, Timestamp) -> bool;

/// The controller that removes them.
pub struct OldEvents {
    /// Asks no webhook: etcd forgets events without a word, and one that is kept for ever would keep all behind it.
    registry: Registry,
}

impl OldEvents {
    pub fn new(writer: Writer) -> OldEvents {
        OldEvents { registry: writer.registry().unasked() }
    }

    async fn sweep(&self, group: &str, kind: &str, is_over: IsOver, now: Timestamp) -> Result<(), Status> {
        let registry = &self.registry;
        let Some(kind) = registry.kinds().by_kind(group, "v1", kind).cloned() else { return Ok(()) };
        let mut page = ListOptions { limit: PAGE, ..ListOptions::default() };
        loop {
            let objects = registry.list(&kind, None, &page).await?;
            let old = objects.items.into_iter().filter(|object| is_over(object, now));
            // Side by side, so that the store can put many into one entry of its log.
            let mut deletions = iter(old.map(|object| self.delete(&kind, object))).buffer_unordered(DELETIONS);
            while let Some(done) = deletions.next().await {
                done?;
            }
            if objects.continue_token.is_empty() {
                return Ok(());
            }
            page.continue_token = objects.continue_token;
        }
    }

    async fn delete(&self, kind: &Kind, object: Object) -> Result<(), Status> {
        if self.registry.remembers(&object).await {
            return Ok(());
        }
        // One that was written meanwhile stays.
        let resource_version = object["metadata"]["resourceVersion"].as_str().map(str::to_owned);
        let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
        match self.registry.delete(kind, Some(meta::namespace(&object)), meta::name(&object), &options).await {
            Err(status) if !matches!(status.http_code(), 404 | 409) => Err(status),
            _ => Ok(()),
        }
    }
}

/// Whether an event is older than they are kept, by the last time that it names.
fn is_over(event: &Object, now: Timestamp) -> bool {
    let times = [
        &event["lastTimestamp"],
        &event["series"]["lastObservedTime"],
        &event["eventTime"],
        &event["metadata"]["creationTimestamp"],
    ];
    let last = times.into_iter().filter_map(|time| time.as_str()?.parse::<Timestamp>().ok()).max();
    last.is_some_and(|last| now.duration_since(last) > KEPT)
}

impl Reconciler for OldEvents {
    const NAME: &'static str = "events";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        // Not at once: when a leader begins, others have been waiting for it, and this has not.
        let first = tokio::time::sleep(LOOK).map(|()| vec![Key::from(ALL)]);
        vec![once(first).chain(pending()).boxed_local()]
    }

    fn exists(&self, _: &str) -> bool {
        true
    }

    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, ReconcileError> {
        for (group, kind, is_over) in PASSING {
            match self.sweep(group, kind, is_over, Timestamp::now()).await {
                // A page that is too old for the history: the next look begins anew.
                Err(status) if status.http_code() != 410 => return Err(status.into()),
                _ => {}
            }
        }
        self.registry.forget_old_versions(Timestamp::now()).await?;
        Ok(Next::After(LOOK))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_event_is_over_an_hour_after_it_was_last_counted() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let event = json!({
            "metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"},
            "firstTimestamp": "2026-01-01T00:00:00Z", "lastTimestamp": "2026-01-01T05:00:00Z", "eventTime": null,
        });
        assert!(!is_over(&event, at("2026-01-01T06:00:00Z")));
        assert!(is_over(&event, at("2026-01-01T06:00:01Z")));
        assert!(!is_over(&json!({"metadata": {}}), at("2026-01-01T06:00:00Z")), "nobody knows how old it is");
    }
}
