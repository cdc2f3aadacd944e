//! What the agent keeps on disk, and where: assignments, last statuses, container state, logs, working directories.
//!
//! ```text
//! <dir>/agent.lock                                       locked while an agent lives; without a tmpfs fenced containers end with it
//!       services.json                                    services and endpoints last seen, for a start without a control plane
//!       services-synced.json                             the same a little older, for a start after a power cut, which may leave the first one empty
//!       service-addresses.json                           the addresses at which the userspace proxy has announced services
//!       pods/<uid>.json                                  the assignment: what this node must run, also without a control plane
//!       pods/<uid>.status.json                           the status last computed
//!       containers/<uid>/<container>.sources.json        ConfigMaps last seen, for restarts without a control plane; Secrets: see `volumes`
//!       containers/<uid>/<container>/<attempt>/          state of a run, the runtime's
//!       containers/<uid>/.sandbox/                       state of what the pod's containers share, the runtime's
//!       logs/<namespace>_<pod>_<uid>/<container>/<attempt>.log
//!       work/<uid>/<container>/                          working directory of a container that names none
//!       volumes/<uid>/                                   see `volumes`
//!       storage/<uid>/<volume>                           a volume that a driver has mounted, see `volumes::csi`
//!       device-plugins.json                              which containers have which devices of plugins, and what came with them
//!       provisioned                                      is there once directories were made for claims here
//! ```
//! The layout of the logs is Kubernetes' under `/var/log/pods`. Everything of a pod goes when the pod has gone.
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::resize::Resize;
use super::volumes::remove_tree;
use phalanx_api::{typed, typed_text};
use phalanx_pods::failover::{Fencing, fencing};
use phalanx_pods::needs::handler;
use phalanx_runtime::{Runtime, Runtimes, process};
use phalanx_sys::files::{self, Survives};

/// The runtime of plain processes.
const PLAIN: &str = "process";
/// How often something is written again that the disk had no room for.
pub const UNWRITTEN_RETRY: Duration = Duration::from_secs(5);

/// The paths under the agent's directory.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
    /// Statuses that the disk had no room for, by the pod's uid. The same for all clones.
    unwritten: Arc<Mutex<BTreeMap<String, PodStatus>>>,
}

