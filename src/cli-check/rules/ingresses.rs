//! The check of Ingresses: protections that are not applied, and TLS keys that any node can get.

use phalanx_api::ingress::{APPROVAL_LABEL, REMEDY, explain, own_class, unmet};
use phalanx_cli_base::text::{list_at, name, str_at};

use super::{Found, quoted};
use crate::Severity::{Low, Medium};
use crate::facts::Facts;

pub fn ingresses(facts: &Facts, found: &mut Found) {
    let Some(ingresses) = found.read(&facts.ingresses).filter(|all| !all.is_empty()) else { return };
    let Some(classes) = found.read(&facts.ingress_classes) else { return };
    let services = found.read(&facts.services).unwrap_or_default();

    for ingress in ingresses {
        if let Some(why) = explain(&unmet(ingress, classes, services)) {
            let object = format!("{}/{}", str_at(ingress, "/metadata/namespace"), name(ingress));
            found.add(Medium, &object, format!("the Ingress {object} is closed: {why}"), REMEDY);
        }
    }

    let with_keys = ingresses.iter().filter(|ingress| !list_at(ingress, "/spec/tls").is_empty());
    let in_use = with_keys.filter_map(|ingress| own_class(ingress, classes));
    for class in in_use.filter(|class| class["metadata"]["labels"][APPROVAL_LABEL].is_null()).map(name) {
        let message = format!("any node that joins gets the TLS keys of all Ingresses of the class {class}");
        let fix = format!(
            "run `phalanx label node NAME {APPROVAL_LABEL}=true` for each node that serves HTTPS, then \
             `phalanx label ingressclass {} {APPROVAL_LABEL}=true`",
            quoted(class)
        );
        found.add(Low, &format!("ingressclass/{class}"), message, fix);
    }
}
