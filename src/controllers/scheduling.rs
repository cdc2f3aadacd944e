//! What the scheduler reads and writes as typed objects: here, where what reads a Pod is compiled for size, and once for all.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use phalanx_objects::{Registry, WriteOptions};
use phalanx_scheduler::actor::{Objects, SCHEDULER_NAME, Writing};

/// The cluster's objects, for the scheduler.
pub struct Typed(pub Registry);

impl Objects for Typed {
    fn pod(&self, namespace: &str, name: &str) -> Option<Pod> {
        self.0.api::<Pod>().get_at_once(Some(namespace), name)
    }

    fn write_status(&self, pod: Pod) -> Writing<()> {
        let pods = self.0.api::<Pod>();
        Box::pin(async move { pods.write_status(&pod, &as_scheduler()).await })
    }

    /// First what keeps it from vanishing while a pod may have its devices, and then these.
    fn write_claim(&self, claim: &ResourceClaim) -> Writing<ResourceClaim> {
        let (claims, claim) = (self.0.api::<ResourceClaim>(), claim.clone());
        Box::pin(async move {
            let options = as_scheduler();
            let kept = claims.update(&claim, &options).await?;
            claims.update_status(&ResourceClaim { status: claim.status, ..kept }, &options).await
        })
    }
}

fn as_scheduler() -> WriteOptions {
    WriteOptions { field_manager: Some(SCHEDULER_NAME.to_owned()), ..WriteOptions::default() }
}