impl Layout {
    pub fn new(root: PathBuf) -> Self {
        Self { root, unwritten: Arc::default() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn pods(&self) -> PathBuf {
        self.root.join("pods")
    }

    /// The agent holds a shared lock on it for as long as it lives.
    pub fn lock(&self) -> PathBuf {
        self.root.join("agent.lock")
    }

    pub fn services(&self) -> PathBuf {
        self.root.join("services.json")
    }

    pub fn services_synced(&self) -> PathBuf {
        self.root.join("services-synced.json")
    }

    pub fn host_port_addresses(&self) -> PathBuf {
        self.root.join("host-port-addresses.json")
    }

    pub fn service_addresses(&self) -> PathBuf {
        self.root.join("service-addresses.json")
    }

    /// State of all containers; see `runtime::process::kill_node_processes`.
    pub fn containers(&self) -> PathBuf {
        self.root.join("containers")
    }

    pub fn pod_containers(&self, uid: &str) -> PathBuf {
        self.containers().join(uid)
    }

    /// State of the pod's sandbox. No container has a name with a dot.
    pub fn sandbox(&self, uid: &str) -> PathBuf {
        self.pod_containers(uid).join(".sandbox")
    }

    pub fn attempt(&self, uid: &str, container: &str, attempt: u32) -> PathBuf {
        self.pod_containers(uid).join(container).join(attempt.to_string())
    }

    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    pub fn pod_logs(&self, namespace: &str, pod: &str, uid: &str) -> PathBuf {
        self.logs().join(format!("{namespace}_{pod}_{uid}"))
    }

    pub fn work(&self) -> PathBuf {
        self.root.join("work")
    }

    pub fn pod_work(&self, uid: &str) -> PathBuf {
        self.work().join(uid)
    }

    /// See [`Volumes`](super::volumes::Volumes).
    pub fn volumes(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// The attempts of a container of which state is left, ascending.
    pub fn attempts(&self, uid: &str, container: &str) -> Vec<u32> {
        let mut found: Vec<u32> = std::fs::read_dir(self.pod_containers(uid).join(container))
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect();
        found.sort();
        found
    }

    pub fn assignment(&self, uid: &str) -> PathBuf {
        self.pods().join(format!("{uid}.json"))
    }

    fn status(&self, uid: &str) -> PathBuf {
        self.pods().join(format!("{uid}.status.json"))
    }

    pub fn read_status(&self, uid: &str) -> Option<PodStatus> {
        let unwritten = self.unwritten.lock().get(uid).cloned();
        unwritten.or_else(|| typed(&std::fs::read(self.status(uid)).ok()?).ok())
    }

    /// Whether the disk has not taken the last status of the pod: who wrote it is to try again.
    pub fn is_unwritten(&self, uid: &str) -> bool {
        self.unwritten.lock().contains_key(uid)
    }

    /// Whether the pod has ended, by its last status.
    pub fn is_over(&self, uid: &str) -> bool {
        let phase = self.read_status(uid).and_then(|status| status.phase);
        phase.as_deref().is_some_and(phalanx_pods::has_ended)
    }

    /// Whether a container of the pod runs, by its last status.
    pub fn is_running(&self, uid: &str) -> bool {
        self.read_status(uid).is_some_and(|status| has_running(&status))
    }

    /// Kept for the agent's next start. This agent goes by it also where the disk has no room: a pod that has filled it and ended would else count as
    /// running, and all that it left there would stay.
    pub fn write_status(&self, uid: &str, status: &PodStatus) {
        let path = self.status(uid);
        let bytes = typed_text(status).map_err(io::Error::from);
        let written = bytes.and_then(|bytes| replace(&path, &bytes, outlives_power(status)));
        let mut unwritten = self.unwritten.lock();
        match written {
            Ok(()) => drop(unwritten.remove(uid)),
            Err(error) => {
                if unwritten.insert(uid.to_owned(), status.clone()).is_none() {
                    tracing::warn!(path = %path.display(), %error, "cannot keep the status of a pod on disk yet");
                }
            }
        }
    }

    /// Removes everything of a pod but its assignment and its status.
    pub fn remove_pod(&self, namespace: &str, pod: &str, uid: &str) {
        for dir in [self.pod_containers(uid), self.pod_logs(namespace, pod, uid), self.pod_work(uid)] {
            if let Err(error) = remove_tree(&dir) {
                tracing::warn!(dir = %dir.display(), %error, "cannot remove a directory of a pod");
            }
        }
    }

    /// Removes the state of a pod's containers, so that all of them begin again. Its logs and working directories stay.
    pub fn remove_containers(&self, uid: &str) {
        if let Err(error) = remove_tree(&self.pod_containers(uid)) {
            tracing::warn!(uid, %error, "cannot remove the state of a pod's containers");
        }
    }

    /// The uids of pods whose status is kept.
    pub fn statuses(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.pods()).into_iter().flatten().flatten();
        let written = entries.filter_map(|of| Some(of.file_name().to_str()?.strip_suffix(".status.json")?.to_owned()));
        // Some are in both.
        written.chain(self.unwritten.lock().keys().cloned()).collect()
    }

    pub fn remove_status(&self, uid: &str) {
        self.unwritten.lock().remove(uid);
        let _ = std::fs::remove_file(self.status(uid));
    }
}

/// The pod must stop here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopOrder {
    pub grace_seconds: u64,
    /// It is none of ours any more: nobody waits for our report.
    pub removed: bool,
    /// It was stopped for want of a lease, and begins anew if it is still ours when the lease is back.
    #[serde(default)]
    pub fenced: bool,
}

/// A pod that this node must run, or must stop.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    pub pod: Arc<Pod>,
    /// The address that it was given; `None` for pods of the host's network.
    pub ip: Option<IpAddr>,
    /// The addresses that it has instead, where plugins make its network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plugin_ips: Vec<IpAddr>,
    #[serde(with = "phalanx_runtime::rfc3339")]
    pub accepted_at: Timestamp,
    pub stop: Option<StopOrder>,
    /// Since it was asked to hold other resources than at its start.
    #[serde(default)]
    pub resize: Option<Resize>,
    /// The file that describes it, for a static pod: no control plane decides about it.
    #[serde(default)]
    pub manifest: Option<String>,
}

