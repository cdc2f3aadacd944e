//! Static pods: pods defined by the files in a directory. They run with or without a control plane.
//!
//! ```text
//!   directory ─inotify─▶ core::pods ─▶ sync ─▶ assignments ─▶ Pod actors        no API is needed for any of this
//!                                                  └─▶ core::mirror_steps ─▶ a mirror pod in the API for each
//! ```
//! Mirror pods are only a view: a deleted one is recreated, and the static pod keeps running. The API knows a static
//! pod by its mirror's UID. Manifest errors are reported as node events. Must never stop a pod because its manifest
//! cannot be read.
pub mod core;
mod directory;
#[cfg_attr(not(target_os = "linux"), path = "inotify/other.rs")]
mod inotify;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Message, Retry};
use tokio::sync::watch;

use self::core::{Files, HASH, MIRROR, MirrorStep, Seen, mirror_steps, shows};
use self::directory::Directory;
use super::RETRY_BACKOFF;
use super::control_plane::{ControlPlane, ControlPlaneError, EventType, PodReport};
use super::disk::Assignments;
use super::report::Recorder;
use super::sync::SyncActor;

/// The pause before a directory that cannot be read is tried again.
const DIRECTORY_RETRY: Duration = Duration::from_secs(10);

/// The current content of the manifest directory.
pub(crate) struct Manifests(pub Files);
impl Message for Manifests {
    type Reply = ();
}

/// The mirror pods of this node's static pods.
pub(crate) struct Mirrors {
    assignments: Arc<Assignments>,
    /// By namespace and name.
    seen: Mutex<BTreeMap<(String, String), Seen>>,
    /// Incremented whenever the mirror pods may need an update.
    changes: watch::Sender<u64>,
}

impl Mirrors {
    pub(crate) fn new(assignments: Arc<Assignments>) -> Self {
        Self { assignments, seen: Mutex::default(), changes: watch::Sender::default() }
    }

    /// Signals that a static pod or a mirror pod was added or removed.
    pub(crate) fn request_update(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Forgets all mirror pods, before the control plane sends a full list.
    pub(crate) fn forget(&self) {
        self.seen.lock().clear();
    }

    pub(crate) fn gone(&self, uid: &str) {
        self.seen.lock().retain(|_, seen| seen.uid != uid);
        self.request_update();
    }

    /// Records a pod from the API if it is a mirror pod, and returns whether it is.
    pub(crate) fn take(&self, pod: &Pod) -> bool {
        let meta = &pod.metadata;
        let Some(hash) = meta.annotations.as_ref().and_then(|all| all.get(MIRROR)) else { return false };
        let text = |of: &Option<String>| of.clone().unwrap_or_default();
        let deleted = meta.deletion_timestamp.is_some();
        let seen = Seen { uid: text(&meta.uid), hash: hash.clone(), deleted };
        self.seen.lock().insert((text(&meta.namespace), text(&meta.name)), seen);
        self.request_update();
        true
    }

    /// The UIDs of the mirror pods, by the UIDs of their static pods.
    fn uids(&self) -> HashMap<String, String> {
        let seen = self.seen.lock();
        let shown =
            seen.iter().filter(|(key, seen)| self.assignments.find(&seen.hash).is_some_and(|of| shows(key, seen, &of)));
        shown.map(|(_, seen)| (seen.hash.clone(), seen.uid.clone())).collect()
    }

    /// The UID by which the API knows a local pod. `None` for a static pod without a mirror.
    pub(crate) fn api_uid(&self, uid: &str) -> Option<String> {
        match self.assignments.find(uid).is_some_and(|known| known.manifest.is_some()) {
            true => self.uids().remove(uid),
            false => Some(uid.to_owned()),
        }
    }

    /// The local UID of the pod that the API knows as `uid`.
    pub(crate) fn local_uid(&self, uid: &str) -> String {
        let shown = self.uids().into_iter().find(|(_, mirror)| mirror == uid);
        shown.map_or_else(|| uid.to_owned(), |(uid, _)| uid)
    }

    /// Rewrites reports to use API UIDs. Drops those of static pods without a mirror; their status is reported once
    /// they have one.
    pub(super) fn for_api(&self, reports: Vec<PodReport>) -> Vec<PodReport> {
        let reports = reports.into_iter();
        reports.filter_map(|report| Some(PodReport { uid: self.api_uid(&report.uid)?, ..report })).collect()
    }
}

/// The actor `manifests`.
#[derive(Clone)]
pub struct ManifestsActor {
    pub(crate) node: String,
    /// The manifest directory, if the node has one.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) mirrors: Arc<Mirrors>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) control: Arc<dyn ControlPlane>,
}

impl Actor for ManifestsActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let parent = ctx.path().rsplit_once('/').map_or("", |(parent, _)| parent);
        let sync = ctx.system().named::<SyncActor>(&format!("{parent}/sync"));
        if let Some(dir) = self.dir.clone() {
            let (node, recorder) = (self.node.clone(), self.recorder.clone());
            ctx.spawn(async move {
                let mut reported = BTreeMap::new();
                loop {
                    let follow = async {
                        let mut directory = Directory::open(&dir)?;
                        loop {
                            let (files, faults) = directory.read(&node).await?;
                            report_problems(faults, &mut reported, &recorder);
                            // If `sync` is restarting, this actor restarts with it.
                            let _ = sync.ask(Manifests(files)).await;
                            directory.changed().await?;
                        }
                    };
                    let Err::<std::convert::Infallible, std::io::Error>(error) = follow.await;
                    tracing::warn!(dir = %dir.display(), %error, "cannot read the static pod manifests; running static pods are kept");
                    tokio::time::sleep(DIRECTORY_RETRY).await;
                }
            });
        }
        let (mirrors, control) = (self.mirrors.clone(), self.control.clone());
        ctx.spawn(async move {
            let mut changes = mirrors.changes.subscribe();
            let mut retry = Retry::new(&RETRY_BACKOFF);
            loop {
                changes.borrow_and_update();
                match show(&mirrors, &*control).await {
                    Ok(()) => {
                        retry.reset();
                        // The sender lives in `mirrors`.
                        let _ = changes.changed().await;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot update the mirror pods");
                        tokio::time::sleep(retry.next_delay()).await;
                    }
                }
            }
        });
        Ok(())
    }
}

