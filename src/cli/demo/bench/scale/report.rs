//! The results of `bench scale`, as a table and as JSON. Does no I/O.

use std::time::Instant;

use comfy_table::{CellAlignment, Table, presets};
use phalanx_cli_base::text::counted;
use serde_json::{Map, Value, json};

use super::ScaleArgs;
use super::traffic::Volume;
use crate::bench::results::{Used, known, mib, rounded};

/// Above this share of all cores, processes wait for a core for longer than leases allow.
const BUSY_MAX: f64 = 0.8;

/// The parts of a run, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Join,
    Pods,
    Services,
    /// Reported only if the cluster does not recover between two steps.
    Settle,
    Idle,
    Node,
    /// Begins with [`Step::Node`], and includes it.
    Feed,
    OverloadedNode,
    /// Begins when the load ends.
    Recovery,
    Write,
    Sessions,
}

impl Step {
    /// Its key in JSON, and its row in the table.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Join => ("join", "All nodes have joined"),
            Self::Pods => ("pods_ready", "All pods are Ready"),
            Self::Services => ("services_delivered", "All nodes have all Services"),
            Self::Settle => ("settled", "The cluster is healthy again"),
            Self::Idle => ("idle", "Idle"),
            Self::Node => ("node_failover", "Node killed: replicas are Ready"),
            Self::Feed => ("node_failover_feed", "Node killed: the feed has settled"),
            Self::OverloadedNode => ("overload_node_failover", "Node killed under load: replicas are Ready"),
            Self::Recovery => ("overload_recovery", "Load ended: the cluster is healthy"),
            Self::Write => ("leader_failover_write", "Leader killed: write accepted"),
            Self::Sessions => ("leader_failover_sessions", "Leader killed: all have a session"),
        }
    }
}

/// All counters at one moment.
#[derive(Clone)]
pub struct Sample {
    pub at: Instant,
    /// `None` for a server that was killed.
    pub servers: Vec<Option<ServerSample>>,
    pub agents: Used,
    pub between_agents: Volume,
}

#[derive(Clone, Copy)]
pub struct ServerSample {
    pub used: Used,
    /// Exchanged with the agents.
    pub traffic: Volume,
}

/// The measurements of one step.
pub struct Row {
    pub step: Step,
    pub from: Sample,
    pub to: Sample,
    /// The index of the server that led afterwards.
    pub leader: Option<usize>,
    /// How often a live node became suspect; `None` if the servers did not answer.
    pub false_suspicions: Option<f64>,
    pub is_complete: bool,
}

impl Row {
    fn seconds(&self) -> f64 {
        self.to.at.duration_since(self.from.at).as_secs_f64().max(1e-9)
    }

    fn cpu_percent(&self, from: Used, to: Used) -> f64 {
        rounded(100.0 * (to.cpu_s - from.cpu_s) / self.seconds())
    }

    fn server(&self, index: usize) -> Option<Value> {
        let (from, to) = (self.from.servers[index]?, self.to.servers[index]?);
        let traffic = to.traffic - from.traffic;
        Some(json!({
            "cpu_percent": self.cpu_percent(from.used, to.used),
            "memory_mib": rounded(mib(to.used.memory_bytes)),
            "bytes_per_s": self.rate(traffic.bytes).round(),
            "packets_per_s": self.rate(traffic.packets).round(),
        }))
    }

    fn rate(&self, count: u64) -> f64 {
        count as f64 / self.seconds()
    }

    fn traffic(&self, server: usize) -> Option<Volume> {
        Some(self.to.servers[server]?.traffic - self.from.servers[server]?.traffic)
    }

    fn json(&self) -> Value {
        let servers = 0..self.to.servers.len();
        let agents = self.cpu_percent(self.from.agents, self.to.agents);
        let all: f64 = servers.clone().filter_map(|index| self.server(index)?["cpu_percent"].as_f64()).sum();
        let follower = servers.filter(|index| Some(*index) != self.leader).find_map(|index| self.server(index));
        json!({
            "complete": self.is_complete,
            "ms": (self.seconds() * 1e3).round(),
            "false_suspicions": self.false_suspicions,
            "leader": self.leader.and_then(|index| self.server(index)),
            "follower": follower,
            "agents": {"cpu_percent": agents, "memory_mib": rounded(mib(self.to.agents.memory_bytes))},
            "total_cpu_percent": rounded(all + agents),
        })
    }
}

/// What a run has measured so far.
#[derive(Default)]
pub struct Report {
    pub rows: Vec<Row>,
    /// The idle leader's traffic with all members, which includes replication.
    pub idle_leader_bytes_per_s: Option<f64>,
    /// In the whole run, also between the steps.
    pub false_suspicions: Option<f64>,
    /// Why the run ended early.
    pub stopped: Option<String>,
}

/// One line of the summary.
struct Figure {
    /// Its key in JSON.
    key: &'static str,
    title: &'static str,
    value: f64,
}

