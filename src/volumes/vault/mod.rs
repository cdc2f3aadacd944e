//! The restic repositories of claims, at `TO/TITLE-volumes/NAMESPACE/CLAIM`. Only servers can reach them, because the
//! passphrase and the credentials of the destination would also reveal the cluster's backups, and so the CA's key.
//!
//! ```text
//! mod           the client: which server to ask, and which snapshots a namespace may restore
//! protocol      the messages and streams
//! keeper        the server: grants, and the streams of their nodes
//! session       what one grant may do, as restic's REST protocol
//! repository    snapshots, locks and retention
//! keys          the passphrase, and the password of nodes
//! destination   files in a directory, or behind the cluster's S3 client
//! ```
//! A node is trusted with the data of the repository that it has a grant for, but cannot delete or replace any of it.

mod destination;
mod keeper;
mod keys;
pub(crate) mod protocol;
mod repository;
mod session;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use phalanx_api::volume_data::{EARLIER_BACKUPS, Snapshot, annotation};
use phalanx_sys::dns_names::{LABEL_LEN_MAX, SUBDOMAIN_LEN_MAX, is_label, is_subdomain};
use phalanx_transport::Transport;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::destination::{Destination, Directory, File};
use self::protocol::{List, Opening, PATH, Purpose, Search, Step, Stored, Stream};
use crate::restic::ResticError;

/// How long [`Vaults::interval_s`] remembers the interval.
const INTERVAL_MEMORY: Duration = Duration::from_secs(3);
/// The first search after a server's start runs restic once for each claim.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);
const SHORT_ID_CHARS: usize = 8;

/// What the vaults need from the server that they run on.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    fn servers(&self) -> Vec<String>;

    /// Reads `backup.yaml`, if it exists.
    async fn settings(&self) -> Result<Option<Settings>, VaultError>;

    /// Opens `TO/TITLE-volumes`.
    async fn destination(&self) -> Result<Arc<dyn Destination>, VaultError>;

    async fn passphrase(&self) -> Result<Passphrase, VaultError>;

    /// Returns the random secret from which the passwords of nodes are derived. Creates it if necessary.
    async fn secret(&self) -> Result<Vec<u8>, VaultError>;

    async fn namespace(&self, name: &str) -> Result<Option<ObjectMeta>, VaultError>;
}

/// The parts of `backup.yaml` that the vaults use.
#[derive(Clone, Debug)]
pub struct Settings {
    pub every_s: i64,
    pub keep: usize,
    pub by: Option<String>,
    /// Whether the destination is a directory, which each server may have for itself.
    pub is_directory: bool,
}

pub struct Passphrase {
    /// restic reads the file itself, so that plain restic gets the same password from it.
    pub file: PathBuf,
    pub content: Vec<u8>,
}

/// Names the repository of a claim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Repository {
    pub namespace: String,
    pub claim: String,
}

/// Lets one node use one repository, while its [`Grant`] exists.
#[derive(Clone, Serialize, Deserialize)]
pub struct Access {
    pub(crate) server: String,
    pub(crate) grant: String,
    /// Authenticates restic to the server, because any user of the node can connect to its loopback listener.
    pub(crate) secret: String,
    pub(crate) password: String,
    /// The time of the snapshot. It is the server's, so that a node's wrong clock cannot reorder the backups.
    pub(crate) time: String,
}

impl fmt::Debug for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Access").field("server", &self.server).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum VaultError {
    #[error("{name:?} is not the name of a {kind}")]
    InvalidName { kind: String, name: String },
    #[error("server {server} has no backup.yaml; create it in the cluster directory of every server")]
    NotConfigured { server: String },
    #[error("backups of volumes are always encrypted; add passphraseFile to backup.yaml")]
    NoPassphrase,
    /// `backup.yaml`, or a file that it names, cannot be used.
    #[error("{0}")]
    Settings(String),
    #[error("the directory {path} in backup.yaml does not exist; create it, or mount its disk")]
    NoDirectory { path: String },
    #[error("cannot {verb} {location}: {cause}")]
    Destination { verb: String, location: String, cause: String },
    /// The cluster's objects cannot be read or written.
    #[error("{0}")]
    Cluster(String),
    #[error("server {server}, which keeps the backups, does not respond: {cause}")]
    Unreachable { server: String, cause: String },
    #[error("server {server} does not serve backups of volumes; wait until it has started, or upgrade it")]
    Unsupported { server: String },
    #[error("only servers may ask for the backups of volumes")]
    NotAServer,
    #[error("the job's access to the backups has ended")]
    Ended,
    #[error("the claim {claim} has no backup {snapshot} that the namespace {namespace} may restore")]
    NoSnapshot { namespace: String, claim: String, snapshot: String },
    #[error("the job has saved no snapshot")]
    NothingSaved,
    #[error(
        "neither the passphrase nor the cluster's own key opens {location}; put the earlier passphrase into \
         passphraseFile, or move that repository away"
    )]
    WrongPassphrase { location: String },
    #[error("the repository {location} has lost its file `config`; put it back, or move that repository away")]
    NoConfig { location: String },
    /// The message of a server's restic.
    #[error("{0}")]
    Restic(String),
}

