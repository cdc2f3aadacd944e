//! The state of a store apart from the servers that keep it: taken from a running one, kept in a file, found in the directory of a server whose
//! others are gone, and begun anew with one server.
//!
//! A copy's file is a snapshot as `snapshot` writes it. A store that is begun from a copy may lack what was acknowledged after it. So its revisions
//! and terms begin far above all that anybody can have seen: no client takes a new object for an old one, and no node believes a leader of before.
//!
//! Must never change the directory that it reads, nor begin where something is.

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

/// More revisions than a cluster makes in a week of nothing but writes, and more terms than it has in a year of nothing but elections.
const AHEAD: u64 = 1_000_000_000;
/// A clock that says less, in milliseconds since the epoch, was never set, and begins anew with the machine. This was in 2001.
const CLOCK_MS_MIN: u64 = 1_000_000_000_000;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreCopy {
    image: Image,
    /// Of the last entry of the log that is in it, or newer.
    term: u64,
    /// Of that entry.
    index: u64,
}

/// What a server's directory holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    /// With everything at the end of the log, whether it was acknowledged or not.
    pub copy: StoreCopy,
    /// Up to here this server knew that a majority has it.
    pub confirmed: Revision,
    /// The keys that were written after that, each once.
    pub unconfirmed: BTreeSet<Arc<str>>,
    /// Who votes, as of the end of the log. Nobody where a server has never got anything.
    pub voters: BTreeSet<ServerId>,
}

impl StoreCopy {
    pub(super) fn new(mut image: Image, term: u64, index: u64) -> StoreCopy {
        // Nobody asks a copy for the answers to earlier requests, and they may have in plain text what is encrypted by now.
        image.sessions.clear();
        StoreCopy { image, term, index }
    }

    /// Reads a copy that is whole. Blocking.
    ///
    /// # Errors
    /// It cannot be read, is damaged, or is no copy.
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

    /// The same for as long as `room` does not refuse: it is asked before the file is made, and after each large piece, whether about so many bytes
    /// more fit. Nothing is left of what it refuses. Blocking.
    ///
    /// # Errors
    /// It exists, or cannot be written, or has no room.
    pub fn write_within(&self, path: &Path, room: impl Fn(u64) -> io::Result<()>) -> io::Result<()> {
        let bytes = self.bytes();
        room(bytes)?;
        // Made before it is filled, so that nobody else reads it at any time.
        std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let last = LogId::new(CommittedLeaderId { term: self.term, node_id: 0 }, self.index);
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::default() };
        let go_on = |written: u64| room(bytes.saturating_sub(written));
        snapshot::write_file(path, &meta, &self.image, &go_on).inspect_err(|_| {
            // The first error is the one to tell.
            let _ = std::fs::remove_file(path);
        })
    }

    /// What its file takes, about.
    pub fn bytes(&self) -> u64 {
        self.image.kvs.iter().map(|kv| kv.size() as u64 + KEY_OVERHEAD_BYTES).sum()
    }

    /// As of which revision it is.
    pub fn revision(&self) -> Revision {
        self.image.revision
    }

    /// For comparing what the servers of one store have left: who has the greatest position has everything that was acknowledged, if one of them has.
    pub fn position(&self) -> (u64, u64) {
        (self.term, self.index)
    }

    /// How many keys it has.
    pub fn keys(&self) -> usize {
        self.image.kvs.len()
    }

    pub fn get(&self, key: &str) -> Option<Bytes> {
        self.image.kvs.iter().find(|kv| kv.key() == key.as_bytes()).map(|kv| KeyValue::from(kv).value)
    }

    /// Whether there are values in it that only a key opens.
    pub fn is_encrypted(&self) -> bool {
        self.image.is_encrypted()
    }

    /// The id of the key that the value of `key` needs; `None` for one in plain text.
    pub fn closed_by(&self, key: &str) -> Option<String> {
        let generation = envelope::generation(&self.get(key)?)?;
        let mut record = Keys::new(self.get(RECORD_KEY).as_ref(), &[]).record;
        record.generations.remove(&generation).map(|wrapped| wrapped.by)
    }

    /// Puts the text of a value in its place, if it is encrypted and one of `keys` opens it.
    ///
    /// # Errors
    /// None of them does.
    pub fn reveal(&mut self, key: &str, keys: &[SecretKey]) -> Result<(), StoreError> {
        let keys = Keys::new(self.get(RECORD_KEY).as_ref(), keys);
        let Some(closed) = self.image.kvs.iter_mut().find(|kv| kv.key() == key.as_bytes()) else { return Ok(()) };
        let mut kv = KeyValue::from(&*closed);
        keys.open(&mut kv)?;
        *closed = Packed::from(&kv);
        Ok(())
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

    /// Makes the directory of a server that begins a store with this, alone, and is started with `known`. The file that says whose it is comes last:
    /// a directory without it is not whole. Gives the revision with which it begins.
    ///
    /// # Errors
    /// Something is there, or it cannot be written.
    pub async fn begin(mut self, cluster: &str, me: Peer, dir: &Path) -> io::Result<Revision> {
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
            // Every Secret is in it, and its server may start much later.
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
        Ok(revision)
    }
}

impl Remains {
    /// Reads the directory of a server that does not run.
    ///
    /// # Errors
    /// It is damaged, or its server runs.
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

/// Where a store begins whose copy is as of `seen`. By the clock, in milliseconds since the epoch: somebody may have begun another one from the same
/// copy before, and no cluster writes or elects a thousand times a second for long. Where the clock says nothing, at least above the copy.
fn far_above(seen: u64, now_ms: u64) -> u64 {
    if now_ms > seen.max(CLOCK_MS_MIN) { now_ms } else { seen.saturating_add(AHEAD) }
}

/// The keys that a command has changed after `before`, or deleted.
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
