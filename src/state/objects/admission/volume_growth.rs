//! PersistentVolumeClaimResize: a claim may grow only if its StorageClass allows volume expansion. Otherwise the resize
//! would stay pending forever, without an error.

use super::Request;
use crate::Registry;
use phalanx_api::quantity::Quantity;
use phalanx_api::{Object, Status, default_class, meta};

/// # Errors
/// 403 if the claim cannot be expanded.
pub(super) async fn check(
    registry: &Registry,
    request: &Request<'_>,
    old: &Object,
    new: &Object,
) -> Result<(), Status> {
    let asked = |claim: &Object| {
        Quantity::from_value(&claim["spec"]["resources"]["requests"]["storage"]).unwrap_or(Quantity::ZERO)
    };
    if asked(new) <= asked(old) {
        return Ok(());
    }
    let class = default_class::STORAGE.chosen_by(new).filter(|class| !class.is_empty());
    let grows = |class: Result<Object, Status>| {
        Status::found(class).map(|class| class.is_some_and(|class| class["allowVolumeExpansion"] == true))
    };
    if let (Some(class), Some(kind)) = (class, registry.kinds.by_kind("storage.k8s.io", "v1", "StorageClass"))
        // Confirm with a linearizable read before rejecting.
        && (grows(registry.get_local(kind, None, class).await)? || grows(registry.get(kind, None, class).await)?)
    {
        return Ok(());
    }
    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
    Err(Status::forbidden(request.kind, meta::name(new), why))
}
