//! Where things lie on disk.
//!
//! ```text
//! DIR/cluster.json              which cluster `phalanx up` made here, and of which nodes
//! DIR/beginning.json            the same while it is started for the first time: what is left of that is no cluster
//! DIR/lock                      held by who starts it, or runs it within its own process
//! DIR/kubeconfig                for kubectl and the CLI
//! DIR/audit-policy.yaml         which requests its servers record; nobody has to write one
//! DIR/encryption.yaml           what its servers encrypt before they store it, and where the keys are; likewise
//! DIR/backup.yaml               which backups its servers make by themselves; likewise
//! DIR/authentication.yaml       others whose tokens its servers believe (OIDC); likewise
//! DIR/images/                   images, which all nodes of this machine share
//! DIR/seccomp/                  profiles that pods of an ordinary user name; root's are where a kubelet has them
//! DIR/nodes/<name>/node.json    who this member is; written once, when it joins
//!                 /pki/         node.crt, node.key, roots.crt, roots.sha256, ca.crt and ca.key (servers only): see `credentials`
//!                 /entering     there while a first start has not got as far as node.json: what is beside it was promised to nobody
//!                 /incarnation  the number of its last boot
//!                 /members.json the members as last seen: where to find the others after a full stop
//!                 /addresses.json  what it advertises, and the interface and machine of its last start: see `addresses`
//!                 /run.json     the running process; absent when stopped in order
//!                 /admin.sock   local control
//!                 /pod-network.json  its --overlay and --mtu, if they were ever given
//!                 /api.sock     servers of `up`: hands the others the sockets of the address that they share
//!                 /log          what the process says
//!                 /audit.log    servers: the requests that are recorded, and beside it audit-TIME.log, those before
//!                 /store/       servers: Raft log and snapshots; only its owner may enter
//!                 /agent/       assignments, containers, pod logs; likewise
//!                 /manifests/   static pods: what runs here whatever the control plane says
//! ```
//! Must never open a directory of a newer format or of another cluster. Called by `cluster` and the CLI.

use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::member::containers::DefaultRuntime;
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_security::TokenRole;
use phalanx_security::join::MemberRecord;
use phalanx_store::{RESERVE_BYTES, free_bytes};
use phalanx_sys::files::{FileError, Survives, read_to_string, replace, sync_directory};
use phalanx_sys::{boot_id, of_another_user};

/// The version of this layout. A directory with a higher one was written by a newer Phalanx.
pub const FORMAT: u32 = 1;

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// Reading or writing failed.
    #[error("{error}: {}", error.source)]
    File {
        /// Which file and what was tried.
        error: FileError,
    },
    /// Another user's, whom the system protects from this one.
    #[error("{0}")]
    Foreign(String),
    /// A file is there but is not what it should be.
    #[error("{} is damaged ({why}); {}", path.display(), remedy(path))]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// What the parser said.
        why: String,
    },
    /// A file where a directory should be.
    #[error("{} is a file, not a directory; choose another with --dir", path.display())]
    NotDirectory {
        /// Which file.
        path: PathBuf,
    },
    /// The directory cannot be made.
    #[error("cannot make the directory {}: {source}; choose another with --dir", path.display())]
    Make {
        /// Which directory.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// There is no room for what a server stores.
    #[error("the disk of {} is full: a server needs {} MiB there; make room, and start it again", path.display(), RESERVE_BYTES >> 20)]
    Full {
        /// Which directory.
        path: PathBuf,
    },
    /// Written by a newer version.
    #[error("{} was written by a newer Phalanx (format {found}, this one knows {FORMAT}); use that version", path.display())]
    Newer {
        /// Which file.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The directory is another member's or cluster's.
    #[error("{} belongs to {found}, not to {wanted}; choose another directory with --dir", path.display())]
    Other {
        /// Which directory.
        path: PathBuf,
        /// Whose it is.
        found: String,
        /// Whose it should be.
        wanted: String,
    },
}

/// What may be done about one damaged file. Never to remove the directory around it: a server's holds what it has promised to others.
fn remedy(path: &Path) -> &'static str {
    match path.file_name().and_then(|name| name.to_str()) {
        Some("members.json" | "run.json" | "beginning.json") => "remove this file, it is written anew",
        Some("pod-network.json") => "remove this file, and repeat --overlay and --mtu",
        Some("addresses.json") => "remove this file, and repeat --advertise-address, --advertise-api and --tls-san",
        Some("node.key" | "node.crt") => {
            "put back a copy of node.key and node.crt, by which the cluster knows this node; without one replace it, see `phalanx node remove --help`"
        }
        Some("ca.key" | "ca.crt") => {
            "put back a copy of ca.key and ca.crt, which are the same on all servers of the cluster"
        }
        _ => "put back a copy of this one file, it never changes, and leave all beside it as it is",
    }
}

