//! Stores `exclusive: "true"` in the failover settings of a cluster from early 0.1.0, which fenced every StatefulSet pod.
//!
//! Only such a cluster lacks [`UNFENCED_KEY`]. The step adds that key last, so the default is the same at every moment.

use futures::future::BoxFuture;
use phalanx_api::failover::{Fencing, SETTINGS_NAME, SETTINGS_NAMESPACE};
use phalanx_api::{Status, meta};
use phalanx_objects::failover::UNFENCED_KEY;
use phalanx_objects::{Registry, WriteOptions};
use phalanx_store::{Consistency, Store, Txn};
use serde_json::json;

use crate::UpgradeError;

pub(super) fn run<'a>(registry: &'a Registry, store: &'a dyn Store) -> BoxFuture<'a, Result<(), UpgradeError>> {
    Box::pin(async move {
        let (marker, _) = store.get(UNFENCED_KEY, Consistency::Linearizable).await?;
        if marker.is_none() {
            store_setting(registry).await?;
            store.txn(Txn::put(UNFENCED_KEY, "true")).await?;
        }
        Ok(())
    })
}

async fn store_setting(registry: &Registry) -> Result<(), Status> {
    let fenced = Fencing::NodeLease.text();
    let metadata = json!({"name": SETTINGS_NAME});
    let new = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"exclusive": fenced}});
    let kind = registry.kind_of(&new).ok_or_else(Status::unknown_resource)?;
    let namespace = Some(SETTINGS_NAMESPACE);
    let options = WriteOptions::default();

    let Some(mut settings) = Status::found(registry.get(&kind, namespace, SETTINGS_NAME).await)? else {
        return registry.create(&kind, namespace, new, &options).await.map(drop);
    };
    if settings["data"]["exclusive"].as_str().is_some_and(|chosen| Fencing::parse(chosen).is_ok()) {
        return Ok(());
    }

    // With the resource version, this fails if the user has changed the settings meanwhile.
    meta::child_mut(&mut settings, "data").insert("exclusive".to_owned(), fenced.into());
    registry.update(&kind, namespace, SETTINGS_NAME, None, settings, &options).await.map(drop)
}
