//! The settings that an isolating runtime needs in addition to a container's command: the pod's sandbox, mounts, limits
//! and privileges.
//!
//! The terms are those of the kernel and the OCI runtime specification. `node` translates the pod spec into these
//! types, so a runtime needs no other input. This module contains only data.
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use phalanx_sys::landlock::Landlock;

/// The container's writable layer, relative to [`ContainerSpec::dir`](crate::ContainerSpec::dir). It stays empty if
/// overlayfs is unavailable.
pub const WRITABLE_LAYER: &str = "upper";
/// The directory beside [`WRITABLE_LAYER`] that holds the data of [`Isolation::image_volumes`].
pub const IMAGE_VOLUMES: &str = "volumes";

/// The resources that a pod's containers share: namespaces, a cgroup and mounts. See
/// [`Runtime::create_sandbox`](super::Runtime::create_sandbox).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The pod's name.
    pub pod: String,
    /// The pod's `metadata.uid`.
    pub pod_uid: String,
    /// State of the sandbox; owned by the runtime, removed by [`Runtime::remove_sandbox`](super::Runtime::remove_sandbox).
    pub dir: PathBuf,
    /// The hostname that the containers see. Ignored on the host network.
    pub hostname: String,
    /// The pod uses the host's network namespace.
    pub host_network: bool,
    /// The pod uses the host's IPC namespace.
    pub host_ipc: bool,
    /// The pod sees the host's processes.
    pub host_pid: bool,
    /// All containers of the pod see each other's processes.
    pub share_processes: bool,
    /// The host IDs that map to 0 and up inside the pod. `None` means no user namespace.
    pub user_ids: Option<IdRange>,
    /// The names and values of the kernel parameters to set in the pod's namespaces.
    pub sysctls: Vec<(String, String)>,
    /// The pod's cgroup, relative to the root of each hierarchy: `phalanx/<node>/burstable/pod<uid>`.
    pub cgroup: PathBuf,
    /// Limits of the pod as a whole.
    pub resources: Resources,
    /// In-memory file systems. Only the pod's containers see them, and they are removed with the sandbox.
    pub tmpfs: Vec<Tmpfs>,
    /// NFS exports, with the same visibility and lifetime as `tmpfs`.
    #[serde(default)]
    pub nfs: Vec<NfsMount>,
    /// The pod's IP address. The pod network creates the interface once the sandbox exists. `None` on the host network.
    #[serde(default)]
    pub address: Option<IpAddr>,
}

/// A contiguous range of user and group ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange {
    /// The lowest ID.
    pub first: u32,
    /// The number of IDs.
    pub count: u32,
}

/// An in-memory file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tmpfs {
    /// The mount point: an empty host directory. The mount is visible only in the sandbox.
    pub path: PathBuf,
    /// The capacity. `None` is the kernel's default.
    pub size_bytes: Option<u64>,
    /// Permission bits of its root.
    pub mode: u32,
    /// The group of its root (`fsGroup`); `None`: root's.
    #[serde(default)]
    pub gid: Option<u32>,
}

/// An NFS volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NfsMount {
    /// The volume's name in the pod spec.
    pub volume: String,
    /// The mount point: an empty host directory. The mount is visible only in the sandbox.
    pub path: PathBuf,
    /// A hostname or an IP address.
    pub server: String,
    /// The absolute path that the server exports.
    pub export: String,
    /// Mounts the export read-only.
    pub read_only: bool,
    /// `mount.nfs` options. Each entry may be a comma-separated list.
    pub options: Vec<String>,
}

/// A running sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// The path of its network namespace (`/proc/<pid>/ns/net`). `None` on the host network.
    pub network_namespace: Option<PathBuf>,
    /// True if the sandbox was just created, false if it was already running.
    pub created: bool,
}

/// The isolation settings of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// [`SandboxSpec::dir`] of the pod's sandbox, which must exist.
    pub sandbox: PathBuf,
    /// Directories of unpacked image layers, the lowest first. Never written to.
    pub layers: Vec<PathBuf>,
    /// In the order in which they are mounted.
    pub mounts: Vec<Mount>,
    /// The paths that the image declares as volumes. They keep the image's content, are writable even with a read-only
    /// root, and are removed with the container. Absolute, with parents before children. containerd creates its own.
    #[serde(default)]
    pub image_volumes: Vec<PathBuf>,
    /// The limits of this container, within those of its pod.
    pub resources: Resources,
    /// The user and groups of the main process.
    pub user: User,
    /// What the container's processes may do.
    pub privileges: Privileges,
    /// `terminationMessagePath`: an absolute path in the container.
    pub termination_log: Option<PathBuf>,
    /// The [`ContainerSpec::dir`](super::ContainerSpec::dir) of a running container in the same pod, whose PID
    /// namespace this container joins. Has no effect if the containers already share one.
    #[serde(default)]
    pub processes_of: Option<PathBuf>,
    /// Host devices, in addition to those that every container has.
    #[serde(default)]
    pub devices: Vec<DeviceNode>,
    /// Volumes that are block devices.
    #[serde(default)]
    pub block_volumes: Vec<BlockVolume>,
    /// OCI hooks to run on the host while the container is created. Some devices need them.
    #[serde(default)]
    pub hooks: Option<serde_json::Value>,
    /// The limits of each process that differ from the node's. containerd ignores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<Ulimit>,
}

