//! Words the fate of a replica that its workload depends on: the reason, and the remedy. Pure.

use std::collections::BTreeMap;

use phalanx_api::meta::{EXCLUSIVE, EXTRA_REPLICA};
use phalanx_failover::taints::UNREACHABLE;
use phalanx_pods::class::{Class, Reason, classify};
use phalanx_pods::failover::unreachable_toleration;
use phalanx_pods::is_exclusive;
use phalanx_pods::peers::Peer;
use phalanx_pods::requests::Requests;
use phalanx_pods::ties::{self, Surroundings, Tie};
use phalanx_pods::unschedulable::{ADVICE, Reason as Rejection};
use phalanx_scheduler::fit::{Causes, Unschedulable};
use phalanx_why::Source;
use serde_json::json;

use crate::cluster::{Replica, ReplicaId, key};
use crate::platform::{has_spare_server, more_servers};
use crate::recovery::{Fate, Obstacle, Planner};
use crate::scenario::Scenario;
use crate::{Cause, Line, Outcome, Remedy, Subject, replication, volumes};

pub fn outcome(scenario: &Scenario<'_>, id: ReplicaId, fate: &Fate) -> Outcome {
    let replica = &scenario.cluster.replicas[id];
    let stopped_at = fate.preempted.filter(|_| replica.node != scenario.name).map(|(at, _)| at).unwrap_or_default();

    match (fate.ready_at, &fate.obstacle) {
        (Some(at), _) => scenario.down_for(at.saturating_sub(stopped_at)),
        (None, Some(Obstacle::RareImage(_) | Obstacle::Unpredictable(_))) => Outcome::Unknown,
        (None, _) if has_operator(replica) || scenario.cluster.nodes.is_empty() => Outcome::Unknown,
        (None, _) => Outcome::DownUntilReturn,
    }
}

pub fn line(scenario: &Scenario<'_>, id: ReplicaId, fate: &Fate, planner: &mut Planner) -> Line {
    let replica = &scenario.cluster.replicas[id];
    let outcome = outcome(scenario, id, fate);
    let line = |cause: Cause, reason: &str| Line::new(&replica.workload, outcome, cause, reason);

    if let Some((_, by)) = fate.preempted {
        let reason = format!("{} has a higher priority, and takes its room", scenario.cluster.replicas[by].workload);
        return line(Cause::Capacity, &reason).remedied(more_room());
    }
    if let Some(line) = of_volumes(scenario, replica) {
        return line;
    }

    match replica.workload.kind.as_str() {
        _ if has_operator(replica) => return line(Cause::NotSeen, "its own controller decides on a replacement"),
        "DaemonSet" => {
            let remedy = Remedy::manual("let it run on a second node");
            return line(Cause::Replicas, "its only Ready pod is there").remedied(remedy);
        }
        _ => {}
    }

    match &tie(scenario, replica) {
        Some(tie @ Tie::NoController) => {
            return line(Cause::Class, &tie.to_string()).remedied(Remedy::manual("run it as a Deployment"));
        }
        // A faster failover would only start the program without its files sooner.
        Some(tie @ Tie::HostPath { .. }) => {
            return Line::new(&replica.workload, outcome.max(Outcome::Unknown), Cause::Volume, tie.to_string())
                .remedied(replicate());
        }
        // The simulation below finds the other ties too, and has the scheduler's advice.
        _ => {}
    }

    // No other remedy helps a pod that no other node can run.
    let is_hindered = fate.ready_at.is_none() || matches!(fate.obstacle, Some(Obstacle::Rejected(_)));
    let basic = if is_hindered { planner.obstacle(scenario, id) } else { None };

    match basic.as_ref().or(fate.obstacle.as_ref()) {
        None => match replication::takeover(scenario, replica.pod) {
            Some(Ok(takeover)) => line(Cause::Volume, &format!("{} takes over its volumes", takeover.to)),
            _ => {
                let (reason, remedy) = class(scenario, replica);
                line(Cause::Class, &reason).remedied(remedy)
            }
        },
        Some(Obstacle::Pinned) => line(Cause::Placement, &Tie::NodeName.to_string())
            .remedied(Remedy::manual("remove nodeName from its template")),
        Some(Obstacle::Rejected(why)) => {
            let cause = if why.causes.meets(Causes::RESOURCES) { Cause::Capacity } else { Cause::Placement };
            let prefix = if fate.ready_at.is_some() { "at first, " } else { "" };
            line(cause, &format!("{prefix}{}", rejection(replica, why))).remedied(advice(why, cause))
        }
        Some(Obstacle::Webhook(name, backend)) => {
            line(Cause::Webhook, &format!("its replacement waits for the webhook {name}"))
                .remedied(for_webhook(scenario, *backend))
        }
        Some(Obstacle::MissingImage(image)) => {
            let reason = format!("the next node may not pull {image}, so it can stay down even after the return");
            line(Cause::Image, &reason).remedied(load())
        }
        Some(Obstacle::RareImage(image)) => {
            let reason = format!("only that node has {image}; unless a registry does, it can stay down for good");
            line(Cause::Image, &reason).remedied(load())
        }
        Some(Obstacle::Attachment) => line(Cause::Volume, "its volume must be detached first"),
        Some(Obstacle::Unpredictable(reason)) => line(Cause::NotSeen, reason),
    }
}

