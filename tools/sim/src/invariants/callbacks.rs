//! An instance that has lost its key does nothing more, even if it still exists.
//!
//! - None of its callbacks begins after a later instance of the key was created. A callback is a start, a message, a
//!   timer, an alarm, or the rest of a handler after an `await`.
//! - After a suspend that is longer than the lease, no callback begins on that machine until it is connected again.
//!   A later instance could have started during a real suspend, but not during a simulated one (see `program::pauses`).

use std::collections::BTreeMap;

#[derive(Default)]
pub struct Callbacks {
    /// The number and the machine of each key's latest instance.
    latest: BTreeMap<String, (u64, String)>,
    /// Until when each machine cannot have a lease.
    without_lease: BTreeMap<String, u128>,
    pub broken: Vec<String>,
}

impl Callbacks {
    /// Records a new instance, and returns its number.
    pub fn created(&mut self, at_ms: u128, key: &str, node: &str) -> u64 {
        let number = self.latest.get(key).map_or(0, |(latest, _)| latest + 1);
        self.latest.insert(key.to_owned(), (number, node.to_owned()));

        self.began(at_ms, key, node, number, "its creation");
        number
    }

    pub fn began(&mut self, at_ms: u128, key: &str, node: &str, number: u64, what: &str) {
        if let Some((_, there)) = self.latest.get(key).filter(|(latest, _)| *latest > number) {
            self.broken
                .push(format!("after {at_ms} ms {key} begins {what} on {node}, but has started on {there} since"));
        }
        if self.without_lease.get(node).is_some_and(|until_ms| at_ms < *until_ms) {
            self.broken
                .push(format!("after {at_ms} ms {key} begins {what} on {node}, which has slept through its lease"));
        }
    }

    /// Records that a machine wakes up after its lease has ended, and reaches no other before `until_ms`.
    pub fn overslept(&mut self, node: &str, until_ms: u128) {
        self.without_lease.insert(node.to_owned(), until_ms);
    }
}
