//! The check of Ingresses: protections that are not applied, and TLS keys that any node can get.

use phalanx_api::ingress::{APPROVAL_LABEL, COMPLETION, INCOMPLETE, REMEDY, explain, own_class, protections, unmet};
use phalanx_cli_base::text::{list_at, name, str_at};
use serde_json::Value;

use super::{Found, quoted};
use crate::Severity::{Low, Medium};
use crate::facts::Facts;

pub fn ingresses(facts: &Facts, found: &mut Found) {
    let Some(ingresses) = found.read(&facts.ingresses).filter(|all| !all.is_empty()) else { return };
    let Some(classes) = found.read(&facts.ingress_classes) else { return };
    let services = found.read(&facts.services).unwrap_or_default();

    for ingress in ingresses {
        let object = format!("{}/{}", str_at(ingress, "/metadata/namespace"), name(ingress));
        if let Some(why) = explain(&unmet(ingress, classes, services)) {
            found.add(Medium, &object, format!("the Ingress {object} is closed: {why}"), REMEDY);
        } else if !protections(ingress).0.requirements().is_empty()
            && own_class(ingress, classes).is_some()
            && let Some(why) = found.read(&facts.ingress_events).and_then(|events| lack(ingress, events))
        {
            found.add(Medium, &object, format!("the Ingress {object} refuses requests: {why}"), COMPLETION);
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

/// What a protection lacks, as its controller last reported it. This command never reads the content of a Secret.
fn lack<'a>(ingress: &Value, events: &'a [Value]) -> Option<&'a str> {
    let own = events.iter().filter(|event| event["involvedObject"]["uid"] == ingress["metadata"]["uid"]);
    let reports = own.filter(|event| INCOMPLETE.contains(&str_at(event, "/reason")));
    let last = reports.max_by_key(|event| str_at(event, "/lastTimestamp"))?;
    (last["reason"] == INCOMPLETE[0]).then(|| str_at(last, "/message"))
}
