//! The lifecycle of ResourceClaims: they are generated from a pod's templates, and deallocated when no pod uses them.
//!
//! Pure. Names and annotations are those of Kubernetes' resourceclaim controller. Only the scheduler allocates devices.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::ownership::controller_of;
use crate::pods;
use phalanx_pods::devices::PROTECTION;

/// The annotation with a claim's name in its pod.
const POD_CLAIM: &str = "resource.kubernetes.io/pod-claim-name";
/// The maximum length of a claim's name before its suffix.
const PREFIX_LEN_MAX: usize = 240;
/// This many characters of a pod's UID distinguish its claims from those of earlier pods with the same name.
const END_LEN: usize = 8;

/// The claims that a pod lacks: each one's name in the pod, and its template.
pub fn missing(pod: &Pod) -> Vec<(&str, &str)> {
    let made = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()).unwrap_or_default();
    let claims = pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    let lacks = claims.iter().filter(|claim| made.iter().all(|own| own.name != claim.name));
    lacks.filter_map(|claim| Some((claim.name.as_str(), claim.resource_claim_template_name.as_deref()?))).collect()
}

/// The new claim of a pod. Its name is deterministic, so none is created twice if the controller crashes before it
/// updates the pod.
pub fn new_claim(pod: &Pod, name: &str, template: &ResourceClaimTemplate) -> ResourceClaim {
    let of = &template.spec;
    let meta = of.metadata.clone().unwrap_or_default();
    let mut annotations: BTreeMap<String, String> = meta.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM.to_owned(), name.to_owned());
    // Names of objects are ASCII, and so are uids.
    let text = |text: &Option<String>, most: usize| {
        text.as_deref().map_or("", |text| &text[..text.len().min(most)]).to_owned()
    };
    let mut prefix = format!("{}-{name}", text(&pod.metadata.name, PREFIX_LEN_MAX));
    prefix.truncate(PREFIX_LEN_MAX);
    let prefix = prefix.trim_end_matches(['.', '-']);
    ResourceClaim {
        metadata: ObjectMeta {
            name: Some(format!("{prefix}-{}", text(&pod.metadata.uid, END_LEN))),
            namespace: pod.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec: of.spec.clone(),
        status: None,
    }
}

/// Whether none of a pod's containers runs or ever will.
pub fn is_done(pod: &Pod) -> bool {
    pods::is_finished(pod) || (pods::is_terminating(pod) && pods::node_name(pod).is_none())
}

/// The claim with only `users` left in its reservations; `None` if it is up to date.
pub fn freed(claim: &ResourceClaim, users: Vec<ResourceClaimConsumerReference>) -> Option<ResourceClaim> {
    let mut freed = claim.clone();
    let status = freed.status.as_mut()?;
    if users.is_empty() {
        // Its devices become free, and it is allocated again when it is next used.
        status.allocation = None;
        status.devices = None;
    }
    status.reserved_for = Some(users).filter(|users| !users.is_empty());
    (freed != *claim).then_some(freed)
}

/// The claim without its finalizer, if it has no devices and is to be deleted.
pub fn unprotected(claim: &ResourceClaim) -> Option<ResourceClaim> {
    let has_devices = claim.status.as_ref().is_some_and(|status| status.allocation.is_some());
    let mut finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
    let count = finalizers.len();
    finalizers.retain(|finalizer| finalizer != PROTECTION);
    if has_devices || finalizers.len() == count || claim.metadata.deletion_timestamp.is_none() {
        return None;
    }
    let mut open = claim.clone();
    open.metadata.finalizers = Some(finalizers);
    Some(open)
}

/// The name and UID of the pod that a claim was generated for.
pub fn made_for(claim: &ResourceClaim) -> Option<(&str, &str)> {
    controller_of(&claim.metadata).filter(|owner| owner.kind == "Pod").map(|owner| (&*owner.name, &*owner.uid))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::api::resource::v1::ResourceClaimStatus;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use serde_json::{Value, json};

    use super::*;

    fn claim(status: Value, more: Value) -> ResourceClaim {
        let mut metadata = json!({"name": "c", "finalizers": [PROTECTION]});
        metadata.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(json!({"metadata": metadata, "spec": {}, "status": status})).unwrap()
    }

    #[test]
    fn a_pod_gets_a_claim_of_each_template_once() {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "0123456789"},
            "spec": {"containers": [], "resourceClaims": [
                {"name": "shared", "resourceClaimName": "x"}, {"name": "gpu", "resourceClaimTemplateName": "one"},
            ]},
        });
        let mut pod: Pod = serde_json::from_value(pod).unwrap();
        assert_eq!(missing(&pod), [("gpu", "one")]);
        let template = json!({"metadata": {"name": "one"}, "spec": {"metadata": {"labels": {"a": "b"}}, "spec": {}}});
        let made = new_claim(&pod, "gpu", &serde_json::from_value(template).unwrap());
        assert_eq!(made.metadata.name.as_deref(), Some("p-gpu-01234567"));
        assert_eq!(made.metadata.labels.as_ref().unwrap().len(), 1);
        pod.status = Some(
            serde_json::from_value(
                json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-01234567"}]}),
            )
            .unwrap(),
        );
        assert!(missing(&pod).is_empty());
    }

    #[test]
    fn a_claim_records_the_pod_it_was_created_for() {
        let owner =
            |kind: &str| json!([{"apiVersion": "v1", "kind": kind, "name": "p", "uid": "u", "controller": true}]);
        let of = |kind: &str| claim(json!({}), json!({"ownerReferences": owner(kind)}));
        assert_eq!((made_for(&of("Pod")), made_for(&of("Other"))), (Some(("p", "u")), None));
    }

    #[test]
    fn an_unused_claim_releases_its_devices_and_can_then_be_deleted() {
        let user = json!({"resource": "pods", "name": "p", "uid": "u"});
        let used = claim(json!({"allocation": {}, "reservedFor": [user]}), json!({}));
        let users = used.status.clone().unwrap().reserved_for.unwrap();
        assert_eq!(freed(&used, users), None);
        let free = freed(&used, Vec::new()).unwrap();
        assert_eq!(free.status, Some(ResourceClaimStatus::default()));
        assert_eq!(unprotected(&free), None, "it stays, and may be used again");
        let mut going = free;
        going.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        assert_eq!(unprotected(&going).unwrap().metadata.finalizers, Some(Vec::new()));
    }
}
