//! Judges the two copies of a replicated volume, in the words that all commands share. Pure.
//!
//! A copy is *usable* if it has every acknowledged write, and its node responds and reports no problem with it.

use phalanx_api::failover::is_suspect;
use phalanx_api::quantity::human_duration;
use phalanx_api::replication::{Record, Replica, State};
use phalanx_pods::replication::Obstacle;
use serde_json::Value;

use crate::facts::stated;
use crate::text;

/// A volume's record, with the state of its two machines.
#[derive(Clone, Debug)]
pub struct Copies {
    pub record: Record,
    pub primary: Machine,
    pub standby: Machine,
}

/// The state of the machine that has a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    Up,
    Silent,
    /// It is not in the cluster.
    Gone,
}

impl Copies {
    /// `nodes` are all nodes. If they could not be read, both machines count as up.
    pub fn new(record: Record, nodes: Option<&[Value]>) -> Self {
        let machine = |copy: &Replica| nodes.map_or(Machine::Up, |nodes| Machine::of(&copy.node, nodes));
        Self { primary: machine(&record.primary), standby: machine(&record.standby), record }
    }

    /// The number of usable copies.
    pub fn usable(&self) -> usize {
        [self.primary_fault(), self.standby_fault()].iter().filter(|fault| fault.is_none()).count()
    }

    /// What the volume lacks and why, as a sentence without its subject. `None` if both copies are usable.
    pub fn shortfall(&self, now_s: i64) -> Option<String> {
        let Record { primary, standby, .. } = &self.record;

        Some(match (self.primary_fault(), self.standby_fault()) {
            (None, None) => return None,
            (None, Some(why)) if !self.record.is_paired() => {
                let since = self.alone_for(now_s).map(|age| format!("for {age}, ")).unwrap_or_default();
                let has = if since.is_empty() { "has" } else { "has had" };
                format!("{has} only one current copy {since}on {}: {why}", primary.node)
            }
            (None, Some(why)) => format!("has only one usable copy, on {}: {why}", primary.node),
            (Some(why), None) => format!("has only one usable copy, on {}: {why}", standby.node),
            (Some(first), Some(second)) if first == second => format!("has no usable copy: {first}"),
            (Some(first), Some(second)) => format!("has no usable copy: {first}, and {second}"),
        })
    }

    /// How long the standby has not been current, such as `5m`, if it has ever been.
    pub fn alone_for(&self, now_s: i64) -> Option<String> {
        let since_s = self.record.alone_since_s.filter(|_| self.record.state == State::Alone)?;
        Some(human_duration(now_s.saturating_sub(since_s).max(0)))
    }

    /// Whether acknowledged writes may exist only on this node.
    pub fn depends_on(&self, node: &str) -> bool {
        let record = &self.record;

        if record.primary.node == node {
            !record.is_paired() || self.standby == Machine::Gone
        } else {
            // A primary whose disk has failed may have written through a standby that the record does not call current.
            let is_heir = record.state != State::Alone && self.primary == Machine::Gone;
            record.standby.node == node && (record.is_in_doubt() || is_heir)
        }
    }

    fn primary_fault(&self) -> Option<String> {
        let Record { primary, state, .. } = &self.record;

        self.primary.fault(primary).or_else(|| match state {
            State::Unknown => Some(UNDECIDED.to_owned()),
            _ => self.record.is_in_doubt().then(|| format!("the disk of {} has failed", primary.node)),
        })
    }

    fn standby_fault(&self) -> Option<String> {
        let Record { standby, state, needs_comparison, .. } = &self.record;
        let node = &standby.node;

        self.standby.fault(standby).or_else(|| match state {
            State::Paired => None,
            State::Unknown => Some(UNDECIDED.to_owned()),
            State::Alone if self.primary_fault().is_some() => Some(format!("the copy on {node} is not current")),
            State::Alone if *needs_comparison => Some(format!("the copy on {node} is being compared in full")),
            State::Alone => Some(format!("the copy on {node} is catching up")),
        })
    }
}

impl Machine {
    fn of(name: &str, nodes: &[Value]) -> Self {
        let is_lost = |node: &Value| stated(node, "Ready").is_some_and(|ready| ready["status"] == "Unknown");

        match nodes.iter().find(|node| text::name(node) == name) {
            None => Self::Gone,
            Some(node) if is_lost(node) || is_suspect(node) => Self::Silent,
            Some(_) => Self::Up,
        }
    }

