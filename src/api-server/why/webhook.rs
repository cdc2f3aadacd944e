//! Checks whether admission and conversion webhooks are reachable.
//!
//! Pure. Webhooks configured with a URL are not checked.

use serde_json::Value;

use crate::facts::{Facts, Finding};
use crate::text::{list_at, name, namespace, str_at};
use phalanx_api::service::SERVICE_NAME;

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    list_at(object, "/webhooks").iter().filter_map(|hook| finding(hook, facts)).collect()
}

/// Returns a finding if the conversion webhook of a CustomResourceDefinition is unreachable.
pub fn conversion(object: &Value, facts: &Facts) -> Option<Finding> {
    let why = unreachable(hooks(object).next()?, facts)?;
    let obstacle = format!(
        "The API server cannot reach its conversion webhook: {why}. Objects that need conversion cannot be read, \
         written or deleted."
    );
    Some(Finding::new(obstacle).helped_by("start the webhook server"))
}

/// The webhooks of a configuration or of a CustomResourceDefinition.
pub fn hooks(object: &Value) -> impl Iterator<Item = &Value> {
    list_at(object, "/webhooks").iter().chain(object.pointer("/spec/conversion/webhook"))
}

/// Why a webhook's Service leads nowhere, if that is known.
fn unreachable(hook: &Value, facts: &Facts) -> Option<String> {
    let service = hook["clientConfig"]["service"].as_object()?;
    let text = |field: &str| service.get(field).and_then(Value::as_str).unwrap_or_default();
    let (within, service) = (text("namespace"), text("name"));
    if !facts.others("Service")?.iter().any(|known| name(known) == service && namespace(known) == within) {
        return Some(format!("there is no Service {within}/{service}"));
    }
    let is_served = facts.others("EndpointSlice")?.iter().any(|slice| serves(slice, within, service));
    (!is_served).then(|| format!("there are no ready endpoints for the Service {within}/{service}"))
}

fn finding(hook: &Value, facts: &Facts) -> Option<Finding> {
    let why = unreachable(hook, facts)?;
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