impl LayoutError {
    /// Of a file that a member cannot do without.
    pub(super) fn of_needed(error: FileError) -> Self {
        match error.source.kind() {
            std::io::ErrorKind::NotFound => Self::Damaged { path: error.path, why: "it is missing".into() },
            std::io::ErrorKind::InvalidData => Self::Damaged { path: error.path, why: "it is no text".into() },
            _ => error.into(),
        }
    }
}

impl From<FileError> for LayoutError {
    fn from(error: FileError) -> Self {
        match of_another_user(error.verb, &error.path, &error.source) {
            Some(why) => Self::Foreign(why),
            None => Self::File { error },
        }
    }
}

/// `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterFile {
    /// See [`FORMAT`].
    pub format: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The address that all its servers answer together; clients need not know which of them live.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<SocketAddr>,
    /// What runs the pods that name no runtime class.
    #[serde(default)]
    pub runtime: DefaultRuntime,
    /// The ranges that it was told to have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<ClusterNetwork>,
    /// Where clients of Ingresses come in.
    #[serde(default)]
    pub ingress: IngressPorts,
    /// Where its first node answers as a kubelet does; see [`ClusterFile::kubelet_port_of`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubelet_port: Option<u16>,
    /// Where its nodes send traces, since its last start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traces: Option<String>,
    /// Its nodes in the order of their making.
    pub nodes: Vec<ClusterNode>,
}

impl ClusterFile {
    /// Where a node answers as a kubelet does: `n2` one port above `n1`, since they share the machine's addresses.
    pub fn kubelet_port_of(&self, name: &str) -> Option<u16> {
        let number: u16 = name.strip_prefix('n')?.parse().ok()?;
        self.kubelet_port?.checked_add(number.checked_sub(1)?)
    }
}

/// One node of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterNode {
    /// Its name.
    pub name: String,
    /// Part of the control plane.
    pub server: bool,
}

/// `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeFile {
    /// See [`FORMAT`].
    pub format: u32,
    /// Unique id of the cluster.
    pub cluster_id: String,
    /// Name of the cluster.
    pub cluster: String,
    /// Its ranges of addresses.
    #[serde(default)]
    pub network: ClusterNetwork,
    /// This member.
    pub member: MemberRecord,
}

impl NodeFile {
    /// Whose the directory is, for people.
    pub(super) fn owner(&self) -> String {
        format!("node {} of cluster {}", self.member.name, self.cluster)
    }

    /// The command that starts it in its directory.
    pub fn command(&self, dir: &Path) -> String {
        let role = match self.member.role() {
            TokenRole::Server => "server",
            TokenRole::Witness => "server --witness",
            TokenRole::Agent => "agent",
        };
        format!("phalanx {role} --dir {} --name {}", dir.display(), self.member.name)
    }
}

/// `run.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RunFile {
    /// Process id.
    pub pid: i32,
    /// When that process started, in clock ticks since boot: a recycled pid has another.
    pub start_ticks: u64,
    /// Inode of the directory that it runs in: a copy of the directory has another, and must not pass for running.
    #[serde(default)]
    pub inode: Option<u64>,
    /// Which start of the machine it lives in. Each start begins much the same programs at much the same times, so that after a power cut another
    /// process may have both this number and this time. Earlier versions do not say it.
    #[serde(default)]
    pub boot: Option<String>,
}

/// The paths of one cluster directory.
#[derive(Clone, Debug)]
pub struct ClusterDir(pub PathBuf);

impl ClusterDir {
    /// `cluster.json`.
    pub fn cluster_file(&self) -> PathBuf {
        self.0.join("cluster.json")
    }

    /// `kubeconfig`.
    pub fn kubeconfig(&self) -> PathBuf {
        self.0.join("kubeconfig")
    }

