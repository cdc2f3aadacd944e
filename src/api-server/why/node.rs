//! Explains a node that is lost, not ready, under resource pressure, cordoned or tainted.
//!
//! Pure.

use phalanx_api::meta::{self, OUT_OF_SERVICE};
use phalanx_pods::NODE_SHUTTING_DOWN;
use phalanx_pods::needs::NO_CONTAINERS;
use serde_json::Value;

use crate::facts::{Finding, Role, condition, is_ready, stated, written};
use crate::text::{self, because, list_at, sentence, str_at};
use crate::{conditions, network};

/// The key in `Facts::others` of the nodes that may share a node's machine.
pub const PEERS: &str = "PeerNode";
pub const INGRESS_READY: &str = "IngressReady";
/// Taints with this key prefix only mirror conditions, except for [`OUT_OF_SERVICE`].
const OWN_TAINTS: &str = "node.kubernetes.io/";

/// Advice for recovering a lost node that `phalanx up` started. `None` for other nodes.
fn started(node: &Value) -> Option<String> {
    let name = text::name(node);
    is_local(node)
        .then(|| format!("`phalanx chaos start {name}`, or `phalanx chaos heal {name}` if you partitioned it"))
}

/// Advice for recovering a lost node. `node` is the Node object, if it could be read.
pub fn return_of(name: &str, node: Option<&Value>) -> String {
    node.and_then(started)
        .unwrap_or_else(|| format!("start {name} again, or `phalanx node remove {name}` if it will not return"))
}

/// Like [`return_of`], without the advice to remove the node.
pub fn restart_of(name: &str, node: Option<&Value>) -> String {
    node.and_then(started).unwrap_or_else(|| format!("start {name} again"))
}

/// Advice for making the cluster replace all pods of an unreachable node immediately.
pub fn proof_of_death(name: &str) -> String {
    format!("once you know that {name} is powered off, run `phalanx taint node {name} {OUT_OF_SERVICE}:NoExecute`")
}

pub fn findings(object: &Value) -> Vec<Finding> {
    let name = text::name(object);
    let mut found = Vec::new();
    if !is_ready(object) {
        let ready = stated(object, "Ready");
        let why = ready.map(|c| str_at(c, "/message")).filter(|why| !why.is_empty());
        let why = sentence(why.unwrap_or("it has never reported that it is ready."));
        let finding = match ready.is_some_and(|c| c["status"] == "Unknown") {
            true => Finding::new(format!("It is lost: {why}")).helped_by(started(object).unwrap_or_else(|| {
                format!(
                    "check that its machine and agent are running and can reach the servers, or `phalanx node remove {name}` if it will not return"
                )
            })),
            false if ready.is_some_and(|ready| ready["message"] == NODE_SHUTTING_DOWN) => Finding::new(format!("It is not ready: {why}"))
                .helped_by("power off its machine, or restart the node to accept pods again"),
            false => Finding::new(format!("It is not ready: {why}")).helped_by(format!(
                "check that its machine and agent are running; see `phalanx describe node {name}` for details"
            )),
        };
        found.push(finding.by(ready.map(written)));
    } else if let Some(suspect) = condition(object, meta::SUSPECT) {
        let finding = Finding::new("It is suspect: it does not respond, so it gets no new pods.")
            .helped_by("check that its machine and agent are running and can reach the servers");
        found.push(finding.by([written(suspect)]));
    }
    for (kind, help) in [
        ("MemoryPressure", "stop pods or other processes on its machine, or add memory"),
        ("DiskPressure", "free disk space on the node"),
        ("PIDPressure", "stop pods or other programs that run many processes"),
        ("NetworkUnavailable", "fix the reported network problem"),
    ] {
        if let Some(pressed) = condition(object, kind) {
            let help = match str_at(pressed, "/reason") {
                "ReadOnlyFilesystem" | "DiskFailed" | "DiskNotResponding" => {
                    "look for disk errors with `dmesg` on its machine, and repair the file system"
                }
                _ => help,
            };
            let finding =
                Finding::new(because(&format!("It accepts fewer pods ({kind})"), str_at(pressed, "/message")));
            found.push(finding.helped_by(help).by([written(pressed)]));
        }
    }
    found.extend(network::of_node(object));
    found.extend(isolation(object));
    if object["spec"]["unschedulable"] == true {
        let finding = Finding::new("It is cordoned: no new pods are scheduled on it.");
        found.push(finding.helped_by(format!("`phalanx uncordon {name}` to accept pods again")));
    }
    let keeps_away = |taint: &&Value| {
        let key = str_at(taint, "/key");
        let is_own = key.starts_with(OWN_TAINTS) && key != OUT_OF_SERVICE;
        !is_own && str_at(taint, "/effect") != "PreferNoSchedule"
    };
    // The taint that Phalanx sets on a node that it killed is removed automatically.
    let is_by_hand = |taint: &&Value| taint["value"] != meta::KILLED;
    for taint in list_at(object, "/spec/taints").iter().filter(keeps_away).filter(is_by_hand) {
        let (key, value, effect) = (str_at(taint, "/key"), str_at(taint, "/value"), str_at(taint, "/effect"));
        let between = if value.is_empty() { "" } else { "=" };
        let finding = Finding::new(format!(
            "It has the taint {key}{between}{value}: only pods that tolerate it are scheduled on it."
        ));
        found.push(
            finding
                .with_role(Role::Normal)
                .helped_by(format!("`phalanx taint node {name} {key}:{effect}-` to allow other pods")),
        );
    }
    found
}

