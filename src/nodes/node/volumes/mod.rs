//! Pod volumes: the directories and files on this machine that containers mount.
//!
//! ```text
//! <agent>/volumes/<uid>/<volume>/            emptyDir; configMap, projected and downwardAPI without secrets
//!                      /.etc/                hosts, hostname and resolv.conf of the pod
//! <memory>/<uid>/<volume>/                   secret, and projected with secrets or tokens: never on a disk, see `memory`
//!                /.tokens.json               tokens of service accounts that were issued to the pod
//!                /.containers/<container>/   command line and environment of a container that uses Secrets, and those Secrets
//! ```
//! Call `prepare` before a pod's sandbox is created, `mounts` for each container start, `refresh` while the pod runs,
//! and `remove` after it has stopped.
//!
//! This module mounts nothing. A memory-backed `emptyDir` or an NFS volume is an empty directory to this process: the
//! mount exists only in the sandbox and ends with it. `subPath`s are resolved there too; see `phalanx_runtime::Mount`.
//! CSI drivers mount their volumes on the host (the `csi` module).
//!
//! Must never follow a symlink that a container created, or keep a pod from running because the control plane is
//! unreachable.
mod anonymous;
mod atomic;
mod block;
pub mod csi;
pub(crate) mod deleted;
mod failure;
mod host_path;
#[cfg_attr(not(target_os = "linux"), path = "kernel/other.rs")]
mod kernel;
mod leftovers;
pub mod memory;
mod memory_size;
mod mount_options;
mod mounts;
mod nfs;
mod node_paths;
mod owners;
mod projection;
pub(crate) mod provisioned;
pub(crate) mod quota;
mod refresher;
mod replicated;
#[cfg(test)]
pub(crate) mod tests;
mod token;
mod tree;
mod used;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, PersistentVolume, Pod, Volume};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::block::capacity_bytes;
pub use self::deleted::erase_all as erase_deleted_claims;
pub use self::leftovers::unmount;
pub use self::mounts::{PodVolumes, is_automatic};
pub use self::refresher::Refresher;
pub use self::tree::{DiskUse, remove as remove_tree, usage};

use self::memory_size::memory_limit;
use self::mounts::{Inside, Made, WantedImage};
use self::projection::{Projection, fs_group};
use self::token::{TokenKey, Tokens};
use super::control_plane::{ControlPlane, ControlPlaneError, PodTokenRequest};
use super::disk::{containers, is_name_safe, replace};
use super::env::{EnvError, NodeFacts, Sources};
use phalanx_api::quantity::Quantity;
use phalanx_pods::volumes::{claim_of, is_block};
use phalanx_runtime::Tmpfs;
use phalanx_runtime::blocking::blocking;

/// The kubelet's mode for an `emptyDir`: any user in any container may write.
const EMPTY_DIR_MODE: u32 = 0o777;
/// With an `fsGroup`, new files inherit the group.
const SET_GID: u32 = 0o2000;
/// The mode of a pod's directory, which keeps out other users of the machine.
const POD_MODE: u32 = 0o700;
const ETC: &str = ".etc";
const TOKENS: &str = ".tokens.json";
const CONTAINERS: &str = ".containers";
/// The number of locks. Writes of pods that share a lock are serialized.
const LOCKS: usize = 16;
/// The name prefix of the service account token volume that the control plane adds to each pod.
const AUTOMATIC: &str = "kube-api-access-";
/// After a reboot, a pod starts without that token once the control plane has been unreachable for this long. There is
/// no API server to present it to anyway.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a volume or a volume mount cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("MountVolume.SetUp failed for volume {volume:?} : {cause}")]
    SetUp {
        volume: String,
        #[source]
        cause: Cause,
    },
    #[error("container {container:?} cannot mount {path}: {why}")]
    Mount { container: String, path: String, why: String },
}

