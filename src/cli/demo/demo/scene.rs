//! Everything that the demo displays: the [`Show`], the recoveries, and what a speaker needs. Does no I/O.

use std::net::SocketAddr;
use std::time::Duration;

use phalanx_cli_base::text::counted;
use phalanx_cli_ui::failover::APP;
use serde_json::{Value, json};

use super::core::{Goal, Show};
use super::supervision::Recovery;

/// The number of stopwatches for the speaker's faults after the last step. Beyond it, the oldest is dropped.
const OWN_STOPWATCHES_MAX: usize = 100;

#[derive(Clone)]
pub(super) struct Scene {
    pub show: Show,
    pub mode: Mode,
    pub recoveries: Vec<Recovery>,
    /// Whether the nodes reported no leader when they were last asked for the speaker.
    pub is_leaderless: bool,
    /// The console's URL, which contains its secret key.
    pub console: Option<String>,
    /// A command that works on the demo's cluster.
    pub command: Option<String>,
    /// One live node's Ingress.
    pub application: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Playing,
    /// The next step waits for the speaker.
    Paused,
    /// The steps are over, and started the first `scripted` stopwatches.
    Staying {
        scripted: usize,
    },
}

impl Scene {
    pub fn new(show: Show) -> Self {
        Self {
            show,
            mode: Mode::Playing,
            recoveries: Vec::new(),
            is_leaderless: false,
            console: None,
            command: None,
            application: None,
        }
    }

    pub fn toggle_pause(&mut self) {
        self.mode = match self.mode {
            Mode::Playing => Mode::Paused,
            Mode::Paused => Mode::Playing,
            staying @ Mode::Staying { .. } => staying,
        };
    }

    /// Keeps the application's address while its node lives, and otherwise chooses another. Returns a message then.
    pub fn choose_entrance(&mut self, entrances: &[(String, SocketAddr)]) -> Option<String> {
        let live = entrances.iter().filter(|(node, _)| self.show.board.node_ready(node));
        let best = live.max_by_key(|(node, address)| (Some(*address) == self.application, self.is_spared(node)));

        let chosen = best.map(|(_, address)| *address);
        let earlier = std::mem::replace(&mut self.application, chosen);
        chosen.filter(|_| chosen != earlier).map(|address| format!("application: http://{address}/"))
    }

    /// Records that a node does not run. If that is new, times the loss of its pods, and returns a message.
    pub fn node_down(&mut self, node: &str, now: Duration) -> Option<String> {
        if self.show.board.is_killed(node) {
            return None;
        }

        let pods = self.show.board.kill(node);
        if pods > 0 {
            self.start_stopwatch(&format!("node {node} went down"), pods, now);
        }
        Some(format!("{node} is down, with {}", counted(pods, "pod")))
    }

    /// Records that a node runs and holds its lease. Returns a message if it was down.
    pub fn node_up(&mut self, node: &str) -> Option<String> {
        if !self.show.board.is_killed(node) {
            return None;
        }

        self.show.board.restart(node);
        if self.show.board.on(node).is_empty() {
            return Some(format!("{node} is back, empty; `rollout restart deploy/{APP}` fills it"));
        }
        Some(format!("{node} is back"))
    }

    /// Times a loss of pods that no dead node explains, such as a crash or a partition.
    pub fn time_missing_pods(&mut self, now: Duration) {
        if self.show.all_stopped() && self.show.board.ready() < self.show.replicas {
            self.start_stopwatch("pods reported not Ready", 0, now);
        }
    }

    fn start_stopwatch(&mut self, title: &str, pods: usize, now: Duration) {
        if let Mode::Staying { scripted } = self.mode
            && self.show.stopwatches.len() >= scripted + OWN_STOPWATCHES_MAX
        {
            self.show.stopwatches.remove(scripted);
        }

        let until = format!("recovery to {}", counted(self.show.replicas, "pod"));
        self.show.start(title, until, Goal::Replicas, pods, now);
    }

    /// Whether the steps will leave a node running: they unplug an agent and the leader.
    pub fn is_spared(&self, name: &str) -> bool {
        self.show.leader.as_deref() != Some(name) && self.show.nodes.iter().any(|node| node.server && node.name == name)
    }

    /// Returns why the cluster cannot update the states of its nodes and pods, if that is so.
    pub fn why_stale(&self) -> Option<&'static str> {
        let servers = || self.show.nodes.iter().filter(|node| node.server);
        let dead = servers().filter(|node| self.show.board.is_killed(&node.name)).count();

        if dead > 0 && dead * 2 >= servers().count() {
            Some("No quorum")
        } else {
            self.is_leaderless.then_some("No leader")
        }
    }

    /// Returns the results. `measured` has only the stopwatches of the steps.
    pub fn json(&self) -> Value {
        let mut document = self.show.json();
        document["supervision"] = json!(self.recoveries);

        if let Mode::Staying { scripted } = self.mode {
            let own = document["measured"].as_array_mut().map(|rows| rows.split_off(scripted));
            document["measuredDuringStay"] = json!(own);
        }
        document
    }
}

#[cfg(test)]
mod tests {
    use phalanx_cli_ui::failover::board::{Change, PodSeen};

    use super::super::core::{Event, Node};
    use super::*;

    fn pod(node: &str, ready: bool, version: u64) -> Event {
        Event::Change(Change::Pod(PodSeen {
            uid: node.into(),
            node: node.into(),
            ready,
            version,
            ..PodSeen::default()
        }))
    }

    /// Three servers, with one pod on the leader n3.
    fn staying() -> Scene {
        let mut show = Show::new(1);
        for name in ["n1", "n2", "n3"] {
            show.nodes.push(Node { name: name.into(), server: true });
            show.board.apply(Change::Node { name: name.into(), ready: true, version: 1 });
        }
        show.leader = Some("n3".into());
        show.apply(pod("n3", true, 2), Duration::ZERO);

        Scene { mode: Mode::Staying { scripted: 0 }, console: Some("#key=secret".into()), ..Scene::new(show) }
    }

    #[test]
    fn each_fault_of_the_speaker_is_timed_once_and_apart_from_the_steps() {
        let mut scene = staying();
        for second in [1, 2] {
            scene.node_down("n3", Duration::from_secs(second));
            scene.time_missing_pods(Duration::from_secs(second));
        }
        scene.show.apply(pod("n1", true, 3), Duration::from_secs(3));
        scene.show.apply(pod("n1", false, 4), Duration::from_secs(4));
        scene.time_missing_pods(Duration::from_secs(4));

        let document = scene.json();
        assert_eq!(document["measured"], json!([]));
        assert_eq!(document["measuredDuringStay"][0]["ms"], 2000.0);
        assert_eq!(document["measuredDuringStay"][1]["event"], "pods reported not Ready");
        assert!(!document.to_string().contains("secret"));
    }

    #[test]
    fn the_application_moves_only_when_its_node_dies() {
        let mut scene = staying();
        let entrances = [1, 2, 3].map(|n: u16| (format!("n{n}"), SocketAddr::from(([127, 0, 0, 1], n))));
        assert_eq!(scene.choose_entrance(&entrances).unwrap(), "application: http://127.0.0.1:2/");

        scene.node_down("n2", Duration::ZERO);
        assert_eq!(scene.choose_entrance(&entrances).unwrap(), "application: http://127.0.0.1:1/");

        scene.node_up("n2");
        assert_eq!(scene.choose_entrance(&entrances), None);
    }
}
