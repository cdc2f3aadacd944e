//! Explains why a Service is unreachable: a misspelled name, no ready endpoints, a wrong port, or a NetworkPolicy.
//!
//! Pure. As in Kubernetes, a pod selected by any ingress NetworkPolicy accepts only connections that one of those
//! policies allows.

pub mod from_ingress;

use std::net::Ipv4Addr;

use phalanx_api::{LabelSelector, meta};
use serde_json::Value;

use crate::events;
use crate::facts::{Facts, Finding, Role, argument, is_ready, named};
use crate::text::{self, because, int_at, list_at, listed, scalar, str_at};

/// The `loadBalancerClass` of the built-in load balancer.
const OWN_CLASS: &str = "phalanx.dev/load-balancer";
/// The key in [`Facts::others`] of the workloads whose pods a Service would select.
pub const WORKLOADS: &str = "SelectedWorkload";
/// Marks a Service that forwards every port, and lists one only because it must.
const ALL_PORTS: &str = "phalanx.dev/all-ports";
/// Name suggestions tolerate one typo for this many letters.
const LETTERS_PER_MISTAKE: usize = 3;

/// For a Service that does not exist, suggests one with the same or a similar name, if there is any.
pub fn absent(facts: &Facts) -> Option<Finding> {
    let (name, namespace) = (text::name(&facts.object), text::namespace(&facts.object));
    let all = facts.others("Service").filter(|_| facts.object["kind"] == "Service")?;
    let missing = format!("There is no Service {name} in the namespace {namespace}");
    let same = all.iter().filter(|service| text::name(service) == name);
    let elsewhere: Vec<&str> = same.map(text::namespace).collect();
    if let Some(first) = elsewhere.first() {
        let finding = Finding::new(format!("{missing}, but there is one in {}.", listed(&elsewhere)));
        return Some(finding.helped_by(format!("use the name {name}.{first}, or create it in {namespace}")));
    }
    let beside = all.iter().filter(|service| text::namespace(service) == namespace).map(text::name);
    let (mistakes, meant) = beside.map(|other| (mistakes(name, other), other)).min()?;
    let is_meant = mistakes * LETTERS_PER_MISTAKE <= name.chars().count().max(meant.chars().count());
    is_meant.then(|| Finding::new(format!("{missing}.")).helped_by(format!("use the name {meant}, or create it")))
}

/// The edit distance between two strings, counting substitutions, insertions, deletions and adjacent transpositions.
fn mistakes(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    // The distances from the current prefix of `one` to each prefix of `other`, and the same for the previous prefix.
    let mut row: Vec<usize> = (0..=other.len()).collect();
    let (mut row_before, mut letter_before) = (Vec::<usize>::new(), None);
    for (at, letter) in one.chars().enumerate() {
        let mut next = vec![at + 1];
        for (place, wanted) in other.iter().enumerate() {
            let changed = row[place] + usize::from(letter != *wanted);
            let mut least = changed.min(row[place + 1] + 1).min(next[place] + 1);
            if place > 0 && letter_before == Some(*wanted) && letter == other[place - 1] {
                least = least.min(row_before[place - 1] + 1);
            }
            next.push(least);
        }
        row_before = std::mem::replace(&mut row, next);
        letter_before = Some(letter);
    }
    row[other.len()]
}

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    // The built-in `kube-dns` needs no endpoints: each node answers at its address.
    let proxy = &object["metadata"]["labels"]["service.kubernetes.io/service-proxy-name"];
    if proxy == "dns.phalanx.dev" {
        return Vec::new();
    }
    if object["spec"]["type"] == "ExternalName" {
        return alias(str_at(object, "/spec/externalName")).into_iter().collect();
    }
    let selector = text::pairs(&object["spec"]["selector"], "=").join(",");
    let mut found = Vec::new();
    if selector.is_empty() {
        found.extend(unselected(facts));
    } else if let Some([workload, ..]) = facts.others(WORKLOADS) {
        let why = if workload["spec"]["replicas"] == 0 { "is scaled to zero" } else { "has no pods" };
        let finding = Finding::new(format!("It has no ready endpoints: {} {why}.", named(workload)));
        found.push(finding.helped_by(format!("run `phalanx why {}`", argument(workload))).with_role(Role::Effect));
    } else if facts.pods.is_empty() {
        let finding = Finding::new(format!("It has no ready endpoints: no pod has the labels {selector}."));
        found.push(finding.helped_by("correct its selector or the pod labels"));
    } else {
        found.extend(unready(object, facts).map(|finding| finding.with_role(Role::Effect)));
        for port in list_at(object, "/spec/ports").iter().filter(|_| forwards_ports(object)) {
            found.extend(misnamed(port, facts).or_else(|| closed(port, facts)));
        }
    }
    found.extend(outside(object, facts));
    found.extend(withheld(object, facts));
    found
}

