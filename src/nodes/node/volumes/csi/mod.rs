//! Mounts volumes through Container Storage Interface (CSI) drivers, usually DaemonSets with `node-driver-registrar`.
//!
//! ```text
//!   socket in `plugins_registry` ──▶ NodeGetInfo ──▶ the node's CSINode, labels and annotation      (`follow`, every ten seconds)
//!   pod ──▶ attached? ──▶ NodeStageVolume, once for the node ──▶ NodePublishVolume ──▶ containers    (`mount`)
//!   the pod has stopped ──▶ NodeUnpublishVolume ──▶ after the last pod NodeUnstageVolume  (`release`)
//! ```
//! For a block volume, the driver publishes a device node, or a file with the device mounted on it. Each mount is
//! recorded in the agent's directory (`storage/POD/VOLUME`) before the driver is called, so that a later agent can undo
//! it.
//!
//! Drivers use the kubelet's paths, which their manifests hard-code, so only one node per machine can use drivers. A
//! driver's mounts propagate to the host (`Bidirectional`), and from there to pod sandboxes. Must never remove a
//! non-empty directory, because it may be a volume.
mod calls;
mod order;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::sync::{Mutex, Notify, watch};

use self::calls::Capabilities;
use self::order::{Order, hash, order};
use super::Cause;
use super::kernel::is_mount;
use crate::ControlPlane;
use crate::devices::{driver, sockets_in};
use crate::disk::{Assignments, is_name_safe, replace};
use phalanx_agent_api::storage::{DrivenVolume, StorageDriver, VolumeOf, volume_name};
use phalanx_pods::volumes::{capacity, claim_of};
use phalanx_runtime::blocking::{Turn, blocking_under};

/// The kubelet's root directory, which drivers expect.
pub const KUBELET: &str = "/var/lib/kubelet";
/// The plugin registration directory, relative to [`KUBELET`].
const REGISTRY: &str = "plugins_registry";
/// The directory of staged volumes and block devices, relative to [`KUBELET`].
const PLUGIN: &str = "plugins/kubernetes.io/csi";
/// The directory of mount records in the agent's directory: one directory per pod, one file per volume.
const STORAGE: &str = "storage";
/// The plugin type of CSI drivers.
const KIND: &str = "CSIPlugin";
/// The file next to each mount that describes it, for drivers and administrators.
const VOLUME_DATA_FILE: &str = "vol_data.json";
const DIRECTORY_MODE: u32 = 0o750;
/// The number of locks. Calls for volumes that share a lock are serialized.
const LOCK_COUNT: usize = 16;
/// How long to wait for a volume to be attached before reporting an error, and the polling interval.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(20);
const ATTACH_POLL: Duration = Duration::from_millis(500);
/// How long a stopping node waits for a pod's volumes to be released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Volumes are checked for expansion and republishing once in this many rounds.
const ROUNDS_PER_REFRESH: u64 = 6;

/// The persisted record of a pod's CSI volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
struct Kept {
    of: VolumeOf,
    driver: String,
    handle: String,
    /// See [`Order::name`].
    name: String,
    is_claimed: bool,
    /// Whether it is a raw block volume.
    is_block: bool,
    is_staged: bool,
    /// False while it is being mounted.
    is_mounted: bool,
    /// Whether the driver sets `requiresRepublish`.
    republish: bool,
    /// See [`Mounted::group`].
    group: Option<u32>,
    /// The volume's capacity at the last mount or successful expansion.
    bytes: i64,
}

impl Kept {
    /// The staging path. It is a directory, even for a block volume.
    fn staging(&self, kubelet: &Path) -> PathBuf {
        let plugin = kubelet.join(PLUGIN);
        match self.is_block {
            true => plugin.join("volumeDevices/staging").join(&self.name),
            false => plugin.join(&self.driver).join(hash(&self.handle)).join("globalmount"),
        }
    }

    /// The publish path: a directory, or the device itself.
    fn target(&self, kubelet: &Path) -> PathBuf {
        let (uid, name) = (&self.of.uid, &self.name);
        match self.is_block {
            true => kubelet.join(PLUGIN).join("volumeDevices/publish").join(name).join(uid),
            false => kubelet.join("pods").join(uid).join("volumes/kubernetes.io~csi").join(name).join("mount"),
        }
    }
}

