//! The state of the wall: the pods on each node, the leader, and a stopwatch for each node failure.
//!
//! Does no I/O; times are passed in, relative to the start of the command. A stopwatch stops when as many replaceable
//! pods are serving as before the failure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use jiff::Timestamp;
use phalanx_cli_base::text;
use phalanx_cli_base::text::ms;
use phalanx_local::status::ClusterStatus;
use serde_json::Value;

use crate::failover::board::{Board, Change, News};

/// Number of node failures to keep.
const RUNS_MAX: usize = 20;
/// A stopwatch gives up after this time: the cluster lacks capacity, or the workload was scaled down.
const GIVE_UP: Duration = Duration::from_secs(300);
/// A node that still holds its lease this long after being killed was restarted before its failure was detected.
const UNNOTICED: Duration = Duration::from_secs(3);
/// How long after its pods vanish a node may be reported dead. Pods and nodes have separate watches.
const SEEN_LATE: Duration = Duration::from_secs(3);

/// The cause shown for a node that was not killed from this UI.
const LOST: &str = "lost";

/// Returns the cause to show for a fault that ends a node at once, and so starts a stopwatch.
pub fn cause_of(fault: &str) -> Option<&'static str> {
    match fault {
        "kill" => Some("killed"),
        "unplug" => Some("unplugged"),
        _ => None,
    }
}

/// A node failure and the recovery from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    pub machine: String,
    /// Such as `killed`.
    pub how: &'static str,
    pub at: Duration,
    /// The number of pods that were serving on the node.
    pub lost: usize,
    /// The pod counts to recover to.
    wanted: Pods,
    /// Whether any of those pods died.
    is_missed: bool,
    /// The time until the failure was detected, until the pods were replaced, and until they were serving.
    pub noticed: Option<Duration>,
    pub replaced: Option<Duration>,
    pub took: Option<Duration>,
    pub gave_up: bool,
}

impl Run {
    /// `n4 was killed with 3 pods`.
    pub fn summary(&self) -> String {
        format!("{} was {} with {}", self.machine, self.how, text::counted(self.lost, "pod"))
    }

    /// `noticed after 480 ms, replaced after 602 ms`, as far as that is known.
    pub fn steps(&self) -> String {
        let steps = [("noticed", self.noticed), ("replaced", self.replaced)];
        let known = steps.iter().filter_map(|(step, after)| Some(format!("{step} after {}", ms((*after)?))));
        known.collect::<Vec<_>>().join(", ")
    }

    pub fn is_open(&self) -> bool {
        self.took.is_none() && !self.gave_up
    }
}

/// A node failure from before the command started, as recorded in an Event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// `n4 was lost with 3 pods`.
    pub summary: String,
    /// Seconds before the start of the command.
    before_s: i64,
}

impl Memory {
    pub fn age_s(&self, now: Duration) -> i64 {
        self.before_s.saturating_add_unsigned(now.as_secs())
    }
}

/// Counts of the pods that are replaced when their node dies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pods {
    /// Pods that are serving or are expected to.
    there: usize,
    ready: usize,
}

/// Pods that vanished from a node while serving. A deleted pod terminates first, so this usually means that the node is
/// dead.
#[derive(Clone, Copy, Debug)]
struct Loss {
    /// When the first one vanished.
    at: Duration,
    lost: usize,
    /// The pod counts before that.
    wanted: Pods,
}

/// The state of the wall.
#[derive(Clone, Debug, Default)]
pub struct Wall {
    pub board: Board,
    pub leader: String,
    /// Why the pods and nodes on the board may be out of date, such as `no quorum`.
    pub stale: Option<&'static str>,
    /// How old each lease is, in milliseconds.
    pub leases: BTreeMap<String, u64>,
    /// A short status note for each node.
    pub notes: BTreeMap<String, String>,
    /// Cluster-wide problems and their remedies.
    pub advice: Vec<String>,
    /// Nodes that are not running, while there is no leader to record that.
    pub stopped: BTreeSet<String>,
    /// Node failures, newest first.
    pub runs: VecDeque<Run>,
    /// Node failures from before the command started, newest first.
    pub past: Vec<Memory>,
    /// Machines that were seen alive.
    alive: BTreeSet<String>,
    /// The last such loss on each node.
    losses: BTreeMap<String, Loss>,
}

