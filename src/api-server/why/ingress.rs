//! Explains why an Ingress does not work: no controller serves it, it is closed, its certificate is missing, or a
//! backend Service does not exist, lacks the port, or has no ready endpoints.
//!
//! Pure. The controller reports problems in events. Each applies until the controller reports it resolved or the
//! Ingress's status contradicts it.

use phalanx_api::ingress::hosts::Withheld;
use phalanx_api::ingress::settings::CLASS;
use phalanx_api::ingress::{
    CLASS_ANNOTATION, COMPLETION, CONTROLLER as OWN_CONTROLLER, INCOMPLETE, REMEDY, class_name, explain, own_class,
    unmet, unmet_by_backends,
};
use serde_json::Value;

use crate::facts::{Facts, Finding, Role, argument, flag};
use crate::text::{because, list_at, listed, name, namespace, scalar, str_at};
use crate::{acme, events, network, node, webhook};

/// The event reason when no node serves the Ingress.
const NOT_SERVED: &str = "NotServed";

/// The built-in controller's events: the reason for a problem, the reason for its resolution, the finding, and the
/// advice.
const COMPLAINTS: [(&str, &str, &str, &str); 5] = [
    (INCOMPLETE[0], INCOMPLETE[1], "A protection refuses requests", COMPLETION),
    (NOT_SERVED, "Served", "No node serves it", ""),
    (
        "BadCertificate",
        "GoodCertificate",
        "It has no usable certificate",
        "put the certificate and key in that Secret, or use another Secret",
    ),
    (
        "BadPublicAddress",
        "GoodPublicAddress",
        "No server can hold the public address, so it has only the addresses of the nodes",
        "correct the annotation phalanx.dev/public-address of the IngressClass phalanx; `phalanx status` lists all servers",
    ),
    (
        "BadAnnotation",
        "GoodAnnotation",
        "An annotation is not applied as written",
        "correct the annotation, or use a controller that supports it",
    ),
];

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    let mut found: Vec<Finding> = closed(object, facts).into_iter().collect();
    let withheld = Withheld::of_object(object).explain_hosts(namespace(object));
    found
        .extend(withheld.map(|(problem, remedy)| Finding::new(because("A host is taken", &problem)).helped_by(remedy)));
    found.extend(closed_by_neighbor(object, facts));
    found.extend(unserved(object, facts));
    found.extend(acme::findings(object, facts));
    found.extend(COMPLAINTS.iter().filter_map(|complaint| complained(object, facts, complaint)));
    let rules = list_at(object, "/spec/rules").iter();
    let paths = rules.flat_map(|rule| list_at(rule, "/http/paths").iter().map(move |path| (rule, path)));
    found.extend(paths.filter_map(|(rule, path)| {
        let from = format!("{}{}", str_at(rule, "/host"), str_at(path, "/path"));
        finding(&format!("Its route {from}"), &path["backend"]["service"], facts)
    }));
    found.extend(finding("Its default backend", &object["spec"]["defaultBackend"]["service"], facts));
    found.extend(network::of_ingress(object, facts));
    found
}

/// Whether a controller has published an address.
pub fn has_address(object: &Value) -> bool {
    !list_at(object, "/status/loadBalancer/ingress").is_empty()
}

/// Returns a finding if the Ingress asks for a protection that the built-in controller does not apply.
fn closed(object: &Value, facts: &Facts) -> Option<Finding> {
    const CLOSED: &str = "It is closed";
    let services = facts.others("Service").unwrap_or_default();
    let Some(classes) = facts.others("IngressClass") else {
        return complained(object, facts, &("UnsupportedProtection", "Reopened", CLOSED, REMEDY)).or_else(|| {
            let why = explain(&unmet_by_backends(object, services))?;
            Some(Finding::new(because("If the built-in controller serves it, it is closed", &why)).helped_by(REMEDY))
        });
    };

    let why = explain(&unmet(object, classes, services))?;
    Some(Finding::new(because(CLOSED, &why)).helped_by(REMEDY))
}

/// Returns a finding if another Ingress of the namespace closes a host or a path of this one.
fn closed_by_neighbor(object: &Value, facts: &Facts) -> Option<Finding> {
    let classes = facts.others("IngressClass")?;
    own_class(object, classes)?;

    let mut neighbors =
        facts.others("Ingress")?.iter().filter(|other| name(other) != name(object) && overlaps(object, other, true));
    let neighbor = neighbors
        .find(|other| unmet(other, classes, &[]).iter().any(|unmet| overlaps(object, other, unmet.is_host_wide)))?;
    let neighbor = name(neighbor);
    let finding = Finding::new(format!("The routes that it shares with the closed Ingress {neighbor} answer 503."));
    Some(finding.helped_by(format!("run `phalanx why ingress/{neighbor}{}`", flag(object))))
}

