//! Deletes expired objects. Events expire an hour after their last occurrence, as in Kubernetes (kube-apiserver's
//! `--event-ttl`), unless they are in the history of an object that still exists ([`phalanx_objects::HISTORY`]).
//! CertificateSigningRequests expire as [`requests`](super::requests) defines, and earlier versions of objects by the
//! registry's limits.
//!
//! The controller has a single key, which stands for the next sweep.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{iter, once, pending};
use futures::{FutureExt, StreamExt};
use jiff::{SignedDuration, Timestamp};

use super::requests;
use crate::pods::clock::is_ahead;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::starts::Starts;
use crate::writer::Writer;
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_objects::{DeleteOptions, ListOptions, Registry};

/// How long an event is kept.
const KEPT: SignedDuration = SignedDuration::from_hours(1);
/// The interval between sweeps.
const INTERVAL: Duration = Duration::from_secs(300);
/// The page size of lists.
const PAGE: usize = 500;
/// The pause between two pages. A large cluster has hundreds, and other controllers share the thread.
const REST: Duration = Duration::from_millis(5);
/// The maximum number of concurrent deletions.
const DELETIONS: usize = 64;
/// The kinds that expire: group, kind, and whether an object has expired.
const PASSING: [(&str, &str, IsOver); 2] = [
    ("", "Event", |event, _, now| is_over(event, now)),
    ("certificates.k8s.io", "CertificateSigningRequest", requests::is_over),
];
const ALL: &str = "all";

type IsOver = fn(&Object, &Starts, Timestamp) -> bool;

/// The controller that deletes expired objects.
pub struct OldEvents {
    /// Skips webhooks: in Kubernetes, etcd expires events without admission, and one rejected deletion would block all
    /// later ones.
    registry: Registry,
    starts: Starts,
}

impl OldEvents {
    pub fn new(writer: Writer) -> OldEvents {
        OldEvents { registry: writer.registry().unasked(), starts: Starts::default() }
    }

    async fn sweep(&self, group: &str, kind: &str, is_over: IsOver, now: Timestamp) -> Result<(), Status> {
        let registry = &self.registry;
        let Some(kind) = registry.kinds().by_kind(group, "v1", kind).cloned() else { return Ok(()) };
        let mut page = ListOptions { limit: PAGE, ..ListOptions::default() };
        loop {
            let objects = registry.list(&kind, None, &page).await?;
            let old = objects.items.into_iter().filter(|object| is_over(object, &self.starts, now));
            // Concurrently, so that the store can batch them into one log entry.
            let mut deletions = iter(old.map(|object| self.delete(&kind, object))).buffer_unordered(DELETIONS);
            while let Some(done) = deletions.next().await {
                done?;
            }
            if objects.continue_token.is_empty() {
                return Ok(());
            }
            page.continue_token = objects.continue_token;
            tokio::time::sleep(REST).await;
        }
    }

    async fn delete(&self, kind: &Kind, object: Object) -> Result<(), Status> {
        if self.registry.remembers(&object).await {
            return Ok(());
        }
        // Keep an object that was updated meanwhile.
        let resource_version = object["metadata"]["resourceVersion"].as_str().map(str::to_owned);
        let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
        match self.registry.delete(kind, Some(meta::namespace(&object)), meta::name(&object), &options).await {
            Err(status) if !matches!(status.http_code(), 404 | 409) => Err(status),
            _ => Ok(()),
        }
    }
}

/// Whether an event has expired, by its latest timestamp that is not in the future.
fn is_over(event: &Object, now: Timestamp) -> bool {
    let times = [
        &event["lastTimestamp"],
        &event["series"]["lastObservedTime"],
        &event["eventTime"],
        &event["metadata"]["creationTimestamp"],
    ];
    let mut times = times.into_iter().filter_map(|time| time.as_str()?.parse::<Timestamp>().ok()).peekable();
    times.peek().is_some() && times.all(|time| now.duration_since(time) > KEPT || is_ahead(time, now))
}

impl Reconciler for OldEvents {
    const NAME: &'static str = "events";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        // Not at once: a new leader has more urgent work.
        let first = tokio::time::sleep(INTERVAL).map(|()| vec![Key::from(ALL)]);
        vec![once(first).chain(pending()).boxed_local()]
    }

    fn exists(&self, _: &str) -> bool {
        true
    }

    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, ReconcileError> {
        for (group, kind, is_over) in PASSING {
            match self.sweep(group, kind, is_over, Timestamp::now()).await {
                // The continue token has expired; the next sweep starts over.
                Err(status) if status.http_code() != 410 => return Err(status.into()),
                _ => {}
            }
        }
        self.registry.forget_old_versions(Timestamp::now()).await?;
        Ok(Next::After(INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_event_expires_an_hour_after_its_last_occurrence() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let event = json!({
            "metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"},
            "firstTimestamp": "2026-01-01T00:00:00Z", "lastTimestamp": "2026-01-01T05:00:00Z", "eventTime": null,
        });
        assert!(!is_over(&event, at("2026-01-01T06:00:00Z")));
        assert!(is_over(&event, at("2026-01-01T06:00:01Z")));
        assert!(!is_over(&event, at("2026-01-01T00:30:00Z")), "only its reporter's clock is ahead");
        assert!(is_over(&event, at("2025-01-01T00:00:00Z")), "it would look recent for a year");
        assert!(!is_over(&json!({"metadata": {}}), at("2026-01-01T06:00:00Z")), "nobody knows how old it is");
    }
}
