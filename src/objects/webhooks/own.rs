//! What a webhook needs to be there at all: the pods of its own Service, and the EndpointSlices that lead to them.
//!
//! While nobody answers for it, the cluster's own controllers make these without its consent: a webhook about pods could else never begin again once
//! all of its own had gone. Users are never let past it.

use serde_json::Value;

use crate::{ListOptions, Registry};
use phalanx_api::service::SERVICE_NAME;
use phalanx_api::webhook::{Asked, Hook, Operation, Target};
use phalanx_api::{Kind, LabelSelector, Object, Status, meta};

impl Registry {
    /// Whether a controller writes or deletes what this webhook, which could not be asked, needs to be reached.
    pub(super) async fn revives(&self, hook: &Hook, asked: &Asked<'_>, new: Option<&Object>) -> bool {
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
            // These say that its pods have gone: as long as they may not, it never counts as deserted.
            "EndpointSlice" => return meta::label(object, SERVICE_NAME) == Some(name.as_str()),
            _ => false,
        };
        // One that does not answer may go at any time: nothing takes its place before.
        is_part && (asked.operation == Operation::Delete || self.is_deserted(namespace, name).await.unwrap_or(false))
    }

    /// Whether a Service leads to nobody.
    async fn is_deserted(&self, namespace: &str, name: &str) -> Result<bool, Status> {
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

/// Whether a pod is one of a Service.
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
