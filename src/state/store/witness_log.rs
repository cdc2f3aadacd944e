//! Encrypts the log entries that a witness stores, so that it cannot read them.
//!
//! ```text
//!   leader ── encrypts ──▶ witness ── replicates what a server lacks ──▶ server ── decrypts
//! ```
//! Only servers have the keys. Entries are encrypted when they are sent, so a server's own log is not encrypted this
//! way, and a witness can read only positions and membership. Must never put an encrypted entry into a server's log,
//! nor send a witness a plaintext entry once this server has a key.

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::RwLock;

use super::encryption::envelope::SecretKey;
use super::network::{decode, encode};
use super::state::Command;
use super::types::{Entry, TypeConfig};

/// The authenticated data of an encrypted entry, in place of a store key. It is part of the stored format.
const ABOUT: &str = "an entry of the log";

/// One server's keys.
#[derive(Debug, Default)]
pub struct LogKeys {
    /// The first key encrypts.
    keys: RwLock<Vec<SecretKey>>,
}

impl LogKeys {
    pub fn new(keys: Vec<SecretKey>) -> LogKeys {
        LogKeys { keys: RwLock::new(keys) }
    }

    /// Replaces the keys. An empty list is ignored, because a witness would otherwise get plaintext again.
    pub fn hold(&self, keys: Vec<SecretKey>) {
        if !keys.is_empty() {
            *self.keys.write() = keys;
        }
    }

    /// Encrypts a request for a witness. `None` if there is no key.
    pub fn close(&self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendEntriesRequest<TypeConfig>> {
        let key = self.keys.read().first().cloned()?;
        let by = key.id();
        let close = |entry: &Entry| {
            let EntryPayload::Normal(command) = &entry.payload else { return Some(entry.clone()) };
            let command = key.seal(0, ABOUT, &encode(command).ok()?)?;
            let payload = EntryPayload::Normal(Command::Closed { by: by.clone(), command });
            Some(Entry { log_id: entry.log_id, payload })
        };
        // Every stored command can be encrypted.
        let entries = request.entries.iter().map(close).collect::<Option<Vec<Entry>>>()?;
        let (vote, prev_log_id, leader_commit) = (request.vote, request.prev_log_id, request.leader_commit);
        Some(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
    }

    /// Decrypts entries from a witness, except those up to `applied`. The witness sends some of those while probing
    /// this server's log. Raft ignores them, and their keys may be gone.
    ///
    /// # Errors
    /// This server lacks the key, because it was down during a key rotation. It must get these entries from a full
    /// server.
    pub fn open(&self, entries: &mut [Entry], applied: u64) -> Result<(), String> {
        for entry in entries.iter_mut().filter(|entry| entry.log_id.index > applied) {
            let EntryPayload::Normal(Command::Closed { by, command }) = &entry.payload else { continue };
            let key = self.keys.read().iter().find(|key| key.id() == *by).cloned();
            let opened = key.and_then(|key| key.unseal(ABOUT, command));
            let opened = opened.ok_or_else(|| format!("this server lacks the key {by} to decrypt the entries"))?;
            entry.payload = EntryPayload::Normal(decode(&opened)?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Txn;
    use crate::state::RequestId;
    use crate::types::{CommittedLeaderId, LogId, Vote};

    #[test]
    fn entries_decrypt_only_with_the_key() {
        let id = |index| LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index);
        let request = RequestId { session: 1, seq: 1, oldest_open: 1 };
        let txns = Command::Txns { request, txns: [Txn::put("/secret", "open sesame")].into() };
        let blank = Entry { log_id: id(1), payload: EntryPayload::Blank };
        let entries = vec![blank.clone(), Entry { log_id: id(2), payload: EntryPayload::Normal(txns) }];
        let vote = Vote::new_committed(1, 1);
        let plain = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
        assert!(LogKeys::default().close(&plain).is_none());

        let (old, new) = (SecretKey::random(), SecretKey::random());
        let closed = LogKeys::new(vec![old.clone()]).close(&plain).unwrap();
        let text = rmp_serde::to_vec(&closed).unwrap();
        assert!(!["sesame", "/secret"].iter().any(|word| text.windows(word.len()).any(|part| part == word.as_bytes())));
        assert_eq!((&closed.entries[0], closed.entries[1].log_id), (&blank, id(2)));

        let server = LogKeys::new(vec![new]);
        assert!(server.open(&mut closed.entries.clone(), 1).is_err());
        server.hold(vec![SecretKey::random(), old]);
        server.hold(Vec::new());
        let mut opened = closed.entries;
        server.open(&mut opened, 0).unwrap();
        assert_eq!(opened, plain.entries);
        server.open(&mut opened, 0).unwrap();
        assert_eq!(opened, plain.entries, "what is open stays as it is");
    }
}
