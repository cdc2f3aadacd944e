//! Each change has a unique revision, higher than any seen before its request. No read returns an older revision.

use std::collections::BTreeMap;

use phalanx_store::Revision;

use crate::linear::Value;

#[derive(Default)]
pub struct Revisions {
    /// The key and new value of every acknowledged change.
    pub changes: BTreeMap<Revision, (String, Value)>,
    newest: Revision,
    pub broken: Vec<String>,
}

impl Revisions {
    /// Returns the highest revision seen. Read it before a request, for [`Revisions::wrote`] and [`Revisions::read`].
    pub fn newest(&self) -> Revision {
        self.newest
    }

    pub fn wrote(&mut self, before: Revision, revision: Revision, key: &str, value: Value) {
        if revision <= before {
            self.broken.push(format!("{key} was written at revision {revision}, after {before} had been seen"));
        }
        if let Some((other, _)) = self.changes.insert(revision, (key.to_owned(), value)) {
            self.broken.push(format!("{key} and {other} were both written at revision {revision}"));
        }
        self.newest = self.newest.max(revision);
    }

    pub fn read(&mut self, before: Revision, revision: Revision) {
        if revision < before {
            self.broken.push(format!("a read returned revision {revision}, after {before} had been seen"));
        }
        self.newest = self.newest.max(revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regressing_or_duplicate_revisions_are_detected() {
        let mut all = Revisions::default();
        all.wrote(0, 2, "a", Some(1));
        // Concurrent requests.
        all.wrote(0, 1, "b", Some(1));
        all.read(all.newest(), 2);
        assert_eq!(all.broken, Vec::<String>::new());
        all.wrote(0, 2, "c", Some(1));
        all.wrote(all.newest(), 2, "d", None);
        all.read(all.newest(), 1);
        assert_eq!(all.broken.len(), 4, "{:?}", all.broken);
    }
}
