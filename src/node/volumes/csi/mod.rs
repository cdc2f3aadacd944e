//! Volumes that drivers mount: programs of others that speak the Container Storage Interface, mostly a DaemonSet with `node-driver-registrar`.
//!
//! ```text
//!   socket in `plugins_registry` ──▶ NodeGetInfo ──▶ the node's CSINode, labels and annotation      (`follow`, every ten seconds)
//!   pod ──▶ attached? ──▶ NodeStageVolume, once for the node ──▶ NodePublishVolume ──▶ containers    (`mount`)
//!   nothing of the pod runs any more ──▶ NodeUnpublishVolume ──▶ after the last pod NodeUnstageVolume  (`release`)
//! ```
//! For a volume that is a block device, what a driver publishes is the device's node, or a file that it is mounted on.
//! What is mounted is written down below the agent's directory (`storage/POD/VOLUME`) before a driver is asked, so that a later agent has it undone.
//! Drivers see the paths of a kubelet, for their manifests name these: so a machine where several nodes run has drivers for one of them at most. A
//! driver's container shares its mounts with the machine (`Bidirectional`), and a pod's sandbox hears of the machine's. Must never remove a
//! directory that has something in it: it may be a volume.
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
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use tokio::sync::{Mutex, MutexGuard, Notify, watch};

use self::calls::Able;
use self::order::{Order, hash, order};
use super::Cause;
use crate::ControlPlane;
use crate::devices::{driver, sockets_in};
use crate::disk::{Assignments, is_name_safe, replace};
use phalanx_agent_api::storage::{DrivenVolume, StorageDriver, VolumeOf, volume_name};
use phalanx_pods::volumes::{capacity, claim_of};

/// Where kubelets have their files. Drivers know these paths.
pub const KUBELET: &str = "/var/lib/kubelet";
/// Where drivers say that they are there, below that.
const REGISTRY: &str = "plugins_registry";
/// Where a kubelet has volumes of drivers, below that, but for the files of single pods.
const PLUGIN: &str = "plugins/kubernetes.io/csi";
/// Below the agent's directory: a directory for each pod, with a file for each volume.
const STORAGE: &str = "storage";
/// What drivers of volumes call themselves where they register.
const KIND: &str = "CSIPlugin";
/// Beside each mount: what it is, for drivers and people.
const ABOUT: &str = "vol_data.json";
const DIRECTORY_MODE: u32 = 0o750;
/// Volumes that share one wait for each other's calls.
const TURNS: usize = 16;
/// A pod that comes before its volume is attached waits for so long before that is told, and looks this often.
const ATTACHED_WITHIN: Duration = Duration::from_secs(20);
const ATTACHED_LOOK: Duration = Duration::from_millis(500);
/// Whoever stops a node waits for it.
const STOPS_WITHIN: Duration = Duration::from_secs(5);
/// Looks after drivers between two looks at volumes that grow, or are to be mounted again.
const LOOKS_FOR_VOLUMES: u64 = 6;

/// What a volume of a pod is to a driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
struct Kept {
    of: VolumeOf,
    driver: String,
    handle: String,
    /// See [`Order::name`].
    name: String,
    is_claimed: bool,
    /// It is a block device, and has no file system.
    is_block: bool,
    is_staged: bool,
    /// False while it is being mounted.
    is_mounted: bool,
    /// The driver wants to be asked again from time to time.
    republish: bool,
    /// See [`Mounted::group`].
    group: Option<u32>,
    /// What the volume held when its driver, or its file system, last knew of all of it.
    bytes: i64,
}

impl Kept {
    /// Where a volume is for the node: a directory, also for a device.
    fn staging(&self, kubelet: &Path) -> PathBuf {
        let plugin = kubelet.join(PLUGIN);
        match self.is_block {
            true => plugin.join("volumeDevices/staging").join(&self.name),
            false => plugin.join(&self.driver).join(hash(&self.handle)).join("globalmount"),
        }
    }

