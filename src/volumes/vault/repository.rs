//! What a server does with one repository: it lists the snapshots, admits jobs, removes stale locks, and prunes.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use phalanx_api::volume_data::Snapshot;
use serde::Deserialize;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use super::destination::{File, Files, Kind, attempt, is_id};
use super::keeper::{Admitted, Keeper};
use super::keys::{Keys, Password};
use super::protocol::{Purpose, Stored};
use super::session::Rights;
use super::{Access, SHORT_ID_CHARS, VaultError};
use crate::restic::{self, CAPACITY_TAG, Invocation, NAMESPACE_UID_TAG, OWN_TAG, ResticError, STORAGE_CLASS_TAG};

/// restic replaces its lock every five minutes, and considers one of this age stale.
const LOCK_AGE_MAX_S: i64 = 30 * 60;

/// What a server remembers about a repository, because each run of restic spends about half a second in scrypt.
#[derive(Default)]
pub(super) struct State {
    pub keys: tokio::sync::Mutex<Option<Keys>>,
    /// Jobs share it, and pruning needs it alone.
    usage: Arc<RwLock<()>>,
    /// By ID, which determines the content. `None` is a snapshot that Phalanx has not made.
    snapshots: Mutex<HashMap<String, Option<Stored>>>,
}

/// A node's backup or restore.
pub(super) struct Job {
    pub access: Access,
    admitted: Admitted,
    _usage: OwnedRwLockReadGuard<()>,
}

/// A repository, which need not exist yet.
pub(super) struct Vault {
    pub keeper: Arc<Keeper>,
    pub files: Files,
}

impl Vault {
    pub fn new(keeper: &Arc<Keeper>, files: Files) -> Self {
        Self { keeper: keeper.clone(), files }
    }

    pub async fn begin(&self, node: &str, purpose: Purpose) -> Result<Job, VaultError> {
        let usage = self.keeper.state(&self.files).usage.clone().read_owned().await;
        let (key, rights) = match purpose {
            Purpose::Backup => {
                let key = self.prepare_keys().await?;
                self.remove_stale_locks().await?;
                (key, Rights::Backup)
            }
            Purpose::Restore => (self.key_for_reading().await?, Rights::Read),
        };

        let admitted = self.keeper.admit(&self.files, node, rights, Some(&key));
        Ok(Job { access: admitted.access(self.node_password().await?), admitted, _usage: usage })
    }

    /// Ends the node's access, stores its snapshot, and returns the snapshot's ID.
    pub async fn commit(&self, job: &Job) -> Result<String, VaultError> {
        let session = &job.admitted.session;
        session.ended.cancel();
        if let Some(failure) = session.failure() {
            return Err(failure);
        }
        let (id, content) = session.snapshot().ok_or(VaultError::NothingSaved)?;

        // The repository may have been deleted or unmounted during the backup.
        if self.files.size(Kind::Config, "").await?.is_none() {
            return Err(VaultError::NoConfig { location: self.files.location() });
        }
        self.files.write(Kind::Snapshots, &id, content).await?;
        Ok(id)
    }

    /// Deletes the snapshots that `committed` has made obsolete, and their data, unless the repository is in use.
    pub async fn prune(&self, committed: &str) -> Result<(), VaultError> {
        let keep = self.keeper.vaults.settings().await?.keep;
        let snapshots = self.snapshots(&HashSet::new()).await?;
        let obsolete = obsolete(&snapshots, committed, keep);
        if obsolete.is_empty() {
            return Ok(());
        }

        let state = self.keeper.state(&self.files);
        let pruned = match state.usage.try_write() {
            Ok(_alone) => self.forget(&obsolete).await,
            Err(_) => Err(ResticError::Locked),
        };
        if matches!(pruned, Err(ResticError::Locked)) {
            tracing::info!(repository = self.files.location(), "the repository is in use; the next backup prunes it");
            return Ok(());
        }
        Ok(pruned?)
    }

    /// Returns the snapshots that Phalanx has made, in any order. Returns none if all short IDs are `known`.
    pub async fn snapshots(&self, known: &HashSet<String>) -> Result<Vec<Stored>, VaultError> {
        let files = self.files.list(Kind::Snapshots).await?;
        if files.iter().all(|file| known.contains(&file.name[..SHORT_ID_CHARS])) {
            return Ok(Vec::new());
        }

        let state = self.keeper.state(&self.files);
        if let Some(snapshots) = state.recall(&files) {
            return Ok(snapshots);
        }
        let _opening = self.keeper.opening.acquire().await;
        // Another search may have read them in the meantime.
        if let Some(snapshots) = state.recall(&files) {
            return Ok(snapshots);
        }

        let claim = self.files.folder.rsplit('/').next().unwrap_or_default();
        let listed = self.read_snapshots().await?.into_iter().filter(|listed| is_id(&listed.id));
        let snapshots: HashMap<_, _> = listed.map(|listed| (listed.id.clone(), listed.into_stored(claim))).collect();
        let found = snapshots.values().flatten().cloned().collect();
        *state.snapshots.lock() = snapshots;
        Ok(found)
    }

    /// Removes the locks of jobs that have ended. After a failure, the next backup does that.
    pub async fn release_locks(&self) {
        if let Err(error) = self.remove_stale_locks().await {
            tracing::warn!(%error, "cannot remove the lock of a volume's backup");
        }
    }

