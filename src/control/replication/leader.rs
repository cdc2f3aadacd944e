//! The leader's part: it places new copies, requests takeovers and handovers, and removes the pods that they strand.
//!
//! Nothing here decides about data. Whatever the leader requests, the nodes' rules lose no write.

mod claims;
mod moves;
mod placement;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use phalanx_actors::ChildSpec;
use phalanx_api::lifecycle::PV_PROTECTION;
use phalanx_api::replication::Record;
use phalanx_controllers::reconcile::{Ready, counted_child};
use phalanx_controllers::watches::Watches;
use phalanx_controllers::writer::Writer;
use phalanx_failover::taints::is_silent;
use phalanx_objects::{Recorder, Registry};
use phalanx_pods::replication::is_admitted;
use phalanx_pods::room::Room;
use phalanx_pods::volumes::claims_of;
use phalanx_pods::{is_finished, node_name};
use phalanx_transport::Transport;

use self::claims::Claims;
use self::placement::{Site, Unfit};
use self::volumes::Volumes;
use crate::protocol::{Inquire, PATH};
use crate::rules::Fate;

const COMPONENT: &str = "replication-controller";
const ZONE: &str = "topology.kubernetes.io/zone";
/// A node may have to load the kernel's module first.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The number of nodes that are asked at once. The others wait for their turn.
const INQUIRIES_MAX: usize = 32;

/// What the leader knows about the cluster's machines, including witnesses, which have no Node.
pub trait Machines: Send + Sync + 'static {
    fn members(&self) -> Vec<Member>;

    /// Whether a majority of them is in touch with the leader.
    fn has_majority(&self) -> bool;
}

#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    pub is_server: bool,
    /// Whether it is a server or a witness.
    pub is_voter: bool,
}

/// The controllers of new claims and of volumes. `era` is the first Raft term of a restored cluster, or 0.
pub fn children(
    transport: Transport,
    machines: Arc<dyn Machines>,
    era: u64,
    registry: &Registry,
    recorder: &Recorder,
    watches: &Watches,
) -> [ChildSpec; 2] {
    // Webhooks may run in the very pods that wait for a volume.
    let writer = Writer::new(registry.clone(), recorder.clone(), COMPONENT).unasked();
    let cluster = Cluster { transport, machines, era, writer, watches: watches.clone() };

    let for_claims = cluster.clone();
    [
        counted_child(move || Volumes::new(cluster.clone()), None, registry.metrics()),
        counted_child(move || Claims::new(for_claims.clone()), None, registry.metrics()),
    ]
}

/// A volume is deleted only once no claim is bound to it.
pub(crate) fn fate(volume: &PersistentVolume) -> Fate {
    let is_protected = volume.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == PV_PROTECTION);
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());

    match policy {
        _ if volume.metadata.deletion_timestamp.is_none() || is_protected => Fate::InUse,
        Some("Delete") => Fate::Deleted,
        _ => Fate::Retained,
    }
}

/// The namespace and name of a volume's claim.
pub(crate) fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    claim.namespace.as_deref().zip(claim.name.as_deref())
}

/// What both controllers share.
#[derive(Clone)]
struct Cluster {
    transport: Transport,
    machines: Arc<dyn Machines>,
    era: u64,
    writer: Writer,
    watches: Watches,
}

impl Cluster {
    fn ready(&self) -> Ready {
        let watches = self.watches.clone();
        Box::pin(async move {
            watches.volumes.informer().synced().await;
            watches.claims.informer().synced().await;
            watches.classes.informer().synced().await;
            watches.nodes.informer().synced().await;
            watches.pods.informer().synced().await;
        })
    }

    /// The pods that use a claim, and have not ended.
    fn pods(&self, namespace: &str, claim: &str) -> Vec<Arc<Pod>> {
        self.watches.pods.informer().some(|pod| {
            pod.metadata.namespace.as_deref() == Some(namespace)
                && !is_finished(pod)
                && claims_of(pod).any(|used| used == claim)
        })
    }

    /// The names of the volumes of a pod's claims. A new replicated one has its name before it is bound.
    fn volume_names(&self, pod: &Pod) -> Vec<String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let name = |claim: String| {
            let claim = self.watches.claims.informer().get(&format!("{namespace}/{claim}"))?;
            let bound = claim.spec.as_ref()?.volume_name.clone().filter(|name| !name.is_empty());
            bound.or_else(|| Some(format!("pvc-{}", claim.metadata.uid.as_deref()?)))
        };
        claims_of(pod).filter_map(name).collect()
    }

    fn volumes(&self, pod: &Pod) -> Vec<Arc<PersistentVolume>> {
        self.volume_names(pod).iter().filter_map(|name| self.watches.volumes.informer().get(name)).collect()
    }

    fn room(&self, node: &Node, pod: &Pod) -> Room {
        let is_resident =
            |other: &Pod| node_name(other) == node.metadata.name.as_deref() && other.metadata.uid != pod.metadata.uid;
        let residents: Vec<Pod> =
            self.watches.pods.informer().some(is_resident).iter().map(|pod| Pod::clone(pod)).collect();
        Room::on(node, &residents, pod)
    }

    /// Asks each node that passes `is_wanted` whether it can hold a copy for these pods.
    async fn sites(&self, pods: &[Arc<Pod>], is_wanted: impl Fn(&Node) -> bool) -> Vec<Site> {
        let members = self.machines.members();
        let records: Vec<Record> =
            self.watches.volumes.informer().objects().iter().filter_map(|volume| Record::of(volume)).collect();

        let site = async |node: Arc<Node>| {
            let name = node.metadata.name.clone().unwrap_or_default();
            let offer = match placement::may_fail(&members, &name) {
                Err(unfit) => Err(unfit),
                Ok(()) if is_silent(&node) => Err(Unfit::Silent),
                Ok(()) if !pods.iter().all(|pod| is_admitted(pod, &node)) => Err(Unfit::NotAdmitted),
                Ok(()) => match self.transport.ask(&name, PATH, &Inquire, ANSWER_WITHIN).await {
                    Ok(offer) => offer.map_err(Unfit::Unsupported),
                    Err(_) => Err(Unfit::Silent),
                },
            };

            let rooms = pods.iter().filter(|_| offer.is_ok()).map(|pod| self.room(&node, pod));
            Site {
                zone: node.metadata.labels.as_ref().and_then(|labels| labels.get(ZONE)).cloned(),
                room: rooms.max().unwrap_or_default(),
                copies: records.iter().filter(|one| one.primary.node == name || one.standby.node == name).count(),
                name,
                offer,
            }
        };

        let nodes = self.watches.nodes.informer().some(is_wanted);
        let mut sites: Vec<Site> =
            futures::stream::iter(nodes).map(site).buffer_unordered(INQUIRIES_MAX).collect().await;
        sites.sort_by(|one, other| one.name.cmp(&other.name));
        sites
    }
}