    /// Where it is for its pod: a directory, or the device itself.
    fn target(&self, kubelet: &Path) -> PathBuf {
        let (uid, name) = (&self.of.uid, &self.name);
        match self.is_block {
            true => kubelet.join(PLUGIN).join("volumeDevices/publish").join(name).join(uid),
            false => kubelet.join("pods").join(uid).join("volumes/kubernetes.io~csi").join(name).join("mount"),
        }
    }
}

/// What drivers have mounted or are mounting, by the pod's uid, and there by the volume's name.
type AllKept = BTreeMap<String, BTreeMap<String, Kept>>;

/// A volume that a driver has mounted on this machine.
#[derive(Debug)]
pub(super) struct Mounted {
    pub path: PathBuf,
    pub read_only: bool,
    /// See [`Kept::is_block`].
    pub is_block: bool,
    /// Whom its files are to be given to.
    pub group: Option<u32>,
}

/// The drivers of this node, and what they have mounted.
pub struct Drivers {
    dir: PathBuf,
    kubelet: PathBuf,
    control: Arc<dyn ControlPlane>,
    /// The same as on disk: most pods have no such volume, and nobody looks there for them.
    kept: parking_lot::Mutex<AllKept>,
    released: Notify,
    /// By a hash of the volume's handle.
    turns: [Mutex<()>; TURNS],
}

/// What a socket is: when it was made, and the driver that has registered there, if it is one of volumes.
type Registered = HashMap<PathBuf, (Option<SystemTime>, Option<StorageDriver>)>;

impl Drivers {
    /// `root`: the agent's directory.
    pub fn new(root: &Path, kubelet: PathBuf, control: Arc<dyn ControlPlane>) -> Drivers {
        let dir = root.join(STORAGE);
        let kept = parking_lot::Mutex::new(read(&dir));
        Drivers { dir, kubelet, control, kept, released: Notify::new(), turns: Default::default() }
    }