/// The cause of a volume's failure.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// A ConfigMap, a Secret or a field of the pod.
    #[error(transparent)]
    Object(#[from] EnvError),
    #[error("{kind} {name:?} references non-existent key: {key}")]
    NoKey { kind: &'static str, name: String, key: String },
    #[error("hostPath type check failed: {0}")]
    HostPath(String),
    #[error("hostPath type check failed: {}: {source}", .path.display())]
    HostPathIo { path: PathBuf, source: io::Error },
    #[error("persistentvolumeclaim {0:?} does not exist or is not bound")]
    Claim(String),
    #[error(
        "the data of the claim {claim} is not on this machine: there is no {}. What would help: mount the disk that has it, or run `phalanx volume restore {claim}`, with --empty to begin without that data",
        .path.display()
    )]
    NotHere { claim: String, path: PathBuf },
    #[error("this node has not mounted the replicated volume of the claim {0} yet; see `phalanx why`")]
    NotMounted(String),
    #[error("{0}")]
    Invalid(String),
    #[error("this node does not support the volume type {0}")]
    Unsupported(&'static str),
    #[error("CSI driver {driver}: {why}")]
    Driver { driver: String, why: String },
    #[error("mount failed: {0}")]
    Mount(String),
    #[error("a request to the control plane failed: {0}")]
    ControlPlane(#[from] ControlPlaneError),
    #[error("{}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl Cause {
    fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }
}

/// The content of the files that every container of a pod gets, unless it mounts something at their path. `None` keeps
/// the image's file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFiles {
    /// `/etc/hosts`.
    pub hosts: Option<String>,
    /// `/etc/hostname`.
    pub hostname: Option<String>,
    /// `/etc/resolv.conf`.
    pub resolv_conf: Option<String>,
}

/// Creates and removes the volumes of an agent's pods.
pub struct Volumes {
    places: Arc<Places>,
    pub(crate) drivers: Arc<csi::Drivers>,
    control: Arc<dyn ControlPlane>,
    /// When the control plane became unreachable.
    silent_since: Mutex<Option<Instant>>,
    /// The last known prefix of new service account tokens, which identifies the signing key.
    beginning: Mutex<Option<String>>,
    /// Notified to refresh the files of all pods now.
    wanted: Notify,
}

/// For each claimed volume, by name: the claim's name and the path of its directory or device.
pub type Claimed = BTreeMap<String, (String, PathBuf)>;

/// The inputs of a projected volume.
type Inputs = (Sources, BTreeMap<TokenKey, String>);

/// The data that was fetched for one volume.
enum Asked {
    Nothing,
    Projection(Projection, Result<Inputs, Cause>),
    /// The files are written once the control plane is back. See [`UNREACHABLE_TIMEOUT`].
    Later(ControlPlaneError),
    Claim(Result<Box<PersistentVolume>, Cause>),
    /// The result of a CSI mount.
    Driver(Result<csi::Mounted, Cause>),
}

impl Volumes {
    /// `agent` is the agent's existing directory, and `disk` is the volume directory in it.
    pub fn new(agent: PathBuf, disk: PathBuf, control: Arc<dyn ControlPlane>) -> Self {
        let drivers = Arc::new(csi::Drivers::new(&agent, csi::KUBELET.into(), control.clone()));
        let places = Places { agent, disk, secret: OnceLock::new(), locks: Default::default() };
        let (silent_since, beginning, wanted) = (Mutex::default(), Mutex::default(), Notify::new());
        Self { places: Arc::new(places), drivers, control, silent_since, beginning, wanted }
    }

    /// Creates the volumes that a pod's containers use, or finds the existing ones. Idempotent. If the control plane is
    /// unreachable, existing volumes are kept unchanged.
    ///
    /// # Errors
    /// The first volume that fails, with the message of the kubelet's `FailedMount` event. The caller should retry,
    /// because a missing object may appear.
    pub async fn prepare(&self, pod: &Arc<Pod>, facts: &NodeFacts, files: PodFiles) -> Result<PodVolumes, VolumeError> {
        let (places, uid) = (self.places.clone(), uid_of(pod).to_owned());
        blocking(move || places.begin(&uid))
            .await
            .map_err(|cause| VolumeError::SetUp { volume: ETC.to_owned(), cause })?;
        let asked = join_all(used::needed(pod).map(|volume| self.ask(pod, volume))).await;
        self.provision_unused(pod).await;
        let unmarked = unmarked(pod, &asked);
        let (places, own, facts) = (self.places.clone(), pod.clone(), facts.clone());
        let made = blocking(move || places.make(&own, &facts, asked, &files)).await?;
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        for (volume, claim) in unmarked {
            let marked = self.control.volume_made(namespace, &claim).await;
            marked.map_err(|error| VolumeError::SetUp { volume, cause: error.into() })?;
        }
        Ok(made)
    }