    fn fault(self, copy: &Replica) -> Option<String> {
        let node = &copy.node;

        match self {
            Self::Up => copy.problem.as_deref().map(|problem| reported(node, problem)),
            Self::Silent => Some(format!("{node} is not responding")),
            Self::Gone => Some(format!("{node} is not in the cluster")),
        }
    }
}

/// What lets a pod follow its replicated volumes.
pub fn remedy(obstacle: &Obstacle, namespace: &str) -> String {
    match obstacle {
        Obstacle::NotReplicated => "keep its data in claims of the class replicated".to_owned(),
        Obstacle::NoCopy { claim, node } => {
            format!("wait for a current copy on {node}; `phalanx why pvc/{claim} -n {namespace}` shows what delays it")
        }
        Obstacle::Unavailable { claim, .. } => {
            format!("replace the claim {claim} with a clone of the class replicated")
        }
        Obstacle::NotAdmitted(node) => format!("start or uncordon {node}, or correct its labels and taints"),
    }
}

/// Quotes a node's problem with its copy, as a clause.
pub(crate) fn reported(node: &str, problem: &str) -> String {
    format!("{node} reports: {}", text::escaped(text::one_line(problem).trim_end_matches('.')))
}

const UNDECIDED: &str = "after the restore of the cluster, either copy may be the newer one";

#[cfg(test)]
mod tests {
    use phalanx_api::replication::Request;
    use serde_json::json;

    use super::Machine::{Gone, Silent, Up};
    use super::*;

    fn copies(state: State, primary: Machine, standby: Machine) -> Copies {
        let record = json!({
            "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": state, "needsComparison": false, "leftovers": [],
            "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"}, "aloneSinceS": 40,
        });
        Copies { record: serde_json::from_value(record).unwrap(), primary, standby }
    }

    #[test]
    fn a_copy_is_usable_if_it_is_current_and_its_machine_is_up() {
        for (state, primary, standby, usable, words) in [
            (State::Paired, Up, Up, 2, ""),
            (State::Paired, Silent, Up, 1, "has only one usable copy, on n2: n1 is not responding"),
            (State::Paired, Silent, Gone, 0, "has no usable copy: n1 is not responding, and n2 is not in the cluster"),
            (State::Alone, Up, Up, 1, "has had only one current copy for 60s, on n1: the copy on n2 is catching up"),
            (State::Alone, Up, Silent, 1, "has had only one current copy for 60s, on n1: n2 is not responding"),
            (
                State::Alone,
                Silent,
                Up,
                0,
                "has no usable copy: n1 is not responding, and the copy on n2 is not current",
            ),
            (State::Unknown, Up, Up, 0, &format!("has no usable copy: {UNDECIDED}")),
        ] {
            let copies = copies(state, primary, standby);
            assert_eq!((copies.usable(), copies.shortfall(100).unwrap_or_default().as_str()), (usable, words));
        }
    }

    #[test]
    fn a_problem_or_a_failed_disk_makes_a_copy_unusable() {
        let mut new = copies(State::Alone, Up, Up);
        new.record.alone_since_s = None;
        new.record.standby.problem = Some("no\nspace.".to_owned());
        assert_eq!(new.shortfall(0).unwrap(), "has only one current copy on n1: n2 reports: no space");

        let mut failed = copies(State::Paired, Up, Up);
        failed.record.request = Some(Request::Failed);
        assert_eq!(failed.shortfall(0).unwrap(), "has only one usable copy, on n2: the disk of n1 has failed");
        assert!(failed.depends_on("n2") && !failed.depends_on("n1"));
        failed.record.state = State::Alone;
        assert!(failed.depends_on("n2") && failed.depends_on("n1"));
    }

    #[test]
    fn a_volume_depends_on_each_copy_that_may_be_the_only_current_one() {
        for (state, primary, standby, needed) in [
            (State::Paired, Silent, Up, [false, false]),
            (State::Paired, Up, Gone, [true, false]),
            (State::Paired, Gone, Up, [false, true]),
            (State::Alone, Up, Up, [true, false]),
            (State::Unknown, Up, Up, [true, true]),
        ] {
            let copies = copies(state, primary, standby);
            assert_eq!(["n1", "n2"].map(|node| copies.depends_on(node)), needed, "{copies:?}");
            assert!(!copies.depends_on("n3"));
        }
    }
}