    /// A node's directory.
    pub fn node(&self, name: &str) -> NodeDir {
        NodeDir(self.0.join("nodes").join(name))
    }

    /// What `up` made here, if anything.
    pub fn load(&self) -> Result<Option<ClusterFile>, LayoutError> {
        check_directory(&self.0)?;
        load_versioned(&self.cluster_file())
    }

    /// Refuses the directory of a single member, for who looks for a cluster that `up` made: to make one there is not what would help.
    pub(super) fn refuse_member(&self) -> Result<(), LayoutError> {
        let place = NodeDir(self.0.clone());
        let Some(node) = place.known()? else { return Ok(()) };
        let found = match place.is_in_cluster() {
            true => node.owner(),
            false => format!("{} (`{}` starts it)", node.owner(), node.command(&self.0)),
        };
        Err(LayoutError::Other { path: self.0.clone(), found, wanted: "a cluster that `phalanx up` made".into() })
    }

    /// Records what `up` made here: from now on it is a cluster, and is resumed.
    pub fn save(&self, file: &ClusterFile) -> Result<(), LayoutError> {
        if self.begun()?.is_some() {
            // In one step: never both, and never neither.
            save(&self.beginning(), file)?;
            let renamed = std::fs::rename(self.beginning(), self.cluster_file()).and_then(|()| sync_directory(&self.0));
            return renamed.map_err(|source| FileError { verb: "rename", path: self.beginning(), source }.into());
        }
        save(&self.cluster_file(), file)
    }

    fn beginning(&self) -> PathBuf {
        self.0.join("beginning.json")
    }

    /// Records what is about to be made here for the first time, if there is room for it. Nodes that are known already belong to something that was
    /// not made by this start, and must outlive its failure: then nothing is recorded.
    pub fn begin(&self, file: &ClusterFile) -> Result<(), LayoutError> {
        if file.nodes.iter().any(|node| self.node(&node.name).holds_member()) {
            return Ok(());
        }
        refuse_full_disk(&self.0, free_bytes(&self.0))?;
        save(&self.beginning(), file)
    }

    /// What was about to be made here when its first start was broken off.
    pub fn begun(&self) -> Result<Option<ClusterFile>, LayoutError> {
        load_versioned(&self.beginning())
    }

    /// Takes the directory for whoever starts its cluster, or runs it in this process, until the file is dropped; `None` while another
    /// has it.
    pub fn lock(&self) -> Result<Option<File>, LayoutError> {
        let path = self.0.join("lock");
        let failed = |source| match LayoutError::from(FileError { verb: "lock", path: path.clone(), source }) {
            // As after a start with `sudo`.
            LayoutError::Foreign(why) => LayoutError::Foreign(format!("{why}, or choose another directory with --dir")),
            error => error,
        };
        let lock = File::create(&path).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(lock)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }
}

/// The paths of one node's directory.
#[derive(Clone, Debug)]
pub struct NodeDir(pub PathBuf);

impl NodeDir {
    /// `node.json`.
    pub fn node_file(&self) -> PathBuf {
        self.0.join("node.json")
    }

    /// Keys and certificates.
    pub fn pki(&self) -> PathBuf {
        self.0.join("pki")
    }

    /// `addresses.json`.
    pub(super) fn addresses(&self) -> PathBuf {
        self.0.join("addresses.json")
    }

    /// Local control socket.
    pub fn admin_socket(&self) -> PathBuf {
        self.0.join("admin.sock")
    }

    /// Where the other servers of this machine get the sockets of the address that they share.
    pub fn api_socket(&self) -> PathBuf {
        self.0.join("api.sock")
    }

    /// What the process says.
    pub fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    /// Raft log and snapshots.
    pub fn store(&self) -> PathBuf {
        self.0.join("store")
    }

    /// The agent's state.
    pub fn agent(&self) -> PathBuf {
        self.0.join("agent")
    }

    /// Manifests of static pods, for whoever looks after the machine to put there.
    pub fn manifests(&self) -> PathBuf {
        self.0.join("manifests")
    }

    /// Which requests a server records, for whoever looks after the cluster to put there: one file for all servers of a cluster's directory.
    pub fn audit_policy(&self) -> PathBuf {
        shared(&self.0).join("audit-policy.yaml")
    }