    /// Updates a running pod's ConfigMap, Secret, token and downward API files. Each volume changes atomically, and
    /// only if its content changed. Returns the errors of the volumes that could not be updated.
    pub async fn refresh(&self, pod: &Arc<Pod>, facts: &NodeFacts) -> Vec<VolumeError> {
        let projections = used::needed(pod).filter(|volume| Projection::of(volume).is_some());
        let asked = projections.map(|volume| async move { (volume.name.clone(), self.ask(pod, volume).await) });
        let asked = join_all(asked).await;
        // A pod that an earlier version started has no links yet.
        let is_unlinked = self.is_prepared(uid_of(pod)) && !self.places.is_linked(uid_of(pod));
        let claimed = if is_unlinked { Some(self.claimed(pod).await) } else { None };
        let (places, pod, facts) = (self.places.clone(), pod.clone(), facts.clone());
        blocking(move || {
            let _lock = places.lock(uid_of(&pod));
            if !places.is_prepared(uid_of(&pod)) {
                return Vec::new();
            }
            if let Some(claimed) = claimed {
                places.link(&pod, claimed.values().map(|(_, path)| path.as_path()));
            }
            let write = |(volume, asked): (String, Asked)| match asked {
                Asked::Projection(projection, inputs) => {
                    let written = places.project(&pod, &facts, &volume, &projection, inputs);
                    written.err().map(|cause| VolumeError::SetUp { volume, cause })
                }
                Asked::Later(error) => Some(VolumeError::SetUp { volume, cause: error.into() }),
                _ => None,
            };
            asked.into_iter().filter_map(write).collect()
        })
        .await
    }

    /// A container's directory for data that must not be on disk, whether or not it exists. It is removed with the
    /// pod's volumes.
    pub fn private_dir(&self, uid: &str, container: &str) -> PathBuf {
        self.places.secret().join(uid).join(CONTAINERS).join(container)
    }

    /// Creates the parent of [`Volumes::private_dir`], accessible only to the agent's user.
    ///
    /// # Errors
    /// It cannot be created, or belongs to another user.
    pub fn make_private(&self, uid: &str) -> Result<(), Cause> {
        self.places.secret_home(uid).map(drop)
    }

    /// Whether the pod's volumes exist on this node.
    pub fn is_prepared(&self, uid: &str) -> bool {
        self.places.is_prepared(uid)
    }

    /// Whether a token of the pod is due for rotation, which [`Volumes::refresh`] performs.
    pub fn has_due_token(&self, uid: &str) -> bool {
        Tokens::read(&self.places.tokens(uid)).any_due(Timestamp::now(), self.beginning.lock().as_deref())
    }

    /// Requests an immediate refresh of all pods' files, because their tokens may have become invalid.
    pub(crate) fn request_refresh(&self) {
        self.wanted.notify_one();
    }

    /// The disk usage of each `emptyDir` of a pod. Walks their trees, so do not call it from async code.
    pub fn disk_usage(&self, pod: &Pod) -> BTreeMap<String, DiskUse> {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let on_disk = volumes.filter(|volume| volume.empty_dir.as_ref().is_some_and(|of| !in_memory(of)));
        let used = |volume: &Volume| {
            let path = self.places.disk.join(uid_of(pod)).join(&volume.name);
            Some((volume.name.clone(), tree::usage(&path).ok()?))
        };
        on_disk.filter_map(used).chain(self.anonymous_usage(uid_of(pod))).collect()
    }

