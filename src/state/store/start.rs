//! Opens a server's directory, and checks its owner, format and integrity.
//!
//! A server that lost its store must never return with the same ID, because with an empty log it could vote for a
//! leader that lacks acknowledged writes.

use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::{BoxFuture, ready};
use openraft::RaftLogReader;
use phalanx_sys::errors::Cause;
use phalanx_sys::files::{Survives, keep_private, replace};
use phalanx_sys::metrics::Metrics;
use phalanx_sys::{of_another_user, spares};
use redb::StorageBackend;
use redb::backends::FileBackend;
use serde::{Deserialize, Serialize};

use super::encryption::envelope::SecretKey;
use super::log::journal::{self, JOURNAL};
use super::log::{LogStore, OpenError};
use super::network::RaftTransport;
use super::snapshot::SnapshotDir;
use super::types::log_index;
use super::{HistoryLimits, ReplicatedStore, ServerId, StoreFaults, Witness, is_witness};

/// The newest directory format: the log has a journal, which may hold entries that the log does not. A directory has
/// this format while its server runs, and after a crash. A clean shutdown leaves one of the formats below.
pub const FORMAT: u32 = 4;
/// The format of a witness, whose log is encrypted.
const WITNESS_FORMAT: u32 = 3;
/// The format of a directory that may hold encrypted values.
const ENCRYPTED_FORMAT: u32 = 2;
/// The initial format, which earlier versions can also read.
const PLAIN_FORMAT: u32 = 1;

const IDENTITY: &str = "identity.json";
/// The length of redb's magic number, which is all zeros until the file is initialized.
const REDB_MARK_BYTES: usize = 9;

/// See [`StoreConfig::snapshot_entries`].
const SNAPSHOT_ENTRIES: u64 = 10_000;
/// Timeout for a write or a linearizable read, including leader changes.
const REQUEST_DEADLINE_MS: u64 = 5_000;

/// Raft's heartbeat interval and election timeouts.
///
/// When the leader is silent, followers wait for `max_ms`, and then start elections in turn, half of `min_ms` apart
/// (`raft/succession`). If all fail, Raft starts one itself after `max_ms` plus a random time between `min_ms` and
/// `max_ms`. After unnecessary leader changes, a live leader gets a longer timeout (`raft/changes`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectionTimings {
    pub heartbeat_ms: u64,
    pub min_ms: u64,
    pub max_ms: u64,
}

impl Default for ElectionTimings {
    /// For a local network: writes resume within half a second of the leader's death.
    fn default() -> ElectionTimings {
        ElectionTimings { heartbeat_ms: 40, min_ms: 60, max_ms: 160 }
    }
}

#[derive(Clone)]
pub struct StoreConfig {
    /// The cluster's name or ID. A directory of another cluster is rejected.
    pub cluster: String,
    pub server_id: ServerId,
    /// The node's name, by which the transport of others reaches it.
    pub name: String,
    /// `host:port`.
    pub addr: String,
    /// The data directory, for this server's exclusive use.
    pub dir: PathBuf,
    /// Whether this server has run before. Others may then rely on its vote and log, so an empty directory means data
    /// loss rather than a first start.
    pub known: bool,
    pub timings: ElectionTimings,
    /// How long a server counts as the leader after a quorum responded: at most the `max_ms` of every server. `None`
    /// uses its own.
    pub leader_silence_ms: Option<u64>,
    pub transport: Arc<dyn RaftTransport>,
    pub history: HistoryLimits,
    /// The number of log entries between two snapshots. A state above 8 MiB also waits for half its size in log.
    pub snapshot_entries: u64,
    /// Timeout for a write or a linearizable read, including leader changes.
    pub request_deadline: Duration,
    pub faults: StoreFaults,
    /// Keys that servers have and witnesses do not. The first encrypts the log that is sent to witnesses.
    pub log_keys: Vec<SecretKey>,
    /// The recorder for the store's metrics.
    pub figures: Metrics,
}

