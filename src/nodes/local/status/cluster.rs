//! The status of a whole cluster, and its list of problems. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use phalanx_network::paths::POD_NETWORK_READY;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::dates::FailedHandshake;
use super::kind::Merge;
use super::{
    Faults, FloatingAddress, Kind, Links, NodeState, OldDefault, Problem, Problems, Quorum, Severity, require,
};

/// The maximum number of nodes whose broken pod network is listed individually.
const POD_NETWORK_LINES_MAX: usize = 5;

/// The data behind `phalanx status`. Parse it with [`Self::read`], and write it with [`Self::to_json`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct ClusterStatus {
    pub cluster: String,
    pub leader: Option<String>,
    pub nodes: Vec<NodeRow>,
    /// The members that cannot be managed from here.
    pub elsewhere: Vec<NodeRow>,
    /// `None` if no server has reported the voters.
    pub servers: Option<Quorum>,
    pub virtual_ip: Option<FloatingAddress>,
    pub public_address: Option<FloatingAddress>,
    /// If no node is running, the command that starts them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// A line about failing pods, which the command `status` adds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failing_pods: Option<String>,
    /// The members whose version is too old for the others, which the command `status` adds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub older_nodes: Vec<String>,
    /// Set if this is only what one node can see without the API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen_from: Option<String>,
    /// A problem of the kubeconfig in use, which the command `status` adds.
    #[serde(skip)]
    pub kubeconfig: Option<Problem>,

    // Readers get the rest through `problems`.
    pub(super) backups: Option<String>,
    pub(super) token_key: Option<String>,
    pub(super) encryption: Vec<String>,
    pub(super) pod_encryption: Option<Vec<String>>,
    pub(super) replacing_authority: Option<bool>,
    pub(super) inherits_fencing: bool,
    pub(super) never_connected: Option<String>,
    pub(super) clones: Vec<String>,
    #[serde(skip_serializing)]
    pub(super) volumes: Volumes,
    /// The list as its writer saw it, who may know more kinds.
    #[serde(rename = "problems", skip_serializing)]
    pub(super) received: Vec<Problem>,
}

impl ClusterStatus {
    /// Reads the status of any version. A node whose health depends on a missing field has [`Kind::UnreadableStatus`].
    pub fn read(json: &Value) -> Result<Self, serde_json::Error> {
        let mut status = Self::deserialize(json)?;
        require(json, &["leader", "nodes"])?;

        for (at, node) in status.nodes.iter_mut().enumerate() {
            // The first release has few of these fields, and without `answers` no node is healthy.
            if node.answers.is_none() && json.get("advice").is_none() {
                continue;
            }

            let checked = require(&json["nodes"][at], &["name", "state", "answers", "fenced", "keptOut", "readOnly"])
                .and_then(|()| require(json, &["servers"]))
                .and_then(|()| require(&json["servers"], &["voters", "spare", "led", "stuck", "behind"]));
            if let Err(error) = checked {
                node.problems.mark_unreadable(&error);
            }
        }
        Ok(status)
    }

    pub fn to_json(&self) -> Value {
        let mut json = json!(self);
        self.write_problems(&mut json);
        json
    }

    /// Sets the fields `problems` and `advice` of a JSON object.
    pub fn write_problems(&self, json: &mut Value) {
        json["problems"] = json!(self.problems());
        json["advice"] = json!(self.advice());
    }

    /// Returns the lines to print below the status table.
    pub fn advice(&self) -> Vec<String> {
        self.messages(|problem| problem.kind.is_advice())
    }

    /// Returns the messages of the selected problems.
    pub fn messages(&self, select: impl Fn(&Problem) -> bool) -> Vec<String> {
        self.problems().into_iter().filter(select).map(|problem| problem.message).collect()
    }

