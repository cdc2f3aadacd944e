//! What is encrypted in a running cluster: begins, changes and ends that, brings what is stored there, and tells how far it is.
//!
//! ```text
//!   hold      each server: here are my keys ──▶ its directory says that it may have encrypted values ──▶ `tell`: the others learn which keys it has
//!   encrypt   do all servers begin with the key? ──▶ the record: which values, a new key for them ──▶ rewrite
//!   rewrite   each value that is not as the record wants it is written again as it is: closed anew on its way
//! ```
//! Nothing stops meanwhile: a value is read whatever it is closed with, and a write that meets another is tried again at the next round. Must never begin
//! before every server can read the result, nor throw away what it cannot open unless a person says so.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;

use super::ReplicatedStore;
use crate::encryption::envelope::{self, SecretKey};
use crate::encryption::{HOLDERS_PREFIX, Keys, RECORD_KEY, Record, Wrapped};
use crate::packed::Packed;
use crate::{Compare, Consistency, KeyValue, Member, Op, Store, StoreError, Txn, is_witness, start};

/// Values that are written again at a time, so that others' writes get their turn.
const REWRITE_TXNS: usize = 256;
/// What is written meanwhile by a server that has not heard yet is found by another look; so many, and the rest waits for the next call.
const LOOKS_MAX: usize = 5;
/// Before the id of a key that a server had before it was started, and cannot have now. It may have it again.
const MISSED: char = '?';
/// Before the id of a key that a server has lost, while it has in memory what that opened. Until it ends it can put another key in its place.
const REMEMBERED: char = '+';

/// What is encrypted, as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encryption {
    /// Values under keys that begin so are to be encrypted.
    pub prefixes: Vec<String>,
    /// The id of the key that opens them in the end; `None`: nothing was ever encrypted.
    pub key: Option<String>,
    /// The ids of this server's keys. All is encrypted with the first, once it is the first one everywhere.
    pub held: Vec<String>,
    /// Servers that do not begin with the same, or with `key` where this one has none.
    pub without: Vec<String>,
    /// Values that are encrypted.
    pub encrypted: usize,
    /// Values that are still to be encrypted, with a newer key or at all, or to be in plain text again.
    pub behind: usize,
    /// What this server cannot open, by the id of the key that does.
    pub closed: BTreeMap<String, Vec<Arc<str>>>,
}

impl ReplicatedStore {
    /// From now on this server reads and writes with these keys.
    ///
    /// # Errors
    /// Its directory cannot be written, or the server has ended. Its keys are then as before.
    pub async fn hold_keys(&self, keys: Vec<SecretKey>) -> io::Result<()> {
        let replica = &self.inner.replica;
        let is_encrypted = replica.state().get(RECORD_KEY).is_some();
        if is_encrypted || !keys.is_empty() {
            let (dir, log) = (self.inner.dir.clone(), self.inner.log.clone());
            tokio::task::spawn_blocking(move || log.while_open(|| start::expect_encrypted(&dir))).await??;
        }
        if replica.sealing.held() != keys {
            replica.sealing.hold(keys);
        }
        Ok(())
    }

    /// The same for when not all keys can be had: these come behind those that this server has. So it loses none, and no other comes first.
    ///
    /// # Errors
    /// As there.
    pub async fn hold_more_keys(&self, keys: Vec<SecretKey>) -> io::Result<()> {
        let mut all = self.inner.replica.sealing.held();
        for key in keys {
            if !all.contains(&key) {
                all.push(key);
            }
        }
        self.hold_keys(all).await
    }

    /// Lets the others know which keys this server has, if they do not.
    ///
    /// # Errors
    /// Nobody leads.
    pub async fn tell_keys(&self) -> Result<(), StoreError> {
        self.tell(false).await
    }

    /// The same for when not all keys can be had. Others give this server no lead for those that are missing, and take none of them for lost.
    ///
    /// # Errors
    /// As there.
    pub async fn tell_some_keys(&self) -> Result<(), StoreError> {
        self.tell(true).await
    }

