//! No event is lost silently. If the call that published it is acknowledged, each earlier subscriber receives it, or a
//! `Missed` after its handler ran, within a bounded time after the faults.
//!
//! A subscriber whose process ends is owed nothing more. `idempotent` checks that an event is that of a saved change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::world::World;

/// The time limit after the last fault; see `instances`.
const CALM_MAX: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub struct Events {
    /// A logical clock, which counts the runs of handlers.
    moment: u64,
    /// When the handler of each unacknowledged call last ran.
    published: BTreeMap<u64, u64>,
    /// By the name of the machine.
    subscribers: BTreeMap<String, Subscriber>,
    pub broken: Vec<String>,
}

#[derive(Default)]
struct Subscriber {
    /// It needs no event up to this moment, when it subscribed or last got a `Missed`.
    covered: u64,
    /// The events that it has received before their acknowledgment.
    early: BTreeSet<u64>,
    owed: BTreeSet<u64>,
}

impl Events {
    pub fn subscribed(&mut self, node: &str) {
        self.subscribers.insert(node.to_owned(), Subscriber { covered: self.moment, ..Subscriber::default() });
    }

    pub fn unsubscribed(&mut self, node: &str) {
        self.subscribers.remove(node);
    }

    /// Records that a handler publishes an event, which takes effect only if its entity is saved.
    pub fn published(&mut self, id: u64) {
        self.moment += 1;
        self.published.insert(id, self.moment);
    }

    /// Records the first reply to the call that has published an event.
    pub fn acknowledged(&mut self, id: u64) {
        let Some(moment) = self.published.remove(&id) else {
            return self.broken.push(format!("call {id} is acknowledged, but no handler has published its event"));
        };

        for subscriber in self.subscribers.values_mut() {
            if !subscriber.early.remove(&id) && subscriber.covered < moment {
                subscriber.owed.insert(id);
            }
        }
    }

    pub fn received(&mut self, node: &str, id: u64) {
        if let Some(subscriber) = self.subscribers.get_mut(node)
            && !subscriber.owed.remove(&id)
        {
            subscriber.early.insert(id);
        }
    }

    pub fn missed(&mut self, node: &str) {
        if self.subscribers.contains_key(node) {
            self.subscribed(node);
        }
    }

    fn owed(&self) -> Vec<String> {
        let waiting = self.subscribers.iter().filter(|(_, subscriber)| !subscriber.owed.is_empty());
        waiting.map(|(node, subscriber)| format!("{node} gets neither {:?} nor a `Missed`", subscriber.owed)).collect()
    }
}

/// Waits until no subscriber is owed an event.
pub async fn every_event_arrives(world: &World) -> Result<(), String> {
    let deadline = Instant::now() + CALM_MAX;
    loop {
        let Some(owed) = world.invariants.lock().events.owed().pop() else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(format!("no event is lost silently: after {CALM_MAX:?} without faults, {owed}"));
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_event_or_a_later_missed_satisfies_a_subscriber() {
        let mut all = Events::default();
        for node in ["early", "late", "missed before", "missed after", "missed last", "nothing"] {
            all.subscribed(node);
        }
        all.missed("missed before");

        all.published(7);
        all.subscribed("new");
        all.received("early", 7);
        all.missed("missed after");

        all.acknowledged(7);
        all.received("late", 7);
        all.missed("missed last");

        let expected = ["missed before", "nothing"].map(|node| format!("{node} gets neither {{7}} nor a `Missed`"));
        assert_eq!(all.owed(), expected);
    }
}
