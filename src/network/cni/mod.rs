//! Pods' interfaces by others' plugins, as the Container Network Interface has it (versions 0.3.0 to 1.1.0), instead of `pods`' own.
//!
//! ```text
//! 10-pods.conflist ──config──▶ Network ──▶ ADD by the first plugin ──result──▶ ADD by the next ──result──▶ the pod's addresses
//!                                 └──▶ <records>/<uid>.json: there before the first plugin runs, and until the last has undone its part
//! ```
//! What was made is undone by what is on record, whatever the operator has written since, and after whatever crash. Must never run two
//! plugins for one pod at once: callers see to that. Called by the agent (`node`), and by `cluster` when no agent will run again.
mod config;
mod plugin;

use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use ipnet::IpNet;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use phalanx_sys::errors::Cause;
use phalanx_sys::files::{Survives, remove_unfinished, replace};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::config::{Network, Wants, addresses, kind, wants};
use self::plugin::{INTERFACE, Target, Verb, run};
use super::pods::{HostPort, PodSide};

/// How names of files with networks end. The first of them by name is taken.
const ENDINGS: [&str; 3] = ["conflist", "conf", "json"];

/// Why plugins did not do what they were to do.
#[derive(Debug, thiserror::Error)]
pub enum CniError {
    #[error("there is no network configuration (*.conflist) in {}", .0.display())]
    NoNetwork(PathBuf),
    #[error("the network configuration {} cannot be used: {why}", path.display())]
    Network {
        path: PathBuf,
        #[source]
        why: Cause,
    },
    #[error("no plugin of the network {network:?} has the capability {capability}, which the pod needs")]
    Missing { network: String, capability: String },
    #[error("plugin {plugin} of the network {network:?} failed to {verb}: {why}")]
    Plugin {
        network: String,
        plugin: String,
        verb: &'static str,
        #[source]
        why: Cause,
    },
    #[error("the network {0:?} gave the pod no address")]
    NoAddress(String),
    #[error("cannot keep a record of the pod's network in {}: {source}", path.display())]
    Record { path: PathBuf, source: std::io::Error },
}

/// Where everything is.
#[derive(Clone, Debug)]
pub struct PluginConfig {
    /// Network configurations.
    pub networks: PathBuf,
    /// The plugins' programs.
    pub plugins: PathBuf,
    /// What was made for which pod.
    pub records: PathBuf,
    /// The node's part of the pods' ranges, for those networks that ask for it.
    pub ranges: Vec<IpNet>,
}

/// A pod that is to have a network.
#[derive(Clone, Debug)]
pub struct PluginPod {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub host_ports: Vec<HostPort>,
    /// In bits a second.
    pub ingress_bps: Option<u64>,
    pub egress_bps: Option<u64>,
}

/// What a pod has of a network.
#[derive(Debug)]
pub struct Attached {
    /// At most one of each family.
    pub ips: Vec<IpAddr>,
    /// What a plugin finds wrong with a network that was made before.
    pub complaint: Option<CniError>,
}

/// What was made, or begun, for a pod.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    network: Network,
    args: String,
    wants: Wants,
    /// The last plugin's; `None` while they have not all done their part.
    result: Option<Value>,
    /// Where the plugins' programs were, for who undoes this without an agent.
    #[serde(default = "usual_place")]
    plugins: PathBuf,
}

/// Where plugins are, unless somebody says otherwise. Earlier versions did not write it down.
fn usual_place() -> PathBuf {
    "/opt/cni/bin".into()
}

/// Takes back what plugins made for the pods of an agent that runs no more, all at the same time. Nothing of the pods may run.
///
/// # Errors
/// What a plugin says. That pod's network is still on record.
pub async fn forget(records: &Path) -> Result<(), CniError> {
    let undone = recorded(records).into_iter().map(|uid| async move {
        let (networks, plugins, records) = (PathBuf::new(), PathBuf::new(), records.to_owned());
        let mut left = PluginNetworks::new(PluginConfig { networks, plugins, records, ranges: Vec::new() });
        let Some(record) = left.record(&uid) else { return Ok(()) };
        left.config.plugins.clone_from(&record.plugins);
        left.undo(&uid, &record, "").await
    });
    join_all(undone).await.into_iter().collect()
}

