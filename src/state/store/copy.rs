//! A standalone copy of a store's state, for backup and recovery. It is taken from a running server, read from a file,
//! or recovered from the directory of a surviving server, and can seed a new single-server store.
//!
//! The file is in the format of `snapshot`. A restored store may lack writes that were acknowledged after the copy. Its
//! revisions and terms therefore start far above any that were in use, so that no client mistakes a new object for an
//! old one, and no node follows an earlier leader.
//!
//! Must never modify the directory that it reads, nor restore into one that is not empty.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::TryStreamExt;
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, RaftLogReader};

use super::encryption::envelope::{self, SecretKey};
use super::encryption::{Keys, RECORD_KEY};
use super::log::LogStore;
use super::packed::Packed;
use super::snapshot::{self, KEY_OVERHEAD_BYTES, SnapshotDir};
use super::start::{StartError, open_files, write_identity};
use super::state::{Command, Image, State};
use super::types::{CommittedLeaderId, LogId, Peer, SnapshotMeta, StoredMembership, Vote, log_index};
use super::{HistoryLimits, KeyValue, Revision, ServerId, StoreError, StoreFaults};

/// More revisions than a week of continuous writes produces, and more terms than a year of continuous elections.
const AHEAD: u64 = 1_000_000_000;
/// A time in 2001, in milliseconds since the epoch. An earlier clock was never set, and restarts at each boot.
const CLOCK_MS_MIN: u64 = 1_000_000_000_000;

/// A consistent copy of a store's state, which can be saved to a file or used to start a new store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreCopy {
    image: Image,
    /// The term of the last included log entry, or a later one.
    term: u64,
    /// The index of that entry.
    index: u64,
}

/// The state that can be recovered from a server's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    /// Includes the end of the log, whether or not it was acknowledged.
    pub copy: StoreCopy,
    /// The last revision that this server knew to be committed.
    pub confirmed: Revision,
    /// The keys that were written after that, each once.
    pub unconfirmed: BTreeSet<Arc<str>>,
    /// The voters as of the end of the log. Empty if the server never received an entry.
    pub voters: BTreeSet<ServerId>,
}

impl StoreCopy {
    pub(super) fn new(mut image: Image, term: u64, index: u64) -> StoreCopy {
        // A copy needs no cached responses, which may contain plaintext of values that are encrypted by now.
        image.sessions.clear();
        StoreCopy { image, term, index }
    }

    /// Reads and verifies a copy. Blocking.
    ///
    /// # Errors
    /// The file cannot be read, is damaged, or is not a copy.
    pub fn read(path: &Path) -> io::Result<StoreCopy> {
        let (meta, image) = snapshot::read(path)?;
        let term = meta.last_log_id.map_or(0, |last| last.committed_leader_id().term);
        Ok(StoreCopy::new(image, term, log_index(meta.last_log_id).unwrap_or(0)))
    }

