//! Tracks the devices of device plugins and their allocation. Pure; the rules are the kubelet's (`cm/devicemanager`).
//!
//! ```text
//!                      capacity   allocatable
//!   plugin connected   all        the healthy ones
//!   for five minutes   all        none               after a disconnect or agent start
//!   then               none       none               until it is back
//! ```
//! NUMA topology is ignored. Called by [`super::plugins`].
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::plugin::{Given, Options};

/// How long a plugin may be disconnected before its devices leave the capacity (the kubelet's
/// `endpointStopGracePeriod`).
const DISCONNECTED_MAX: Duration = Duration::from_secs(300);

/// A connected plugin.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plugin {
    pub socket: PathBuf,
    pub options: Options,
}

/// A container's devices of one resource.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Held {
    pub devices: Vec<String>,
    /// Set once `Allocate` has succeeded.
    pub given: Option<Given>,
}

/// By container and resource.
type OfPod = BTreeMap<String, BTreeMap<String, Held>>;

/// The state that is persisted across agent restarts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kept {
    /// The boot ID for which this state is valid.
    boot: String,
    resources: Vec<String>,
    /// By uid.
    pods: BTreeMap<String, OfPod>,
}

#[derive(Debug)]
struct Resource {
    /// The number of the current registration.
    turn: u64,
    plugin: Option<Plugin>,
    /// Device ID to whether it is healthy.
    devices: BTreeMap<String, bool>,
    /// Whether this agent has received a device list.
    is_known: bool,
    /// When the plugin disconnected. Meaningless while it is connected.
    away_since: Instant,
}

impl Resource {
    fn awaited(now: Instant) -> Resource {
        Resource { turn: 0, plugin: None, devices: BTreeMap::new(), is_known: false, away_since: now }
    }
}

/// A container's request for devices.
#[derive(Clone, Copy, Debug)]
pub struct Asks<'a> {
    /// The pod's UID.
    pub pod: &'a str,
    pub container: &'a str,
    pub resource: &'a str,
    pub count: usize,
    /// The pod's init containers that have completed by now. Their devices are reused.
    pub before: &'a [String],
}

/// The devices that are available to a container.
#[derive(Clone, Debug, PartialEq)]
pub struct Offer {
    pub plugin: Plugin,
    /// Devices that the pod already holds. They are used first.
    pub reused: Vec<String>,
    pub free: Vec<String>,
}

#[derive(Debug)]
pub struct Pool {
    resources: BTreeMap<String, Resource>,
    kept: Kept,
}

impl Pool {
    /// Restores an earlier agent's state. A reboot clears all allocations.
    pub fn new(mut kept: Kept, boot: String, now: Instant) -> Pool {
        if kept.boot != boot {
            kept.pods.clear();
            kept.boot = boot;
        }
        Pool { resources: kept.resources.iter().map(|name| (name.clone(), Resource::awaited(now))).collect(), kept }
    }

    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Records a registration and returns its number. Updates from earlier registrations of the resource are ignored
    /// from now on.
    pub fn registered(&mut self, name: &str, now: Instant) -> u64 {
        let resource = self.resources.entry(name.to_owned()).or_insert_with(|| {
            self.kept.resources.push(name.to_owned());
            Resource::awaited(now)
        });
        resource.turn += 1;
        resource.turn
    }

    pub fn listed(&mut self, name: &str, turn: u64, plugin: &Plugin, devices: BTreeMap<String, bool>) {
        if let Some(resource) = self.resources.get_mut(name).filter(|of| of.turn == turn) {
            (resource.plugin, resource.devices, resource.is_known) = (Some(plugin.clone()), devices, true);
        }
    }

    pub fn gone(&mut self, name: &str, turn: u64, now: Instant) {
        if let Some(resource) = self.resources.get_mut(name).filter(|of| of.turn == turn) {
            (resource.plugin, resource.away_since) = (None, now);
        }
    }

    /// Marks all plugins as disconnected. They must register again.
    pub fn forget_plugins(&mut self, now: Instant) {
        for resource in self.resources.values_mut().filter(|of| of.plugin.is_some()) {
            (resource.plugin, resource.away_since, resource.is_known) = (None, now, false);
            resource.turn += 1;
        }
    }