/// Whether the nodes forward the Service's listed ports. Clients of a headless one connect directly, on any port.
pub fn forwards_ports(service: &Value) -> bool {
    service["spec"]["clusterIP"] != "None"
        && service["spec"]["type"] != "ExternalName"
        && meta::annotation(service, ALL_PORTS) != Some("true")
}

/// Whether a Service only gives its pods a name, as for a Compose service.
pub fn is_name(service: &Value) -> bool {
    service["spec"]["clusterIP"] == "None" && list_at(service, "/spec/ports").is_empty()
}

/// Whether a Service selects a pod, or the pods of a template.
pub fn selects(service: &Value, pod: &Value) -> bool {
    let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value))
}

/// Returns a finding if a node has reported that it does not serve one of the Service's addresses.
fn withheld(object: &Value, facts: &Facts) -> Option<Finding> {
    let event = facts.events_of(object).filter(|event| event["reason"] == "NotServed").last()?;
    let finding = Finding::new(because("The nodes restrict it", str_at(event, "/message")));
    crate::symptoms::is_current(event, object, facts).then(|| finding.by([events::describe(event, facts.now)]))
}

/// Returns a finding if the target of an ExternalName Service cannot be a complete DNS name.
fn alias(target: &str) -> Option<Finding> {
    let target = target.trim_end_matches('.');
    let unresolved = |why: &str| Finding::new(format!("Its name does not resolve: its externalName {target} {why}."));
    if target.parse::<Ipv4Addr>().is_ok() {
        let finding = unresolved("is an IP address, but is looked up as a name");
        return Some(finding.helped_by("use a Service without a selector, and an EndpointSlice with that address"));
    }
    target.ends_with(".svc").then(|| {
        unresolved("lacks the cluster domain")
            .helped_by(format!("append the cluster's domain, which by default gives {target}.cluster.local"))
    })
}

/// A sentence that names the NetworkPolicies restricting access, if there are any.
pub fn well(facts: &Facts) -> Option<String> {
    let policies = isolating(facts);
    let lets_all =
        |policy: &&Value| list_at(policy, "/spec/ingress").iter().any(|rule| list_at(rule, "/from").is_empty());
    if policies.is_empty() || policies.iter().any(lets_all) {
        return None;
    }
    Some(format!("It accepts only connections that {}.", letting(&policies)))
}

/// Returns a finding if a Service without a selector has no endpoints.
fn unselected(facts: &Facts) -> Option<Finding> {
    let slices = facts.others("EndpointSlice")?;
    let is_empty = slices.iter().all(|slice| list_at(slice, "/endpoints").is_empty());
    is_empty.then(|| {
        Finding::new("It has no ready endpoints: it has no selector, and no EndpointSlice lists any.")
            .helped_by("add a selector, or create an EndpointSlice for it")
    })
}

fn unready(object: &Value, facts: &Facts) -> Option<Finding> {
    if object["spec"]["publishNotReadyAddresses"] == true || facts.pods.iter().any(is_ready) {
        return None;
    }
    Some(Finding::new(match facts.pods.len() {
        1 => "It has no ready endpoints: its only pod is not ready.".to_owned(),
        pods => format!("It has no ready endpoints: none of its {pods} pods is ready."),
    }))
}

/// The ports that a pod's containers declare.
pub fn ports_of(pod: &Value) -> impl Iterator<Item = &Value> {
    let stays = list_at(pod, "/spec/initContainers").iter().filter(|container| container["restartPolicy"] == "Always");
    list_at(pod, "/spec/containers").iter().chain(stays).flat_map(|container| list_at(container, "/ports"))
}

fn protocol(port: &Value) -> &str {
    Some(str_at(port, "/protocol")).filter(|protocol| !protocol.is_empty()).unwrap_or("TCP")
}

/// The target of a Service port, as a number or a name.
fn target(port: &Value) -> &Value {
    let target = &port["targetPort"];
    if target.is_null() { &port["port"] } else { target }
}

/// Resolves the target of a Service port to a number in one pod.
pub fn number_in(pod: &Value, port: &Value) -> Option<i64> {
    let target = target(port);
    let mut named = ports_of(pod).filter(|own| own["name"] == *target && protocol(own) == protocol(port));
    target.as_i64().or_else(|| named.next()?["containerPort"].as_i64())
}