    /// Whose tokens a server believes beside the cluster's own; likewise.
    pub fn authentication(&self) -> PathBuf {
        shared(&self.0).join("authentication.yaml")
    }

    /// What a server encrypts, and with which keys; likewise.
    pub fn encryption(&self) -> PathBuf {
        shared(&self.0).join("encryption.yaml")
    }

    /// Which backups servers make by themselves; likewise.
    pub fn backup(&self) -> PathBuf {
        shared(&self.0).join("backup.yaml")
    }

    /// `run.json`.
    pub fn run_file(&self) -> PathBuf {
        self.0.join("run.json")
    }

    /// Where kubeconfigs may lie that a server looks after: in its own directory, and in that of its cluster.
    pub fn kubeconfigs(&self) -> Vec<PathBuf> {
        let mut dirs = vec![self.0.as_path(), shared(&self.0)];
        dirs.dedup();
        dirs.into_iter().map(|dir| dir.join("kubeconfig")).collect()
    }

    /// Whether it lies in a cluster's directory, beside those of all its nodes that `up` has started on this machine.
    pub fn is_in_cluster(&self) -> bool {
        shared(&self.0) != self.0
    }

    /// The other nodes of the same cluster's directory.
    pub fn neighbours(&self) -> Vec<NodeDir> {
        let nodes = self.0.parent().filter(|nodes| nodes.ends_with("nodes"));
        let entries = nodes.and_then(|nodes| std::fs::read_dir(nodes).ok()).into_iter().flatten().flatten();
        entries.map(|entry| NodeDir(entry.path())).filter(|node| node.0 != self.0).collect()
    }

    /// Whose directory it is; `None` when nobody has joined from it.
    pub fn known(&self) -> Result<Option<NodeFile>, LayoutError> {
        load_versioned(&self.node_file())
    }

    /// The same of a directory in which `server` or `agent` has run, and not `up`.
    pub fn known_alone(&self) -> Option<NodeFile> {
        self.known().ok().flatten().filter(|_| !self.is_in_cluster())
    }

    /// Who this member is; `None` when it has not joined yet. Refuses another member's directory, and a store whose owner is not known:
    /// whoever began anew there would overwrite the keys of a cluster.
    pub fn load(&self, name: &str) -> Result<Option<NodeFile>, LayoutError> {
        check_directory(&self.0)?;
        let Some(file) = self.known()? else {
            let why = || "it is missing, and there is a server's store beside it".to_owned();
            return match self.store().exists() && !self.entering().exists() {
                true => Err(LayoutError::Damaged { path: self.node_file(), why: why() }),
                false => Ok(None),
            };
        };
        if file.member.name != name {
            return Err(LayoutError::Other {
                path: self.0.clone(),
                found: file.owner(),
                wanted: format!("node {name}"),
            });
        }
        Ok(Some(file))
    }

    fn entering(&self) -> PathBuf {
        self.0.join("entering")
    }

    /// Begins a first start. What an earlier one has left that was interrupted makes room.
    pub(super) fn enter(&self) -> Result<(), LayoutError> {
        let entering = self.entering();
        if entering.exists() && self.store().exists() {
            let removed = std::fs::remove_dir_all(self.store());
            removed.map_err(|source| FileError { verb: "remove", path: self.store(), source })?;
        }
        Ok(replace(&entering, b"", 0o644, Survives::Process)?)
    }

