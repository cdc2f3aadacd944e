//! The node's side of Dynamic Resource Allocation (DRA): prepares the devices that pods claim (`resource.k8s.io`).
//!
//! ```text
//!   claims reserved for pod ──▶ driver: prepare ──▶ CDI names ──▶ cdi: what containers get
//!                                  └──▶ `devices/CLAIM/POD` in the agent's directory; the claim's last pod unprepares it
//! ```
//!
//! Drivers are third-party programs, usually DaemonSets. They open a socket in [`PLUGINS`], as they do for a kubelet,
//! so only one node per machine can use drivers. Every call to a driver is idempotent. Called by `pod_setup` and by the
//! agent's periodic tasks.
//!
//! Devices that pods request as extended resources, without a claim, are in [`plugins`].
mod cdi;
pub(super) mod driver;
mod plugin;
mod plugins;
mod pool;
pub(crate) mod registration;

use std::collections::{BTreeSet, HashMap};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::Container;
use k8s_openapi::api::resource::v1::ResourceClaim;
use parking_lot::Mutex;
use phalanx_runtime::blocking::{Turn, blocking, blocking_under};
use tokio::sync::watch;

pub use self::cdi::Edits;
use self::driver::{ClaimRef, Plugin, Prepared};
pub use self::plugins::{DIR as DEVICE_PLUGINS, Plugged, Plugins};
pub use self::pool::unavailable;
use super::disk::{Assignments, replace};

/// The kubelet's plugin registration directory.
pub const PLUGINS: &str = "/var/lib/kubelet/plugins_registry";
/// The plugin type of DRA drivers, and the supported API version.
const KIND: &str = "DRAPlugin";
const VERSION: &str = "v1.DRAPlugin";
/// The file that identifies a claim to its drivers. It is next to the files of the claim's pods.
const CLAIM_FILE: &str = "claim.json";

/// The devices prepared for a pod, each with the pod's name for its claim.
pub struct Devices(Vec<(String, Prepared)>);

/// The claim that a directory belongs to, and the drivers that prepared it.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Kept {
    claim: ClaimRef,
    drivers: Vec<String>,
}

fn sockets() -> Vec<PathBuf> {
    sockets_in(Path::new(PLUGINS))
}

pub(super) fn sockets_in(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sock")).collect()
}

/// Returns the socket of a driver's DRA service.
async fn endpoint(name: &str) -> Result<PathBuf, String> {
    let missing = || format!("DRA driver {name} is not registered: no socket in {PLUGINS} belongs to it");
    let (socket, plugin) = driver::find(sockets(), KIND, name).await.ok_or_else(missing)?;
    address(&plugin, &socket)
}

fn address(plugin: &Plugin, socket: &Path) -> Result<PathBuf, String> {
    if !plugin.versions.iter().any(|version| version == VERSION) {
        let (name, spoken) = (&plugin.name, plugin.versions.join(", "));
        return Err(format!("DRA driver {name} supports {spoken}, but {VERSION} is required"));
    }
    Ok(if plugin.endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(&plugin.endpoint) })
}

/// Registers new plugins and notifies them of the result, which many of them wait for.
#[derive(Default)]
pub struct Registrar(HashMap<PathBuf, Option<SystemTime>>);

impl Registrar {
    /// Handles the sockets that are new. Publishes in `some` whether any plugin exists.
    pub async fn register_new(&mut self, plugins: &Plugins, some: &watch::Sender<bool>) {
        let there = sockets();
        let is_some = !there.is_empty();
        some.send_if_modified(|before| mem::replace(before, is_some) != is_some);
        self.0.retain(|socket, _| there.contains(socket));
        for socket in there {
            let made = socket.metadata().and_then(|about| about.modified()).ok();
            if self.0.get(&socket) == Some(&made) {
                continue;
            }
            let Ok(plugin) = driver::info(&socket).await else { continue };
            let taken = match &*plugin.kind {
                KIND => address(&plugin, &socket).map(drop),
                plugin::KIND => plugins.register(&plugin, &socket).await,
                // Other kinds, such as CSI drivers, are registered elsewhere.
                _ => {
                    self.0.insert(socket, made);
                    continue;
                }
            };
            // A rejected plugin is not queried again either.
            let is_notified = match taken {
                Ok(()) => driver::accept(&socket).await.is_ok(),
                Err(why) => {
                    tracing::warn!(%why, "a plugin could not register");
                    driver::reject(&socket, &why).await;
                    true
                }
            };
            if is_notified {
                self.0.insert(socket, made);
            }
        }
    }
}

