//! Gives a new claim its volume. It first lists the nodes that could hold a copy, for the scheduler to choose from.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use phalanx_api::replication::{PROVISIONER, Record, SITES, SLOTS, Sites};
use phalanx_api::volume_data::{
    Phase, Place, Purpose, Transfer, annotate, annotation, is_being_filled, recent_restore_s,
};
use phalanx_controllers::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use phalanx_controllers::volumes::{core, provision};
use phalanx_controllers::watches::feed;
use phalanx_objects::{EventType, InformerEvent, ListOptions, object_key};
use phalanx_pods::node_name;
use phalanx_pods::requests::whole;
use phalanx_pods::volumes::{MADE, SELECTED_NODE, capacity, claims_of, is_late, local_directory};
use tokio::sync::Mutex;

use super::Cluster;
use super::placement::{self, Site};
use crate::driver::file::file_bytes;
use crate::{desk, record};

/// How often the nodes are asked again while a claim waits.
const RETRY: Duration = Duration::from_secs(10);
/// The scheduler chooses among at most this many nodes, so that their names fit into an annotation.
const SITES_MAX: usize = 500;

pub(super) struct Claims {
    cluster: Cluster,
    /// Held while a volume is created, so that each sees the slots and nodes of all earlier ones.
    turn: Mutex<()>,
}

/// Why a claim gets no volume now.
enum Refusal {
    Missing(String),
    /// The selected node cannot hold a copy, but others can.
    OtherNode,
    Failed(ReconcileError),
}

impl<E: Into<ReconcileError>> From<E> for Refusal {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl Claims {
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster, turn: Mutex::new(()) }
    }

    /// A claim of a replicated class that has no volume yet, with that class.
    fn waiting(&self, key: &str) -> Option<(Arc<PersistentVolumeClaim>, Arc<StorageClass>)> {
        let watches = &self.cluster.watches;
        let claim = watches.claims.informer().get(key)?;
        let spec = claim.spec.as_ref()?;
        let class = watches.classes.informer().get(spec.storage_class_name.as_deref()?)?;

        let is_open = class.provisioner == PROVISIONER
            && claim.metadata.deletion_timestamp.is_none()
            && spec.volume_name.as_deref().is_none_or(str::is_empty)
            && !watches.volumes.informer().any("", |volume| core::refers_to(volume, &claim));
        is_open.then_some((claim, class))
    }

    /// Returns the nodes that the scheduler may choose, unless it has chosen and the volume now exists.
    async fn provide(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        pods: &[Arc<Pod>],
    ) -> Result<Option<Vec<String>>, Refusal> {
        let selected = annotation(&claim.metadata, SELECTED_NODE);
        let volume = draft(claim, class, selected.unwrap_or_default())?;
        let sites = self.cluster.sites(pods, |node| allows(class, node)).await;

        let _turn = self.turn.lock().await;
        let volumes = self.cluster.writer.registry().api::<PersistentVolume>();
        let volumes = volumes.list(None, &ListOptions::default()).await?;
        let siblings: Vec<String> = pods.iter().flat_map(|pod| self.cluster.volume_names(pod)).collect();
        let is_sibling =
            |volume: &&PersistentVolume| siblings.iter().any(|name| volume.metadata.name.as_ref() == Some(name));
        let sibling = volumes.iter().filter(is_sibling).find_map(Record::of);

        // A pod's claims share both machines.
        let is_shared = |site: &Site| {
            sibling.as_ref().is_none_or(|other| [&other.primary.node, &other.standby.node].contains(&&site.name))
        };
        let mut sites: Vec<Site> = sites.into_iter().filter(is_shared).collect();
        for volume in &volumes {
            let Some(record) = Record::of(volume).filter(|record| record.is_new() && !record.is_paired()) else {
                continue;
            };
            // Its nodes may have answered before they created their files.
            let has_it = |site: &&mut Site| site.name == record.primary.node || site.name == record.standby.node;
            for offer in sites.iter_mut().filter(has_it).flat_map(|site| &mut site.offer) {
                if !offer.slots.contains(&record.slot) {
                    offer.free_bytes = offer.free_bytes.saturating_sub(file_bytes(capacity(volume).unsigned_abs()));
                }
            }
        }

        let bytes = self.needed_bytes(claim, pods);
        let candidates = placement::candidates(&sites, bytes).map_err(Refusal::Missing)?;
        let Some(selected) = selected else {
            return Ok(Some(candidates.iter().take(SITES_MAX).map(|site| site.name.clone()).collect()));
        };

        let primary = *candidates.iter().find(|site| site.name == selected).ok_or(Refusal::OtherNode)?;
        let standby = placement::standby(candidates, primary, None, bytes, None).ok_or(Refusal::OtherNode)?;
        let taken: Vec<u16> = volumes.iter().filter_map(Record::of).map(|record| record.slot).collect();
        let slot = placement::slot(&taken, [primary, standby])
            .ok_or_else(|| Refusal::Missing(format!("a cluster can have {SLOTS} replicated volumes; delete one")))?;

        let record = record::first(self.cluster.era, slot, primary.name.clone(), standby.name.clone());
        self.create(volume, &record, claim, class).await?;
        Ok(None)
    }

    async fn create(
        &self,
        volume: PersistentVolume,
        record: &Record,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
    ) -> Result<(), Refusal> {
        let Cluster { watches, writer, .. } = &self.cluster;
        let node = watches.nodes.informer().get(&record.primary.node).ok_or(Refusal::OtherNode)?;
        let mut volume = provision::adapted(volume, claim, class, &node).map_err(|_| Refusal::OtherNode)?;
        volume.metadata.finalizers.get_or_insert_default().push(PROVISIONER.to_owned());
        // Its directory comes with its file system, so no pod must ever create one.
        annotate(&mut volume.metadata, MADE, Some("true".to_owned()));
        // In a restored cluster, the claim may have had data since the backup. It is then filled or held.
        let system = writer.registry().api::<Namespace>().get(None, "kube-system").await?;
        if recent_restore_s(&system.metadata, Timestamp::now().as_second()).is_some() && !is_being_filled(&volume) {
            let path = local_directory(&volume).unwrap_or_default().to_owned();
            let place = Place { node: record.primary.node.clone(), path };
            Transfer::new(Purpose::Fill, Phase::Waiting, place).write_to(&mut volume);
        }
        desk::store(&mut volume, record);

        let name = writer.create(None, &volume).await?.metadata.name.unwrap_or_default();
        let message = format!("Creating the volume {name} on {} and {}", record.primary.node, record.standby.node);
        writer.note(claim, EventType::Normal, "Provisioning", &message);
        Ok(())
    }

    /// The space for this claim, and for the others of its pods that still need the same two machines.
    fn needed_bytes(&self, claim: &PersistentVolumeClaim, pods: &[Arc<Pod>]) -> u64 {
        let mut keys: Vec<Key> = pods.iter().flat_map(|pod| claim_keys(pod)).collect();
        keys.push(object_key(claim).into());
        keys.sort();
        keys.dedup();

        let size = |(claim, _): (Arc<PersistentVolumeClaim>, _)| {
            let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
            Some(file_bytes(whole(requests.get("storage")?).unsigned_abs()))
        };
        keys.iter().filter_map(|key| size(self.waiting(key)?)).fold(0, u64::saturating_add)
    }
}

