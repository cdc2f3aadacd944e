//! Keeps the files of mounted ConfigMaps, Secrets, tokens and downward API fields up to date.
//!
//! Every [`POLL_MS`], and on request, one call fetches the versions of all mounted objects and the current token
//! prefix. Only pods whose inputs changed are rewritten. An unreachable control plane changes nothing. The same loop
//! removes the directories of deleted volumes and applies new sizes. The actor loses nothing important when it
//! restarts.
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use phalanx_actors::{Actor, Ctx, Exit};

use super::projection::Projection;
use super::{Volumes, provisioned, used};
use crate::addresses::PodAddresses;
use crate::disk::{Assignments, containers};
use crate::env::SourceKind;
use crate::node_info::NodeInfo;
use crate::report::Recorder;
use crate::{ControlPlane, ControlPlaneError, EventType, tasks};

/// The polling interval in a small cluster, which roughly bounds how long a change takes to reach the files.
const POLL_MS: u64 = 10_000;
/// Volume sizes rarely change, so they are fetched only once in this many rounds.
const ROUNDS_PER_RESIZE: u64 = 3;

type Labels = Option<BTreeMap<String, String>>;
type Reference = (SourceKind, String, String);

/// The input versions from which each pod's files were written, by UID.
pub(super) type Stamps = HashMap<String, Stamp>;

#[derive(PartialEq)]
pub(super) struct Stamp {
    labels: Labels,
    annotations: Labels,
    resources: Vec<Option<ResourceRequirements>>,
    versions: Vec<Option<String>>,
}

/// The `volumes` actor, which refreshes the files of mounted objects.
#[derive(Clone)]
pub struct Refresher {
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) assignments: Arc<Assignments>,
    pub(crate) addresses: Arc<PodAddresses>,
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) control: Arc<dyn ControlPlane>,
}

impl Actor for Refresher {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let this = self.clone();
        ctx.spawn(async move {
            let (volumes, assignments) = (this.volumes.clone(), this.assignments.clone());
            super::blocking(move || volumes.collect(|uid| assignments.find(uid).is_some())).await;
            let (mut stamps, mut sizes) = (Stamps::new(), provisioned::Sizes::new());
            for round_number in 1_u64.. {
                tokio::select! {
                    () = tokio::time::sleep(this.control.poll_interval(Duration::from_millis(POLL_MS))) => {}
                    () = this.volumes.wanted.notified() => {}
                }
                if let Err(error) = this.refresh_changed(&mut stamps).await {
                    tracing::debug!(%error, "cannot fetch the versions of mounted objects");
                }
                if let Err(error) = provisioned::clear(this.assignments.layout().root(), &*this.control).await {
                    tracing::debug!(%error, "cannot fetch the volumes to remove");
                }
                if round_number.is_multiple_of(ROUNDS_PER_RESIZE) {
                    let root = this.assignments.layout().root();
                    if let Err(error) = provisioned::resize(root, &*this.control, &mut sizes).await {
                        tracing::debug!(%error, "cannot fetch the sizes of volumes");
                    }
                }
            }
        });
        Ok(())
    }
}

impl Refresher {
    /// Rewrites the volumes whose inputs have changed since the last round.
    pub(super) async fn refresh_changed(&self, stamps: &mut Stamps) -> Result<(), ControlPlaneError> {
        let running = self.assignments.all().into_iter().filter(|known| known.stop.is_none());
        let pods: Vec<_> = running
            .filter_map(|known| Some((references(&known.pod)?, known)))
            .filter(|(_, known)| self.volumes.is_prepared(known.uid()))
            .collect();
        stamps.retain(|uid, _| pods.iter().any(|(_, known)| known.uid() == uid));
        let asked: BTreeSet<Reference> = pods.iter().flat_map(|(references, _)| references).cloned().collect();
        let asked: Vec<Reference> = asked.into_iter().collect();
        let (versions, beginning) = match asked.is_empty() && !pods.iter().any(|(_, known)| has_token(&known.pod)) {
            true => Default::default(),
            false => self.control.versions_and_tokens(&asked).await?,
        };
        *self.volumes.beginning.lock() = beginning;
        let versions: HashMap<_, _> = asked.iter().zip(versions).collect();
        for (references, known) in &pods {
            let (pod, meta) = (known.allocated_pod(), &known.pod.metadata);
            let stamp = Stamp {
                labels: meta.labels.clone(),
                annotations: meta.annotations.clone(),
                resources: containers(&pod).map(|container| container.resources.clone()).collect(),
                versions: references.iter().map(|of| versions.get(of).cloned().flatten()).collect(),
            };
            if stamps.get(known.uid()) == Some(&stamp) && !self.volumes.has_due_token(known.uid()) {
                continue;
            }
            let runtime = self.assignments.runtime_of(&self.node.runtimes, &pod);
            let is_task = runtime.is_some_and(|runtime| runtime.tasks().is_some());
            let pod = if is_task { tasks::for_volumes(&pod) } else { pod };
            let wrong = self.volumes.refresh(&pod, &self.node.facts(self.addresses.of(known.uid()))).await;
            for error in &wrong {
                self.recorder.pod(&known.pod, None, EventType::Warning, "FailedMount", error.to_string());
            }
            // Failures are retried in the next round.
            if wrong.is_empty() {
                stamps.insert(known.uid().to_owned(), stamp);
            }
        }
        Ok(())
    }
}

/// Whether there is a token in a pod's volumes.
fn has_token(pod: &Pod) -> bool {
    used::needed(pod).any(|volume| Projection::of(volume).is_some_and(|projection| !projection.tokens().is_empty()))
}

/// The objects that a pod's volumes use. `None` if the agent writes no files for the pod.
fn references(pod: &Pod) -> Option<Vec<Reference>> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let projections: Vec<Projection> = used::needed(pod).filter_map(Projection::of).collect();
    let objects = projections.iter().flat_map(Projection::references);
    (!projections.is_empty()).then(|| objects.map(|(kind, name)| (kind, namespace.clone(), name)).collect())
}