/// The mount records by pod UID and volume name.
type AllKept = BTreeMap<String, BTreeMap<String, Kept>>;

/// A volume that a driver has mounted on this machine.
#[derive(Debug)]
pub(super) struct Mounted {
    pub path: PathBuf,
    pub read_only: bool,
    /// See [`Kept::is_block`].
    pub is_block: bool,
    /// The `fsGroup` that the agent must apply to the files.
    pub group: Option<u32>,
}

/// The CSI drivers of this node and their mounts.
pub struct Drivers {
    dir: PathBuf,
    kubelet: PathBuf,
    control: Arc<dyn ControlPlane>,
    /// A copy of the records on disk, so that pods without CSI volumes cause no disk reads.
    kept: Arc<parking_lot::Mutex<AllKept>>,
    released: Notify,
    /// Locks, indexed by a hash of the volume handle.
    turns: [Arc<Mutex<()>>; LOCK_COUNT],
}

/// For each registration socket: its modification time, and its driver if it is a CSI driver.
type Registered = HashMap<PathBuf, (Option<SystemTime>, Option<StorageDriver>)>;

impl Drivers {
    /// `root`: the agent's directory.
    pub fn new(root: &Path, kubelet: PathBuf, control: Arc<dyn ControlPlane>) -> Drivers {
        let dir = root.join(STORAGE);
        let kept = Arc::new(parking_lot::Mutex::new(read(&dir)));
        Drivers { dir, kubelet, control, kept, released: Notify::new(), turns: Default::default() }
    }