    async fn tell(&self, misses_some: bool) -> Result<(), StoreError> {
        let mut ids: Vec<String> = self.inner.replica.sealing.held().iter().map(SecretKey::id).collect();
        let key = format!("{HOLDERS_PREFIX}{}", self.inner.me.id);
        let known = self.inner.replica.state().get(&key).map(|known| known.value().to_vec());
        let keys = self.inner.replica.keys();
        for (generation, Wrapped { by, .. }) in &keys.record.generations {
            if keys.of(*generation).is_some() && !can_open(&ids, by) {
                ids.push(format!("{REMEMBERED}{by}"));
            }
        }
        if misses_some {
            let before: Option<Vec<String>> = known.as_ref().and_then(|known| serde_json::from_slice(known).ok());
            // What was in memory alone ended with that.
            for id in before.unwrap_or_default().iter().filter(|id| !id.starts_with(REMEMBERED)) {
                let id = id.trim_start_matches(MISSED);
                if !can_open(&ids, id) {
                    ids.push(format!("{MISSED}{id}"));
                }
            }
        }
        let told = encoded(&ids);
        // One that never had any need not say so.
        let is_known = known.map_or(ids.is_empty(), |known| known == *told);
        if is_known { Ok(()) } else { self.txn(Txn::put(key, told)).await.map(drop) }
    }

    /// Has the values under these prefixes encrypted, and no others, with what this server's first key opens. Nothing to do if they are. Answers when
    /// everything is written so.
    ///
    /// # Errors
    /// This server has no key, another one does not begin with the same or can open what this one cannot, somebody else changes the same, or the store
    /// does not do it.
    pub async fn encrypt(&self, prefixes: Vec<String>) -> Result<(), StoreError> {
        let first = self.inner.replica.sealing.held().into_iter().next();
        let is_done = |keys: &Keys| {
            let newest = keys.record.generations.last_key_value().map(|(_, wrapped)| wrapped.by.clone());
            keys.record.prefixes == prefixes && (prefixes.is_empty() || newest == first.as_ref().map(SecretKey::id))
        };
        if is_done(&self.inner.replica.keys()) {
            return Ok(());
        }
        let (found, _) = self.get(RECORD_KEY, Consistency::Linearizable).await?;
        let keys = self.inner.replica.keys();
        let mut record = Record { prefixes, ..keys.record.clone() };
        let refused = |reason: String| Err(StoreError::Encrypted { reason });
        if let Some(id) = keys.lacking() {
            let mut others = self.told().await?.into_iter().filter(|(server, _)| server.id != self.inner.me.id);
            if let Some((other, _)) = others.find(|(_, ids)| can_open(ids, id)) {
                let name = other.name;
                return refused(format!("{name} can open what the key {id} has encrypted, and has to lead first"));
            }
        }
        if !record.prefixes.is_empty() {
            let Some(first) = first else {
                return refused("this server has no key to encrypt with".to_owned());
            };
            let without = self.without(&first.id()).await?;
            if !without.is_empty() {
                let (id, without) = (first.id(), without.join(", "));
                return refused(format!("the key {id} waits until it is the first one on {without}, too"));
            }
            let last = record.generations.last_key_value().map_or(0, |(generation, _)| *generation);
            let new = (last + 1, SecretKey::random());
            let known = record.generations.keys().filter_map(|old| Some((*old, keys.of(*old)?.clone())));
            let all: Vec<(u32, SecretKey)> = known.chain([new]).collect();
            for (generation, key) in all {
                let Some(wrapped) = first.wrap_key(generation, &key) else {
                    return refused("the key cannot be encrypted".to_owned());
                };
                record.generations.insert(generation, Wrapped { by: first.id(), key: wrapped });
            }
        }
        self.agree(found, &record).await?;
        self.rewrite().await.map(drop)
    }

    /// Lets another server lead that has the key, if this one leads without: who leads reads Secrets for all nodes.
    ///
    /// # Errors
    /// That one does not take over.
    pub async fn give_lead_to_key(&self) -> Result<(), StoreError> {
        let keys = self.inner.replica.keys();
        let Some(lacking) = keys.lacking() else { return Ok(()) };
        let told = self.told().await?;
        let without = told.iter().filter(|(_, ids)| !can_open(ids, lacking)).map(|(server, _)| server.id);
        match self.inner.writing_heir(without.collect()).await {
            Some(heir) => self.transfer_leadership(heir).await,
            None => Ok(()),
        }
    }