    /// From now on the store counts: it may make promises to others.
    pub(super) fn entered(&self) -> Result<(), LayoutError> {
        let entering = self.entering();
        let removed = match std::fs::remove_file(&entering) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            removed => removed.and_then(|()| sync_directory(&self.0)),
        };
        removed.map_err(|source| FileError { verb: "remove", path: entering, source }.into())
    }

    /// Whether it is a member's, or was.
    fn holds_member(&self) -> bool {
        self.node_file().exists() || self.store().exists()
    }

    /// Removes who this member was, with all that it knew of its cluster. Only for a cluster that never was: the others of a real one
    /// count on what this member has promised them.
    pub(super) fn forget_member(&self) -> Result<(), LayoutError> {
        let remove = |path: PathBuf| {
            let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            match removed {
                Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                    Err(FileError { verb: "remove", path, source })
                }
                _ => Ok(()),
            }
        };
        let known = [self.0.join("members.json"), self.run_file(), self.admin_socket(), self.pki(), self.store()];
        known.into_iter().chain([self.api_socket(), self.node_file()]).try_for_each(remove).map_err(LayoutError::from)
    }

    /// Records who this member is.
    pub fn save(&self, file: &NodeFile) -> Result<(), LayoutError> {
        save(&self.node_file(), file)
    }

    /// Records the running process.
    pub fn save_running(&self, run: &RunFile) -> Result<(), LayoutError> {
        save(&self.run_file(), run)
    }

    /// The running process, as recorded, unless the machine was started again since.
    pub fn running(&self) -> Result<Option<RunFile>, LayoutError> {
        let (here, now) = (self.inode(), boot_id());
        let run: Option<RunFile> = load(&self.run_file())?;
        let run = run.filter(|run| run.inode.is_none() || run.inode == here);
        Ok(run.filter(|run| run.boot.as_ref().is_none_or(|boot| *boot == now)))
    }

    /// What tells this directory from a copy of it; `None` when it cannot be asked.
    pub fn inode(&self) -> Option<u64> {
        std::fs::metadata(&self.0).ok().map(|meta| std::os::unix::fs::MetadataExt::ino(&meta))
    }

    /// The members as last seen.
    pub fn members(&self) -> Result<Vec<MemberRecord>, LayoutError> {
        Ok(load(&self.0.join("members.json"))?.unwrap_or_default())
    }

    /// Remembers the members.
    pub fn save_members(&self, members: &[MemberRecord]) -> Result<(), LayoutError> {
        save(&self.0.join("members.json"), &members)
    }

    /// Counts this boot and returns its number, which is higher than any before: durable before it is used, since two
    /// boots with one number could not be told apart by the others. `now_s` is in seconds since the epoch.
    pub fn next_incarnation(&self, now_s: i64) -> Result<u64, LayoutError> {
        let path = self.0.join("incarnation");
        let next = match load::<u64>(&path) {
            Ok(Some(last)) => last + 1,
            Ok(None) if !self.holds_member() => 1,
            // The others know the last one, and let in no earlier boot. Nobody has been started once a second since the epoch.
            Ok(None) | Err(LayoutError::Damaged { .. }) => u64::try_from(now_s).unwrap_or_default().max(1),
            Err(error) => return Err(error),
        };
        save(&path, &next)?;
        Ok(next)
    }
}

/// Where images are kept for a directory, a cluster's or a node's: all nodes below a cluster's directory share them, and `phalanx image`
/// finds them there.
pub fn images(dir: &Path) -> PathBuf {
    shared(dir).join("images")
}

/// Where seccomp profiles are for an ordinary user's nodes.
pub fn seccomp(dir: &Path) -> PathBuf {
    shared(dir).join("seccomp")
}

/// Where an ordinary user's nodes find what their pods share, see [`phalanx_rootless`]: one for all nodes below a cluster's directory.
pub fn pod_host(dir: &Path) -> PathBuf {
    shared(dir).join("pod-host")
}

fn shared(dir: &Path) -> &Path {
    dir.parent().filter(|nodes| nodes.ends_with("nodes")).and_then(Path::parent).unwrap_or(dir)
}

/// Makes a directory with all above it.
pub fn make_directory(path: &Path) -> Result<(), LayoutError> {
    check_directory(path)?;
    std::fs::create_dir_all(path).map_err(|source| LayoutError::Make { path: path.into(), source })
}

/// Refuses a disk with so little room for a new cluster, whose store would take nothing there.
pub(super) fn refuse_full_disk(path: &Path, free_bytes: Option<u64>) -> Result<(), LayoutError> {
    match free_bytes {
        Some(free) if free < RESERVE_BYTES => Err(LayoutError::Full { path: path.into() }),
        // What nobody can say is taken for room: the first write will tell.
        _ => Ok(()),
    }
}

fn check_directory(path: &Path) -> Result<(), LayoutError> {
    match path.ancestors().find(|above| above.is_file()) {
        Some(file) => Err(LayoutError::NotDirectory { path: file.into() }),
        None => Ok(()),
    }
}

pub(super) fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, LayoutError> {
    let text = match read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.source.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(LayoutError::of_needed(error)),
    };
    serde_json::from_str(&text).map(Some).map_err(|e| LayoutError::Damaged { path: path.into(), why: e.to_string() })
}

