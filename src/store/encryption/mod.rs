//! Encryption at rest: which values are encrypted, with which keys, and who can read them.
//!
//! ```text
//!   people's key, from a file, the environment or a command ── wraps ──▶ the key of a generation ── closes ──▶ values under some prefixes
//!        on each server, in memory                                          in the store, wrapped                 in state, log, snapshots, backups
//! ```
//! The replicated state has the closed values. A server closes what is written through it before it is proposed, and opens what is read through it. So
//! applying needs no key, all servers have the same bytes, and whatever is made of the state is closed, too. Values in plain text and of several
//! generations lie side by side: each says which it is. `raft/rewrite` brings them to what the record wants.
//!
//! Must never let a value be written in plain text that the record wants closed, nor show a closed one as if it were the value. Used by `watch`, which
//! has a server's keys, and by `copy`.

pub mod envelope;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{KeyValue, Op, OpResponse, StoreError, Txn, TxnResult};
use envelope::SecretKey;

/// Where the [`Record`] is.
pub const RECORD_KEY: &str = "/phalanx/encryption";
/// Behind it the number of a server: the ids of the keys that it has, as a list in JSON, with a `?` those that it had and cannot have now, and with
/// a `+` those of which it has in memory what they opened. A version that knows nothing of them writes none.
pub const HOLDERS_PREFIX: &str = "/phalanx/encryption-keys/";

/// What the servers agree on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Values under keys that begin so are closed when they are written.
    pub prefixes: Vec<String>,
    /// The keys that values are closed with. The last one serves for new ones.
    pub generations: BTreeMap<u32, Wrapped>,
}

/// The key of a generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Wrapped {
    /// The id of the key that opens it.
    pub by: String,
    pub key: Vec<u8>,
}

/// The record, as far as one server can open it.
#[derive(Debug, Default)]
pub struct Keys {
    pub record: Record,
    open: BTreeMap<u32, SecretKey>,
}

/// What one server has of people's keys.
#[derive(Debug, Default)]
pub struct Sealing(Mutex<Held>);

#[derive(Debug, Default)]
struct Held {
    /// The first is to be used; others may still open something.
    own: Vec<SecretKey>,
    /// What they open of the record, and as of which revision.
    known: Option<(u64, Arc<Keys>)>,
    /// What was opened since the server's start. It stays of use when people have lost their key, until they have another.
    opened: BTreeMap<u32, SecretKey>,
}

impl Sealing {
    /// From now on these are people's keys. What earlier ones have opened stays open until the server ends.
    pub fn hold(&self, keys: Vec<SecretKey>) {
        let mut held = self.0.lock();
        (held.own, held.known) = (keys, None);
    }

    pub fn held(&self) -> Vec<SecretKey> {
        self.0.lock().own.clone()
    }

    /// `record` is what the store has now under [`RECORD_KEY`].
    pub fn keys(&self, record: Option<&KeyValue>) -> Arc<Keys> {
        let mut held = self.0.lock();
        let revision = record.map_or(0, |record| record.mod_revision);
        if let Some((_, keys)) = held.known.as_ref().filter(|(of, _)| *of == revision) {
            return keys.clone();
        }
        let mut keys = Keys::new(record.map(|record| &record.value), &held.own);
        held.opened.append(&mut keys.open);
        keys.open.clone_from(&held.opened);
        let keys = Arc::new(keys);
        held.known = Some((revision, keys.clone()));
        keys
    }
}

impl Keys {
    pub fn new(record: Option<&Bytes>, own: &[SecretKey]) -> Keys {
        let record = record.map(|record| serde_json::from_slice::<Record>(record)).transpose();
        let record = record.unwrap_or_else(|error| {
            tracing::error!(%error, "the record of what is encrypted is damaged: no Secret can be written");
            Some(Record { prefixes: vec!["/registry/secrets/".to_owned()], ..Record::default() })
        });
        let record = record.unwrap_or_default();
        let open = record.generations.iter().filter_map(|(generation, wrapped)| {
            let by = own.iter().find(|key| key.id() == wrapped.by)?;
            Some((*generation, by.unwrap_key(*generation, &wrapped.key)?))
        });
        Keys { open: open.collect(), record }
    }

    /// The key of a generation, if this server can open it.
    pub fn of(&self, generation: u32) -> Option<&SecretKey> {
        self.open.get(&generation)
    }

    /// The id of the key that this server would need for what is to be closed; `None` where it has it.
    pub fn lacking(&self) -> Option<&str> {
        let (generation, newest) = self.record.generations.last_key_value().filter(|_| self.is_on())?;
        self.of(*generation).is_none().then_some(newest.by.as_str())
    }

    /// Whether any values are to be closed.
    pub fn is_on(&self) -> bool {
        !self.record.prefixes.is_empty()
    }

    /// The generation that the value of `key` is to have; `None`: plain text.
    pub fn wanted(&self, key: &str) -> Option<u32> {
        let is_covered = self.record.prefixes.iter().any(|prefix| key.starts_with(prefix));
        // Without one it cannot be written at all.
        is_covered.then(|| self.record.generations.last_key_value().map_or(0, |(generation, _)| *generation))
    }

    /// Closes a value with the newest key.
    pub fn seal(&self, key: &str, value: &[u8]) -> Result<Bytes, StoreError> {
        let newest = self.record.generations.last_key_value();
        let sealed = newest.and_then(|(generation, _)| self.of(*generation)?.seal(*generation, key, value));
        sealed.ok_or_else(|| {
            let by = newest.map_or("of a lost record", |(_, wrapped)| wrapped.by.as_str());
            let reason = format!("{key} is to be encrypted, and this server does not have the key {by}{ADVICE}");
            StoreError::Encrypted { reason }
        })
    }

    /// Closes what a transaction writes, as far as the record wants it.
    pub fn seal_all(&self, txn: &mut Txn) -> Result<(), StoreError> {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Op::Put { key, value } = op
                && self.wanted(key).is_some()
            {
                *value = self.seal(key, value)?;
            }
        }
        Ok(())
    }

    /// Opens a value that is closed; any other stays as it is.
    pub fn open(&self, kv: &mut KeyValue) -> Result<(), StoreError> {
        let Some(generation) = envelope::generation(&kv.value) else { return Ok(()) };
        let Some(key) = self.of(generation) else {
            let by = self.record.generations.get(&generation).map_or("of a lost record", |wrapped| wrapped.by.as_str());
            let reason = format!("{} is encrypted, and this server does not have the key {by}{ADVICE}", kv.key);
            return Err(StoreError::Encrypted { reason });
        };
        let damaged = || StoreError::Encrypted { reason: format!("what is stored under {} is damaged", kv.key) };
        kv.value = key.unseal(&kv.key, &kv.value).ok_or_else(damaged)?;
        Ok(())
    }
}

const ADVICE: &str = "; `phalanx encryption` says more";

/// The keys and values in an answer.
pub fn answered(result: &mut TxnResult) -> impl Iterator<Item = &mut KeyValue> {
    let kvs = result.responses.iter_mut().flat_map(|response| match response {
        OpResponse::Put { kv, prev } => [Some(kv), prev.as_mut()],
        OpResponse::Delete { prev } => [prev.as_mut(), None],
        OpResponse::Get { kv } => [kv.as_mut(), None],
    });
    kvs.flatten()
}