impl Report {
    pub fn json(&self, args: &ScaleArgs, cores: usize) -> Value {
        let entry = |figure: Figure| (figure.key.to_owned(), json!(figure.value));
        let summary: Map<String, Value> = self.summary(args).into_iter().map(entry).collect();
        let steps: Map<String, Value> =
            self.rows.iter().map(|row| (row.step.names().0.to_owned(), row.json())).collect();
        json!({
            "nodes": args.nodes, "pods": args.pods, "services": args.services, "servers": args.servers, "cores": cores,
            "watched": args.watched.min(args.nodes),
            "steps": steps,
            "summary": summary,
            "idle_leader_all_bytes_per_s": self.idle_leader_bytes_per_s.map(f64::round),
            "overloaded": self.overload(cores),
            "stopped": self.stopped,
        })
    }

    pub fn text(&self, args: &ScaleArgs, cores: usize) -> String {
        let mut table = Table::new();
        table.load_style(presets::UTF8_HORIZONTAL_ONLY);
        table.set_header(["Step", "Seconds", "False suspicions", "Process", "CPU %", "MiB", "KiB/s", "Packets/s"]);
        for row in &self.rows {
            let values = row.json();
            let title = format!("{}{}", row.step.names().1, if row.is_complete { "" } else { " (not reached)" });
            let mut first = [title, format!("{:.3}", row.seconds()), known(row.false_suspicions, 0)];
            for process in ["leader", "follower", "agents"] {
                let value = |key: &str| values[process][key].as_f64();
                let mut cells = std::mem::take(&mut first).to_vec();
                cells.extend([process.to_owned(), known(value("cpu_percent"), 1), known(value("memory_mib"), 0)]);
                if process != "agents" {
                    cells.push(known(value("bytes_per_s").map(|bytes| bytes / 1024.0), 0));
                    cells.push(known(value("packets_per_s"), 0));
                }
                table.add_row(cells);
            }
        }
        for column in [1, 2, 4, 5, 6, 7] {
            if let Some(column) = table.column_mut(column) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        let mut summary = String::new();
        for figure in self.summary(args) {
            summary += &format!("{:<68}{:>10}\n", figure.title, figure.value);
        }

        let mut text = format!(
            "{table}\n{summary}\n{}, {}, {} and {}, all on one machine with {}.\n\
             CPU is in percent of one core. Traffic is that with the agents, in both directions.\n",
            counted(args.servers, "server"),
            counted(args.nodes, "light agent"),
            counted(args.pods, "pod"),
            counted(args.services, "Service"),
            counted(cores, "core"),
        );
        if args.watched < args.nodes {
            text += &format!("Only {} agents watch each other; see --watched.\n", args.watched);
        }
        if let Some(bytes) = self.idle_leader_bytes_per_s {
            text += &format!("Including replication, the idle leader's traffic was {:.0} KiB/s.\n", bytes / 1024.0);
        }
        if let Some(why) = self.overload(cores) {
            text += &format!("This machine was overloaded: {why}. The results show its limits; try fewer --nodes.\n");
        }
        text
    }

    /// The main results. Those of unfinished steps are left out.
    fn summary(&self, args: &ScaleArgs) -> Vec<Figure> {
        let nodes = f64::from(args.nodes);
        let row = |step| self.rows.iter().find(|row| row.step == step && row.is_complete);
        let seconds = |step| row(step).map(Row::seconds);
        let suspicions = |steps: [Step; 2]| steps.into_iter().map(|step| row(step)?.false_suspicions).sum();

        let idle = row(Step::Idle);
        let leader = idle.and_then(|row| row.server(row.leader?));
        let of_leader = |key: &str| leader.as_ref()?[key].as_f64();
        let between_agents = idle.map(|row| row.rate((row.to.between_agents - row.from.between_agents).packets));
        let death_bytes = row(Step::Feed).and_then(|row| {
            let servers = 0..row.to.servers.len();
            servers.filter_map(|server| Some(row.traffic(server)?.bytes)).max()
        });

        let mut figures = Vec::new();
        let mut add = |key, title, value: Option<f64>| {
            figures.extend(value.map(|value| Figure { key, title, value: rounded(value) }));
        };
        add("idle_leader_cpu_percent", "Idle leader: percent of a core", of_leader("cpu_percent"));
        add(
            "idle_leader_packets_per_node_s",
            "Idle leader: packets per second for each node",
            of_leader("packets_per_s").map(|packets| packets / nodes),
        );
        add(
            "idle_agent_peer_packets_per_s",
            "Idle watched agent: packets per second to and from other agents",
            between_agents.map(|packets| 2.0 * packets / f64::from(args.watched.min(args.nodes))),
        );
        add("leader_memory_mib", "Leader's memory: MiB", of_leader("memory_mib"));
        add(
            "leader_memory_kb_per_pod",
            "Leader's memory: all of it, in kB for each pod",
            of_leader("memory_mib").map(|memory| memory / mib(1e3) / f64::from(args.pods)),
        );
        add("death_healed_s", "Node killed: seconds until all replicas are Ready", seconds(Step::Node));
        add(
            "death_server_mb",
            "Node killed: MB at the busiest server until the feed has settled",
            death_bytes.map(|bytes| bytes as f64 / 1e6),
        );
        add("death_false_suspicions", "Node killed: false suspicions", suspicions([Step::Node, Step::Feed]));
        add(
            "overload_healed_s",
            "Node killed under load: seconds until all replicas are Ready",
            seconds(Step::OverloadedNode),
        );
        add("overload_recovered_s", "Load ended: seconds until the cluster is healthy", seconds(Step::Recovery));
        add(
            "overload_false_suspicions",
            "During and after the load: false suspicions",
            suspicions([Step::OverloadedNode, Step::Recovery]),
        );
        add("leader_write_s", "Leader killed: seconds until a write is accepted", seconds(Step::Write));
        add("leader_sessions_s", "Leader killed: seconds until all nodes have a session", seconds(Step::Sessions));
        add("false_suspicions", "False suspicions in the whole run", self.false_suspicions);
        figures
    }

    /// The evidence that the machine cannot sustain this cluster. Steps that work at full speed prove nothing.
    fn overload(&self, cores: usize) -> Option<String> {
        self.rows.iter().filter(|row| row.step == Step::Idle || !row.is_complete).find_map(|row| {
            let when = if row.step == Step::Idle { "while idle" } else { "in the unfinished step" };
            let busy = row.json()["total_cpu_percent"].as_f64()? / 100.0 / cores as f64;
            if busy > BUSY_MAX {
                return Some(format!("servers and agents used {:.0}% of all cores {when}", 100.0 * busy));
            }
            let count = row.false_suspicions.filter(|count| *count > 0.0)?;
            Some(format!("live nodes became suspect {count} times {when}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Ten seconds in which each of two servers and the agents use `cpu_s`.
    fn row(step: Step, cpu_s: f64, false_suspicions: f64) -> Row {
        let sample = |at, cpu_s, bytes| {
            let used = Used { cpu_s, memory_bytes: 1_048_576.0 };
            let traffic = Volume { bytes, packets: bytes / 100 };
            let server = Some(ServerSample { used, traffic });
            Sample { at, servers: vec![None, server, server], agents: used, between_agents: traffic }
        };
        let at = Instant::now();
        let (from, to) = (sample(at, 0.0, 0), sample(at + Duration::from_secs(10), cpu_s, 5_000));
        Row { step, from, to, leader: Some(1), false_suspicions: Some(false_suspicions), is_complete: true }
    }

    #[test]
    fn a_machine_is_overloaded_if_the_idle_cluster_fills_it_or_suspects_nodes() {
        let overload = |row| Report { rows: vec![row], ..Report::default() }.overload(2);
        assert_eq!(overload(row(Step::Idle, 5.0, 0.0)), None);
        assert_eq!(overload(row(Step::Pods, 6.0, 1.0)), None);
        assert!(overload(row(Step::Idle, 6.0, 0.0)).is_some_and(|why| why.contains("90%")));
        assert!(overload(row(Step::Idle, 1.0, 3.0)).is_some_and(|why| why.contains("3 times")));
        assert!(overload(Row { is_complete: false, ..row(Step::Pods, 6.0, 0.0) }).is_some());
        let rates = json!({"cpu_percent": 50.0, "memory_mib": 1.0, "bytes_per_s": 500.0, "packets_per_s": 5.0});
        assert_eq!(row(Step::Idle, 5.0, 0.0).json()["follower"], rates);
    }

    #[test]
    fn the_summary_has_the_figures_of_the_finished_steps() {
        let second = Duration::from_secs(1);
        let args = ScaleArgs {
            nodes: 10,
            pods: 100,
            services: 1,
            servers: 3,
            idle: second,
            watched: 200,
            overload: None,
            timeout: second,
        };
        let unfinished = Row { is_complete: false, ..row(Step::Sessions, 1.0, 0.0) };
        let rows = vec![row(Step::Idle, 2.0, 0.0), row(Step::Node, 1.0, 1.0), row(Step::Feed, 1.0, 2.0), unfinished];
        let report = Report { rows, false_suspicions: Some(4.0), ..Report::default() };

        let expected = json!({
            "idle_leader_cpu_percent": 20.0, "idle_leader_packets_per_node_s": 0.5,
            "idle_agent_peer_packets_per_s": 1.0, "leader_memory_mib": 1.0, "leader_memory_kb_per_pod": 10.486,
            "death_healed_s": 10.0, "death_server_mb": 0.005, "death_false_suspicions": 3.0, "false_suspicions": 4.0,
        });
        assert_eq!(report.json(&args, 2)["summary"], expected);
        assert!(report.text(&args, 2).contains("10.486"));
    }
}