    /// Returns all problems of the cluster and its nodes, errors first.
    pub fn problems(&self) -> Vec<Problem> {
        let newer: Vec<Problem> =
            self.received.iter().filter(|one| matches!(one.kind, Kind::Other(_))).cloned().collect();
        let mut all = self.problems_of_nodes();
        all.retain(|problem| newer.iter().all(|one| one.kind != problem.kind));
        all.extend(newer);

        all.extend(self.servers.iter().flat_map(Quorum::problems));
        all.extend(self.problems_in_fields());
        all.extend(self.kubeconfig.clone());

        // No remedy for an agent works before the quorum is back.
        let mut members: Vec<&NodeRow> = self.nodes.iter().chain(&self.elsewhere).collect();
        members.sort_by_key(|node| node.is_only_agent());
        all.extend(members.into_iter().filter_map(|node| self.absence(node)));

        let most = self.nodes.iter().filter_map(|node| node.image_copies).max().unwrap_or(0);
        for NodeRow { name, image_copies, .. } in &self.nodes {
            if let Some(copies) = image_copies.filter(|copies| *copies < most) {
                all.push(
                    Problem::new(Kind::ImageCopies, format!("{name} has only {copies} of {most} loaded images"))
                        .on(name),
                );
            }
        }

        // An error that the writer lists counts even if this version cannot find it in the other fields.
        let is_missed = |one: &&Problem| one.severity == Severity::Error && all.iter().all(|own| own.kind != one.kind);
        let missed: Vec<Problem> = self.received.iter().filter(is_missed).cloned().collect();
        all.extend(missed);

        all.sort_by_key(|problem| (problem.severity != Severity::Error, problem.kind.clone()));
        all.into_iter().map(Problem::worded).collect()
    }

    /// Returns whether a node responds, holds its lease and, as a server, has the current data.
    pub fn is_healthy(&self, node: &NodeRow) -> bool {
        let lags = |servers: &Quorum| servers.behind.contains_key(&node.name) || servers.stuck.contains(&node.name);

        node.is_alive()
            && node.state == NodeState::Ready
            && node.fenced == Some(false)
            && !node.problems.has(&Kind::UnreadableStatus)
            && !self.servers.as_ref().is_some_and(lags)
    }

    /// Returns false if the cluster is known to reject writes. No member can be removed then either.
    pub fn can_write(&self) -> bool {
        self.servers.as_ref().is_none_or(Quorum::can_write)
    }

    /// Returns whether a problem of the quorum already explains how to bring back this unresponsive node.
    pub fn is_missed(&self, name: &str) -> bool {
        self.servers.as_ref().is_some_and(|servers| servers.is_missed(name))
    }

    fn problems_of_nodes(&self) -> Vec<Problem> {
        let mut merged = BTreeMap::new();
        for (at, node) in self.nodes.iter().enumerate() {
            for problem in node.problems.iter() {
                let entry = match problem.kind.spec().merge {
                    // Without a quorum all servers are stale, for that reason.
                    _ if problem.kind == Kind::Stale && !self.can_write() => continue,
                    Merge::Field | Merge::Derived => continue,
                    Merge::SameCause => (0, problem.cause.as_str()),
                    Merge::Each => (at, problem.cause.as_str()),
                    Merge::All => (0, ""),
                };
                merged.entry((&problem.kind, entry)).or_insert_with(|| problem.clone()).nodes.push(node.name.clone());
            }
        }

        let (mut network, others): (Vec<_>, Vec<_>) =
            merged.into_values().partition(|one| one.kind == Kind::PodNetwork);
        if network.len() > POD_NETWORK_LINES_MAX {
            let nodes: Vec<String> = network.drain(POD_NETWORK_LINES_MAX..).flat_map(|problem| problem.nodes).collect();
            let cause = format!("{} more nodes have the condition {POD_NETWORK_READY}=False", nodes.len());
            network.push(Problem { nodes, message: cause.clone(), ..Problem::new(Kind::PodNetwork, cause) });
        }
        [others, network].concat()
    }

