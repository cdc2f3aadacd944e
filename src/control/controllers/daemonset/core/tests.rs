//! DaemonSets on a simulated cluster: pods are bound at once and become ready on request. Nodes are lost and return,
//! and the controller may crash between any two writes.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::placement::new_pod;
use super::*;

struct Sim {
    set: DaemonSet,
    way: Option<Way>,
    hash: String,
    nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<Pod>>,
    made: usize,
    now: Timestamp,
}

impl Sim {
    fn new(nodes: usize, strategy: Value) -> Sim {
        let value = json!({
            "metadata": {"name": "d", "namespace": "default", "uid": "d", "generation": 1},
            "spec": {
                "selector": {"matchLabels": {"app": "x"}},
                "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"containers": []}},
                "updateStrategy": strategy,
            },
        });
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let set = serde_json::from_value(value).unwrap();
        let mut sim = Sim { set, way: None, hash: "h0".to_owned(), nodes: Vec::new(), pods: Vec::new(), made: 0, now };
        (0..nodes).for_each(|node| sim.join(node, json!([])));
        sim
    }

    fn join(&mut self, node: usize, taints: Value) {
        let name = format!("n{node}");
        self.nodes.retain(|known| known.metadata.name.as_ref() != Some(&name));
        let value = json!({"metadata": {"name": name}, "spec": {"taints": taints}});
        self.nodes.push(Arc::new(serde_json::from_value(value).unwrap()));
    }

    fn plan(&self) -> Plan {
        let (set, hash, pods, nodes) = (&self.set, &*self.hash, &*self.pods, &*self.nodes);
        let (way, since, now) = (self.way.as_ref(), Timestamp::UNIX_EPOCH, self.now);
        plan(&View { set, hash, pods, nodes, way, collisions: 0, since, now })
    }

    /// Loses a node. Its terminating pods are gone, and the state of its other pods is unknown.
    fn lose(&mut self, node: usize) {
        let name = format!("n{node}");
        let taint = |effect: &str| json!({"key": "node.kubernetes.io/unreachable", "effect": effect});
        self.join(node, json!([taint("NoSchedule"), taint("NoExecute")]));
        self.pods.retain(|pod| !pods::is_terminating(pod) || target(pod) != Some(&*name));
        for at in 0..self.pods.len() {
            if target(&self.pods[at]) == Some(&*name) {
                self.set_phase(at, "Unknown");
            }
        }
    }

    /// Runs one pass. Returns whether there was anything to do.
    fn pass(&mut self) -> bool {
        self.pass_until(usize::MAX)
    }

    /// Runs one pass in which the controller crashes after `writes` writes.
    fn pass_until(&mut self, writes: usize) -> bool {
        let plan = self.plan();
        let going = plan.delete.iter().chain(plan.ended.iter().map(|(_, pod)| pod));
        for pod in going.take(writes.saturating_sub(plan.create.len())) {
            let at = self
                .pods
                .iter()
                .position(|known| known.metadata.name == pod.metadata.name)
                .expect("a pod that is there");
            Arc::make_mut(&mut self.pods[at]).metadata.deletion_timestamp = Some(Time(self.now));
        }
        for node in plan.create.iter().take(writes) {
            self.made += 1;
            let mut pod = new_pod(&self.set, &self.hash, node);
            pod.metadata.name = Some(format!("d-{:05}", self.made));
            assert_eq!(target(&pod), Some(&**node));
            pod.spec.as_mut().unwrap().node_name = Some(node.clone());
            self.pods.push(Arc::new(pod));
        }
        !plan.create.is_empty() || !plan.delete.is_empty() || !plan.ended.is_empty()
    }

    fn set_phase(&mut self, at: usize, phase: &str) {
        let Some(pod) = self.pods.get_mut(at) else { return };
        let ready = if phase == "Running" { "True" } else { "False" };
        let status =
            json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": self.now}]});
        Arc::make_mut(pod).status = Some(serde_json::from_value(status).unwrap());
    }

