//! Allows administrative access to devices only in namespaces that are labeled for it. Such a claim reaches devices
//! that other tenants are using.

use serde_json::Value;

use super::Request;
use crate::Registry;
use phalanx_api::{Cause, Object, Status, meta};

const LABEL: &str = "resource.kubernetes.io/admin-access";

/// Checks a new ResourceClaim or ResourceClaimTemplate. Their specs are immutable.
///
/// # Errors
/// 422 if the namespace lacks the label.
pub(super) async fn check_requests(registry: &Registry, request: &Request<'_>, new: &Object) -> Result<(), Status> {
    let spec = if request.kind.kind == "ResourceClaimTemplate" { &new["spec"]["spec"] } else { &new["spec"] };
    let is_admin = |one: &Value| one["exactly"]["adminAccess"] == true;
    match spec["devices"]["requests"].as_array().and_then(|requests| requests.iter().position(is_admin)) {
        Some(at) => check(registry, request, new, format!("spec.devices.requests[{at}].adminAccess")).await,
        None => Ok(()),
    }
}

/// Checks a ResourceClaim's new allocation.
///
/// # Errors
/// As [`check_requests`].
pub(super) async fn check_allocation(registry: &Registry, request: &Request<'_>, new: &Object) -> Result<(), Status> {
    let results = new["status"]["allocation"]["devices"]["results"].as_array();
    match results.and_then(|results| results.iter().position(|result| result["adminAccess"] == true)) {
        Some(at) => check(registry, request, new, format!("status.allocation.devices.results[{at}].adminAccess")).await,
        None => Ok(()),
    }
}

async fn check(registry: &Registry, request: &Request<'_>, new: &Object, field: String) -> Result<(), Status> {
    let namespaces = registry.kinds.by_kind("", "v1", "Namespace").ok_or_else(Status::unknown_resource)?;
    let namespace = registry.fresh(namespaces, "", request.namespace).await?.object;
    if meta::label(&namespace, LABEL) == Some("true") {
        return Ok(());
    }
    let message =
        format!("Forbidden: admin access to devices requires the `{LABEL}: true` label on the containing namespace");
    let cause = Cause { reason: "FieldValueForbidden".to_owned(), message, field };
    Err(Status::invalid(request.kind, meta::name(new), vec![cause]))
}

#[cfg(test)]
mod tests {
    use phalanx_api::Patch;
    use serde_json::json;

    use super::*;
    use crate::WriteOptions;
    use crate::tests::Cluster;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn admin_access_needs_the_namespaces_label() {
        let cluster = Cluster::start().await;
        let spec = |admin: bool| {
            let request = json!({"name": "r", "exactly": {"deviceClassName": "a", "adminAccess": admin}});
            json!({"devices": {"requests": [request]}})
        };
        let object = |kind: &str, name: &str, spec: Value| {
            let metadata = json!({"name": name});
            json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec})
        };
        cluster.create(object("ResourceClaim", "plain", spec(false))).await.unwrap();
        let result = json!({"request": "r", "driver": "a.org", "pool": "p", "device": "d", "adminAccess": true});
        let allocate = Patch::Merge(json!({"status": {"allocation": {"devices": {"results": [result]}}}}));
        let (claims, options) = (cluster.kind("resourceclaims"), WriteOptions::default());
        for label in ["false", "true"] {
            cluster.patch("ns", "default", json!({"metadata": {"labels": {LABEL: label}}})).await.unwrap();
            for outcome in [
                cluster.create(object("ResourceClaim", "admin", spec(true))).await,
                cluster.create(object("ResourceClaimTemplate", "admin", json!({"spec": spec(true)}))).await,
                cluster.registry.patch(&claims, Some("default"), "plain", Some("status"), &allocate, &options).await,
            ] {
                let refused = outcome.as_ref().err().map(|status| (status.http_code(), status.message.contains(LABEL)));
                assert_eq!(refused, (label == "false").then_some((422, true)), "{outcome:?}");
            }
        }
        cluster.end().await;
    }
}
