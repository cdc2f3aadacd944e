//! Makes the scheduler prefer nodes without current or recent pressure, so that an evicted pod's replacement goes
//! elsewhere if it can. Pure: the node decides what is recent.

use k8s_openapi::api::core::v1::NodeCondition;
use phalanx_pods::requests::RECENT_PRESSURE;

/// Returns a `PreferNoSchedule` taint for the scheduler's own view of such a node. It is never written to the Node.
pub(super) fn taint(conditions: &[NodeCondition]) -> Option<(String, String, String)> {
    let is_pressed = |condition: &NodeCondition| {
        matches!(condition.type_.as_str(), "MemoryPressure" | "DiskPressure" | "PIDPressure")
            && (condition.status == "True" || condition.reason.as_deref() == Some(RECENT_PRESSURE))
    };

    conditions
        .iter()
        .any(is_pressed)
        .then(|| (RECENT_PRESSURE.to_owned(), String::new(), "PreferNoSchedule".to_owned()))
}
