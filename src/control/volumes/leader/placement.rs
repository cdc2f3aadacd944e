//! Predicts, by the scheduler's own rules, whether pods can follow their volumes to another node. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use phalanx_api::volume_data::{PAUSED, Place, annotate};
use phalanx_node_control::volumes::place_at;
use phalanx_pods::volumes::{VolumeView, claim_of};
use phalanx_pods::{is_finished, node_name};
use phalanx_scheduler::fit::Unschedulable;
use phalanx_scheduler::state::Snapshot;

use super::error::Failure;
use super::records::name;

/// The objects that decide where a pod can run.
pub(super) struct Objects {
    pub namespaces: Vec<Arc<Namespace>>,
    pub nodes: Vec<Arc<Node>>,
    pub pods: Vec<Arc<Pod>>,
    pub budgets: Vec<Arc<PodDisruptionBudget>>,
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    pub volumes: Vec<Arc<PersistentVolume>>,
}

pub(super) type Check = fn(&Objects, &[Arc<Pod>], &[String], &str) -> Result<(), Failure>;

/// Whether a pod counts as placed if the scheduler would evict others for it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Preemption {
    Allowed,
    Refused,
}

/// Like [`check`], for pods that are down, which may preempt others as after any failure. It ignores what they would
/// wait for on any node: claims that are not bound yet, and the pods of their affinity, which may have lost their data.
pub(super) fn check_arrival(
    objects: &Objects,
    pods: &[Arc<Pod>],
    moving: &[String],
    target: &str,
) -> Result<(), Failure> {
    let is_bound = |wanted: &str| {
        let claim = objects.claims.iter().find(|claim| name(&***claim) == wanted);
        claim.and_then(|claim| claim.status.as_ref()?.phase.as_deref()) == Some("Bound")
    };

    let relaxed = |pod: &Arc<Pod>| {
        let mut unplaced = Pod::clone(pod);
        let mut volumes = unplaced.spec.get_or_insert_default().volumes.take().unwrap_or_default();
        volumes.retain(|volume: &Volume| claim_of(pod, volume).is_none_or(|claim| is_bound(&claim)));
        let fits_nowhere = place(objects, &[Arc::new(unplaced.clone())], &[], target, Preemption::Allowed).is_err();

        let spec = unplaced.spec.get_or_insert_default();
        spec.volumes = Some(volumes);
        if fits_nowhere && let Some(affinity) = &mut spec.affinity {
            affinity.pod_affinity = None;
        }
        Arc::new(unplaced)
    };
    let pods: Vec<Arc<Pod>> = pods.iter().map(relaxed).collect();

    place(objects, &pods, moving, target, Preemption::Allowed)
}

/// Fails if one of `pods` could not be scheduled once the volumes with the names `moving` are on `target`. Pods
/// that run are never moved at the cost of others.
pub(super) fn check(objects: &Objects, pods: &[Arc<Pod>], moving: &[String], target: &str) -> Result<(), Failure> {
    place(objects, pods, moving, target, Preemption::Refused)
}

