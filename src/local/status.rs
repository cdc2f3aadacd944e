//! Merges each node's own status and the leader's lease table into the cluster status. Does no I/O.
//!
//! A client collects the nodes' answers through their admin sockets; the API server collects them over the
//! transport.

mod network;
mod quorum;

use std::collections::{BTreeMap, BTreeSet};

use phalanx_security::join::MemberRecord;
use phalanx_transport::{PeerInfo, PeerState};
use serde_json::{Map, Value, json};

/// The maximum number of disconnected peers listed by name. A partitioned machine may have thousands.
const UNLINKED_NAMED_MAX: usize = 5;
/// Round-trip times are listed per peer up to this many peers.
const LINKS_LISTED_MAX: usize = 47;

/// The only reminder left if the command was interrupted.
const REPLACING: &str = "the CA is being replaced, and the old CA or the old token signing key is still valid: if `phalanx authority replace` is no longer running, run it again";

/// Shown until the user has chosen a default.
const INHERITS_FENCING: &str = "an earlier version created this cluster, so StatefulSet pods that can move are killed when their node loses contact. To keep them running: `phalanx create configmap phalanx-failover -n kube-system --from-literal=exclusive=false`; `exclusive=true` keeps fencing and hides this line";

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

/// Merges the nodes' answers into the cluster status, a JSON object with these fields:
///
/// - `cluster`, `leader`: names.
/// - `nodes`: one row per node, see below.
/// - `elsewhere`: rows for the members that `is_elsewhere` selects, which cannot be managed from here. They are not
///   queried, except for the leader, which the caller then passes last in `nodes` (see `led_from_elsewhere`).
/// - `servers`: the state of the quorum, from `quorum::stand`.
/// - `backups`: the current problem with scheduled backups, if any.
/// - `tokenKey`: why no service account tokens can be issued, if that is so.
/// - `encryption`: problems with encryption at rest, one line each.
/// - `podEncryption`: the nodes that cannot encrypt pod traffic although they should, one line each.
/// - `replacingAuthority`: whether a CA replacement is unfinished.
/// - `inheritsFencing`: whether the cluster still has the fencing default of an earlier version.
/// - `virtualIp`: its `address`, its `holder` and the servers' `problems` with it; null if there is none.
/// - `publicAddress`: the same for the public address of the Ingress, with `isUnused` while no Ingress exists.
/// - `clones`: the nodes that run on two machines, one line each.
/// - `advice`: see [`advice`].
///
/// A row has `name`, `roles`, `leader`, `address`, `api`, `pid`, `state`, `pods`, `fenced`, `leaseAgeMs`, `timeoutMs`,
/// `incarnation`, `readOnly`, and:
///
/// - `running`: known only for local nodes started by `up`.
/// - `answers`: null if the node was not queried, for example because it is known to be stopped.
/// - `castOut`: the node can never rejoin.
///
/// These fields of a row come from the node itself, and are null if it did not respond:
///
/// - `links`: see [`links`].
/// - `cutOff`, `diskFilled`, `delayMs`: injected faults.
/// - `stale`: why a server does not apply the log.
/// - `leaseDenied`: its fenced pods cannot run, because the servers are too far apart.
/// - `podsWait`: why no new pods are scheduled on the node.
/// - `diskFault`: how the disk of its pods hangs or fails.
/// - `noContainers`: why pods with images wait on it, and the remedy.
/// - `podsPlain`: why its pods run as plain processes although they should be isolated.
/// - `podNetwork`: why pod traffic between it and other nodes, or to its DNS server, fails.
/// - `ingressFiltered`: which Ingress ports its firewall blocks.
/// - `invalidFiles`: the errors in its configuration files, each with its consequence.
/// - `imageCopies`: on a server, the number of the cluster's loaded images of which it has a copy.
/// - `shutDown`: whether its pods were shut down permanently and it accepts no new ones.
/// - `keptOut`: why the other members reject it.
pub fn merge(cluster: &str, nodes: &[NodeAnswer], is_elsewhere: impl Fn(&str) -> bool) -> Value {
    // Only a leader has a lease table. A partitioned former leader still has one, so the highest term wins.
    let leading = nodes
        .iter()
        .filter_map(|node| node.answer.as_ref())
        .filter(|a| a["leases"].as_array().is_some_and(|l| !l.is_empty()))
        .max_by_key(|a| a["store"]["term"].as_u64().unwrap_or(0));
    // A leader without a quorum is not shown as the leader. It cannot declare nodes lost, so its table is stale.
    let lacks_quorum = leading.is_some_and(|answer| answer["fenced"] == true);
    let leader = leading.filter(|_| !lacks_quorum).and_then(|a| a["name"].as_str());
    let knows = leading.or_else(|| nodes.iter().find_map(|node| node.answer.as_ref()));
    let witnesses = quorum::witnesses(knows);
    let elsewhere = elsewhere(knows, nodes, &is_elsewhere);
    let lease = |name: &str| {
        let leases = leading?.get("leases")?.as_array()?;
        leases.iter().find(|l| l["node"] == name).cloned()
    };
    let outcasts = knows.and_then(|answer| answer["castOut"].as_array());
    let is_cast_out = |name: &str| outcasts.is_some_and(|all| all.iter().any(|one| one == name));
    let asked = nodes.iter().map(|node| (node, node.running != Some(false)));
    let mut rows: Vec<Value> = asked
        .chain(elsewhere.iter().map(|node| (node, false)))
        .map(|(node, is_asked)| {
            let lease = lease(&node.name).unwrap_or(Value::Null);
            let state = match (node.running, lease["state"].as_str()) {
                (Some(false), Some("Ready" | "Suspect")) if lacks_quorum => "Stopped",
                (_, Some(state)) => state,
                (Some(false), None) => "Stopped",
                (_, None) => "Unknown",
            };
            let roles = match node.server {
                true => vec!["server", "agent"],
                false if witnesses.contains(&node.name.as_str()) => vec!["witness"],
                false => vec!["agent"],
            };
            let field = |key: &str| node.answer.as_ref().map_or(Value::Null, |a| a[key].clone());
            json!({
                "name": node.name,
                "roles": roles,
                "leader": leader == Some(node.name.as_str()),
                "address": field("transport"),
                "api": field("api"),
                "pid": node.pid,
                "running": node.running,
                "state": state,
                "answers": is_asked.then_some(node.answer.is_some()),
                "pods": lease["pods"],
                "fenced": field("fenced"),
                "leaseAgeMs": lease["leaseAgeMs"],
                "timeoutMs": lease["timeoutMs"],
                "incarnation": field("incarnation"),
                "readOnly": node.answer.as_ref().map_or(Value::Null, |a| a["store"]["readOnly"].clone()),
                "stale": field("stale"),
                "leaseDenied": field("leaseDenied"),
                "lowMemory": field("lowMemory"),
                "links": field("links"),
                "cutOff": field("cutOff"),
                "diskFilled": field("diskFilled"),
                "delayMs": field("delayMs"),
                "podsWait": field("podsWait"),
                "diskFault": field("diskFault"),
                "noContainers": field("noContainers"),
                "podsPlain": field("podsPlain"),
                "podNetwork": field("podNetwork"),
                "ingressFiltered": field("ingressFiltered"),
                "invalidFiles": field("invalidFiles"),
                "imageCopies": field("imageCopies"),
                "shutDown": field("shutDown"),
                "keptOut": field("keptOut"),
                "castOut": is_cast_out(&node.name),
            })
        })
        .collect();
    let elsewhere = rows.split_off(nodes.iter().filter(|node| !is_elsewhere(&node.name)).count());
    let backups = leading.map_or(Value::Null, |answer| answer["backups"].clone());
    // Any server can report this.
    let replacing = knows.map_or(Value::Null, |answer| answer["replacingAuthority"].clone());
    let mut merged = json!({
        "cluster": cluster,
        "leader": leader,
        "nodes": rows,
        "elsewhere": elsewhere,
        "servers": quorum::stand(leading, nodes),
        "backups": backups,
        "tokenKey": leading.map(|answer| &answer["tokenKey"]),
        "encryption": unencrypted(nodes),
        "podEncryption": knows.map(|answer| &answer["podEncryption"]),
        "replacingAuthority": replacing,
        "inheritsFencing": leading.is_some_and(|answer| answer["inheritsFencing"] == true),
        "neverConnected": knows.and_then(|answer| network::never_connected(&answer["members"], nodes)),
    });
    merged["clones"] = network::clones(nodes);
    if nodes.iter().filter_map(|node| node.answer.as_ref()).any(|answer| answer["controlPaused"] == true) {
        merged["servers"]["paused"] = true.into();
    }
    merged["virtualIp"] = network::floating_address(nodes, "virtualIp", "virtual IP");
    merged["publicAddress"] = network::floating_address(nodes, "publicAddress", "public address");
    merged["advice"] = json!(advice(&merged));
    merged
}

