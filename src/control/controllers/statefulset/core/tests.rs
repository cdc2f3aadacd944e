//! StatefulSets on a simulated cluster, where the controller may crash between any two writes.

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

/// The image of a template that never runs.
const BAD: u8 = 9;

struct Sim {
    set: StatefulSet,
    pods: BTreeMap<String, Arc<Pod>>,
    claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    made: u32,
    now: Timestamp,
}

fn revision(image: u8) -> Revision {
    let template = json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image.to_string()}]}});
    Revision { name: format!("db-{image}"), template: serde_json::from_value(template).unwrap() }
}

impl Sim {
    fn new(spec: Value) -> Sim {
        let mut value = json!({
            "metadata": {"name": "db", "namespace": "default", "uid": "s", "generation": 1},
            "spec": {
                "replicas": 3, "serviceName": "db", "selector": {"matchLabels": {"app": "x"}},
                "template": serde_json::to_value(revision(0).template).unwrap(),
                "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
            },
        });
        for (key, field) in spec.as_object().unwrap() {
            value["spec"][key] = field.clone();
        }
        let set = serde_json::from_value(value).unwrap();
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        Sim { set, pods: BTreeMap::new(), claims: BTreeMap::new(), made: 0, now }
    }

    fn spec(&mut self) -> &mut StatefulSetSpec {
        self.set.spec.as_mut().unwrap()
    }

    fn image(&mut self, image: u8) {
        self.spec().template = revision(image).template;
    }

    fn plan(&self) -> Plan {
        let template = &self.set.spec.as_ref().unwrap().template;
        let image = template.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        let update = revision(image.parse().unwrap());
        let name = self.set.status.as_ref().and_then(|status| status.current_revision.clone());
        let current = name.map_or(update.clone(), |name| revision(name[3..].parse().unwrap()));
        let pods: Vec<Arc<Pod>> = self.pods.values().cloned().collect();
        let claim = |name: &str| self.claims.get(name).cloned();
        let (set, since, now) = (&self.set, Timestamp::UNIX_EPOCH, self.now);
        plan(&View { set, current: &current, update: &update, pods: &pods, claim: &claim, collisions: 0, since, now })
    }

    fn wanted(&self) -> Range<i32> {
        let spec = self.set.spec.as_ref().unwrap();
        let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        start..start + spec.replicas.unwrap()
    }

    fn serves(&self, ordinal: i32) -> bool {
        self.pods.get(&format!("db-{ordinal}")).is_some_and(|pod| is_healthy(pod))
    }

    /// Runs one pass in which the controller crashes after `writes` writes. Returns how many writes were planned.
    fn pass(&mut self, writes: usize) -> usize {
        let plan = self.plan();
        let ordered = self.spec().pod_management_policy.as_deref() != Some("Parallel");
        assert!(!ordered || plan.create.len() <= 1, "one after the other: {plan:?}");
        self.check_bounds(&plan);
        let mut done = 0;
        let mut may = || {
            done += 1;
            done <= writes
        };
        for claim in plan.claims {
            if may() {
                self.claims.insert(claim.metadata.name.clone().unwrap(), Arc::new(claim));
            }
        }
        for (_, claim) in plan.missing {
            if may() {
                self.claims.insert(claim.metadata.name.clone().unwrap(), Arc::new(claim));
            }
        }
        for pod in plan.update {
            if may() {
                self.pods.insert(pod.metadata.name.clone().unwrap(), Arc::new(pod));
            }
        }
        for Birth { claims, mut pod } in plan.create {
            for claim in claims {
                if may() {
                    let name = claim.metadata.name.clone().unwrap();
                    assert_eq!(self.claims.insert(name, Arc::new(claim)), None, "a claim is made once");
                }
            }
            if may() {
                let name = pod.metadata.name.clone().unwrap();
                let ordinal = ordinal_of(&self.set, &pod).unwrap();
                assert!(self.wanted().contains(&ordinal));
                assert!(self.claims.contains_key(&format!("data-{name}")), "its claim comes first");
                assert!(
                    !ordered || (self.wanted().start..ordinal).all(|before| self.serves(before)),
                    "{name} is early"
                );
                self.made += 1;
                pod.metadata.uid = Some(self.made.to_string());
                assert_eq!(self.pods.insert(name, Arc::new(pod)), None, "two pods of one ordinal");
            }
        }
        for pod in plan.delete {
            if may() {
                self.end(&pod);
            }
        }
        if may() {
            self.set.status = Some(plan.status);
        }
        done - 1
    }

