//! Explains a recovery by comparing the nodes' supervision trees before and after the fault. Does no I/O.

use std::collections::BTreeMap;

use phalanx_actors::{ActorInfo, State};
use phalanx_cli_base::text::counted;
use phalanx_cli_ui::failover::NAMESPACE;
use serde::Serialize;

pub(super) const SCHEDULER: &str = "member/leadership/control/scheduler";
const CONTROL: &str = "member/leadership/control";
const REPLICA_SETS: &str = "member/leadership/control/controllers/replicasets/objects";
const PODS: &str = "agent/pods";

/// The actors of each live node, by its name.
pub(super) type Trees = BTreeMap<String, Vec<ActorInfo>>;

/// A fault of the demo, from the leaves of the tree to its root.
pub(super) enum Fault<'a> {
    Container { node: &'a str, pod: &'a str },
    Scheduler { node: &'a str },
    Node(&'a str),
    Leader(&'a str),
}

/// Who noticed a fault, and who restarted what.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Recovery {
    pub fault: &'static str,
    pub summary: String,
    /// Actors are named as `PATH@NODE`.
    noticed_by: String,
    restarted_by: String,
    restarted: Vec<String>,
}

impl Fault<'_> {
    /// Returns `None` unless `after` shows the whole recovery.
    pub fn explain(&self, before: &Trees, after: &Trees) -> Option<Recovery> {
        let change = Comparison { before, after };
        match *self {
            Self::Container { node, pod } => {
                change.restart("container", node, &format!("{PODS}/{NAMESPACE}_{pod}/containers/web"))
            }
            Self::Scheduler { node } => change.restart("scheduler", node, SCHEDULER).or_else(|| {
                // An overload can cause an election, which replaces the scheduler's supervisor too.
                let leader = leader_of(after)?;
                let summary =
                    format!("scheduler: an election intervened, and {leader} restarted the whole control plane");
                Some(Recovery { fault: "scheduler", summary, ..change.takeover(node)? })
            }),
            Self::Node(lost) => change.replacement(lost),
            Self::Leader(lost) => change.takeover(lost),
        }
    }
}

impl Recovery {
    /// Lists the restarted actors by their own names.
    pub fn details(&self) -> String {
        let names: Vec<&str> = self.restarted.iter().filter_map(|actor| actor.rsplit('/').next()).collect();
        format!("{} started {}", self.restarted_by, names.join(", "))
    }
}

struct Comparison<'a> {
    before: &'a Trees,
    after: &'a Trees,
}

impl Comparison<'_> {
    fn restart(&self, fault: &'static str, node: &str, path: &str) -> Option<Recovery> {
        let (parent, _) = path.rsplit_once('/')?;
        let strategy = &find(self.after, node, parent)?.type_name;
        let restarted = self.new_children(node, parent)?;
        if find(self.after, node, path)?.restarts <= find(self.before, node, path)?.restarts {
            return None;
        }

        let what = match restarted.len().checked_sub(1)? {
            0 => "only it".to_owned(),
            siblings => format!("it and {}", counted(siblings, "sibling")),
        };
        Some(Recovery {
            fault,
            summary: format!("{fault}: {node}'s {strategy} supervisor noticed and restarted {what}"),
            noticed_by: format!("{parent}@{node}"),
            restarted_by: format!("{parent}@{node}"),
            restarted,
        })
    }

    fn replacement(&self, lost: &str) -> Option<Recovery> {
        let leader = leader_of(self.after)?;
        let watcher = find(self.after, leader, &format!("{CONTROL}/nodes/{lost}"))?;
        let replica_set = self.children(leader, REPLICA_SETS).max_by_key(|actor| actor.messages)?;
        let by_node = self.after.keys().map(|node| self.new_children(node, PODS));
        let restarted = by_node.collect::<Option<Vec<_>>>()?.concat();

        let pods = counted(restarted.len(), "pod");
        Some(Recovery {
            fault: "node",
            summary: format!("node {lost}: the leader {leader} noticed, and its ReplicaSet actor created {pods}"),
            noticed_by: format!("{}@{leader}", watcher.path),
            restarted_by: format!("{}@{leader}", replica_set.path),
            restarted,
        })
    }

    fn takeover(&self, lost: &str) -> Option<Recovery> {
        let leader = leader_of(self.after)?;
        let (parent, _) = CONTROL.rsplit_once('/')?;
        let restarted = self.new_children(leader, parent).filter(|control| !control.is_empty())?;
        let actors = self.after[leader].iter().filter(|actor| actor.path.starts_with(CONTROL)).count();

        Some(Recovery {
            fault: "leader",
            summary: format!(
                "leader {lost}: {leader} noticed, was elected and restarted the control plane's {actors} actors"
            ),
            // A server stands for election only when its store misses the leader.
            noticed_by: format!("infra/store@{leader}"),
            restarted_by: format!("{parent}@{leader}"),
            restarted,
        })
    }

    /// Returns the children that have started since `before`, in that order, or `None` unless all children run.
    fn new_children(&self, node: &str, parent: &str) -> Option<Vec<String>> {
        let mut children: Vec<&ActorInfo> = self.children(node, parent).collect();
        if children.iter().any(|child| child.state != State::Running) {
            return None;
        }

        children.retain(|child| find(self.before, node, &child.path).is_none_or(|earlier| earlier.id != child.id));
        children.sort_by_key(|child| child.id);
        Some(children.iter().map(|child| format!("{}@{node}", child.path)).collect())
    }

    fn children(&self, node: &str, parent: &str) -> impl Iterator<Item = &ActorInfo> {
        let actors = self.after.get(node).into_iter().flatten();
        actors.filter(move |actor| actor.path.rsplit_once('/').is_some_and(|(above, _)| above == parent))
    }
}

