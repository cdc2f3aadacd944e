//! Why a Service is not reached: it is called by a wrong name, nobody stands behind it, it names a wrong port, or a policy lets nobody in.
//!
//! Pure. Policies are Kubernetes' NetworkPolicies: who is selected by any that is about incoming connections takes those alone that one of
//! them allows.

use phalanx_api::{LabelSelector, meta};
use serde_json::Value;

use crate::events;
use crate::facts::{Facts, Finding, is_ready};
use crate::text::{self, because, int_at, list_at, listed, scalar, str_at};

/// Of so many letters of a name somebody may get one wrong.
const LETTERS_PER_MISTAKE: usize = 3;

/// Of a Service that there is not: which one may be meant. `None` where none is called like it.
pub fn absent(facts: &Facts) -> Option<Finding> {
    let (name, namespace) = (text::name(&facts.object), text::namespace(&facts.object));
    let all = facts.others("Service").filter(|_| facts.object["kind"] == "Service")?;
    let missing = format!("There is no Service {name} in the namespace {namespace}");
    let same = all.iter().filter(|service| text::name(service) == name);
    let elsewhere: Vec<&str> = same.map(text::namespace).collect();
    if let Some(first) = elsewhere.first() {
        let finding = Finding::new(format!("{missing}, but in {}.", listed(&elsewhere)));
        return Some(finding.helped_by(format!("call it {name}.{first}, or create it in {namespace}")));
    }
    let beside = all.iter().filter(|service| text::namespace(service) == namespace).map(text::name);
    let (mistakes, meant) = beside.map(|other| (mistakes(name, other), other)).min()?;
    let is_meant = mistakes * LETTERS_PER_MISTAKE <= name.chars().count().max(meant.chars().count());
    is_meant.then(|| Finding::new(format!("{missing}.")).helped_by(format!("call it {meant}, or create it")))
}

/// How many letters are to be changed, added, taken away or swapped with the next to make one text of the other.
fn mistakes(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    // The answer for the letters of `one` so far and each beginning of `other`, and the same a letter earlier.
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
    if object["spec"]["type"] == "ExternalName" {
        return Vec::new();
    }
    let selector = text::pairs(&object["spec"]["selector"], "=").join(",");
    let mut found = Vec::new();
    if selector.is_empty() {
        found.extend(unselected(facts));
    } else if facts.pods.is_empty() {
        let finding = Finding::new(format!("It leads nowhere: no pod has the labels {selector}."));
        found.push(finding.helped_by("correct its selector, or the labels of the pods"));
    } else {
        found.extend(unready(object, facts));
        // Whoever asks for one without an address of its own goes to the pods, and to any port.
        let is_headless = object["spec"]["clusterIP"] == "None";
        for port in list_at(object, "/spec/ports").iter().filter(|_| !is_headless) {
            found.extend(misnamed(port, facts).or_else(|| closed(port, facts)));
        }
    }
    found.extend(outside(object, facts));
    found
}

/// Whom it is for, where policies say so.
pub fn well(facts: &Facts) -> Option<String> {
    let policies = isolating(facts);
    let lets_all =
        |policy: &&Value| list_at(policy, "/spec/ingress").iter().any(|rule| list_at(rule, "/from").is_empty());
    if policies.is_empty() || policies.iter().any(lets_all) {
        return None;
    }
    Some(format!("Only those reach it whom {} in.", letting(&policies)))
}

/// It has no selector, and nobody has written down who stands behind it.
fn unselected(facts: &Facts) -> Option<Finding> {
    let slices = facts.others("EndpointSlice")?;
    let is_empty = slices.iter().all(|slice| list_at(slice, "/endpoints").is_empty());
    is_empty.then(|| {
        Finding::new("It leads nowhere: it selects no pods, and no EndpointSlice says who else is behind it.")
            .helped_by("give it a selector, or write an EndpointSlice for it")
    })
}