    /// Runs restic on this server, and returns its output and the key that it has added.
    pub async fn restic(
        &self,
        rights: Rights,
        password: &Password,
        mut invocation: Invocation,
    ) -> Result<(String, Option<String>), ResticError> {
        let transport = &self.keeper.resources.transport;
        let admitted = self.keeper.admit(&self.files, transport.node(), rights, None);
        invocation.environment.push(password.variable());

        let output = restic::run(transport, &admitted.access(String::new()), invocation).await?;
        Ok((output, admitted.session.added_key()))
    }

    pub fn command(&self, arguments: &[&str]) -> Invocation {
        Invocation::new(&self.keeper.agent, arguments)
    }

    async fn forget(&self, snapshots: &[&str]) -> Result<(), ResticError> {
        self.remove_stale_locks().await?;
        let password = Password::Nodes(self.node_password().await?);
        let arguments = [&["forget", "--quiet", "--prune"], snapshots].concat();
        self.restic(Rights::Prune, &password, self.command(&arguments)).await.map(drop)
    }

    /// Changes nothing, so it also works if only one of the passwords opens the repository.
    async fn read_snapshots(&self) -> Result<Vec<Listed>, VaultError> {
        let command = || self.command(&["snapshots", "--json", "--no-lock"]);
        let mut listed = self.restic(Rights::Read, &Password::Nodes(self.node_password().await?), command()).await;
        if matches!(listed, Err(ResticError::WrongPassword)) {
            let passphrase = Password::File(self.keeper.vaults.cluster.passphrase().await?.file);
            listed = self.restic(Rights::Read, &passphrase, command()).await;
        }

        match listed {
            Ok((text, _)) => {
                let listed: Option<Vec<Listed>> =
                    serde_json::from_str(&text).map_err(|_| ResticError::Unreadable("the snapshots"))?;
                Ok(listed.unwrap_or_default())
            }
            Err(ResticError::WrongPassword) => Err(VaultError::WrongPassphrase { location: self.files.location() }),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the locks that this server has written for jobs that have ended, and all that have expired.
    ///
    /// `restic unlock` would keep a killed job's lock for half an hour, since it is from another host. And it probes the
    /// PID in a lock with SIGHUP, which after a reboot may end an unrelated process.
    async fn remove_stale_locks(&self) -> Result<(), VaultError> {
        let notes = &self.keeper.resources.lock_notes;
        let now_s = Timestamp::now().as_second();

        for lock in self.files.list(Kind::Locks).await? {
            let is_expired = now_s - lock.modified_s > LOCK_AGE_MAX_S;
            if !self.keeper.holds_lock(&lock.name) && (is_expired || notes.has(&lock.name).await) {
                self.files.remove(Kind::Locks, &lock.name).await?;
                notes.remove(&lock.name).await;
            }
        }
        Ok(())
    }
}

impl State {
    /// Returns the snapshots in `files`, if all have been read before.
    fn recall(&self, files: &[File]) -> Option<Vec<Stored>> {
        let snapshots = self.snapshots.lock();
        let found: Option<Vec<_>> = files.iter().map(|file| snapshots.get(&file.name)).collect();
        Some(found?.into_iter().flatten().cloned().collect())
    }
}

/// An empty file for each lock that this server has written, by which it recognizes them after a restart.
#[derive(Clone)]
pub(super) struct LockNotes(PathBuf);

impl LockNotes {
    pub fn new(agent: &Path) -> Self {
        Self(agent.join("restic-locks"))
    }

    pub async fn add(&self, id: &str) -> Result<(), VaultError> {
        let write = async {
            tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0).await?;
            tokio::fs::write(self.0.join(id), "").await
        };
        attempt("write to", self.0.display().to_string(), write).await
    }

    pub async fn remove(&self, id: &str) {
        // A note without its lock has no effect.
        let _ = tokio::fs::remove_file(self.0.join(id)).await;
    }

    async fn has(&self, id: &str) -> bool {
        tokio::fs::try_exists(self.0.join(id)).await.unwrap_or(false)
    }
}

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

impl Listed {
    fn into_stored(self, claim: &str) -> Option<Stored> {
        self.tags.iter().find(|tag| *tag == OWN_TAG)?;
        let time: Timestamp = self.time.parse().ok()?;
        let tag =
            |prefix: &str| self.tags.iter().find_map(|tag| tag.strip_prefix(prefix)).unwrap_or_default().to_owned();

        let snapshot = Snapshot {
            claim: claim.to_owned(),
            namespace_uid: tag(NAMESPACE_UID_TAG),
            id: self.id[..SHORT_ID_CHARS].to_owned(),
            time_s: time.as_second(),
            capacity: tag(CAPACITY_TAG),
            storage_class: tag(STORAGE_CLASS_TAG),
            claim_uid: self.hostname,
        };
        Some(Stored { id: self.id, time_us: time.as_microsecond(), snapshot })
    }
}

/// Returns the IDs of the snapshots of the same claim as `committed`, except for the latest `keep`. `committed` always
/// stays. Snapshots with a later time come from a clock that was ahead, and go first.
pub(super) fn obsolete<'a>(snapshots: &'a [Stored], committed: &str, keep: usize) -> Vec<&'a str> {
    let Some(new) = snapshots.iter().find(|stored| stored.id == committed) else { return Vec::new() };
    let is_other = |stored: &&Stored| stored.id != new.id && stored.snapshot.claim_uid == new.snapshot.claim_uid;

    let mut others: Vec<&Stored> = snapshots.iter().filter(is_other).collect();
    others.sort_by_key(|stored| (stored.time_us <= new.time_us, stored.time_us));
    others.truncate(others.len().saturating_sub(keep.saturating_sub(1)));
    others.into_iter().map(|stored| stored.id.as_str()).collect()
}