impl From<ResticError> for VaultError {
    fn from(error: ResticError) -> Self {
        match error {
            ResticError::Vault(error) => error,
            error => Self::Restic(error.to_string()),
        }
    }
}

/// The client of the vaults, on any server.
#[derive(Clone)]
pub struct Vaults {
    transport: Transport,
    cluster: Arc<dyn Cluster>,
    interval_s: Arc<Mutex<Option<(Instant, i64)>>>,
}

impl Vaults {
    pub fn new(transport: Transport, cluster: Arc<dyn Cluster>) -> Self {
        Self { transport, cluster, interval_s: Arc::default() }
    }

    /// Serves this server's destination to the others, until the transport closes. `agent` is for scratch files.
    pub fn serve(&self, agent: PathBuf) {
        keeper::serve(self, agent);
    }

    /// Returns `every` of `backup.yaml`, or `None` without that file. Does not use the destination.
    pub async fn interval_s(&self) -> Result<Option<i64>, VaultError> {
        let remembered = *self.interval_s.lock();
        if let Some((_, every_s)) = remembered.filter(|(read, _)| read.elapsed() < INTERVAL_MEMORY) {
            return Ok(Some(every_s));
        }

        let every_s = self.cluster.settings().await?.map(|settings| settings.every_s);
        *self.interval_s.lock() = every_s.map(|every_s| (Instant::now(), every_s));
        Ok(every_s)
    }

    /// Returns the snapshots that the namespace may restore, oldest first.
    pub async fn snapshots(&self, repository: &Repository) -> Result<Vec<Snapshot>, VaultError> {
        self.list(&repository.namespace, Some(&repository.claim)).await
    }

    /// Returns the time of the last snapshot, even if an earlier namespace has made it. `None` without `backup.yaml`.
    pub async fn latest_s(&self, repository: &Repository) -> Result<Option<i64>, VaultError> {
        let Some(settings) = self.cluster.settings().await? else { return Ok(None) };
        let found = self.search(&settings, &repository.namespace, Some(&repository.claim)).await?;
        Ok(found.last().map(|(_, stored)| stored.snapshot.time_s))
    }

    /// Lets `node` add one snapshot. Creates the repository if necessary.
    pub async fn for_backup(&self, repository: &Repository, node: &str) -> Result<Grant, VaultError> {
        let server = self.settings().await?.by.unwrap_or_else(|| self.transport.node().to_string());
        self.grant(&server, repository, node, Purpose::Backup).await
    }

    /// Lets `node` read the repository, if it has this snapshot and the namespace may restore it.
    pub async fn for_restore(&self, repository: &Repository, snapshot: &str, node: &str) -> Result<Grant, VaultError> {
        let Repository { namespace, claim } = repository.clone();
        let found = self.restorable(&namespace, Some(&claim)).await?;

        let is_wanted = |stored: &Stored| snapshot.len() >= SHORT_ID_CHARS && stored.id.starts_with(snapshot);
        match found.iter().find(|(_, stored)| is_wanted(stored)) {
            Some((server, _)) => self.grant(server, repository, node, Purpose::Restore).await,
            None => Err(VaultError::NoSnapshot { namespace, claim, snapshot: snapshot.to_owned() }),
        }
    }

    async fn list(&self, namespace: &str, claim: Option<&str>) -> Result<Vec<Snapshot>, VaultError> {
        let found = self.restorable(namespace, claim).await?;
        Ok(found.into_iter().map(|(_, stored)| stored.snapshot).collect())
    }

    async fn restorable(&self, namespace: &str, claim: Option<&str>) -> Result<Vec<(String, Stored)>, VaultError> {
        validate(namespace, claim)?;
        let settings = self.settings().await?;
        let Some(owner) = self.cluster.namespace(namespace).await? else { return Ok(Vec::new()) };

        let mut found = self.search(&settings, namespace, claim).await?;
        // These cannot be deleted. They get another UID only if the cluster's backup is from before their creation.
        let is_permanent = matches!(namespace, "default" | "kube-system" | "kube-public");
        if !is_permanent && annotation(&owner, EARLIER_BACKUPS) != Some("true") {
            found.retain(|(_, stored)| owner.uid.as_ref() == Some(&stored.snapshot.namespace_uid));
        }
        Ok(found)
    }

