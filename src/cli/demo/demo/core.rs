//! The state of the demo, computed from events: Ready pods per node, stopwatches and messages.
//!
//! ```text
//!   Kill(node) ──▶ stopwatch starts ── Change... ──▶ goal reached? ──▶ stopwatch stops at that event's time
//! ```
//! Does no I/O; times are passed in, relative to the start. `run` drives it, and `view` and `lines` display it.

use std::collections::VecDeque;
use std::time::Duration;

use phalanx_cli_base::text;
pub use phalanx_cli_base::text::ms;
use phalanx_cli_ui::failover::board::{Board, Change, News};
use serde_json::{Value, json};

/// Number of message lines kept for the view.
pub const FEED_MAX: usize = 500;

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    pub server: bool,
}

/// What stops a stopwatch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The desired number of pods is Ready on live nodes.
    Replicas,
    /// A write has been acknowledged.
    Write,
    /// These nodes are Ready, and exactly the desired number of pods exist, all Ready.
    Settled(Vec<String>),
}

/// A measurement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stopwatch {
    /// What happened.
    pub title: String,
    /// A description of the goal.
    pub until: String,
    pub goal: Goal,
    /// Pods that were lost.
    pub pods: usize,
    /// The start time, relative to the start of the demo.
    pub started: Duration,
    /// How long it took, once it is over.
    pub took: Option<Duration>,
}

/// An input to the demo's state.
#[derive(Clone, Debug)]
pub enum Event {
    /// A new phase starts.
    Act(String),
    /// A message for the user.
    Note(String),
    /// The nodes of the cluster.
    Nodes(Vec<Node>),
    /// The current leader, if known.
    Leader(Option<String>),
    /// An update from a server.
    Change(Change),
    /// A node is about to be killed.
    Kill { node: String, leader: bool },
    /// Killed nodes are started again.
    Restart(Vec<String>),
    /// A server has acknowledged a write.
    Written,
}

/// The state of the demo.
#[derive(Clone, Debug)]
pub struct Show {
    pub replicas: usize,
    pub nodes: Vec<Node>,
    pub leader: Option<String>,
    pub act: String,
    pub board: Board,
    pub stopwatches: Vec<Stopwatch>,
    pub feed: VecDeque<(Duration, String)>,
}

impl Show {
    /// Creates the initial state.
    pub fn new(replicas: usize) -> Self {
        Self {
            replicas,
            nodes: Vec::new(),
            leader: None,
            act: String::new(),
            board: Board::default(),
            stopwatches: Vec::new(),
            feed: VecDeque::new(),
        }
    }

    /// Applies an event that happened at `now`, and returns the messages to print.
    pub fn apply(&mut self, event: Event, now: Duration) -> Vec<String> {
        let mut messages = Vec::new();
        match event {
            Event::Act(act) => {
                messages.push(act.clone());
                self.act = act;
            }
            Event::Note(note) => messages.push(note),
            Event::Nodes(nodes) => self.nodes = nodes,
            Event::Leader(leader) => {
                if let Some(name) = leader.as_ref().filter(|_| leader != self.leader) {
                    messages.push(format!("{name} leads the control plane"));
                }
                self.leader = leader;
            }
            Event::Change(change) => messages.extend(self.board.apply(change).into_iter().map(describe)),
            Event::Kill { node, leader } => {
                let pods = self.board.kill(&node);
                let what = if leader { "leader " } else { "node " };
                messages.push(format!("pulling the plug: {what}{node} and the {} on it", text::counted(pods, "pod")));
                let title = format!("{what}{node} killed");
                let until = format!("{0}/{0} pods Ready on the remaining nodes", self.replicas);
                self.start(&title, until, Goal::Replicas, pods, now);
                if leader {
                    self.leader = None;
                    self.start(&title, "the next write is accepted".into(), Goal::Write, 0, now);
                }
            }
            Event::Restart(nodes) => {
                nodes.iter().for_each(|node| self.board.restart(node));
                let title = format!("{} started again", nodes.join(" and "));
                messages.push(title.clone());
                let until = format!("nodes Ready, {0}/{0} pods Ready, no extra pods", self.replicas);
                self.start(&title, until, Goal::Settled(nodes), 0, now);
            }
            Event::Written => messages.extend(self.stop(now, |goal, _| *goal == Goal::Write)),
        }
        let replicas = self.replicas;
        messages.extend(self.stop(now, |goal, board| match goal {
            Goal::Replicas => board.ready() >= replicas,
            Goal::Settled(nodes) => board.settled(replicas) && nodes.iter().all(|n| board.node_ready(n)),
            Goal::Write => false,
        }));
        for line in &messages {
            if self.feed.len() == FEED_MAX {
                self.feed.pop_front();
            }
            self.feed.push_back((now, line.clone()));
        }
        messages
    }

    pub(super) fn start(&mut self, title: &str, until: String, goal: Goal, pods: usize, now: Duration) {
        self.stopwatches.push(Stopwatch { title: title.to_owned(), until, goal, pods, started: now, took: None });
    }