impl Wall {
    /// Applies an update from a server.
    pub fn change(&mut self, change: Change, now: Duration) {
        if let Change::PodGone { uid, .. } = &change {
            self.vanishes(uid, now);
        }
        for news in self.board.apply(change) {
            let News::Node { node, ready } = news else { continue };
            if ready {
                self.board.restart(&node);
                self.alive.insert(node);
                continue;
            }
            let lived = self.alive.remove(&node);
            if lived && !self.board.is_killed(&node) {
                self.died(&node, LOST, now);
            }
            // A node that was already dead at the start gets no stopwatch.
            self.board.kill(&node);
            if let Some(run) = self.runs.iter_mut().find(|run| run.machine == node).filter(|_| lived) {
                run.noticed.get_or_insert(now.saturating_sub(run.at));
            }
        }
        self.check_recovery(now);
    }

    /// Applies the result of `phalanx status`.
    pub fn status(&mut self, status: &Value, now: Duration) {
        self.leader = text::str_at(status, "/leader").to_owned();
        self.stale = ClusterStatus::read(status).is_ok_and(|status| lacks_quorum(&status)).then_some("no quorum");
        self.leases.clear();
        self.notes.clear();
        self.stopped.clear();
        self.advice = text::list_at(status, "/advice").iter().filter_map(Value::as_str).map(str::to_owned).collect();
        for node in text::list_at(status, "/nodes") {
            let name = text::str_at(node, "/name");
            self.notes.insert(name.to_owned(), note(node));
            if node["state"] == "Stopped" || node["running"] == false {
                self.stopped.insert(name.to_owned());
                continue;
            }
            if node["state"] != "Ready" || self.stale.is_some() {
                continue;
            }
            if let Some(age_ms) = node["leaseAgeMs"].as_u64() {
                self.leases.insert(name.to_owned(), age_ms);
            }
            let killed = self.runs.iter_mut().find(|run| run.machine == name);
            if let Some(run) = killed.filter(|run| now.saturating_sub(run.at) > UNNOTICED)
                && self.alive.contains(name)
            {
                // The failure will never be detected now.
                run.is_missed = true;
                self.board.restart(name);
            }
        }
        self.check_recovery(now);
    }

    /// Records that no server returned the status.
    pub fn unanswered(&mut self) {
        self.stale = Some("cluster unavailable");
        self.leader.clear();
        self.notes.clear();
    }

    /// Loads the Events about lost nodes. `at` is the current wall clock time.
    pub fn recall(&mut self, events: &Value, at: Timestamp, now: Duration) {
        let memory = |event: &Value| {
            let (summary, _) = text::str_at(event, "/message").strip_prefix("It ")?.split_once(':')?;
            let before = at.as_second() - text::parse_time(&event["lastTimestamp"])?.as_second();
            Some(Memory {
                summary: format!("{} {summary}", text::str_at(event, "/involvedObject/name")),
                before_s: before.saturating_sub_unsigned(now.as_secs()),
            })
        };
        self.past = text::list_at(events, "/items").iter().filter_map(memory).collect();
        self.past.sort_by_key(|death| death.before_s);
        self.past.truncate(RUNS_MAX);
    }

    /// Records the deletion of a pod, if it was serving.
    fn vanishes(&mut self, uid: &str, now: Duration) {
        let Some(machine) = self.board.serving(uid).map(|pod| pod.node.clone()) else { return };
        let known = self.losses.get(&machine).copied().filter(|loss| now.saturating_sub(loss.at) <= SEEN_LATE);
        let loss = known.unwrap_or_else(|| Loss { at: now, lost: 0, wanted: self.pods() });
        self.losses.insert(machine, Loss { lost: loss.lost + 1, ..loss });
    }

