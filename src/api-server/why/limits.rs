//! Explains exhausted ResourceQuotas and PodDisruptionBudgets.
//!
//! Pure.

use phalanx_api::disruption;
use phalanx_api::quantity::Quantity;
use serde_json::Value;

use crate::facts::{Facts, Finding, is_ready, stated, written};
use crate::text::{counted, int_at, listed, name, scalar, selector_text, str_at};

/// More replicas do not help if they fail too.
const UNREADY_HELP: &str =
    "fix the pods that are not ready, or set unhealthyPodEvictionPolicy: AlwaysAllow in the budget";

/// Returns a finding if the ResourceQuota is exhausted.
pub fn quota(object: &Value) -> Option<Finding> {
    let (hard, used) = (object["status"]["hard"].as_object()?, &object["status"]["used"]);
    let is_full = |resource: &str, most: &Value| {
        let (used, most) = (Quantity::from_value(&used[resource]), Quantity::from_value(most));
        used.is_ok_and(|used| most.is_ok_and(|most| used >= most))
    };
    let full = hard.iter().filter(|(resource, most)| is_full(resource, most));
    let mut full: Vec<String> =
        full.map(|(resource, most)| format!("{} of {} {resource}", scalar(&used[resource]), scalar(most))).collect();
    full.sort();
    if full.is_empty() {
        return None;
    }
    let finding = Finding::new(format!("It is exhausted ({}): requests for more are rejected.", listed(&full)));
    Some(finding.helped_by("raise it, or delete what is no longer needed"))
}

/// Returns a finding if the PodDisruptionBudget selects no pods, or allows no disruptions.
pub fn budget(object: &Value, facts: &Facts) -> Option<Finding> {
    if int_at(object, "/status/expectedPods") == 0 {
        let selector = selector_text(&object["spec"]["selector"]).filter(|_| facts.pods.is_empty())?;
        let finding = Finding::new(format!("It protects nothing: no pod has the labels {selector}."));
        return Some(finding.helped_by("correct its selector or the pod labels"));
    }
    if int_at(object, "/status/disruptionsAllowed") > 0 {
        return None;
    }
    let finding = Finding::new(format!("It allows no evictions, which blocks drains: it {}.", requirement(object)));
    let keeps_unready = facts.pods.iter().any(|pod| !is_ready(pod) && keeps(object, pod));
    let finding = finding.helped_by(if keeps_unready { UNREADY_HELP } else { "add replicas, or relax the budget" });
    Some(finding.by(stated(object, "DisruptionAllowed").map(written)))
}

/// Returns a finding if PodDisruptionBudgets keep the pod on a cordoned node.
pub fn held_on_node(pod: &Value, facts: &Facts) -> Option<Finding> {
    let node = str_at(pod, "/spec/nodeName");
    facts.node(node).filter(|node| node["spec"]["unschedulable"] == true && !disruption::is_over(pod))?;
    let held = |why: String| Finding::new(format!("It cannot be evicted from the cordoned node {node}: {why}."));
    let budgets: Vec<&Value> = facts.budgets_of(pod).collect();
    if budgets.len() > 1 {
        let names: Vec<&str> = budgets.iter().map(|budget| name(budget)).collect();
        let finding = held(format!("the PodDisruptionBudgets {} select it, and only one may", listed(&names)));
        return Some(finding.helped_by("delete all but one of these budgets, or change their selectors"));
    }
    let budget = budgets.into_iter().find(|budget| keeps(budget, pod))?;
    let finding = held(format!("the PodDisruptionBudget {} {}", name(budget), requirement(budget)));
    Some(match is_ready(pod) {
        true => finding.helped_by(format!("add replicas, or relax the budget {}", name(budget))),
        false => finding.helped_by(UNREADY_HELP),
    })
}

/// Whether a budget refuses the eviction of one of its pods, by the rules of the eviction API.
fn keeps(budget: &Value, pod: &Value) -> bool {
    let (healthy, desired) = (int_at(budget, "/status/currentHealthy"), int_at(budget, "/status/desiredHealthy"));
    let frees_unready =
        budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow" || (desired > 0 && healthy >= desired);
    let is_exempt = disruption::is_over(pod) || (frees_unready && !is_ready(pod));
    !is_exempt && int_at(budget, "/status/disruptionsAllowed") <= 0
}

/// A clause such as `requires 2 healthy pods, and there is 1`.
fn requirement(budget: &Value) -> String {
    let healthy = int_at(budget, "/status/currentHealthy");
    let there = if healthy == 1 { "there is 1".to_owned() } else { format!("there are {healthy}") };
    format!("requires {}, and {there}", counted(int_at(budget, "/status/desiredHealthy"), "healthy pod"))
}