/// Registers new plugins and releases the devices of pods that have ended. For `some`, see [`Registrar::register_new`].
pub async fn follow(
    claims: &Claims,
    plugins: &Plugins,
    assignments: &Assignments,
    some: &watch::Sender<bool>,
    round: Duration,
) {
    let mut registrar = Registrar::default();
    loop {
        registrar.register_new(plugins, some).await;
        plugins.release_ended(assignments);
        for uid in claims.over(assignments) {
            if let Err(why) = claims.release(&uid).await {
                tracing::debug!(pod = &*uid, %why, "cannot release the devices of a pod that has ended; retrying");
            }
        }
        tokio::time::sleep(round).await;
    }
}

/// The claims that are prepared on this node.
///
/// Pods may share a claim, so each claim has a lock. Without it, a pod that ends could unprepare the devices of one
/// that is starting.
pub struct Claims {
    /// Contains a directory for each claim.
    dir: PathBuf,
    /// The locks by claim UID. An entry exists while its lock is held or awaited.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Claims {
    /// `root`: the agent's directory.
    pub fn new(root: &Path) -> Claims {
        Claims { dir: root.join("devices"), turns: Mutex::default() }
    }

    async fn turn(&self, claim: &str) -> Turn {
        let turn = {
            let mut turns = self.turns.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(claim.to_owned()).or_default())
        };
        Arc::new(turn.lock_owned().await)
    }

    /// The UIDs of the claims.
    fn all(&self) -> Vec<String> {
        names(&self.dir)
    }

    /// The pods that no longer need their devices. This includes ended pods that still exist, whose driver may have
    /// been unavailable when they ended.
    fn over(&self, assignments: &Assignments) -> BTreeSet<String> {
        let users = self.all().into_iter().flat_map(|claim| users(&self.dir.join(claim)));
        users.filter(|uid| assignments.is_over(uid)).collect()
    }

    /// Prepares a pod's claims, each given with the pod's name for it.
    ///
    /// # Errors
    /// A user-facing message about the claim that is not ready.
    pub async fn prepare(&self, pod_uid: &str, claims: &[(String, ResourceClaim)]) -> Result<Devices, String> {
        let mut devices = Vec::new();
        for (own, claim) in claims {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            let meta = &claim.metadata;
            let known = ClaimRef { namespace: text(&meta.namespace), name: text(&meta.name), uid: text(&meta.uid) };
            let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref()?.devices.as_ref());
            let results = allocation.and_then(|devices| devices.results.as_deref()).unwrap_or_default();
            let mut drivers: Vec<String> = results.iter().map(|result| result.driver.clone()).collect();
            drivers.sort();
            drivers.dedup();
            let turn = self.turn(&known.uid).await;
            // Record the claim first, so that it is unprepared even if the agent crashes now.
            let kept = Kept { claim: known.clone(), drivers: drivers.clone() };
            let dir = self.dir.join(&known.uid);
            let user = pod_uid.to_owned();
            blocking_under(&turn, move || keep(&dir, &user, &kept)).await.map_err(|error| error.to_string())?;
            for name in drivers {
                let prepared = driver::prepare(&endpoint(&name).await?, &known).await;
                let prepared = prepared.map_err(|why| format!("DRA driver {name}: {why}"))?;
                devices.extend(prepared.into_iter().map(|device| (own.clone(), device)));
            }
        }
        Ok(Devices(devices))
    }

    /// Unprepares the claims of an ended pod that no other pod on this node uses.
    ///
    /// # Errors
    /// A driver failed or is unavailable. The caller should retry.
    pub async fn release(&self, pod_uid: &str) -> Result<(), String> {
        let root = self.dir.clone();
        let user = pod_uid.to_owned();
        for claim in blocking(move || used_by(&root, &user)).await {
            let dir = self.dir.join(&claim);
            let turn = self.turn(&claim).await;
            let users = users(&dir);
            if !users.iter().any(|uid| uid == pod_uid) {
                // Another task released it meanwhile.
                continue;
            }
            if users.len() > 1 {
                let file = dir.join(pod_uid);
                blocking_under(&turn, move || std::fs::remove_file(file)).await.map_err(|error| error.to_string())?;
                continue;
            }
            let text = tokio::fs::read(dir.join(CLAIM_FILE)).await.unwrap_or_default();
            let Kept { claim, drivers } = serde_json::from_slice(&text).unwrap_or_default();
            for name in drivers {
                let undone = driver::unprepare(&endpoint(&name).await?, &claim).await;
                undone.map_err(|why| format!("DRA driver {name}: {why}"))?;
            }
            blocking_under(&turn, move || std::fs::remove_dir_all(dir)).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

fn keep(dir: &Path, pod_uid: &str, kept: &Kept) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    replace(&dir.join(CLAIM_FILE), &serde_json::to_vec(kept)?, false)?;
    std::fs::write(dir.join(pod_uid), "")
}

/// The UIDs of the claims below `root` that a pod uses. Blocks.
fn used_by(root: &Path, pod_uid: &str) -> Vec<String> {
    let mut claims = names(root);
    claims.retain(|claim| root.join(claim).join(pod_uid).exists());
    claims
}

/// The UIDs of the pods that use the claim stored in `dir`.
fn users(dir: &Path) -> Vec<String> {
    let mut users = names(dir);
    users.retain(|name| name != CLAIM_FILE);
    users
}

fn names(dir: &Path) -> Vec<String> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().into_string().ok()).collect()
}