    /// Checks that an update never leaves too few available pods.
    fn check_bounds(&self, plan: &Plan) {
        let wanted = self.wanted();
        let taken = plan.delete.iter().filter(|pod| {
            is_healthy(pod) && ordinal_of(&self.set, pod).is_some_and(|ordinal| wanted.contains(&ordinal))
        });
        let (taken, ill) = (taken.count(), wanted.filter(|ordinal| !self.serves(*ordinal)).count());
        let most = max_unavailable(self.set.spec.as_ref().unwrap());
        assert!(taken == 0 || taken + ill <= most, "{taken} more than {ill} are gone, {most} allowed");
    }

    /// Deletes a pod gracefully: if it runs on a node, that must stop it first.
    fn end(&mut self, pod: &Pod) {
        let name = pod.metadata.name.clone().unwrap();
        if pods::is_finished(pod) {
            self.pods.remove(&name);
        } else if let Some(known) = self.pods.get_mut(&name) {
            Arc::make_mut(known).metadata.deletion_timestamp = Some(Time(self.now));
        }
    }

    fn set_phase(&mut self, ordinal: i32, phase: &str) {
        let Some(pod) = self.pods.get_mut(&format!("db-{ordinal}")) else { return };
        let image = pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        let phase = if image == BAD.to_string() { "Pending" } else { phase };
        let status = json!({"phase": phase, "conditions": [{
            "type": "Ready", "status": if phase == "Running" { "True" } else { "False" }, "lastTransitionTime": self.now,
        }]});
        Arc::make_mut(pod).status = Some(serde_json::from_value(status).unwrap());
    }

    /// Lets all nodes act: terminating pods disappear, and all others run.
    fn nodes(&mut self) {
        self.pods.retain(|_, pod| !pods::is_terminating(pod));
        let ordinals: Vec<i32> = self.pods.values().filter_map(|pod| ordinal_of(&self.set, pod)).collect();
        for ordinal in ordinals {
            if !self.pods.get(&format!("db-{ordinal}")).is_some_and(|pod| pods::is_finished(pod)) {
                self.set_phase(ordinal, "Running");
            }
        }
    }

    fn settle(&mut self) {
        for _ in 0..100 {
            let writes = self.pass(usize::MAX);
            let before = self.pods.clone();
            self.nodes();
            if writes == 0 && before == self.pods {
                return;
            }
        }
        panic!("it does not come to rest: {:?}", self.plan());
    }

    /// The ordinals that have a pod, each with the image that it runs.
    fn images(&self) -> Vec<(i32, String)> {
        let image = |pod: &Pod| pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        let mut images: Vec<_> =
            self.pods.values().map(|pod| (ordinal_of(&self.set, pod).unwrap(), image(pod))).collect();
        images.sort();
        images
    }
}

fn all(ordinals: Range<i32>, image: &str) -> Vec<(i32, String)> {
    ordinals.map(|ordinal| (ordinal, image.to_owned())).collect()
}

#[test]
fn pods_are_created_in_order_with_their_identity() {
    let mut sim = Sim::new(json!({"ordinals": {"start": 5}}));
    sim.pass(usize::MAX);
    assert_eq!(sim.images(), all(5..6, "0"));
    sim.settle();
    assert_eq!(sim.images(), all(5..8, "0"));
    let pod = &sim.pods["db-6"];
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("db-6"), Some("db")));
    let labels = pod.metadata.labels.as_ref().unwrap();
    assert_eq!((&*labels["apps.kubernetes.io/pod-index"], &*labels["controller-revision-hash"]), ("6", "db-0"));
    assert!(pods::is_exclusive(pod), "it must never run twice");
}

#[test]
fn an_update_stops_at_its_partition_and_counts_what_kubernetes_counts() {
    let mut sim = Sim::new(json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}}));
    sim.settle();
    sim.image(1);
    sim.settle();
    assert_eq!(sim.images(), [all(0..2, "0"), all(2..3, "1")].concat());
    let status = sim.set.status.clone().unwrap();
    assert_eq!((status.current_revision.as_deref(), status.update_revision.as_deref()), (Some("db-0"), Some("db-1")));
    assert_eq!((status.replicas, status.current_replicas, status.updated_replicas), (3, Some(2), Some(1)));
    sim.pods.retain(|name, _| name == "db-2");
    sim.settle();
    assert_eq!(sim.images()[..2], all(0..2, "0"), "below the partition they come back as they were");
    sim.spec().update_strategy = None;
    sim.settle();
    assert_eq!(sim.images(), all(0..3, "1"));
    assert_eq!(sim.set.status.unwrap().current_revision.as_deref(), Some("db-1"));
}

