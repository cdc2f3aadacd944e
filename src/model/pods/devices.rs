//! A pod's ResourceClaims (`resource.k8s.io`).
//!
//! Pure. A claim that is generated from a template belongs to the pod, and the pod's status holds its name. Used by the
//! scheduler, the ResourceClaim controller and nodes.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;

/// The finalizer that keeps a claim while a pod may use its devices, as in Kubernetes.
pub const PROTECTION: &str = "resource.kubernetes.io/delete-protection";

/// Each claim's name in the pod, and the name of its object; `None` until it has been generated.
pub fn device_claims(pod: &Pod) -> impl Iterator<Item = (&str, Option<&str>)> {
    let made = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref()).unwrap_or_default();
    let claims = pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    claims.iter().map(move |claim| {
        let own = || made.iter().find(|own| own.name == claim.name)?.resource_claim_name.as_deref();
        (claim.name.as_str(), claim.resource_claim_name.as_deref().or_else(own))
    })
}

/// Whether the claim is reserved for the pod with this UID.
pub fn is_reserved_for(claim: &ResourceClaim, uid: &str) -> bool {
    let reserved = claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default();
    reserved.iter().any(|pod| pod.uid == uid)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claim_name_comes_from_pod_spec_or_generated_claim() {
        let claims = json!([
            {"name": "shared", "resourceClaimName": "gpus"},
            {"name": "own", "resourceClaimTemplateName": "gpu"},
            {"name": "late", "resourceClaimTemplateName": "gpu"},
        ]);
        let pod = json!({
            "metadata": {"name": "p"},
            "spec": {"containers": [], "resourceClaims": claims},
            "status": {"resourceClaimStatuses": [{"name": "own", "resourceClaimName": "p-own-x"}]},
        });
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let found: Vec<_> = device_claims(&pod).collect();
        assert_eq!(found, [("shared", Some("gpus")), ("own", Some("p-own-x")), ("late", None)]);
    }
}
