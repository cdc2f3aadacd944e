//! Gang scheduling: pods that start together or not at all, such as the workers of a distributed computation.
//!
//! ```text
//!   pending pods with one label ──popped together──▶ place_gang: places each beside the others ──▶ all are bound
//!                                                         │ too few pods, or too little capacity
//!                                                         └──▶ all placements are undone; an event gives the reason
//! ```
//!
//! Capacity is taken and released within one call, so no gang holds what another waits for, and gangs cannot deadlock.
//! Pods that are running or have succeeded count toward the size, so the replacement of a lost pod starts alone. Pure.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_pods::unschedulable::{ADVICE, AVAILABLE};

use super::fit::{Causes, Unschedulable};
use super::peers::Peer;
use super::requests::PodInfo;
use super::state::{NodeIndex, Snapshot};

/// Pods of one namespace with the same value of this label are a gang.
pub const GANG: &str = "phalanx.dev/gang";
/// The label with the number of pods that must start together.
pub const GANG_SIZE: &str = "phalanx.dev/gang-size";
/// The label with the UID of a pod's Job.
const JOB: &str = "batch.kubernetes.io/controller-uid";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GangId {
    namespace: String,
    name: String,
    /// Distinguishes the runs of a CronJob, whose other labels are the same.
    job: Option<String>,
}

impl GangId {
    /// The gang that a pod is in.
    pub fn of(pod: &Peer) -> Option<GangId> {
        GangId::from_labels(&pod.labels, &pod.namespace)
    }

    fn from_labels(labels: &BTreeMap<String, String>, namespace: &str) -> Option<GangId> {
        let name = labels.get(GANG).filter(|name| !name.is_empty())?.clone();
        Some(GangId { namespace: namespace.to_owned(), name, job: labels.get(JOB).cloned() })
    }
}

/// How many pods of each gang have a node or have succeeded.
#[derive(Debug, Default)]
pub struct Gangs {
    begun: HashMap<GangId, usize>,
    /// The succeeded pods, by UID.
    done: HashMap<Arc<str>, GangId>,
}

impl Gangs {
    /// Counts a pod that has a node. A terminating pod does not count, since its successor may belong to another run.
    pub fn add(&mut self, pod: &Peer) {
        if let Some(gang) = GangId::of(pod).filter(|_| !pod.leaving) {
            *self.begun.entry(gang).or_default() += 1;
        }
    }

    pub fn remove(&mut self, pod: &Peer) {
        if let Some(gang) = GangId::of(pod).filter(|_| !pod.leaving) {
            self.subtract(&gang);
        }
    }

    /// Counts a pod that has succeeded.
    pub fn finish(&mut self, pod: &Pod) {
        let ObjectMeta { labels, namespace, uid, deletion_timestamp, .. } = &pod.metadata;
        let gang =
            labels.as_ref().and_then(|labels| GangId::from_labels(labels, namespace.as_deref().unwrap_or_default()));
        if let (Some(gang), Some(uid), None) = (gang, uid, deletion_timestamp) {
            *self.begun.entry(gang.clone()).or_default() += 1;
            self.done.insert(Arc::from(uid.as_str()), gang);
        }
    }

    /// Forgets a deleted pod that may have succeeded.
    pub fn forget(&mut self, uid: &str) {
        if let Some(gang) = self.done.remove(uid) {
            self.subtract(&gang);
        }
    }

    fn subtract(&mut self, gang: &GangId) {
        if let Some(pods) = self.begun.get_mut(gang) {
            *pods -= 1;
            if *pods == 0 {
                self.begun.remove(gang);
            }
        }
    }
}

/// Why a gang cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GangWaits {
    pub reasons: String,
    /// Advice that follows the reasons.
    pub advice: String,
    pub causes: Causes,
    /// How many of its pods must be placed at once; 0 if capacity is not the problem.
    pub needs: usize,
}

/// A node for each pod, or why it has none.
pub type Places = Vec<Result<NodeIndex, Unschedulable>>;

