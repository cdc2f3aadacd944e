//! Decides when the hub sends the changes that it has collected. Pure.
//!
//! A round takes all changes so far, so nodes see them in the store's order, and the most urgent one decides.
use std::time::Duration;

use phalanx_network::objects::OUT_OF_SERVICE;
use serde_json::Value;
use tokio::time::Instant;

/// The time between two rounds with Ingresses, for each Ingress that exists, and its limit. Every node rebuilds all
/// routes for such a round, so creating or deleting them one by one would otherwise take quadratic time.
const PAUSE_PER_INGRESS: Duration = Duration::from_micros(500);
const INGRESSES_PAUSE_MAX: Duration = Duration::from_secs(2);
/// So many Ingresses cause no pause.
const FEW_INGRESSES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Added,
    Modified,
    Deleted,
}

/// How long a change can wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    Prompt,
    /// It concerns a node that is not dead.
    LiveNode,
    Ingress,
    /// A Namespace, Service or EndpointSlice that comes or goes with a site. It waits only together with an Ingress.
    Companion,
}

impl Urgency {
    pub fn of(kind: &str, object: &Value, change: Change) -> Self {
        match (kind, change) {
            ("Node", Change::Added | Change::Modified) if !is_proven_dead(object) => Self::LiveNode,
            ("Ingress", _) => Self::Ingress,
            ("Namespace" | "Service" | "EndpointSlice", Change::Added) | ("Service", Change::Deleted) => {
                Self::Companion
            }
            // A slice with endpoints may be deleted because they are lost.
            ("EndpointSlice", Change::Deleted) if object["endpoints"][0].is_null() => Self::Companion,
            _ => Self::Prompt,
        }
    }
}

fn is_proven_dead(node: &Value) -> bool {
    node["spec"]["taints"].as_array().into_iter().flatten().any(|taint| taint["key"] == OUT_OF_SERVICE)
}

/// The earliest times of the next round.
pub(super) struct Rounds {
    pub prompt_at: Instant,
    pub live_nodes_at: Instant,
    ingresses_at: Instant,
}

impl Rounds {
    pub fn new(now: Instant) -> Self {
        Self { prompt_at: now, live_nodes_at: now, ingresses_at: now }
    }

    /// Records a round that has changed Ingresses, of which there are now `count`.
    pub fn sent_ingresses(&mut self, count: usize, now: Instant) {
        let pause = PAUSE_PER_INGRESS.saturating_mul(count.saturating_sub(FEW_INGRESSES) as u32);
        self.ingresses_at = now + pause.min(INGRESSES_PAUSE_MAX);
    }

    /// When a round with these changes is due.
    pub fn due_at(&self, changes: impl Iterator<Item = Urgency> + Clone) -> Instant {
        let has_ingress = changes.clone().any(|urgency| urgency == Urgency::Ingress);
        let times = changes.map(|urgency| match urgency {
            Urgency::LiveNode => self.live_nodes_at,
            Urgency::Ingress | Urgency::Companion if has_ingress => self.ingresses_at.max(self.prompt_at),
            _ => self.prompt_at,
        });
        times.min().unwrap_or(self.prompt_at)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Urgency::{Companion, Ingress, Prompt};
    use super::*;

    #[test]
    fn only_rounds_with_ingresses_and_nothing_urgent_wait() {
        let now = Instant::now();
        let pause_ms = |count, changes: &[Urgency]| {
            let mut rounds = Rounds::new(now);
            rounds.sent_ingresses(count, now);
            (rounds.due_at(changes.iter().copied()) - now).as_millis()
        };

        assert_eq!([20, 1_020, 50_000].map(|count| pause_ms(count, &[Ingress])), [0, 500, 2_000]);
        assert_eq!(pause_ms(1_020, &[Ingress, Companion]), 500);
        assert_eq!(pause_ms(1_020, &[Companion]), 0);
        assert_eq!(pause_ms(1_020, &[Ingress, Prompt]), 0);
    }

    #[test]
    fn a_deletion_is_urgent_if_it_takes_endpoints_from_a_service() {
        let deleted = |kind, object| Urgency::of(kind, &object, Change::Deleted);

        assert_eq!(deleted("Service", json!({})), Companion);
        assert_eq!(deleted("EndpointSlice", json!({"endpoints": []})), Companion);
        assert_eq!(deleted("EndpointSlice", json!({"endpoints": [{"addresses": ["10.0.0.1"]}]})), Prompt);
        assert_eq!(deleted("NetworkPolicy", json!({})), Prompt);
        assert_eq!(deleted("Node", json!({})), Prompt);
    }
}
