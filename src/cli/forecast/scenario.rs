//! The moment after one machine has lost power. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use phalanx_api::meta::NOT_READY_AT_ONCE;
use phalanx_api::volume_data::annotate;
use phalanx_controllers::ownership::controller_of;
use phalanx_failover::outage::Outages;
use phalanx_failover::surge;
use phalanx_failover::taints::{marked_lost, marked_suspect};
use phalanx_failover::verdict::Action;

use crate::Outcome;
use crate::cluster::{Cluster, ReplicaId};
use crate::replication;
use crate::timing::Timing;

pub struct Scenario<'a> {
    pub cluster: &'a Cluster<'a>,
    pub name: &'a str,
    /// The replicas on the machine.
    pub lost: &'a [ReplicaId],
    /// Its Node as the leader marks it at first.
    pub suspect: Node,
    /// Its Node after `notReadyAfter`.
    pub not_ready: Node,
    pub timing: Timing,
    pub has_quorum: bool,
}

impl<'a> Scenario<'a> {
    /// Leaves `outages` as it was.
    pub fn new(cluster: &'a Cluster<'a>, name: &'a str, outages: &mut Outages) -> Self {
        let facts = cluster.facts;
        let original = cluster.nodes.get(name).copied();

        let mut node = original.cloned().unwrap_or_default();
        node.metadata.name = Some(name.to_owned());
        // A local cluster stands in for production.
        if cluster.is_local() {
            annotate(&mut node.metadata, NOT_READY_AT_ONCE, None);
        }
        let suspect = marked_suspect(&node, true, facts.now).unwrap_or(node);

        outages.observe(&suspect, facts.instant);
        let timing = Timing::new(facts, &suspect, outages);
        match original {
            Some(node) => outages.observe(node, facts.instant),
            None => outages.forget(name, facts.instant),
        };

        Self {
            cluster,
            name,
            lost: cluster.by_node.get(name).map_or(&[], Vec::as_slice),
            not_ready: marked_lost(&suspect, facts.now).unwrap_or_else(|| suspect.clone()),
            suspect,
            timing,
            has_quorum: facts.status.servers.as_ref().is_none_or(|servers| servers.without(name).is_some()),
        }
    }

    pub fn other_nodes(&self) -> impl Iterator<Item = &'a Node> {
        self.cluster.nodes.iter().filter(|(name, _)| **name != self.name).map(|(_, node)| *node)
    }

    /// When and how a pod on the machine is deleted. A takeover of its volumes removes it at once.
    pub fn deletion(&self, pod: &Pod) -> Option<(Duration, Action)> {
        match replication::takeover(self, pod) {
            Some(Ok(takeover)) => Some((takeover.at, Action::Remove)),
            _ => self.timing.deletion(pod),
        }
    }

    /// Whether a replica serves on another machine.
    pub fn spares(&self, id: ReplicaId) -> bool {
        let replica = &self.cluster.replicas[id];
        replica.is_serving && replica.node != self.name
    }

    /// Whether Services at first withhold the extra replica of a lost one.
    pub fn withholds_extra(&self, id: ReplicaId) -> bool {
        let cluster = self.cluster;
        let replica = &cluster.replicas[id];
        if replica.services.is_empty() {
            return false;
        }

        // During a rollout, each ReplicaSet counts by itself.
        let owner = |id: ReplicaId| controller_of(&cluster.replicas[id].pod.metadata).map(|owner| &owner.uid);
        let set = || cluster.workloads[&replica.workload].iter().copied().filter(|other| owner(*other) == owner(id));
        let slot = |id: ReplicaId| surge::original(cluster.replicas[id].pod);
        let slots: BTreeSet<_> = set().map(slot).collect();
        let reachable: BTreeSet<_> = set().filter(|other| self.spares(*other)).map(slot).collect();

        surge::can_wait(reachable.len(), slots.len())
    }

    /// The outcome of a recovery that takes this long once the node is suspect.
    pub fn down_for(&self, time: Duration) -> Outcome {
        Outcome::DownFor { seconds: (self.timing.settings.suspect_after + time).as_secs().max(1) }
    }
}
