//! Gives the address of each Service its IPAddress, and deletes stale ones. The first releases did neither.
//!
//! Allocation has records of its own, so until then only the list of IPAddresses is incomplete.

use futures::future::BoxFuture;
use phalanx_objects::Registry;
use phalanx_store::Store;

use crate::UpgradeError;

pub(super) fn run<'a>(registry: &'a Registry, _: &'a dyn Store) -> BoxFuture<'a, Result<(), UpgradeError>> {
    Box::pin(async move { registry.ensure_addresses().await.map_err(UpgradeError::from) })
}
