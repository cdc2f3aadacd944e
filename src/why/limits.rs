//! Explains exhausted ResourceQuotas and PodDisruptionBudgets.
//!
//! Pure.

use phalanx_api::quantity::Quantity;
use serde_json::Value;

use crate::facts::{Finding, stated, written};
use crate::text::{counted, int_at, listed, scalar};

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

/// Returns a finding if the PodDisruptionBudget allows no disruptions.
pub fn budget(object: &Value) -> Option<Finding> {
    let status = |field: &str| int_at(object, &format!("/status/{field}"));
    let (healthy, desired, expected) = (status("currentHealthy"), status("desiredHealthy"), status("expectedPods"));
    if expected == 0 || status("disruptionsAllowed") > 0 {
        return None;
    }
    let pods = counted(desired, "healthy pod");
    let there = if healthy == 1 { "there is 1".to_owned() } else { format!("there are {healthy}") };
    let finding =
        Finding::new(format!("It allows no evictions, which blocks drains: it requires {pods}, and {there}."));
    let finding = finding.helped_by("add replicas, or relax the budget");
    Some(finding.by(stated(object, "DisruptionAllowed").map(written)))
}