impl StoreConfig {
    pub fn new(
        cluster: impl Into<String>,
        server_id: ServerId,
        name: impl Into<String>,
        addr: impl Into<String>,
        dir: impl Into<PathBuf>,
        transport: Arc<dyn RaftTransport>,
    ) -> StoreConfig {
        StoreConfig {
            cluster: cluster.into(),
            server_id,
            name: name.into(),
            addr: addr.into(),
            dir: dir.into(),
            known: false,
            timings: ElectionTimings::default(),
            leader_silence_ms: None,
            transport,
            history: HistoryLimits::default(),
            snapshot_entries: SNAPSHOT_ENTRIES,
            request_deadline: Duration::from_millis(REQUEST_DEADLINE_MS),
            faults: StoreFaults::default(),
            log_keys: Vec::new(),
            figures: Metrics::default(),
        }
    }

    /// Calls [`ReplicatedStore::start`] and boxes the future.
    pub fn start(self) -> BoxFuture<'static, Result<ReplicatedStore, StartError>> {
        Box::pin(ReplicatedStore::start(self))
    }

    /// Calls [`Witness::start`] and boxes the future.
    pub fn start_witness(self) -> BoxFuture<'static, Result<Witness, StartError>> {
        Box::pin(Witness::start(self))
    }
}

