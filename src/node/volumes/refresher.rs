//! Keeps the files of mounted ConfigMaps, Secrets, tokens and fields fresh while their pods run.
//!
//! Every [`LOOK_MS`], and when somebody wants it, one question: which versions do the objects have that are mounted here, and does another key sign
//! tokens? Only a pod of which something changed is then written anew. A control plane that is silent changes nothing. So are the directories of
//! deleted volumes removed, and others held to new sizes. A child of the agent's supervisor; it holds nothing that a successor would miss.
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use phalanx_actors::{Actor, Ctx, Exit};

use super::projection::Projection;
use super::{Volumes, provisioned};
use crate::addresses::PodAddresses;
use crate::disk::{Assignments, containers};
use crate::env::SourceKind;
use crate::node_info::NodeInfo;
use crate::report::Recorder;
use crate::{ControlPlane, ControlPlaneError, EventType};

/// The time between looks: a change is in its files within it and little more.
const LOOK_MS: u64 = 10_000;
/// The sizes of volumes are asked for with one look in so many: they seldom change.
const LOOKS_FOR_SIZES: u64 = 3;

type Labels = Option<BTreeMap<String, String>>;
type Reference = (SourceKind, String, String);

/// What the files of each pod were made of, by uid.
pub(super) type Stamps = HashMap<String, Stamp>;

#[derive(PartialEq)]
pub(super) struct Stamp {
    labels: Labels,
    annotations: Labels,
    resources: Vec<Option<ResourceRequirements>>,
    versions: Vec<Option<String>>,
}

/// The actor. See the module.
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
            for look in 1_u64.. {
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(LOOK_MS)) => {}
                    () = this.volumes.wanted.notified() => {}
                }
                if let Err(error) = this.look(&mut stamps).await {
                    tracing::debug!(%error, "cannot ask for the versions of mounted objects");
                }
                if let Err(error) = provisioned::clear(this.assignments.layout().root(), &*this.control).await {
                    tracing::debug!(%error, "cannot ask for the volumes that are to be removed");
                }
                if look.is_multiple_of(LOOKS_FOR_SIZES) {
                    let root = this.assignments.layout().root();
                    if let Err(error) = provisioned::resize(root, &*this.control, &mut sizes).await {
                        tracing::debug!(%error, "cannot ask for the sizes of volumes");
                    }
                }
            }
        });
        Ok(())
    }
}

impl Refresher {
    /// Writes anew what has changed since the last look.
    pub(super) async fn look(&self, stamps: &mut Stamps) -> Result<(), ControlPlaneError> {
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
        // A leader of an earlier version does not say, and its tokens begin otherwise: by the word of another they would be replaced at each look.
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
            let wrong = self.volumes.refresh(&pod, &self.node.facts(self.addresses.of(known.uid()))).await;
            for error in &wrong {
                self.recorder.pod(&known.pod, None, EventType::Warning, "FailedMount", error.to_string());
            }
            // What failed is tried again at the next look.
            if wrong.is_empty() {
                stamps.insert(known.uid().to_owned(), stamp);
            }
        }
        Ok(())
    }
}

/// Whether there is a token in a pod's volumes.
fn has_token(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| Projection::of(volume).is_some_and(|projection| !projection.tokens().is_empty()))
}

/// The objects in a pod's volumes; `None` where no volume has files that the agent writes.
fn references(pod: &Pod) -> Option<Vec<Reference>> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let projections: Vec<Projection> = volumes.filter_map(Projection::of).collect();
    let objects = projections.iter().flat_map(Projection::references);
    (!projections.is_empty()).then(|| objects.map(|(kind, name)| (kind, namespace.clone(), name)).collect())
}
