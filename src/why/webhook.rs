//! Checks whether the webhooks of a configuration are reachable.
//!
//! Pure. Webhooks configured with a URL are not checked.

use serde_json::Value;

use crate::facts::{Facts, Finding};
use crate::text::{list_at, name, namespace, str_at};
use phalanx_api::service::SERVICE_NAME;

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    list_at(object, "/webhooks").iter().filter_map(|hook| finding(hook, facts)).collect()
}

fn finding(hook: &Value, facts: &Facts) -> Option<Finding> {
    let service = hook["clientConfig"]["service"].as_object()?;
    let text = |field: &str| service.get(field).and_then(Value::as_str).unwrap_or_default();
    let (within, service) = (text("namespace"), text("name"));
    let is_there = facts.others("Service")?.iter().any(|known| name(known) == service && namespace(known) == within);
    let slices = facts.others("EndpointSlice");
    let why = if !is_there {
        format!("there is no Service {within}/{service}")
    } else if slices?.iter().any(|slice| serves(slice, within, service)) {
        return None;
    } else {
        format!("there are no ready endpoints for the Service {within}/{service}")
    };
    let follows = match str_at(hook, "/failurePolicy") {
        "Ignore" => "Matching requests are admitted without it.",
        _ => "Matching requests are rejected.",
    };
    let hook = str_at(hook, "/name");
    Some(
        Finding::new(format!("The API server cannot reach its webhook {hook}: {why}. {follows}"))
            .helped_by("start the webhook server, or delete this configuration"),
    )
}

/// Whether the EndpointSlice belongs to the Service and has a ready endpoint.
pub fn serves(slice: &Value, within: &str, service: &str) -> bool {
    namespace(slice) == within
        && slice["metadata"]["labels"][SERVICE_NAME] == service
        && list_at(slice, "/endpoints").iter().any(|end| end["conditions"]["ready"] != false)
}
