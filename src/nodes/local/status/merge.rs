//! Merges each node's own status and the leader's lease table into the cluster status. Pure.

use std::collections::BTreeMap;

use serde_json::Value;

use super::dates::FailedHandshake;
use super::{ClusterStatus, FloatingAddress, Kind, NodeRow, NodeState, NodeStatus, Quorum, network};

/// A node and its response to a status request.
pub struct NodeAnswer {
    pub name: String,
    /// Whether the node is part of the control plane.
    pub server: bool,
    /// Whether its process is running; `None` if that cannot be checked from here.
    pub running: Option<bool>,
    /// Its process ID, if known.
    pub pid: Option<i64>,
    pub answer: Option<Value>,
}

impl NodeAnswer {
    /// Returns whether the node runs as another user, so that the current user cannot query it.
    pub fn is_hidden(&self) -> bool {
        // Over the transport, the pid is known only from the node's answer.
        self.running.is_none() && self.pid.is_some() && self.answer.is_none()
    }
}

/// A [`NodeAnswer`] that has been read.
#[derive(Default)]
pub(super) struct Asked {
    pub name: String,
    pub server: bool,
    pub running: Option<bool>,
    pub pid: Option<i64>,
    pub is_hidden: bool,
    pub status: Option<NodeStatus>,
}

impl Asked {
    pub fn read(node: &NodeAnswer) -> Self {
        Self {
            name: node.name.clone(),
            server: node.server,
            running: node.running,
            pid: node.pid,
            is_hidden: node.is_hidden(),
            status: node.answer.as_ref().map(NodeStatus::read),
        }
    }
}

/// Returns the name and the status of each node that has responded.
pub(super) fn answers(nodes: &[Asked]) -> impl Iterator<Item = (&str, &NodeStatus)> {
    nodes.iter().filter_map(|node| Some((node.name.as_str(), node.status.as_ref()?)))
}

impl ClusterStatus {
    /// Merges the nodes' answers. The members that `is_elsewhere` selects cannot be managed from here. They are not
    /// queried, except for the leader, which the caller then passes last in `nodes`.
    pub fn merge(cluster: &str, nodes: &[NodeAnswer], is_elsewhere: &dyn Fn(&str) -> bool) -> Self {
        let nodes: Vec<Asked> = nodes.iter().map(Asked::read).collect();
        let statuses = || answers(&nodes).map(|(_, status)| status);
        // Only a leader has a lease table. A partitioned former leader still has one, so the highest term wins.
        let leading =
            statuses().filter(|status| !status.leases.is_empty()).max_by_key(|status| status.term().unwrap_or(0));
        // A leader without a quorum is not shown as the leader.
        let leader = leading.filter(|status| status.fenced != Some(true)).map(|status| status.name.clone());
        let knows = leading.or_else(|| statuses().next());
        let members = knows.map_or(&[][..], |status| &status.members);

        let mut rows: Vec<NodeRow> = nodes.iter().map(|node| row(node, leading)).collect();
        for member in members.iter().filter(|member| is_elsewhere(&member.name)) {
            if nodes.iter().all(|node| node.name != member.name) {
                let node = Asked { name: member.name.clone(), server: member.server_id.is_some(), ..Asked::default() };
                rows.push(NodeRow { answers: None, ..row(&node, leading) });
            }
        }

        let witnesses = knows.map(NodeStatus::witnesses).unwrap_or_default();
        for row in &mut rows {
            row.leader = leader.as_ref() == Some(&row.name);
            row.cast_out = knows.is_some_and(|status| status.cast_out.contains(&row.name));
            if row.is_silent() {
                row.failed_handshake = failed_handshake(&row.name, &nodes);
            }
            if row.roles == ["agent"] && witnesses.contains(&row.name.as_str()) {
                row.roles = vec!["witness".to_owned()];
            }
        }
        let elsewhere = rows.split_off(nodes.iter().filter(|node| !is_elsewhere(&node.name)).count());

        let of_leader = |kind| leading?.problems.cause(&kind).map(str::to_owned);
        let of_any =
            |kind| knows.map(|status| &status.problems).filter(|all| all.has_field(&kind)).map(|all| all.causes(&kind));
        Self {
            cluster: cluster.to_owned(),
            leader,
            nodes: rows,
            elsewhere,
            servers: Quorum::of(leading, &nodes),
            virtual_ip: FloatingAddress::merge(&nodes, "virtual IP", |status| status.virtual_ip.as_ref()),
            public_address: FloatingAddress::merge(&nodes, "public address", |status| status.public_address.as_ref()),
            backups: of_leader(Kind::Backup),
            token_key: of_leader(Kind::TokenKey),
            inherits_fencing: of_leader(Kind::InheritsFencing).is_some(),
            encryption: unencrypted(&nodes),
            pod_encryption: of_any(Kind::PodEncryption),
            replacing_authority: of_any(Kind::ReplacingAuthority).map(|causes| !causes.is_empty()),
            never_connected: network::never_connected(members, &nodes),
            clones: network::clones(&nodes),
            ..Self::default()
        }
    }
}

