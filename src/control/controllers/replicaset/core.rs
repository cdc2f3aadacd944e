//! Decides what a ReplicaSet needs: the pods to adopt, create and delete, and its status.
//!
//! ```text
//!   ReplicaSet, pods --plan--> claim, release, create n, delete [..]     (carried out by the reconciler)
//!   ReplicaSet, pods, how that went --status--> ReplicaSetStatus
//! ```
//!
//! Pure. Follows Kubernetes' replicaset controller. ReplicationControllers are converted to ReplicaSets and use it too.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use phalanx_actors::Backoff;

use crate::deployment::template::{DESIRED_REPLICAS, replicas_annotation};
use crate::ownership::{Claim, Labels, claim};
use crate::pods;
use crate::pods::clock::is_ahead;
use crate::pods::failover::{DISPLACED, REPLACES, is_reachable, one_each};
use phalanx_failover::surge::{self, Extra, Slot};

/// The maximum number of pods that one pass creates or deletes for a ReplicaSet, as in Kubernetes.
pub const BURST_REPLICAS: usize = 500;
/// The size of the first batch of creations; it doubles after each successful batch. Kubernetes starts with one to
/// protect its API server from rejected requests. Here a rejection costs no network, and a lost node's pods must be
/// replaced at once.
pub const SLOW_START_INITIAL: usize = 16;

/// A failed pod younger than this has most likely never run, because its node rejected it.
pub(crate) const YOUNG: SignedDuration = SignedDuration::from_mins(10);
/// The backoff for replacing such pods.
const REFUSED: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub adopt: Vec<Arc<Pod>>,
    pub release: Vec<Arc<Pod>>,
    pub create: usize,
    /// The extra pods to create for replicas on silent nodes.
    pub extras: Vec<Extra>,
    pub delete: Vec<Arc<Pod>>,
    /// The pods whose replacements are available. Those that are single replicas are to be deleted.
    pub superseded: Vec<Arc<Pod>>,
    /// When the next pod becomes available, which may free another for deletion.
    pub recheck_at: Option<Timestamp>,
    /// All pods that are owned once `adopt` is done. The status counts these.
    pub owned: Vec<Arc<Pod>>,
}

/// Plans one pass. `candidates` are the set's pods and the orphans of its namespace. `related` are the pods of all sets
/// of the same Deployment, used to choose which to delete.
pub fn plan(set: &ReplicaSet, candidates: &[Arc<Pod>], related: &[Arc<Pod>], now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let Some(spec) = &set.spec else { return plan };
    for pod in candidates {
        match claim(&set.metadata, &spec.selector, &pod.metadata) {
            Claim::Own => plan.owned.push(Arc::clone(pod)),
            Claim::Release => plan.release.push(Arc::clone(pod)),
            Claim::Adopt if pods::is_active(pod) => {
                plan.adopt.push(Arc::clone(pod));
                plan.owned.push(Arc::clone(pod));
            }
            Claim::Adopt | Claim::Ignore => {}
        }
    }
    if set.metadata.deletion_timestamp.is_some() {
        return plan;
    }
    let counts = |pod: &&Arc<Pod>| pods::is_active(pod) && !pods::is_leaving(pod);
    let mut active: Vec<Arc<Pod>> = plan.owned.iter().filter(counts).cloned().collect();
    let slots = if surge::is_under_way(&active) { Slot::all(&active) } else { Vec::new() };
    if !slots.is_empty() {
        active = slots.iter().map(Slot::first).cloned().collect();
    }
    let wanted = desired(set);
    if active.len() < wanted {
        plan.create = (wanted - active.len()).min(BURST_REPLICAS);
    } else if active.len() > wanted {
        let surplus = (active.len() - wanted).min(BURST_REPLICAS);
        plan.delete = pods::to_delete(&active, related, active.len());

        // A rollout keeps the order of Kubernetes, so that a false alarm costs a halted one no other pod.
        if !is_rolling(set) {
            let serving = plan.owned.iter().filter(counts).filter(|pod| is_reachable(pod));
            let served: HashSet<&str> = serving.map(|pod| surge::original(pod)).collect();
            plan.delete.sort_by_key(|pod| served.contains(surge::original(pod)));
        }
        plan.delete.truncate(surplus);
    }

    let min_ready_seconds = spec.min_ready_seconds.unwrap_or(0);
    let is_available = |pod: &Pod| pods::is_available(pod, min_ready_seconds, now);
    let availability = plan.owned.iter().filter_map(|pod| pods::available_from(pod, min_ready_seconds, now));
    plan.recheck_at = availability.filter(|at| *at > now).min();

    let going: HashSet<_> = plan.delete.iter().map(Arc::as_ptr).collect();
    for slot in &slots {
        if going.contains(&Arc::as_ptr(slot.first())) {
            plan.delete.extend_from_slice(&slot.pods()[1..]);
        } else {
            let surplus = slot.surplus(is_available);
            // A replacement that this pass deletes cannot take over.
            let stays = |pod: &Pod| surplus.iter().all(|other| other.metadata.name != pod.metadata.name);
            let superseded = slot.superseded(|pod| is_available(pod) && stays(pod));
            plan.superseded.extend(superseded.filter(|pod| stays(pod)).cloned());
            plan.delete.extend(surplus);
            plan.extras.extend(slot.missing().filter(|_| !is_pinned(set)));
        }
    }
    plan.extras.truncate(BURST_REPLICAS);
    plan.delete.extend(replaced(&plan.owned, wanted, is_available));
    plan
}