impl Assignment {
    pub fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    pub fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub fn name(&self) -> &str {
        self.pod.metadata.name.as_deref().unwrap_or_default()
    }

    /// Whether it was stopped for want of a lease, and may begin anew.
    pub fn is_fenced(&self) -> bool {
        self.stop.is_some_and(|stop| stop.fenced)
    }

    /// The id of the pod's actor.
    pub fn key(&self) -> String {
        format!("{}_{}", self.namespace(), self.name())
    }
}

/// Whether a status must hold after a power loss: that of a pod that has ended, which would run a second time. Of others no container is left to
/// describe, and they change often.
fn outlives_power(status: &PodStatus) -> bool {
    status.phase.as_deref().is_some_and(phalanx_pods::has_ended)
}

fn has_running(status: &PodStatus) -> bool {
    let containers = [&status.container_statuses, &status.init_container_statuses].into_iter().flatten().flatten();
    containers.filter_map(|of| of.state.as_ref()).any(|state| state.running.is_some())
}

/// A pod's containers, and those that initialize it.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
}

/// Whether a name from outside can be a part of a path.
pub fn is_name_safe(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 253
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
}

/// Whether the names that are parts of paths can be.
pub fn is_path_safe(pod: &Pod) -> bool {
    let safe = |name: Option<&str>| name.is_some_and(is_name_safe);
    let meta = &pod.metadata;
    safe(meta.uid.as_deref())
        && safe(meta.name.as_deref())
        && safe(meta.namespace.as_deref())
        && containers(pod).all(|container| safe(Some(&container.name)))
}

/// All assignments, in memory and on disk.
pub struct Assignments {
    layout: Layout,
    by_uid: Mutex<BTreeMap<String, Assignment>>,
    /// The uids of those that the disk had no room for.
    unwritten: Mutex<BTreeSet<String>>,
    /// Whether one of them is of an exclusive pod.
    exclusive: watch::Sender<bool>,
    /// The uids of pods that ran as plain processes when the agent began.
    plain: Mutex<BTreeSet<String>>,
}

