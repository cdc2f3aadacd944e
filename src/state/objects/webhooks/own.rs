//! Exempts the objects that a webhook needs in order to run: the pods of its own Service, and their EndpointSlices.
//!
//! While the webhook has no ready endpoints, controllers write these objects without it. Otherwise a webhook on pods could
//! never recover from losing all its own pods. Users never bypass it.

use serde_json::Value;

use crate::{ListOptions, Registry};
use phalanx_api::service::SERVICE_NAME;
use phalanx_api::webhook::{Asked, Hook, Operation, Target};
use phalanx_api::{Kind, LabelSelector, Object, Status, meta};

impl Registry {
    /// Whether a controller is writing or deleting an object that this unreachable webhook needs in order to recover.
    pub(super) async fn is_needed_for_recovery(&self, hook: &Hook, asked: &Asked<'_>, new: Option<&Object>) -> bool {
        let Target::Service { namespace, name, .. } = &hook.client.target else { return false };
        let is_near = self.user.is_none() && asked.namespace == namespace && asked.subresource.is_empty();
        let Some(object) = new.or(asked.old).filter(|_| is_near) else { return false };
        let is_part = match asked.kind.kind.as_str() {
            "Pod" if asked.kind.group.is_empty() => match self.kind_v1("", "Service") {
                Ok(kind) => {
                    let service = self.get_local(kind, Some(namespace), name).await;
                    service.is_ok_and(|service| selects(&service, object))
                }
                Err(_) => false,
            },
            // Always allow these updates. Otherwise the slices could never show that the Service has lost its
            // endpoints.
            "EndpointSlice" => return meta::label(object, SERVICE_NAME) == Some(name.as_str()),
            _ => false,
        };
        // Deletions are always allowed, because an unresponsive pod is not replaced until it is deleted.
        is_part
            && (asked.operation == Operation::Delete
                || self.has_no_ready_endpoints(namespace, name).await.unwrap_or(false))
    }

    /// Whether a Service has no ready endpoints.
    async fn has_no_ready_endpoints(&self, namespace: &str, name: &str) -> Result<bool, Status> {
        let label = LabelSelector::parse(&format!("{SERVICE_NAME}={name}"))?;
        let options = ListOptions { label, ..ListOptions::default() };
        let slices = self.list(self.kind_v1("discovery.k8s.io", "EndpointSlice")?, Some(namespace), &options).await?;
        let mut endpoints = slices.items.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
        Ok(!endpoints.any(|endpoint| endpoint["conditions"]["ready"] != false))
    }

    fn kind_v1(&self, group: &str, kind: &str) -> Result<&Kind, Status> {
        self.kinds.by_kind(group, "v1", kind).map(AsRef::as_ref).ok_or_else(Status::unknown_resource)
    }
}

/// Whether a Service selects a pod.
fn selects(service: &Object, pod: &Object) -> bool {
    let selector = service["spec"]["selector"].as_object();
    let has =
        |(key, value): (&String, &Value)| value.as_str().is_some_and(|value| meta::label(pod, key) == Some(value));
    selector.is_some_and(|selector| !selector.is_empty() && selector.iter().all(has))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_has_the_pods_that_it_selects() {
        let service = |selector: Value| json!({"spec": {"selector": selector}});
        let pod = json!({"metadata": {"labels": {"app": "guard", "tier": "a"}}});
        assert!(selects(&service(json!({"app": "guard"})), &pod));
        for other in [json!({"app": "guard", "tier": "b"}), json!({}), Value::Null] {
            assert!(!selects(&service(other), &pod));
        }
    }
}