    fn problems_in_fields(&self) -> Vec<Problem> {
        let mut all = Vec::new();
        let mut add =
            |kind: Kind, causes: &[String]| all.extend(causes.iter().map(|cause| Problem::new(kind.clone(), cause)));
        add(Kind::Encryption, &self.encryption);
        add(Kind::Backup, self.backups.as_slice());
        add(Kind::TokenKey, self.token_key.as_slice());
        add(Kind::ClonedNode, &self.clones);
        add(Kind::NeverConnected, self.never_connected.as_slice());
        add(Kind::PodEncryption, self.pod_encryption.as_deref().unwrap_or_default());
        add(Kind::VolumeMissing, &self.volumes.missing);
        add(Kind::VolumeNoCopy, &self.volumes.no_copy);
        add(Kind::VolumeOneCopy, &self.volumes.one_copy);
        add(Kind::VolumePodsStopped, &self.volumes.stopped);
        add(Kind::VolumeBackup, &self.volumes.failing);
        add(Kind::VolumeBackupByDefault, &self.volumes.failing_by_default);
        add(Kind::Volumes, &self.volumes.notes);
        add(Kind::VolumesUnread, self.volumes.unread.as_slice());
        for address in self.virtual_ip.iter().chain(&self.public_address) {
            add(Kind::FloatingAddress, &address.problems);
        }

        all.extend((self.replacing_authority == Some(true)).then(|| Problem::of(Kind::ReplacingAuthority)));
        all.extend(self.inherits_fencing.then(|| Problem::of(Kind::InheritsFencing)));
        if !self.older_nodes.is_empty() {
            all.push(Problem { nodes: self.older_nodes.clone(), ..Problem::of(Kind::OlderVersion) });
        }
        if let Some(command) = &self.start {
            let stopped = Problem::new(Kind::ClusterStopped, "no node of this cluster is running here");
            all.push(stopped.remedied(": ", format!("`{command}` starts it again")));
        }
        all
    }

    /// Explains why a node is missing and what to do, unless another problem already covers it.
    pub fn absence(&self, node: &NodeRow) -> Option<Problem> {
        let name = &node.name;
        let absent = |cause: &str| Problem::new(Kind::NodeAbsent, format!("{name} {cause}")).on(name).worded();
        if node.cast_out {
            let problem =
                absent("cannot rejoin: the cluster was restored or recovered without it, or its removal is incomplete");
            let remedy = format!("`phalanx node remove {name}` frees its name");
            return Some(if self.can_write() { problem.remedied(". ", remedy) } else { problem });
        }

        // Other nodes do not talk to an outdated copy of a server.
        if self.servers.is_none() && self.nodes.iter().any(|node| node.problems.has(&Kind::KeptOut)) {
            return None;
        }
        if node.running == Some(false) {
            // If no node is running, one command starts them all.
            let is_explained = self.is_missed(name) || self.start.is_some();
            let remedy = format!("start it with `phalanx chaos start {name}`");
            return (!is_explained).then(|| absent("is not running").remedied(": ", remedy));
        }
        if !node.is_silent() {
            return None;
        }

        let is_server = node.roles.iter().any(|role| role == "server");
        if let Some(problem) = node.failed_handshake.as_ref().and_then(|failed| failed.explain(name, is_server)) {
            return Some(problem);
        }
        // A node without a leader may itself be the one that is cut off.
        if let Some(observer) = self.seen_from.as_ref().filter(|_| self.leader.is_none()) {
            let mut remedy = "Check that it runs, and the network between them".to_owned();
            if let Some(observer) = self.nodes.iter().find(|row| is_server && row.name == *observer) {
                remedy = format!("{remedy}. {}", peer_remedy(observer, &format!("ADDRESS_OF_{name}")));
            }
            return Some(absent(&format!("does not respond to {observer}")).remedied(". ", remedy));
        }

        // The PID is known only for nodes started by `up`.
        let problem = match node.pid {
            Some(pid) => absent(&format!("does not respond: its process {pid} is frozen or hung")),
            None => absent("does not respond: it is down, unreachable or frozen"),
        };
        let hint = self.reachable_server().map(|server| peer_remedy(node, &server.to_string()));
        let mut remedy = match (node.pid, hint) {
            (None, Some(hint)) if self.is_missed(name) => hint,
            _ if self.is_missed(name) => return Some(problem),
            (Some(pid), _) => format!("Stop it with `kill -9 {pid}`, then run `phalanx chaos start {name}`"),
            (None, Some(hint)) if self.can_write() => {
                format!("Start it again. {hint}. Run `phalanx node remove {name}` only if it is permanently lost")
            }
            (None, Some(hint)) => format!("Start it again. {hint}"),
            (None, None) if self.can_write() => {
                format!("Start it again, or run `phalanx node remove {name}` if it is permanently lost")
            }
            (None, None) => "Start it again".to_owned(),
        };

        // An agent does not start with an expired certificate, and no server records its date.
        if node.pid.is_none() && !is_server {
            remedy.push_str(&format!(
                ". If it does not start, `phalanx status` on {name} shows whether its certificate has expired"
            ));
        }
        Some(problem.remedied(". ", remedy))
    }

