//! The Service `default/kubernetes`, through which pods reach the API at a stable address.
//!
//! Its endpoints are the servers that hold their lease and apply the log, and are updated whenever those change.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use tokio::sync::watch;

use super::legacy::same_endpoints;
use super::{core, fixed};
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::InformerEvent;

const NAMESPACE: &str = "default";
const NAME: &str = "kubernetes";
pub(super) const KEY: &str = "default/kubernetes";
const PORT: u16 = 443;

/// The HTTPS addresses of the servers.
pub type Servers = watch::Receiver<BTreeSet<SocketAddr>>;

/// The controller of the Service `default/kubernetes`.
pub struct ApiService {
    writer: Writer,
    watches: Watches,
    servers: Servers,
}

impl ApiService {
    pub fn new(writer: Writer, watches: Watches, servers: Servers) -> ApiService {
        ApiService { writer, watches, servers }
    }

    async fn service(&self, target: u16) -> Result<Service, Status> {
        let services = self.writer.registry().api::<Service>();
        let ports = json!([{"name": "https", "protocol": "TCP", "port": PORT, "targetPort": target}]);
        match services.get_local(Some(NAMESPACE), NAME).await {
            Ok(service) => {
                let known = service.spec.as_ref().and_then(|spec| spec.ports.clone());
                let ports = phalanx_api::typed_of(&ports).map_err(Status::internal)?;
                if known == ports {
                    return Ok(service);
                }
                let mut update = service;
                update.spec.get_or_insert_default().ports = ports;
                self.writer.update(&update).await
            }
            Err(status) if status.http_code() == 404 => {
                let address = self.writer.registry().api_address();
                let service = json!({
                    "metadata": {"name": NAME, "labels": {"component": "apiserver", "provider": "kubernetes"}},
                    "spec": {"clusterIP": address, "ports": ports},
                });
                let service: Service = phalanx_api::typed_of(&service).map_err(Status::internal)?;
                self.writer.create(Some(NAMESPACE), &service).await
            }
            Err(status) => Err(status),
        }
    }
}

impl Reconciler for ApiService {
    const NAME: &'static str = "apiservice";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let changes = futures::stream::unfold((self.servers.clone(), true), |(mut servers, first)| async move {
            // Once the sender is gone, no more changes can come.
            if !first && servers.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            let keys = if servers.borrow_and_update().is_empty() { Vec::new() } else { vec![Key::from(KEY)] };
            Some((keys, (servers, false)))
        });
        let restored = feed(self.watches.services.subscribe(), |event: &InformerEvent<Service>, keys| {
            if let InformerEvent::Deleted(old) = event
                && key_of(&old.metadata) == KEY
            {
                keys.push(KEY.into());
            }
        });
        vec![changes.boxed_local(), restored]
    }

    fn exists(&self, key: &str) -> bool {
        key == KEY
    }

    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, ReconcileError> {
        let servers: BTreeSet<SocketAddr> =
            self.servers.borrow().iter().filter(|server| server.is_ipv4()).copied().collect();
        let Some(port) = servers.first().map(SocketAddr::port) else { return Ok(Next::Settled) };
        let service = self.service(port).await?;
        let wanted = core::api_slices(&service, &servers);
        let selector = format!("{}={NAME}", core::SERVICE_NAME);
        fixed::write(&self.writer, Some(NAMESPACE), &selector, &wanted).await?;
        let slices: Vec<Arc<EndpointSlice>> = wanted.into_iter().map(Arc::new).collect();
        self.writer.ensure(&core::legacy(&service, &slices), same_endpoints).await?;
        Ok(Next::Settled)
    }
}
