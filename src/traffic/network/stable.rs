//! Recognizes the Service that gives a Compose service its stable address. Pure.
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointPort;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::meta::COMPOSE_PROJECT;

use crate::ports::ALL_PORTS;

pub(crate) const SERVICE: &str = "phalanx.dev/compose-service";

/// Whether `service` is the stable address of the Compose service to which a pod or a Service belongs.
pub fn is_address_of(service: &Service, member: &ObjectMeta) -> bool {
    let all_ports = service.metadata.annotations.as_ref().and_then(|all| all.get(ALL_PORTS));

    all_ports.is_some_and(|value| value == "true")
        && owner(member).is_some()
        && owner(member) == owner(&service.metadata)
}

/// Whether this is the port that a stable address lists only because it must. Nothing listens there.
pub fn is_placeholder(port: &EndpointPort) -> bool {
    port.port == Some(1) && port.name.as_deref() == Some("any")
}

/// The project and the service of an object.
fn owner(object: &ObjectMeta) -> Option<(&String, &String)> {
    let labels = object.labels.as_ref()?;
    labels.get(COMPOSE_PROJECT).zip(labels.get(SERVICE))
}