fn unready(object: &Value, facts: &Facts) -> Option<Finding> {
    if object["spec"]["publishNotReadyAddresses"] == true || facts.pods.iter().any(is_ready) {
        return None;
    }
    Some(Finding::new(match facts.pods.len() {
        1 => "It leads nowhere: its only pod is not ready.".to_owned(),
        pods => format!("It leads nowhere: none of its {pods} pods is ready."),
    }))
}

/// The ports that the containers of a pod name.
fn ports_of(pod: &Value) -> impl Iterator<Item = &Value> {
    let stays = list_at(pod, "/spec/initContainers").iter().filter(|container| container["restartPolicy"] == "Always");
    list_at(pod, "/spec/containers").iter().chain(stays).flat_map(|container| list_at(container, "/ports"))
}

fn protocol(port: &Value) -> &str {
    Some(str_at(port, "/protocol")).filter(|protocol| !protocol.is_empty()).unwrap_or("TCP")
}

/// Where a port of the Service leads to, by number or by name.
fn target(port: &Value) -> &Value {
    let target = &port["targetPort"];
    if target.is_null() { &port["port"] } else { target }
}

/// The number of that port in a pod.
fn number_in(pod: &Value, port: &Value) -> Option<i64> {
    let target = target(port);
    let mut named = ports_of(pod).filter(|own| own["name"] == *target && protocol(own) == protocol(port));
    target.as_i64().or_else(|| named.next()?["containerPort"].as_i64())
}

/// It leads to a port that no container has.
fn misnamed(port: &Value, facts: &Facts) -> Option<Finding> {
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
        // Containers need not name the ports on which they listen.
        (true, true) => return None,
        (true, false) => Finding::new(format!(
            "Its port {port} leads to port {target} of its pods, which name only {}: unless they listen there, too, nobody answers.",
            listed(&known)
        ))
        .helped_by("correct its targetPort"),
        (false, _) => {
            let finding = Finding::new(format!(
                "Its port {port} leads nowhere: no container of its pods has a port with the name {target}."
            ));
            match known.is_empty() {
                true => finding.helped_by("give its targetPort as a number, or name the ports of the containers"),
                false => finding.helped_by(format!("correct its targetPort; the containers have {}", listed(&known))),
            }
        }
    })
}

/// Policies that say who may connect to the pods. None, where nobody may see them.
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

/// No policy allows anybody to connect to a port, in any of its pods.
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
        Finding::new(format!("No pod may connect to its port {port}: {} nobody in there.", letting(&policies)))
            .helped_by("allow it in a NetworkPolicy for these pods"),
    )
}

/// `the NetworkPolicy db lets`, to be read on.
fn letting(policies: &[&Value]) -> String {
    let names: Vec<&str> = policies.iter().map(|policy| text::name(policy)).collect();
    match names.as_slice() {
        [one] => format!("the NetworkPolicy {one} lets"),
        all => format!("the NetworkPolicies {} let", listed(all)),
    }
}

fn allows(policy: &Value, pod: &Value, number: i64, of: &str) -> bool {
    list_at(policy, "/spec/ingress").iter().any(|rule| {
        let ports = list_at(rule, "/ports");
        ports.is_empty() || ports.iter().any(|port| is_meant(port, pod, number, of))
    })
}

/// Whether a port of a rule is this one.
fn is_meant(port: &Value, pod: &Value, number: i64, of: &str) -> bool {
    let first = &port["port"];
    protocol(port) == of
        && match first.as_i64() {
            Some(first) => (first..=port["endPort"].as_i64().unwrap_or(first)).contains(&number),
            None if first.is_null() => true,
            None => ports_of(pod).any(|own| own["name"] == *first && own["containerPort"] == number),
        }
}

/// It has no address for those outside yet.
fn outside(object: &Value, facts: &Facts) -> Option<Finding> {
    if object["spec"]["type"] != "LoadBalancer" || !list_at(object, "/status/loadBalancer/ingress").is_empty() {
        return None;
    }
    let said = facts.events_of(object).filter(|event| event["type"] == "Warning").last();
    let why = said.map_or("", |event| str_at(event, "/message"));
    let finding = Finding::new(because("It has no address from outside yet", why));
    Some(finding.by(said.map(|event| events::told(event, facts.now))))
}