fn row(node: &Asked, leading: Option<&NodeStatus>) -> NodeRow {
    let lease = leading.and_then(|status| status.lease(&node.name)).cloned().unwrap_or_default();
    // A leader without a quorum cannot declare nodes lost, so its table is stale.
    let lacks_quorum = leading.is_some_and(|status| status.fenced == Some(true));
    let is_stopped = node.running == Some(false);
    let state = match lease.state {
        NodeState::Ready | NodeState::Suspect if is_stopped && lacks_quorum => NodeState::Stopped,
        NodeState::Unknown if is_stopped => NodeState::Stopped,
        state => state,
    };

    let unknown = NodeStatus::default();
    let own = node.status.as_ref().unwrap_or(&unknown);
    NodeRow {
        name: node.name.clone(),
        roles: node.server.then_some("server").into_iter().chain(["agent"]).map(str::to_owned).collect(),
        pid: node.pid,
        running: node.running,
        answers: (!is_stopped).then_some(node.status.is_some()),
        state,
        pods: lease.pods,
        lease_age_ms: lease.lease_age_ms,
        timeout_ms: lease.timeout_ms,
        address: own.transport.clone(),
        api: own.api.clone(),
        fenced: own.fenced,
        incarnation: own.incarnation,
        links: own.links.clone(),
        faults: own.faults.clone(),
        image_copies: own.image_copies,
        generation: own.generation,
        old_defaults: own.old_defaults.clone(),
        problems: own.problems.for_row(),
        ..NodeRow::default()
    }
}

/// Returns why a node that responds, preferably a server, cannot connect to the member `name`.
fn failed_handshake(name: &str, nodes: &[Asked]) -> Option<FailedHandshake> {
    let observers = answers(nodes).filter(|(_, status)| status.date_refusals.contains_key(name));
    let (observer, status) = observers.min_by_key(|(_, status)| !status.server)?;
    Some(FailedHandshake { seen_by: observer.to_owned(), reason: *status.date_refusals.get(name)? })
}

/// If the leader is not among `nodes`, returns a node that can query it: one that holds its lease.
pub(crate) fn led_from_elsewhere(nodes: &[NodeAnswer]) -> Option<&str> {
    let is_here = |name: &str| nodes.iter().any(|node| node.name == name);
    let follows = |node: &&NodeAnswer| {
        let status = node.answer.as_ref().map(NodeStatus::read);
        status.is_some_and(|status| status.working_leader().is_some_and(|leader| !is_here(leader)))
    };
    nodes.iter().find(follows).map(|node| node.name.as_str())
}

/// Returns one line per missing encryption key or invalid `encryption.yaml`. Servers with the same problem share a
/// line.
fn unencrypted(nodes: &[Asked]) -> Vec<String> {
    // Right after a start, a server may not know yet that the others have lost the key too.
    let lacks = |name: &str| answers(nodes).any(|(other, status)| other == name && status.lacks_key.is_some());
    let mut faults: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (name, status) in answers(nodes) {
        let key = status.lacks_key.as_ref().map(|key| key.id.as_str());
        let why = status.problems.cause(&Kind::Encryption);
        let mut with = status.lacks_key.iter().flat_map(|key| &key.with).map(String::as_str);
        if key.is_some() || why.is_some() {
            faults.entry((key, why, with.find(|other| !lacks(other)))).or_default().push(name);
        }
    }
    let lines = faults.into_iter().map(|((key, why, with), names)| match (key, names.join(", ")) {
        (Some(key), names) => unreadable(&names, key, with, why),
        (None, names) => format!("encryption on {names} is unchanged: {}", why.unwrap_or_default()),
    });
    lines.collect()
}

/// Returns the advice for servers that lack the encryption key. `with` is a server that has the key, and `why` is the
/// error in their `encryption.yaml`.
pub fn unreadable(servers: &str, key: &str, with: Option<&str>, why: Option<&str>) -> String {
    let what_to_do = match (why, with) {
        (Some(why), Some(with)) => format!("{why}; {with} has it"),
        (Some(why), None) => why.to_owned(),
        (None, Some(with)) => format!("copy encryption.yaml and the key that it refers to from {with}"),
        (None, None) => "add it to encryption.yaml, or add a new key if it is lost".to_owned(),
    };
    format!("Secrets cannot be read or written through {servers} until the key {key} is available: {what_to_do}")
}