impl Snapshot {
    /// Places the pending pods of a gang and takes their capacity. Returns one result per pod, in order. A pod may stay
    /// unplaced if the gang is large enough without it, or if it is the only one missing.
    ///
    /// # Errors
    /// If too few pods can be placed. No capacity is taken then.
    pub fn place_gang(&mut self, pods: &[PodInfo]) -> Result<Places, GangWaits> {
        self.place_gang_by(pods, &mut Snapshot::place)
    }

    /// Like [`Snapshot::place_gang`], for pods whose placement depends on more than the snapshot.
    ///
    /// # Errors
    /// As [`Snapshot::place_gang`].
    pub fn place_gang_by(
        &mut self,
        pods: &[PodInfo],
        place: &mut dyn FnMut(&mut Snapshot, &PodInfo) -> Result<NodeIndex, Unschedulable>,
    ) -> Result<Places, GangWaits> {
        let Some(gang) = pods.first().and_then(|pod| GangId::of(&pod.peer)) else { return Ok(Vec::new()) };
        let name = &gang.name;
        let waits = |reasons: String, advice: String| GangWaits { reasons, advice, causes: Causes::NONE, needs: 0 };
        let all = self.node_count();
        let sizes = pods.iter().filter_map(|pod| pod.peer.labels.get(GANG_SIZE)?.parse::<usize>().ok());
        let Some(size) = sizes.max().filter(|size| *size > 0) else {
            let why = format!("0/{all}{AVAILABLE}its label {GANG_SIZE} is not a positive integer.");
            let help = format!("{ADVICE}set its label {GANG_SIZE} to the number of pods that must start together.");
            return Err(waits(why, help));
        };
        let there = self.gangs.begun.get(&gang).copied().unwrap_or(0) + pods.len();
        if there < size {
            let why = format!("0/{all}{AVAILABLE}its gang {name:?} needs {size} pods to start, but has only {there}.");
            let missing = size - there;
            let more = if missing == 1 { "one more pod".to_owned() } else { format!("{missing} more pods") };
            return Err(waits(why, format!("{ADVICE}start {more} with the label {GANG}={name}.")));
        }
        // This many pods may stay unplaced.
        let spare = there - size;
        // A tentative placement releases the pod's preemption reservation, so save those.
        let promised = self.promised_to(pods);
        let mut places = Places::with_capacity(pods.len());
        let mut without = 0;
        for pod in pods {
            let place = place(self, pod);
            match &place {
                Ok(node) => self.assume(pod, *node),
                Err(why) => {
                    without += 1;
                    // A single pod blocks no other, and is treated like any pod.
                    if without > spare && pods.len() > 1 {
                        let found = there - pods.len() + places.iter().filter(|place| place.is_ok()).count();
                        let of_all =
                            format!("Its gang {name:?} needs {size} pods to start, but only {found} can be placed.");
                        let (reasons, advice) = (format!("{why} {of_all}"), why.advice());
                        let waits = GangWaits { reasons, advice, causes: why.causes, needs: pods.len() - spare };
                        for (pod, _) in pods.iter().zip(&places).filter(|(_, place)| place.is_ok()) {
                            self.forget(&pod.uid);
                        }
                        self.promise_again(promised);
                        return Err(waits);
                    }
                }
            }
            places.push(place);
        }
        Ok(places)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::core::tests::{asking, cluster, info, node, with};

    fn member(name: &str, gang: &str, size: usize) -> Value {
        with(asking(name, "1"), "/metadata/labels", json!({(GANG): gang, (GANG_SIZE): size.to_string()}))
    }

    fn members(gang: &str, size: usize, there: usize) -> Vec<PodInfo> {
        (0..there).map(|at| info(&member(&format!("{gang}{at}"), gang, size))).collect()
    }

    fn in_phase(pod: Value, on: &str, phase: &str) -> Pod {
        let mut pod = with(pod, "/spec/nodeName", json!(on));
        pod["status"] = json!({"phase": phase});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn gang_waits_for_all_its_pods_and_reports_it() {
        let mut snapshot = cluster(&[node("a", "4", 9)]);
        let waits = snapshot.place_gang(&members("train", 4, 2)).unwrap_err();
        let why = "0/1 nodes are available: its gang \"train\" needs 4 pods to start, but has only 2.";
        assert_eq!(waits.reasons, why);
        assert_eq!(waits.advice, " What would help: start 2 more pods with the label phalanx.dev/gang=train.");
        assert_eq!(snapshot.place_gang(&members("train", 4, 4)), Ok(vec![Ok(0); 4]));
        let unsized_one = with(asking("p", "1"), "/metadata/labels", json!({(GANG): "x"}));
        let waits = snapshot.place_gang(&[info(&unsized_one)]).unwrap_err();
        assert!(
            waits.reasons.contains("its label phalanx.dev/gang-size is not a positive integer"),
            "{}",
            waits.reasons
        );
    }

    #[test]
    fn of_two_competing_gangs_one_runs_and_the_other_reserves_nothing() {
        let mut snapshot = cluster(&[node("a", "2", 9), node("b", "2", 9)]);
        let (one, other) = (members("one", 3, 3), members("other", 3, 3));
        assert!(snapshot.place_gang(&one).is_ok());
        let waits = snapshot.place_gang(&other).unwrap_err();
        let why = "0/2 nodes are available: 2 Insufficient cpu. \
                   Its gang \"other\" needs 3 pods to start, but only 1 can be placed.";
        assert_eq!(waits.reasons, why);
        assert_eq!(snapshot.pods_on("a") + snapshot.pods_on("b"), 3);
        let eased = one.iter().fold(Causes::NONE, |eased, pod| eased.with(snapshot.remove_pod(&pod.uid)));
        assert!(eased.meets(waits.causes));
        assert!(snapshot.place_gang(&other).is_ok());
    }

    /// Two full nodes, and a gang of higher priority that needs both.
    fn crowded(allowed: i32) -> (Snapshot, Vec<PodInfo>) {
        let mut snapshot = cluster(&[node("a", "1", 9), node("b", "1", 9)]);
        for on in ["a", "b"] {
            let cheap = with(asking(&format!("cheap-{on}"), "1"), "/metadata/labels", json!({"app": "cheap"}));
            snapshot.upsert_pod(&in_phase(cheap, on, "Running"));
        }
        let budget = json!({
            "metadata": {"name": "cheap", "namespace": "default", "generation": 1},
            "spec": {"selector": {"matchLabels": {"app": "cheap"}}},
            "status": {"disruptionsAllowed": allowed, "observedGeneration": 1},
        });
        snapshot.upsert_budget(&serde_json::from_value(budget).unwrap());
        let high = |name: &str| info(&with(member(name, "train", 2), "/spec/priority", json!(9)));
        (snapshot, vec![high("g0"), high("g1")])
    }

    #[test]
    fn preemption_for_a_gang_is_all_or_nothing() {
        let (mut snapshot, gang) = crowded(2);
        let waits = snapshot.place_gang(&gang).unwrap_err();
        assert_eq!(waits.needs, 2);
        let plans = snapshot.preempt_for_all(&gang).expect("a way");
        let mut victims: Vec<&str> = plans.iter().flat_map(|plan| &plan.victims).map(|victim| &*victim.name).collect();
        victims.sort_unstable();
        assert_eq!(victims, ["cheap-a", "cheap-b"]);
        assert_eq!((snapshot.pods_on("a"), snapshot.pods_on("b")), (1, 1), "nobody has gone yet");
        snapshot.next_turn();
        assert!(snapshot.preempt_for_all(&gang).is_err(), "it waits for its victims");
        for victim in victims {
            snapshot.remove_pod(victim);
        }
        assert!(snapshot.place(&info(&asking("late", "1"))).is_err(), "the room is kept");
        assert!(snapshot.place_gang(&gang).is_ok());

        let (mut snapshot, gang) = crowded(1);
        assert!(snapshot.place_gang(&gang).is_err());
        assert!(snapshot.preempt_for_all(&gang).is_err(), "the budget lets one go, and that helps nobody");
        assert_eq!((snapshot.nominated("g0"), snapshot.nominated("g1")), (None, None));
        assert_eq!((snapshot.pods_on("a"), snapshot.pods_on("b")), (1, 1));
    }

    #[test]
    fn capacity_is_reserved_for_gang_until_last_victim_is_gone() {
        for (first, last) in [("cheap-a", "cheap-b"), ("cheap-b", "cheap-a")] {
            let (mut snapshot, gang) = crowded(2);
            assert!(snapshot.place_gang(&gang).is_err());
            assert!(snapshot.preempt_for_all(&gang).is_ok());
            snapshot.remove_pod(first);
            assert!(snapshot.place_gang(&gang).is_err(), "{last} still runs");
            assert!(snapshot.place(&info(&asking("late", "1"))).is_err(), "the room of {first} is kept");
            snapshot.remove_pod(last);
            assert!(snapshot.place_gang(&gang).is_ok());
        }
    }

    #[test]
    fn replacement_gang_member_is_scheduled_alone() {
        let mut snapshot = cluster(&[node("a", "9", 9)]);
        for (at, phase) in ["Running", "Succeeded", "Failed"].into_iter().enumerate() {
            snapshot.upsert_pod(&in_phase(member(&format!("p{at}"), "train", 3), "a", phase));
        }
        let next = [info(&member("next", "train", 3))];
        assert!(snapshot.place_gang(&next).is_ok(), "one runs, and one has done its work");
        snapshot.forget("next");
        snapshot.remove_pod("p1");
        assert!(snapshot.place_gang(&next).is_err(), "this one is there no more");
        let going = with(member("p0", "train", 3), "/metadata/deletionTimestamp", json!("2026-12-20T00:00:00Z"));
        snapshot.upsert_pod(&in_phase(going, "a", "Running"));
        let new = members("train", 3, 2);
        assert!(snapshot.place_gang(&new).is_err(), "one of those before is going");
    }

    #[test]
    fn the_next_run_of_a_job_is_another_gang() {
        let of_run = |name: &str, run: &str| {
            let mut pod = member(name, "train", 2);
            pod["metadata"]["labels"][JOB] = json!(run);
            pod
        };
        let mut snapshot = cluster(&[node("a", "9", 9)]);
        for (at, phase) in ["Running", "Succeeded"].into_iter().enumerate() {
            snapshot.upsert_pod(&in_phase(of_run(&format!("p{at}"), "1"), "a", phase));
        }
        assert!(snapshot.place_gang(&[info(&of_run("next", "2"))]).is_err());
        assert!(snapshot.place_gang(&[info(&of_run("next", "1"))]).is_ok());
    }

    proptest! {
        /// In any order of events, a gang has at least its minimum size or no pods, and a rejected gang leaves no
        /// state.
        #[test]
        fn gang_is_never_partially_scheduled(
            nodes in prop::collection::vec(0u32..5, 1..5),
            gangs in prop::collection::vec((1usize..6, 0usize..3), 1..8),
        ) {
            let nodes: Vec<Value> =
                (0..).zip(&nodes).map(|(at, cpu): (usize, _)| node(&format!("n{at}"), &cpu.to_string(), 9)).collect();
            let mut snapshot = cluster(&nodes);
            for (at, (size, more)) in gangs.iter().enumerate() {
                let pods = members(&format!("g{at}-"), *size, size + more);
                let before: Vec<_> = snapshot.room.iter().map(|room| (room.cpu_used_milli, room.pods)).collect();
                let result = snapshot.place_gang(&pods);
                let there = pods.iter().filter(|pod| snapshot.is_accounted(&pod.uid)).count();
                match result {
                    Ok(places) => {
                        prop_assert!(there >= *size || pods.len() == 1);
                        prop_assert_eq!(places.iter().filter(|place| place.is_ok()).count(), there);
                    }
                    Err(_) => {
                        let after: Vec<_> = snapshot.room.iter().map(|room| (room.cpu_used_milli, room.pods)).collect();
                        prop_assert_eq!((there, after), (0, before));
                    }
                }
            }
        }
    }
}