impl Assignments {
    /// Reads what an earlier agent left. A file that cannot be read is reported and left alone.
    pub fn load(layout: Layout) -> io::Result<Self> {
        std::fs::create_dir_all(layout.pods())?;
        // What it was writing when it was killed. It may name secrets of pods, and nobody would ever remove it.
        files::remove_unfinished(layout.root());
        files::remove_unfinished(&layout.pods());
        let mut by_uid = BTreeMap::new();
        for entry in std::fs::read_dir(layout.pods())? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if !name.ends_with(".json") || name.ends_with(".status.json") {
                continue;
            }
            let read = std::fs::read(&path).and_then(|bytes| Ok(typed::<Assignment>(&bytes)?));
            match read {
                Ok(assignment) if is_path_safe(&assignment.pod) => {
                    by_uid.insert(assignment.uid().to_owned(), assignment);
                }
                Ok(_) => tracing::warn!(path = %path.display(), "an assignment on disk has impossible names"),
                Err(error) => tracing::warn!(path = %path.display(), %error, "an assignment on disk cannot be read"),
            }
        }
        let is_plain = |known: &&Assignment| {
            containers(&known.pod).any(|container| {
                let last = layout.attempts(known.uid(), &container.name).pop();
                last.is_some_and(|attempt| process::is_held(&layout.attempt(known.uid(), &container.name, attempt)))
            })
        };
        let plain = by_uid.values().filter(is_plain).map(|known| known.uid().to_owned()).collect();
        let exclusive = watch::Sender::new(has_exclusive(&by_uid));
        let (by_uid, plain) = (Mutex::new(by_uid), Mutex::new(plain));
        Ok(Self { layout, by_uid, unwritten: Mutex::default(), exclusive, plain })
    }

    /// What runs a pod here. Where such pods are isolated by now, one that has run on as a plain process stays what it is: nothing is ended because a
    /// node can do more than before.
    pub fn runtime_of(&self, runtimes: &Runtimes, pod: &Pod) -> Option<Arc<dyn Runtime>> {
        let wanted = runtimes.select(handler(pod))?;
        let is_plain = || pod.metadata.uid.as_ref().is_some_and(|uid| self.plain.lock().contains(uid));
        let former = if wanted.isolates() && is_plain() { runtimes.select(Some(PLAIN)) } else { None };
        Some(former.unwrap_or(wanted))
    }

    /// Where they are, and all else of their pods.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub fn all(&self) -> Vec<Assignment> {
        self.by_uid.lock().values().cloned().collect()
    }

    pub fn find(&self, uid: &str) -> Option<Assignment> {
        self.by_uid.lock().get(uid).cloned()
    }

    /// Whether pods that are fenced by the node's lease run here, or are to.
    pub fn exclusive(&self) -> watch::Receiver<bool> {
        self.exclusive.subscribe()
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Assignment>)) {
        let mut by_uid = self.by_uid.lock();
        change(&mut by_uid);
        let is_any = has_exclusive(&by_uid);
        self.exclusive.send_if_modified(|known| std::mem::replace(known, is_any) != is_any);
    }

    /// Whether nothing of a pod runs here, so that what it had can be taken back. One that has failed may still be ending.
    pub fn is_over(&self, uid: &str) -> bool {
        if !self.by_uid.lock().contains_key(uid) {
            return true;
        }
        let status = self.layout.read_status(uid).unwrap_or_default();
        status.phase.as_deref().is_some_and(phalanx_pods::has_ended) && !has_running(&status)
    }

    /// Changes an assignment in memory alone, for those who look it up at once. [`Assignments::put`] must follow, unless what is on disk leads to
    /// the same.
    pub fn stage(&self, assignment: Assignment) {
        self.change(|by_uid| drop(by_uid.insert(assignment.uid().to_owned(), assignment)));
    }

    /// Keeps an assignment, synced to disk: it must hold after a power loss.
    pub fn put(&self, assignment: Assignment) {
        self.write(&assignment);
        self.change(|by_uid| drop(by_uid.insert(assignment.uid().to_owned(), assignment)));
    }

    fn write(&self, assignment: &Assignment) {
        let (uid, path) = (assignment.uid(), self.layout.assignment(assignment.uid()));
        let written = typed_text(assignment).map_err(io::Error::from).and_then(|bytes| replace(&path, &bytes, true));
        let mut unwritten = self.unwritten.lock();
        match written {
            Ok(()) => drop(unwritten.remove(uid)),
            Err(error) => {
                // The pod runs all the same.
                if unwritten.insert(uid.to_owned()) {
                    tracing::warn!(path = %path.display(), %error, "cannot keep an assignment on disk yet");
                }
            }
        }
    }

    /// Writes those again that the disk had no room for. A later agent would miss them while no control plane tells it of them, and would end nothing
    /// of those that are deleted meanwhile. Called by the actor that also removes them: none is written after that.
    pub fn write_again(&self) {
        let unwritten = self.unwritten.lock().clone();
        unwritten.iter().filter_map(|uid| self.find(uid)).for_each(|known| self.write(&known));
    }

    pub fn remove(&self, uid: &str) {
        self.unwritten.lock().remove(uid);
        self.change(|by_uid| drop(by_uid.remove(uid)));
        self.plain.lock().remove(uid);
        let _ = std::fs::remove_file(self.layout.assignment(uid));
    }
}

fn has_exclusive(by_uid: &BTreeMap<String, Assignment>) -> bool {
    by_uid.values().any(|known| fencing(&known.pod) == Fencing::NodeLease)
}

