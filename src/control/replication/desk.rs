//! Lets the two nodes of a volume read and change its record. Every server does this, because writes to the volume are
//! frozen meanwhile, and must not also wait for a new leader's controllers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::Status;
use phalanx_api::replication::Record;
use phalanx_api::volume_data::{Arrival, Transfer};
use phalanx_node_control::volumes::on_node;
use phalanx_objects::{Registry, WriteOptions};
use phalanx_transport::Transport;
use ring::hmac;

use crate::protocol::{Answer, Exchange, PATH, Route};
use crate::record;

/// The Secret from which those of all volumes are derived.
const KEY_NAMESPACE: &str = "kube-system";
const KEY_NAME: &str = "phalanx-replication";
const KEY_FIELD: &str = "key";

/// Registers the handler. `era` is the first Raft term of a restored cluster, or 0.
pub fn serve(transport: &Transport, era: u64, registry: impl Fn() -> Option<Registry> + Send + Sync + 'static) {
    transport.serve(PATH, move |peer, request: Exchange| {
        // Webhooks may run in the very pod that waits for this.
        let registry = registry().map(|registry| registry.unasked());
        async move {
            let registry = registry.ok_or("this server is stopping")?;
            Box::pin(exchange(&registry, era, &peer.node, request)).await.map_err(|status| status.message)
        }
    });
}

async fn exchange(registry: &Registry, era: u64, node: &str, request: Exchange) -> Result<Option<Answer>, Status> {
    let volumes = registry.api::<PersistentVolume>();
    loop {
        let Some(mut volume) = Status::found(volumes.get(None, &request.volume).await)? else { return Ok(None) };
        let Some(mut record) = Record::of(&volume).map(|record| record::in_era(record, era)) else { return Ok(None) };
        if ![&record.primary, &record.standby].into_iter().chain(&record.leftovers).any(|copy| copy.node == node) {
            return Ok(None);
        }

        let write = request.write.clone().filter(|write| (write.era, write.version) == (era, record.version));
        let next = write.and_then(|write| record::changed(&record, node, write.change, Timestamp::now().as_second()));
        let is_written = next.is_some();
        record = next.unwrap_or(record);
        store(&mut volume, &record);
        if is_written {
            match volumes.update(&volume, &WriteOptions::default()).await {
                // If that was a change of the record, the next round writes nothing.
                Err(status) if status.http_code() == 409 => continue,
                written => drop(written?),
            }
        }

        let route = route(registry, &volume, &record, node).await;
        return Ok(Some(Answer { volume: serde_json::json!(volume).to_string(), is_written, route }));
    }
}

/// Puts a record on its volume. Everything else that names the primary's node follows in the same write.
pub(crate) fn store(volume: &mut PersistentVolume, record: &Record) {
    let node = &record.primary.node;
    record.write_to(volume);
    volume.spec.get_or_insert_default().node_affinity = Some(on_node(node));

    let Some(mut transfer) = Transfer::of(volume) else { return };
    let arrival = transfer.switch.as_mut().and_then(|switch| match &mut switch.arrival {
        Arrival::Replaced { undone, .. } => undone.as_mut(),
        Arrival::Returned { place, .. } => Some(place),
        Arrival::Moved | Arrival::Filled { .. } | Arrival::Empty { .. } => None,
    });
    let previous = transfer.previous.iter_mut().map(|previous| &mut previous.place);
    for place in previous.chain(&mut transfer.leftovers).chain([&mut transfer.to]).chain(arrival) {
        place.node.clone_from(node);
    }
    transfer.write_to(volume);
}

/// A failure only keeps the copies from connecting, so it must not fail the exchange.
async fn route(registry: &Registry, volume: &PersistentVolume, record: &Record, node: &str) -> Option<Route> {
    let nodes = [&record.primary.node, &record.standby.node];
    let index = nodes.iter().position(|one| *one == node)?;
    let own = address(registry, node).await?;
    let peer = address(registry, nodes[1 - index]).await?;

    let key =
        key(registry).await.inspect_err(|error| tracing::warn!(%error, "cannot read the key of replication")).ok()?;
    let subject = format!("{} {} {}", volume.metadata.uid.as_deref()?, own.min(peer), own.max(peer));
    let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), subject.as_bytes());
    Some(Route { own, peer, secret: secret.as_ref().to_vec() })
}

/// The first address of a node's pod range.
async fn address(registry: &Registry, node: &str) -> Option<Ipv4Addr> {
    let node = registry.api::<Node>().get_local(None, node).await.ok()?;
    node.spec?.pod_cidrs?.iter().find_map(|range| range.parse::<Ipv4Net>().ok()).map(|range| range.network())
}

/// Creates the key if it is missing. With another key, all copies connect again.
async fn key(registry: &Registry) -> Result<Vec<u8>, Status> {
    let secrets = registry.api::<Secret>();
    let mut found = secrets.get_local(Some(KEY_NAMESPACE), KEY_NAME).await;
    if found.as_ref().is_err_and(|status| status.http_code() == 404) {
        let data = BTreeMap::from([(KEY_FIELD.to_owned(), ByteString(rand::random::<[u8; 32]>().to_vec()))]);
        let metadata = ObjectMeta { name: Some(KEY_NAME.to_owned()), ..ObjectMeta::default() };
        let secret = Secret { metadata, data: Some(data), immutable: Some(true), ..Secret::default() };
        found = match secrets.create(Some(KEY_NAMESPACE), &secret, &WriteOptions::default()).await {
            Err(status) if status.http_code() == 409 => secrets.get(Some(KEY_NAMESPACE), KEY_NAME).await,
            created => created,
        };
    }

    let key = found?.data.and_then(|mut data| data.remove(KEY_FIELD));
    key.map(|key| key.0).ok_or_else(|| Status::internal(format!("the Secret {KEY_NAME} has no {KEY_FIELD}; delete it")))
}

#[cfg(test)]
mod tests;