/// The pods for which something was made, or begun.
fn recorded(records: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(records).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned())).collect()
}

/// Whether a namespace has no pod's interface: who made it for a pod that had a network before may have come no further. One that cannot be entered
/// counts as connected.
async fn is_bare(namespace: &Path) -> bool {
    let Ok(namespace) = File::open(namespace) else { return false };
    let found = PodSide::new(namespace).within(async { if_nametoindex(INTERFACE) }).await;
    matches!(found, Ok(Err(Errno::ENODEV)))
}

/// Networks by plugins.
#[derive(Clone, Debug)]
pub struct PluginNetworks {
    config: PluginConfig,
}

impl PluginNetworks {
    pub fn new(config: PluginConfig) -> Self {
        Self { config }
    }

    /// Connects a pod whose network namespace is at `sandbox`. `is_new`: the namespace was made just now, and what was made for the pod before
    /// is undone first. So it is where nobody has connected the namespace yet. Else a network that the pod has is looked at and kept.
    ///
    /// # Errors
    /// What a plugin says, or why there is none. Nothing is left of the attempt, or it is on record.
    pub async fn attach(&self, pod: &PluginPod, sandbox: &Path, is_new: bool) -> Result<Attached, CniError> {
        let is_new = is_new || is_bare(sandbox).await;
        let sandbox = sandbox.to_string_lossy();
        if let Some(record) = self.record(&pod.uid) {
            if let (Some(result), false) = (&record.result, is_new) {
                let complaint = match record.network.checks {
                    true => self.each(&pod.uid, &record, &sandbox, Verb::Check).await.err(),
                    false => None,
                };
                return Ok(Attached { ips: addresses(result), complaint });
            }
            self.undo(&pod.uid, &record, if is_new { "" } else { &sandbox }).await?;
        }
        let network = self.network()?;
        let wants = wants(&pod.host_ports, pod.ingress_bps, pod.egress_bps);
        if let Some(capability) = network.missing(&wants) {
            return Err(CniError::Missing { network: network.name, capability: capability.to_owned() });
        }
        let PluginPod { uid, namespace, name, .. } = pod;
        // Kubernetes' convention, by which plugins find the pod.
        let args = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_INFRA_CONTAINER_ID={uid};K8S_POD_UID={uid}"
        );
        // Whoever clears up may stand in another directory.
        let plugins = std::path::absolute(&self.config.plugins).unwrap_or_else(|_| self.config.plugins.clone());
        let mut record = Record { network, args, wants, result: None, plugins };
        self.keep(uid, &record)?;
        let made = self.add(uid, &mut record, &sandbox).await;
        let made = made.and_then(|ips| self.keep(uid, &record).map(|()| ips));
        match made {
            Ok(ips) => Ok(Attached { ips, complaint: None }),
            Err(error) => {
                // What cannot be undone stays on record.
                if let Err(error) = self.undo(uid, &record, &sandbox).await {
                    tracing::warn!(pod = uid, %error, "a part of a pod's network is left");
                }
                Err(error)
            }
        }
    }

    /// Takes all of that back. `sandbox`: the pod's network namespace, while there is one. Not an error when nothing was made.
    ///
    /// # Errors
    /// What a plugin says. It is still on record.
    pub async fn detach(&self, uid: &str, sandbox: Option<&Path>) -> Result<(), CniError> {
        let Some(record) = self.record(uid) else { return Ok(()) };
        let sandbox = sandbox.map(|path| path.to_string_lossy().into_owned()).unwrap_or_default();
        self.undo(uid, &record, &sandbox).await
    }

    /// Takes back what is left of pods that are not known any more, and tells plugins which pods have a network. For an agent's start.
    pub async fn collect(&self, is_known: impl Fn(&str) -> bool) {
        remove_unfinished(&self.config.records);
        let (known, gone): (Vec<String>, Vec<String>) =
            recorded(&self.config.records).into_iter().partition(|uid| is_known(uid));
        for uid in gone {
            if let Err(error) = self.detach(&uid, None).await {
                tracing::warn!(pod = uid, %error, "a part of a former pod's network is left");
            }
        }
        let Ok(network) = self.network() else { return };
        if !network.collects {
            return;
        }
        let valid: Vec<Value> = known.iter().map(|uid| json!({"containerID": uid, "ifname": INTERFACE})).collect();
        for plugin in &network.plugins {
            let mut request = network.request(plugin, None, &Wants::new());
            request.insert("cni.dev/valid-attachments".to_owned(), valid.clone().into());
            if let Err(why) = run(&self.config.plugins, kind(plugin), Verb::Gc, Target::default(), request).await {
                tracing::warn!(plugin = kind(plugin), %why, "a plugin cannot remove what nobody has any more");
            }
        }
    }

    /// The network that the operator has configured.
    fn network(&self) -> Result<Network, CniError> {
        let folder = &self.config.networks;
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let ending = |path: &PathBuf| path.extension().is_some_and(|ending| ENDINGS.iter().any(|of| ending == *of));
        let path = entries.filter(ending).min().ok_or_else(|| CniError::NoNetwork(folder.clone()))?;
        let text = std::fs::read_to_string(&path).map_err(Cause::from);
        let network = text.and_then(|text| Network::parse(&text, &self.config.ranges));
        network.map_err(|why| CniError::Network { path, why })
    }

    async fn add(&self, uid: &str, record: &mut Record, sandbox: &str) -> Result<Vec<IpAddr>, CniError> {
        let mut result: Option<Value> = None;
        for plugin in &record.network.plugins {
            let answer = self.call(uid, record, sandbox, plugin, Verb::Add, result.as_ref()).await?;
            // One that only changes what is there may say nothing.
            result = if answer.is_null() { result } else { Some(answer) };
        }
        let ips = result.as_ref().map(addresses).unwrap_or_default();
        record.result = result;
        if ips.is_empty() { Err(CniError::NoAddress(record.network.name.clone())) } else { Ok(ips) }
    }

    /// Runs all plugins in their order, to look at what they made.
    async fn each(&self, uid: &str, record: &Record, sandbox: &str, verb: Verb) -> Result<(), CniError> {
        for plugin in &record.network.plugins {
            self.call(uid, record, sandbox, plugin, verb, record.result.as_ref()).await?;
        }
        Ok(())
    }

    /// Runs all plugins backwards. One that fails keeps no other from undoing its part.
    async fn undo(&self, uid: &str, record: &Record, sandbox: &str) -> Result<(), CniError> {
        let mut failed = None;
        for plugin in record.network.plugins.iter().rev() {
            let undone = self.call(uid, record, sandbox, plugin, Verb::Del, record.result.as_ref()).await;
            failed = failed.or(undone.err());
        }
        if let Some(error) = failed {
            return Err(error);
        }
        let path = self.path(uid);
        match std::fs::remove_file(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(CniError::Record { path, source }),
            _ => Ok(()),
        }
    }

    async fn call(
        &self,
        uid: &str,
        record: &Record,
        sandbox: &str,
        plugin: &serde_json::Map<String, Value>,
        verb: Verb,
        previous: Option<&Value>,
    ) -> Result<Value, CniError> {
        let request = record.network.request(plugin, previous, &record.wants);
        let target = Target { container: uid, namespace: sandbox, args: &record.args };
        run(&self.config.plugins, kind(plugin), verb, target, request).await.map_err(|why| CniError::Plugin {
            network: record.network.name.clone(),
            plugin: kind(plugin).to_owned(),
            verb: verb.name(),
            why,
        })
    }

    fn path(&self, uid: &str) -> PathBuf {
        self.config.records.join(format!("{uid}.json"))
    }

    fn record(&self, uid: &str) -> Option<Record> {
        let path = self.path(uid);
        let text = std::fs::read(&path).ok()?;
        let record = serde_json::from_slice(&text);
        record.inspect_err(|error| tracing::warn!(path = %path.display(), %error, "a record cannot be read")).ok()
    }

    fn keep(&self, uid: &str, record: &Record) -> Result<(), CniError> {
        let path = self.path(uid);
        // Whoever undoes what plugins made after a power cut has nothing else to go by.
        let text = serde_json::to_vec(record).map_err(std::io::Error::from);
        text.and_then(|text| replace(&path, &text, 0o644, Survives::PowerCut).map_err(|error| error.source))
            .map_err(|source| CniError::Record { path: path.clone(), source })
    }
}

#[cfg(test)]
mod tests;