/// Replaces a file as a whole; readable by its owner only, since pods may hold secrets.
pub fn replace(path: &Path, bytes: &[u8], sync: bool) -> io::Result<()> {
    let survives = if sync { Survives::PowerCut } else { Survives::Process };
    files::replace(path, bytes, 0o600, survives).map_err(|error| error.source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(uid: &str, container: &str) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "default", "uid": uid},
            "spec": {"containers": [{"name": container}]}}))
        .unwrap()
    }

    #[test]
    fn assignments_survive_a_restart_and_a_broken_file_harms_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned());
        let assignment = Assignment {
            pod: Arc::new(pod("u1", "c")),
            ip: Some("127.1.0.1".parse().unwrap()),
            plugin_ips: vec!["10.9.0.7".parse().unwrap()],
            accepted_at: Timestamp::from_second(1_800_000_000).unwrap(),
            stop: Some(StopOrder { grace_seconds: 3, removed: true, fenced: true }),
            resize: Some(Resize::default()),
            manifest: Some("web.yaml".to_owned()),
        };
        let kept = Assignments::load(layout.clone()).unwrap();
        kept.put(assignment.clone());
        layout.write_status("u1", &PodStatus { phase: Some("Running".into()), ..PodStatus::default() });
        std::fs::write(layout.pods().join("u2.json"), "{").unwrap();
        let again = Assignments::load(layout.clone()).unwrap();
        assert_eq!(again.all(), [assignment]);
        assert_eq!(layout.read_status("u1").unwrap().phase.as_deref(), Some("Running"));
        again.remove("u1");
        layout.remove_pod("default", "web", "u1");
        assert!(layout.read_status("u1").is_some());
        layout.remove_status("u1");
        assert!(layout.read_status("u1").is_none());
        assert!(Assignments::load(layout).unwrap().all().is_empty());
    }

    #[test]
    fn it_is_known_whether_an_exclusive_pod_is_among_them_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned());
        let kept = Assignments::load(layout.clone()).unwrap();
        let exclusive = kept.exclusive();
        let assign = |uid, is_exclusive: bool| {
            let mut pod = pod(uid, "c");
            pod.metadata.annotations = Some([("phalanx.dev/exclusive".to_owned(), is_exclusive.to_string())].into());
            let (pod, accepted_at) = (Arc::new(pod), Timestamp::UNIX_EPOCH);
            let plugin_ips = Vec::new();
            kept.put(Assignment { pod, ip: None, plugin_ips, accepted_at, stop: None, resize: None, manifest: None });
        };
        assign("u1", false);
        assert!(!*exclusive.borrow());
        assign("u2", true);
        assert!(*exclusive.borrow());
        let again = Assignments::load(layout).unwrap().exclusive();
        assert!(*again.borrow());
        kept.remove("u1");
        assert!(*exclusive.borrow());
        kept.remove("u2");
        assert!(!*exclusive.borrow());
    }

    #[test]
    fn what_an_agent_was_writing_when_it_was_killed_does_not_stay() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned());
        Assignments::load(layout.clone()).unwrap();
        layout.write_status("u1", &PodStatus::default());
        let unfinished = [layout.status("u1"), layout.assignment("u2"), layout.services()];
        for path in &unfinished {
            std::fs::write(format!("{}.4711-3.tmp", path.display()), "{").unwrap();
        }
        Assignments::load(layout.clone()).unwrap();
        let names =
            |dir: &Path| -> Vec<_> { std::fs::read_dir(dir).unwrap().map(|of| of.unwrap().file_name()).collect() };
        assert_eq!((names(layout.root()), names(&layout.pods())), (vec!["pods".into()], vec!["u1.status.json".into()]));
    }

    #[test]
    fn a_power_cut_takes_no_status_of_a_pod_that_has_done_its_work() {
        let synced = |phase: &str| outlives_power(&PodStatus { phase: Some(phase.to_owned()), ..PodStatus::default() });
        assert!(synced("Succeeded") && synced("Failed"));
        assert!(!synced("Pending") && !synced("Running") && !outlives_power(&PodStatus::default()));
    }

    #[test]
    fn names_that_leave_the_directory_are_refused() {
        assert!(is_path_safe(&pod("u-1", "c")));
        for wrong in [pod("../u", "c"), pod("", "c"), pod("u", "../../etc"), pod("u", ".."), pod("a/b", "c")] {
            assert!(!is_path_safe(&wrong));
        }
    }
}