    /// The directories and devices of a pod's claims. Omits those that the control plane does not return quickly.
    pub async fn claimed(&self, pod: &Pod) -> Claimed {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let claims = used::needed(pod).filter_map(|volume| {
            let device = self.drivers.found(pod, volume).filter(|mounted| mounted.is_block);
            Some((volume.name.clone(), claim_of(pod, volume)?, device))
        });
        let found = join_all(claims.map(|(volume, claim, device)| async move {
            if let Some(device) = device {
                return Some((volume, (claim, device.path)));
            }
            let found = self.control.claimed_volume(namespace, &claim).await.ok().flatten()?;
            // The kernel has the statistics of a mount point in memory, so they never wait for frozen I/O.
            let mount_point = replicated::directory(&found).and_then(|path| Some(path.parent()?.to_owned()));
            let made = mount_point.or_else(|| Some(provisioned::Directory::of(&found)?.path));
            let spec = found.spec.unwrap_or_default();
            // Other volumes are mounted only in the pod, or are just a part of the machine's disk.
            let own = block::path(&spec).filter(|_| spec.local.is_some() || is_block(spec.volume_mode.as_deref()));
            let path = made.or_else(|| own.map(Path::to_owned))?;
            Some((volume, (claim, path)))
        }));
        found.await.into_iter().flatten().collect()
    }

    /// Removes a pod's volumes and their content. The data of `hostPath` volumes and claims is kept. Failures are
    /// logged, and retried by [`Volumes::collect`].
    pub fn remove(&self, uid: &str) {
        self.places.remove(uid);
    }

    /// Removes the volumes of pods that are no longer assigned, and the in-memory directories of agents that no longer
    /// exist. Called when the agent starts; pods may be added concurrently.
    pub fn collect(&self, is_known: impl Fn(&str) -> bool) {
        let places = [&self.places.disk, self.places.secret()];
        for entry in places.into_iter().filter_map(|place| std::fs::read_dir(place).ok()).flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(REMOVED) {
                discard(&entry.path());
            } else if is_name_safe(&name) && entry.path().is_dir() && !is_known(&name) {
                self.remove(&name);
            }
        }
        memory::collect();
    }

    async fn ask(&self, pod: &Arc<Pod>, volume: &Volume) -> Asked {
        if let Some(projection) = Projection::of(volume) {
            return match self.inputs(pod, &projection).await {
                Err(Cause::ControlPlane(error)) if self.record_failed_call() && volume.name.starts_with(AUTOMATIC) => {
                    Asked::Later(error)
                }
                inputs => Asked::Projection(projection, inputs),
            };
        }
        let claim = claim_of(pod, volume);
        if claim.is_none() && volume.csi.is_none() {
            return Asked::Nothing;
        }
        if let Some(mounted) = self.drivers.found(pod, volume) {
            return Asked::Driver(Ok(mounted));
        }
        let Some(claim) = claim else { return Asked::Driver(Box::pin(self.drive(pod, volume)).await) };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let found = self.control.claimed_volume(namespace, &claim).await;
        if let Ok(Some(PersistentVolume { spec: Some(spec), .. })) = &found {
            if let Some(why) = block::misused(containers(pod), &volume.name, is_block(spec.volume_mode.as_deref())) {
                return Asked::Claim(Err(Cause::Invalid(why)));
            }
            if spec.csi.is_some() {
                return Asked::Driver(Box::pin(self.drive(pod, volume)).await);
            }
        }
        if let Some(path) = found.as_ref().ok().and_then(|found| replicated::directory(found.as_ref()?)) {
            let (claim, group) = (claim.clone(), fs_group(pod));
            if let Err(cause) = blocking(move || replicated::check(&path, claim, group)).await {
                return Asked::Claim(Err(cause));
            }
        }
        Asked::Claim(match found {
            Ok(found) => found.map(Box::new).ok_or(Cause::Claim(claim)),
            Err(error) => Err(error.into()),
        })
    }

    /// Mounts a volume through its CSI driver.
    async fn drive(&self, pod: &Pod, volume: &Volume) -> Result<csi::Mounted, Cause> {
        if !is_root() {
            return Err(Cause::Mount("CSI volumes require a node that runs as root".to_owned()));
        }
        self.drivers.mount(pod, volume).await
    }

    /// Records a failed call. Returns whether the control plane has been unreachable for [`UNREACHABLE_TIMEOUT`].
    fn record_failed_call(&self) -> bool {
        self.silent_since.lock().get_or_insert_with(Instant::now).elapsed() >= UNREACHABLE_TIMEOUT
    }

    /// Records a successful call. Volumes that need no call record nothing.
    fn record_successful_call(&self) {
        *self.silent_since.lock() = None;
    }

    async fn inputs(&self, pod: &Arc<Pod>, projection: &Projection) -> Result<Inputs, Cause> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let sources = try_join_all(projection.references().into_iter().map(|(kind, name)| async move {
            let source = self.control.source(kind, namespace, &name).await?;
            self.record_successful_call();
            Ok::<_, ControlPlaneError>(((kind, name), source))
        }));
        Ok((sources.await?.into_iter().collect(), self.tokens(pod, projection.tokens()).await?))
    }

    /// Returns a volume's tokens, and rotates those that are due. If that fails, a token that is still valid is used.
    async fn tokens(&self, pod: &Arc<Pod>, keys: Vec<TokenKey>) -> Result<BTreeMap<TokenKey, String>, Cause> {
        let (uid, now) = (uid_of(pod).to_owned(), Timestamp::now());
        let (kept, beginning) = (Tokens::read(&self.places.tokens(&uid)), self.beginning.lock().clone());
        let mut issued = Vec::new();
        let mut refused = None;
        for key in keys.iter().filter(|key| kept.is_due(key, now, beginning.as_deref())) {
            let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
            let request = PodTokenRequest {
                namespace: pod.metadata.namespace.clone().unwrap_or_default(),
                service_account: account.filter(|name| !name.is_empty()).unwrap_or_else(|| "default".to_owned()),
                pod: pod.metadata.name.clone().unwrap_or_default(),
                pod_uid: uid.clone(),
                audience: key.audience.clone(),
                expiration_seconds: key.expiration_seconds,
            };
            match self.control.service_account_token(request).await {
                Ok(token) => {
                    self.record_successful_call();
                    issued.push((key.clone(), token));
                }
                Err(error) => refused = Some(error),
            }
        }
        let mut current = kept.current(now);
        current.extend(issued.iter().map(|(key, issued)| (key.clone(), issued.token.clone())));
        if !issued.is_empty() {
            let places = self.places.clone();
            blocking(move || places.keep_tokens(&uid, issued, now)).await?;
        }
        match refused {
            Some(error) if keys.iter().any(|key| !current.contains_key(key)) => Err(error.into()),
            _ => Ok(current),
        }
    }
}