/// Returns a finding if no container declares the target port.
fn misnamed(port: &Value, facts: &Facts) -> Option<Finding> {
    // Where the pods really listen matters more.
    let mut observed = facts.observed.targets().into_iter().filter(|target| target.port == port);
    if observed.any(|target| target.is_open() == Some(true) || target.sockets().next().is_some()) {
        return None;
    }

    let target = target(port);
    let mut known: Vec<String> = facts
        .pods
        .iter()
        .flat_map(ports_of)
        .filter(|own| protocol(own) == protocol(port))
        .map(|own| scalar(if target.is_string() { &own["name"] } else { &own["containerPort"] }))
        .filter(|own| own != text::NONE)
        .collect();
    known.sort();
    known.dedup();
    let (port, target) = (int_at(port, "/port"), scalar(target));
    if known.contains(&target) {
        return None;
    }
    let is_number = target.parse::<u16>().is_ok();
    Some(match (is_number, known.is_empty()) {
        // Containers do not have to declare the ports that they listen on.
        (true, true) => return None,
        (true, false) => Finding::new(format!(
            "Its port {port} targets port {target} of its pods, which declare only {}: connections fail unless they also listen on the target port.",
            listed(&known)
        ))
        .helped_by("correct its targetPort"),
        (false, _) => {
            let finding = Finding::new(format!(
                "Its port {port} does not work: no container of its pods has a port named {target}."
            ));
            match known.is_empty() {
                true => finding.helped_by("set targetPort to a number, or name the container ports"),
                false => finding.helped_by(format!("correct its targetPort; the containers have {}", listed(&known))),
            }
        }
    })
}

/// The ingress policies that select any of the pods. Empty if the user may not read policies.
fn isolating(facts: &Facts) -> Vec<&Value> {
    let all = facts.others("NetworkPolicy").unwrap_or_default().iter();
    all.filter(|policy| facts.pods.iter().any(|pod| isolates(policy, pod))).collect()
}

fn isolates(policy: &Value, pod: &Value) -> bool {
    let types = list_at(policy, "/spec/policyTypes");
    (types.is_empty() || types.iter().any(|of| of == "Ingress"))
        && pod["spec"]["hostNetwork"] != true
        && LabelSelector::from_object(&policy["spec"]["podSelector"]).is_ok_and(|of| of.matches(meta::labels(pod)))
}

/// Returns a finding if NetworkPolicies block all connections to the port in every pod.
fn closed(port: &Value, facts: &Facts) -> Option<Finding> {
    let policies = isolating(facts);
    let is_closed = |pod: &Value| {
        let Some(number) = number_in(pod, port) else { return false };
        let mut own = policies.iter().filter(|policy| isolates(policy, pod)).peekable();
        let is_isolated = own.peek().is_some();
        is_isolated && !own.any(|policy| allows(policy, pod, number, protocol(port)))
    };
    if policies.is_empty() || !facts.pods.iter().all(is_closed) {
        return None;
    }
    let port = int_at(port, "/port");
    Some(
        Finding::new(format!("No pod can connect to its port {port}: {} no traffic to it.", letting(&policies)))
            .helped_by("allow the port in a NetworkPolicy for these pods"),
    )
}

/// The start of a clause, such as `the NetworkPolicy db allows`.
fn letting(policies: &[&Value]) -> String {
    let names: Vec<&str> = policies.iter().map(|policy| text::name(policy)).collect();
    match names.as_slice() {
        [one] => format!("the NetworkPolicy {one} allows"),
        all => format!("the NetworkPolicies {} allow", listed(all)),
    }
}

fn allows(policy: &Value, pod: &Value, number: i64, of: &str) -> bool {
    list_at(policy, "/spec/ingress").iter().any(|rule| {
        let ports = list_at(rule, "/ports");
        ports.is_empty() || ports.iter().any(|port| is_meant(port, pod, number, of))
    })
}

/// Whether a port in a policy rule matches this port number and protocol.
fn is_meant(port: &Value, pod: &Value, number: i64, of: &str) -> bool {
    let first = &port["port"];
    protocol(port) == of
        && match first.as_i64() {
            Some(first) => (first..=port["endPort"].as_i64().unwrap_or(first)).contains(&number),
            None if first.is_null() => true,
            None => ports_of(pod).any(|own| own["name"] == *first && own["containerPort"] == number),
        }
}

/// Returns a finding if the Service has no external address yet.
fn outside(object: &Value, facts: &Facts) -> Option<Finding> {
    if object["spec"]["type"] != "LoadBalancer" || !list_at(object, "/status/loadBalancer/ingress").is_empty() {
        return None;
    }
    let warning = facts.events_of(object).filter(|event| event["type"] == "Warning").last();
    let why = warning.map_or("", |event| str_at(event, "/message"));
    let finding = Finding::new(because("It has no external address yet", why));
    let finding = match str_at(object, "/spec/loadBalancerClass") {
        "" | OWN_CLASS => finding,
        // It uses the nodes' addresses.
        phalanx_api::service::ON_NODES_CLASS => return None,
        class => finding.helped_by(format!(
            "check that the controller for the loadBalancerClass {class} is running, or recreate it without that class"
        )),
    };
    Some(finding.by(warning.map(|event| events::describe(event, facts.now))))
}