/// The pods of draining nodes that need not wait any longer, because their replacements are available or have no node.
fn replaced(owned: &[Arc<Pod>], wanted: usize, is_available: impl Fn(&Pod) -> bool) -> Vec<Arc<Pod>> {
    let active = || owned.iter().filter(|pod| pods::is_active(pod));
    let is_unschedulable = |pod: &Pod| pods::condition(pod, "PodScheduled").is_some_and(|of| of.status == "False");
    let settled = active().filter(|pod| !pods::is_leaving(pod) && (is_available(pod) || is_unschedulable(pod)));
    let needed = wanted.saturating_sub(one_each(settled, pods::is_ready).len());
    active().filter(|pod| pods::awaits_replacement(pod)).skip(needed).take(BURST_REPLICAS).cloned().collect()
}

/// Whether the set's template names one node, so that an extra pod could run nowhere else.
fn is_pinned(set: &ReplicaSet) -> bool {
    set.spec.as_ref().and_then(|spec| spec.template.as_ref()).is_some_and(pods::class::is_pinned)
}

/// When the next pods may be created, if not now. Pods that nodes reject are kept for inspection, so without a backoff
/// thousands would accumulate. The first round is replaced at once, as another node may accept them. Kubernetes has
/// such a backoff for DaemonSets, but not for ReplicaSets.
pub fn held_until(set: &ReplicaSet, owned: &[Arc<Pod>], now: Timestamp) -> Option<Timestamp> {
    let failed = owned.iter().filter(|pod| pods::phase(pod) == "Failed" && !pods::is_terminating(pod));
    let made = failed.filter_map(|pod| pod.metadata.creation_timestamp.as_ref().map(|at| at.0));
    let made: Vec<Timestamp> = made.filter(|at| now.duration_since(*at) < YOUNG && !is_ahead(*at, now)).collect();
    let rounds = made.len() / desired(set).max(1);
    let pause = REFUSED.delay(u32::try_from(rounds.checked_sub(2)?).unwrap_or(u32::MAX), 0.0);
    let until = made.into_iter().max()?.checked_add(SignedDuration::try_from(pause).ok()?).ok()?;
    (until > now).then_some(until)
}

pub fn desired(set: &ReplicaSet) -> usize {
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    usize::try_from(replicas).unwrap_or(0)
}

/// Whether the set has only a part of its Deployment's replicas.
fn is_rolling(set: &ReplicaSet) -> bool {
    replicas_annotation(&set.metadata, DESIRED_REPLICAS).is_some_and(|all| usize::try_from(all) != Ok(desired(set)))
}

