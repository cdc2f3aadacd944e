//! [`Life`]: what an instance reports about itself.

use std::sync::Arc;

use crate::notes::Notes;

/// Part of an instance's state. It reports the start, each callback, and the drop.
pub struct Life {
    notes: Arc<Notes>,
    key: String,
    node: String,
    /// The instance's position among those of its key.
    number: u64,
}

impl Life {
    pub fn begin(notes: Arc<Notes>, key: &str, node: &str, token: u64) -> Self {
        let at_ms = notes.elapsed().as_millis();
        let mut invariants = notes.invariants.lock();
        let has_moved = invariants.instances.created(at_ms, key, node, token);
        let number = invariants.callbacks.created(at_ms, key, node);
        drop(invariants);

        notes.count("activations");
        if has_moved {
            notes.count("actor moves");
        }
        Self { notes, key: key.to_owned(), node: node.to_owned(), number }
    }

    pub fn callback(&self, what: &str) {
        let at_ms = self.notes.elapsed().as_millis();
        self.notes.invariants.lock().callbacks.began(at_ms, &self.key, &self.node, self.number, what);
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        let at_ms = self.notes.elapsed().as_millis();
        self.notes.invariants.lock().instances.dropped(at_ms, &self.key, &self.node);
    }
}