/// Whether two Ingresses have a host in common and, unless `any_path` is set, a path of it.
fn overlaps(one: &Value, other: &Value, any_path: bool) -> bool {
    let has_path = |rule: &Value, path: &Value| {
        list_at(rule, "/http/paths")
            .iter()
            .any(|own| own["path"] == path["path"] && own["pathType"] == path["pathType"])
    };
    list_at(one, "/spec/rules").iter().any(|rule| {
        let mut same_host = list_at(other, "/spec/rules").iter().filter(|theirs| theirs["host"] == rule["host"]);
        same_host.any(|theirs| any_path || list_at(rule, "/http/paths").iter().any(|path| has_path(theirs, path)))
    })
}

/// Returns a finding if no controller appears to serve the Ingress.
fn unserved(object: &Value, facts: &Facts) -> Option<Finding> {
    // Without the classes, nothing can be concluded.
    let classes = facts.others("IngressClass")?;
    if has_address(object) && !is_abandoned(object, classes) {
        return None;
    }
    let known: Vec<&str> = classes.iter().map(name).collect();
    let others = if known.is_empty() { String::new() } else { format!(" (available: {})", listed(&known)) };
    let old = object["metadata"]["annotations"][CLASS_ANNOTATION].as_str().unwrap_or_default();
    let class = object["spec"]["ingressClassName"].as_str().unwrap_or(old);
    if class.is_empty() {
        let finding = Finding::new("No known controller serves it: it specifies no IngressClass.");
        return Some(finding.helped_by(format!("set ingressClassName{others}")));
    }
    let Some(class) = classes.iter().find(|known| name(known) == class) else {
        let finding = Finding::new(format!("No known controller serves it: there is no IngressClass {class}."));
        return Some(finding.helped_by(format!("create that IngressClass and its controller, or use another{others}")));
    };
    if COMPLAINTS.iter().any(|complaint| complained(object, facts, complaint).is_some()) {
        return None;
    }
    let (class, controller) = (name(class), str_at(class, "/spec/controller"));
    let finding = Finding::new(format!(
        "It has no address yet: {controller}, which serves the IngressClass {class}, has not published one."
    ));
    Some(finding.helped_by(match controller {
        OWN_CONTROLLER => "check that a ready node runs without --ingress-ports off",
        _ => "check that this controller is running, or use another IngressClass",
    }))
}

/// Whether the address is only what the built-in controller left when the class changed to one that does not exist.
/// Unlike other controllers, it records no field manager for the status.
fn is_abandoned(object: &Value, classes: &[Value]) -> bool {
    let edits = list_at(object, "/metadata/managedFields");
    let is_own_address = !edits.is_empty() && edits.iter().all(|edit| edit["subresource"] != "status");

    is_own_address && classes.iter().all(|class| class_name(object) != Some(name(class)))
}

/// Returns a finding if the controller has reported this problem and not its resolution.
fn complained(object: &Value, facts: &Facts, complaint: &(&str, &str, &str, &str)) -> Option<Finding> {
    let (wrong, over, what, help) = *complaint;
    // The controller removes the addresses before it reports this problem. With an address present, the event is stale,
    // even if no resolution was recorded.
    if wrong == NOT_SERVED && has_address(object) {
        return None;
    }
    let is_about = |event: &&Value| [wrong, over].contains(&str_at(event, "/reason"));
    let last = facts.events_of(object).filter(is_about).last().filter(|last| last["reason"] == wrong)?;
    if acme::explains(object, str_at(last, "/message"), facts) {
        return None;
    }

    let finding = Finding::new(because(what, str_at(last, "/message")));
    let finding = match wrong {
        NOT_SERVED => {
            let mut nodes = facts.others(network::NODES).unwrap_or_default().iter();
            let node = nodes.find(|node| node::closed_ingress(node).is_some());
            finding.helped_by(node::other_ingress_ports(node)).with_role(Role::SharedCause)
        }
        _ => finding.helped_by(help),
    };
    Some(finding.by([events::describe(last, facts.now)]))
}

fn finding(what: &str, backend: &Value, facts: &Facts) -> Option<Finding> {
    // Without the Services, nothing can be concluded.
    let services = facts.others("Service")?;
    let wanted = backend["name"].as_str()?;
    let Some(service) = services.iter().find(|service| name(service) == wanted) else {
        let finding = Finding::new(format!("{what} does not work: there is no Service {wanted}."));
        return Some(finding.helped_by("create that Service, or correct the name"));
    };
    if service["spec"]["type"] == "ExternalName" && is_built_in(&facts.object, facts) {
        let finding = Finding::new(format!("{what} does not work: the Service {wanted} has the type ExternalName."));
        return Some(finding.helped_by("give it no type and no selector, and an EndpointSlice with the addresses"));
    }
    let port = &backend["port"];
    let ports = list_at(service, "/spec/ports");
    let is_it = |own: &Value| match port["number"].as_i64() {
        Some(number) => own["port"] == number,
        None => own["name"] == port["name"],
    };
    if ports.iter().any(is_it) {
        return unanswered(what, service, facts);
    }
    let port = scalar(if port["number"].is_null() { &port["name"] } else { &port["number"] });
    let known: Vec<String> = ports.iter().map(|own| scalar(&own["port"])).collect();
    let finding = Finding::new(format!("{what} does not work: the Service {wanted} has no port {port}."));
    Some(match known.is_empty() {
        true => finding,
        false => finding.helped_by(format!("correct the port; that Service has {}", listed(&known))),
    })
}