/// A new pod from the set's template. `owner` refers to the ReplicaSet or ReplicationController.
pub fn new_pod(set: &ReplicaSet, owner: OwnerReference) -> Pod {
    let template = set.spec.as_ref().and_then(|spec| spec.template.clone()).unwrap_or_default();
    let mut meta = template.metadata.unwrap_or_default();
    // A template may have been copied from a pod.
    if let Some(annotations) = &mut meta.annotations {
        annotations.retain(|key, _| key != DISPLACED && key != REPLACES);
    }

    Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", set.metadata.name.as_deref().unwrap_or_default())),
            namespace: set.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// Sizes of the batches in which `count` pods are created.
pub fn batches(count: usize) -> impl Iterator<Item = usize> {
    let mut left = count;
    let mut size = SLOW_START_INITIAL;
    std::iter::from_fn(move || {
        let batch = size.min(left);
        left -= batch;
        size *= 2;
        (batch > 0).then_some(batch)
    })
}

/// Why pods could not be created or deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// `FailedCreate` or `FailedDelete`.
    pub reason: &'static str,
    pub message: String,
}

/// The status as it should be, and when it changes next without any event (a pod becomes available).
pub fn status(
    set: &ReplicaSet,
    owned: &[Arc<Pod>],
    failure: Option<&Failure>,
    now: Timestamp,
) -> (ReplicaSetStatus, Option<Timestamp>) {
    let spec = set.spec.as_ref();
    let min_ready_seconds = spec.and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let template = spec.and_then(|spec| spec.template.as_ref());
    let template_labels = template.and_then(|template| template.metadata.as_ref()?.labels.clone()).unwrap_or_default();
    let (mut replicas, mut labelled, mut ready, mut available) = (0, 0, 0, 0);
    let mut next: Option<Timestamp> = None;
    let terminating = owned.iter().map(|pod| i32::from(pods::is_terminating(pod) && !pods::is_finished(pod))).sum();
    for pod in one_each(owned.iter().filter(|pod| pods::is_active(pod) && !pods::is_leaving(pod)), pods::is_ready) {
        replicas += 1;
        labelled += i32::from(has_labels(pod, &template_labels));
        ready += i32::from(pods::is_ready(pod));
        match pods::available_from(pod, min_ready_seconds, now) {
            Some(at) if at <= now => available += 1,
            Some(at) => next = Some(next.map_or(at, |soonest| soonest.min(at))),
            None => {}
        }
    }
    let old = set.status.clone().unwrap_or_default();
    let mut conditions = old.conditions.unwrap_or_default();
    match failure {
        Some(failure) if conditions.iter().all(|condition| condition.type_ != "ReplicaFailure") => {
            conditions.push(ReplicaSetCondition {
                type_: "ReplicaFailure".to_owned(),
                status: "True".to_owned(),
                reason: Some(failure.reason.to_owned()),
                message: Some(failure.message.clone()),
                last_transition_time: Some(Time(now)),
            });
        }
        Some(_) => {}
        None => conditions.retain(|condition| condition.type_ != "ReplicaFailure"),
    }
    let counted = |count: i32| (count > 0).then_some(count);
    let status = ReplicaSetStatus {
        replicas,
        fully_labeled_replicas: counted(labelled),
        ready_replicas: counted(ready),
        available_replicas: counted(available),
        terminating_replicas: Some(terminating),
        observed_generation: set.metadata.generation,
        conditions: (!conditions.is_empty()).then_some(conditions),
    };
    (status, next)
}