impl Devices {
    /// Returns the edits for the claims and requests that the container names.
    ///
    /// # Errors
    /// No CDI file describes one of the devices.
    pub fn edits(&self, container: &Container) -> Result<Edits, String> {
        let dirs = cdi::DIRS.map(PathBuf::from);
        cdi::edits(&dirs, &self.ids(container))
    }

    fn ids(&self, container: &Container) -> Vec<String> {
        let wanted = container.resources.as_ref().and_then(|resources| resources.claims.as_deref()).unwrap_or_default();
        let is_wanted = |own: &str, device: &Prepared| {
            wanted.iter().filter(|claim| claim.name == own).any(|claim| {
                let request = claim.request.as_deref().filter(|request| !request.is_empty());
                let is_of = |of: &String, request: &str| of == request || of.split('/').next() == Some(request);
                device.requests.is_empty()
                    || request.is_none_or(|request| device.requests.iter().any(|of| is_of(of, request)))
            })
        };
        let devices = self.0.iter().filter(|(own, device)| is_wanted(own, device));
        let mut ids: Vec<String> = Vec::new();
        for id in devices.flat_map(|(_, device)| &device.cdi_ids) {
            if !ids.contains(id) {
                ids.push(id.clone());
            }
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use serde_json::json;

    use super::super::disk::Layout;
    use super::*;

    #[test]
    fn a_container_gets_the_devices_of_the_claims_and_requests_that_it_names() {
        let device = |requests: &[&str], id: &str| Prepared {
            requests: requests.iter().map(|request| (*request).to_owned()).collect(),
            cdi_ids: vec![id.to_owned()],
        };
        let devices = Devices(vec![
            ("gpus".to_owned(), device(&["big/first"], "v/c=0")),
            ("gpus".to_owned(), device(&["small"], "v/c=1")),
            ("other".to_owned(), device(&[], "v/c=2")),
        ]);
        let ids = |claims: serde_json::Value| {
            let container = json!({"name": "c", "resources": {"claims": claims}});
            devices.ids(&serde_json::from_value(container).unwrap())
        };
        assert_eq!(ids(json!([{"name": "gpus"}])), ["v/c=0", "v/c=1"]);
        assert_eq!(ids(json!([{"name": "gpus", "request": "big"}, {"name": "other"}])), ["v/c=0", "v/c=2"]);
        assert!(ids(json!([])).is_empty());
    }

    #[tokio::test]
    async fn claim_is_unprepared_with_its_last_pod() {
        let root = tempfile::tempdir().unwrap();
        let (claims, dir) = (Claims::new(root.path()), root.path().join("devices/claim"));
        let kept = Kept::default();
        ["a", "b"].iter().for_each(|pod| keep(&dir, pod, &kept).unwrap());
        claims.release("a").await.unwrap();
        assert_eq!(users(&dir), ["b"]);
        let turn = claims.turn("claim").await;
        assert!(claims.release("b").now_or_never().is_none(), "another pod is just having it prepared");
        keep(&dir, "c", &kept).unwrap();
        drop(turn);
        claims.release("b").await.unwrap();
        assert_eq!(users(&dir), ["c"]);
        claims.release("c").await.unwrap();
        assert!(!dir.exists());
    }

    #[test]
    fn terminated_pod_releases_devices_before_deletion() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path().to_owned());
        let assignments = Assignments::load(layout.clone()).unwrap();
        let claims = Claims::new(root.path());
        for (uid, phase) in [("ended", "Succeeded"), ("runs", "Running")] {
            let pod =
                json!({"metadata": {"name": uid, "namespace": "default", "uid": uid}, "spec": {"containers": []}});
            let assignment = json!({"pod": pod, "ip": null, "accepted_at": "2026-01-01T00:00:00Z", "stop": null});
            assignments.put(serde_json::from_value(assignment).unwrap());
            layout.write_status(uid, &serde_json::from_value(json!({"phase": phase})).unwrap());
        }
        ["ended", "runs", "gone"].iter().for_each(|pod| keep(&claims.dir.join("c"), pod, &Kept::default()).unwrap());
        assert_eq!(claims.over(&assignments), BTreeSet::from(["ended", "gone"].map(str::to_owned)));
    }
}
