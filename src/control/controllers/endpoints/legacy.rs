//! Writes each Service's Endpoints object from its slices, for older clients.
//!
//! It may lag: nothing in the cluster reads it, and each write contains all addresses. So changes within `PAUSE` are
//! batched.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;

use super::core;
use super::turns::Turns;
use crate::index::Index;
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_objects::InformerEvent;

/// Changes within this time are batched into one write.
const PAUSE: Duration = Duration::from_millis(100);

/// The controller of Endpoints.
pub struct LegacyEndpoints {
    writer: Writer,
    watches: Watches,
    services: Mutex<Index<Service>>,
    slices: Mutex<Index<EndpointSlice>>,
    turns: Turns,
    synced: Synced,
}

impl LegacyEndpoints {
    pub fn new(writer: Writer, watches: Watches) -> LegacyEndpoints {
        let (services, slices) = (Mutex::default(), Mutex::default());
        LegacyEndpoints { writer, watches, services, slices, turns: Turns::default(), synced: Synced::of(2) }
    }

    fn on_service(&self, event: &InformerEvent<Service>, keys: &mut Vec<Key>) {
        if self.services.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    fn on_slice(&self, event: &InformerEvent<EndpointSlice>, keys: &mut Vec<Key>) {
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(1);
        }
        keys.extend(self.slices.lock().shown(event).and_then(|slice| core::owner(slice)).map(Key::from));
    }

    /// The number of endpoints of a Service.
    fn size(&self, key: &str) -> usize {
        let Some(service) = self.services.lock().get(key).cloned() else { return 0 };
        let slices = self.slices.lock().owned_by(service.metadata.uid.as_deref().unwrap_or_default());
        slices.iter().flat_map(|slice| &slice.endpoints).map(Vec::len).sum()
    }

    async fn write(&self, key: &str) -> Result<Next, ReconcileError> {
        let Some(service) = self.services.lock().get(key).cloned() else { return Ok(Next::Gone) };
        if core::selector(&service).is_none() || service.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Settled);
        }
        let slices = self.slices.lock().owned_by(service.metadata.uid.as_deref().unwrap_or_default());
        let wanted = core::legacy(&service, &slices);
        self.writer.ensure(&wanted, same_endpoints).await?;
        Ok(Next::Settled)
    }
}

impl Reconciler for LegacyEndpoints {
    const NAME: &'static str = "endpoints";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (services, slices) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.services.subscribe(), move |event, keys| services.on_service(event, keys)),
            feed(self.watches.endpoint_slices.subscribe(), move |event, keys| slices.on_slice(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.services.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        tokio::time::sleep(PAUSE).await;
        self.turns.run(self.size(&key), self.write(&key)).await
    }
}

pub(super) fn same_endpoints(a: &Endpoints, b: &Endpoints) -> bool {
    let (of_a, of_b) = (&a.metadata, &b.metadata);
    (&a.subsets, &of_a.labels, &of_a.annotations, &of_a.owner_references)
        == (&b.subsets, &of_b.labels, &of_b.annotations, &of_b.owner_references)
}
