//! What a runtime that isolates must know beside a container's command: the pod's sandbox, files, limits and privileges.
//!
//! The words are those of the kernel and of the OCI runtime specification, not Kubernetes': who reads a pod's manifest is `node`,
//! and whoever carries this out needs no other source. Data only; must never do anything.
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use phalanx_sys::landlock::Landlock;

/// The part of a pod that its containers share: namespaces, cgroup, a place for mounts. See
/// [`Runtime::create_sandbox`](super::Runtime::create_sandbox).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    pub namespace: String,
    pub pod: String,
    pub pod_uid: String,
    /// State of the sandbox; owned by the runtime, removed by [`Runtime::remove_sandbox`](super::Runtime::remove_sandbox).
    pub dir: PathBuf,
    /// The name of the machine, as the containers see it. Not with the host's network.
    pub hostname: String,
    pub host_network: bool,
    pub host_ipc: bool,
    pub host_pid: bool,
    /// All containers of the pod see each other's processes.
    pub share_processes: bool,
    /// Ids of the host that stand for 0 and following inside; `None`: the host's own ids (no user namespace).
    pub user_ids: Option<IdRange>,
    pub sysctls: Vec<(String, String)>,
    /// The pod's cgroup, relative to the root of each hierarchy: `phalanx/<node>/burstable/pod<uid>`.
    pub cgroup: PathBuf,
    /// Limits of the pod as a whole.
    pub resources: Resources,
    /// File systems in memory, mounted where only the pod's containers see them; gone with the sandbox.
    pub tmpfs: Vec<Tmpfs>,
    /// Directories of NFS servers, mounted likewise.
    #[serde(default)]
    pub nfs: Vec<NfsMount>,
    /// What the pod's interface will have, which its network makes once the sandbox exists. `None` on the host's network.
    #[serde(default)]
    pub address: Option<IpAddr>,
}

/// A contiguous range of user and group ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange {
    pub first: u32,
    pub count: u32,
}

/// A file system in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tmpfs {
    /// An empty directory of the host that it is mounted on, in the sandbox's view alone.
    pub path: PathBuf,
    pub size_bytes: Option<u64>,
    /// Permission bits of its root.
    pub mode: u32,
    /// The group of its root (`fsGroup`); `None`: root's.
    #[serde(default)]
    pub gid: Option<u32>,
}

/// A directory of an NFS server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NfsMount {
    /// What the pod calls it.
    pub volume: String,
    /// An empty directory of the host that it is mounted on, in the sandbox's view alone.
    pub path: PathBuf,
    /// A name or an address.
    pub server: String,
    /// The absolute path that the server exports.
    pub export: String,
    pub read_only: bool,
    /// Those of `mount.nfs`, one or several with commas in each.
    pub options: Vec<String>,
}

/// A sandbox that exists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// Where its network namespace can be opened (`/proc/<pid>/ns/net`); `None` on the host's network.
    pub network_namespace: Option<PathBuf>,
    /// Whether it was made just now; false: it was found running.
    pub created: bool,
}

/// How one container is kept apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// [`SandboxSpec::dir`] of the pod's sandbox, which must exist.
    pub sandbox: PathBuf,
    /// Directories of unpacked image layers, the lowest first. Never written to.
    pub layers: Vec<PathBuf>,
    /// In the order in which they are mounted.
    pub mounts: Vec<Mount>,
    /// Directories inside that the image wants to be volumes: what it has there, writable also where its root is not, and gone with the container.
    /// Absolute, what lies deeper later. containerd makes its own.
    #[serde(default)]
    pub image_volumes: Vec<PathBuf>,
    pub resources: Resources,
    pub user: User,
    pub privileges: Privileges,
    /// Where the container writes its last words (`terminationMessagePath`), an absolute path inside.
    pub termination_log: Option<PathBuf>,
    /// [`ContainerSpec::dir`](super::ContainerSpec::dir) of a running container of the same pod whose processes it joins instead of
    /// having its own. Without effect where they see each other's anyway.
    #[serde(default)]
    pub processes_of: Option<PathBuf>,
    /// Devices of the machine, beside those that every container has.
    #[serde(default)]
    pub devices: Vec<DeviceNode>,
    /// Volumes that are block devices.
    #[serde(default)]
    pub block_volumes: Vec<BlockVolume>,
    /// What is run on the machine while the container is made, as the OCI runtime specification has it: some devices need that.
    #[serde(default)]
    pub hooks: Option<serde_json::Value>,
}

