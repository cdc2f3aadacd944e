//! Static pods: what the files of a directory say runs on this machine, whether or not there is a control plane.
//!
//! ```text
//!   directory ─inotify─▶ core::pods ─▶ sync ─▶ assignments ─▶ Pod actors        no API is needed for any of this
//!                                                  └─▶ core::mirror_steps ─▶ a mirror pod in the API for each
//! ```
//! The API only shows them: who deletes a mirror pod gets another one, and ends nothing. A static pod is known to the API by the uid of
//! its mirror, see [`Mirrors::api_uid`]. What is wrong with a manifest is an event of the node. Must never end a pod because its manifest cannot be
//! read.
pub mod core;
mod directory;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Message};
use tokio::sync::watch;

use self::core::{Files, HASH, MIRROR, MirrorStep, Seen, mirror_steps, shows};
use self::directory::Directory;
use super::Retry;
use super::control_plane::{ControlPlane, ControlPlaneError, EventType, PodReport};
use super::disk::Assignments;
use super::report::Recorder;
use super::sync::SyncActor;

/// The pause before a directory that cannot be read is tried again.
const DIRECTORY_RETRY: Duration = Duration::from_secs(10);

/// What the manifests say now.
pub(crate) struct Manifests(pub Files);
impl Message for Manifests {
    type Reply = ();
}

/// The pods by which the API shows this node's static ones.
pub(crate) struct Mirrors {
    assignments: Arc<Assignments>,
    /// By namespace and name.
    seen: Mutex<BTreeMap<(String, String), Seen>>,
    /// Counts what may call for a look.
    changes: watch::Sender<u64>,
}

impl Mirrors {
    pub(crate) fn new(assignments: Arc<Assignments>) -> Self {
        Self { assignments, seen: Mutex::default(), changes: watch::Sender::default() }
    }

    /// Something runs, or is shown, that was not, or no longer.
    pub(crate) fn look(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Nothing that was seen before counts any more: everything is told anew.
    pub(crate) fn forget(&self) {
        self.seen.lock().clear();
    }

    pub(crate) fn gone(&self, uid: &str) {
        self.seen.lock().retain(|_, seen| seen.uid != uid);
        self.look();
    }

    /// Takes a pod of the API, if it is a mirror.
    pub(crate) fn take(&self, pod: &Pod) -> bool {
        let meta = &pod.metadata;
        let Some(hash) = meta.annotations.as_ref().and_then(|all| all.get(MIRROR)) else { return false };
        let text = |of: &Option<String>| of.clone().unwrap_or_default();
        let deleted = meta.deletion_timestamp.is_some();
        let seen = Seen { uid: text(&meta.uid), hash: hash.clone(), deleted };
        self.seen.lock().insert((text(&meta.namespace), text(&meta.name)), seen);
        self.look();
        true
    }

    /// By the uids of the static pods.
    fn uids(&self) -> HashMap<String, String> {
        let seen = self.seen.lock();
        let shown =
            seen.iter().filter(|(key, seen)| self.assignments.find(&seen.hash).is_some_and(|of| shows(key, seen, &of)));
        shown.map(|(_, seen)| (seen.hash.clone(), seen.uid.clone())).collect()
    }

    /// The uid by which the API knows a pod of this node; `None` for a static pod that it does not show.
    pub(crate) fn api_uid(&self, uid: &str) -> Option<String> {
        match self.assignments.find(uid).is_some_and(|known| known.manifest.is_some()) {
            true => self.uids().remove(uid),
            false => Some(uid.to_owned()),
        }
    }

    /// The uid here of a pod that the API knows by this one.
    pub(crate) fn local_uid(&self, uid: &str) -> String {
        let shown = self.uids().into_iter().find(|(_, mirror)| mirror == uid);
        shown.map_or_else(|| uid.to_owned(), |(uid, _)| uid)
    }

    /// Reports as the API is to have them. What it does not show is left out: its status is told as soon as it does.
    pub(super) fn for_api(&self, reports: Vec<PodReport>) -> Vec<PodReport> {
        let reports = reports.into_iter();
        reports.filter_map(|report| Some(PodReport { uid: self.api_uid(&report.uid)?, ..report })).collect()
    }
}

/// The actor `manifests`.
#[derive(Clone)]
pub struct ManifestsActor {
    pub(crate) node: String,
    /// `None`: this node has no static pods.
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
                let mut told = BTreeMap::new();
                loop {
                    let follow = async {
                        let mut directory = Directory::open(&dir)?;
                        loop {
                            let (files, faults) = directory.read(&node).await?;
                            complain(faults, &mut told, &recorder);
                            // An actor that is just being restarted starts this one anew, too.
                            let _ = sync.ask(Manifests(files)).await;
                            directory.changed().await?;
                        }
                    };
                    let Err::<std::convert::Infallible, std::io::Error>(error) = follow.await;
                    tracing::warn!(dir = %dir.display(), %error, "the manifests of static pods cannot be read; what runs of them goes on");
                    tokio::time::sleep(DIRECTORY_RETRY).await;
                }
            });
        }
        let (mirrors, control) = (self.mirrors.clone(), self.control.clone());
        ctx.spawn(async move {
            let mut changes = mirrors.changes.subscribe();
            let mut retry = Retry::default();
            loop {
                changes.borrow_and_update();
                match show(&mirrors, &*control).await {
                    Ok(()) => {
                        retry.reset();
                        // The sender lives in `mirrors`.
                        let _ = changes.changed().await;
                    }
                    Err(error) => {
                        tracing::debug!(%error, "static pods cannot be shown in the API");
                        tokio::time::sleep(retry.next()).await;
                    }
                }
            }
        });
        Ok(())
    }
}

/// Tells of each fault once.
fn complain(faults: BTreeMap<PathBuf, String>, told: &mut BTreeMap<PathBuf, String>, recorder: &Recorder) {
    for (file, why) in faults.iter().filter(|(file, why)| told.get(*file) != Some(*why)) {
        let message = format!("{}: {why}", file.display());
        tracing::warn!("{message}");
        recorder.node(EventType::Warning, "InvalidManifest", message);
    }
    *told = faults;
}

/// Has the API show what runs here. Says nothing twice: what it did comes back with the next assignments. A pod that it refuses, as where its
/// namespace is missing, keeps no other from being shown.
async fn show(mirrors: &Mirrors, control: &dyn ControlPlane) -> Result<(), ControlPlaneError> {
    let steps = mirror_steps(&mirrors.assignments.all(), &mirrors.seen.lock().clone());
    let mut shown = Ok(());
    for step in steps {
        let taken = match step {
            MirrorStep::Create(pod) => {
                let hash = pod.metadata.annotations.as_ref().and_then(|all| all.get(HASH)).cloned();
                tracing::debug!(pod = ?pod.metadata.name, ?hash, "showing a static pod");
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
    async fn a_static_pod_that_the_api_refuses_to_show_hides_no_other() {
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
        let control = Objects::default();
        assert!(show(&Mirrors::new(assignments), &control).await.is_err(), "it is tried again");
        assert!(control.config_map("default", "mirror web-n1").await.unwrap().is_some());
    }
}