/// Whether the built-in controller serves the Ingress. Few users may read the classes.
pub fn is_built_in(ingress: &Value, facts: &Facts) -> bool {
    match facts.others("IngressClass") {
        Some(classes) => own_class(ingress, classes).is_some(),
        None => class_name(ingress) == Some(CLASS),
    }
}

/// Returns a finding if the Service exists but has no ready endpoints.
fn unanswered(what: &str, service: &Value, facts: &Facts) -> Option<Finding> {
    let slices = facts.others("EndpointSlice")?;
    let (within, service_name) = (namespace(service), name(service));
    if service["spec"]["type"] == "ExternalName" || slices.iter().any(|of| webhook::serves(of, within, service_name)) {
        return None;
    }
    let finding =
        Finding::new(format!("{what} does not work: there are no ready endpoints for the Service {service_name}."));
    Some(finding.helped_by(format!("run `phalanx why {}`", argument(service))).with_role(Role::Effect))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn facts(class: &str, address: Value, reasons: &[&str]) -> Facts {
        let object = json!({
            "kind": "Ingress", "metadata": {"name": "shop"}, "spec": {"ingressClassName": class},
            "status": {"loadBalancer": {"ingress": address}},
        });
        let whom = json!({"kind": "Ingress", "name": "shop"});
        let events = reasons.iter().map(|of| json!({"reason": of, "message": "m", "involvedObject": whom})).collect();
        let of = |name: &str| json!({"metadata": {"name": name}, "spec": {"controller": format!("{name}.example/x")}});
        let others = [("IngressClass", vec![of("phalanx"), of("other")])].into();
        Facts { object, events, others, ..Facts::default() }
    }

    fn said(facts: &Facts) -> String {
        findings(&facts.object, facts).iter().map(Finding::says).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn unserved_ingress_names_the_expected_controller() {
        let other = said(&facts("other", json!([]), &[]));
        assert!(
            other.starts_with("It has no address yet: other.example/x, which serves the IngressClass other"),
            "{other}"
        );
        let none = said(&facts("", json!([]), &[]));
        let expected = "No known controller serves it: it specifies no IngressClass. What would help: set ingressClassName (available: phalanx and other).";
        assert_eq!(none, expected);
        assert_eq!(said(&facts("gone", json!([{"ip": "192.0.2.1"}]), &[])), "");
    }

    #[test]
    fn an_address_from_before_a_change_of_class_hides_nothing() {
        let said_after = |class: &str, edit: Value| {
            let mut facts = facts(class, json!([{"ip": "192.0.2.1"}]), &[]);
            facts.object["metadata"]["managedFields"] = json!([edit]);
            said(&facts)
        };

        assert!(said_after("gone", json!({})).contains("there is no IngressClass gone"));
        assert_eq!(said_after("gone", json!({"subresource": "status"})), "");
        assert_eq!(said_after("phalanx", json!({})), "");
    }

    #[test]
    fn warning_applies_until_resolved() {
        let wrong = said(&facts("phalanx", json!([]), &["GoodCertificate", "BadCertificate"]));
        assert!(wrong.starts_with("It has no usable certificate: m.") && !wrong.contains('\n'), "{wrong}");
        let address = json!([{"ip": "192.0.2.1"}]);
        assert_eq!(said(&facts("phalanx", address.clone(), &["BadCertificate", "GoodCertificate"])), "");

        let unserved = said(&facts("phalanx", json!([]), &["Served", "NotServed"]));
        assert!(unserved.starts_with("No node serves it: m."), "{unserved}");
        assert_eq!(said(&facts("phalanx", address, &["NotServed"])), "", "it says itself where it is served by now");
    }

    #[test]
    fn a_user_who_may_not_read_classes_learns_that_a_service_closes_the_route() {
        let ingress = serde_json::json!({"spec": {"defaultBackend": {"service": {"name": "web"}}}});
        let service = serde_json::json!({"metadata": {"name": "web", "annotations": {"konghq.com/plugins": "auth"}}});
        let facts = Facts { others: [("Service", vec![service])].into(), ..Facts::default() };

        assert!(closed(&ingress, &facts).unwrap().says().contains("konghq.com/plugins of the Service web"));
    }
}