/// The provisioned volumes that are not yet marked as created, each with its claim.
fn unmarked(pod: &Pod, asked: &[Asked]) -> Vec<(String, String)> {
    let unmarked = used::needed(pod).zip(asked).filter(|(_, asked)| match asked {
        Asked::Claim(Ok(found)) => provisioned::Directory::of(found).is_some_and(|directory| !directory.is_made),
        _ => false,
    });
    unmarked.filter_map(|(volume, _)| Some((volume.name.clone(), claim_of(pod, volume)?))).collect()
}

/// Whether all these paths exist, as far as that can be determined.
pub async fn are_there(places: Vec<PathBuf>) -> bool {
    let is_gone = |place: &PathBuf| matches!(place.try_exists(), Ok(false));
    places.is_empty() || !blocking(move || places.iter().any(is_gone)).await
}

/// Whether this node has root privileges on the host.
fn is_root() -> bool {
    nix::unistd::geteuid().is_root() && !phalanx_sys::is_rootless()
}

fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn bytes(quantity: &str) -> Option<u64> {
    u64::try_from(Quantity::parse(quantity).ok()?.value()).ok()
}

fn in_memory(of: &EmptyDirVolumeSource) -> bool {
    of.medium.as_deref() == Some("Memory")
}

/// The prefix of directories that are being removed. No pod UID starts with it.
const REMOVED: &str = ".removed-";

/// The directories of all pods.
struct Places {
    agent: PathBuf,
    disk: PathBuf,
    secret: OnceLock<PathBuf>,
    /// Indexed by a hash of the pod's UID. They serialize writes to a pod's volumes with each other and with their
    /// removal.
    locks: [Mutex<()>; LOCKS],
}