    fn end(&mut self) {
        self.pods.retain(|pod| !pods::is_terminating(pod));
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            self.end();
            (0..self.pods.len()).for_each(|at| self.set_phase(at, "Running"));
            if !self.pass() {
                return;
            }
        }
        panic!("it does not come to rest: {:?}", self.plan());
    }

    /// The nodes that are reachable and untainted.
    fn well(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.iter().filter(|node| node.spec.as_ref().unwrap().taints.as_ref().is_none_or(Vec::is_empty))
    }

    /// How many of those nodes have an available pod.
    fn available(&self) -> usize {
        let serves = |pod: &Pod| pods::is_ready(pod) && !pods::is_terminating(pod);
        let is_on = |pod: &Pod, node: &Node| target(pod) == node.metadata.name.as_deref();
        self.well().filter(|node| self.pods.iter().any(|pod| serves(pod) && is_on(pod, node))).count()
    }

    /// The node name of each pod.
    fn placed(&self) -> Vec<&str> {
        let mut placed: Vec<&str> = self.pods.iter().filter_map(|pod| target(pod)).collect();
        placed.sort_unstable();
        placed
    }
}

fn rolling(unavailable: usize, surge: usize) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}})
}

#[test]
fn a_new_node_gets_its_pod_immediately_and_a_cordoned_one_keeps_it() {
    let mut sim = Sim::new(2, rolling(1, 0));
    sim.settle();
    assert_eq!(sim.placed(), ["n0", "n1"]);
    sim.join(2, json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]));
    assert_eq!(sim.plan().create, ["n2"]);
    sim.settle();
    sim.join(0, json!([{"key": "dedicated", "effect": "NoSchedule"}]));
    sim.join(1, json!([{"key": "dedicated", "effect": "NoExecute"}]));
    sim.settle();
    assert_eq!(sim.placed(), ["n0", "n2"], "one keeps what it has");
    let status = sim.plan().status;
    assert_eq!((status.desired_number_scheduled, status.number_misscheduled), (1, 1));
    assert_eq!((status.number_available, status.number_unavailable), (Some(1), None));
}

/// Compares each step with the recorded behavior of Kubernetes.
#[test]
fn a_daemon_set_matches_the_recorded_kubernetes_result() {
    let mut sim = Sim::new(3, rolling(1, 0));
    let seen = |sim: &mut Sim| {
        sim.settle();
        serde_json::to_value(sim.plan().status).unwrap()
    };
    let all = |count: i32| {
        json!({
            "currentNumberScheduled": count, "numberMisscheduled": 0, "desiredNumberScheduled": count, "numberReady": count,
            "observedGeneration": 1, "updatedNumberScheduled": count, "numberAvailable": count,
        })
    };
    assert_eq!(seen(&mut sim), all(3));
    sim.hash = "h1".to_owned();
    assert_eq!(seen(&mut sim), all(3));
    let only = || Some([("disk".to_owned(), "ssd".to_owned())].into());
    Arc::make_mut(&mut sim.nodes[0]).metadata.labels = only();
    sim.set.spec.as_mut().unwrap().template.spec.as_mut().unwrap().node_selector = only();
    sim.hash = "h2".to_owned();
    assert_eq!(seen(&mut sim), all(1));
}

#[test]
fn on_delete_updates_wait_for_deletion_and_terminated_pods_are_replaced() {
    let mut sim = Sim::new(2, json!({"type": "OnDelete"}));
    sim.settle();
    sim.hash = "h1".to_owned();
    assert_eq!(sim.plan().status.updated_number_scheduled, None);
    assert!(!sim.pass());
    sim.set_phase(0, "Failed");
    let ended: Vec<String> = sim.plan().ended.into_iter().map(|(node, _)| node).collect();
    assert_eq!(ended, ["n0"]);
    sim.pass();
    assert!(sim.plan().create.is_empty(), "it has not ended yet");
    sim.settle();
    assert_eq!(sim.plan().status.updated_number_scheduled, Some(1));
}

#[test]
fn another_revision_of_the_same_template_restarts_nothing() {
    let mut sim = Sim::new(2, rolling(1, 0));
    let changed = |sim: &mut Sim, times: &str| {
        let count = ("deprecated.daemonset.template.generation".to_owned(), times.to_owned());
        sim.set.metadata.annotations = Some([count].into());
    };
    changed(&mut sim, "1");
    sim.settle();
    sim.hash = "h1".to_owned();
    assert_eq!(sim.plan().status.updated_number_scheduled, Some(2));
    assert!(!sim.pass());
    let first = sim.set.clone();
    sim.set.metadata.creation_timestamp = Some(Time(sim.now));
    assert_eq!(sim.plan().status.updated_number_scheduled, None, "these are of a set that was there before it");
    sim.set = first;
    changed(&mut sim, "2");
    assert_eq!(sim.plan().status.updated_number_scheduled, None);
    assert!(sim.pass());
}