    /// The id of the key without which this server can neither read nor write what is encrypted now; `None` where it has it.
    pub fn lacking_key(&self) -> Option<String> {
        self.inner.replica.keys().lacking().map(str::to_owned)
    }

    /// The other servers that have this key, as far as this one has heard.
    pub fn holders(&self, id: &str) -> Vec<String> {
        let others = self.heard().into_iter().filter(|(server, _)| server.id != self.inner.me.id);
        others.filter(|(_, ids)| ids.iter().any(|own| own == id)).map(|(server, _)| server.name).collect()
    }

    async fn agree(&self, found: Option<KeyValue>, record: &Record) -> Result<(), StoreError> {
        let (key, equals) = (RECORD_KEY.to_owned(), found.map_or(0, |found| found.mod_revision));
        let txn = Txn {
            compares: vec![Compare::ModRevision { key: key.clone(), equals }],
            success: vec![Op::Put { key, value: encoded(record) }],
            failure: vec![],
        };
        match self.txn(txn).await?.succeeded {
            true => Ok(()),
            false => {
                let reason = "somebody else has just changed what is encrypted; look, and try again".to_owned();
                Err(StoreError::Encrypted { reason })
            }
        }
    }

    /// The servers that have not said that they begin with this key.
    async fn without(&self, id: &str) -> Result<Vec<String>, StoreError> {
        let told = self.told().await?.into_iter();
        Ok(told.filter(|(_, ids)| ids.first().is_none_or(|first| first != id)).map(|(server, _)| server.name).collect())
    }

    /// The servers, each with the ids of the keys that it has, as far as it has said so.
    async fn told(&self) -> Result<Vec<(Member, Vec<String>)>, StoreError> {
        self.inner.linearize().await?;
        Ok(self.heard())
    }

    /// The same, as far as this server knows.
    fn heard(&self) -> Vec<(Member, Vec<String>)> {
        let with_ids = |server: Member| {
            let key = format!("{HOLDERS_PREFIX}{}", server.id);
            let told = self.inner.replica.state().get(&key).map(|told| told.value().to_vec());
            let ids: Option<Vec<String>> = told.and_then(|told| serde_json::from_slice(&told).ok());
            (server, ids.unwrap_or_default())
        };
        // Witnesses read nothing.
        let servers = self.status().members.into_iter().filter(|server| !is_witness(server.id));
        servers.map(with_ids).collect()
    }

    /// Writes each value again that is not as the record wants it, and says how many. What this server cannot open stays.
    ///
    /// # Errors
    /// The store does not do it. What was written is written.
    pub async fn rewrite(&self) -> Result<usize, StoreError> {
        let mut done = 0;
        for _ in 0..LOOKS_MAX {
            let behind = self.behind();
            if behind.is_empty() {
                break;
            }
            for part in behind.chunks(REWRITE_TXNS) {
                let mut open = part.to_vec();
                // One that is damaged does not keep the others.
                open.retain_mut(|kv| self.inner.replica.reveal([kv]).is_ok());
                let txns = open.into_iter().map(|kv| Txn::replace(&*kv.key, kv.value, kv.mod_revision));
                let results = self.txn_many(txns.collect()).await?;
                done += results.iter().filter(|result| result.succeeded).count();
            }
        }
        if done > 0 {
            // The state keeps an answer until the next request, and these have what was there before: in plain text, when it was so.
            self.txn(Txn::default()).await?;
        }
        Ok(done)
    }

    /// As they are stored.
    fn behind(&self) -> Vec<KeyValue> {
        let keys = self.inner.replica.keys();
        if keys.record.generations.is_empty() {
            return Vec::new();
        }
        let state = self.inner.replica.state();
        let is_behind = |kv: &&Packed| {
            let generation = envelope::generation(kv.value());
            let can_change = generation.is_none_or(|generation| keys.of(generation).is_some());
            can_change && generation != keys.wanted(kv.key_text())
        };
        state.all().filter(is_behind).map(KeyValue::from).collect()
    }

