//! The parts of the cluster status that concern addresses and connectivity. Pure.

use std::collections::BTreeMap;

use phalanx_network::paths::POD_NETWORK_READY;
use serde_json::{Value, json};

use super::NodeAnswer;

/// The maximum number of nodes listed individually in `status`.
const ADVICE_LINES_MAX: usize = 5;

/// Returns the `status` advice for members that joined but never reported their address. `members` is a server's member
/// list.
pub(super) fn never_connected(members: &Value, nodes: &[NodeAnswer]) -> Option<String> {
    let is_silent =
        |name: &str| nodes.iter().any(|node| node.name == name && node.running.is_none() && node.answer.is_none());
    let all = || members.as_array().into_iter().flatten();
    let unreported = all().filter(|member| member["transport"] == "").filter_map(|member| member["name"].as_str());
    let names: Vec<&str> = unreported.filter(|name| is_silent(name)).collect();
    let servers =
        all().filter(|member| !member["serverId"].is_null()).filter_map(|member| member["transport"].as_str());
    let servers: Vec<&str> = servers.filter(|at| !at.is_empty()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "{} joined over HTTPS but never connected over UDP: if it is running, allow UDP between it and {}",
            names.join(", "),
            servers.join(", ")
        )
    })
}

/// Merges the servers' warnings about nodes that run twice into one for each node.
pub(super) fn clones(nodes: &[NodeAnswer]) -> Value {
    let warnings = nodes.iter().filter_map(|node| node.answer.as_ref()?["clones"].as_object());
    warnings.flatten().collect::<BTreeMap<_, _>>().into_values().cloned().collect()
}

/// Merges the servers' reports on the address `key` into `{address, holder, problems}`. Null if none is set.
pub(super) fn floating_address(nodes: &[NodeAnswer], key: &str, what: &str) -> Value {
    let reports = nodes.iter().filter_map(|node| Some((&node.name, node.answer.as_ref()?)));
    let reports: Vec<_> = reports.filter(|(_, answer)| !answer[key].is_null()).collect();
    // A server that is cut off from the others may believe that it holds the address too.
    let best = reports.iter().max_by_key(|(_, of)| (of[key]["holds"] == true, of["fenced"] == false));
    let Some((name, answer)) = best else { return Value::Null };

    let problems = reports
        .iter()
        .filter_map(|(name, of)| Some(format!("{name} cannot hold the {what}: {}", of[key]["problem"].as_str()?)));
    let holder = (answer[key]["holds"] == true).then_some(name);
    let mut merged =
        json!({"address": answer[key]["address"], "holder": holder, "problems": problems.collect::<Vec<_>>()});
    if reports.iter().all(|(_, of)| of[key]["isUsed"] == false) {
        merged["isUnused"] = true.into();
    }
    merged
}

/// The lines of `status` for the nodes that cannot carry pod traffic.
pub(super) fn pod_paths(status: &Value) -> Vec<String> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let line = |node: &Value| Some(format!("{}: {}", node["name"].as_str()?, node["podNetwork"].as_str()?));
    let mut lines: Vec<String> = nodes.filter_map(line).collect();
    if lines.len() > ADVICE_LINES_MAX {
        let more = lines.split_off(ADVICE_LINES_MAX).len();
        lines.push(format!("{more} more nodes have the condition {}=False", POD_NETWORK_READY));
    }
    lines
}
