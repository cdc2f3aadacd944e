//! What a server does with one repository: it lists the snapshots, admits jobs, and removes stale locks.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use jiff::Timestamp;
use parking_lot::Mutex;
use phalanx_api::volume_data::Snapshot;
use serde::Deserialize;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use super::destination::{File, Files, Kind, attempt, is_id};
use super::keeper::{Admitted, Keeper};
use super::keys::{Keys, Password};
use super::protocol::{Purpose, Stored};
use super::session::{Rights, Session, View};
use super::{Access, SHORT_ID_CHARS, VaultError};
use crate::restic::{self, Invocation, ResticError, tags};

/// restic replaces its lock every five minutes, and considers one of this age stale.
const LOCK_AGE_MAX_S: i64 = 30 * 60;

/// What a server remembers about a repository, because each run of restic spends about half a second in scrypt.
#[derive(Default)]
pub(super) struct State {
    pub keys: tokio::sync::Mutex<Option<Keys>>,
    /// Jobs share it, and pruning needs it alone.
    pub usage: Arc<RwLock<()>>,
    usage_by_jobs: tokio::sync::Mutex<Weak<OwnedRwLockReadGuard<()>>>,
    /// By ID, which determines the content. `None` is a snapshot that Phalanx has not made.
    snapshots: Mutex<HashMap<String, Option<Stored>>>,
}

/// A node's backup or restore.
pub(super) struct Job {
    pub access: Access,
    admitted: Admitted,
    /// The files that a repair does not use. The commit removes those of the index.
    hidden: HashSet<String>,
    _usage: Arc<OwnedRwLockReadGuard<()>>,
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
        let usage = self.keeper.state(&self.files).join_jobs().await;
        let (key, rights) = match purpose {
            Purpose::Backup | Purpose::Repair => {
                let key = self.prepare_keys().await?;
                self.remove_stale_locks().await?;
                (key, Rights::Backup)
            }
            Purpose::Restore | Purpose::Salvage => (self.key_for_reading().await?, Rights::Read),
        };
        let mut view = match purpose {
            Purpose::Repair => View::without(self.reindex().await?),
            Purpose::Salvage => self.salvage().await?,
            Purpose::Backup | Purpose::Restore => View::default(),
        };
        if rights == Rights::Backup {
            view.extra_snapshots = self.keeper.parents_for(&self.files, node);
        }
        let hidden = view.hidden.clone();

        let files = self.files.list(Kind::Snapshots).await?;
        let visible = files.iter().map(|file| &file.name).filter(|id| !hidden.contains(*id));
        let snapshots = visible.chain(view.extra_snapshots.keys()).map(|id| id[..SHORT_ID_CHARS].to_owned()).collect();

        let admitted = self.keeper.admit(&self.files, node, rights, View { only_key: Some(key), ..view });
        let access = Access { snapshots, ..admitted.access(self.node_password().await?) };
        Ok(Job { access, admitted, hidden, _usage: usage })
    }

    /// Ends the node's access, and stores its snapshot.
    pub async fn commit(&self, job: &Job) -> Result<(), VaultError> {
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

        // From now on, only a salvage finds the intact parts of damaged packs.
        for index in self.files.list(Kind::Index).await?.iter().filter(|index| job.hidden.contains(&index.name)) {
            self.files.remove(Kind::Index, &index.name).await?;
        }
        Ok(())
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

        let claim = self.files.claim();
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

    /// Runs restic on this server, and returns its output and its session, which has ended.
    pub async fn restic(
        &self,
        rights: Rights,
        password: &Password,
        invocation: Invocation,
    ) -> Result<(String, Arc<Session>), ResticError> {
        self.restic_with(View::default(), rights, password, invocation).await
    }

    /// Like [`Self::restic`], on a part of the repository.
    pub async fn restic_with(
        &self,
        view: View,
        rights: Rights,
        password: &Password,
        mut invocation: Invocation,
    ) -> Result<(String, Arc<Session>), ResticError> {
        let transport = self.keeper.transport();
        let admitted = self.keeper.admit(&self.files, transport.node(), rights, view);
        invocation.environment.push(password.variable());

        let output = restic::run(transport, &admitted.access(String::new()), invocation).await;
        // restic may have exited before it heard why the session has ended.
        match admitted.session.failure() {
            Some(failure) => Err(failure.into()),
            None => Ok((output?, admitted.session.clone())),
        }
    }

    pub fn command(&self, arguments: &[&str]) -> Invocation {
        Invocation::new(&self.keeper.agent, arguments)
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
    pub async fn remove_stale_locks(&self) -> Result<(), VaultError> {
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
    /// Jobs share one guard, so that a backup's second grant does not queue behind a removal that waits for its first.
    async fn join_jobs(&self) -> Arc<OwnedRwLockReadGuard<()>> {
        let mut shared = self.usage_by_jobs.lock().await;
        if let Some(usage) = shared.upgrade() {
            return usage;
        }

        let usage = Arc::new(self.usage.clone().read_owned().await);
        *shared = Arc::downgrade(&usage);
        usage
    }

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
        let time: Timestamp = self.time.parse().ok()?;
        let snapshot = Snapshot {
            claim: claim.to_owned(),
            claim_uid: self.hostname,
            id: self.id[..SHORT_ID_CHARS].to_owned(),
            time_s: time.as_second(),
            ..tags::parse(&self.tags)?
        };
        Some(Stored { id: self.id, time_us: time.as_microsecond(), snapshot, failure: None })
    }
}