/// Compares each step with the recorded behavior of Kubernetes.
#[test]
fn a_stateful_set_matches_the_recorded_kubernetes_result() {
    let mut sim = Sim::new(json!({}));
    let seen = |sim: &mut Sim| {
        sim.settle();
        let status = serde_json::to_value(&sim.set.status).unwrap();
        let counts = ["replicas", "readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
        let counts = counts.map(|field| status[field].to_string()).join(" ");
        format!("{counts}, {} to {}", status["currentRevision"], status["updateRevision"])
    };
    let whole = |revision: u8| format!("3 3 3 3 3, \"db-{revision}\" to \"db-{revision}\"");
    assert_eq!(seen(&mut sim), whole(0));
    sim.pods.remove("db-1");
    assert_eq!(seen(&mut sim), whole(0));
    let partition = |at: i32| serde_json::from_value(json!({"rollingUpdate": {"partition": at}})).unwrap();
    sim.spec().update_strategy = partition(2);
    sim.image(1);
    assert_eq!(seen(&mut sim), "3 3 2 1 3, \"db-0\" to \"db-1\"");
    sim.spec().update_strategy = partition(0);
    assert_eq!(seen(&mut sim), whole(1));
    // `kubectl rollout undo`, and `scale`.
    sim.image(0);
    assert_eq!(seen(&mut sim), whole(0));
    sim.spec().replicas = Some(1);
    assert_eq!(seen(&mut sim), whole(0).replace('3', "1"));
}

#[test]
fn pods_that_never_ran_do_not_block_a_corrected_update() {
    for policy in ["OrderedReady", "Parallel"] {
        let mut sim = Sim::new(json!({"podManagementPolicy": policy}));
        sim.image(BAD);
        for _ in 0..5 {
            sim.pass(usize::MAX);
            sim.nodes();
        }
        sim.image(1);
        sim.settle();
        assert_eq!(sim.images(), all(0..3, "1"));
    }
}

#[test]
fn a_stuck_update_does_not_replace_a_pod_that_is_only_restarting() {
    let mut sim = Sim::new(json!({}));
    sim.settle();
    sim.image(BAD);
    sim.settle();
    let stuck = [all(0..2, "0"), all(2..3, "9")].concat();
    assert_eq!(sim.images(), stuck);
    // Its node has restarted, or its container has exited and waits for a restart.
    sim.set_phase(0, "Pending");
    sim.settle();
    assert_eq!(sim.images(), stuck);
    sim.image(1);
    sim.settle();
    assert_eq!(sim.images(), all(0..3, "1"));
}

#[test]
fn a_stuck_update_rolls_back_if_auto_rollback_is_enabled() {
    let mut sim = Sim::new(json!({}));
    sim.settle();
    sim.image(BAD);
    for _ in 0..3 {
        sim.pass(usize::MAX);
        sim.nodes();
    }
    assert_eq!((sim.plan().rollback, sim.plan().again_at), (None, None), "nobody asked");
    sim.set.metadata.annotations = Some([("phalanx.dev/auto-rollback".to_owned(), "true".to_owned())].into());
    let plan = sim.plan();
    assert_eq!(plan.rollback, None);
    sim.now = plan.again_at.unwrap();
    let back = sim.plan().rollback.unwrap();
    assert_eq!(back.message, "Pod db-2 of revision db-9 was not ready for 10 minutes: rolling back to revision db-0");
    sim.spec().template = back.template;
    sim.settle();
    assert_eq!((sim.images(), sim.plan().rollback), (all(0..3, "0"), None));
}

#[test]
fn the_on_delete_strategy_updates_nothing_automatically() {
    let mut sim = Sim::new(json!({"updateStrategy": {"type": "OnDelete"}}));
    sim.settle();
    sim.image(1);
    sim.settle();
    assert_eq!(sim.images(), all(0..3, "0"));
    sim.pods.remove("db-1");
    sim.settle();
    assert_eq!(sim.images()[1].1, "1");
}

#[test]
fn a_pod_waits_until_a_terminating_claim_is_deleted() {
    let mut sim = Sim::new(json!({"replicas": 1, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}));
    sim.settle();
    sim.spec().replicas = Some(0);
    sim.settle();
    assert_eq!(sim.claims["data-db-0"].metadata.owner_references.as_ref().unwrap()[0].kind, "Pod");
    sim.spec().replicas = Some(1);
    sim.pass(usize::MAX);
    assert!(sim.pods.is_empty());
    sim.claims.clear();
    sim.settle();
    assert_eq!((sim.pods.len(), sim.claims.len()), (1, 1));
}

#[test]
fn a_deleted_claim_is_recreated_for_a_pending_pod() {
    let mut sim = Sim::new(json!({"replicas": 2}));
    sim.settle();
    sim.claims.clear();
    sim.set_phase(1, "Pending");
    sim.pass(usize::MAX);
    assert_eq!(sim.claims.keys().collect::<Vec<_>>(), ["data-db-1"], "the other pod has its volume");
}

#[test]
fn a_pod_counts_when_it_was_ready_for_long_enough() {
    let mut sim = Sim::new(json!({"minReadySeconds": 10}));
    sim.pass(usize::MAX);
    sim.nodes();
    let plan = sim.plan();
    let later = sim.now + SignedDuration::from_secs(10);
    assert_eq!((plan.create.len(), plan.again_at), (0, Some(later)));
    assert_eq!((plan.status.ready_replicas, plan.status.available_replicas), (Some(1), Some(0)));
    sim.now = later;
    assert_eq!(sim.plan().create.len(), 1);
}

#[test]
fn only_pods_with_a_name_of_the_set_are_its_own() {
    let set = Sim::new(json!({})).set;
    let pod = |name: &str| {
        let value = json!({"metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": "x"}}});
        Arc::new(serde_json::from_value::<Pod>(value).unwrap())
    };
    let claimed = claimed(&set, &["db-0", "db-01", "db-x", "db--1", "web-0"].map(pod));
    assert_eq!((claimed.own, claimed.adopt.len(), claimed.release.len()), (vec![pod("db-0")], 1, 0));
}

