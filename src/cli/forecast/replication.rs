//! What a machine's loss does to replicated volumes: a takeover if it has the primary, and a pause if it has the
//! standby. Pure.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use phalanx_api::replication::Record;
use phalanx_failover::taints::UNREACHABLE;
use phalanx_pods::node_name;
use phalanx_pods::replication::{Obstacle, TAKEOVER_AFTER, is_replaceable, refuge, takeover_after};
use phalanx_why::copies;

use crate::cluster::{Replica, key};
use crate::platform::more_servers;
use crate::scenario::Scenario;
use crate::{Cause, Line, Outcome, Remedy, volumes};

/// How long a copy takes to notice that its link is down.
const LINK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the store may then take to record the loss of a standby.
const RECORDING: Duration = Duration::from_secs(1);

/// When and where a pod's volumes are taken over.
pub struct Takeover<'a> {
    pub at: Duration,
    pub to: &'a str,
}

/// Why they are not.
pub enum Refusal {
    Obstacle(Obstacle),
    /// The pod has asked to stay, or another one that shares a volume.
    Stays,
    NoMajority,
}

/// Returns `None` unless the pod is on the machine, has a replicated volume, and has a controller.
pub fn takeover<'a>(scenario: &Scenario<'a>, pod: &Pod) -> Option<Result<Takeover<'a>, Refusal>> {
    if node_name(pod) != Some(scenario.name) || !is_replaceable(pod) {
        return None;
    }

    let cluster = scenario.cluster;
    let bound = Vec::from_iter(volumes::bound(scenario, pod).map(|(_, volume)| volume));
    let to = match refuge(pod, scenario.name, &bound, &cluster.facts.nodes) {
        Ok(node) => key(&node.metadata).1,
        Err(Obstacle::NotReplicated) => return None,
        Err(obstacle) => return Some(Err(Refusal::Obstacle(obstacle))),
    };

    // A volume waits for all its pods.
    let is_own = |volume: &PersistentVolume| bound.iter().any(|own| own.metadata.name == volume.metadata.name);
    let shares = |other: &&Pod| volumes::bound(scenario, other).any(|(_, volume)| is_own(volume));
    let mut users = scenario.lost.iter().map(|id| cluster.replicas[*id].pod).filter(shares);
    let at = users.try_fold(LINK_TIMEOUT + TAKEOVER_AFTER, |at, user| Some(at.max(takeover_after(user)?)));

    Some(match at {
        None => Err(Refusal::Stays),
        // Without a quorum, the lines name that instead.
        Some(_) if scenario.has_quorum && !scenario.timing.has_majority => Err(Refusal::NoMajority),
        Some(at) => Ok(Takeover { at, to }),
    })
}

/// The lines of the workloads on other machines whose writes wait for a standby on this one.
pub fn pauses(scenario: &Scenario<'_>) -> Vec<Line> {
    let is_standby = |record: Record| record.is_paired() && record.standby.node == scenario.name;
    let line = |replica: &Replica<'_>| {
        let mut bound = volumes::bound(scenario, replica.pod);
        let (claim, _) = bound.find(|(_, volume)| Record::of(volume).is_some_and(is_standby))?;
        let reason = format!("its writes pause, because the standby of the claim {} is there", key(&claim.metadata).1);

        Some(if scenario.has_quorum {
            Line::new(&replica.workload, scenario.down_for(LINK_TIMEOUT + RECORDING), Cause::Volume, reason)
        } else {
            let reason = format!("{reason}, and only a quorum can give it up");
            Line::new(&replica.workload, Outcome::DownUntilReturn, Cause::Quorum, reason)
                .remedied(more_servers(scenario))
        })
    };

    let replicas = &scenario.cluster.replicas;
    (0..replicas.len()).filter(|id| scenario.spares(*id)).filter_map(|id| line(&replicas[id])).collect()
}

impl Refusal {
    /// The reason and the remedy of a line.
    pub fn words(&self, namespace: &str) -> (String, Remedy) {
        let (why, remedy) = match self {
            Self::Obstacle(obstacle) => (obstacle.to_string(), copies::remedy(obstacle, namespace)),
            Self::Stays => (
                "one of their pods tolerates an unreachable node, or has no controller".to_owned(),
                format!("give each of those pods a controller, and no unlimited toleration of {UNREACHABLE}"),
            ),
            Self::NoMajority => (
                "the other machines are no majority".to_owned(),
                "start the machines that are down, or add one".to_owned(),
            ),
        };
        (format!("its volumes are not taken over: {why}"), Remedy::manual(remedy))
    }
}