    /// Writes a new file, which only its owner may read. Blocking.
    ///
    /// # Errors
    /// It exists, or cannot be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        self.write_within(path, |_| Ok(()))
    }

    /// Like [`write`](Self::write), but calls `room` with the approximate remaining bytes before creating the file and
    /// after each large chunk. If `room` fails, the file is removed. Blocking.
    ///
    /// # Errors
    /// The file exists or cannot be written, or `room` fails.
    pub fn write_within(&self, path: &Path, room: impl Fn(u64) -> io::Result<()>) -> io::Result<()> {
        let bytes = self.bytes();
        room(bytes)?;
        // Create the file with its final mode first, so that it is never readable by others.
        std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let last = LogId::new(CommittedLeaderId { term: self.term, node_id: 0 }, self.index);
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::default() };
        let go_on = |written: u64| room(bytes.saturating_sub(written));
        snapshot::write_file(path, &meta, &self.image, &go_on).inspect_err(|_| {
            // Report the first error.
            let _ = std::fs::remove_file(path);
        })
    }

    /// The approximate size of its file.
    pub fn bytes(&self) -> u64 {
        self.image.kvs.iter().map(|kv| kv.size() as u64 + KEY_OVERHEAD_BYTES).sum()
    }

    /// The revision of the copy.
    pub fn revision(&self) -> Revision {
        self.image.revision
    }

    /// Orders the copies from one store's servers. If any has all acknowledged writes, the one with the greatest
    /// position does.
    pub fn position(&self) -> (u64, u64) {
        (self.term, self.index)
    }

    /// The number of keys.
    pub fn keys(&self) -> usize {
        self.image.kvs.len()
    }

    pub fn get(&self, key: &str) -> Option<Bytes> {
        self.image.kvs.iter().find(|kv| kv.key() == key.as_bytes()).map(|kv| KeyValue::from(kv).value)
    }

    /// Whether it contains encrypted values.
    pub fn is_encrypted(&self) -> bool {
        self.image.is_encrypted()
    }

    /// The ID of the encryption key for the value of `key`; `None` for a plaintext value.
    pub fn closed_by(&self, key: &str) -> Option<String> {
        let generation = envelope::generation(&self.get(key)?)?;
        let mut record = Keys::new(self.get(RECORD_KEY).as_ref(), &[]).record;
        record.generations.remove(&generation).map(|wrapped| wrapped.by)
    }

    /// Decrypts the value of `key` in place, if it is encrypted.
    ///
    /// # Errors
    /// None of `keys` decrypts it.
    pub fn reveal(&mut self, key: &str, keys: &[SecretKey]) -> Result<(), StoreError> {
        let keys = Keys::new(self.get(RECORD_KEY).as_ref(), keys);
        let Some(closed) = self.image.kvs.iter_mut().find(|kv| kv.key() == key.as_bytes()) else { return Ok(()) };
        let mut kv = KeyValue::from(&*closed);
        keys.open(&mut kv)?;
        *closed = Packed::from(&kv);
        Ok(())
    }

    /// Returns every key with its decrypted value, or else with its stored value and the reason.
    pub fn decrypted(&self, keys: &[SecretKey]) -> impl Iterator<Item = (KeyValue, Result<(), StoreError>)> {
        let keys = Keys::new(self.get(RECORD_KEY).as_ref(), keys);
        self.image.kvs.iter().map(KeyValue::from).map(move |mut kv| {
            let opened = keys.open(&mut kv);
            (kv, opened)
        })
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(&self, prefix: &str) -> impl Iterator<Item = KeyValue> {
        self.image.kvs.iter().filter(move |kv| kv.key().starts_with(prefix.as_bytes())).map(KeyValue::from)
    }

    /// Writes a key, as of the revision of the copy.
    pub fn put(&mut self, key: &str, value: Bytes) {
        let revision = self.image.revision;
        match self.image.kvs.iter_mut().find(|kv| kv.key() == key.as_bytes()) {
            Some(kv) => *kv = Packed::new(key, &value, kv.create_revision(), revision, kv.version() + 1),
            None => self.image.kvs.push(Packed::new(key, &value, revision, revision, 1)),
        }
    }

    pub fn delete(&mut self, key: &str) {
        self.image.kvs.retain(|kv| kv.key() != key.as_bytes());
    }

    /// Creates the directory of a new single-server store from this copy, to be started with `known` set. Returns the
    /// initial revision. The identity file is written last, and a directory without it is incomplete.
    ///
    /// # Errors
    /// The directory is not empty, or cannot be written.
    pub async fn begin(self, cluster: &str, me: Peer, dir: &Path) -> io::Result<Revision> {
        self.begin_with_term(cluster, me, dir).await.map(|(revision, _)| revision)
    }

    /// Like [`begin`](Self::begin), and also returns the initial Raft term.
    ///
    /// # Errors
    /// The directory is not empty, or cannot be written.
    pub async fn begin_with_term(mut self, cluster: &str, me: Peer, dir: &Path) -> io::Result<(Revision, u64)> {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |passed| passed.as_millis());
        let now_ms = u64::try_from(now_ms).unwrap_or(0);
        self.image.revision = far_above(self.image.revision, now_ms);
        self.image.compacted = self.image.revision;
        let (revision, is_encrypted) = (self.image.revision, self.image.is_encrypted());
        let (term, id) = (far_above(self.term, now_ms), me.id);
        let last = LogId::new(CommittedLeaderId { term, node_id: id }, self.index + 1);
        let alone = openraft::Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, me)]));
        let alone = alone.map_err(|error| io::Error::other(error.to_string()))?;
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), alone) };
        let (place, cluster) = (dir.to_owned(), cluster.to_owned());
        let made = tokio::task::spawn_blocking(move || {
            // It contains every Secret, and its server may start much later.
            std::fs::DirBuilder::new().mode(0o700).create(&place)?;
            SnapshotDir::open(&place.join("snapshots"), StoreFaults::default())?.write(meta, &self.image)?;
            LogStore::open(&place.join("log.redb"), StoreFaults::default())
                .map_err(|error| io::Error::other(error.to_string()))
        });
        let mut log = made.await??;
        let written = async {
            log.save_vote(&Vote::new_committed(term, id)).await?;
            log.purge(last).await
        };
        let written = written.await;
        log.close().await;
        written?;
        write_identity(dir, &cluster, id, is_encrypted)?;
        Ok((revision, term))
    }
}

