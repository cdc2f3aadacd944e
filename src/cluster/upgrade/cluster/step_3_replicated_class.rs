//! Adds the StorageClass `replicated`. No claim can use it before every server can keep the records of such volumes.

use futures::future::BoxFuture;
use phalanx_objects::Registry;
use phalanx_store::Store;

use crate::UpgradeError;

pub(super) fn run<'a>(registry: &'a Registry, _: &'a dyn Store) -> BoxFuture<'a, Result<(), UpgradeError>> {
    Box::pin(async move { registry.ensure_replicated_class().await.map_err(UpgradeError::from) })
}
