//! Clears the `DisruptionTarget` condition of pods that were not disrupted after all, because Jobs and users rely on
//! it.
//!
//! The controller's objects are the pods with that condition.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;

use super::core::spared_at;
use crate::index::Index;
use crate::ownership::key_of;
use crate::pods::DISRUPTION_TARGET;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::starts::Starts;
use crate::watches::{Watches, feed};
use crate::writer::{Writer, until};
use phalanx_api::disruption::EVICTION_WAIT;
use phalanx_objects::InformerEvent;

pub struct SparedPods {
    writer: Writer,
    watches: Watches,
    pods: Mutex<Index<Pod>>,
    starts: Starts,
}

impl SparedPods {
    pub fn new(writer: Writer, watches: Watches) -> SparedPods {
        SparedPods { writer, watches, pods: Mutex::default(), starts: Starts::default() }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        let (pod, is_target) = match event {
            InformerEvent::Applied { new, .. } => (new, spared_at(new).is_some()),
            InformerEvent::Deleted(old) => (old, false),
            InformerEvent::Resynced => return,
        };
        let key: Key = key_of(&pod.metadata).into();
        let mut pods = self.pods.lock();
        if is_target {
            pods.applied(pod);
        } else if pods.contains(&key) {
            pods.deleted(pod);
            self.starts.forget(&key);
        } else {
            return;
        }
        keys.push(key);
    }
}

impl Reconciler for SparedPods {
    const NAME: &'static str = "sparedpods";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let this = Arc::clone(self);
        vec![feed(self.watches.pods.subscribe(), move |event, keys| this.on_pod(event, keys))]
    }

    fn exists(&self, key: &str) -> bool {
        self.pods.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let Some(at) = spared_at(&pod) else { return Ok(Next::Settled) };
        let now = Timestamp::now();
        let restarted = self.starts.replacement(&key, at.checked_sub(EVICTION_WAIT).ok(), now);
        let at = restarted.map_or(at, |since| since + EVICTION_WAIT);
        if now < at {
            return Ok(Next::After(until(at, now)));
        }
        let mut spared = (*pod).clone();
        for condition in spared.status.iter_mut().flat_map(|status| status.conditions.iter_mut().flatten()) {
            if condition.type_ == DISRUPTION_TARGET {
                *condition = PodCondition {
                    type_: condition.type_.clone(),
                    status: "False".to_owned(),
                    last_transition_time: Some(Time(now)),
                    ..PodCondition::default()
                };
            }
        }
        self.writer.update_status(&spared).await?;
        Ok(Next::Settled)
    }
}
