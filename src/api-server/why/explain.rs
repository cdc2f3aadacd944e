//! Collects the findings for an object from the module for its kind, and the findings for its pods.
//!
//! Pure. Most objects report their problems in a condition or an event. This module decides which of those apply and
//! where to find the rest. It must never report something as missing only because the user could not read it.

use phalanx_api::meta;
use serde_json::Value;

use crate::facts::{Facts, Finding, Told, condition, named};
use crate::text::{counted, quoted, str_at};
use crate::{
    actors, autoscaler, completion, conditions, container, disk_space, ending, history, image_volumes, ingress, limits,
    node, pod, ports, rollback, schedule, service, storage, volume_data, webhook, workload,
};

/// Returns all findings, the object's own first. The result is empty for a healthy object.
pub fn explain(facts: &Facts) -> Vec<Told> {
    let object = &facts.object;
    let mut all: Vec<Told> = Vec::new();
    let mut causes = Vec::new();
    let mut add_finding = |of: &Value, finding: Finding| {
        // Pods of one template usually have the same problem, so findings with the same cause are merged.
        let cause = (cause(&finding.obstacle, of), finding.help.clone());
        match causes.iter().position(|known| *known == cause) {
            Some(index) => {
                let told: &mut Told = &mut all[index];
                told.objects.push(named(of));
                told.finding.words = told.finding.words.take().or(finding.words);
            }
            None => {
                causes.push(cause);
                all.push(Told { objects: vec![named(of)], finding });
            }
        }
    };
    for finding in [own(facts), ports::findings(facts), facts.malformed.clone()].concat() {
        add_finding(object, finding);
    }
    for pod in counting(facts) {
        let found = match str_at(object, "/kind") {
            "Pod" | "PersistentVolumeClaim" => Vec::new(),
            "Node" => limits::held_on_node(pod, facts).into_iter().collect(),
            _ if pod::is_well(pod) && !container::is_relapsing(pod, facts.now) => pod::reported(pod),
            _ => pod::findings(pod, facts),
        };
        for finding in found {
            add_finding(pod, finding);
        }
    }
    if all.is_empty() {
        let told = |finding| Told { objects: vec![named(object)], finding };
        all.extend(conditions::findings(object).into_iter().map(told));
    }
    all.extend(
        image_volumes::findings(facts).into_iter().map(|finding| Told { objects: vec![named(object)], finding }),
    );
    all.extend(facts.inside.iter().cloned());
    all
}

/// An obstacle without what differs between replicas: the restart count, the node and the address.
fn cause(obstacle: &str, pod: &Value) -> String {
    let obstacle = container::without_restarts(obstacle);
    let node = str_at(pod, "/spec/nodeName");
    let obstacle = obstacle.replace(&format!("start on {node}"), "").replace(&format!("starting on {node}"), "");
    obstacle.replace(str_at(pod, "/status/podIP"), "")
}

/// The pods that determine the object's health. Terminating pods from before a rollout are ignored once enough other
/// pods are healthy.
fn counting(facts: &Facts) -> Vec<&Value> {
    let (object, mut pods) = (&facts.object, pod::but_replaced(&facts.pods));
    let is_theirs = matches!(str_at(object, "/kind"), "Node" | "PersistentVolumeClaim");
    let well = pods.iter().filter(|pod| pod::is_well(pod)).count();
    if !is_theirs && well >= disk_space::wanted(object).max(1) {
        pods.retain(|pod| !pod::is_ending(pod, facts.now));
    }
    pods
}

