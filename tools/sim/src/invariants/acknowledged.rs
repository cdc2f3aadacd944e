//! An acknowledged write survives and is applied exactly once. A rejected write is never visible.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_store::{KeyValue, ServerId, StoreError, TxnResult};

/// Tracks keys that are created once and never deleted.
#[derive(Default)]
pub struct Acknowledged {
    kept: BTreeSet<String>,
    refused: BTreeSet<String>,
    pub broken: Vec<String>,
}

impl Acknowledged {
    pub fn created(&mut self, key: String, answer: &Result<TxnResult, StoreError>) {
        match answer {
            Ok(done) if done.succeeded => {
                self.kept.insert(key);
            }
            Ok(_) => self.broken.push(format!("{key} already existed at its creation: it was written twice")),
            // The outcome is unknown.
            Err(StoreError::Unknown { .. }) => {}
            Err(_) => {
                self.refused.insert(key);
            }
        }
    }

    /// Checks a server's final state.
    pub fn check(&mut self, server: ServerId, found: &[KeyValue]) {
        let versions: BTreeMap<&str, u64> = found.iter().map(|kv| (&*kv.key, kv.version)).collect();
        for key in &self.kept {
            match versions.get(key.as_str()) {
                Some(1) => {}
                Some(version) => self.broken.push(format!("{key} was written {version} times on server {server}")),
                None => self.broken.push(format!("{key} was acknowledged, but is missing on server {server}")),
            }
        }
        for key in self.refused.iter().filter(|key| versions.contains_key(key.as_str())) {
            self.broken.push(format!("{key} was rejected, but exists on server {server}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(succeeded: bool) -> Result<TxnResult, StoreError> {
        Ok(TxnResult { succeeded, revision: 1, responses: vec![] })
    }

    #[test]
    fn lost_duplicated_and_rejected_writes_are_detected() {
        let kv = |key: &str, version| KeyValue {
            key: key.into(),
            value: "v".into(),
            create_revision: 1,
            mod_revision: 1,
            version,
        };
        let mut all = Acknowledged::default();
        for key in ["kept", "lost", "twice"] {
            all.created(key.to_owned(), &answer(true));
        }
        all.created("refused".to_owned(), &Err(StoreError::Closed));
        all.created("unknown".to_owned(), &Err(StoreError::Unknown { deadline_ms: 1 }));
        all.check(1, &[kv("kept", 1), kv("lost", 1), kv("twice", 1), kv("unknown", 1)]);
        assert_eq!(all.broken, Vec::<String>::new());
        all.check(2, &[kv("kept", 1), kv("twice", 2), kv("refused", 1)]);
        assert_eq!(all.broken.len(), 3, "{:?}", all.broken);
        all.created("again".to_owned(), &answer(false));
        assert_eq!(all.broken.len(), 4, "{:?}", all.broken);
    }
}
