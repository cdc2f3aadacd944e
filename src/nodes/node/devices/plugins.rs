//! Manages device plugins, which provide devices as extended resources (`limits: {nvidia.com/gpu: 1}`).
//!
//! ```text
//!   plugin ── registers ──────────▶ registration, or the plugin registration directory
//!          ── lists its devices ──▶ pool: the counts for the Node's status and for `admission`
//!          ◀── allocate, start ──── a container that is about to start; kept in `device-plugins.json` until its pod ends
//! ```
//! Must never stop a container: a container keeps its devices while the plugin is unavailable. Driven by the agent's
//! periodic tasks, and called by `pod_setup`.
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::{AbortHandle, JoinSet};

use super::cdi::{self, Edits};
use super::driver;
use super::plugin::{self, Given, VERSION};
use super::pool::{Asks, Held, Kept, Plugin, Pool};
use super::registration::{self, Registered};
use crate::disk::{Assignments, replace};
use phalanx_api::validate::is_extended_resource;
use phalanx_pods::requests::whole;

/// The directory of `kubelet.sock` and the plugins' sockets. It is created when a pod mounts it.
pub const DIR: &str = "/var/lib/kubelet/device-plugins";
/// The capacity of the queue of new registrations. Further ones wait.
const REGISTERED_MAX: usize = 64;
/// A plugin may register shortly before it starts serving.
const TRIES: u32 = 10;
const RETRY: Duration = Duration::from_secs(1);

/// The device plugins of a machine and the devices allocated to containers.
pub struct Plugins {
    dir: PathBuf,
    /// The agent's user ID. Only plugins that run as this user are accepted.
    user: u32,
    file: PathBuf,
    pool: Mutex<Pool>,
    changed: Notify,
    sender: mpsc::Sender<Registered>,
    registered: tokio::sync::Mutex<mpsc::Receiver<Registered>>,
}

/// The environment and spec changes for a container's devices.
#[derive(Default)]
pub struct Plugged {
    /// Overrides the image's environment; the pod's environment overrides it.
    pub env: Vec<(String, String)>,
    pub edits: Vec<Edits>,
}

impl Plugins {
    /// `root`: the agent's directory.
    pub fn new(root: &Path, dir: PathBuf) -> Plugins {
        let file = root.join("device-plugins.json");
        let kept = match std::fs::read(&file).map(|text| serde_json::from_slice(&text)) {
            Ok(Ok(kept)) => kept,
            Ok(Err(error)) => {
                tracing::warn!(file = %file.display(), %error, "cannot read the device allocations; discarding them");
                Kept::default()
            }
            Err(_) => Kept::default(),
        };
        let (sender, registered) = mpsc::channel(REGISTERED_MAX);
        Plugins {
            dir,
            user: nix::unistd::geteuid().as_raw(),
            file,
            pool: Mutex::new(Pool::new(kept, phalanx_sys::boot_id(), Instant::now())),
            changed: Notify::new(),
            sender,
            registered: tokio::sync::Mutex::new(registered),
        }
    }

    /// Accepts registrations and watches the plugins for as long as it is polled. `round` is the interval at which it
    /// checks for the plugin directory.
    pub async fn keep(self: &Arc<Self>, round: Duration) {
        self.pool.lock().forget_plugins(Instant::now());
        tokio::join!(registration::keep(&self.dir, self.user, &self.sender, round), self.follow_all());
    }

    async fn follow_all(self: &Arc<Self>) {
        let mut registered = self.registered.lock().await;
        let (mut followed, mut present) = (JoinSet::new(), HashMap::<String, AbortHandle>::new());
        while let Some(plugin) = registered.recv().await {
            while followed.try_join_next().is_some() {}
            let (all, resource) = (Arc::clone(self), plugin.resource.clone());
            let following = followed.spawn(async move { all.follow(plugin).await });
            if let Some(before) = present.insert(resource, following) {
                before.abort();
            }
        }
    }