/// A device inside a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// On the machine.
    pub source: PathBuf,
    /// Inside, absolute.
    pub path: PathBuf,
}

/// A volume that is a block device, inside a container. Its node there is the container's own: what becomes of its owner and mode changes nothing on
/// the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockVolume {
    /// On the machine: the device's node, or what leads to it.
    pub source: PathBuf,
    /// Inside, absolute.
    pub path: PathBuf,
    /// The container may not write to it.
    pub read_only: bool,
}

/// A file or directory of the host inside a container.
///
/// **Who mounts it must get at it through [`Mount::bind`]** (or `Mount::open_source`), in the mount namespace of the pod's
/// sandbox: containers may write what lies below `source`, and may put a symbolic link to the host's files there between any
/// check of a path and its use. A descriptor stays what it was when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// On the host, as the sandbox sees it. Chosen by the node: links in it are followed.
    pub source: PathBuf,
    /// What is mounted instead of `source`, and never written to.
    #[serde(default)]
    pub image: Option<ImageFiles>,
    /// What is meant below `source`, relative, chosen by the pod and possibly changed by its containers: nothing in it may
    /// lead out of `source`.
    #[serde(default)]
    pub sub_path: Option<PathBuf>,
    /// Directories of `sub_path` that are missing are made, with the permissions of `source`.
    #[serde(default)]
    pub create_sub_path: bool,
    /// Inside, absolute.
    pub destination: PathBuf,
    pub read_only: bool,
    /// Read-only also for what is mounted below it (`recursiveReadOnly`).
    pub recursive_read_only: bool,
    pub propagation: Propagation,
}

/// The files of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFiles {
    /// The image's digest: its name for a runtime that keeps images itself.
    pub id: String,
    /// As [`Isolation::layers`], for the others.
    pub layers: Vec<PathBuf>,
}

/// `mountPropagation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    #[default]
    None,
    HostToContainer,
    Bidirectional,
}

/// Limits and shares; `None` is the system's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Relative weight, 1024 for one CPU (cgroup v1 `cpu.shares`; v2 weights are derived from it).
    pub cpu_shares: Option<u64>,
    /// CPU time in each period of 100 ms, in microseconds.
    pub cpu_quota_us: Option<i64>,
    pub memory_limit_bytes: Option<u64>,
    pub pids_max: Option<u64>,
    /// As wished; what this process may not set is set as near as it may.
    pub oom_score_adj: i32,
}

/// Whom the main process runs as.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// `USER` of the image: `name`, `name:group`, `uid`, `uid:gid` or empty; looked up in the image's own `/etc/passwd`.
    pub image: String,
    /// `runAsUser`; wins over the image's.
    pub uid: Option<u32>,
    /// `runAsGroup`; wins over the image's.
    pub gid: Option<u32>,
    /// `supplementalGroups` and `fsGroup`.
    pub groups: Vec<u32>,
    /// `supplementalGroupsPolicy: Strict`: without those that the image's own `/etc/group` has for its user.
    #[serde(default)]
    pub only_these_groups: bool,
    /// `runAsNonRoot`: refused with a configuration error if it came out as uid 0.
    pub never_root: bool,
}

/// What the main process may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges {
    /// All capabilities, all devices, nothing masked, no seccomp.
    pub privileged: bool,
    /// Added to the default set, without `CAP_`; `ALL` is all of them.
    pub add_capabilities: Vec<String>,
    /// Taken away from the default set, before `add_capabilities`; `ALL` is all of them.
    pub drop_capabilities: Vec<String>,
    /// `allowPrivilegeEscalation: false`.
    pub no_new_privileges: bool,
    pub read_only_root: bool,
    /// `procMount: Unmasked`.
    pub unmasked_proc: bool,
    pub seccomp: Seccomp,
    /// Which files, ports and processes are out of reach, whatever else is allowed.
    #[serde(default)]
    pub landlock: Option<Landlock>,
    #[serde(default)]
    pub apparmor: AppArmor,
}

/// The profile of AppArmor that its programs run under.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppArmor {
    /// Whatever the runtime does by itself: `oci` nothing, containerd as with `RuntimeDefault`.
    #[default]
    Unsaid,
    Unconfined,
    /// The runtime's own. A privileged container has none.
    RuntimeDefault,
    /// One that is loaded on this machine, by its name.
    Localhost(String),
}

/// Which system calls are refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    #[default]
    Unconfined,
    /// The usual profile of container runtimes.
    RuntimeDefault,
    /// A profile file of the node, in the JSON of the OCI runtime specification.
    Localhost(PathBuf),
}