/// What ties a replica to its node. `phalanx why` asks the same function.
pub fn tie(scenario: &Scenario<'_>, replica: &Replica<'_>) -> Option<Tie> {
    let facts = scenario.cluster.facts;
    let surroundings = Surroundings {
        nodes: &facts.nodes,
        volumes: volumes::bound(scenario, replica.pod).collect(),
        template: replica.template,
        class: classify(replica.pod, scenario.cluster).class(),
        // The simulation has the scheduler's own answer.
        room: &BTreeMap::new(),
        now: facts.now,
    };
    ties::tie(replica.pod, &surroundings)
}

/// The line of a replica whose data stays on the machine.
pub fn of_volumes(scenario: &Scenario<'_>, replica: &Replica<'_>) -> Option<Line> {
    let (reason, remedy) = match (replication::takeover(scenario, replica.pod), tie(scenario, replica)) {
        (Some(Err(refusal)), _) => refusal.words(&replica.workload.namespace),
        (_, Some(tie @ Tie::Volume(_))) => (tie.to_string(), replicate()),
        _ => return None,
    };
    Some(Line::new(&replica.workload, Outcome::DownUntilReturn, Cause::Volume, reason).remedied(remedy))
}

pub fn for_webhook(scenario: &Scenario<'_>, backend: Option<ReplicaId>) -> Remedy {
    match backend {
        Some(id) => second_node(scenario, &scenario.cluster.replicas[id]),
        None => Remedy::manual("repair the webhook, which has no Ready pod now"),
    }
}

pub fn more_room() -> Remedy {
    Remedy::manual("add a node, or lower the requests")
}

fn replicate() -> Remedy {
    Remedy::manual("let the program replicate its data, or use the StorageClass replicated")
}

fn load() -> Remedy {
    Remedy::manual("load the image into the whole cluster with `phalanx image load`")
}

fn has_operator(replica: &Replica<'_>) -> bool {
    replica.template.is_none() && !matches!(replica.workload.kind.as_str(), "Pod" | "DaemonSet")
}

fn class(scenario: &Scenario<'_>, replica: &Replica<'_>) -> (String, Option<Remedy>) {
    let reason = classify(replica.pod, scenario.cluster);
    let workload = &replica.workload;

    if scenario.timing.is_mass_failure && reason.class() != Class::Interchangeable && !is_exclusive(replica.pod) {
        let remedy = Remedy::manual("start or remove the nodes that are down");
        return ("so many nodes are then silent that replacements pause".to_owned(), Some(remedy));
    }
    if reason.class() == Class::Single && !scenario.timing.has_majority {
        let reason = "one replica; the other machines are no majority, so it waits as long as in Kubernetes";
        let remedy = format!("add a machine, or set {EXTRA_REPLICA}=true if two copies may run at once");
        return (reason.to_owned(), Some(Remedy::manual(remedy)));
    }
    if reason.class() != Class::Stationary {
        let is_alone = scenario.cluster.workloads[workload].len() == 1;
        let count = if is_alone { "one replica" } else { "all its Ready replicas are there" };
        let text = match scenario.timing.own_waits(replica.pod, scenario.cluster) {
            Some(waits) if reason.class() == Class::Single => format!("{count}, which waits for its {waits}"),
            _ => count.to_owned(),
        };
        return (text, Some(second_node(scenario, replica)));
    }

    let toleration = unreachable_toleration(replica.pod);
    let remedy = match reason {
        _ if toleration == Some(None) => Remedy::manual(format!("remove its toleration of {UNREACHABLE}")),
        _ if is_exclusive(replica.pod) && scenario.timing.waits_for_toleration(replica.pod) => {
            let remedy = Remedy::manual(format!("lower the tolerationSeconds of its toleration of {UNREACHABLE}"));
            return ("it is fenced, but waits for its tolerationSeconds".to_owned(), Some(remedy));
        }
        _ if is_exclusive(replica.pod) => return ("it is replaced once its fencing has stopped it".to_owned(), None),
        Reason::WritableVolume | Reason::NoSurge | Reason::OptedOut => {
            let text = "allow an extra replica, if two copies may run at once, each with its own files";
            match source(scenario, workload, &["metadata", "annotations", EXTRA_REPLICA]) {
                Some(source) => Remedy::manual(format!("{text}: set `{EXTRA_REPLICA}: \"true\"` in {source}")),
                None => Remedy::command(text, "annotate", workload, &["--overwrite", &format!("{EXTRA_REPLICA}=true")]),
            }
        }
        // A fenced pod would then also stop with a server.
        _ if !has_spare_server(scenario) => {
            Remedy::manual(format!("{}, so that it can be fenced", more_servers(scenario).text))
        }
        _ => {
            let patch = json!({"spec": {"template": {"metadata": {"annotations": {EXCLUSIVE: "10s"}}}}});
            let strategy =
                scenario.cluster.stateful_set(workload).and_then(|set| set.spec.as_ref()?.update_strategy.as_ref());
            let text = match strategy.and_then(|strategy| strategy.type_.as_deref()) {
                Some("OnDelete") => "fence it and then delete its pod, if it may also stop during a partition",
                _ => "fence it, if it may also stop during a partition",
            };
            match source(scenario, workload, &["spec", "template", "metadata", "annotations", EXCLUSIVE]) {
                Some(source) => {
                    Remedy::manual(format!("{text}: annotate its pods with `{EXCLUSIVE}: 10s` in {source}"))
                }
                None => Remedy::command(text, "patch", workload, &["--type=merge", "-p", &patch.to_string()]),
            }
        }
    };
    (reason.to_string(), Some(remedy))
}