impl Remains {
    /// Reads the directory of a stopped server.
    ///
    /// # Errors
    /// The directory is damaged, or its server is running.
    pub async fn of(dir: &Path) -> Result<Remains, StartError> {
        let failed = |source| StartError::Io { dir: dir.display().to_string(), source };
        let place = dir.to_owned();
        let opened = tokio::task::spawn_blocking(move || {
            let (log, snapshots) = open_files(&place, true, &StoreFaults::default())?;
            let failed = |source| StartError::Io { dir: place.display().to_string(), source };
            let found = snapshots.current().map(|file| snapshots.load(&file.path)).transpose().map_err(failed)?;
            Ok::<_, StartError>((log, found))
        });
        let (mut log, found) = opened.await.map_err(|error| failed(error.into()))??;
        let read = read(&mut log, found).await;
        log.close().await;
        read.map_err(failed)
    }
}

async fn read(log: &mut LogStore, found: Option<(SnapshotMeta, Image)>) -> io::Result<Remains> {
    let mut voters: BTreeSet<ServerId> = found.iter().flat_map(|(meta, _)| meta.last_membership.voter_ids()).collect();
    let (last, image) = found.map_or((None, Image::default()), |(meta, image)| (meta.last_log_id, image));
    let confirmed_index = log_index(log.read_committed().await?).max(log_index(last)).unwrap_or(0);
    let (mut term, mut index) = (last.map_or(0, |last| last.committed_leader_id().term), log_index(last).unwrap_or(0));
    let mut state = State::from_image(image, HistoryLimits { revisions_max: 0, bytes_max: 0 });
    let (mut confirmed, mut unconfirmed) = (state.revision(), BTreeSet::new());
    let mut entries = Box::pin(log.entries_stream(index + u64::from(last.is_some())..).await);
    while let Some(entry) = entries.try_next().await? {
        (term, index) = (entry.log_id.committed_leader_id().term, entry.log_id.index);
        if let EntryPayload::Normal(command) = &entry.payload {
            let before = state.revision();
            state.apply(command);
            if index > confirmed_index && state.revision() > before {
                unconfirmed.extend(written(command, &state, before));
            }
        }
        if let EntryPayload::Membership(members) = &entry.payload {
            voters = members.voter_ids().collect();
        }
        if index <= confirmed_index {
            confirmed = state.revision();
        }
    }
    Ok(Remains { copy: StoreCopy::new(state.image(), term, index), confirmed, unconfirmed, voters })
}

/// The initial revision or term for a copy taken at `seen`. It is based on the clock in milliseconds, because another
/// store may have been restored from the same copy before, and no cluster sustains a thousand writes or elections a
/// second. Without a valid clock, it is at least above the copy.
fn far_above(seen: u64, now_ms: u64) -> u64 {
    if now_ms > seen.max(CLOCK_MS_MIN) { now_ms } else { seen.saturating_add(AHEAD) }
}

/// The keys that a command changed or deleted after the revision `before`.
fn written(command: &Command, state: &State, before: Revision) -> Vec<Arc<str>> {
    let Command::Txns { txns, .. } = command else { return Vec::new() };
    let keys = txns.iter().flat_map(|txn| txn.success.iter().chain(&txn.failure)).filter_map(|op| match op {
        super::Op::Put { key, .. } | super::Op::Delete { key } => Some(key.as_str()),
        super::Op::Get { .. } => None,
    });
    keys.filter(|key| state.get(key).is_none_or(|kv| kv.mod_revision() > before)).map(Arc::from).collect()
}

#[cfg(test)]
mod tests;