impl Reconciler for Claims {
    const NAME: &'static str = "replicated-claims";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let watches = &self.cluster.watches;
        let of_claims = feed(watches.claims.subscribe(), |event: &InformerEvent<PersistentVolumeClaim>, keys| {
            if let InformerEvent::Applied { new: claim, .. } | InformerEvent::Deleted(claim) = event {
                keys.push(object_key(&**claim).into());
            }
        });
        let of_pods = feed(watches.pods.subscribe(), |event: &InformerEvent<Pod>, keys| {
            if let InformerEvent::Applied { new, old: None } = event {
                keys.extend(claim_keys(new).filter(|_| node_name(new).is_none()));
            }
        });

        let all = watches.claims.clone();
        let of_classes = feed(watches.classes.subscribe(), move |_: &InformerEvent<StorageClass>, keys| {
            keys.extend(all.informer().objects().iter().map(|claim| Key::from(object_key(&**claim))));
        });
        vec![of_claims, of_pods, of_classes]
    }

    fn exists(&self, key: &str) -> bool {
        self.waiting(key).is_some()
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.cluster.ready())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some((claim, class)) = self.waiting(&key) else { return Ok(Next::Gone) };
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let pods = self.cluster.pods(namespace, name);
        if pods.is_empty() && annotation(&claim.metadata, SELECTED_NODE).is_none() && is_late(&class) {
            return Ok(Next::Settled);
        }

        let writer = &self.cluster.writer;
        let sites = match Box::pin(self.provide(&claim, &class, &pods)).await {
            Ok(None) => return Ok(Next::After(RETRY)),
            Ok(Some(nodes)) => Some(Sites::Nodes(nodes)),
            Err(Refusal::OtherNode) => None,
            Err(Refusal::Missing(why)) => {
                writer.note(&*claim, EventType::Warning, "ProvisioningFailed", &why);
                Some(Sites::Missing(why))
            }
            Err(Refusal::Failed(error)) => return Err(error),
        };

        let mut next = core::unselected(&claim);
        annotate(&mut next.metadata, SITES, sites.map(|sites| serde_json::json!(sites).to_string()));
        if next != *claim {
            writer.update(&next).await?;
        }
        Ok(Next::After(RETRY))
    }
}

/// The volume that a claim would get on a node, without its record.
fn draft(claim: &PersistentVolumeClaim, class: &StorageClass, node: &str) -> Result<PersistentVolume, Refusal> {
    let spec = claim.spec.clone().unwrap_or_default();
    if let Some(why) = core::unsupported(claim, &spec, Some(class)) {
        return Err(Refusal::Missing(why));
    }

    match core::provision(claim, &spec, class, is_late(class).then_some(node)) {
        core::ClaimStep::Provision(volume) => Ok(*volume),
        core::ClaimStep::Wait(_, why) => Err(Refusal::Missing(why)),
        _ => Err(Refusal::OtherNode),
    }
}

/// Whether a node is within the `allowedTopologies` of a class.
pub(super) fn allows(class: &StorageClass, node: &Node) -> bool {
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();

    terms.is_empty()
        || terms.iter().any(|term| {
            let mut wanted = term.match_label_expressions.iter().flatten();
            wanted.all(|one| label(&one.key).is_some_and(|value| one.values.contains(value)))
        })
}

fn claim_keys(pod: &Pod) -> impl Iterator<Item = Key> + '_ {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    claims_of(pod).map(move |claim| format!("{namespace}/{claim}").into())
}
