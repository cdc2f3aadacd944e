//! Warns about an Ingress whose hosts are withheld, that the built-in controller closes, whose annotations it ignores or
//! whose protections lack an object, and about a class that closes its Ingresses.
//!
//! The object is stored anyway. If it were rejected, its requests would go to an open route of the same host.

use k8s_openapi::api::networking::v1::Ingress;

use crate::Registry;
use phalanx_api::ingress::hosts::Withheld;
use phalanx_api::ingress::{self, CONTROLLER, REMEDY, Requirement, Unmet};
use phalanx_api::{Kind, Object, Status, meta, typed_of};
use phalanx_store::Consistency;

pub(super) const GROUP: &str = "networking.k8s.io";

pub(super) async fn warn(registry: &Registry, kind: &Kind, namespace: &str, object: &Object) -> Result<(), Status> {
    let name = meta::name(object);
    let spec = &object["spec"];
    let unmet = match kind.kind.as_str() {
        "Ingress" => unmet(registry, namespace, object).await?,
        "IngressClass" if spec["controller"] == CONTROLLER && spec["parameters"].is_object() => {
            vec![Unmet::class_parameters(name)]
        }
        _ => return Ok(()),
    };

    if let Some(why) = ingress::explain(&unmet) {
        registry.warn(format!("{} {name} is closed: {why}; {REMEDY}", kind.kind));
    }
    Ok(())
}

async fn unmet(registry: &Registry, namespace: &str, object: &Object) -> Result<Vec<Unmet>, Status> {
    let Some(class_kind) = registry.kinds.by_kind(GROUP, "v1", "IngressClass") else { return Ok(Vec::new()) };
    let Some(service_kind) = registry.kinds.by_kind("", "v1", "Service") else { return Ok(Vec::new()) };
    let classes = registry.consult_all(class_kind, None).await?;

    if ingress::own_class(object, &classes).is_some() {
        let name = meta::name(object);
        if let Some((problem, remedy)) = Withheld::of_object(object).explain_hosts(namespace) {
            registry.warn(format!("Ingress {name}: {problem}; {remedy}"));
        }
        for warning in typed_of::<Ingress>(object).as_ref().map(registry.ingress_warnings).unwrap_or_default() {
            registry.warn(format!("Ingress {name}: {warning}"));
        }
        for requirement in ingress::protections(object).0.requirements() {
            if !exists(registry, namespace, object, requirement).await? {
                registry.warn(format!("Ingress {name} refuses requests for now: {}", requirement.missing()));
            }
        }
    }

    let mut services = Vec::new();
    for name in ingress::backends(object) {
        let service = registry.consult(service_kind, Some(namespace), name).await?;
        services.extend(service.as_deref().cloned());
    }
    Ok(ingress::unmet(object, &classes, &services))
}

async fn exists(registry: &Registry, own: &str, object: &Object, requirement: Requirement<'_>) -> Result<bool, Status> {
    let (kind, namespace, name) = match requirement {
        Requirement::Secret(name) => ("Secret", own, name),
        Requirement::Service { namespace, name } => ("Service", namespace, name),
        Requirement::Host(host) => {
            let Some(kind) = registry.kinds.by_kind(GROUP, "v1", "Ingress") else { return Ok(true) };
            return Ok(ingress::has_host(object, host) || registry.is_host_named(kind, host).await?);
        }
    };

    let Some(kind) = registry.kinds.by_kind("", "v1", kind) else { return Ok(true) };
    Ok(registry.key_value(kind, Some(namespace), name, Consistency::Local).await?.is_some())
}