    async fn turn(&self, handle: &str) -> Turn {
        let number = handle.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(usize::from(byte)));
        Arc::new(self.turns[number % LOCK_COUNT].clone().lock_owned().await)
    }

    fn sockets(&self) -> Vec<PathBuf> {
        sockets_in(&self.kubelet.join(REGISTRY))
    }

    /// Returns the socket of a driver's CSI service.
    async fn endpoint(&self, name: &str) -> Result<PathBuf, String> {
        let found = driver::find(self.sockets(), KIND, name).await;
        let endpoint = found.map(|(socket, plugin)| endpoint_of(&plugin, &socket));
        endpoint.ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    fn kept(&self, uid: &str, volume: &str) -> Option<Kept> {
        self.kept.lock().get(uid)?.get(volume).cloned()
    }

    /// Records a mount on disk, and then in memory.
    async fn keep(&self, kept: &Kept, turn: &Turn) -> io::Result<()> {
        let dir = self.dir.join(&kept.of.uid);
        let all = self.kept.clone();
        let kept = kept.clone();
        let write = move || {
            std::fs::create_dir_all(&dir)?;
            replace(&dir.join(&kept.of.volume), &serde_json::to_vec(&kept)?, false)?;
            all.lock().entry(kept.of.uid.clone()).or_default().insert(kept.of.volume.clone(), kept);
            Ok(())
        };
        blocking_under(turn, write).await
    }

    /// Removes the record of a mount from the disk, and then from memory.
    async fn forget(&self, uid: &str, volume: String, turn: &Turn) -> io::Result<()> {
        let file = self.dir.join(uid).join(&volume);
        let all = self.kept.clone();
        let uid = uid.to_owned();
        let remove = move || {
            match std::fs::remove_file(file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            if let Some(left) = all.lock().get_mut(&uid) {
                left.remove(&volume);
            }
            Ok(())
        };
        blocking_under(turn, remove).await
    }

    fn all(&self) -> Vec<Kept> {
        self.kept.lock().values().flat_map(BTreeMap::values).cloned().collect()
    }

    /// The value of the node's `volumesInUse`. These volumes must not be detached.
    pub fn in_use(&self) -> Option<Vec<String>> {
        let all = self.kept.lock();
        let claimed = all.values().flat_map(BTreeMap::values).filter(|kept| kept.is_claimed);
        let used: BTreeSet<String> = claimed.map(|kept| volume_name(&kept.driver, &kept.handle)).collect();
        (!used.is_empty()).then(|| used.into_iter().collect())
    }

    /// Whether a pod provides a driver while volumes are mounted, so that it is needed to unmount them.
    pub fn need(&self, pod: &Pod) -> bool {
        let registry = self.kubelet.join(REGISTRY);
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut paths = volumes.filter_map(|volume| volume.host_path.as_ref()).map(|of| Path::new(&of.path));
        paths.any(|path| path == registry) && !self.kept.lock().is_empty()
    }

    /// Resolves when a pod has released its volumes, which another node may be waiting for.
    pub async fn released(&self) {
        self.released.notified().await;
    }

    /// Returns a volume that an earlier agent mounted and that is still mounted. Calls no driver.
    pub(super) fn found(&self, pod: &Pod, volume: &Volume) -> Option<Mounted> {
        let kept = self.kept(pod.metadata.uid.as_deref()?, &volume.name)?;
        let path = kept.target(&self.kubelet);
        let claim = volume.persistent_volume_claim.as_ref();
        let read_only = [claim.and_then(|of| of.read_only), volume.csi.as_ref().and_then(|of| of.read_only)];
        let is_there = kept.is_mounted && is_mount(&path);
        let (read_only, is_block) = (read_only.contains(&Some(true)), kept.is_block);
        is_there.then_some(Mounted { path, read_only, is_block, group: kept.group })
    }

    /// Waits until a pod's volume is attached, and mounts it. Idempotent.
    pub(super) async fn mount(&self, pod: &Pod, volume: &Volume) -> Result<Mounted, Cause> {
        let text = |of: &Option<String>| of.clone().unwrap_or_default();
        let meta = &pod.metadata;
        let (uid, volume_in_pod) = (text(&meta.uid), volume.name.clone());
        if !is_name_safe(&uid) || !is_name_safe(&volume_in_pod) {
            return Err(Cause::Invalid("invalid volume name".to_owned()));
        }
        let of = VolumeOf { namespace: text(&meta.namespace), pod: text(&meta.name), uid, volume: volume_in_pod };
        let found = self.attached(&of).await?;
        let mounted = self.mount_found(pod, volume, of, &found).await;
        mounted.map_err(|why| Cause::Driver { driver: found.driver, why })
    }

    async fn attached(&self, of: &VolumeOf) -> Result<DrivenVolume, Cause> {
        let asked = Instant::now();
        loop {
            let found = self.control.driven_volume(of).await.map_err(|error| Cause::Invalid(error.to_string()))?;
            match &found.waits {
                None => return Ok(found),
                Some(why) if asked.elapsed() >= ATTACH_TIMEOUT => return Err(Cause::Invalid(why.clone())),
                Some(_) => tokio::time::sleep(ATTACH_POLL).await,
            }
        }
    }

    async fn mount_found(
        &self,
        pod: &Pod,
        volume: &Volume,
        of: VolumeOf,
        found: &DrivenVolume,
    ) -> Result<Mounted, String> {
        let socket = self.endpoint(&found.driver).await?;
        let capabilities = calls::capabilities(&socket).await?;
        let order = order(pod, volume, found, capabilities)?;
        if !is_name_safe(&order.driver) || !is_name_safe(&order.name) {
            return Err(format!("{:?} is not a valid volume name", order.name));
        }
        let turn = self.turn(&order.for_pod.handle).await;
        let mut kept = Kept {
            of,
            driver: order.driver.clone(),
            handle: order.for_pod.handle.clone(),
            name: order.name.clone(),
            is_claimed: order.is_claimed,
            is_block: order.is_block,
            is_staged: order.is_claimed && capabilities.stages,
            is_mounted: false,
            republish: found.about.as_ref().is_some_and(|about| about.requires_republish == Some(true)),
            group: order.group,
            bytes: 0,
        };
        // Record the mount first, so that it is undone even if the agent crashes now.
        self.keep(&kept, &turn).await.map_err(|error| error.to_string())?;
        let path = self.publish(&socket, &order, &kept, found).await?;
        self.expand(&socket, &order, &mut kept, found, capabilities).await;
        kept.is_mounted = true;
        self.keep(&kept, &turn).await.map_err(|error| error.to_string())?;
        Ok(Mounted { path, read_only: order.read_only, is_block: order.is_block, group: order.group })
    }

    async fn publish(
        &self,
        socket: &Path,
        order: &Order,
        kept: &Kept,
        found: &DrivenVolume,
    ) -> Result<PathBuf, String> {
        let (target, staging) = (kept.target(&self.kubelet), kept.staging(&self.kubelet));
        if kept.is_staged {
            make(&staging).and_then(|()| write_volume_data(&staging, kept)).map_err(|error| error.to_string())?;
            calls::stage(socket, &order.for_node, &staging, &found.stage_secrets).await?;
        }
        // The driver creates the last path component.
        let parent = target.parent().unwrap_or(&target);
        make(parent).and_then(|()| write_volume_data(&target, kept)).map_err(|error| error.to_string())?;
        let staging = kept.is_staged.then_some(&*staging);
        calls::publish(socket, &order.for_pod, staging, &target, order.read_only, &order.secrets).await?;
        Ok(target)
    }

    /// Asks the driver to grow the file system to the volume's current size. A failure is retried later, and the volume
    /// stays usable.
    async fn expand(
        &self,
        socket: &Path,
        order: &Order,
        kept: &mut Kept,
        found: &DrivenVolume,
        capabilities: Capabilities,
    ) {
        let held = found.volume.as_ref().map_or(0, capacity);
        // Another node that mounts the volume may have reported the expansion first.
        let more = u64::try_from(held).ok().filter(|_| kept.bytes > 0 && held > kept.bytes);
        let Some(bytes) = found.grown_bytes.or(more).filter(|_| kept.is_claimed) else {
            kept.bytes = held;
            return;
        };
        let (target, staging) = (kept.target(&self.kubelet), kept.staging(&self.kubelet));
        let staging = kept.is_staged.then_some(&*staging);
        let expanded = match capabilities.expands {
            true => calls::expand(socket, &order.for_node, staging, &target, bytes, &found.expand_secrets).await,
            false => Ok(()),
        };
        let recorded = match expanded {
            Ok(()) => self.control.volume_expanded(&kept.of).await.map_err(|error| error.to_string()),
            Err(why) => Err(why),
        };
        match recorded {
            Ok(()) => kept.bytes = held,
            Err(why) => {
                tracing::warn!(volume = kept.name, driver = kept.driver, %why, "cannot expand a volume; retrying")
            }
        }
    }

    /// Unmounts the volumes of a stopped pod.
    ///
    /// # Errors
    /// A driver failed or is unavailable. The caller should retry.
    pub async fn release(&self, uid: &str) -> Result<(), String> {
        let Some(volumes) = self.kept.lock().get(uid).cloned() else { return Ok(()) };
        let dir = self.dir.join(uid);
        for (volume, kept) in volumes {
            // Hold the lock until the record is removed, so that one of two concurrent pods sees that it is the last.
            let turn = self.turn(&kept.handle).await;
            if self.kept(uid, &volume).is_none() {
                // Another task released it meanwhile.
                continue;
            }
            if !kept.driver.is_empty() {
                let undone = self.undo(&kept).await;
                undone.map_err(|why| format!("CSI driver {}: {why}", kept.driver))?;
            }
            self.forget(uid, volume, &turn).await.map_err(|error| error.to_string())?;
        }
        let mut all = self.kept.lock();
        if all.get(uid).is_some_and(BTreeMap::is_empty) {
            all.remove(uid);
            let _ = std::fs::remove_dir(&dir);
            self.released.notify_one();
        }
        Ok(())
    }

    /// Unmounts the volumes of all pods when the node stops, because another node may need them. Volumes that take
    /// longer than `RELEASE_TIMEOUT` are left to the next agent.
    pub async fn release_all(&self) {
        let pods: Vec<String> = self.kept.lock().keys().cloned().collect();
        let each = pods.iter().map(|uid| async move {
            let released = tokio::time::timeout(RELEASE_TIMEOUT, self.release(uid)).await;
            let why = released.unwrap_or_else(|_| Err("the driver timed out".to_owned())).err();
            if let Some(why) = why {
                tracing::warn!(pod = &**uid, %why, "the volumes of a pod stay mounted until this node starts again");
            }
        });
        join_all(each).await;
    }

    async fn undo(&self, kept: &Kept) -> Result<(), String> {
        let socket = self.endpoint(&kept.driver).await?;
        let target = kept.target(&self.kubelet);
        calls::unpublish(&socket, &kept.handle, &target).await?;
        clear(&target);
        let is_same = |other: &Kept| other.driver == kept.driver && other.handle == kept.handle && other.of != kept.of;
        if kept.is_staged && !self.all().iter().any(is_same) {
            let staging = kept.staging(&self.kubelet);
            calls::unstage(&socket, &kept.handle, &staging).await?;
            clear(&staging);
        }
        Ok(())
    }

    /// Reports the drivers to the control plane, and then notifies new drivers that they are registered.
    async fn register_drivers(&self, known: &mut Registered, reported: &mut Option<BTreeSet<StorageDriver>>) {
        let there = self.sockets();
        known.retain(|socket, _| there.contains(socket));
        let mut new = Vec::new();
        for socket in there {
            let made = socket.metadata().and_then(|about| about.modified()).ok();
            if known.get(&socket).is_some_and(|(at, _)| *at == made) {
                continue;
            }
            let Ok(plugin) = driver::info(&socket).await else { continue };
            if plugin.kind != KIND {
                known.insert(socket, (made, None));
                continue;
            }
            match calls::info(&endpoint_of(&plugin, &socket), &plugin.name).await {
                Ok(driver) => {
                    known.insert(socket.clone(), (made, Some(driver)));
                    new.push(socket);
                }
                Err(why) => {
                    tracing::warn!(driver = plugin.name, %why, "NodeGetInfo of a CSI driver failed; retrying");
                    driver::reject(&socket, &format!("NodeGetInfo: {why}")).await;
                }
            }
        }
        let drivers: BTreeSet<StorageDriver> = known.values().filter_map(|(_, driver)| driver.clone()).collect();
        if reported.as_ref() != Some(&drivers) {
            if let Err(error) = self.control.storage_drivers(drivers.iter().cloned().collect()).await {
                // This is expected until the node has registered.
                tracing::debug!(%error, "cannot report the CSI drivers of this node; retrying");
                new.iter().for_each(|socket| drop(known.remove(socket)));
                return;
            }
            *reported = Some(drivers);
        }
        for socket in new {
            if driver::accept(&socket).await.is_err() {
                known.remove(&socket);
            }
        }
    }

    /// Expands volumes that have grown, and republishes those whose driver requires it (for new tokens, for example).
    async fn maintain(&self, assignments: &Assignments) {
        for kept in self.all().into_iter().filter(|kept| kept.is_mounted && (kept.is_claimed || kept.republish)) {
            let Some(known) = assignments.find(&kept.of.uid) else { continue };
            let mut volumes = known.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
            let Some(volume) = volumes.find(|volume| volume.name == kept.of.volume) else { continue };
            if !kept.republish && !self.has_grown(&known.pod, volume, &kept).await {
                continue;
            }
            let Ok(found) = self.control.driven_volume(&kept.of).await else { continue };
            if let Err(why) = self.renew(&known.pod, volume, &kept, &found).await {
                tracing::warn!(volume = kept.name, driver = kept.driver, %why, "cannot expand or republish a mounted volume");
            }
        }
    }

    /// Whether a volume is larger than its file system. This runs for every volume, so it fetches no secrets.
    async fn has_grown(&self, pod: &Pod, volume: &Volume, kept: &Kept) -> bool {
        let Some(claim) = claim_of(pod, volume) else { return false };
        let found = self.control.claimed_volume(&kept.of.namespace, &claim).await;
        found.ok().flatten().is_some_and(|found| capacity(&found) > kept.bytes)
    }

    async fn renew(&self, pod: &Pod, volume: &Volume, kept: &Kept, found: &DrivenVolume) -> Result<(), String> {
        let socket = self.endpoint(&kept.driver).await?;
        let capabilities = calls::capabilities(&socket).await?;
        let order = order(pod, volume, found, capabilities)?;
        let turn = self.turn(&kept.handle).await;
        if self.kept(&kept.of.uid, &kept.of.volume).as_ref() != Some(kept) {
            // The pod has ended meanwhile.
            return Ok(());
        }
        if kept.republish {
            let (target, staging) = (kept.target(&self.kubelet), kept.staging(&self.kubelet));
            let staging = kept.is_staged.then_some(&*staging);
            calls::publish(&socket, &order.for_pod, staging, &target, order.read_only, &order.secrets).await?;
        }
        let mut now = kept.clone();
        self.expand(&socket, &order, &mut now, found, capabilities).await;
        if now != *kept {
            self.keep(&now, &turn).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Whether there are no plugins and no mounts.
    fn is_idle(&self, reported: Option<&BTreeSet<StorageDriver>>) -> bool {
        reported.is_some_and(BTreeSet::is_empty) && self.kept.lock().is_empty() && self.sockets().is_empty()
    }
}

/// Registers drivers, releases the volumes of ended pods, and refreshes mounted volumes. When idle, it sleeps until
/// `some_plugin` reports a plugin socket.
pub async fn follow(
    drivers: &Drivers,
    assignments: &Assignments,
    mut some_plugin: watch::Receiver<bool>,
    round: Duration,
) {
    let (mut known, mut reported) = (Registered::new(), None);
    for round_number in 1..=u64::MAX {
        drivers.register_drivers(&mut known, &mut reported).await;
        let pods: Vec<String> = drivers.kept.lock().keys().cloned().collect();
        for uid in pods.into_iter().filter(|uid| assignments.is_over(uid)) {
            if let Err(why) = drivers.release(&uid).await {
                tracing::debug!(pod = &*uid, %why, "cannot unmount the volumes of a pod that has ended; retrying");
            }
        }
        if round_number.is_multiple_of(ROUNDS_PER_REFRESH) {
            drivers.maintain(assignments).await;
            // Report the drivers again, in case the Node was deleted and recreated without them.
            reported = reported.filter(BTreeSet::is_empty);
        }
        tokio::time::sleep(round).await;
        if drivers.is_idle(reported.as_ref()) {
            drop(some_plugin.wait_for(|some| *some).await);
        }
    }
}

/// The staging and publish paths in an agent's mount records.
pub(super) fn places(agent: &Path, kubelet: &Path) -> Vec<PathBuf> {
    let all = read(&agent.join(STORAGE));
    let driven = all.values().flat_map(BTreeMap::values).filter(|kept| !kept.driver.is_empty());
    let mut places = Vec::new();
    for kept in driven {
        places.push(kept.target(kubelet));
        places.extend(kept.is_staged.then(|| kept.staging(kubelet)));
    }
    places
}

/// Reads the records of an earlier agent. An unreadable one is dropped when its pod ends.
fn read(dir: &Path) -> AllKept {
    let kept = |file: &Path| -> Option<Kept> { serde_json::from_slice(&std::fs::read(file).ok()?).ok() };
    let of_pod = |uid: &String| -> BTreeMap<String, Kept> {
        let pod = dir.join(uid);
        let volumes = names(&pod).into_iter();
        volumes.map(|volume| (volume.clone(), kept(&pod.join(volume)).unwrap_or_default())).collect()
    };
    names(dir).into_iter().map(|uid| (uid.clone(), of_pod(&uid))).collect()
}

fn endpoint_of(plugin: &driver::Plugin, socket: &Path) -> PathBuf {
    if plugin.endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(&plugin.endpoint) }
}

fn names(dir: &Path) -> Vec<String> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().into_string().ok()).filter(|name| is_name_safe(name)).collect()
}