/// Checks the format before the rest: a newer file need not fit our types.
fn load_versioned<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, LayoutError> {
    #[derive(Deserialize)]
    struct Versioned {
        format: u32,
    }
    match load::<Versioned>(path)? {
        None => Ok(None),
        Some(Versioned { format }) if format > FORMAT => Err(LayoutError::Newer { path: path.into(), found: format }),
        Some(_) => load(path),
    }
}

pub(super) fn save<T: Serialize>(path: &Path, value: &T) -> Result<(), LayoutError> {
    let mut text =
        serde_json::to_vec_pretty(value).map_err(|e| LayoutError::Damaged { path: path.into(), why: e.to_string() })?;
    text.push(b'\n');
    Ok(replace(path, &text, 0o644, Survives::PowerCut)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeFile {
        NodeFile {
            format: FORMAT,
            cluster_id: "id".into(),
            cluster: "c".into(),
            network: ClusterNetwork::default(),
            member: MemberRecord {
                name: name.into(),
                index: 1,
                server_id: Some(1),
                agent: true,
                transport: "127.0.0.1:1".into(),
                ..MemberRecord::default()
            },
        }
    }

    #[test]
    fn the_nodes_of_a_cluster_share_its_images() {
        let dir = ClusterDir("/c".into());
        assert_eq!(images(&dir.0), Path::new("/c/images"));
        assert_eq!(images(&dir.node("n1").0), Path::new("/c/images"));
        assert_eq!(images(Path::new("/var/lib/node")), Path::new("/var/lib/node/images"));
    }

    #[test]
    fn a_full_disk_is_named_before_anything_begins_there() {
        let refused = |free| refuse_full_disk(Path::new("/c"), free);
        assert!([None, Some(RESERVE_BYTES)].into_iter().all(|free| refused(free).is_ok()));
        let why = refused(Some(RESERVE_BYTES - 1)).expect_err("full").to_string();
        assert_eq!(why, "the disk of /c is full: a server needs 32 MiB there; make room, and start it again");
    }

    #[test]
    fn every_boot_gets_a_higher_number_also_where_the_last_one_is_lost() {
        let dir = tempfile::tempdir().expect("tempdir");
        let here = NodeDir(dir.path().join("n1"));
        let boots = |now_s: i64| [0; 2].map(|_| here.next_incarnation(now_s).expect("counted"));
        assert_eq!(boots(1_000), [1, 2]);
        here.save(&node("n1")).expect("saved");
        let file = here.0.join("incarnation");
        std::fs::remove_file(&file).expect("removed");
        assert_eq!(boots(1_000), [1_000, 1_001]);
        for (bytes, now_s, counted) in [(&b""[..], 2_000, [2_000, 2_001]), (b"\xb6\n", 3_000, [3_000, 3_001])] {
            std::fs::write(&file, bytes).expect("written");
            assert_eq!(boots(now_s), counted);
        }
    }

    #[test]
    fn a_directory_of_another_node_or_a_newer_version_is_refused_in_one_line() {
        let dir = tempfile::tempdir().expect("tempdir");
        let here = NodeDir(dir.path().into());
        assert!(here.load("n1").expect("empty").is_none());
        here.save(&node("n1")).expect("saved");
        assert_eq!(here.load("n1").expect("ours"), Some(node("n1")));
        let error = here.load("n2").expect_err("not ours").to_string();
        assert!(error.contains("belongs to node n1 of cluster c, not to node n2"), "{error}");

        std::fs::create_dir(here.store()).expect("made");
        std::fs::remove_file(here.node_file()).expect("removed");
        assert!(
            here.load("n1").expect_err("whose?").to_string().contains("it is missing, and there is a server's store")
        );

        std::fs::write(here.node_file(), r#"{"format": 9, "future": true}"#).expect("write");
        let error = here.load("n1").expect_err("newer").to_string();
        assert!(error.contains("newer Phalanx (format 9, this one knows 1)") && !error.contains('\n'), "{error}");

        std::fs::write(here.node_file(), "{").expect("write");
        let error = here.load("n1").expect_err("damaged");
        assert!(matches!(error, LayoutError::Damaged { .. }), "{error}");
        assert!(
            error
                .to_string()
                .ends_with("put back a copy of this one file, it never changes, and leave all beside it as it is")
        );
    }
}