    /// Returns all snapshots, oldest first, each with a server that has it.
    async fn search(
        &self,
        settings: &Settings,
        namespace: &str,
        claim: Option<&str>,
    ) -> Result<Vec<(String, Stored)>, VaultError> {
        let mut search = Search { namespace: namespace.to_owned(), claim: claim.map(str::to_owned), known: Vec::new() };
        let first = settings.by.clone().unwrap_or_else(|| self.transport.node().to_string());
        let mut answers = vec![(first.clone(), self.ask(&first, &search).await)];

        if settings.is_directory && settings.by.is_none() {
            search.known = answers[0].1.iter().flatten().map(|stored| stored.snapshot.id.clone()).collect();
            let mut others = self.cluster.servers();
            others.retain(|server| *server != first && self.transport.is_connected(server));
            let found = join_all(others.iter().map(|server| self.ask(server, &search))).await;
            answers.extend(others.into_iter().zip(found));
        }
        merge(answers)
    }

    async fn ask(&self, server: &str, search: &Search) -> Result<Vec<Stored>, VaultError> {
        if !self.transport.is_connected(server) {
            return Err(VaultError::Unreachable { server: server.to_owned(), cause: "it is not connected".to_owned() });
        }
        let asked = self.transport.ask(server, PATH, search, SEARCH_TIMEOUT);
        asked.await.map_err(|error| protocol::unanswered(server, error))?
    }

    async fn grant(
        &self,
        server: &str,
        repository: &Repository,
        node: &str,
        purpose: Purpose,
    ) -> Result<Grant, VaultError> {
        let opening = Opening::Grant { repository: repository.clone(), node: node.to_owned(), purpose };
        let mut stream = protocol::open(&self.transport, server, &opening).await?;
        let access = stream.reply().await?;
        Ok(Grant { access, stream, is_committed: false })
    }

    async fn settings(&self) -> Result<Settings, VaultError> {
        let settings = self.cluster.settings().await?;
        settings.ok_or_else(|| VaultError::NotConfigured { server: self.transport.node().to_string() })
    }
}

/// Keeps an [`Access`] valid until it is dropped, or until the server that holds it dies.
pub struct Grant {
    access: Access,
    stream: Stream,
    is_committed: bool,
}

impl Grant {
    pub fn access(&self) -> Access {
        self.access.clone()
    }

    /// Stores the job's snapshot, which the server has held back so far, and ends the node's access.
    pub async fn commit(&mut self) -> Result<(), VaultError> {
        if !self.is_committed {
            self.stream.ask(Step::Commit).await?;
            self.is_committed = true;
        }
        Ok(())
    }

    /// Applies the retention, after [`Grant::commit`]. If the repository is in use, that is left to the next backup.
    pub async fn prune(mut self) -> Result<(), VaultError> {
        if !self.is_committed {
            return Err(VaultError::NothingSaved);
        }
        self.stream.ask(Step::Prune).await
    }
}

/// Returns the snapshots that a namespace may restore, oldest first, including those of deleted claims. For the API
/// server of the node that `transport` belongs to.
pub async fn list(transport: &Transport, namespace: &str, claim: Option<&str>) -> Result<Vec<Snapshot>, VaultError> {
    let server = transport.node();
    let list = List { namespace: namespace.to_owned(), claim: claim.map(str::to_owned) };
    let asked = transport.ask(server, PATH, &list, SEARCH_TIMEOUT);
    asked.await.map_err(|error| protocol::unanswered(server, error))?
}

/// Merges the answers of several servers. It fails unless a server that has failed cannot have any backups, because a
/// partial list would make an old snapshot pass for the latest.
fn merge(answers: Vec<(String, Result<Vec<Stored>, VaultError>)>) -> Result<Vec<(String, Stored)>, VaultError> {
    let any_answered = answers.iter().any(|(_, answer)| answer.is_ok());
    let mut found = BTreeMap::new();
    for (server, answer) in answers {
        let snapshots = match answer {
            Err(VaultError::NotConfigured { .. } | VaultError::NoDirectory { .. } | VaultError::Unsupported { .. })
                if any_answered =>
            {
                continue;
            }
            answer => answer?,
        };
        for stored in snapshots {
            found.entry((stored.time_us, stored.id.clone())).or_insert_with(|| (server.clone(), stored));
        }
    }
    Ok(found.into_values().collect())
}

/// The names become parts of paths, and a claim's can come from a user's `dataSourceRef`.
fn validate(namespace: &str, claim: Option<&str>) -> Result<(), VaultError> {
    let invalid = |kind: &str, name: &str| {
        Err(VaultError::InvalidName { kind: kind.to_owned(), name: name.chars().take(SUBDOMAIN_LEN_MAX + 1).collect() })
    };
    if namespace.len() > LABEL_LEN_MAX || !is_label(namespace) {
        return invalid("namespace", namespace);
    }
    match claim {
        Some(claim) if claim.len() > SUBDOMAIN_LEN_MAX || !is_subdomain(claim) => invalid("claim", claim),
        _ => Ok(()),
    }
}