#[test]
fn a_failing_update_rolls_back_but_one_waiting_for_a_lost_node_does_not() {
    let mut sim = Sim::new(2, rolling(1, 0));
    sim.settle();
    sim.hash = "h1".to_owned();
    sim.way = Some(Way { from: "d-h1".to_owned(), to: "d-h0".to_owned(), template: PodTemplateSpec::default() });
    // The old pod is deleted, and the new one never runs.
    sim.pass();
    sim.end();
    sim.pass();
    let new = sim.pods.iter().position(|pod| is_of(pod, "h1")).unwrap();
    sim.set_phase(new, "Pending");
    let plan = sim.plan();
    let late_at = sim.now + SignedDuration::from_mins(10);
    assert_eq!((plan.rollback, plan.again_at), (None, Some(late_at)));
    sim.now = late_at;
    let message = format!(
        "Pod {} of revision d-h1 was not ready for 10 minutes: rolling back to revision d-h0",
        sim.pods[new].metadata.name.as_deref().unwrap()
    );
    assert_eq!(sim.plan().rollback.map(|back| back.message), Some(message));
    let node: usize = target(&sim.pods[new]).unwrap()[1..].parse().unwrap();
    sim.lose(node);
    assert_eq!(sim.plan().rollback, None);
}

#[test]
fn a_pending_pod_for_a_deleted_node_is_deleted() {
    let mut sim = Sim::new(1, rolling(1, 0));
    let mut pod = new_pod(&sim.set, "h0", "gone");
    pod.metadata.name = Some("d-0".to_owned());
    sim.pods.push(Arc::new(pod));
    assert_eq!(sim.plan().delete, sim.pods);
}

#[derive(Clone, Debug)]
enum Step {
    /// A pass that crashes after this many writes.
    Pass(usize),
    Ready(usize),
    Fails(usize),
    End,
    Template(u8),
    /// A node joins or returns.
    Join(usize),
    Lose(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => prop_oneof![Just(usize::MAX), 0usize..4].prop_map(Step::Pass),
        6 => (0usize..10).prop_map(Step::Ready),
        1 => (0usize..10).prop_map(Step::Fails),
        3 => Just(Step::End),
        1 => (0u8..3).prop_map(Step::Template),
        1 => (0usize..8).prop_map(Step::Join),
        1 => (0usize..5).prop_map(Step::Lose),
    ];
    prop::collection::vec(step, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// An update never removes more available pods than allowed, no node ever has too many pods, and in the end each
    /// node has a pod of the newest template.
    #[test]
    fn an_update_keeps_its_bounds(most in 1usize..4, surges in any::<bool>(), steps in steps()) {
        let mut sim = Sim::new(5, if surges { rolling(0, most) } else { rolling(most, 0) });
        sim.settle();
        for step in steps {
            match step {
                Step::Pass(writes) => {
                    let (before, nodes) = (sim.available(), sim.well().count());
                    sim.pass_until(writes);
                    let least = if surges { before } else { before.min(nodes.saturating_sub(most)) };
                    prop_assert!(sim.available() >= least, "{} of {before} are left", sim.available());
                }
                Step::Ready(at) => sim.set_phase(at, "Running"),
                Step::Fails(at) => sim.set_phase(at, "Failed"),
                Step::End => sim.end(),
                Step::Template(template) => sim.hash = format!("h{template}"),
                Step::Join(node) => sim.join(node, json!([])),
                Step::Lose(node) => sim.lose(node),
            }
            for node in &sim.nodes {
                let staying = sim.pods.iter().filter(|pod| !pods::is_terminating(pod));
                let there = staying.filter(|pod| target(pod) == node.metadata.name.as_deref()).count();
                prop_assert!(there <= 1 + usize::from(surges), "{there} pods on one node");
            }
        }
        (0..5).for_each(|node| sim.join(node, json!([])));
        sim.settle();
        prop_assert_eq!(sim.placed().len(), sim.nodes.len());
        prop_assert!(sim.pods.iter().all(|pod| is_of(pod, &sim.hash)));
    }
}