    /// Stops the stopwatches whose goal is reached.
    fn stop(&mut self, now: Duration, reached: impl Fn(&Goal, &Board) -> bool) -> Vec<String> {
        let mut messages = Vec::new();
        for watch in self.stopwatches.iter_mut().filter(|w| w.took.is_none()) {
            if reached(&watch.goal, &self.board) {
                let took = now.saturating_sub(watch.started);
                watch.took = Some(took);
                messages.push(format!("{}: {} after {}", watch.title, watch.until, ms(took)));
            }
        }
        messages
    }

    /// Whether every stopwatch has stopped.
    pub fn all_stopped(&self) -> bool {
        self.stopwatches.iter().all(|w| w.took.is_some())
    }

    /// Returns the measurements as JSON.
    pub fn json(&self) -> Value {
        let rows: Vec<Value> = self
            .stopwatches
            .iter()
            .map(|w| {
                json!({"event": w.title, "until": w.until, "podsLost": w.pods,
                    "ms": w.took.map(|t| (t.as_secs_f64() * 10_000.0).round() / 10.0)})
            })
            .collect();
        json!({"replicas": self.replicas, "nodes": self.nodes.len(), "measured": rows})
    }
}

fn describe(news: News) -> String {
    match news {
        News::Placed { pod, node } => format!("{pod} placed on {node}"),
        News::Ready { pod, node } => format!("{pod} Ready on {node}"),
        News::Gone { pod, node } if node.is_empty() => format!("{pod} gone"),
        News::Gone { pod, node } => format!("{pod} gone from {node}"),
        News::Node { node, ready: true } => format!("node {node} Ready"),
        News::Node { node, ready: false } => format!("node {node} is suspect"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_cli_ui::failover::board::PodSeen;

    const fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn pod(uid: &str, node: &str, ready: bool, version: u64) -> Event {
        let (uid, node) = (uid.to_owned(), node.to_owned());
        Event::Change(Change::Pod(PodSeen { name: uid.clone(), uid, node, ready, version, ..PodSeen::default() }))
    }

    fn node(name: &str, ready: bool, version: u64) -> Event {
        Event::Change(Change::Node { name: name.into(), ready, version })
    }

    fn gone(uid: &str, version: u64) -> Event {
        Event::Change(Change::PodGone { uid: uid.into(), version })
    }

    fn running() -> Show {
        let mut show = Show::new(2);
        show.apply(node("n1", true, 1), at(0));
        show.apply(node("n2", true, 2), at(0));
        show.apply(pod("a", "n1", true, 3), at(1));
        show.apply(pod("b", "n2", true, 4), at(2));
        show
    }

    #[test]
    fn a_stopwatch_stops_with_the_event_that_completes_the_replicas() {
        let mut show = running();
        show.apply(Event::Kill { node: "n1".into(), leader: false }, at(1000));
        assert!(!show.all_stopped());
        assert_eq!(show.stopwatches[0].pods, 1);
        show.apply(pod("c", "n2", false, 5), at(1500));
        assert!(!show.all_stopped());
        let messages = show.apply(pod("c", "n2", true, 6), at(1700));
        assert_eq!(show.stopwatches[0].took, Some(at(700)));
        assert_eq!(messages, ["c Ready on n2", "node n1 killed: 2/2 pods Ready on the remaining nodes after 700 ms"]);
        show.apply(pod("c", "n2", false, 7), at(1800));
        assert_eq!(show.stopwatches[0].took, Some(at(700)), "what is measured stays");
    }

    #[test]
    fn a_leaders_death_is_timed_to_the_next_write_too() {
        let mut show = running();
        show.apply(Event::Leader(Some("n1".into())), at(500));
        show.apply(Event::Kill { node: "n1".into(), leader: true }, at(1000));
        assert_eq!((show.stopwatches.len(), show.leader.as_deref()), (2, None));
        show.apply(Event::Written, at(1200));
        assert_eq!(show.stopwatches[1].took, Some(at(200)));
        assert!(show.stopwatches[0].took.is_none());
    }

    #[test]
    fn a_restart_completes_when_nodes_are_ready_and_no_surplus_pod_remains() {
        let mut show = running();
        show.apply(Event::Kill { node: "n1".into(), leader: false }, at(1000));
        show.apply(node("n1", false, 5), at(1400));
        show.apply(pod("c", "n2", true, 6), at(1500));
        show.apply(Event::Restart(vec!["n1".into()]), at(2000));
        show.apply(node("n1", true, 7), at(2300));
        assert!(!show.all_stopped(), "the pod that was replaced is still there");
        show.apply(gone("a", 8), at(2500));
        assert_eq!(show.stopwatches[1].took, Some(at(500)));
        assert!(show.all_stopped());
    }

    #[test]
    fn the_feed_is_bounded() {
        let mut show = Show::new(1);
        for i in 0..2 * FEED_MAX {
            show.apply(Event::Note(i.to_string()), at(0));
        }
        assert_eq!(show.feed.len(), FEED_MAX);
        assert_eq!(show.feed.back().map(|(_, l)| l.as_str()), Some("999"));
    }

    #[test]
    fn durations_below_a_second_are_shown_in_milliseconds() {
        assert_eq!((ms(at(999)).as_str(), ms(at(1204)).as_str()), ("999 ms", "1.204 s"));
    }
}
