//! When a volume should go to its standby, and what becomes of the pods that stay behind. Pure.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use phalanx_api::replication::{Record, Request};
use phalanx_failover::taints::{is_lost, is_silent};
use phalanx_pods::replication::{TAKEOVER_AFTER, is_replaceable, refuge, takeover_after};
use phalanx_pods::room::Room;
use phalanx_pods::{condition, is_exclusive, is_terminating, node_name};

/// A pod that uses the volume, with all of its volumes.
pub(super) struct User {
    pub pod: Arc<Pod>,
    pub volumes: Vec<Arc<PersistentVolume>>,
}

pub(super) struct Situation<'a> {
    pub record: &'a Record,
    pub users: &'a [User],
    /// Those of the two copies, and of the pods, unless they have been deleted.
    pub nodes: &'a [Arc<Node>],
    /// How long the primary's node has been lost or gone, while the leader has had a majority.
    pub lost_for: Option<Duration>,
    pub room: &'a dyn Fn(&Node, &Pod) -> Room,
}

/// How a pod on a node without the volume is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// Its node confirms that it has stopped, or its lease ends.
    Graceful,
    /// Its node is lost. The pod can write nothing more, so its successor need not wait.
    AtOnce,
}

impl Situation<'_> {
    /// The request that the record should have.
    pub fn request(&self) -> Option<Request> {
        let Record { request, standby, .. } = self.record;
        match request {
            Some(Request::Failed) => request.clone(),
            // One that could not be carried out must not strike once the primary is back.
            Some(Request::Choice(node)) => request.clone().filter(|_| self.refuse_choice(node).is_none()),
            _ if !self.record.is_paired() || !self.is_in_touch(&standby.node) => None,
            Some(Request::Yielded) => request.clone(),
            _ if self.is_takeover_due() => Some(Request::Takeover),
            _ => self.needs_handover().then_some(Request::Handover),
        }
    }

    /// Whether a pod must go because the volume has left its node.
    pub fn removal(&self, pod: &Pod) -> Option<Removal> {
        let node = node_name(pod).filter(|node| *node != self.record.primary.node)?;
        let is_lost = self.is_lost(node);
        // The successor of a pod that names its node would be stranded there too.
        let is_stranded = has_run(pod) || is_lost && condition(pod, "PodScheduled").is_some();

        match is_lost && !is_exclusive(pod) {
            _ if !is_stranded || !is_replaceable(pod) => None,
            true => Some(Removal::AtOnce),
            false => (!is_terminating(pod)).then_some(Removal::Graceful),
        }
    }

    /// Why a person may not choose the copy on this node, if so.
    pub fn refuse_choice(&self, node: &str) -> Option<String> {
        let Record { primary, standby, .. } = self.record;
        let is_stuck = self.record.is_in_doubt() || self.is_lost(&primary.node) || primary.problem.is_some();

        if node != primary.node && node != standby.node {
            Some(format!("{node} has no copy; choose {} or {}", primary.node, standby.node))
        } else if self.record.is_paired() && self.is_in_touch(&standby.node) {
            Some("both copies are current, so no write has to be given up".to_owned())
        } else if !is_stuck && (node != primary.node || standby.problem.is_none()) {
            Some(format!("the current copy on {} is working", primary.node))
        } else {
            (!self.is_in_touch(node)).then(|| format!("{node} does not respond"))
        }
    }

    /// Whether the standby may be given up: the primary is known to have everything, and works.
    pub fn can_spare_standby(&self) -> bool {
        let Self { record, .. } = self;
        !record.is_paired()
            && !record.is_in_doubt()
            && record.request.is_none()
            && record.primary.problem.is_none()
            && self.is_in_touch(&record.primary.node)
    }

    pub fn is_lost(&self, node: &str) -> bool {
        self.node(node).is_none_or(is_lost)
    }

    fn is_takeover_due(&self) -> bool {
        let Some(lost_for) = self.lost_for else { return false };
        // A new leader starts to count again, but need not withdraw what is already due.
        let is_due = |wait: Duration| lost_for >= wait || self.record.request == Some(Request::Takeover);

        let primary = &self.record.primary.node;
        let may_go = |user: &User| {
            let wait = takeover_after(&user.pod).or(is_terminating(&user.pod).then_some(TAKEOVER_AFTER));
            let has_waited = node_name(&user.pod) != Some(primary) || wait.is_some_and(is_due);
            has_waited && self.refuge(user, primary).is_some()
        };
        is_due(TAKEOVER_AFTER) && self.users.iter().all(may_go)
    }

    fn needs_handover(&self) -> bool {
        let Record { primary, standby, .. } = self.record;
        let is_there = |user: &User| node_name(&user.pod) == Some(&primary.node);
        if !self.is_in_touch(&primary.node) || self.users.iter().any(is_there) {
            return false;
        }
        if self.users.is_empty() {
            return self.is_cordoned(&primary.node) && !self.is_cordoned(&standby.node);
        }

        self.users.iter().any(|user| match node_name(&user.pod) {
            Some(node) => node == standby.node && !is_terminating(&user.pod) && self.removal(&user.pod).is_none(),
            None => self.home(user).is_some_and(|home| home.metadata.name.as_ref() == Some(&standby.node)),
        })
    }

    /// Where the volumes of a pending pod should be. The first of them decides, so that all agree.
    fn home(&self, user: &User) -> Option<&Node> {
        let first = user.volumes.iter().find_map(|volume| Record::of(volume))?;
        let places = [&first.standby.node, &first.primary.node].into_iter().filter_map(|from| self.refuge(user, from));

        places.filter(|node| !is_silent(node)).min_by_key(|node| (self.room)(node, &user.pod) == Room::Full)
    }

    fn refuge(&self, user: &User, from: &str) -> Option<&Node> {
        let volumes: Vec<&PersistentVolume> = user.volumes.iter().map(|volume| &**volume).collect();
        refuge(&user.pod, from, &volumes, self.nodes).ok()
    }

    fn is_in_touch(&self, node: &str) -> bool {
        self.node(node).is_some_and(|node| !is_silent(node))
    }

    fn is_cordoned(&self, node: &str) -> bool {
        self.node(node).and_then(|node| node.spec.as_ref()?.unschedulable).unwrap_or(false)
    }

    fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().map(|node| &**node).find(|node| node.metadata.name.as_deref() == Some(name))
    }
}

fn has_run(pod: &Pod) -> bool {
    let lists = pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten().any(|container| {
        let mut states = [&container.state, &container.last_state].into_iter().flatten();
        states.any(|state| state.running.is_some() || state.terminated.is_some())
    })
}

#[cfg(test)]
mod tests;
