//! Devices that containers have as extended resources (`limits: {nvidia.com/gpu: 1}`), by the plugins that others bring.
//!
//! ```text
//!   plugin ── registers ──────────▶ registration, or the directory where all kinds of plugins do
//!          ── lists its devices ──▶ pool: how many the Node's status shows, and who is let in by `admission`
//!          ◀── allocate, start ──── a container that is about to start; kept in `device-plugins.json` until its pod is over
//! ```
//! Must never stop a container: it keeps its devices while the plugin is away. Kept alive by the agent's rounds, asked by the base of pods.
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

/// Where device plugins register and have their sockets. A pod that mounts it has it made.
pub const DIR: &str = "/var/lib/kubelet/device-plugins";
/// Plugins that have registered and are not asked yet. The next one waits until there is room.
const REGISTERED_MAX: usize = 64;
/// A plugin may register just before it takes calls.
const TRIES: u32 = 10;
const RETRY: Duration = Duration::from_secs(1);

/// The plugins of a machine, and what containers have of them.
pub struct Plugins {
    dir: PathBuf,
    /// Whose programs may be plugins: the agent's own user.
    user: u32,
    file: PathBuf,
    pool: Mutex<Pool>,
    changed: Notify,
    sender: mpsc::Sender<Registered>,
    registered: tokio::sync::Mutex<mpsc::Receiver<Registered>>,
}

/// What a container gets with its devices.
#[derive(Default)]
pub struct Plugged {
    /// Counts more than the image's environment, and less than the pod's.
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
                tracing::warn!(file = %file.display(), %error, "nobody knows any more which containers have which devices");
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

    /// Hears plugins and follows them, as long as it is polled. `round`: how often it looks whether there is a place for them.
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

    /// Takes a plugin that has registered where all kinds of them do.
    ///
    /// # Errors
    /// It speaks other words, or has what no pod can ask for.
    pub async fn register(&self, plugin: &driver::Plugin, socket: &Path) -> Result<(), String> {
        let driver::Plugin { name, versions, endpoint, .. } = plugin;
        if !versions.iter().any(|version| version == VERSION) {
            return Err(format!("device plugin {name} speaks {}, and {VERSION} is needed", versions.join(", ")));
        }
        if !is_extended_resource(name) {
            return Err(format!("{name:?} is no name of a resource, such as example.com/gpu"));
        }
        let socket = if endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(endpoint) };
        let registered = Registered { resource: name.clone(), socket };
        self.sender.send(registered).await.map_err(|_| "this node ends".to_owned())
    }

    async fn follow(&self, Registered { resource, socket }: Registered) {
        let turn = self.change(|pool| pool.registered(&resource, Instant::now()));
        let ended = self.hear(&resource, &socket, turn).await;
        self.pool.lock().gone(&resource, turn, Instant::now());
        self.changed.notify_one();
        let why = ended.err().unwrap_or_default();
        tracing::warn!(resource, why, "a device plugin is gone; containers keep its devices, and none gets a new one");
    }

    async fn hear(&self, resource: &str, socket: &Path, turn: u64) -> Result<(), String> {
        let mut tries = 1;
        let options = loop {
            let options = match socket.metadata() {
                Ok(about) if about.uid() == self.user => plugin::options(socket).await,
                Ok(_) => Err(format!("{} is no socket of the node's own user", socket.display())),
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
        let mut hear = |devices: BTreeMap<String, bool>| {
            self.pool.lock().listed(resource, turn, &plugin, devices);
            self.changed.notify_one();
        };
        plugin::follow(socket, &mut hear).await
    }

    /// Of each resource how many the node has, and how many pods may use.
    pub fn amounts(&self) -> BTreeMap<String, (usize, usize)> {
        self.pool.lock().amounts(Instant::now())
    }

    /// Resources whose plugins are expected, so that their amounts say nothing yet.
    pub fn awaited(&self) -> BTreeSet<String> {
        self.pool.lock().awaited(Instant::now())
    }

    /// Returns when amounts may have changed since it was asked last.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The resources of plugins that a container asks for, and how many of each.
    pub fn asked<'a>(&self, container: &'a Container) -> Vec<(&'a str, usize)> {
        let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
        let pool = self.pool.lock();
        let devices = limits.into_iter().flatten().filter(|(name, _)| pool.has(name));
        let count = |(name, amount)| Some((String::as_str(name), usize::try_from(whole(amount)).ok()?));
        devices.filter_map(count).filter(|(_, count)| *count > 0).collect()
    }

    /// Gives a container that is about to start its devices: those that it had at its last start, if this is another one.
    ///
    /// # Errors
    /// They are not there, or the plugin does not give them, in words for people. To be tried again.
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
                    tracing::warn!(resource = asks.resource, %why, "the plugin does not say which devices it prefers")
                }
            }
        }
        let devices = self.pool.lock().take(asks, &preferred)?;
        Ok((offer.plugin, devices))
    }

    /// Takes back what a pod had, which has ended.
    pub fn release(&self, pod_uid: &str) {
        let has_some = self.pool.lock().pods().iter().any(|uid| uid == pod_uid);
        if has_some {
            self.change(|pool| pool.release(pod_uid));
        }
    }

    /// The same for all pods that are gone, or of which nothing runs any more.
    pub fn release_ended(&self, assignments: &Assignments) {
        let pods = self.pool.lock().pods();
        pods.iter().filter(|uid| assignments.is_over(uid)).for_each(|uid| self.release(uid));
    }

    /// Changes what is kept, on disk too.
    fn change<T>(&self, change: impl FnOnce(&mut Pool) -> T) -> T {
        let mut pool = self.pool.lock();
        let result = change(&mut pool);
        let text = serde_json::to_vec(pool.kept()).map_err(std::io::Error::from);
        // After a power cut no container has any.
        if let Err(error) = text.and_then(|text| replace(&self.file, &text, false)) {
            let file = self.file.display();
            tracing::warn!(%file, %error, "the next agent will not know which containers have which devices");
        }
        result
    }
}

/// The containers that have ended for good when this one begins.
fn before(pod: &Pod, container: &str) -> Vec<String> {
    let init = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let earlier = init.take_while(|of| of.name != container);
    earlier.filter(|of| of.restart_policy.as_deref() != Some("Always")).map(|of| of.name.clone()).collect()
}

#[cfg(test)]
mod tests;
