//! What Kubernetes' scheduler writes into its own configuration, since it holds by default: all of its plugins by name, and their arguments. Who
//! says so here, too, changes nothing and has made no mistake.
//!
//! Pure. Called by [`super::profiles`].

use serde_json::{Map, Value, json};

/// The plugin that has an argument of one's own.
pub(super) const FIT: &str = "NodeResourcesFit";
/// That argument.
pub(super) const STRATEGY: &str = "scoringStrategy";

/// Its plugins, of which some have another name here, and some are no rules of placing.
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

/// Whether a plugin's arguments are those that it has by default.
///
/// # Errors
/// The first that is another one, for people.
pub(super) fn check(plugin: &str, given: Option<&Map<String, Value>>) -> Result<(), String> {
    let usual = arguments(plugin);
    let is_own = |field: &str, value: &Value| {
        let may_be = matches!(field, "apiVersion" | "kind") || (plugin, field) == (FIT, STRATEGY);
        !may_be && !value.is_null() && usual[field] != *value
    };
    let own = given.into_iter().flatten().find(|(field, value)| is_own(field, value));
    match own {
        None if PLUGINS.contains(&plugin) => Ok(()),
        None => Err(format!("there is no {plugin:?}")),
        Some((field, _)) => Err(format!("{field} of {plugin:?} cannot be set, only the {STRATEGY} of {FIT}")),
    }
}
