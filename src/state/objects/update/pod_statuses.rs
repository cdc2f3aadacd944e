//! Writes a controller's changes to the statuses of several pods together, so that watchers react to them in one pass.

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;

use super::{Way, settle};
use crate::write::{Current, status_part};
use crate::{Registry, Write, WriteOptions, codec, from_object, to_object};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Consistency, StoreError, Txn};

/// Replaces the statuses of pods that were read from this server, in as few log entries as possible. Skips policies and
/// webhooks. Returns an outcome for each pod that differs from the stored one, in any order: 409 if it is out of date.
///
/// # Errors
/// The store has failed. Some pods may have been written.
pub async fn replace_pod_statuses(
    registry: &Registry,
    pods: &[Pod],
    manager: Option<String>,
) -> Result<Vec<Result<Pod, Status>>, Status> {
    let kind = registry.api::<Pod>().kind()?.clone();
    let options = WriteOptions { field_manager: manager, ..WriteOptions::default() };

    let mut outcomes = Vec::new();
    let mut writes = Vec::new();
    for pod in pods {
        match prepare(registry, &kind, pod, &options).await {
            Ok(write) => writes.extend(write),
            Err(status) => outcomes.push(Err(status)),
        }
    }
    if writes.is_empty() {
        return Ok(outcomes);
    }

    let (objects, txns): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
    let results: Vec<_> = match registry.store.txn_many(txns.clone()).await {
        Ok(results) => results.into_iter().map(Ok).collect(),
        // One pod that does not fit must not hold up the others.
        Err(StoreError::TooLarge { .. } | StoreError::DiskFull { .. }) => {
            join_all(txns.into_iter().map(|txn| registry.store.txn(txn))).await
        }
        Err(error) => return Err(codec::store_status(error)),
    };

    outcomes.extend(objects.into_iter().zip(results).map(|(mut object, result)| {
        let result = result.map_err(codec::store_status)?;
        if !result.succeeded {
            return Err(Status::conflict(&kind, meta::name(&object), Status::MODIFIED));
        }
        meta::set_text(&mut object, "resourceVersion", &result.revision.to_string());
        from_object(&object)
    }));
    Ok(outcomes)
}

/// Validates one change. Returns the new object and its transaction, or `None` if nothing changes.
async fn prepare(
    registry: &Registry,
    kind: &Kind,
    pod: &Pod,
    options: &WriteOptions,
) -> Result<Option<(Object, Txn)>, Status> {
    let given = to_object(pod)?;
    let namespace = meta::namespace(&given);
    let name = meta::name(&given);
    let stored = registry.key_value(kind, Some(namespace), name, Consistency::Local).await?;
    let current = Current::new(kind, &stored.ok_or_else(|| Status::not_found(kind, name))?, false)?;

    let way = Way::through("status");
    let allowed = |wanted: &Object| {
        registry.ask_guard(&Write { kind, subresource: way.part, old: Some(&current.object), new: Some(wanted) })
    };
    let wanted = status_part(&given["metadata"], given["status"].clone());
    let Some(wanted) = settle(registry, kind, way, options, &current, wanted, &allowed)? else { return Ok(None) };

    let txn = Txn::replace(kind.storage_key(namespace, name), codec::encode(kind, &wanted)?, current.revision);
    Ok(Some((wanted, txn)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{Cluster, pod};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stale_or_oversized_pod_does_not_hold_up_the_others() {
        let cluster = Cluster::start().await;
        let mut pods: Vec<Pod> = Vec::new();
        for name in ["stale", "current", "large"] {
            pods.push(from_object(&cluster.create(pod(name)).await.unwrap()).unwrap());
        }
        pods[0].status.get_or_insert_default().message = Some("first".to_owned());
        replace_pod_statuses(&cluster.registry, &pods[..1], None).await.unwrap();

        for pod in &mut pods {
            pod.status.get_or_insert_default().message = Some("second".to_owned());
        }
        pods[2].status.get_or_insert_default().message = Some("x".repeat(phalanx_store::TXN_BYTES_MAX));
        let outcomes = replace_pod_statuses(&cluster.registry, &pods, None).await.unwrap();

        assert_eq!(outcomes[0].as_ref().unwrap_err().http_code(), 409);
        assert_eq!(outcomes[2].as_ref().unwrap_err().http_code(), 413);
        assert_eq!(cluster.get("pod", "stale").await.unwrap()["status"]["message"], "first");
        let stored = cluster.get("pod", "current").await.unwrap();
        assert_eq!(stored["status"]["message"], "second");
        assert_eq!(outcomes[1].as_ref().unwrap(), &from_object::<Pod>(&stored).unwrap());
        cluster.end().await;
    }
}