    /// Accepts a plugin from the plugin registration directory.
    ///
    /// # Errors
    /// Its API version is not supported, or its name is not an extended resource name.
    pub async fn register(&self, plugin: &driver::Plugin, socket: &Path) -> Result<(), String> {
        let driver::Plugin { name, versions, endpoint, .. } = plugin;
        if !versions.iter().any(|version| version == VERSION) {
            return Err(format!("device plugin {name} supports {}, but {VERSION} is required", versions.join(", ")));
        }
        if !is_extended_resource(name) {
            return Err(format!("{name:?} is not an extended resource name, such as example.com/gpu"));
        }
        let socket = if endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(endpoint) };
        let registered = Registered { resource: name.clone(), socket };
        self.sender.send(registered).await.map_err(|_| "the node is shutting down".to_owned())
    }

    async fn follow(&self, Registered { resource, socket }: Registered) {
        let turn = self.change(|pool| pool.registered(&resource, Instant::now()));
        let ended = self.watch_devices(&resource, &socket, turn).await;
        self.pool.lock().gone(&resource, turn, Instant::now());
        self.changed.notify_one();
        let why = ended.err().unwrap_or_default();
        tracing::warn!(
            resource,
            why,
            "a device plugin disconnected; existing allocations are kept, new ones will fail"
        );
    }

    async fn watch_devices(&self, resource: &str, socket: &Path, turn: u64) -> Result<(), String> {
        let mut tries = 1;
        let options = loop {
            let options = match socket.metadata() {
                Ok(about) if about.uid() == self.user => plugin::options(socket).await,
                Ok(_) => Err(format!("{} is not owned by the node's user", socket.display())),
                Err(error) => Err(format!("{}: {error}", socket.display())),
            };
            match options {
                Ok(options) => break options,
                Err(why) if tries == TRIES => return Err(why),
                Err(_) => tokio::time::sleep(RETRY).await,
            }
            tries += 1;
        };
        let plugin = Plugin { socket: socket.to_owned(), options };
        let mut watch_devices = |devices: BTreeMap<String, bool>| {
            self.pool.lock().listed(resource, turn, &plugin, devices);
            self.changed.notify_one();
        };
        plugin::follow(socket, &mut watch_devices).await
    }

    /// The capacity and the allocatable count of each resource.
    pub fn amounts(&self) -> BTreeMap<String, (usize, usize)> {
        self.pool.lock().amounts(Instant::now())
    }

    /// The resources whose plugins have not registered again yet, so that their counts are unknown.
    pub fn awaited(&self) -> BTreeSet<String> {
        self.pool.lock().awaited(Instant::now())
    }

    /// Resolves when the counts may have changed since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The device plugin resources that a container requests, with their counts.
    pub fn asked<'a>(&self, container: &'a Container) -> Vec<(&'a str, usize)> {
        let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
        let pool = self.pool.lock();
        let devices = limits.into_iter().flatten().filter(|(name, _)| pool.has(name));
        let count = |(name, amount)| Some((String::as_str(name), usize::try_from(whole(amount)).ok()?));
        devices.filter_map(count).filter(|(_, count)| *count > 0).collect()
    }

    /// Allocates devices to a container that is about to start. A restarted container gets the same ones.
    ///
    /// # Errors
    /// A user-facing message if too few devices are available or the plugin fails. The caller should retry.
    pub async fn prepare(
        &self,
        pod: &Pod,
        container: &Container,
        assignments: &Assignments,
    ) -> Result<Plugged, String> {
        let (uid, before) = (pod.metadata.uid.as_deref().unwrap_or_default(), before(pod, &container.name));
        let (mut plugged, cdi_dirs) = (Plugged::default(), cdi::DIRS.map(PathBuf::from));
        for (resource, count) in self.asked(container) {
            let asks = Asks { pod: uid, container: &container.name, resource, count, before: &before };
            let given = self.give(asks, assignments).await?;
            plugged.edits.extend(given.edits(&cdi_dirs)?);
            plugged.env.extend(given.env);
        }
        Ok(plugged)
    }

    async fn give(&self, asks: Asks<'_>, assignments: &Assignments) -> Result<Given, String> {
        let failed = |why: String| format!("device plugin for {}: {why}", asks.resource);
        let held = self.pool.lock().held(asks.pod, asks.container, asks.resource).cloned();
        let (devices, given) = match held {
            Some(Held { devices, given: Some(given) }) => (devices, given),
            _ => {
                let (plugin, devices) = self.choose(asks, assignments).await?;
                let given = plugin::allocate(&plugin.socket, &devices).await;
                self.change(|pool| pool.given(asks, given.as_ref().ok().cloned()));
                (devices, given.map_err(failed)?)
            }
        };
        let plugin = self.pool.lock().plugin(asks.resource).cloned();
        if let Some(plugin) = plugin.filter(|plugin| plugin.options.before_starts) {
            plugin::before_start(&plugin.socket, &devices).await.map_err(failed)?;
        }
        Ok(given)
    }

    async fn choose(&self, asks: Asks<'_>, assignments: &Assignments) -> Result<(Plugin, Vec<String>), String> {
        let offer = self.pool.lock().offer(asks);
        let offer = match offer {
            Ok(offer) => offer,
            Err(_) => {
                self.release_ended(assignments);
                self.pool.lock().offer(asks)?
            }
        };
        let (reused, available) = (offer.reused.len(), offer.reused.len() + offer.free.len());
        let mut preferred = Vec::new();
        if offer.plugin.options.preferences && reused < asks.count && asks.count < available {
            let all = [&*offer.reused, &*offer.free].concat();
            match plugin::preferred(&offer.plugin.socket, &all, &offer.reused, asks.count).await {
                Ok(devices) => preferred = devices,
                Err(why) => {
                    tracing::warn!(resource = asks.resource, %why, "cannot get the device plugin's preferred allocation")
                }
            }
        }
        let devices = self.pool.lock().take(asks, &preferred)?;
        Ok((offer.plugin, devices))
    }

    /// Releases the devices of a pod that has ended.
    pub fn release(&self, pod_uid: &str) {
        let has_some = self.pool.lock().pods().iter().any(|uid| uid == pod_uid);
        if has_some {
            self.change(|pool| pool.release(pod_uid));
        }
    }

    /// Releases the devices of all pods that have ended or were removed.
    pub fn release_ended(&self, assignments: &Assignments) {
        let pods = self.pool.lock().pods();
        pods.iter().filter(|uid| assignments.is_over(uid)).for_each(|uid| self.release(uid));
    }

    /// Changes the pool and persists it.
    fn change<T>(&self, change: impl FnOnce(&mut Pool) -> T) -> T {
        let mut pool = self.pool.lock();
        let result = change(&mut pool);
        let text = serde_json::to_vec(pool.kept()).map_err(std::io::Error::from);
        // No fsync: after a power failure no container has a device.
        if let Err(error) = text.and_then(|text| replace(&self.file, &text, false)) {
            let file = self.file.display();
            tracing::warn!(%file, %error, "cannot save the device allocations; a restart of the agent will lose them");
        }
        result
    }
}

/// The init containers that have completed by the time this container starts.
fn before(pod: &Pod, container: &str) -> Vec<String> {
    let init = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let earlier = init.take_while(|of| of.name != container);
    earlier.filter(|of| of.restart_policy.as_deref() != Some("Always")).map(|of| of.name.clone()).collect()
}

#[cfg(test)]
mod tests;