/// A limit of setrlimit(2). `u64::MAX` is no limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// The resource as Docker names it, such as `nofile`.
    pub name: String,
    /// The limit in effect.
    pub soft: u64,
    /// How far a process may raise it.
    pub hard: u64,
}

/// A device inside a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// The path on the host.
    pub source: PathBuf,
    /// The absolute path in the container.
    pub path: PathBuf,
}

/// A raw block volume in a container. The container gets its own device node, so changing the node's owner or mode does
/// not affect the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockVolume {
    /// The device node on the host, or a link to it.
    pub source: PathBuf,
    /// The absolute path in the container.
    pub path: PathBuf,
    /// The container may not write to it.
    pub read_only: bool,
}

/// A host file or directory that is mounted into a container.
///
/// **A runtime must resolve it with [`Mount::bind`]** (or `Mount::open_source`), in the mount namespace of the pod's
/// sandbox. Containers can write below `source`, so they could insert a symbolic link to host files between the check
/// of a path and its use. An open descriptor cannot be redirected in that way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The host path, as the sandbox sees it. The node chooses it, so links in it are followed.
    pub source: PathBuf,
    /// An image to mount read-only instead of `source`.
    #[serde(default)]
    pub image: Option<ImageFiles>,
    /// A relative path below `source`. The pod chooses it and its containers can change the files along it, so it must
    /// not be allowed to escape `source`.
    #[serde(default)]
    pub sub_path: Option<PathBuf>,
    /// Creates missing directories of `sub_path`, with the permissions of `source`.
    #[serde(default)]
    pub create_sub_path: bool,
    /// The absolute path in the container.
    pub destination: PathBuf,
    /// The container may not write to it.
    pub read_only: bool,
    /// Makes submounts read-only too (`recursiveReadOnly`).
    pub recursive_read_only: bool,
    /// Whether later mounts below it are shared with the host.
    pub propagation: Propagation,
}

impl Mount {
    /// Whether the source is on a replicated volume.
    pub fn is_replicated(&self) -> bool {
        self.source.starts_with(phalanx_api::replication::MOUNTS)
    }
}

/// The files of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFiles {
    /// The image's digest, for a runtime that has its own image store.
    pub id: String,
    /// The layer directories as in [`Isolation::layers`], for all other runtimes.
    pub layers: Vec<PathBuf>,
}

/// `mountPropagation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    /// Neither the host nor the container sees the other's later mounts.
    #[default]
    None,
    /// The container sees the host's later mounts.
    HostToContainer,
    /// The host and the container see each other's later mounts.
    Bidirectional,
}

/// Limits and shares; `None` is the system's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Relative weight, 1024 for one CPU (cgroup v1 `cpu.shares`; v2 weights are derived from it).
    pub cpu_shares: Option<u64>,
    /// CPU time in each period of 100 ms, in microseconds.
    pub cpu_quota_us: Option<i64>,
    /// The memory usage above which the kernel kills processes.
    pub memory_limit_bytes: Option<u64>,
    /// The maximum number of processes and threads.
    pub pids_max: Option<u64>,
    /// The requested value. If this process may not set it, the closest permitted value is used.
    pub oom_score_adj: i32,
}

/// The user that the main process runs as.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// `USER` of the image: `name`, `name:group`, `uid`, `uid:gid` or empty; looked up in the image's own `/etc/passwd`.
    pub image: String,
    /// `runAsUser`. Overrides the image's user.
    pub uid: Option<u32>,
    /// `runAsGroup`. Overrides the image's group.
    pub gid: Option<u32>,
    /// `supplementalGroups` and `fsGroup`.
    pub groups: Vec<u32>,
    /// `supplementalGroupsPolicy: Strict`: ignores the user's groups in the image's `/etc/group`.
    #[serde(default)]
    pub only_these_groups: bool,
    /// `runAsNonRoot`: fails with a configuration error if the user resolves to UID 0.
    pub never_root: bool,
}

/// The privileges of the main process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges {
    /// All capabilities, all devices, nothing masked, no seccomp.
    pub privileged: bool,
    /// Added to the default set, without `CAP_`; `ALL` is all of them.
    pub add_capabilities: Vec<String>,
    /// Removed even if `add_capabilities` has them. `ALL` removes all but those that are added by name.
    pub drop_capabilities: Vec<String>,
    /// `allowPrivilegeEscalation: false`.
    pub no_new_privileges: bool,
    /// Mounts the root file system read-only (`readOnlyRootFilesystem`).
    pub read_only_root: bool,
    /// `procMount: Unmasked`.
    pub unmasked_proc: bool,
    /// The filter for system calls.
    pub seccomp: Seccomp,
    /// Landlock rules for files, ports and processes. They apply regardless of the other privileges.
    #[serde(default)]
    pub landlock: Option<Landlock>,
    /// The AppArmor profile that confines the process.
    #[serde(default)]
    pub apparmor: AppArmor,
}

/// The AppArmor profile of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppArmor {
    /// Not specified. This means `RuntimeDefault` if the node can apply that profile, and otherwise `Unconfined`.
    #[default]
    Unsaid,
    /// No profile applies.
    Unconfined,
    /// The runtime's default profile. A privileged container gets none.
    RuntimeDefault,
    /// The name of a profile that is loaded on this machine.
    Localhost(String),
}

/// The seccomp profile of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    /// System calls are not filtered.
    #[default]
    Unconfined,
    /// The default profile that container runtimes commonly use.
    RuntimeDefault,
    /// A profile file on the node, in the JSON format of the OCI runtime specification.
    Localhost(PathBuf),
}
