//! Decides when the hub sends the changes that it has collected. Pure.
//!
//! A round takes all changes so far, so nodes see them in the store's order, and the most urgent one decides.
use std::time::Duration;

use tokio::time::Instant;

/// The time between two rounds with Ingresses, for each Ingress that exists, and its limit. Every node rebuilds all
/// routes for such a round, so creating them one by one would otherwise take quadratic time.
const PAUSE_PER_INGRESS: Duration = Duration::from_micros(500);
const INGRESSES_PAUSE_MAX: Duration = Duration::from_secs(2);
/// So many Ingresses cause no pause.
const FEW_INGRESSES: usize = 20;

/// How long a change can wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    Prompt,
    /// It concerns a node that is not dead.
    LiveNode,
    Ingress,
    /// A new Namespace, Service or EndpointSlice, as each new site has. It waits only together with an Ingress.
    Addition,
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
            Urgency::Ingress | Urgency::Addition if has_ingress => self.ingresses_at.max(self.prompt_at),
            _ => self.prompt_at,
        });
        times.min().unwrap_or(self.prompt_at)
    }
}

#[cfg(test)]
mod tests {
    use super::Urgency::{Addition, Ingress, Prompt};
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
        assert_eq!(pause_ms(1_020, &[Ingress, Addition]), 500);
        assert_eq!(pause_ms(1_020, &[Addition]), 0);
        assert_eq!(pause_ms(1_020, &[Ingress, Prompt]), 0);
    }
}