/// Gets a replica of the same workload onto another node.
fn second_node(scenario: &Scenario<'_>, replica: &Replica<'_>) -> Remedy {
    let workload = &replica.workload;
    let replicas = &scenario.cluster.workloads[workload];
    let (namespace, name) = key(&replica.pod.metadata);

    match classify(replica.pod, scenario.cluster) {
        reason if reason.class() == Class::Stationary => Remedy::manual(format!("run {workload} on a second node")),
        _ if !Peer::of(replica.pod).near.is_empty() => {
            Remedy::manual(format!("run {workload} and the pods that its affinity requires on a second node"))
        }
        Reason::Autoscaled => Remedy::manual(format!("set minReplicas: 2 in the autoscaler of {workload}")),
        // Deleting a pod could then take the workload down.
        _ if replicas.iter().any(|id| !scenario.cluster.replicas[*id].is_serving) => {
            Remedy::manual(format!("get all replicas of {workload} Ready"))
        }
        _ if replicas.len() > 1 => {
            let pod = Subject::new("Pod", namespace, name);
            Remedy::command("restart one replica, so that the scheduler spreads them", "delete", &pod, &[])
        }
        Reason::Replicated => Remedy::manual(format!("get all replicas of {workload} scheduled")),
        _ => match source(scenario, workload, &["spec", "replicas"]) {
            Some(source) => {
                let setting = if source == Source::Compose { "deploy: {replicas: 2}" } else { "replicas: 2" };
                Remedy::manual(format!("set `{setting}` in {source}, if two copies may run at once"))
            }
            None => {
                Remedy::command("add a replica, if two copies may run at once", "scale", workload, &["--replicas=2"])
            }
        },
    }
}

/// Where a field of a workload must be changed, if a command would not last.
fn source(scenario: &Scenario<'_>, workload: &Subject, path: &[&str]) -> Option<Source> {
    let metadata = scenario.cluster.metadata(workload)?;
    Source::of(&json!({"metadata": metadata}), path)
}

fn rejection(replica: &Replica<'_>, why: &Unschedulable) -> String {
    let is_failure = |text: &str| {
        matches!(Rejection::parse(text), Some(Rejection::NotReady | Rejection::Taint { key: UNREACHABLE, .. }))
    };
    let mut reasons: Vec<_> = why.reasons.iter().filter(|(text, _)| !is_failure(text)).collect();
    reasons.sort();

    let requests = Requests::held(replica.pod);
    let parsed: Vec<_> = reasons.iter().map(|(text, _)| Rejection::parse(text)).collect();
    match (&parsed[..], requests.memory_bytes >> 20) {
        ([], _) => "no other node is Ready".to_owned(),
        ([Some(Rejection::Insufficient("cpu"))], _) => format!("no other node has {}m of CPU free", requests.cpu_milli),
        ([Some(Rejection::Insufficient("memory"))], mebibytes) if mebibytes % 1024 == 0 => {
            format!("no other node has {} GiB free", mebibytes / 1024)
        }
        ([Some(Rejection::Insufficient("memory"))], mebibytes) => format!("no other node has {mebibytes} MiB free"),
        _ => {
            let counted: Vec<_> = reasons.iter().map(|(text, count)| format!("{count} {text}")).collect();
            format!("no other node fits: {}", counted.join(", "))
        }
    }
}

fn advice(why: &Unschedulable, cause: Cause) -> Remedy {
    match why.advice().split_once(ADVICE) {
        Some((_, advice)) => Remedy::manual(advice.trim_end_matches('.')),
        None if cause == Cause::Capacity => more_room(),
        None => Remedy::manual("relax its constraints, or add a node that meets them"),
    }
}