/// If the leader is not among `nodes`, returns a node that can query it: one that holds its lease.
pub(crate) fn led_from_elsewhere(nodes: &[NodeAnswer]) -> Option<&str> {
    let is_here = |name: &str| nodes.iter().any(|node| node.name == name);
    let follows = |node: &&NodeAnswer| {
        let answer = node.answer.as_ref().filter(|answer| answer["fenced"] == false);
        answer.and_then(|answer| answer["leader"].as_str()).is_some_and(|leader| !is_here(leader))
    };
    nodes.iter().find(follows).map(|node| node.name.as_str())
}

/// Returns one line per missing encryption key or invalid `encryption.yaml`. Servers with the same problem share a
/// line.
fn unencrypted(nodes: &[NodeAnswer]) -> Vec<String> {
    let answers = || nodes.iter().filter_map(|node| Some((node.name.as_str(), node.answer.as_ref()?)));
    // Right after a start, a server may not know yet that the others have lost the key too.
    let lacks = |name: &str| answers().any(|(other, answer)| other == name && !answer["lacksKey"].is_null());
    let mut faults: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (name, answer) in answers() {
        let (key, why) = (answer["lacksKey"]["id"].as_str(), answer["encryption"].as_str());
        let mut with = answer["lacksKey"]["with"].as_array().into_iter().flatten().filter_map(Value::as_str);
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

/// Returns the members that `is_elsewhere` selects and that are not in `nodes`. They were not queried.
fn elsewhere(knows: Option<&Value>, nodes: &[NodeAnswer], is_elsewhere: impl Fn(&str) -> bool) -> Vec<NodeAnswer> {
    let members = knows.and_then(|answer| answer["members"].as_array()).into_iter().flatten();
    let unasked = members.filter_map(|member| {
        let name = member["name"].as_str()?;
        let is_here = nodes.iter().any(|node| node.name == name) || !is_elsewhere(name);
        let server = !member["serverId"].is_null();
        (!is_here).then(|| NodeAnswer { name: name.to_owned(), server, running: None, pid: None, answer: None })
    });
    unasked.collect()
}

/// Summarizes a member's connections as `{up, down, downTo, slowest, rttMs}`.
///
/// `downTo` lists some of the disconnected peers. `slowest` is `{node, rttMs}`, or null if all connections are down.
/// `rttMs` maps each connected peer to its round-trip time, and is null in a large cluster.
pub fn links(me: &str, members: &[MemberRecord], peers: &[PeerInfo]) -> Value {
    // The transport also remembers former members.
    let others: BTreeSet<&str> = members.iter().map(|member| member.name.as_str()).filter(|name| *name != me).collect();
    let up: Vec<&PeerInfo> =
        peers.iter().filter(|peer| peer.state == PeerState::Connected && others.contains(&*peer.node)).collect();
    let reached: BTreeSet<&str> = up.iter().map(|peer| &*peer.node).collect();
    let tenths = |ms: f64| (ms * 10.0).round() / 10.0;
    let slowest = up
        .iter()
        .filter_map(|peer| Some((peer.rtt_ms?, &*peer.node)))
        .max_by(|(one, _), (other, _)| one.total_cmp(other))
        .map(|(rtt_ms, node)| json!({"node": node, "rttMs": tenths(rtt_ms)}));
    let each = (others.len() <= LINKS_LISTED_MAX).then(|| {
        up.iter().map(|peer| (peer.node.to_string(), json!(peer.rtt_ms.map(tenths)))).collect::<Map<String, Value>>()
    });
    json!({
        "up": reached.len(),
        "down": others.len() - reached.len(),
        "downTo": others.difference(&reached).take(UNLINKED_NAMED_MAX).collect::<Vec<_>>(),
        "slowest": slowest,
        "rttMs": each,
    })
}

/// Returns false if the cluster is known to reject writes. No member can be removed then either.
pub fn can_write(status: &Value) -> bool {
    quorum::can_write(&status["servers"])
}

/// Returns whether [`advice`] already explains how to bring back this unresponsive node.
pub fn is_missed(status: &Value, name: &str) -> bool {
    quorum::is_missed(&status["servers"], name)
}

/// Returns the warnings and advice to print below the status table, one per line.
pub fn advice(status: &Value) -> Vec<String> {
    [problems(status), notes(status)].concat()
}

/// Returns the lines of [`advice`] that a working cluster may have.
fn notes(status: &Value) -> Vec<String> {
    let mut lines = Vec::from_iter(quorum::note(&status["servers"]));
    if status["inheritsFencing"] == true {
        lines.push(INHERITS_FENCING.to_owned());
    }

    let nodes = || status["nodes"].as_array().into_iter().flatten();
    let most = nodes().filter_map(|node| node["imageCopies"].as_u64()).max().unwrap_or(0);
    lines.extend(nodes().filter_map(|node| {
        let (name, copies) = (node["name"].as_str()?, node["imageCopies"].as_u64().filter(|copies| *copies < most)?);
        Some(format!("{name} has only {copies} of {most} loaded images; if that does not change, its log says why"))
    }));
    lines.extend(volume_lines(status, "notes"));
    lines.extend(filtered_ingress(status));
    lines
}

/// Returns a line for each set of nodes whose firewalls block the same Ingress ports.
pub fn filtered_ingress(status: &Value) -> Vec<String> {
    let mut remarks = BTreeMap::<&str, Vec<&str>>::new();
    for node in status["nodes"].as_array().into_iter().flatten() {
        if let Some(remark) = node["ingressFiltered"].as_str() {
            remarks.entry(remark).or_default().extend(node["name"].as_str());
        }
    }
    remarks.into_iter().map(|(remark, names)| format!("{}: {remark}", names.join(", "))).collect()
}

/// Returns lines from the field `volumes`, which the command `status` adds.
fn volume_lines(status: &Value, field: &str) -> Vec<String> {
    let lines = status["volumes"][field].as_array().into_iter().flatten();
    lines.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the lines of [`advice`] that mean that something does not work. `cluster apply` fails while there is one.
pub fn problems(status: &Value) -> Vec<String> {
    let mut lines = quorum::problems(&status["servers"]);
    let start = status["start"].as_str();
    lines.extend(start.map(|command| format!("no node of this cluster is running here: `{command}` starts it again")));
    // Listed before backups, because a missing key also makes backups fail.
    lines.extend(status["encryption"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned));
    lines.extend(status["backups"].as_str().map(|why| format!("backups: {why}")));
    lines.extend(["missing", "stopped", "failing"].into_iter().flat_map(|field| volume_lines(status, field)));
    lines.extend(invalid_files(status));
    lines.extend(status["tokenKey"].as_str().map(|why| format!("new pods cannot start: {why}")));
    if status["replacingAuthority"] == true {
        lines.push(REPLACING.to_owned());
    }
    let nodes = || status["nodes"].as_array().into_iter().flatten();
    lines.extend(nodes().filter_map(|node| {
        let (name, why) = (node["name"].as_str()?, node["keptOut"].as_str()?);
        Some(format!("{name} is kept out of the cluster: {why}"))
    }));
    // Without a quorum all servers are stale, for the reason above.
    lines.extend(nodes().filter(|_| can_write(status)).filter_map(|node| {
        let name = node["name"].as_str()?;
        let why = node["stale"].as_str()?;
        Some(format!("{name} sends its clients to other servers: {why}; check its log, its disk and its network"))
    }));
    lines.extend(nodes().filter(|node| node["leaseDenied"] == true).filter_map(|node| {
        let name = node["name"].as_str()?;
        Some(format!(
            "fenced pods cannot run on {name}: the servers are too far apart for a lease of 450 ms; set the pods' annotation phalanx.dev/exclusive to a duration, such as 30s"
        ))
    }));
    lines.extend(status["clones"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned));
    lines.extend(nodes().filter_map(|node| {
        let why = node["diskFault"].as_str()?;
        Some(format!("no new pods are scheduled on {}: {why}; check `dmesg` on its machine", node["name"].as_str()?))
    }));
    let shut_down = nodes().filter(|node| node["shutDown"] == true).filter_map(|node| node["name"].as_str());
    let shut_down = shut_down.collect::<Vec<_>>().join(", ");
    if !shut_down.is_empty() {
        lines.push(format!(
            "no new pods are scheduled on {shut_down} after `phalanx shutdown`: power off the machine, or restart the node to undo the shutdown"
        ));
    }
    lines.extend(status["neverConnected"].as_str().map(str::to_owned));
    let problems = ["virtualIp", "publicAddress"].map(|key| status[key]["problems"].as_array());
    lines.extend(problems.into_iter().flatten().flatten().filter_map(Value::as_str).map(str::to_owned));
    lines.extend(unisolated(status));
    let unable = status["podEncryption"].as_array().into_iter().flatten();
    lines.extend(unable.filter_map(Value::as_str).map(str::to_owned));
    lines.extend(network::pod_paths(status));
    lines
}

/// Returns one line for each error in a node's files. Nodes with the same error share a line.
fn invalid_files(status: &Value) -> Vec<String> {
    let mut faults = BTreeMap::<&str, Vec<&str>>::new();
    for node in status["nodes"].as_array().into_iter().flatten() {
        for fault in node["invalidFiles"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            faults.entry(fault).or_default().extend(node["name"].as_str());
        }
    }
    faults.into_iter().map(|(fault, names)| format!("invalid file on {}: {fault}", names.join(", "))).collect()
}

/// Explains which nodes cannot isolate their pods: one line each for nodes that accept no pods, that run no images, and
/// that run all pods as plain processes.
pub fn unisolated(status: &Value) -> Vec<String> {
    let reported = |field: &str| {
        let rows = status["nodes"].as_array().into_iter().flatten();
        let all: Vec<_> = rows.filter_map(|node| Some((node["name"].as_str()?, node[field].as_str()?))).collect();
        let names: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
        // All nodes that one user runs on a machine have the same reason.
        all.first().map(|(_, why)| (names.join(", "), *why))
    };
    let waiting = reported("podsWait").map(|(names, why)| format!("no new pods are scheduled on {names}: {why}"));
    let plain = reported("podsPlain").map(|(names, why)| {
        format!("pods on {names} are plain processes: {why}. If that is intended, pass --runtime process")
    });
    let unable = reported("noContainers").map(|(names, why)| format!("pods with images cannot run on {names}: {why}"));
    waiting.into_iter().chain(unable).chain(plain).collect()
}

/// Returns the nodes that were queried and did not respond because they are frozen, hung or unreachable.
pub fn silent(status: &Value) -> Vec<&str> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.filter(|node| node["answers"] == false).filter_map(|node| node["name"].as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_status_covers_only_members_and_names_the_slowest_and_missing() {
        let member = |name: &str| MemberRecord { name: name.to_owned(), agent: true, ..MemberRecord::default() };
        let peer = |name: &str, rtt_ms: Option<f64>| PeerInfo {
            node: name.into(),
            addr: None,
            state: rtt_ms.map_or(PeerState::Connecting, |_| PeerState::Connected),
            incarnation: None,
            rtt_ms,
            sent_messages: 0,
            received_messages: 0,
            sent_bytes: 0,
            received_bytes: 0,
            dropped_messages: 0,
        };
        let members = ["n1", "n2", "n3", "n4", "n5"].map(member);
        let peers = [peer("n2", Some(0.26)), peer("n3", Some(101.0)), peer("n4", None), peer("removed", Some(900.0))];
        let slowest = json!({"node": "n3", "rttMs": 101.0});
        let each = json!({"n2": 0.3, "n3": 101.0});
        let some = json!({"up": 2, "down": 2, "downTo": ["n4", "n5"], "slowest": slowest, "rttMs": each});
        assert_eq!(links("n1", &members, &peers), some);
        let none = json!({"up": 0, "down": 0, "downTo": [], "slowest": null, "rttMs": {}});
        assert_eq!(links("n1", &members[..1], &peers), none);
    }

    #[test]
    fn an_unresponsive_witness_is_still_shown_as_a_witness() {
        let members =
            json!([{"name": "n1", "serverId": 1}, {"name": "w", "witnessId": 3}, {"name": "a", "witnessId": null}]);
        let node = |name: &str, answer| NodeAnswer {
            name: name.to_owned(),
            server: name == "n1",
            running: None,
            pid: None,
            answer,
        };
        let answer = Some(json!({"name": "n1", "members": members}));
        let merged = merge("c", &[node("w", None), node("n1", answer), node("a", None)], |_| false);
        let roles: Vec<&Value> = (0..3).map(|row| &merged["nodes"][row]["roles"]).collect();
        assert_eq!(roles, [&json!(["witness"]), &json!(["server", "agent"]), &json!(["agent"])]);
    }

    #[test]
    fn remote_members_are_shown_as_the_leader_reports_them() {
        let members = json!([{"name": "n1", "serverId": 1}, {"name": "w", "witnessId": 3}, {"name": "removed"}]);
        let leases = json!([{"node": "n1", "state": "Ready"}, {"node": "w", "state": "Lost", "leaseAgeMs": 9_000}]);
        let store = json!({"term": 2, "votes": ["n1", "n2", "w"]});
        let answer = json!({"name": "n1", "members": members, "leases": leases, "store": store, "castOut": ["w"]});
        let node =
            NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: Some(5), answer: Some(answer) };
        let merged = merge("c", &[node], |name| name == "w");
        let rows = [&merged["nodes"], &merged["elsewhere"]].map(|rows| rows.as_array().expect("rows").as_slice());
        let [[_], [witness]] = rows else { panic!("{merged:#}") };
        assert_eq!((&witness["name"], &witness["roles"]), (&json!("w"), &json!(["witness"])));
        assert_eq!((&witness["state"], &witness["leaseAgeMs"]), (&json!("Lost"), &json!(9_000)));
        assert!(witness["answers"].is_null() && silent(&merged).is_empty(), "nobody has asked it");
        assert_eq!((&merged["nodes"][0]["castOut"], &witness["castOut"]), (&json!(false), &json!(true)));
        let stand = &merged["servers"];
        assert_eq!((&stand["silent"], &stand["spare"]), (&json!(["w"]), &json!(0)), "but it is lost");
    }

    #[test]
    fn a_remote_leader_is_queried_through_a_lease_holder_and_is_authoritative() {
        let node = |name: &str, answer| NodeAnswer {
            name: name.to_owned(),
            server: true,
            running: Some(true),
            pid: None,
            answer: Some(answer),
        };
        let follows = |fenced: bool, leader: &str| json!({"fenced": fenced, "leader": leader, "leases": []});
        // A partitioned former leader that does not know about the new one yet.
        let lost = json!([{"node": "n2", "state": "Lost"}]);
        let deposed = json!({"name": "n1", "fenced": true, "leader": "n1", "leases": lost});
        let here = |leader: &str| [node("n1", deposed.clone()), node("n2", follows(false, leader))];
        assert_eq!(led_from_elsewhere(&here("far")), Some("n2"));
        assert_eq!(led_from_elsewhere(&here("n2")), None, "it was asked already");
        assert_eq!(led_from_elsewhere(&[node("n1", follows(true, "far"))]), None, "it may be another by now");

        let leases = json!([{"node": "n2", "state": "Ready"}, {"node": "far", "state": "Ready"}]);
        let members = json!([{"name": "n1"}, {"name": "n2"}, {"name": "far", "serverId": 3}, {"name": "w"}]);
        let far = json!({"name": "far", "leases": leases, "members": members, "store": {"term": 2}, "api": "a:1"});
        let [n1, n2] = here("far");
        let merged = merge("c", &[n1, n2, node("far", far)], |name| matches!(name, "far" | "w"));
        assert_eq!((&merged["leader"], &merged["nodes"][1]["state"]), (&json!("far"), &json!("Ready")));
        let names = |rows: &str| {
            let rows = merged[rows].as_array().expect("rows");
            rows.iter().map(|row| row["name"].as_str().expect("a name")).collect::<Vec<_>>()
        };
        assert_eq!((names("nodes"), names("elsewhere")), (vec!["n1", "n2"], vec!["far", "w"]));
        let far = &merged["elsewhere"][0];
        assert_eq!((&far["leader"], &far["api"], &far["answers"]), (&json!(true), &json!("a:1"), &json!(true)));
    }

    #[test]
    fn a_leader_without_quorum_is_not_shown_as_leader_nor_stopped_nodes_as_ready() {
        let seen = |fenced: bool| {
            let leases = json!([{"node": "n1", "state": "Ready"}, {"node": "n2", "state": "Ready"}]);
            let own = json!({"name": "n1", "store": {"term": 2}, "leases": leases, "fenced": fenced});
            let node = |name: &str, answer: Option<Value>| NodeAnswer {
                name: name.to_owned(),
                server: true,
                running: Some(answer.is_some()),
                pid: None,
                answer,
            };
            let merged = merge("c", &[node("n1", Some(own)), node("n2", None)], |_| false);
            let rows = &merged["nodes"];
            json!([merged["leader"], rows[0]["leader"], rows[1]["state"]])
        };
        assert_eq!(seen(true), json!([null, false, "Stopped"]));
        // The loss has not been detected yet, and the status shows that.
        assert_eq!(seen(false), json!(["n1", true, "Ready"]));
    }

    #[test]
    fn servers_that_lack_the_key_are_named_with_one_that_has_it() {
        let node = |name: &str, lacks: Value, why: Option<&str>| NodeAnswer {
            name: name.to_owned(),
            server: true,
            running: None,
            pid: None,
            answer: Some(json!({"name": name, "lacksKey": lacks, "encryption": why})),
        };
        let lacks = |with: &str| json!({"id": "aa", "with": [with]});
        let line = "Secrets cannot be read or written through n2 until the key aa is available: \
                    copy encryption.yaml and the key that it refers to from n1";
        assert_eq!(unencrypted(&[node("n1", Value::Null, None), node("n2", lacks("n1"), None)]), [line]);
        let gone = Some("/c/encryption.yaml: /key: No such file");
        let line = "Secrets cannot be read or written through n1, n2 until the key aa is available: \
                    /c/encryption.yaml: /key: No such file";
        assert_eq!(unencrypted(&[node("n1", lacks("n2"), gone), node("n2", lacks("n1"), gone)]), [line]);
    }

    #[test]
    fn ca_rotation_is_reported_even_when_the_leader_is_remote() {
        let answer = Some(json!({"name": "n1", "replacingAuthority": true}));
        let node = NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: Some(5), answer };
        let merged = merge("c", &[node], |_| false);
        assert!(advice(&merged).iter().any(|line| line == REPLACING), "{merged:#}");
    }

    #[test]
    fn the_newest_leader_is_authoritative_and_unresponsive_nodes_are_shown() {
        let answer = |name: &str, term: u64, state: &str| {
            let leases = json!([{"node": "n1", "state": state, "leaseAgeMs": 7, "pods": 3}]);
            let mut own = json!({"name": name, "store": {"term": term}, "leases": leases, "transport": "127.0.0.1:1"});
            own["cutOff"] = json!(true);
            own["replacingAuthority"] = json!(name == "n2");
            own["encryption"] = json!("/c/encryption.yaml: no");
            Some(own)
        };
        let node = |name: &str, running, answer| NodeAnswer {
            name: name.to_owned(),
            server: true,
            running: Some(running),
            pid: running.then_some(5),
            answer,
        };
        let merged = merge(
            "c",
            &[
                node("n1", true, answer("n1", 2, "Ready")),
                node("n2", true, answer("n2", 3, "Lost")),
                node("n3", false, None),
                node("n4", true, None),
            ],
            |_| false,
        );
        assert_eq!(merged["leader"], "n2", "n1 was cut off while it led");
        let rows = &merged["nodes"];
        assert_eq!((&rows[0]["state"], &rows[0]["pods"]), (&json!("Lost"), &json!(3)));
        assert_eq!((&rows[1]["state"], &rows[1]["leader"]), (&json!("Unknown"), &json!(true)));
        assert_eq!((&rows[2]["state"], &rows[2]["pid"]), (&json!("Stopped"), &Value::Null));
        let answers: Vec<&Value> = (0..4).map(|row| &rows[row]["answers"]).collect();
        assert_eq!(answers, [&json!(true), &json!(true), &Value::Null, &json!(false)]);
        assert_eq!(silent(&merged), ["n4"]);
        assert_eq!(merged["advice"], json!(advice(&merged)));
        let file = "encryption on n1, n2 is unchanged: /c/encryption.yaml: no";
        assert!([REPLACING, file].iter().all(|said| advice(&merged).iter().any(|line| line == said)), "{merged:#}");
        assert_eq!(advice(&json!({"backups": "the last backup failed"})), ["backups: the last backup failed"]);
        let node = |name: &str, why: Option<&str>| json!({"name": name, "state": "Ready", "podsWait": why});
        let idle = json!({"nodes": [node("n1", Some("refused")), node("n2", None), node("n3", Some("refused"))]});
        assert_eq!(advice(&idle), ["no new pods are scheduled on n1, n3: refused"]);
        let plain = json!({"nodes": [{"name": "n1", "podsPlain": "refused"}, {"name": "n2", "podsPlain": null}]});
        let line = "pods on n1 are plain processes: refused. If that is intended, pass --runtime process";
        assert_eq!(advice(&plain), [line]);
        let copy = json!({"nodes": [{"name": "n1", "keptOut": "an older copy"}, {"name": "n2", "keptOut": null}]});
        assert_eq!(advice(&copy), ["n1 is kept out of the cluster: an older copy"]);
        assert_eq!((&rows[0]["cutOff"], &rows[3]["cutOff"]), (&json!(true), &Value::Null));
    }

    #[test]
    fn an_invalid_file_is_a_problem_and_two_voters_are_only_a_note() {
        let node = |name: &str| json!({"name": name, "invalidFiles": ["policy.yaml: line 1"]});
        let servers = json!({"voters": ["n1", "n2"], "spare": 0, "led": true});
        let status = json!({"nodes": [node("n1"), node("n2")], "servers": servers, "inheritsFencing": true});
        assert_eq!(problems(&status), ["invalid file on n1, n2: policy.yaml: line 1"]);
        assert_eq!(advice(&status).len(), 3);
    }

    #[test]
    fn a_server_that_lacks_loaded_images_is_named() {
        let node = |name: &str, copies: Option<u64>| json!({"name": name, "imageCopies": copies});
        let lines = advice(&json!({"nodes": [node("n1", Some(2)), node("n2", Some(1)), node("w1", None)]}));
        assert!(matches!(&lines[..], [line] if line.starts_with("n2 has only 1 of 2 loaded images")), "{lines:?}");
    }
}