/// Returns the node whose control plane runs.
pub(super) fn leader_of(trees: &Trees) -> Option<&str> {
    let leads = |node: &&str| find(trees, node, CONTROL).is_some_and(|control| control.state == State::Running);
    trees.keys().map(String::as_str).find(leads)
}

fn find<'a>(trees: &'a Trees, node: &str, path: &str) -> Option<&'a ActorInfo> {
    trees.get(node)?.iter().find(|actor| actor.path == path)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds n1's control plane from paths and incarnations. Those from 10 up are restarts.
    fn control(actors: &[(&str, u64)]) -> Trees {
        let actor = |&(path, id): &(&str, u64)| -> ActorInfo {
            let row = json!({"path": format!("{CONTROL}{path}"), "kind": "Supervisor", "type_name": "rest_for_one",
                "state": "Running", "id": id, "restarts": id / 10, "uptime_ms": 0, "queue_len": 0, "queue_max": 0,
                "messages": 0});
            serde_json::from_value(row).unwrap()
        };
        Trees::from([("n1".to_owned(), actors.iter().map(actor).collect())])
    }

    #[test]
    fn a_restart_names_only_the_siblings_with_new_incarnations_once_all_of_them_run() {
        let fault = Fault::Scheduler { node: "n1" };
        let before = control(&[("", 1), ("/acme", 4), ("/nodes", 2), ("/scheduler", 3)]);
        let mut after = control(&[("", 1), ("/acme", 11), ("/acme/objects", 12), ("/nodes", 2), ("/scheduler", 10)]);
        assert!(fault.explain(&before, &before).is_none());

        let recovery = fault.explain(&before, &after).unwrap();
        assert_eq!(recovery.summary, "scheduler: n1's rest_for_one supervisor noticed and restarted it and 1 sibling");
        assert_eq!(recovery.details(), "member/leadership/control@n1 started scheduler@n1, acme@n1");

        after.get_mut("n1").unwrap()[1].state = State::Starting;
        assert!(fault.explain(&before, &after).is_none());
    }

    #[test]
    fn an_election_is_not_reported_as_a_supervisors_restart() {
        let before = control(&[("", 1), ("/scheduler", 2)]);
        let after = control(&[("", 3), ("/scheduler", 4)]);

        let recovery = Fault::Scheduler { node: "n1" }.explain(&before, &after).unwrap();
        assert!(recovery.summary.starts_with("scheduler: an election intervened"), "{recovery:?}");
    }

    #[test]
    fn a_takeover_needs_a_new_control_plane() {
        let fault = Fault::Leader("n2");
        let follower = control(&[]);
        let leader = control(&[("", 1), ("/scheduler", 2)]);

        assert!(fault.explain(&follower, &follower).is_none());
        assert!(fault.explain(&leader, &leader).is_none());
        assert_eq!(fault.explain(&follower, &leader).unwrap().restarted, ["member/leadership/control@n1"]);
    }
}
