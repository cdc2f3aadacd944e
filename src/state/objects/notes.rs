//! Side outputs of admission: warnings for the client, and annotations for the audit log.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::Registry;

/// The maximum number of warnings for one request. Further ones are dropped.
const WARNINGS_MAX: usize = 64;

/// The warnings and audit annotations of one request.
#[derive(Debug, Default)]
pub(super) struct Notes(Mutex<Collected>);

#[derive(Debug, Default)]
struct Collected {
    warnings: Vec<String>,
    annotations: BTreeMap<String, Vec<String>>,
}

impl Registry {
    /// The warnings to return to the client. Only a handle from [`Registry::asked_by`] collects them.
    pub fn warnings(&self) -> Vec<String> {
        self.notes.as_ref().map(|notes| notes.0.lock().warnings.clone()).unwrap_or_default()
    }

    /// The annotations for the audit log. Only a handle from [`Registry::asked_by`] collects them.
    pub fn audit_annotations(&self) -> BTreeMap<String, String> {
        let Some(notes) = &self.notes else { return BTreeMap::new() };
        notes.0.lock().annotations.iter().map(|(key, values)| (key.clone(), values.join(", "))).collect()
    }

    pub(super) fn warn(&self, warning: String) {
        let Some(notes) = &self.notes else { return };
        let warnings = &mut notes.0.lock().warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    pub(super) fn annotate(&self, key: String, value: String) {
        let Some(notes) = &self.notes else { return };
        let mut collected = notes.0.lock();
        let values = collected.annotations.entry(key).or_default();
        if !values.contains(&value) {
            values.push(value);
        }
    }
}