    async fn turn(&self, handle: &str) -> MutexGuard<'_, ()> {
        let number = handle.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(usize::from(byte)));
        self.turns[number % TURNS].lock().await
    }

    fn sockets(&self) -> Vec<PathBuf> {
        sockets_in(&self.kubelet.join(REGISTRY))
    }

    /// Where a driver takes calls.
    async fn endpoint(&self, name: &str) -> Result<PathBuf, String> {
        let found = driver::find(self.sockets(), KIND, name).await;
        let endpoint = found.map(|(socket, plugin)| endpoint_of(&plugin, &socket));
        endpoint.ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    fn kept(&self, uid: &str, volume: &str) -> Option<Kept> {
        self.kept.lock().get(uid)?.get(volume).cloned()
    }

    fn keep(&self, kept: &Kept) -> io::Result<()> {
        let dir = self.dir.join(&kept.of.uid);
        std::fs::create_dir_all(&dir)?;
        replace(&dir.join(&kept.of.volume), &serde_json::to_vec(kept)?, false)?;
        let mut all = self.kept.lock();
        all.entry(kept.of.uid.clone()).or_default().insert(kept.of.volume.clone(), kept.clone());
        Ok(())
    }

    fn all(&self) -> Vec<Kept> {
        self.kept.lock().values().flat_map(BTreeMap::values).cloned().collect()
    }

    /// The volumes that drivers have mounted on this node, as its status names them: nobody may detach these.
    pub fn in_use(&self) -> Option<Vec<String>> {
        let all = self.kept.lock();
        let claimed = all.values().flat_map(BTreeMap::values).filter(|kept| kept.is_claimed);
        let used: BTreeSet<String> = claimed.map(|kept| volume_name(&kept.driver, &kept.handle)).collect();
        (!used.is_empty()).then(|| used.into_iter().collect())
    }

    /// Whether a pod brings drivers while volumes are mounted: without it nobody could take them back.
    pub fn need(&self, pod: &Pod) -> bool {
        let registry = self.kubelet.join(REGISTRY);
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut paths = volumes.filter_map(|volume| volume.host_path.as_ref()).map(|of| Path::new(&of.path));
        paths.any(|path| path == registry) && !self.kept.lock().is_empty()
    }

    /// Returns when a pod has let go of its volumes: another node may wait for one.
    pub async fn released(&self) {
        self.released.notified().await;
    }

    /// A volume that an earlier agent had mounted, and that still is: nobody has to be asked.
    pub(super) fn found(&self, pod: &Pod, volume: &Volume) -> Option<Mounted> {
        let kept = self.kept(pod.metadata.uid.as_deref()?, &volume.name)?;
        let path = kept.target(&self.kubelet);
        let claim = volume.persistent_volume_claim.as_ref();
        let read_only = [claim.and_then(|of| of.read_only), volume.csi.as_ref().and_then(|of| of.read_only)];
        let is_there = kept.is_mounted && is_mount(&path);
        let (read_only, is_block) = (read_only.contains(&Some(true)), kept.is_block);
        is_there.then_some(Mounted { path, read_only, is_block, group: kept.group })
    }

    /// Has a driver mount a volume of a pod, once it is attached. Can be repeated.
    pub(super) async fn mount(&self, pod: &Pod, volume: &Volume) -> Result<Mounted, Cause> {
        let text = |of: &Option<String>| of.clone().unwrap_or_default();
        let meta = &pod.metadata;
        let (uid, volume_in_pod) = (text(&meta.uid), volume.name.clone());
        if !is_name_safe(&uid) || !is_name_safe(&volume_in_pod) {
            return Err(Cause::Invalid("its name is no name of a volume".to_owned()));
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
                Some(why) if asked.elapsed() >= ATTACHED_WITHIN => return Err(Cause::Invalid(why.clone())),
                Some(_) => tokio::time::sleep(ATTACHED_LOOK).await,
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
        let able = calls::able(&socket).await?;
        let order = order(pod, volume, found, able)?;
        if !is_name_safe(&order.driver) || !is_name_safe(&order.name) {
            return Err(format!("{:?} is no name of a volume", order.name));
        }
        let _turn = self.turn(&order.for_pod.handle).await;
        let mut kept = Kept {
            of,
            driver: order.driver.clone(),
            handle: order.for_pod.handle.clone(),
            name: order.name.clone(),
            is_claimed: order.is_claimed,
            is_block: order.is_block,
            is_staged: order.is_claimed && able.stages,
            is_mounted: false,
            republish: found.about.as_ref().is_some_and(|about| about.requires_republish == Some(true)),
            group: order.group,
            bytes: 0,
        };
        // Before anything is mounted: who dies now has it undone all the same.
        self.keep(&kept).map_err(|error| error.to_string())?;
        let path = self.publish(&socket, &order, &kept, found).await?;
        self.expand(&socket, &order, &mut kept, found, able).await;
        kept.is_mounted = true;
        self.keep(&kept).map_err(|error| error.to_string())?;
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
            make(&staging).and_then(|()| tell(&staging, kept)).map_err(|error| error.to_string())?;
            calls::stage(socket, &order.for_node, &staging, &found.stage_secrets).await?;
        }
        // The driver makes the last directory, or the device.
        let parent = target.parent().unwrap_or(&target);
        make(parent).and_then(|()| tell(&target, kept)).map_err(|error| error.to_string())?;
        let staging = kept.is_staged.then_some(&*staging);
        calls::publish(socket, &order.for_pod, staging, &target, order.read_only, &order.secrets).await?;
        Ok(target)
    }

    /// Tells a driver how much room a volume has by now, for its file system to take it. What fails is tried again later: the volume can be used as it
    /// is.
    async fn expand(&self, socket: &Path, order: &Order, kept: &mut Kept, found: &DrivenVolume, able: Able) {
        let held = found.volume.as_ref().map_or(0, capacity);
        // Another node that has it, too, may have been quicker to say so.
        let more = u64::try_from(held).ok().filter(|_| kept.bytes > 0 && held > kept.bytes);
        let Some(bytes) = found.grown_bytes.or(more).filter(|_| kept.is_claimed) else {
            kept.bytes = held;
            return;
        };
        let (target, staging) = (kept.target(&self.kubelet), kept.staging(&self.kubelet));
        let staging = kept.is_staged.then_some(&*staging);
        let expanded = match able.expands {
            true => calls::expand(socket, &order.for_node, staging, &target, bytes, &found.expand_secrets).await,
            false => Ok(()),
        };
        let told = match expanded {
            Ok(()) => self.control.volume_expanded(&kept.of).await.map_err(|error| error.to_string()),
            Err(why) => Err(why),
        };
        match told {
            Ok(()) => kept.bytes = held,
            Err(why) => {
                tracing::warn!(volume = kept.name, driver = kept.driver, %why, "a volume does not grow yet; trying again")
            }
        }
    }

    /// Has drivers take back what they mounted for a pod of which nothing runs any more.
    ///
    /// # Errors
    /// A driver does not undo it, or is not there: to be tried again.
    pub async fn release(&self, uid: &str) -> Result<(), String> {
        let Some(volumes) = self.kept.lock().get(uid).cloned() else { return Ok(()) };
        let dir = self.dir.join(uid);
        for (volume, kept) in volumes {
            // Held until it is forgotten: of two pods that end together, one is the last.
            let _turn = self.turn(&kept.handle).await;
            if self.kept(uid, &volume).is_none() {
                // Done by somebody else meanwhile.
                continue;
            }
            if !kept.driver.is_empty() {
                let undone = self.undo(&kept).await;
                undone.map_err(|why| format!("CSI driver {}: {why}", kept.driver))?;
            }
            match std::fs::remove_file(dir.join(&volume)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.to_string()),
                _ => {}
            }
            if let Some(left) = self.kept.lock().get_mut(uid) {
                left.remove(&volume);
            }
        }
        let mut all = self.kept.lock();
        if all.get(uid).is_some_and(BTreeMap::is_empty) {
            all.remove(uid);
            let _ = std::fs::remove_dir(&dir);
            self.released.notify_one();
        }
        Ok(())
    }

    /// The same for all pods, of which none runs any more, for the node stops: another one may need their volumes. What a driver does not undo
    /// within [`STOPS_WITHIN`] is left to the next agent.
    pub async fn release_all(&self) {
        let pods: Vec<String> = self.kept.lock().keys().cloned().collect();
        let each = pods.iter().map(|uid| async move {
            let released = tokio::time::timeout(STOPS_WITHIN, self.release(uid)).await;
            let why = released.unwrap_or_else(|_| Err("its driver takes too long".to_owned())).err();
            if let Some(why) = why {
                tracing::warn!(pod = &**uid, %why, "the volumes of a pod stay mounted until this node begins again");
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

    /// Tells the control plane which drivers there are, and then drivers that are new that they are known.
    async fn greet(&self, known: &mut Registered, told: &mut Option<BTreeSet<StorageDriver>>) {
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
                    tracing::warn!(driver = plugin.name, %why, "a CSI driver says nothing of this node; trying again");
                    driver::refuse(&socket, &format!("NodeGetInfo: {why}")).await;
                }
            }
        }
        let drivers: BTreeSet<StorageDriver> = known.values().filter_map(|(_, driver)| driver.clone()).collect();
        if told.as_ref() != Some(&drivers) {
            if let Err(error) = self.control.storage_drivers(drivers.iter().cloned().collect()).await {
                // So it is while the node is not known itself.
                tracing::debug!(%error, "cannot tell the CSI drivers of this node; trying again");
                new.iter().for_each(|socket| drop(known.remove(socket)));
                return;
            }
            *told = Some(drivers);
        }
        for socket in new {
            if driver::welcome(&socket).await.is_err() {
                known.remove(&socket);
            }
        }
    }

    /// Volumes that have grown, and those whose driver wants to be asked again: for new tokens, for one.
    async fn look_after(&self, assignments: &Assignments) {
        for kept in self.all().into_iter().filter(|kept| kept.is_mounted && (kept.is_claimed || kept.republish)) {
            let Some(known) = assignments.find(&kept.of.uid) else { continue };
            let mut volumes = known.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
            let Some(volume) = volumes.find(|volume| volume.name == kept.of.volume) else { continue };
            if !kept.republish && !self.has_grown(&known.pod, volume, &kept).await {
                continue;
            }
            let Ok(found) = self.control.driven_volume(&kept.of).await else { continue };
            if let Err(why) = self.renew(&known.pod, volume, &kept, &found).await {
                tracing::warn!(volume = kept.name, driver = kept.driver, %why, "a mounted volume is not brought up to date");
            }
        }
    }

    /// Whether a volume holds more than its file system has taken. Asked for each volume, so without its secrets.
    async fn has_grown(&self, pod: &Pod, volume: &Volume, kept: &Kept) -> bool {
        let Some(claim) = claim_of(pod, volume) else { return false };
        let found = self.control.claimed_volume(&kept.of.namespace, &claim).await;
        found.ok().flatten().is_some_and(|found| capacity(&found) > kept.bytes)
    }

    async fn renew(&self, pod: &Pod, volume: &Volume, kept: &Kept, found: &DrivenVolume) -> Result<(), String> {
        let socket = self.endpoint(&kept.driver).await?;
        let able = calls::able(&socket).await?;
        let order = order(pod, volume, found, able)?;
        let _turn = self.turn(&kept.handle).await;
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
        self.expand(&socket, &order, &mut now, found, able).await;
        if now != *kept {
            self.keep(&now).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Whether there is nothing to look after: no plugin at all, and nothing mounted.
    fn is_idle(&self, told: Option<&BTreeSet<StorageDriver>>) -> bool {
        told.is_some_and(BTreeSet::is_empty) && self.kept.lock().is_empty() && self.sockets().is_empty()
    }
}

/// Greets drivers, takes back what pods have no more, and brings volumes up to date. `some_plugin`: whether there may be drivers; while there are
/// none, it waits for that.
pub async fn follow(
    drivers: &Drivers,
    assignments: &Assignments,
    mut some_plugin: watch::Receiver<bool>,
    round: Duration,
) {
    let (mut known, mut told) = (Registered::new(), None);
    for look in 1_u64.. {
        drivers.greet(&mut known, &mut told).await;
        let pods: Vec<String> = drivers.kept.lock().keys().cloned().collect();
        for uid in pods.into_iter().filter(|uid| assignments.is_over(uid)) {
            if let Err(why) = drivers.release(&uid).await {
                tracing::debug!(pod = &*uid, %why, "the volumes of a pod that is over are still mounted; trying again");
            }
        }
        if look.is_multiple_of(LOOKS_FOR_VOLUMES) {
            drivers.look_after(assignments).await;
            // Somebody may have deleted the node's object while it lives, and what was said of it went along.
            told = told.filter(BTreeSet::is_empty);
        }
        tokio::time::sleep(round).await;
        if drivers.is_idle(told.as_ref()) {
            drop(some_plugin.wait_for(|some| *some).await);
        }
    }
}

/// Where drivers have volumes for the pods of an agent and for its node, as it has noted before they were mounted.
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

/// What an earlier agent has noted. What cannot be read is forgotten when its pod is over.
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

/// Writes beside a mount what it is. Beside a device are those of other pods, and nobody looks there.
fn tell(mount: &Path, kept: &Kept) -> io::Result<()> {
    if kept.is_block {
        return Ok(());
    }
    let lives = if kept.is_claimed { "Persistent" } else { "Ephemeral" };
    let about = serde_json::json!({
        "driverName": kept.driver, "volumeHandle": kept.handle, "specVolID": kept.name, "volumeLifecycleMode": lives,
    });
    replace(&mount.with_file_name(ABOUT), about.to_string().as_bytes(), false)
}

/// Removes what is left of a mount. Only empty directories go, and what a driver has left in the place of a device.
fn clear(mount: &Path) {
    if is_mount(mount) {
        return;
    }
    let _ = match std::fs::symlink_metadata(mount) {
        Ok(found) if !found.is_dir() && found.len() == 0 => std::fs::remove_file(mount),
        _ => std::fs::remove_dir(mount),
    };
    let _ = std::fs::remove_file(mount.with_file_name(ABOUT));
    // The volume's, and above it those of the pod, as far as nothing else is there.
    for dir in mount.ancestors().skip(1).take(4) {
        if std::fs::remove_dir(dir).is_err() {
            return;
        }
    }
}

fn is_mount(path: &Path) -> bool {
    // A server behind it that is silent is not waited for.
    let how = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    let about = statx(CWD, path, how, StatxFlags::empty());
    about.is_ok_and(|about| about.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}