/// Reports each manifest problem once.
fn report_problems(faults: BTreeMap<PathBuf, String>, reported: &mut BTreeMap<PathBuf, String>, recorder: &Recorder) {
    for (file, why) in faults.iter().filter(|(file, why)| reported.get(*file) != Some(*why)) {
        let message = format!("{}: {why}", file.display());
        tracing::warn!("{message}");
        recorder.node(EventType::Warning, "InvalidManifest", message);
    }
    *reported = faults;
}

/// Creates and deletes mirror pods. Sends no request twice, because the results come back with the next assignments. A
/// rejected pod (for a missing namespace, for example) does not block the others.
async fn show(mirrors: &Mirrors, control: &dyn ControlPlane) -> Result<(), ControlPlaneError> {
    let steps = mirror_steps(&mirrors.assignments.all(), &mirrors.seen.lock().clone());
    let mut shown = Ok(());
    for step in steps {
        let taken = match step {
            MirrorStep::Create(pod) => {
                let hash = pod.metadata.annotations.as_ref().and_then(|all| all.get(HASH)).cloned();
                tracing::debug!(pod = ?pod.metadata.name, ?hash, "creating a mirror pod");
                control.mirror(pod).await
            }
            MirrorStep::Delete(namespace, name, uid) => control.pod_terminated(&namespace, &name, &uid).await,
        };
        shown = shown.and(taken);
    }
    shown
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::core::pods;
    use super::*;
    use crate::disk::{Assignment, Layout};
    use crate::volumes::tests::Objects;

    #[tokio::test]
    async fn rejected_mirror_pod_does_not_block_others() {
        let dir = tempfile::tempdir().unwrap();
        let assignments = Arc::new(Assignments::load(Layout::new(dir.path().to_owned())).unwrap());
        for namespace in ["absent", "default"] {
            let metadata = format!("{{name: web, namespace: {namespace}}}");
            let text = format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {metadata}\nspec: {{containers: [{{name: c, image: i}}]}}\n"
            );
            assignments.put(Assignment {
                pod: pods(namespace, &text, "n1", Timestamp::UNIX_EPOCH).unwrap().remove(0),
                ip: None,
                plugin_ips: Vec::new(),
                accepted_at: Timestamp::UNIX_EPOCH,
                stop: None,
                resize: None,
                manifest: Some(namespace.to_owned()),
            });
        }
        // A later write would create the temporary directory again.
        assignments.layout().flush();

        let control = Objects::default();
        assert!(show(&Mirrors::new(assignments), &control).await.is_err(), "it is tried again");
        assert!(control.config_map("default", "mirror web-n1").await.unwrap().is_some());
    }
}
