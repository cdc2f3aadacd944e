//! Wakes objects whose writes were rejected when their namespace may have capacity again: a ResourceQuota has more
//! left, or a LimitRange has changed.
//!
//! ```text
//!   quotas, ranges ──changed──▶ Room ──Listener──▶ only the objects whose last pass was rejected
//! ```
//! Only an optimization: without a wakeup, an object retries after its backoff. [`quotas`](super::quotas) sends the
//! wakeups, and [`reconcile`](super::reconcile) listens for all controllers.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::apimachinery::pkg::api::resource;
use phalanx_api::quantity::Quantity;
use phalanx_objects::{ApiObject, InformerEvent};
use tokio::sync::broadcast;

use super::reconcile::Key;

/// The minimum delay between two retries of one object, because a quota changes with every pod.
const REST: Duration = Duration::from_millis(250);
/// An object with a longer backoff waits at least this fraction of it, or all waiting objects would retry whenever one
/// slot is briefly free.
const REST_PART: u32 = 8;
/// The capacity of a listener's queue. A listener that lags retries, since it may have missed its own namespace.
const NEWS_MAX: usize = 256;

/// Announces the namespaces that may have capacity again.
#[derive(Clone)]
pub struct Room(broadcast::Sender<Key>);

impl Default for Room {
    fn default() -> Room {
        Room(broadcast::Sender::new(NEWS_MAX))
    }
}

impl Room {
    /// Announces that this namespace may have capacity.
    pub fn open(&self, namespace: &str) {
        // Usually there is no listener.
        let _ = self.0.send(namespace.into());
    }

    /// Handles an event of a quota or limit range. `leaves_more` compares its old and new state.
    pub fn changed<K: ApiObject>(&self, event: &InformerEvent<K>, leaves_more: fn(&K, &K) -> bool) {
        let limit = match event {
            InformerEvent::Applied { new, old } if old.as_ref().is_none_or(|old| leaves_more(old, new)) => new,
            InformerEvent::Deleted(old) => old,
            _ => return,
        };
        self.open(limit.metadata().namespace.as_deref().unwrap_or_default());
    }

    /// Subscribes to the wakeups for an object.
    pub fn listen(&self, key: &Key) -> Listener {
        Listener { key: Key::clone(key), news: self.0.subscribe() }
    }
}

/// See [`Room::listen`].
pub struct Listener {
    key: Key,
    news: broadcast::Receiver<Key>,
}

impl Listener {
    /// Resolves when there may be capacity for the object.
    pub async fn opened(&mut self) {
        // The key of some controllers is a namespace's name.
        let own = self.key.split_once('/').map_or(&*self.key, |(namespace, _)| namespace);
        loop {
            match self.news.recv().await {
                Ok(namespace) if &*namespace != own => {}
                _ => return,
            }
        }
    }

    /// Resolves after `delay`, or earlier, after a minimum wait, when there may be capacity.
    pub async fn wait(mut self, delay: Duration) {
        let rest = delay.min(REST.max(delay / REST_PART));
        tokio::time::sleep(rest).await;
        // Either is a reason to try again.
        let _ = tokio::time::timeout(delay.saturating_sub(rest), self.opened()).await;
    }
}

/// Whether a quota has more left of some resource than before.
pub fn leaves_more(old: &ResourceQuota, new: &ResourceQuota) -> bool {
    let now = left(new);
    left(old).iter().any(|(name, before)| now.get(name).is_none_or(|now| *now > Quantity::ZERO.max(*before)))
}

/// The remainder of each resource of a quota; negative if the limit was lowered below the usage.
fn left(quota: &ResourceQuota) -> BTreeMap<&str, Quantity> {
    let used = quota.status.as_ref().and_then(|status| status.used.as_ref());
    let hard = quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten());
    let used = |name: &str| amount(used.and_then(|used| used.get(name)));
    hard.map(|(name, most)| (name.as_str(), amount(Some(most)).minus(&used(name)))).collect()
}

fn amount(text: Option<&resource::Quantity>) -> Quantity {
    text.and_then(|text| Quantity::parse(&text.0).ok()).unwrap_or(Quantity::ZERO)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn quota(hard: Value, used: Value) -> ResourceQuota {
        let value = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}, "status": {"used": used}});
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn quota_headroom_grows_when_the_limit_rises_or_usage_falls() {
        let before = quota(json!({"pods": "2", "cpu": "1500m"}), json!({"pods": "2", "cpu": "1"}));
        let after = |hard, used| leaves_more(&before, &quota(hard, used));
        assert!(after(json!({"pods": "3", "cpu": "1500m"}), json!({"pods": "2", "cpu": "1"})), "it was raised");
        assert!(after(json!({"pods": "2", "cpu": "1500m"}), json!({"pods": "1", "cpu": "1"})), "a pod is gone");
        assert!(after(json!({"cpu": "1500m"}), json!({"cpu": "1"})), "it counts no pods any more");
        assert!(!after(json!({"pods": "2", "cpu": "1500m"}), json!({"pods": "2", "cpu": "1200m"})), "less is left");
        assert!(!after(json!({"pods": "2", "cpu": "1"}), json!({"pods": "2", "cpu": "1"})), "it was lowered");
        let over = |used: &str| quota(json!({"pods": "1"}), json!({"pods": used}));
        assert!(!leaves_more(&over("3"), &over("2")) && leaves_more(&over("3"), &over("0")), "one is too many yet");
    }
}
