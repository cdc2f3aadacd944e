//! Serves agents' requests for the ResourceClaims of their pods.
//!
//! A node sees only the claims that its pods use and that are reserved for them. Only the scheduler writes
//! reservations.
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::session::{Desk, is_on};
use phalanx_api::Status;
use phalanx_pods::devices::{device_claims, is_reserved_for};

impl Desk {
    /// The claims of a pod that the node runs, each with its name in the pod.
    pub(super) async fn device_claims(
        &self,
        node: &str,
        namespace: &str,
        pod: &str,
        uid: &str,
    ) -> Result<Vec<(String, ResourceClaim)>, Status> {
        let pod = self.registry.api::<Pod>().get(Some(namespace), pod).await?;
        if pod.metadata.uid.as_deref() != Some(uid) || !is_on(&pod, node) {
            return Err(Status::bad_request("the pod is not assigned to this node"));
        }
        let mut claims = Vec::new();
        for (own, name) in device_claims(&pod) {
            let Some(name) = name else { continue };
            match self.registry.api::<ResourceClaim>().get(Some(namespace), name).await {
                Ok(claim) if is_reserved_for(&claim, uid) => claims.push((own.to_owned(), claim)),
                Ok(_) => {}
                Err(status) if status.http_code() == 404 => {}
                Err(status) => return Err(status),
            }
        }
        Ok(claims)
    }
}
