//! Withholds the hosts and logins of other namespaces from an Ingress. Warns about that, about an Ingress that the built-in
//! controller closes, whose annotations it ignores or whose protections lack an object, and about a class that closes its
//! Ingresses.
//!
//! The object is stored anyway. If it were rejected, its requests would go to an open route of the same host.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use crate::Registry;
use phalanx_api::ingress::hosts::{
    Claims, Consents, Owners, RECORD, RECORD_NAMESPACE, SHARE_HOSTS, SHARE_LOGIN, WITHHELD, Withheld,
};
use phalanx_api::ingress::{self, CONTROLLER, REMEDY, Requirement, Unmet};
use phalanx_api::own_keys::Writer;
use phalanx_api::{Kind, Object, Status, meta, typed_of};
use phalanx_store::Consistency;

pub(super) const GROUP: &str = "networking.k8s.io";

impl Registry {
    /// Marks what a user's Ingress may not have, so that it is never served. The controller of hosts does the rest.
    pub(crate) async fn withhold(&self, kind: &Kind, by_user: bool, object: &mut Object) -> Result<(), Status> {
        if !kind.is(GROUP, "Ingress") || self.writer(by_user) == Writer::Cluster {
            return Ok(());
        }

        if let Some(text) = Box::pin(withheld(self, kind, object)).await?.and_then(|withheld| withheld.text()) {
            meta::child_mut(&mut object["metadata"], "annotations").insert(WITHHELD.to_owned(), text.into());
        } else if meta::annotation(object, WITHHELD).is_some() {
            meta::child_mut(&mut object["metadata"], "annotations").remove(WITHHELD);
        }
        Ok(())
    }
}

/// Returns `None` for an Ingress of another controller.
async fn withheld(registry: &Registry, kind: &Kind, object: &Object) -> Result<Option<Withheld>, Status> {
    let kinds = [(GROUP, "IngressClass"), ("", "ConfigMap"), ("", "Service")];
    let [Some(classes), Some(maps), Some(services)] =
        kinds.map(|(group, kind)| registry.kinds.by_kind(group, "v1", kind))
    else {
        return Ok(None);
    };
    if ingress::own_class(object, &registry.consult_all(classes, None).await?).is_none() {
        return Ok(None);
    }

    let claims_of = |object: &Object| {
        let ingress = typed_of::<Ingress>(object).map_err(|error| Status::bad_request(error.to_string()))?;
        Ok::<_, Status>(Claims::of(&ingress, true))
    };
    let claims = claims_of(object)?;
    // Until a leader of this version has made the record, hosts are shared.
    let Some(record) = registry.consult(maps, Some(RECORD_NAMESPACE), RECORD).await? else {
        return Ok(Some(claims.withheld));
    };
    let data = record["data"].as_object().into_iter().flatten();
    let owners = Owners::parse(data.map(|(key, value)| (key.as_str(), Value::as_str(value).unwrap_or_default())));

    let mut consents = Consents::default();
    let others: BTreeSet<&str> = claims.hosts.iter().filter_map(|host| owners.owner(host)).collect();
    for owner in others.into_iter().filter(|owner| *owner != claims.namespace) {
        let theirs = registry.consult_all(kind, Some(owner)).await?;
        for sharing in theirs.iter().filter(|ingress| meta::annotation(ingress, SHARE_HOSTS).is_some()) {
            consents.add_ingress(&claims_of(sharing)?);
        }
    }
    if let Some(login) = &claims.login
        && let Some(service) = registry.consult(services, Some(&login.0), &login.1).await?
    {
        consents.add_service(login, meta::annotation(&service, SHARE_LOGIN).unwrap_or_default());
    }

    // Only the controller grants a host, because this replica of the record may be behind.
    let mut withheld = owners.withhold(&claims, &consents);
    withheld.hosts.extend(claims.withheld.hosts.intersection(&claims.hosts).cloned());
    Ok(Some(withheld))
}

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
            let others = registry.consult_all(kind, None).await?;
            return Ok(others.iter().chain([object]).any(|other| ingress::has_host(other, host)));
        }
    };

    let Some(kind) = registry.kinds.by_kind("", "v1", kind) else { return Ok(true) };
    Ok(registry.key_value(kind, Some(namespace), name, Consistency::Local).await?.is_some())
}
