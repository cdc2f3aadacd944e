//! Mirrors the user-written Endpoints of a Service without a selector into slices, because the cluster reads only
//! slices.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use parking_lot::Mutex;

use super::{core, fixed};
use crate::index::Index;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Synced, Watches, feed};
use crate::writer::Writer;
use phalanx_objects::InformerEvent;

/// The EndpointSlice mirroring controller.
pub struct MirroredEndpoints {
    writer: Writer,
    watches: Watches,
    endpoints: Mutex<Index<Endpoints>>,
    services: Mutex<Index<Service>>,
    synced: Synced,
}

impl MirroredEndpoints {
    pub fn new(writer: Writer, watches: Watches) -> MirroredEndpoints {
        let (endpoints, services) = (Mutex::default(), Mutex::default());
        MirroredEndpoints { writer, watches, endpoints, services, synced: Synced::of(2) }
    }

    fn on_endpoints(&self, event: &InformerEvent<Endpoints>, keys: &mut Vec<Key>) {
        if self.endpoints.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    fn on_service(&self, event: &InformerEvent<Service>, keys: &mut Vec<Key>) {
        if self.services.lock().follow(event, keys) {
            self.synced.mark(1);
        }
    }
}

impl Reconciler for MirroredEndpoints {
    const NAME: &'static str = "endpointslicemirroring";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (endpoints, services) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.manual_endpoints.subscribe(), move |event, keys| endpoints.on_endpoints(event, keys)),
            feed(self.watches.services.subscribe(), move |event, keys| services.on_service(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.endpoints.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        // The garbage collector deletes the slices of deleted Endpoints.
        let Some(endpoints) = self.endpoints.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        let service = self.services.lock().get(&key).cloned();
        let wanted = match service.filter(|service| core::selector(service).is_none()) {
            Some(_) if endpoints.metadata.deletion_timestamp.is_none() => core::mirrored(&endpoints),
            _ => Vec::new(),
        };
        let name = endpoints.metadata.name.as_deref().unwrap_or_default();
        let selector = format!("{}={name},{}={}", core::SERVICE_NAME, core::MANAGED_BY, core::MIRROR);
        fixed::write(&self.writer, endpoints.metadata.namespace.as_deref(), &selector, &wanted).await?;
        Ok(Next::Settled)
    }
}