#[derive(Clone, Debug)]
enum Step {
    /// A pass that crashes after this many writes.
    Pass(usize),
    Nodes,
    Runs(i32),
    Fails(i32),
    /// The pod is deleted.
    Ends(i32),
    /// The pod's node is lost, and has stopped it.
    Lost(i32),
    Scale(i32),
    Image(u8),
    Partition(i32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => prop_oneof![Just(usize::MAX), 0usize..4].prop_map(Step::Pass),
        2 => Just(Step::Nodes),
        3 => (0i32..5).prop_map(Step::Runs),
        1 => (0i32..5).prop_map(Step::Fails),
        1 => (0i32..5).prop_map(Step::Ends),
        1 => (0i32..5).prop_map(Step::Lost),
        1 => (0i32..5).prop_map(Step::Scale),
        1 => prop_oneof![0u8..3, Just(BAD)].prop_map(Step::Image),
        1 => (0i32..5).prop_map(Step::Partition),
    ];
    prop::collection::vec(step, 0..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Whatever happens to pods, nodes, the template and the controller, no ordinal ever has two pods, an update stays
    /// within its bounds, and the set converges. The simulation checks the first two at each write.
    #[test]
    fn there_are_never_two_pods_of_one_ordinal(parallel in any::<bool>(), most in 1i32..4, steps in steps()) {
        let mut sim = Sim::new(json!({
            "podManagementPolicy": if parallel { "Parallel" } else { "OrderedReady" },
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": most}},
        }));
        for step in steps {
            match step {
                Step::Pass(writes) => { sim.pass(writes); }
                Step::Nodes => sim.nodes(),
                Step::Runs(ordinal) => sim.set_phase(ordinal, "Running"),
                Step::Fails(ordinal) => sim.set_phase(ordinal, "Failed"),
                Step::Ends(ordinal) => {
                    if let Some(pod) = sim.pods.get(&format!("db-{ordinal}")).cloned() {
                        sim.end(&pod);
                    }
                }
                Step::Lost(ordinal) => { sim.pods.remove(&format!("db-{ordinal}")); }
                Step::Scale(replicas) => sim.spec().replicas = Some(replicas),
                Step::Image(image) => sim.image(image),
                Step::Partition(partition) => {
                    let strategy = sim.spec().update_strategy.as_mut().unwrap();
                    strategy.rolling_update.as_mut().unwrap().partition = Some(partition);
                }
            }
        }
        sim.image(1);
        sim.spec().update_strategy.as_mut().unwrap().rolling_update.as_mut().unwrap().partition = None;
        sim.settle();
        prop_assert_eq!(sim.images(), all(sim.wanted(), "1"));
    }
}
