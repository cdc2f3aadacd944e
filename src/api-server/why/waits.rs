//! Words how long a pod on a silent node waits, by the controllers' own rules. Pure.

use std::collections::HashMap;
use std::time::Duration;

use phalanx_api::failover::{self, NOT_READY_AFTER_DEFAULT, REPLACE_AFTER_DEFAULT, Settings};
use phalanx_api::{meta, typed_of};
use phalanx_pods::failover::{evict_after, replace_after};
use serde_json::Value;

use crate::pod::replica_set;

/// What decides the waits besides the pod itself.
#[derive(Debug, Default)]
pub struct Waits {
    /// The ConfigMap of the failover settings: null if there is none, and `None` if it could not be read.
    pub settings: Option<Value>,
    /// The `minReadySeconds` of the sets with replicas on silent nodes, by UID.
    pub min_ready: HashMap<String, Duration>,
}

impl Waits {
    /// When a single replica gets its replacement.
    pub fn replacement(&self, pod: &Value) -> String {
        let setting = self.setting("replaceAfter").and_then(failover::replace_after).unwrap_or(REPLACE_AFTER_DEFAULT);
        self.after(replace_after(&typed_of(pod).unwrap_or_default(), setting))
    }

    /// When that replacement takes over.
    pub fn takeover(&self, pod: &Value) -> String {
        match replica_set(pod).and_then(|set| self.min_ready.get(set)).filter(|wait| !wait.is_zero()) {
            Some(wait) => format!("once the new pod has been Ready for {} (minReadySeconds)", length(*wait)),
            None => "as soon as the new pod is Ready".to_owned(),
        }
    }

    /// How long a pod without a replacement is kept.
    pub fn eviction(&self, pod: &Value, node: Option<&Value>) -> String {
        let not_ready_after =
            self.setting("notReadyAfter").and_then(failover::not_ready_after).unwrap_or(NOT_READY_AFTER_DEFAULT);
        let settings = Settings::default().with_config_map(self.settings.as_ref().unwrap_or(&Value::Null));
        let settings = settings.for_node(|key| meta::annotation(node?, key));

        match evict_after(&typed_of(pod).unwrap_or_default(), not_ready_after, settings.evict_after) {
            Some(wait) => format!("until it is evicted, {}", self.after(wait)),
            None => "until its node returns".to_owned(),
        }
    }

    fn setting(&self, key: &str) -> Option<&str> {
        self.settings.as_ref()?["data"][key].as_str()
    }

    fn after(&self, wait: Duration) -> String {
        let caveat = if self.settings.is_none() { "by default " } else { "" };
        format!("{caveat}after {}", length(wait))
    }
}

pub fn length(wait: Duration) -> String {
    match wait.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("about {} min", seconds.saturating_add(30) / 60),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_times_follow_the_settings_the_node_and_the_pod() {
        let plain =
            json!({"metadata": {"ownerReferences": [{"kind": "ReplicaSet", "uid": "web", "controller": true}]}});
        let tolerating = |seconds: Option<u32>| json!({"spec": {"tolerations": [{"operator": "Exists", "tolerationSeconds": seconds}]}});

        let unread = Waits::default();
        assert_eq!(unread.replacement(&plain), "by default after 15 s");
        assert_eq!(unread.eviction(&plain, None), "until it is evicted, by default after about 6 min");
        assert_eq!(unread.eviction(&tolerating(None), None), "until its node returns");

        let settings = Some(json!({"data": {"replaceAfter": "4s", "notReadyAfter": "10s"}}));
        let waits = Waits { settings, min_ready: [("web".to_owned(), Duration::from_secs(30))].into() };
        let node = json!({"metadata": {"annotations": {"phalanx.dev/evict-after": "20s"}}});
        assert_eq!(waits.replacement(&plain), "after 4 s");
        assert_eq!(waits.replacement(&tolerating(Some(3600))), "after about 60 min");
        assert_eq!(waits.eviction(&plain, Some(&node)), "until it is evicted, after 30 s");
        assert_eq!(waits.takeover(&plain), "once the new pod has been Ready for 30 s (minReadySeconds)");
    }
}