    /// Returns the address of a server that responds, if other machines can reach it.
    fn reachable_server(&self) -> Option<SocketAddr> {
        let servers = self.nodes.iter().filter(|node| node.api.is_some() && !node.problems.has(&Kind::AddressMissing));
        let mut addresses = servers.filter_map(|node| node.address.as_ref()?.parse::<SocketAddr>().ok());
        addresses.find(|at| !at.ip().is_loopback() && !at.ip().is_unspecified())
    }
}

/// Explains how a node finds its cluster again, whose server is at `address`.
fn peer_remedy(node: &NodeRow, address: &str) -> String {
    let name = &node.name;
    let command = if node.is_only_agent() { "agent" } else { "server" };

    format!(
        "If addresses have changed, run `phalanx install {command} --peer {address}` on {name}, or restart it with that flag"
    )
}

/// One node of the cluster status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct NodeRow {
    pub name: String,
    pub roles: Vec<String>,
    pub leader: bool,
    pub pid: Option<i64>,
    /// Known only for local nodes started by `up`.
    pub running: Option<bool>,
    /// `None` if the node was not queried, for example because it is known to be stopped.
    pub answers: Option<bool>,
    /// Whether it runs as another user, so that the current user cannot query it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
    /// Whether it can never rejoin.
    pub cast_out: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failed_handshake: Option<FailedHandshake>,

    // From the leader's lease table.
    pub state: NodeState,
    pub pods: Option<usize>,
    pub lease_age_ms: Option<u64>,
    pub timeout_ms: Option<u64>,

    // From the node's own status, and empty if it did not respond.
    pub address: Option<String>,
    pub api: Option<String>,
    pub fenced: Option<bool>,
    pub incarnation: Option<u64>,
    pub links: Option<Links>,
    #[serde(flatten)]
    pub faults: Faults,
    pub image_copies: Option<u64>,
    pub generation: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub old_defaults: Vec<OldDefault>,
    #[serde(flatten)]
    pub problems: Problems,
}

impl NodeRow {
    /// Whether it responds, and the other members accept it.
    pub fn is_alive(&self) -> bool {
        self.answers == Some(true) && !self.problems.has(&Kind::KeptOut)
    }

    /// Whether it was queried and did not respond, because it is frozen, hung or unreachable.
    pub fn is_silent(&self) -> bool {
        self.answers == Some(false)
    }

    /// Whether it is neither a server nor a witness.
    fn is_only_agent(&self) -> bool {
        self.roles.iter().all(|role| role == "agent")
    }

    /// Returns the line for its first problem of a kind.
    pub fn message(&self, kind: &Kind) -> Option<String> {
        let problem = self.problems.iter().find(|problem| problem.kind == *kind)?;
        Some(problem.clone().on(&self.name).worded().message)
    }
}

/// The lines about local claims, which the command `status` adds.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Volumes {
    missing: Vec<String>,
    #[serde(rename = "noCopy")]
    no_copy: Vec<String>,
    #[serde(rename = "oneCopy")]
    one_copy: Vec<String>,
    stopped: Vec<String>,
    failing: Vec<String>,
    #[serde(rename = "failingByDefault")]
    failing_by_default: Vec<String>,
    notes: Vec<String>,
    unread: Option<String>,
}