impl Places {
    fn secret(&self) -> &PathBuf {
        self.secret.get_or_init(|| memory::directory(&self.agent))
    }

    fn tokens(&self, uid: &str) -> PathBuf {
        self.secret().join(uid).join(TOKENS)
    }

    fn lock(&self, uid: &str) -> parking_lot::MutexGuard<'_, ()> {
        let number = uid.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(usize::from(byte)));
        self.locks[number % LOCKS].lock()
    }

    fn is_prepared(&self, uid: &str) -> bool {
        self.disk.join(uid).is_dir()
    }

    /// Creates the pod's directory. From then on, the pod needs cleanup.
    fn begin(&self, uid: &str) -> Result<(), Cause> {
        let _lock = self.lock(uid);
        let home = self.disk.join(uid);
        if !is_name_safe(uid) {
            return Err(Cause::Invalid(format!("{uid:?} is not a valid pod UID")));
        }
        directory(&home, POD_MODE, None).map_err(Cause::io(&home))
    }

    fn make(
        &self,
        pod: &Pod,
        facts: &NodeFacts,
        asked: Vec<Asked>,
        files: &PodFiles,
    ) -> Result<PodVolumes, VolumeError> {
        let _lock = self.lock(uid_of(pod));
        let home = self.disk.join(uid_of(pod));
        let failed = |volume: &str| {
            let volume = volume.to_owned();
            move |cause| VolumeError::SetUp { volume, cause }
        };
        let etc = pod_files(&home.join(ETC), files).map_err(failed(ETC))?;
        let mut made = BTreeMap::new();
        for (volume, asked) in used::needed(pod).zip(asked) {
            if !is_name_safe(&volume.name) {
                return Err(failed(&volume.name)(Cause::Invalid("invalid volume name".to_owned())));
            }
            let mut one = self.make_one(pod, facts, volume, asked, &home).map_err(failed(&volume.name))?;
            if matches!(one.inside, Some(Inside::Nfs(_))) && !used::from_the_start(pod, &volume.name) {
                one.inside = Some(Inside::LateNfs);
            }
            made.insert(volume.name.clone(), one);
        }
        self.link(pod, made.values().map(|volume| volume.path.as_path()));
        Ok(PodVolumes::new(made, etc))
    }

    fn make_one(
        &self,
        pod: &Pod,
        facts: &NodeFacts,
        volume: &Volume,
        asked: Asked,
        home: &Path,
    ) -> Result<Made, Cause> {
        let host = |path: &str, type_: &str, read_only: bool| {
            node_paths::machine(Path::new(path), type_).map(|made| Made { read_only, ..made })
        };
        match asked {
            Asked::Projection(projection, inputs) => {
                let path = self.project(pod, facts, &volume.name, &projection, inputs)?;
                return Ok(Made::at(path, true));
            }
            Asked::Later(_) => {
                let path = self.secret_home(uid_of(pod))?.join(&volume.name);
                if atomic::is_new(&path) {
                    directory(&path, atomic::DIRECTORY_MODE, None).map_err(Cause::io(&path))?;
                    atomic::write(&path, &atomic::Files::new(), fs_group(pod)).map_err(Cause::io(&path))?;
                }
                return Ok(Made::at(path, true));
            }
            Asked::Claim(found) => {
                let found = found?;
                let provisioned = provisioned::Directory::of(&found);
                let replicated = replicated::directory(&found);
                let options = mount_options::of(&found)?;
                let spec = found.spec.unwrap_or_default();
                let claim = volume.persistent_volume_claim.as_ref();
                let read_only =
                    claim.and_then(|claim| claim.read_only) == Some(true) || mount_options::has(&options, "ro");
                if let Some(path) = replicated {
                    return Ok(Made { is_persistent: true, ..Made::at(path, read_only) });
                }
                if let Some(directory) = provisioned {
                    provisioned::mark(&self.agent).map_err(Cause::io(&self.agent))?;
                    if directory.is_missing().map_err(Cause::io(&directory.path))? {
                        let claim = claim_of(pod, volume).unwrap_or_default();
                        return Err(Cause::NotHere { claim, path: directory.path });
                    }
                    let is_limited = directory.make(fs_group(pod)).map_err(Cause::io(&directory.path))?;
                    let made = Made::at(directory.path, read_only);
                    return Ok(Made { is_unlimited: !is_limited, is_persistent: true, ..made });
                }
                if is_block(spec.volume_mode.as_deref()) {
                    return Ok(Made { is_block: true, ..Made::at(block::find(&spec)?, read_only) });
                }
                return match (&spec.local, &spec.host_path) {
                    (Some(local), _) => {
                        let made = host(&local.path, "Directory", read_only)?;
                        if let Some(group) = fs_group(pod).filter(|_| !read_only) {
                            tree::give(&made.path, group, always_applies_fs_group(pod))
                                .map_err(Cause::io(&made.path))?;
                        }
                        Ok(made)
                    }
                    (_, Some(of)) => host(&of.path, of.type_.as_deref().unwrap_or_default(), read_only),
                    _ => match &spec.nfs {
                        Some(of) => nfs::mount_point(volume, of, read_only, options, home),
                        None => Err(Cause::Unsupported("of its PersistentVolume")),
                    },
                };
            }
            Asked::Driver(mounted) => {
                let csi::Mounted { path, read_only, is_block, group } = mounted?;
                if let Some(group) = group {
                    tree::give(&path, group, always_applies_fs_group(pod)).map_err(Cause::io(&path))?;
                }
                return Ok(Made { is_block, ..Made::at(path, read_only) });
            }
            Asked::Nothing => {}
        }
        if let Some(of) = &volume.host_path {
            return self.host_volume(Path::new(&of.path), of.type_.as_deref().unwrap_or_default());
        }
        if let Some(of) = &volume.nfs {
            return nfs::mount_point(volume, of, false, Vec::new(), home);
        }
        if let Some(of) = &volume.image {
            let path = home.join(&volume.name);
            let image = WantedImage { name: of.reference.clone().unwrap_or_default(), policy: of.pull_policy.clone() };
            return Ok(Made { image: Some(image), ..Made::at(path, true) });
        }
        let Some(of) = &volume.empty_dir else { return Err(Cause::Unsupported(kind(volume))) };
        let (path, group) = (home.join(&volume.name), fs_group(pod));
        let mode = EMPTY_DIR_MODE | group.map_or(0, |_| SET_GID);
        match of.medium.as_deref().unwrap_or_default() {
            "" => {
                directory(&path, mode, group).map_err(Cause::io(&path))?;
                Ok(Made { is_empty_dir: true, ..Made::at(path, false) })
            }
            "Memory" => {
                directory(&path, POD_MODE, None).map_err(Cause::io(&path))?;
                let mode = mode | 0o1000; // a kubelet leaves a tmpfs its sticky bit
                let tmpfs = Tmpfs { path: path.clone(), size_bytes: memory_limit(pod, facts, of), mode, gid: group };
                Ok(Made { is_empty_dir: true, inside: Some(Inside::Memory(tmpfs)), ..Made::at(path, false) })
            }
            _ => Err(Cause::Unsupported("emptyDir on huge pages")),
        }
    }

    /// Writes the files of a volume and returns its location.
    fn project(
        &self,
        pod: &Pod,
        facts: &NodeFacts,
        volume: &str,
        projection: &Projection,
        inputs: Result<Inputs, Cause>,
    ) -> Result<PathBuf, Cause> {
        let home = match projection.is_secret() {
            true => self.secret_home(uid_of(pod))?,
            false => self.disk.join(uid_of(pod)),
        };
        let path = home.join(volume);
        let (sources, tokens) = match inputs {
            Err(Cause::ControlPlane(error)) if atomic::is_written(&path) => {
                tracing::debug!(%error, volume, pod = uid_of(pod), "cannot update a volume; keeping its content");
                return Ok(path);
            }
            inputs => inputs?,
        };
        let files = projection.files(pod, facts, &sources, &tokens)?;
        if projection.is_secret() {
            memory::check_space(&home, &path, &files).map_err(Cause::io(&path))?;
        }
        directory(&path, atomic::DIRECTORY_MODE, None).map_err(Cause::io(&path))?;
        owners::write(pod, volume, &path, files).map_err(Cause::io(&path))?;
        atomic::make_mount_points(&path, &mounts::nested(pod, volume)).map_err(Cause::io(&path))?;
        Ok(path)
    }

    fn secret_home(&self, uid: &str) -> Result<PathBuf, Cause> {
        let home = self.secret().join(uid);
        let made = memory::make(self.secret(), &self.agent).and_then(|()| directory(&home, POD_MODE, None));
        made.map_err(Cause::io(&home))?;
        Ok(home)
    }

    fn keep_tokens(
        &self,
        uid: &str,
        issued: Vec<(TokenKey, super::control_plane::IssuedToken)>,
        now: Timestamp,
    ) -> Result<(), Cause> {
        let _lock = self.lock(uid);
        if !self.is_prepared(uid) {
            return Ok(());
        }
        let path = self.secret_home(uid)?.join(TOKENS);
        let mut tokens = Tokens::read(&path);
        for (key, issued) in issued {
            tokens.put(key, issued, now);
        }
        let written =
            serde_json::to_vec(&tokens).map_err(io::Error::from).and_then(|bytes| replace(&path, &bytes, false));
        written.map_err(Cause::io(&path))
    }

    fn remove(&self, uid: &str) {
        let mut gone = Vec::new();
        {
            let _lock = self.lock(uid);
            self.unlink(uid);
            for place in [&self.disk, self.secret()] {
                // Rename it first, because the removal may take long.
                let (from, to) = (place.join(uid), place.join(format!("{REMOVED}{uid}")));
                discard(&to);
                match std::fs::rename(&from, &to) {
                    Ok(()) => gone.push(to),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => {
                        tracing::warn!(dir = %from.display(), %error, "cannot remove the volumes of a pod");
                    }
                }
            }
        }
        gone.iter().for_each(|tree| discard(tree));
    }
}