fn place(
    objects: &Objects,
    pods: &[Arc<Pod>],
    moving: &[String],
    target: &str,
    preemption: Preemption,
) -> Result<(), Failure> {
    let mut snapshot = Snapshot::new();
    for budget in &objects.budgets {
        snapshot.upsert_budget(budget);
    }
    for namespace in &objects.namespaces {
        snapshot.set_namespace(name(&**namespace), namespace.metadata.labels.as_ref());
    }
    for node in &objects.nodes {
        snapshot.upsert_node(node);
    }
    let stays = |pod: &Pod| pods.iter().all(|moved| moved.metadata.uid != pod.metadata.uid);
    for pod in objects.pods.iter().filter(|pod| node_name(pod).is_some() && !is_finished(pod) && stays(pod)) {
        snapshot.upsert_pod(pod);
    }

    let mut view = VolumeView::default();
    for claim in &objects.claims {
        view.upsert_claim(claim);
    }
    for volume in &objects.volumes {
        let mut volume = PersistentVolume::clone(volume);
        annotate(&mut volume.metadata, PAUSED, None);
        if moving.iter().any(|moved| moved == name(&volume)) {
            place_at(&mut volume, &Place { node: target.to_owned(), path: String::new() });
        }
        view.upsert_volume(&volume);
    }

    // The extra pod of a rollout that is stuck would otherwise be counted twice.
    let has_placed = pods.iter().any(|pod| node_name(pod).is_some());
    let counts = |pod: &Pod| pod.metadata.deletion_timestamp.is_none() && (node_name(pod).is_some() || !has_placed);
    for pod in pods.iter().filter(|pod| counts(pod)) {
        let mut replacement = Pod::clone(pod);
        replacement.spec.get_or_insert_default().node_name = None;

        let mut info = snapshot.read(&replacement).with_volumes(view.needs(&replacement));
        info.preempts &= preemption == Preemption::Allowed;

        let placed = snapshot.try_place(&info).or_else(|reason| {
            let plan = snapshot.preempt_in_one_call(&info).ok_or(reason)?;
            for victim in &plan.victims {
                snapshot.remove_pod(&victim.uid);
            }
            Ok(plan.node)
        });
        let node = placed.map_err(|reason: Unschedulable| Failure::DoesNotFit {
            pod: name(&**pod).to_owned(),
            node: target.to_owned(),
            reason: reason.to_string(),
        })?;
        snapshot.assume(&info, node);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Whether a pending pod with the claim `data` may get it on `target`. Only the node `fast` has the label `disk`.
    fn arrives(spec: Value, target: &str) -> bool {
        let (objects, pod) = cluster(spec);
        check_arrival(&objects, &[pod], &["lost".to_owned()], target).is_ok()
    }

    fn cluster(mut spec: Value) -> (Objects, Arc<Pod>) {
        let node = |name: &str, mut labels: Value| {
            labels["kubernetes.io/hostname"] = name.into();
            let room = json!({"cpu": "2", "memory": "1Gi", "pods": "10"});
            let status = json!({"allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": name, "labels": labels}, "status": status});
            Arc::new(serde_json::from_value::<Node>(node).unwrap())
        };
        let claim = json!({
            "metadata": {"name": "data", "namespace": "shop"},
            "spec": {"volumeName": "lost"},
            "status": {"phase": "Bound"},
        });
        let volume = json!({"metadata": {"name": "lost"}, "spec": {"local": {"path": "/lost"}}});
        let objects = Objects {
            namespaces: Vec::new(),
            nodes: vec![node("fast", json!({"disk": "ssd"})), node("slow", json!({}))],
            pods: Vec::new(),
            budgets: Vec::new(),
            claims: vec![Arc::new(serde_json::from_value(claim).unwrap())],
            volumes: vec![Arc::new(serde_json::from_value(volume).unwrap())],
        };

        let data = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
        spec["volumes"] = json!([data, {"name": "scratch", "ephemeral": {}}]);
        spec["containers"] = json!([{"name": "db", "resources": {"requests": {"cpu": "1"}}}]);
        let pod = json!({"metadata": {"name": "db-0", "namespace": "shop", "uid": "db-0"}, "spec": spec});
        let pod: Pod = serde_json::from_value(pod).unwrap();

        (objects, Arc::new(pod))
    }

    #[test]
    fn lost_data_is_withheld_only_for_a_reason_that_concerns_the_target() {
        let mut spec = json!({"nodeSelector": {"disk": "ssd"}});
        assert!(arrives(spec.clone(), "fast"));
        assert!(!arrives(spec.clone(), "slow"));

        let term = json!({"labelSelector": {"matchLabels": {"app": "cache"}}, "topologyKey": "disk"});
        spec["affinity"] = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        assert!(arrives(spec.clone(), "fast"));
        assert!(!arrives(spec, "slow"));
    }

    #[test]
    fn a_restore_counts_on_preemption_within_budgets_but_a_move_does_not() {
        let passes = |check: Check, spec: Value, evictions_allowed: i32| {
            let (mut objects, pod) = cluster(spec);
            let metadata = json!({"name": "batch", "namespace": "other", "uid": "batch"});
            let container = json!({"name": "main", "resources": {"requests": {"cpu": "2"}}});
            let batch = json!({"metadata": metadata, "spec": {"nodeName": "fast", "containers": [container]}});
            let status = json!({"disruptionsAllowed": evictions_allowed});
            let budget = json!({"metadata": metadata, "spec": {"selector": {}}, "status": status});

            objects.pods.push(Arc::new(serde_json::from_value(batch).unwrap()));
            objects.budgets.push(Arc::new(serde_json::from_value(budget).unwrap()));
            check(&objects, &[pod], &["lost".to_owned()], "fast").is_ok()
        };

        assert!(passes(check_arrival, json!({"priority": 5}), 1));
        assert!(!passes(check_arrival, json!({"priority": 5}), 0));
        assert!(!passes(check_arrival, json!({"priority": 0}), 1));
        assert!(!passes(check_arrival, json!({"priority": 5, "preemptionPolicy": "Never"}), 1));
        assert!(!passes(check, json!({"priority": 5}), 1));
    }
}
