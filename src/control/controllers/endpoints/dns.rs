//! The Service `kube-system/kube-dns`, which names the cluster's DNS address and carries the DNS [`Settings`] to nodes.
//!
//! Each node answers at that address itself, so the Service has no endpoints, and a label makes proxies of any version
//! ignore it. A user who adds a selector takes it over. Must never change the spec of a Service, or delete a user's.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use serde_json::json;

use super::{api, core, fixed};
use crate::ownership::{controller_reference, key_of};
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_network::ClusterNetwork;
use phalanx_network::dns::settings::{ANNOTATION, NAME, NAMESPACE, Settings};
use phalanx_network::ports::OTHER_PROXY_LABEL;
use phalanx_objects::{ApiObject, DeleteOptions, EventType, InformerEvent};

const KEY: &str = "kube-system/kube-dns";
/// Marks the built-in Service as its proxy, and its slice as its manager.
const BUILT_IN: &str = "dns.phalanx.dev";

/// The controller of the Service `kube-system/kube-dns`.
pub struct DnsService {
    writer: Writer,
    watches: Watches,
    /// The last valid settings, in case the Service is deleted or replaced while the ConfigMap is invalid.
    valid: Mutex<Option<Settings>>,
}

impl DnsService {
    pub fn new(writer: Writer, watches: Watches) -> DnsService {
        DnsService { writer, watches, valid: Mutex::default() }
    }

    fn address(&self) -> Ipv4Addr {
        ClusterNetwork { services: self.writer.registry().service_range(), ..ClusterNetwork::default() }.dns_service()
    }

    async fn get<K: ApiObject>(&self) -> Result<Option<K>, Status> {
        match self.writer.registry().api::<K>().get_local(Some(NAMESPACE), NAME).await {
            Ok(object) => Ok(Some(object)),
            Err(status) if status.http_code() == 404 => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// The ConfigMap's settings, or the last valid ones.
    fn settings(&self, map: Option<&ConfigMap>, service: Option<&Service>) -> Settings {
        let data = map.and_then(|map| map.data.clone()).unwrap_or_default();
        let mut valid = self.valid.lock();
        match Settings::parse(&data, &[IpAddr::V4(self.address())]) {
            Ok(settings) => *valid = Some(settings),
            Err(error) => {
                if let Some(map) = map {
                    let message = format!("{error}; the previous DNS settings stay in effect");
                    self.writer.note(map, EventType::Warning, "InvalidDNSSettings", &message);
                }
                *valid = valid.take().or_else(|| service.and_then(Settings::of));
            }
        }
        valid.clone().unwrap_or_default()
    }

    async fn create(&self, cluster_ip: &str, settings: &Settings) -> Result<Service, Status> {
        let ports =
            json!([{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53, "protocol": "TCP"}]);
        let service = json!({
            "metadata": {"name": NAME, "labels": {"k8s-app": NAME, OTHER_PROXY_LABEL: BUILT_IN}},
            // A headless Service without a selector would default to both families, and then reject a selector.
            "spec": {"clusterIP": cluster_ip, "ipFamilyPolicy": "SingleStack", "ports": ports},
        });
        let service: Service = phalanx_api::typed_of(&service).map_err(Status::internal)?;
        self.writer.create(Some(NAMESPACE), &updated(&service, settings)).await
    }

    /// The slice by which the name of a headless Service resolves to the DNS address.
    fn slice(&self, service: &Service) -> Result<EndpointSlice, Status> {
        let slice = json!({
            "metadata": {
                "name": NAME,
                "namespace": NAMESPACE,
                "labels": {core::SERVICE_NAME: NAME, core::MANAGED_BY: BUILT_IN},
            },
            "addressType": "IPv4",
            "endpoints": [{"addresses": [self.address()], "conditions": {"ready": true}}],
        });
        let mut slice: EndpointSlice = phalanx_api::typed_of(&slice).map_err(Status::internal)?;
        slice.metadata.owner_references = Some(vec![controller_reference("v1", "Service", &service.metadata)]);
        Ok(slice)
    }
}

fn is_built_in(service: &Service) -> bool {
    let proxy = service.metadata.labels.as_ref().and_then(|labels| labels.get(OTHER_PROXY_LABEL));
    proxy.is_some_and(|proxy| proxy == BUILT_IN) && core::selector(service).is_none()
}

/// The Service with these settings, and without the label if a user has taken it over.
fn updated(service: &Service, settings: &Settings) -> Service {
    let mut updated = service.clone();
    if let Some(labels) = updated.metadata.labels.as_mut().filter(|_| !is_built_in(service)) {
        labels.retain(|key, value| key != OTHER_PROXY_LABEL || value.as_str() != BUILT_IN);
    }
    if let Some(text) = settings.annotation() {
        updated.metadata.annotations.get_or_insert_default().insert(ANNOTATION.to_owned(), text.to_owned());
    } else if let Some(annotations) = &mut updated.metadata.annotations {
        annotations.remove(ANNOTATION);
    }
    updated
}

/// Reconciles when the Service or the ConfigMap changes. The API's Service starts the first pass in a new cluster.
fn on_change<K: ApiObject>(event: &InformerEvent<K>, keys: &mut Vec<Key>) {
    let object = match event {
        InformerEvent::Applied { new, .. } => new,
        InformerEvent::Deleted(old) => old,
        InformerEvent::Resynced => return,
    };
    if [KEY, api::KEY].contains(&key_of(object.metadata()).as_str()) {
        keys.push(KEY.into());
    }
}

impl Reconciler for DnsService {
    const NAME: &'static str = "dnsservice";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        vec![
            feed(self.watches.services.subscribe(), on_change::<Service>),
            feed(self.watches.dns_settings.subscribe(), on_change::<ConfigMap>),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        key == KEY
    }

    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, ReconcileError> {
        let (map, service) = (self.get::<ConfigMap>().await?, self.get::<Service>().await?);
        let settings = self.settings(map.as_ref(), service.as_ref());
        let service = match service {
            Some(service) if settings.is_service_disabled() && is_built_in(&service) => {
                self.writer.delete(&service, DeleteOptions::default()).await?;
                return Ok(Next::Settled);
            }
            Some(service) => {
                let wanted = updated(&service, &settings);
                if wanted == service { service } else { self.writer.update(&wanted).await? }
            }
            None if settings.is_service_disabled() => return Ok(Next::Settled),
            None => match self.create(&self.address().to_string(), &settings).await {
                // Another Service has the address, and keeps it.
                Err(status) if status.http_code() == 422 => self.create("None", &settings).await?,
                created => created?,
            },
        };
        let needs_slice = is_built_in(&service) && core::is_headless(&service);
        let slices = if needs_slice { vec![self.slice(&service)?] } else { Vec::new() };
        fixed::write(&self.writer, Some(NAMESPACE), &format!("{}={BUILT_IN}", core::MANAGED_BY), &slices).await?;
        Ok(Next::Settled)
    }
}