    /// What is encrypted now.
    ///
    /// # Errors
    /// Nobody leads.
    pub async fn encryption(&self) -> Result<Encryption, StoreError> {
        self.inner.linearize().await?;
        let (keys, behind) = (self.inner.replica.keys(), self.behind().len());
        let newest = keys.record.generations.last_key_value();
        let key = newest.map(|(_, wrapped)| wrapped.by.clone());
        let held: Vec<String> = self.inner.replica.sealing.held().iter().map(SecretKey::id).collect();
        let without = match held.first().or(key.as_ref()) {
            Some(id) => self.without(id).await?,
            None => Vec::new(),
        };
        let (mut encrypted, mut closed) = (0, BTreeMap::<String, Vec<Arc<str>>>::new());
        for kv in self.inner.replica.state().all() {
            let Some(generation) = envelope::generation(kv.value()) else { continue };
            encrypted += 1;
            if keys.of(generation).is_none() {
                let by = keys.record.generations.get(&generation).map(|wrapped| wrapped.by.clone());
                closed.entry(by.unwrap_or_default()).or_default().push(kv.key_text().into());
            }
        }
        Ok(Encryption { prefixes: keys.record.prefixes.clone(), key, held, without, encrypted, behind, closed })
    }

    /// Removes the values that this server cannot open, for when their key is lost for good. Says which keys of the store they had.
    ///
    /// # Errors
    /// Another server has their key, or the store does not do it. What was removed is removed.
    pub async fn forget_closed(&self) -> Result<Vec<Arc<str>>, StoreError> {
        let is_sealed = |kv: &&Packed| envelope::generation(kv.value()).is_some();
        let mut closed: Vec<KeyValue> =
            self.inner.replica.state().all().filter(is_sealed).map(KeyValue::from).collect();
        // Looked at after them: so the record has the key of each, also if it changes now.
        let keys = self.inner.replica.keys();
        let mut lost: BTreeSet<&str> = BTreeSet::new();
        closed.retain(|kv| {
            let generation = envelope::generation(&kv.value).filter(|generation| keys.of(*generation).is_none());
            lost.extend(generation.and_then(|generation| keys.record.generations.get(&generation)).map(|key| &*key.by));
            generation.is_some()
        });
        for (server, ids) in self.told().await? {
            if server.id != self.inner.me.id
                && let Some(id) = ids.iter().find(|id| lost.contains(id.trim_start_matches([MISSED, REMEMBERED])))
            {
                let name = server.name;
                let reason = if let Some(id) = id.strip_prefix(MISSED) {
                    format!("{name} had the key {id}, and may again: `phalanx encryption` there says more")
                } else if let Some(id) = id.strip_prefix(REMEMBERED) {
                    format!(
                        "{name} can open what the key {id} has encrypted until it ends: put another key first on all servers, and nothing is lost"
                    )
                } else {
                    format!("{name} has the key {id}: give it to this server, too, and nothing is lost")
                };
                return Err(StoreError::Encrypted { reason });
            }
        }
        let mut gone = Vec::new();
        for part in closed.chunks(REWRITE_TXNS) {
            let txns = part.iter().map(|kv| Txn::remove(&*kv.key, kv.mod_revision)).collect();
            let results = self.txn_many(txns).await?;
            let removed = part.iter().zip(&results).filter(|(_, result)| result.succeeded);
            gone.extend(removed.map(|(kv, _)| kv.key.clone()));
        }
        Ok(gone)
    }

    /// A value as it would be stored if the record named its key: for a copy that is to tell nobody more than the store does. As it is where nothing is
    /// encrypted.
    ///
    /// # Errors
    /// This server does not have the key.
    pub fn seal(&self, key: &str, value: Bytes) -> Result<Bytes, StoreError> {
        let keys = self.inner.replica.keys();
        if keys.is_on() { keys.seal(key, &value) } else { Ok(value) }
    }
}

/// Whether a server that has told these ids can open what this key has encrypted.
fn can_open(ids: &[String], id: &str) -> bool {
    ids.iter().any(|own| own.strip_prefix(REMEMBERED).unwrap_or(own) == id)
}

fn encoded(value: &impl Serialize) -> Bytes {
    // Lists and maps of texts and numbers always encode.
    serde_json::to_vec(value).unwrap_or_default().into()
}

#[cfg(test)]
mod tests;