    /// Records that a node was just killed or found dead.
    pub fn died(&mut self, machine: &str, how: &'static str, now: Duration) {
        if self.board.is_killed(machine) {
            return;
        }
        // The cluster may have deleted a lost node's pods before reporting the node itself.
        let loss = self.losses.remove(machine).filter(|loss| how == LOST && now.saturating_sub(loss.at) <= SEEN_LATE);
        let Loss { at, lost, wanted } = loss.unwrap_or_else(|| Loss { at: now, lost: 0, wanted: self.pods() });
        let lost = lost + self.board.kill(machine);
        let run = Run {
            machine: machine.to_owned(),
            how,
            at,
            lost,
            wanted,
            is_missed: self.pods() != wanted,
            noticed: None,
            replaced: None,
            took: None,
            gave_up: false,
        };
        self.runs.push_front(run);
        self.runs.truncate(RUNS_MAX);
        self.check_recovery(now);
    }

    /// Reverts [`Self::died`] after a kill has failed.
    pub fn spared(&mut self, machine: &str) {
        self.board.restart(machine);
        if let Some(at) = self.runs.iter().position(|run| run.machine == machine) {
            self.runs.remove(at);
        }
    }

    /// Machines by name.
    pub fn machines(&self) -> Vec<&str> {
        self.board.nodes().collect()
    }

    /// Returns the number of pods, without those that remain on a silent node after they were replaced.
    pub fn replicas(&self) -> usize {
        let mut seen = BTreeSet::new();
        let latest = self.runs.iter().filter(|run| seen.insert(run.machine.as_str()));
        let recovered = latest.filter(|run| run.took.is_some() && self.board.is_killed(&run.machine));
        let remaining = recovered.flat_map(|run| self.board.on(&run.machine));

        self.board.replicas().saturating_sub(remaining.filter(|pod| !pod.stays && !pod.terminating).count())
    }

    fn pods(&self) -> Pods {
        self.board.wanted().filter(|pod| !pod.stays).fold(Pods::default(), |Pods { there, ready }, pod| Pods {
            there: there + 1,
            ready: ready + usize::from(pod.ready && !pod.node.is_empty()),
        })
    }

    fn check_recovery(&mut self, now: Duration) {
        // Count pods only while a stopwatch runs: there may be 50,000, with as many changes per minute.
        if !self.runs.iter().any(Run::is_open) {
            return;
        }
        let pods = self.pods();
        for run in self.runs.iter_mut().filter(|run| run.is_open()) {
            let since = now.saturating_sub(run.at);
            // If no pod needed replacing, the recovery is complete once the failure is detected.
            let is_known = run.is_missed || run.noticed.is_some();
            if is_known && pods.there >= run.wanted.there {
                run.replaced.get_or_insert(since);
            }
            if is_known && pods.ready >= run.wanted.ready {
                run.took = Some(since);
                let replaced = *run.replaced.get_or_insert(since);
                run.noticed.get_or_insert(replaced);
            } else if since > GIVE_UP {
                run.gave_up = true;
            }
        }
    }
}

/// Returns whether the cluster cannot record what happens to its pods and nodes.
fn lacks_quorum(status: &ClusterStatus) -> bool {
    // Another user's nodes cannot be queried, so their silence means nothing.
    let is_silent = status.servers.is_none() && status.leader.is_none() && !status.nodes.iter().any(|node| node.hidden);
    is_silent || !status.can_write()
}