/// Why a server's store did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{dir} belongs to the cluster {found:?}, not to {wanted:?}; choose another directory")]
    OtherCluster { dir: String, found: String, wanted: String },
    #[error("{dir} belongs to the server {found}, not to {wanted}; choose another directory")]
    OtherServer { dir: String, found: ServerId, wanted: ServerId },
    #[error("{dir} was written by a newer version (format {found}, this one reads {FORMAT}); use that version")]
    NewerFormat { dir: String, found: u32 },
    #[error("{dir} is in use by another process; stop it first")]
    InUse { dir: String },
    /// Votes and acknowledgments must be permanent (Raft, sections 5.2 and 5.4). A server that returns with an older
    /// log or vote can form a quorum that lacks acknowledged writes.
    #[error(
        "{dir} is damaged: {reason}; do not start this server with an empty directory or an older copy of it: the cluster could lose acknowledged writes"
    )]
    Damaged { dir: String, reason: String },
    #[error("cannot use {dir}: {source}")]
    Io { dir: String, source: io::Error },
    /// The directory belongs to another user.
    #[error("{0}")]
    Foreign(String),
    #[error("the election timings are not usable: {0}")]
    Timings(#[source] Cause),
    #[error("Raft did not start: {0}")]
    Raft(#[source] Cause),
}

impl StartError {
    /// Converts an I/O error on the directory.
    fn io(dir: &Path) -> impl Fn(io::Error) -> StartError + Copy {
        move |source| match of_another_user("use", dir, &source) {
            Some(why) => StartError::Foreign(why),
            None => StartError::Io { dir: dir.display().to_string(), source },
        }
    }
}

/// The directory's owner and format. This is the first file that is written.
#[derive(Serialize, Deserialize)]
struct Identity {
    format: u32,
    cluster: String,
    server_id: ServerId,
    /// While there is a journal: the format to restore when it is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    settled: Option<u32>,
}

impl Identity {
    /// An identity without a journal.
    fn new(cluster: &str, server_id: ServerId, is_encrypted: bool) -> Identity {
        let format = match is_encrypted {
            _ if is_witness(server_id) => WITNESS_FORMAT,
            true => ENCRYPTED_FORMAT,
            false => PLAIN_FORMAT,
        };
        Identity { format, cluster: cluster.to_owned(), server_id, settled: None }
    }

    fn read(dir: &Path) -> io::Result<Identity> {
        let path = dir.join(IDENTITY);
        Ok(serde_json::from_slice(&spares::read(&path, || fs::read(&path))?)?)
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        let text = serde_json::to_vec(self)?;
        replace(&dir.join(IDENTITY), &text, 0o644, Survives::PowerCut).map_err(|error| error.source)
    }

    /// The format without a journal.
    fn settled(&mut self) -> &mut u32 {
        self.settled.as_mut().unwrap_or(&mut self.format)
    }
}

/// Checks the directory and opens its contents. Blocking.
pub fn open(config: &StoreConfig) -> Result<(LogStore, SnapshotDir), StartError> {
    let dir = || config.dir.display().to_string();
    let failed = StartError::io(&config.dir);
    let damaged = |reason| StartError::Damaged { dir: dir(), reason };
    fs::create_dir_all(&config.dir).map_err(failed)?;
    // The log and the snapshots contain every Secret and the signing keys.
    if let Err(error) = keep_private(&config.dir) {
        tracing::warn!(dir = dir(), %error, "other users of this machine may be able to read the store");
    }
    let identity_file = config.dir.join(IDENTITY);
    match spares::read(&identity_file, || fs::read(&identity_file)) {
        Ok(bytes) => {
            let found: Identity = serde_json::from_slice(&bytes)
                .map_err(|error| damaged(format!("identity.json is not readable ({error})")))?;
            if found.cluster != config.cluster {
                let wanted = config.cluster.clone();
                return Err(StartError::OtherCluster { dir: dir(), found: found.cluster, wanted });
            }
            if found.server_id != config.server_id {
                return Err(StartError::OtherServer { dir: dir(), found: found.server_id, wanted: config.server_id });
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if config.known {
                return Err(damaged("identity.json is missing".to_owned()));
            }
            write_identity(&config.dir, &config.cluster, config.server_id, false).map_err(failed)?;
        }
        Err(error) => return Err(failed(error)),
    }
    let (log, snapshots) = config.figures.record(|| open_files(&config.dir, config.known, &config.faults))?;
    // For the identity file, which changes at each start.
    spares::stock(&config.dir, 1, 0);
    // The previous holder of the log's lock may have changed it.
    let mut identity = Identity::read(&config.dir).map_err(failed)?;
    if identity.format < FORMAT {
        // An interrupted shutdown leaves a journal that is already merged into redb.
        log.leave_journal();
        if is_witness(identity.server_id) {
            identity.format = WITNESS_FORMAT;
        }
        (identity.settled, identity.format) = (Some(identity.format), FORMAT);
        // In this order, the identity file never announces a journal that does not exist.
        let made = config.faults.check_write().and_then(|()| journal::make(&config.dir));
        if let Err(error) = made.and_then(|()| identity.write(&config.dir)).and_then(|()| log.use_journal()) {
            // A server must also start on a full disk.
            tracing::warn!(dir = dir(), %error, "cannot create the journal; writes are slower until the next start");
        }
    }
    Ok((log, snapshots))
}

/// Opens the log and the newest snapshot, and checks that they are consistent. For `known`, see [`StoreConfig`].
/// Blocking.
pub fn open_files(place: &Path, known: bool, faults: &StoreFaults) -> Result<(LogStore, SnapshotDir), StartError> {
    let dir = || place.display().to_string();
    let failed = StartError::io(place);
    let damaged = |reason| StartError::Damaged { dir: dir(), reason };
    match Identity::read(place).map(|identity| identity.format) {
        Ok(found) if found > FORMAT => return Err(StartError::NewerFormat { dir: dir(), found }),
        Ok(FORMAT) if !place.join(JOURNAL).exists() => return Err(damaged("the journal is missing".to_owned())),
        // The caller has already checked the identity.
        _ => {}
    }
    let log = place.join("log.redb");
    let bytes = match fs::metadata(&log) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        found => found.map_or(0, |file| file.len()),
    };
    // redb would initialize an empty file as a new log, as it does a missing one.
    if known && bytes == 0 {
        return Err(damaged("the log is missing".to_owned()));
    }
    if !known {
        clear_unmade(&log).map_err(failed)?;
    }
    let log = LogStore::open(&log, faults.clone()).map_err(|error| match error {
        OpenError::InUse => StartError::InUse { dir: dir() },
        OpenError::Refused(source) => failed(source),
        OpenError::Damaged(reason) => damaged(format!("the log is not readable ({reason})")),
    })?;
    let snapshots = SnapshotDir::open(&place.join("snapshots"), faults.clone()).map_err(failed)?;
    let purged = log_index(log.purged()).unwrap_or(0);
    let covered = snapshots.current().and_then(|snapshot| log_index(snapshot.meta.last_log_id)).unwrap_or(0);
    log.grown_since(covered);
    if covered < purged {
        return Err(damaged(format!(
            "no intact snapshot reaches entry {purged}, where the log begins (best: {covered})"
        )));
    }
    snapshots.set_aside().map_err(failed)?;
    Ok((log, snapshots))
}

/// Truncates a log whose creation was interrupted by a full disk or a crash. redb writes its magic number last and
/// rejects a file without it, so such a file never held data. Blocking.
fn clear_unmade(log: &Path) -> io::Result<()> {
    let file = match File::options().read(true).write(true).open(log) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let is_unmade = || {
        let mut mark = [0; REDB_MARK_BYTES];
        Ok::<_, io::Error>(file.read_at(&mut mark, 0)? > 0 && mark == [0; REDB_MARK_BYTES])
    };
    if !is_unmade()? {
        return Ok(());
    }

    // If it is locked, another process is creating it now. redb locks byte ranges, which `flock` does not see.
    let backend = FileBackend::new(file.try_clone()?);
    if matches!(backend.try_lock_range(Bound::Unbounded, Bound::Unbounded), Ok(true)) {
        if is_unmade()? {
            file.set_len(0)?;
        }
        backend.close()?;
    }
    Ok(())
}

/// Writes the identity file, including whether the directory may hold encrypted values. Blocking.
pub fn write_identity(dir: &Path, cluster: &str, server_id: ServerId, is_encrypted: bool) -> io::Result<()> {
    Identity::new(cluster, server_id, is_encrypted).write(dir)
}

/// Marks the directory as possibly holding encrypted values, so that earlier versions reject it. Blocking.
pub fn expect_encrypted(dir: &Path) -> io::Result<()> {
    let mut identity = Identity::read(dir)?;
    let format = identity.settled();
    if *format >= ENCRYPTED_FORMAT {
        return Ok(());
    }
    *format = ENCRYPTED_FORMAT;
    identity.write(dir)
}

/// Closes a log with which Raft failed to start, and returns the reason. It reads the whole log, because opening reads
/// only the newest entries, and Raft does not distinguish older damage from other errors.
pub async fn give_up(mut log: LogStore, dir: &Path, error: Cause) -> StartError {
    let read = log.entries_stream(..).await.try_for_each(|_| ready(Ok(()))).await;
    // A log that cannot be written may also be unreadable without being damaged.
    let damage = read.err().filter(|_| log.failure().is_none());
    close(&log, dir).await;
    match damage {
        Some(found) => {
            let reason = format!("the log is not readable ({found})");
            StartError::Damaged { dir: dir.display().to_string(), reason }
        }
        None => StartError::Raft(error),
    }
}

/// Closes a log cleanly. Earlier versions can then read the directory, unless the journal still has unmerged entries.
pub async fn close(log: &LogStore, dir: &Path) {
    let dir = dir.to_owned();
    let settled = move || {
        // This version can still read the directory.
        if let Err(error) = settle(&dir) {
            tracing::warn!(%error, "earlier versions will not read the directory of the store");
        }
    };
    log.close_after(settled).await;
}

/// Retires the merged journal and restores the earlier format. Blocking.
fn settle(dir: &Path) -> io::Result<()> {
    let mut identity = Identity::read(dir)?;
    let Some(format) = identity.settled.take() else { return Ok(()) };
    identity.format = format;
    identity.write(dir)?;
    journal::retire(dir)
}

#[cfg(test)]
mod tests {
    use openraft::storage::RaftLogStorage;

    use super::*;
    use crate::MemoryNetwork;
    use crate::state::Image;
    use crate::types::{CommittedLeaderId, LogId, SnapshotMeta, Vote};

    #[tokio::test]
    async fn journal_is_unused_until_the_directory_records_it() {
        let place = tempfile::tempdir().unwrap();
        let config = StoreConfig::new("test", 1, "s1", "memory", place.path(), MemoryNetwork::new().transport(1));
        let (log, _) = open(&config).unwrap();
        close(&log, &config.dir).await;
        // As after a shutdown that was interrupted in its last step.
        journal::make(&config.dir).unwrap();

        config.faults.disk_full(true);
        let (mut log, _) = open(&config).unwrap();
        config.faults.disk_full(false);
        log.save_vote(&Vote::new(3, 2)).await.unwrap();
        log.kill().await;

        // An earlier version would accept the directory and ignore the journal.
        assert_eq!(Identity::read(&config.dir).unwrap().format, PLAIN_FORMAT);
        fs::remove_file(config.dir.join(JOURNAL)).unwrap();
        let mut log = LogStore::open(&config.dir.join("log.redb"), StoreFaults::default()).unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 2)));
        log.close().await;
    }

    #[tokio::test]
    async fn new_server_starts_with_incompletely_created_log() {
        let (place, faults) = (tempfile::tempdir().unwrap(), StoreFaults::default());
        // As redb leaves it on a full disk.
        let mut unmade = vec![0; 100_000];
        unmade[REDB_MARK_BYTES..300].fill(3);
        fs::write(place.path().join("log.redb"), unmade).unwrap();
        let known = open_files(place.path(), true, &faults);
        assert!(matches!(known, Err(StartError::Damaged { .. })), "others may count on what was in it");
        let (mut log, _) = open_files(place.path(), false, &faults).unwrap();
        log.save_vote(&Vote::new(3, 2)).await.unwrap();
        log.close().await;
        let (mut log, _) = open_files(place.path(), false, &faults).unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 2)), "one that was made stays");
        log.close().await;
    }

    #[test]
    fn log_that_another_process_is_creating_is_left_alone() {
        let place = tempfile::tempdir().unwrap();
        let log = place.path().join("log.redb");
        let _creator = redb::Database::create(&log).unwrap();
        File::options().write(true).open(&log).unwrap().write_all_at(&[0; REDB_MARK_BYTES], 0).unwrap();

        let opened = open_files(place.path(), false, &StoreFaults::default());

        assert!(matches!(opened, Err(StartError::InUse { .. })));
        assert_ne!(fs::metadata(&log).unwrap().len(), 0);
    }

    #[tokio::test]
    async fn temporarily_unreadable_snapshot_is_found_again() {
        let (place, faults) = (tempfile::tempdir().unwrap(), StoreFaults::default());
        let last = LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, 5);
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership: Default::default() };
        let (mut log, snapshots) = open_files(place.path(), false, &faults).unwrap();
        let path = snapshots.write(meta.clone(), &Image::default()).unwrap().path;
        log.purge(last).await.unwrap();
        log.close().await;

        // Keep the file open, because it may be renamed.
        let (whole, file) = (fs::read(&path).unwrap(), File::options().write(true).open(&path).unwrap());
        file.write_all_at(b"torn", 0).unwrap();
        assert!(matches!(open_files(place.path(), true, &faults), Err(StartError::Damaged { .. })));
        file.write_all_at(&whole, 0).unwrap();
        let (log, snapshots) = loop {
            match open_files(place.path(), true, &faults) {
                // The start that just failed still holds the lock.
                Err(StartError::InUse { .. }) => std::thread::yield_now(),
                opened => break opened.unwrap(),
            }
        };
        assert_eq!(snapshots.current().map(|found| found.meta), Some(meta));
        log.close().await;
    }
}
