//! The defaults that kube-scheduler writes into its own configuration: its plugin names and their arguments. A
//! configuration that repeats them is accepted and changes nothing.
//!
//! Pure. Used by [`super::profiles`].

use serde_json::{Map, Value, json};

/// The only plugin with a configurable argument.
pub(super) const FIT: &str = "NodeResourcesFit";
/// The name of that argument.
pub(super) const STRATEGY: &str = "scoringStrategy";

/// kube-scheduler's plugins. Some have another name here, and some do not affect placement.
pub(super) const PLUGINS: [&str; 20] = [
    "DefaultBinder",
    "DefaultPreemption",
    "DynamicResources",
    "ImageLocality",
    "InterPodAffinity",
    "NodeAffinity",
    "NodeDeclaredFeatures",
    "NodeName",
    "NodePorts",
    "NodeResourcesBalancedAllocation",
    "NodeResourcesFit",
    "NodeUnschedulable",
    "NodeVolumeLimits",
    "PodTopologySpread",
    "PrioritySort",
    "SchedulingGates",
    "TaintToleration",
    "VolumeBinding",
    "VolumeRestrictions",
    "VolumeZone",
];

fn arguments(plugin: &str) -> Value {
    match plugin {
        "DefaultPreemption" => json!({"minCandidateNodesPercentage": 10, "minCandidateNodesAbsolute": 100}),
        "DynamicResources" => json!({"filterTimeout": "10s", "bindingTimeout": "10m0s"}),
        "InterPodAffinity" => json!({"hardPodAffinityWeight": 1, "ignorePreferredTermsOfExistingPods": false}),
        "NodeResourcesBalancedAllocation" => {
            json!({"resources": [{"name": "cpu", "weight": 1}, {"name": "memory", "weight": 1}]})
        }
        "PodTopologySpread" => json!({"defaultingType": "System"}),
        "VolumeBinding" => json!({"bindTimeoutSeconds": 600}),
        _ => json!({}),
    }
}

/// Checks that a plugin's arguments have their default values.
///
/// # Errors
/// A message that names the first argument that differs.
pub(super) fn check(plugin: &str, given: Option<&Map<String, Value>>) -> Result<(), String> {
    let usual = arguments(plugin);
    let is_own = |field: &str, value: &Value| {
        let may_be = matches!(field, "apiVersion" | "kind") || (plugin, field) == (FIT, STRATEGY);
        !may_be && !value.is_null() && usual[field] != *value
    };
    let own = given.into_iter().flatten().find(|(field, value)| is_own(field, value));
    match own {
        None if PLUGINS.contains(&plugin) => Ok(()),
        None => Err(format!("unknown plugin {plugin:?}")),
        Some((field, _)) => Err(format!("{field} of {plugin:?} cannot be set, only the {STRATEGY} of {FIT}")),
    }
}
