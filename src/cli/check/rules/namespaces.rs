//! The checks of each namespace: its Pod Security level and its network policies.

use std::collections::BTreeMap;

use phalanx_api::ingress::peer;
use phalanx_cli_base::text::{list_at, name, str_at};
use serde_json::{Value, json};

use super::Found;
use crate::Severity::{High, Medium};
use crate::facts::Facts;

/// The cluster's own namespaces. Add-ons in `kube-system` need privileges, and the others run no pods.
const BUILT_IN: [&str; 3] = ["kube-node-lease", "kube-public", "kube-system"];
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

fn of_users<'a>(facts: &'a Facts, found: &mut Found) -> Vec<&'a Value> {
    let all = found.read(&facts.namespaces).unwrap_or_default().iter();
    all.filter(|one| !BUILT_IN.contains(&name(one)) && one["metadata"]["deletionTimestamp"].is_null()).collect()
}

pub fn pod_security(facts: &Facts, found: &mut Found) {
    process_runtime(facts, found);
    for namespace in of_users(facts, found) {
        let name = name(namespace);
        if !matches!(namespace["metadata"]["labels"][ENFORCE].as_str(), Some("baseline" | "restricted")) {
            let fix = format!("`phalanx label namespace {name} {ENFORCE}=baseline --overwrite`");
            found.add(Medium, name, format!("pods in {name} may be privileged, which gives access to their node"), fix);
        }
    }
}

/// Finds the ways to run a pod as a plain process: a class that some node serves, and a node's default.
fn process_runtime(facts: &Facts, found: &mut Found) {
    let classes = found.read(&facts.runtime_classes).unwrap_or_default();
    let nodes = found.read(&facts.nodes).unwrap_or_default();
    let labeled = |key: &'static str, value: &'static str| {
        nodes.iter().filter(move |node| node["metadata"]["labels"][key] == value).map(name)
    };

    if let Some(node) = labeled("runtime.phalanx.dev/process", "true").next() {
        for class in classes.iter().filter(|class| class["handler"] == "process").map(name) {
            let message = format!("a pod with runtimeClassName {class} runs without isolation on nodes such as {node}");
            let fix = format!(
                "remove that field from your workloads, then start the nodes with --allow-process-runtime=false or run \
                 `phalanx delete runtimeclass {class}`"
            );
            found.add(High, &format!("runtimeclass/{class}"), message, fix);
        }
    }
    for node in labeled("phalanx.dev/runtime", "process") {
        let message = format!("{node} runs all its pods as plain processes, without isolation");
        let falls_back = nodes.iter().filter(|one| name(one) == node).any(|one| {
            let mut conditions = list_at(one, "/status/conditions").iter();
            conditions.any(|condition| condition["type"] == "PodsIsolated" && condition["reason"] == "Fallback")
        });
        let fix = if falls_back {
            format!(
                "start {node} once with --no-process-fallback; `phalanx doctor` there shows why it cannot isolate pods"
            )
        } else {
            format!("start {node} with --runtime oci")
        };
        found.add(High, &format!("node/{node}"), message, fix);
    }
}

pub fn network_policies(facts: &Facts, found: &mut Found) {
    let namespaces = of_users(facts, found);
    let Some(policies) = found.read(&facts.network_policies) else { return };
    let mut for_all_pods: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for policy in policies.iter().filter(|policy| isolates_all_pods(policy)) {
        for_all_pods.entry(str_at(policy, "/metadata/namespace")).or_default().push(policy);
    }
    for namespace in namespaces.into_iter().map(name) {
        let Some(policies) = for_all_pods.get(namespace) else {
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "same-namespace"},
                "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}, peer::selector()]}]},
            });
            let fix = format!(
                "add policies for the traffic that must come from outside {namespace}, then block the rest, except for \
                 the Ingress: `echo '{policy}' | phalanx apply -n {namespace} -f -`"
            );
            found.add(Medium, namespace, format!("no policy restricts the traffic to all pods in {namespace}"), fix);
            continue;
        };
        // Policies add up, so one that allows everything cancels the others.
        if let Some(open) = policies.iter().find(|policy| allows_all(policy)).map(|policy| name(policy)) {
            let fix = format!("`phalanx delete networkpolicy {open} -n {namespace}`");
            found.add(
                Medium,
                namespace,
                format!("the policy {open} allows all traffic to all pods in {namespace}"),
                fix,
            );
        }
    }
}

fn isolates_all_pods(policy: &Value) -> bool {
    let (selector, types) = (&policy["spec"]["podSelector"], list_at(policy, "/spec/policyTypes"));
    let has_labels = selector["matchLabels"].as_object().is_some_and(|labels| !labels.is_empty());
    let selects_all = !has_labels && list_at(selector, "/matchExpressions").is_empty();
    selects_all && (types.is_empty() || types.iter().any(|direction| direction == "Ingress"))
}

fn allows_all(policy: &Value) -> bool {
    let is_open = |rule: &Value| list_at(rule, "/from").is_empty() && list_at(rule, "/ports").is_empty();
    list_at(policy, "/spec/ingress").iter().any(is_open)
}