/// Returns a node's status note from `phalanx status`: its problems, or else its links to other nodes.
fn note(node: &Value) -> String {
    let is_ready = node["state"] == "Ready";
    let mut notes: Vec<String> = [
        (node["cutOff"] == true, "partitioned"),
        (is_ready && node["fenced"] == true, "lease expired"),
        // This is the reason, or null.
        (node["readOnly"].is_string(), "read-only"),
        (node["stale"].is_string(), "stale"),
        (node["answers"] == false, "not responding"),
    ]
    .into_iter()
    .filter(|(is_so, _)| *is_so)
    .map(|(_, note)| note.to_owned())
    .collect();
    let delay_ms = node["delayMs"].as_u64().filter(|delay_ms| *delay_ms > 0);
    notes.extend(delay_ms.map(|delay_ms| format!("delayed by {delay_ms} ms")));
    let links = &node["links"];
    let (up, down) = (text::int_at(links, "/up"), text::int_at(links, "/down"));
    if down > 0 {
        // Keep it short enough for a panel at 80 columns. A node that is down has its own panel.
        notes.push(match (down, links["downTo"][0].as_str()) {
            (1, Some(name)) => format!("no link to {name}"),
            _ => format!("no link to {down} nodes"),
        });
    } else if notes.is_empty() && up > 0 {
        let count = text::counted(up, "link");
        notes.push(match links["slowest"]["rttMs"].as_f64() {
            Some(rtt_ms) => format!("{count}, {rtt_ms} ms"),
            None => count,
        });
    }
    notes.join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::failover::board::PodSeen;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn node(name: &str, ready: bool, version: u64) -> Change {
        Change::Node { name: name.into(), ready, version }
    }

    fn pod(uid: &str, node: &str, stays: bool, version: u64) -> Change {
        let (uid, node) = (uid.to_owned(), node.to_owned());
        Change::Pod(PodSeen { name: uid.clone(), uid, node, ready: true, stays, version, ..PodSeen::default() })
    }

    #[test]
    fn a_stopwatch_runs_from_node_death_until_the_serving_count_recovers() {
        let mut wall = Wall::default();
        wall.change(node("n3", false, 1), ms(0));
        assert!(wall.runs.is_empty(), "dead before anybody looked");
        for (change, at) in [node("n1", true, 2), node("n2", true, 3)].into_iter().zip(1..) {
            wall.change(change, ms(at));
        }
        for change in [pod("a", "n1", false, 4), pod("b", "n2", false, 5), pod("daemon", "n2", true, 6)] {
            wall.change(change, ms(5));
        }
        wall.died("n2", "killed", ms(100));
        wall.change(node("n2", false, 7), ms(600));
        assert_eq!((wall.runs.len(), wall.runs[0].lost, wall.runs[0].took), (1, 2, None));
        wall.change(pod("c", "n1", false, 8), ms(900));
        assert_eq!(wall.runs[0].took, Some(ms(800)), "nobody replaces the daemon");
        assert_eq!(wall.replicas(), 3, "the replaced pod no longer counts");
        assert_eq!(wall.runs[0].steps(), "noticed after 500 ms, replaced after 800 ms");
        wall.change(node("n2", true, 9), ms(2_000));
        wall.change(node("n2", false, 10), ms(3_000));
        assert_eq!((wall.runs.len(), wall.runs[0].how), (2, "lost"));
    }

    #[test]
    fn pods_that_vanish_before_their_machine_is_seen_dead_are_lost_with_it() {
        let mut wall = Wall::default();
        for (name, version) in [("n1", 1), ("n2", 2)] {
            wall.change(node(name, true, version), ms(0));
        }
        for change in [pod("a", "n1", false, 3), pod("b", "n2", false, 4), pod("alone", "n2", true, 5)] {
            wall.change(change, ms(0));
        }
        for (uid, version) in [("b", 7), ("alone", 8)] {
            wall.change(Change::PodGone { uid: uid.into(), version }, ms(500 + version));
        }
        assert!(wall.runs.is_empty());
        wall.change(node("n2", false, 6), ms(520));
        assert_eq!((wall.runs[0].summary().as_str(), wall.runs[0].took), ("n2 was lost with 2 pods", None));
        wall.change(pod("c", "n1", false, 9), ms(1_507));
        assert_eq!(wall.runs[0].took, Some(ms(1_000)), "since the first vanished");
        // A pod that was deleted long before is not counted as lost.
        wall.change(Change::PodGone { uid: "c".into(), version: 10 }, ms(2_000));
        wall.change(node("n1", false, 11), ms(9_000));
        assert_eq!(wall.runs[0].summary(), "n1 was lost with 1 pod");
    }

    #[test]
    fn a_node_that_turns_out_alive_counts_again() {
        let mut wall = Wall::default();
        wall.change(node("n1", true, 1), ms(0));
        wall.change(pod("a", "n1", false, 2), ms(0));
        wall.died("n1", "killed", ms(10));
        wall.spared("n1");
        assert!(wall.runs.is_empty() && wall.board.node_ready("n1"));
        wall.died("n1", "killed", ms(20));
        let status = json!({"leader": "n1", "nodes": [{"name": "n1", "state": "Ready", "leaseAgeMs": 7}]});
        wall.status(&status, ms(100));
        assert!(!wall.board.node_ready("n1"), "its lease is of before");
        wall.status(&status, ms(4_000));
        assert!(wall.board.node_ready("n1") && wall.runs[0].took == Some(ms(3_980)));
        assert_eq!((wall.leader.as_str(), wall.leases["n1"]), ("n1", 7));
        wall.change(node("n1", false, 3), ms(5_000));
        wall.change(Change::PodGone { uid: "a".into(), version: 4 }, ms(400_000));
        assert!(wall.runs[0].gave_up);
    }
    #[test]
    fn a_node_without_pods_counts_as_recovered_once_its_death_is_detected() {
        let mut wall = Wall::default();
        wall.change(node("n1", true, 1), ms(0));
        wall.died("n1", "killed", ms(100));
        assert!(wall.runs[0].is_open());
        wall.change(node("n1", false, 2), ms(580));
        assert_eq!((wall.runs[0].noticed, wall.runs[0].took), (Some(ms(480)), Some(ms(480))));
    }

    #[test]
    fn a_node_shows_its_problem_or_else_its_links() {
        let slowest = json!({"node": "n3", "rttMs": 2.1});
        let well = json!({"up": 4, "down": 0, "downTo": [], "slowest": slowest});
        let missing = json!({"up": 2, "down": 2, "downTo": ["n4", "n5"], "slowest": slowest});
        for (node, expected) in [
            (json!({"state": "Ready", "answers": true, "delayMs": 0, "links": well}), "4 links, 2.1 ms"),
            (json!({"state": "Ready", "delayMs": 100, "links": well}), "delayed by 100 ms"),
            (json!({"state": "Ready", "links": missing}), "no link to 2 nodes"),
            (json!({"state": "Ready", "links": {"up": 3, "down": 1, "downTo": ["n4"]}}), "no link to n4"),
            (json!({"state": "Lost", "cutOff": true, "fenced": true, "links": null}), "partitioned"),
            (json!({"state": "Ready", "readOnly": "its disk is full", "links": well}), "read-only"),
            (json!({"state": "Stopped", "answers": null, "readOnly": null}), ""),
        ] {
            assert_eq!(note(&node), expected);
        }
    }
    #[test]
    fn a_node_that_died_before_the_watch_started_is_shown_from_cluster_state() {
        let lost = |name: &str, at: &str| {
            let message = "It was lost with 3 pods: it stopped renewing its lease";
            json!({"message": message, "lastTimestamp": at, "involvedObject": {"kind": "Node", "name": name}})
        };
        let events = json!({"items": [lost("n1", "2026-01-01T00:00:00Z"), lost("n2", "2026-01-01T01:00:00Z"), {}]});
        let mut wall = Wall::default();
        wall.recall(&events, "2026-01-01T01:00:09Z".parse().expect("a time"), ms(2_000));
        let summary: Vec<_> = wall.past.iter().map(|death| (death.summary.as_str(), death.age_s(ms(62_000)))).collect();
        assert_eq!(summary, [("n2 was lost with 3 pods", 69), ("n1 was lost with 3 pods", 3_669)]);
    }
}