/// Whether a node has a problem. A taint is a choice.
pub fn is_troubled<'a>(node: &Value, peers: impl IntoIterator<Item = &'a Value>) -> bool {
    findings(node).iter().any(|finding| finding.role != Role::Normal)
        || ingress(node, peers).is_some()
        || !conditions::findings(node).is_empty()
}

/// The condition of a node that cannot open its Ingress ports.
pub fn closed_ingress(node: &Value) -> Option<&Value> {
    stated(node, INGRESS_READY).filter(|state| state["status"] == "False")
}

/// Returns a finding if no node of this node's machine has the Ingress ports. Only one of them can.
pub fn ingress<'a>(node: &Value, peers: impl IntoIterator<Item = &'a Value>) -> Option<Finding> {
    let state = closed_ingress(node)?;
    let is_beside = |peer: &Value| (is_local(node) && is_local(peer)) || address(peer) == address(node);
    if peers.into_iter().any(|peer| is_beside(peer) && condition(peer, INGRESS_READY).is_some()) {
        return None;
    }

    // A local cluster has one machine, so its Ingresses report the same.
    let role = if is_local(node) { Role::Effect } else { Role::SharedCause };
    let finding = Finding::new(because("It cannot serve Ingresses", str_at(state, "/message")));
    Some(finding.helped_by(other_ingress_ports(Some(node))).with_role(role).by([written(state)]))
}

/// Advice for a node that cannot open its Ingress ports.
pub fn other_ingress_ports(node: Option<&Value>) -> String {
    let Some(state) = node.filter(|node| is_local(node)).and_then(closed_ingress) else {
        return "free these ports on the nodes, or restart the nodes with other --ingress-ports".to_owned();
    };

    // Never suggest the ports that have just failed.
    let mut numbers = str_at(state, "/message").split(|letter: char| !letter.is_ascii_digit());
    let has_failed = numbers.any(|number| ["28080", "28443"].contains(&number));
    let ports = if has_failed { "29080,29443" } else { "28080,28443" };
    format!("restart the cluster with other ports: `phalanx down && phalanx up --detach --ingress-ports {ports}`")
}

/// Returns a finding if the node cannot run containers although nobody chose plain processes. Its message has the advice.
pub fn isolation(node: &Value) -> Option<Finding> {
    let state = stated(node, "PodsIsolated").filter(|state| state["status"] == "False")?;
    let what = match str_at(state, "/reason") {
        NO_CONTAINERS => "It cannot run containers",
        "Fallback" => "It runs the commands of images directly on its machine",
        _ => return None,
    };
    // Such a node still runs plain processes, and a pod that waits there repeats the message.
    let role = if state["reason"] == NO_CONTAINERS { Role::Effect } else { Role::SharedCause };
    Some(Finding::new(because(what, str_at(state, "/message"))).with_role(role))
}

/// Whether `phalanx up` started the node.
pub fn is_local(node: &Value) -> bool {
    meta::label(node, meta::STARTED_BY) == Some("up")
}

fn address(node: &Value) -> Option<&Value> {
    list_at(node, "/status/addresses").iter().find(|address| address["type"] == "InternalIP")
}
