//! Tells those who were refused in a namespace that there may be room for them now: a ResourceQuota leaves more, or a LimitRange has changed.
//!
//! ```text
//!   quotas, ranges ──changed──▶ Room ──Listener──▶ objects whose last pass was refused, and no others
//! ```
//! Must never be needed: who hears nothing tries again all the same, only later. [`quotas`](super::quotas) tells, and the frame in
//! [`reconcile`](super::reconcile) listens for all controllers.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::apimachinery::pkg::api::resource;
use phalanx_api::quantity::Quantity;
use phalanx_objects::{ApiObject, InformerEvent};
use tokio::sync::broadcast;

use super::reconcile::Key;

/// Between two tries of one object: a quota changes with each of many pods.
const REST: Duration = Duration::from_millis(250);
/// Who has to wait longer rests for this part of the time: where many wait for one place, all of them try whenever it is free for a moment.
const REST_PART: u32 = 8;
/// Namespaces of which a listener has not heard yet. Who misses some tries again: his own may be among them.
const NEWS_MAX: usize = 256;

/// The namespaces in which there may be room for more.
#[derive(Clone)]
pub struct Room(broadcast::Sender<Key>);

impl Default for Room {
    fn default() -> Room {
        Room(broadcast::Sender::new(NEWS_MAX))
    }
}

impl Room {
    /// There may be room in this namespace.
    pub fn open(&self, namespace: &str) {
        // Mostly nobody listens.
        let _ = self.0.send(namespace.into());
    }

    /// Takes in what becomes of something that refuses objects of its namespace. `leaves_more` is told what it was and what it is.
    pub fn changed<K: ApiObject>(&self, event: &InformerEvent<K>, leaves_more: fn(&K, &K) -> bool) {
        let limit = match event {
            InformerEvent::Applied { new, old } if old.as_ref().is_none_or(|old| leaves_more(old, new)) => new,
            InformerEvent::Deleted(old) => old,
            _ => return,
        };
        self.open(limit.metadata().namespace.as_deref().unwrap_or_default());
    }

    /// Hears from now on what concerns the object.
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
    /// Ends when there may be room for the object.
    pub async fn opened(&mut self) {
        // Some controllers look after whole namespaces, by their names.
        let own = self.key.split_once('/').map_or(&*self.key, |(namespace, _)| namespace);
        loop {
            match self.news.recv().await {
                Ok(namespace) if &*namespace != own => {}
                _ => return,
            }
        }
    }

    /// Ends after `delay`, or as soon as there may be room, though not at once.
    pub async fn wait(mut self, delay: Duration) {
        let rest = delay.min(REST.max(delay / REST_PART));
        tokio::time::sleep(rest).await;
        // Either is a reason to try again.
        let _ = tokio::time::timeout(delay.saturating_sub(rest), self.opened()).await;
    }
}

/// Whether a quota has room for more of something than it had.
pub fn leaves_more(old: &ResourceQuota, new: &ResourceQuota) -> bool {
    let now = left(new);
    left(old).iter().any(|(name, before)| now.get(name).is_none_or(|now| *now > Quantity::ZERO.max(*before)))
}

/// What is left of all that a quota limits: less than nothing where it was lowered below what is used.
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
    fn a_quota_leaves_more_when_it_allows_more_or_less_is_used() {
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