fn make(dir: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(dir)
}

/// Writes `vol_data.json` next to a mount. Block volumes have none: their directory is shared with other pods, and
/// nothing reads it there.
fn write_volume_data(mount: &Path, kept: &Kept) -> io::Result<()> {
    if kept.is_block {
        return Ok(());
    }
    let lives = if kept.is_claimed { "Persistent" } else { "Ephemeral" };
    let about = serde_json::json!({
        "driverName": kept.driver, "volumeHandle": kept.handle, "specVolID": kept.name, "volumeLifecycleMode": lives,
    });
    replace(&mount.with_file_name(VOLUME_DATA_FILE), about.to_string().as_bytes(), false)
}

/// Cleans up after an unmount. Removes only empty directories, and the empty file that a driver leaves in place of a
/// device.
fn clear(mount: &Path) {
    if is_mount(mount) {
        return;
    }
    let _ = match std::fs::symlink_metadata(mount) {
        Ok(found) if !found.is_dir() && found.len() == 0 => std::fs::remove_file(mount),
        _ => std::fs::remove_dir(mount),
    };
    let _ = std::fs::remove_file(mount.with_file_name(VOLUME_DATA_FILE));
    // Remove the volume's and the pod's directories as far as they are empty.
    for dir in mount.ancestors().skip(1).take(4) {
        if std::fs::remove_dir(dir).is_err() {
            return;
        }
    }
}