fn discard(path: &Path) {
    if let Err(error) = leftovers::remove(path) {
        tracing::warn!(dir = %path.display(), %error, "cannot remove a volume");
    }
}

/// Creates a directory. An existing one is left unchanged.
fn directory(path: &Path, mode: u32, group: Option<u32>) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    if group.is_some() {
        chown(path, None, group)?;
    }
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
}

/// Writes the pod's `/etc` files, and returns their host and container paths.
fn pod_files(etc: &Path, files: &PodFiles) -> Result<Vec<(PathBuf, &'static str)>, Cause> {
    directory(etc, POD_MODE, None).map_err(Cause::io(etc))?;
    let mut made = Vec::new();
    for (name, text, inside) in [
        ("hosts", &files.hosts, "/etc/hosts"),
        ("hostname", &files.hostname, "/etc/hostname"),
        ("resolv.conf", &files.resolv_conf, "/etc/resolv.conf"),
    ] {
        let Some(text) = text else { continue };
        let path = etc.join(name);
        // A container may have modified the file. One that starts now gets a fresh copy.
        if std::fs::read(&path).ok().as_deref() != Some(text.as_bytes()) {
            replace(&path, text.as_bytes(), false).map_err(Cause::io(&path))?;
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).map_err(Cause::io(&path))?;
        }
        made.push((path, inside));
    }
    Ok(made)
}

/// Whether `fsGroupChangePolicy` requires changing ownership even if the volume's root already matches.
fn always_applies_fs_group(pod: &Pod) -> bool {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    context.and_then(|context| context.fs_group_change_policy.as_deref()) != Some("OnRootMismatch")
}

/// The field name of an unsupported volume type.
fn kind(volume: &Volume) -> &'static str {
    let known =
        [(volume.ephemeral.is_some(), "ephemeral"), (volume.iscsi.is_some(), "iscsi"), (volume.fc.is_some(), "fc")];
    known.into_iter().find_map(|(is, name)| is.then_some(name)).unwrap_or("that the pod specifies")
}