/// The findings specific to the object's kind.
fn own(facts: &Facts) -> Vec<Finding> {
    let object = &facts.object;
    let kind = str_at(object, "/kind");
    if facts.is_gone {
        let known = service::absent(facts).or_else(|| workload::to_come(facts));
        return vec![known.unwrap_or_else(|| history::gone(facts))];
    }
    if meta::is_terminating(object) && kind != "Pod" {
        return match kind {
            "Namespace" => ending::namespace(object),
            _ => vec![ending::ending(object, facts).unwrap_or_else(ending::unheld)],
        };
    }
    match kind {
        "Pod" => pod::findings(object, facts),
        "Node" => [
            node::findings(object),
            Vec::from_iter(node::ingress(object, facts.others(node::PEERS).unwrap_or_default())),
            actors::findings(facts),
            facts.reported.clone(),
        ]
        .concat(),
        "PersistentVolumeClaim" => {
            let first = volume_data::claim(object, facts).or_else(|| storage::claim(object, facts));
            first.into_iter().chain(volume_data::failures(object)).collect()
        }
        "PersistentVolume" if str_at(object, "/status/phase") == "Released" => vec![storage::released(object, facts)],
        "CertificateSigningRequest" => unsigned(object).into_iter().collect(),
        "Service" => service::findings(object, facts),
        "Ingress" => {
            [ingress::findings(object, facts), service::from_ingress::findings(object, facts), facts.reported.clone()]
                .concat()
        }
        "HorizontalPodAutoscaler" => autoscaler::findings(object),
        "CronJob" => schedule::findings(object, facts),
        "ResourceQuota" => limits::quota(object).into_iter().collect(),
        "PodDisruptionBudget" => limits::budget(object, facts).into_iter().collect(),
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => webhook::findings(object, facts),
        "CustomResourceDefinition" => webhook::conversion(object, facts).into_iter().collect(),
        _ => rollback::finding(object, facts).into_iter().chain(workload::findings(object, facts)).collect(),
    }
}

/// Returns a finding if a CertificateSigningRequest waits for its approval or its signer.
fn unsigned(object: &Value) -> Option<Finding> {
    let has = |kind: &str| condition(object, kind).is_some();
    if has("Denied") || has("Failed") || !str_at(object, "/status/certificate").is_empty() {
        return None;
    }
    Some(match has("Approved") {
        true => Finding::new(format!("It is waiting for the signer {}.", str_at(object, "/spec/signerName")))
            .helped_by("check that this signer is running, or request another"),
        false => Finding::new("It is waiting for approval.")
            .helped_by(format!("review it, then run `phalanx certificate approve {}`", quoted(meta::name(object)))),
    })
}

/// The summary for an object without findings.
pub fn well(facts: &Facts) -> String {
    let unchecked = if facts.observed.gap.is_some() { " Its ports could not be checked." } else { "" };
    summary(facts) + unchecked
}

fn summary(facts: &Facts) -> String {
    let object = &facts.object;
    let kind = str_at(object, "/kind");
    // Resources that the user could not read may still hide a problem.
    let nothing = if facts.unseen.is_empty() { "No problems found" } else { "No known problems" };
    let completed = match kind {
        "Pod" => completion::note(object),
        "Deployment" | "StatefulSet" | "DaemonSet" => counting(facts).into_iter().find_map(completion::note),
        _ => None,
    };
    if let Some(completed) = completed {
        return format!("{nothing}. {completed}");
    }

    let more = match kind {
        "Pod" => return pod::well(facts, nothing),
        "Namespace" | "Cluster" if facts.unseen.is_empty() => return format!("{nothing}."),
        "Namespace" | "Cluster" => Some("Some objects could not be checked.".to_owned()),
        "CronJob" => schedule::well(object, facts.now),
        "Service" => service::well(facts),
        _ => None,
    };
    let more = more.map_or_else(String::new, |more| format!(" {more}"));
    match counting(facts).len() {
        0 => format!("No known problems.{more}"),
        pods if matches!(kind, "Node" | "PersistentVolumeClaim") => {
            let use_it = if pods == 1 { "uses it" } else { "use it" };
            format!("{nothing}; {} {use_it}.{more}", counted(pods, "pod"))
        }
        1 => format!("{nothing}; its pod is healthy.{more}"),
        pods => format!("{nothing}; all {pods} pods are healthy.{more}"),
    }
}

#[cfg(test)]
mod tests;
