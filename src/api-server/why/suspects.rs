//! Decides which objects of a namespace are worth a diagnosis, and merges their findings into one list.
//!
//! Pure. A workload stands for its pods, so the list does not grow with the replicas.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use phalanx_api::meta;
use phalanx_api::release::RELEASE;
use phalanx_api::rollback::AUTO_ROLLBACK;
use serde_json::Value;

use crate::facts::{Facts, Role, Told, condition, flag, named, stated};
use crate::text::{self, int_at, list_at, parse_time, str_at};
use crate::{conditions, container, disk_space, image_volumes, node, pod, ports, service, storage, volume_data};

/// How long a pod that reports no error may take to become ready.
const START_MAX: SignedDuration = SignedDuration::from_secs(60);

/// Whether a pod has a problem, as opposed to starting, stopping, or having been replaced.
pub fn is_failing(pod: &Value, now: Timestamp) -> bool {
    if meta::is_terminating(pod) {
        return meta::deletion_timestamp(pod).is_some_and(|due| now.duration_since(due) > START_MAX);
    }
    if pod::is_well(pod) {
        return container::is_relapsing(pod, now);
    }
    if pod::is_over(pod) {
        return meta::controller(pod).is_none();
    }

    let has_error = container::statuses(pod).any(|status| {
        let state = &status["state"];
        let is_starting = matches!(str_at(state, "/waiting/reason"), "" | "ContainerCreating" | "PodInitializing");
        // A starting container has a message only if its volumes or its network have failed.
        !is_starting || !str_at(state, "/waiting/message").is_empty() || int_at(state, "/terminated/exitCode") != 0
    });
    let is_unschedulable = stated(pod, "PodScheduled").is_some_and(|state| state["reason"] == "Unschedulable");
    let since = stated(pod, "Ready").and_then(|ready| parse_time(&ready["lastTransitionTime"]));
    let is_late = since.or(meta::creation_timestamp(pod)).is_some_and(|since| now.duration_since(since) > START_MAX);
    has_error || is_unschedulable || is_late || phalanx_api::failover::is_suspect(pod)
}

/// The objects to diagnose: first those that show a problem, then those that may hide one.
pub fn among(objects: &[Value], now: Timestamp) -> Vec<&Value> {
    let key =
        |object: &Value| (text::namespace(object).to_owned(), pod::owner(object).unwrap_or_else(|| named(object)));
    let of_kind = |kind: &'static str| objects.iter().filter(move |object| object["kind"] == kind);
    let failing: BTreeSet<_> = of_kind("Pod").filter(|pod| is_failing(pod, now)).map(key).collect();
    let claimed = |pod: &Value| Vec::from_iter(pod::claims(pod).map(|claim| (text::namespace(pod).to_owned(), claim)));
    let awaited: BTreeSet<_> =
        of_kind("Pod").filter(|pod| pod["status"]["phase"] == "Pending").flat_map(claimed).collect();

    let shows_problem = |object: &&Value| match str_at(object, "/kind") {
        "Node" => node::is_troubled(object, of_kind("Node")),
        "Pod" if meta::controller(object).is_none() && !meta::is_terminating(object) && !pod::is_well(object) => true,
        "Pod" => is_failing(object, now),
        // Its pod reports its problem.
        "PersistentVolumeClaim" if awaited.contains(&(text::namespace(object).into(), text::name(object).into())) => {
            false
        }
        "PersistentVolumeClaim" => is_troubled_claim(object),
        // A CronJob reports only its latest failure.
        "Job" if meta::controller(object).is_some_and(|owner| owner["kind"] == "CronJob") => false,
        "Job" if condition(object, "Complete").is_some() => false,
        _ => failing.contains(&key(object)) || is_short(object),
    };
    let names: Vec<&Value> = of_kind("Service").filter(|service| service::is_name(service)).collect();
    let is_named =
        |pod: &Value| service::ports_of(pod).next().is_some() && names.iter().any(|name| service::selects(name, pod));
    let may_hide_problem = |object: &&Value| match str_at(object, "/kind") {
        "Service" => service::forwards_ports(object),
        "Ingress" | "CronJob" => true,
        "Pod" if !image_volumes::of_pod(object).is_empty() => true,
        "Pod" => (ports::host_ports(object).next().is_some() || is_named(object)) && pod::is_well(object),
        _ => meta::annotation(object, AUTO_ROLLBACK).or(meta::annotation(object, RELEASE)).is_some(),
    };

    let mut known = BTreeSet::new();
    let all = objects.iter().filter(shows_problem).chain(objects.iter().filter(may_hide_problem));
    all.filter(|object| known.insert(key(object))).collect()
}

/// Adds an object's findings to the list, except those that it already has.
pub fn add(all: &mut Vec<Told>, found: Vec<Told>, object: &Value, names_namespace: bool) {
    let flag = if names_namespace { flag(object) } else { String::new() };

    for mut told in found {
        // Their workloads report the problems of pods.
        if matches!(str_at(object, "/kind"), "Service" | "CronJob")
            && told.objects != [named(object)]
            && told.finding.role != Role::Normal
        {
            told.finding.role = Role::Effect;
        }
        told.objects.iter_mut().for_each(|name| name.push_str(&flag));

        let is_same =
            |known: &Told| known.finding.obstacle == told.finding.obstacle && known.objects[0].ends_with(&flag);
        let is_known = (told.finding.role == Role::SharedCause
            || object["kind"] == "Node" && told.finding.role == Role::Effect)
            && all.iter().any(is_same);
        if !is_known && told.finding.role != Role::Normal {
            all.push(told);
        }
    }
}

/// Whether a workload runs fewer pods than it should, is stopped, or reports an error.
fn is_short(object: &Value) -> bool {
    let spec = &object["spec"];
    let ready = ["/readyReplicas", "/numberReady", "/ready"].map(|field| int_at(&object["status"], field));
    let ready = usize::try_from(ready.iter().sum::<i64>()).unwrap_or_default();
    let is_stalled = list_at(object, "/status/conditions")
        .iter()
        .any(|state| state["type"] == "Progressing" && state["status"] == "False");

    ready < disk_space::wanted(object)
        || int_at(object, "/status/unavailableReplicas") > 0
        || spec["replicas"] == 0
        || spec["paused"] == true
        || spec["suspend"] == true
        || is_stalled
        || !conditions::findings(object).is_empty()
}

fn is_troubled_claim(claim: &Value) -> bool {
    let nothing = Facts::default();
    meta::is_terminating(claim)
        || volume_data::claim(claim, &nothing).or_else(|| storage::claim(claim, &nothing)).is_some()
        || !volume_data::failures(claim).is_empty()
}