fn has_labels(pod: &Pod, wanted: &Labels) -> bool {
    let labels = pod.metadata.labels.as_ref();
    wanted.iter().all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::ownership::controller_reference;

    /// Without `minReadySeconds`, a plan does not depend on the time.
    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn set(replicas: i32) -> ReplicaSet {
        let value = json!({
            "metadata": {"name": "r", "namespace": "default", "uid": "rs", "generation": 3},
            "spec": {
                "replicas": replicas,
                "selector": {"matchLabels": {"app": "x"}},
                "template": {"metadata": {"labels": {"app": "x", "tier": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
            },
        });
        serde_json::from_value(value).unwrap()
    }

    fn pod(uid: &str, labels: Value, owner: Option<&str>) -> Pod {
        let owners: Vec<Value> = owner
            .map(|uid| json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": uid, "controller": true}))
            .into_iter()
            .collect();
        let value = json!({
            "metadata": {"name": uid, "uid": uid, "labels": labels, "ownerReferences": owners},
            "spec": {"containers": [], "nodeName": "n"},
            "status": {"phase": "Running", "conditions": [
                {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]},
        });
        serde_json::from_value(value).unwrap()
    }

    fn mine(uid: &str) -> Arc<Pod> {
        Arc::new(pod(uid, json!({"app": "x", "tier": "web"}), Some("rs")))
    }

    fn ended(uid: &str, phase: &str) -> Arc<Pod> {
        let mut pod = (*mine(uid)).clone();
        pod.status.as_mut().unwrap().phase = Some(phase.to_owned());
        Arc::new(pod)
    }

    fn terminating(uid: &str) -> Arc<Pod> {
        let mut pod = (*mine(uid)).clone();
        pod.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        Arc::new(pod)
    }

    #[test]
    fn missing_pods_are_created_and_surplus_deleted() {
        assert_eq!(plan(&set(3), &[mine("a")], &[], NOW).create, 2);
        assert_eq!(plan(&set(1), &[mine("a"), mine("b"), mine("c")], &[], NOW).delete.len(), 2);
        let settled = plan(&set(1), &[mine("a")], &[], NOW);
        assert_eq!((settled.create, settled.delete.len()), (0, 0));
    }

    fn annotated(uid: &str, annotations: &[(&str, &str)]) -> Arc<Pod> {
        let mut pod = (*mine(uid)).clone();
        pod.metadata.annotations =
            Some(annotations.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect());
        Arc::new(pod)
    }

    #[test]
    fn a_displaced_replica_gets_one_extra_pod_until_the_original_is_back() {
        let outcome = |replicas: i32, pods: &[&Arc<Pod>]| {
            let pods: Vec<_> = pods.iter().map(|pod| Arc::clone(pod)).collect();
            let plan = plan(&set(replicas), &pods, &pods, NOW);
            let deleted = plan.delete.iter().map(|pod| pod.metadata.name.as_deref().unwrap());
            let extras = plan.extras.iter().map(|extra| extra.replaces.as_str());
            (plan.create, extras.collect::<String>(), deleted.collect::<String>())
        };
        let does = |create: usize, extras: &str, deleted: &str| (create, extras.to_owned(), deleted.to_owned());
        let (a, b, x) = (mine("a"), mine("b"), annotated("x", &[(REPLACES, "a")]));
        let (silent_a, silent_b) = (annotated("a", &[(DISPLACED, "true")]), annotated("b", &[(DISPLACED, "true")]));
        assert_eq!(outcome(2, &[&silent_a, &b]), does(0, "a", ""));
        assert_eq!(outcome(2, &[&silent_a, &b, &x]), does(0, "", ""));
        let status = status(&set(2), &[silent_a.clone(), b.clone(), x.clone()], None, Timestamp::now()).0;
        assert_eq!(status.replicas, 2);
        assert_eq!(outcome(2, &[&x, &a, &b]), does(0, "", "x"), "the original stays");
        assert_eq!(outcome(2, &[&a, &silent_b, &x]), does(0, "b", "x"), "one returns as another falls silent");
        assert_eq!(outcome(2, &[&x, &b]), does(0, "", ""), "the original was evicted");
        assert_eq!(outcome(0, &[&silent_a, &x]), does(0, "", "ax"));
        let silent_x = annotated("x", &[(REPLACES, "a"), (DISPLACED, "true")]);
        assert_eq!(outcome(1, &[&silent_a, &silent_x]), does(0, "a", ""));

        let mut waiting = (*x).clone();
        waiting.spec.as_mut().unwrap().node_name = None;
        let waiting = Arc::new(waiting);
        assert_eq!(outcome(1, &[&silent_a, &waiting]), does(0, "", ""));
        assert_eq!(outcome(1, &[&waiting]), does(0, "", "x"), "its successor may use every node");
    }

    #[test]
    fn a_pod_that_awaits_its_replacement_is_deleted_once_that_is_ready_or_unschedulable() {
        let with = |uid: &str, condition: Value| {
            let mut pod = (*mine(uid)).clone();
            pod.status.as_mut().unwrap().conditions = Some(vec![serde_json::from_value(condition).unwrap()]);
            Arc::new(pod)
        };
        let leaving = |message: &str| {
            let reason = "TerminationByKubelet";
            with("old", json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "message": message}))
        };
        let outcome = |replicas: i32, pods: &[Arc<Pod>]| {
            let plan = plan(&set(replicas), pods, &[], NOW);
            (plan.create, plan.delete.iter().filter_map(|pod| pod.metadata.name.clone()).collect::<String>())
        };
        let old = || leaving(pods::AWAITS_REPLACEMENT);
        let new = |kind: &str| with("new", json!({"type": kind, "status": "False"}));
        assert_eq!(outcome(1, &[old()]), (1, String::new()));
        assert_eq!(outcome(2, &[old(), mine("a"), new("Ready")]), (0, String::new()));
        assert_eq!(outcome(1, &[old(), mine("new")]), (0, "old".to_owned()));
        assert_eq!(outcome(1, &[old(), new("PodScheduled")]), (0, "old".to_owned()));
        assert_eq!(outcome(1, &[leaving("evicted"), mine("new")]), (0, String::new()), "it is kept for inspection");
    }

    #[test]
    fn no_copy_is_deleted_before_the_one_that_stays_is_available() {
        let mut set = set(1);
        set.spec.as_mut().unwrap().min_ready_seconds = Some(30);
        let at = |second: i64| "2026-01-01T00:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_secs(second);
        let outcome = |pods: &[Arc<Pod>], second: i64| {
            let plan = plan(&set, pods, &[], at(second));
            let going = plan.delete.iter().chain(&plan.superseded);
            (going.filter_map(|pod| pod.metadata.name.clone()).collect::<String>(), plan.recheck_at)
        };

        let extra = || annotated("x", &[(REPLACES, "a")]);
        let mut leaving = (*mine("a")).clone();
        let condition = json!({
            "type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet",
            "message": pods::AWAITS_REPLACEMENT,
        });
        leaving.status.as_mut().unwrap().conditions = Some(vec![serde_json::from_value(condition).unwrap()]);
        let mut restarting = (*mine("a")).clone();
        restarting.status.as_mut().unwrap().conditions = None;

        for (what, pair, going) in [
            ("its node is silent", [annotated("a", &[(DISPLACED, "true")]), extra()], "a"),
            ("it is back, but not Ready", [Arc::new(restarting), extra()], "a"),
            ("it is Ready again", [mine("a"), extra()], "x"),
            ("its node shuts down", [Arc::new(leaving), mine("b")], "a"),
        ] {
            assert_eq!(outcome(&pair, 29), (String::new(), Some(at(30))), "{what}");
            assert_eq!(outcome(&pair, 30), (going.to_owned(), None), "{what}");
        }
    }

    #[test]
    fn pods_rejected_by_every_node_are_recreated_with_backoff() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let refused = |second: i64| {
            let mut pod = (*ended("p", "Failed")).clone();
            pod.metadata.creation_timestamp = Some(Time(at(second)));
            Arc::new(pod)
        };
        let held = |replicas, made: &[i64], now| {
            let pods: Vec<_> = made.iter().map(|second| refused(*second)).collect();
            held_until(&set(replicas), &pods, at(now))
        };
        assert_eq!((held(1, &[], 0), held(1, &[0], 0)), (None, None), "another node may take it");
        assert_eq!((held(1, &[0, 0], 0), held(1, &[0, 0], 1)), (Some(at(1)), None));
        assert_eq!(held(1, &[0, 0, 1, 3, 7], 7), Some(at(15)));
        assert_eq!(held(1, &[0; 200], 0), Some(at(60)));
        assert_eq!((held(3, &[0; 3], 0), held(3, &[0; 6], 0)), (None, Some(at(1))));
        assert_eq!(held(1, &[9_000; 200], 0), None, "a clock was ahead");
        assert_eq!(held(1, &[0; 200], 600), None, "those that fell ill later are replaced at once");
    }

    #[test]
    fn terminated_and_terminating_pods_do_not_count() {
        let pods = [mine("a"), ended("b", "Failed"), ended("c", "Succeeded"), terminating("d")];
        let plan = plan(&set(3), &pods, &[], NOW);
        assert_eq!((plan.create, plan.delete.len()), (2, 0));
        let (status, _) = status(&set(3), &plan.owned, None, Timestamp::now());
        assert_eq!((status.replicas, status.ready_replicas, status.terminating_replicas), (1, Some(1), Some(1)));
        assert_eq!(status.observed_generation, Some(3));
    }

    #[test]
    fn an_orphan_is_adopted_and_counts_and_a_relabelled_pod_is_released_and_does_not() {
        let orphan = Arc::new(pod("orphan", json!({"app": "x"}), None));
        let relabelled = Arc::new(pod("gone", json!({"app": "y"}), Some("rs")));
        let foreign = Arc::new(pod("foreign", json!({"app": "x"}), Some("other")));
        let plan = plan(&set(3), &[orphan.clone(), relabelled.clone(), foreign], &[], NOW);
        assert_eq!(
            (plan.adopt.as_slice(), plan.release.as_slice(), plan.create),
            (&[orphan][..], &[relabelled][..], 2)
        );
        let (status, _) = status(&set(3), &plan.owned, None, Timestamp::now());
        assert_eq!((status.replicas, status.fully_labeled_replicas), (1, None));
    }

    /// Compares each step with the recorded behavior of Kubernetes.
    #[test]
    fn a_replica_set_matches_the_recorded_kubernetes_result() {
        let seen = |set: &ReplicaSet, pods: &[Arc<Pod>]| {
            let plan = plan(set, pods, &[], NOW);
            let (status, _) = status(set, &plan.owned, None, Timestamp::now());
            (plan.create, plan.delete.len(), serde_json::to_value(status).unwrap())
        };
        let all = |count: i32| {
            json!({
                "replicas": count, "fullyLabeledReplicas": count, "readyReplicas": count, "availableReplicas": count,
                "terminatingReplicas": 0, "observedGeneration": 3,
            })
        };
        let labels = json!({"app": "x", "tier": "web"});
        let orphan = Arc::new(pod("orphan", labels, None));
        assert_eq!(seen(&set(3), &[orphan, mine("a"), mine("b")]), (0, 0, all(3)));
        let relabelled = Arc::new(pod("orphan", json!({"app": "y"}), Some("rs")));
        assert_eq!(seen(&set(3), &[relabelled, mine("a"), mine("b")]), (1, 0, all(2)));
        assert_eq!(seen(&set(1), &[mine("a"), mine("b"), mine("c")]), (0, 2, all(3)));
        assert_eq!(seen(&set(1), &[mine("a")]), (0, 0, all(1)));
    }

    #[test]
    fn a_set_that_is_being_deleted_neither_creates_nor_deletes() {
        let mut set = set(3);
        set.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        assert_eq!(plan(&set, &[], &[], NOW), Plan::default());
        set.spec.as_mut().unwrap().replicas = Some(0);
        assert!(plan(&set, &[mine("a")], &[], NOW).delete.is_empty());
    }

    #[test]
    fn a_new_pod_is_named_after_the_set_and_owned_by_it() {
        let set = set(1);
        let pod = new_pod(&set, controller_reference("apps/v1", "ReplicaSet", &set.metadata));
        assert_eq!(pod.metadata.generate_name.as_deref(), Some("r-"));
        let owner = &pod.metadata.owner_references.unwrap()[0];
        assert_eq!((owner.uid.as_str(), owner.controller, owner.block_owner_deletion), ("rs", Some(true), Some(true)));
        assert_eq!(pod.metadata.labels.unwrap()["tier"], "web");
    }

    #[test]
    fn a_failure_sets_a_condition_that_clears_on_recovery() {
        let failure = Failure { reason: "FailedCreate", message: "no".to_owned() };
        let mut set = set(1);
        let (failed, _) = status(&set, &[], Some(&failure), Timestamp::now());
        let conditions = failed.conditions.clone().unwrap();
        assert_eq!(
            (conditions[0].type_.as_str(), conditions[0].reason.as_deref()),
            ("ReplicaFailure", Some("FailedCreate"))
        );
        set.status = Some(failed);
        assert_eq!(status(&set, &[], None, Timestamp::now()).0.conditions, None);
    }

    #[test]
    fn a_pod_not_yet_ready_for_min_ready_seconds_is_rechecked_in_time() {
        let mut set = set(1);
        set.spec.as_mut().unwrap().min_ready_seconds = Some(10);
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let (early, next) = status(&set, &[mine("a")], None, at("2026-01-01T00:00:03Z"));
        assert_eq!((early.available_replicas, next), (None, Some(at("2026-01-01T00:00:10Z"))));
        let (late, next) = status(&set, &[mine("a")], None, at("2026-01-01T00:00:10Z"));
        assert_eq!((late.available_replicas, next), (Some(1), None));
    }

    #[test]
    fn batches_double_and_add_up() {
        assert_eq!(batches(100).collect::<Vec<_>>(), [16, 32, 52]);
        assert_eq!(batches(3).collect::<Vec<_>>(), [3]);
        assert_eq!(batches(0).count(), 0);
    }

    proptest! {
        /// From any mixture of pods, repeated passes converge to exactly the desired number, wherever the first passes
        /// are interrupted.
        #[test]
        fn it_converges_from_any_state(
            replicas in 0i32..30,
            kinds in prop::collection::vec(0u8..6, 0..40),
            breaks in prop::collection::vec(0usize..12, 0..4),
        ) {
            let set = set(replicas);
            let mut pods: Vec<Arc<Pod>> = kinds.iter().enumerate().map(|(n, kind)| {
                let uid = format!("p{n}");
                match kind {
                    0 => ended(&uid, "Failed"),
                    1 => terminating(&uid),
                    2 => Arc::new(pod(&uid, json!({"app": "x"}), None)),
                    3 => Arc::new(pod(&uid, json!({"app": "y"}), Some("rs"))),
                    4 => Arc::new(pod(&uid, json!({"app": "x"}), Some("other"))),
                    _ => mine(&uid),
                }
            }).collect();
            let mut made = 0;
            for writes in breaks.into_iter().chain([usize::MAX; 4]) {
                let mut step = plan(&set, &pods, &pods, NOW);
                let claimed = step.adopt.len() + step.release.len();
                step.adopt.truncate(writes);
                step.release.truncate(writes - step.adopt.len());
                step.create = step.create.min(writes.saturating_sub(claimed));
                step.delete.truncate(writes.saturating_sub(claimed));
                for pod in &step.delete {
                    pods.retain(|other| other.metadata.uid != pod.metadata.uid);
                }
                for pod in &mut pods {
                    if step.adopt.contains(pod) {
                        let mut adopted = (**pod).clone();
                        let owner = controller_reference("apps/v1", "ReplicaSet", &set.metadata);
                        adopted.metadata.owner_references = Some(vec![owner]);
                        *pod = Arc::new(adopted);
                    } else if step.release.contains(pod) {
                        let mut released = (**pod).clone();
                        released.metadata.owner_references = None;
                        *pod = Arc::new(released);
                    }
                }
                for _ in 0..step.create {
                    made += 1;
                    pods.push(mine(&format!("new{made}")));
                }
            }
            let settled = plan(&set, &pods, &pods, NOW);
            prop_assert_eq!((settled.create, settled.delete.len(), settled.adopt.len(), settled.release.len()), (0, 0, 0, 0));
            let active = settled.owned.iter().filter(|pod| pods::is_active(pod)).count();
            prop_assert_eq!(active, replicas as usize);
        }
    }
}