    /// The capacity and the allocatable count of each resource.
    pub fn amounts(&self, now: Instant) -> BTreeMap<String, (usize, usize)> {
        let amount = |of: &Resource| match &of.plugin {
            Some(_) => (of.devices.len(), of.devices.values().filter(|is_healthy| **is_healthy).count()),
            None if now.saturating_duration_since(of.away_since) < DISCONNECTED_MAX => (of.devices.len(), 0),
            None => (0, 0),
        };
        self.resources.iter().map(|(name, of)| (name.clone(), amount(of))).collect()
    }

    /// The resources whose counts are unknown because their plugins have not registered with this agent yet.
    pub fn awaited(&self, now: Instant) -> BTreeSet<String> {
        let is_awaited =
            |of: &Resource| !of.is_known && now.saturating_duration_since(of.away_since) < DISCONNECTED_MAX;
        self.resources.iter().filter(|(_, of)| is_awaited(of)).map(|(name, _)| name.clone()).collect()
    }

    /// Whether a plugin provides or provided this resource.
    pub fn has(&self, name: &str) -> bool {
        self.resources.contains_key(name)
    }

    /// The connected plugin of a resource.
    pub fn plugin(&self, name: &str) -> Option<&Plugin> {
        self.resources.get(name)?.plugin.as_ref()
    }

    pub fn held(&self, pod: &str, container: &str, resource: &str) -> Option<&Held> {
        self.kept.pods.get(pod)?.get(container)?.get(resource)
    }

    /// # Errors
    /// A user-facing message if too few devices are available.
    pub fn offer(&self, asks: Asks<'_>) -> Result<Offer, String> {
        let Asks { resource: name, count, .. } = asks;
        let known = self.resources.get(name);
        let Some((known, plugin)) = known.and_then(|known| Some((known, known.plugin.as_ref()?))) else {
            return Err(format!("no device plugin for {name} is registered"));
        };
        let (mut taken, mut had): (BTreeSet<&String>, BTreeSet<&String>) = Default::default();
        for (pod, containers) in &self.kept.pods {
            for (container, of) in containers {
                let devices = of.get(name).into_iter().flat_map(|held| &held.devices);
                // Devices that the container itself holds are left from an interrupted start.
                let is_own = container == asks.container || asks.before.contains(container);
                match pod == asks.pod && is_own {
                    true => had.extend(devices),
                    false => taken.extend(devices),
                }
            }
        }
        let left = known.devices.iter().filter(|(id, is_healthy)| **is_healthy && !taken.contains(id));
        let (reused, free): (Vec<String>, Vec<String>) =
            left.map(|(id, _)| id.clone()).partition(|id| had.contains(id));
        let available = reused.len() + free.len();
        match available < count {
            true => Err(unavailable(name, count, available)),
            false => Ok(Offer { plugin: plugin.clone(), reused, free }),
        }
    }

    /// Reserves devices for a container: first those that its pod already holds, then the plugin's preferred ones that
    /// are still free.
    ///
    /// # Errors
    /// See [`Pool::offer`].
    pub fn take(&mut self, asks: Asks<'_>, preferred: &[String]) -> Result<Vec<String>, String> {
        let Offer { reused, free, .. } = self.offer(asks)?;
        let liked = preferred.iter().filter(|id| reused.contains(id) || free.contains(id));
        let mut devices: Vec<String> = Vec::new();
        for id in reused.iter().take(asks.count).chain(liked).chain(&free) {
            if devices.len() < asks.count && !devices.contains(id) {
                devices.push(id.clone());
            }
        }
        let held = Held { devices: devices.clone(), given: None };
        let containers = self.kept.pods.entry(asks.pod.to_owned()).or_default();
        containers.entry(asks.container.to_owned()).or_default().insert(asks.resource.to_owned(), held);
        Ok(devices)
    }

    /// Records the result of `Allocate` for a container's devices. `None` means it failed, and releases them.
    pub fn given(&mut self, asks: Asks<'_>, given: Option<Given>) {
        let Some(of) = self.kept.pods.get_mut(asks.pod).and_then(|pod| pod.get_mut(asks.container)) else { return };
        if given.is_none() {
            of.remove(asks.resource);
        } else if let Some(held) = of.get_mut(asks.resource) {
            held.given = given;
        }
    }

    /// The UIDs of the pods that hold devices.
    pub fn pods(&self) -> Vec<String> {
        self.kept.pods.keys().cloned().collect()
    }

    /// Releases a pod's devices, and returns whether it had any.
    pub fn release(&mut self, pod: &str) -> bool {
        self.kept.pods.remove(pod).is_some()
    }
}

/// The kubelet's message for a request that cannot be satisfied.
pub fn unavailable(resource: &str, requested: usize, available: usize) -> String {
    format!("requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: &str = "example.com/gpu";

    /// A pool with the devices `a`, `b` and `c`, of which `c` is unhealthy.
    fn pool(now: Instant) -> (Pool, u64) {
        let mut pool = Pool::new(Kept::default(), "boot".to_owned(), now);
        let turn = pool.registered(GPU, now);
        pool.listed(GPU, turn, &Plugin::default(), devices());
        (pool, turn)
    }

    fn devices() -> BTreeMap<String, bool> {
        [("a", true), ("b", true), ("c", false)].map(|(id, is_healthy)| (id.to_owned(), is_healthy)).into()
    }

    fn asks<'a>(pod: &'a str, container: &'a str, count: usize, before: &'a [String]) -> Asks<'a> {
        Asks { pod, container, resource: GPU, count, before }
    }

    fn amount(pool: &Pool, now: Instant) -> (usize, usize) {
        pool.amounts(now)[GPU]
    }

    #[test]
    fn node_device_capacity_follows_the_plugin() {
        let now = Instant::now();
        let (mut pool, first) = pool(now);
        assert_eq!(amount(&pool, now), (3, 2));
        let second = pool.registered(GPU, now);
        pool.gone(GPU, first, now);
        assert_eq!(amount(&pool, now), (3, 2), "the next one is there already");
        pool.gone(GPU, second, now);
        assert_eq!(amount(&pool, now), (3, 0));
        assert_eq!(amount(&pool, now + DISCONNECTED_MAX), (0, 0));
        assert!(pool.offer(asks("p", "c", 1, &[])).unwrap_err().contains("no device plugin"));
    }

    #[test]
    fn allocated_or_unhealthy_device_is_never_assigned() {
        let (mut pool, _) = pool(Instant::now());
        assert_eq!(pool.take(asks("p", "c", 1, &[]), &["c".into(), "b".into()]).unwrap(), ["b"]);
        let why = pool.take(asks("q", "c", 2, &[]), &[]).unwrap_err();
        assert_eq!(why, "requested number of devices unavailable for example.com/gpu. Requested: 2, Available: 1");
        assert_eq!(pool.take(asks("q", "c", 1, &[]), &["b".into()]).unwrap(), ["a"]);
        assert!(pool.release("p") && !pool.release("p"));
        assert_eq!(pool.take(asks("r", "c", 1, &[]), &[]).unwrap(), ["b"]);
        // `Allocate` fails.
        pool.given(asks("r", "c", 1, &[]), None);
        assert_eq!(pool.offer(asks("s", "c", 1, &[])).unwrap().free, ["b"]);
    }

    #[test]
    fn container_reuses_devices_of_earlier_containers() {
        let (mut pool, _) = pool(Instant::now());
        pool.take(asks("p", "init", 1, &[]), &["b".into()]).unwrap();
        let before = ["init".to_owned()];
        assert_eq!(pool.take(asks("p", "one", 1, &before), &["a".into()]).unwrap(), ["b"]);
        assert_eq!(pool.take(asks("p", "two", 1, &before), &[]).unwrap(), ["a"]);
        assert!(pool.take(asks("p", "three", 1, &before), &[]).is_err());
    }

    #[test]
    fn allocations_survive_agent_restart_but_not_reboot() {
        let now = Instant::now();
        let (mut before, _) = pool(now);
        before.take(asks("p", "c", 1, &[]), &[]).unwrap();
        before.given(asks("p", "c", 1, &[]), Some(Given::default()));
        let kept: Kept = serde_json::from_slice(&serde_json::to_vec(before.kept()).unwrap()).unwrap();

        let mut next = Pool::new(kept.clone(), "boot".to_owned(), now);
        assert_eq!((amount(&next, now), next.awaited(now)), ((0, 0), BTreeSet::from([GPU.to_owned()])));
        assert!(next.awaited(now + DISCONNECTED_MAX).is_empty(), "it does not come back");
        let turn = next.registered(GPU, now);
        next.listed(GPU, turn, &Plugin::default(), devices());
        assert!(next.awaited(now).is_empty());
        assert_eq!(next.held("p", "c", GPU).unwrap().given, Some(Given::default()));
        assert_eq!(next.offer(asks("q", "c", 1, &[])).unwrap().free, ["b"]);

        let later = Pool::new(kept, "another boot".to_owned(), now);
        assert!(later.has(GPU) && later.pods().is_empty());
    }
}
