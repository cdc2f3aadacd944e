//! A rollout during which nodes and the controller itself fail at any time.

use super::*;

impl Sim {
    /// A node fails with every third pod. Their ReplicaSets replace them at once.
    fn lose(&mut self, first: usize) {
        self.pods.iter_mut().flatten().skip(first).step_by(3).for_each(|ready| *ready = false);
        self.replica_sets();
    }

    /// The number of available pods once all current decisions are carried out: the old pods that stay, and the
    /// available new ones.
    fn kept(&self) -> i32 {
        let template = &self.deployment.spec.as_ref().unwrap().template;
        let kept = |set: &ReplicaSet| {
            let own = set.spec.as_ref().unwrap().template.as_ref().unwrap();
            let available = set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0);
            if same_template(own, template) { available.min(replicas(set)) } else { replicas(set) }
        };
        self.sets.iter().map(kept).sum()
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// A pass that crashes after this many writes.
    Pass(usize),
    ReplicaSets,
    Ready(usize),
    Image(u8),
    Lose(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => prop_oneof![Just(usize::MAX), 0usize..4].prop_map(Step::Pass),
        4 => Just(Step::ReplicaSets),
        3 => (1usize..4).prop_map(Step::Ready),
        1 => (0u8..4).prop_map(Step::Image),
        1 => (0usize..3).prop_map(Step::Lose),
    ];
    prop::collection::vec(step, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// The desired count never exceeds the surge limit, no needed pod is removed while others are missing, and in the
    /// end all pods are new.
    #[test]
    fn a_rollout_survives_node_and_controller_crashes(
        wanted in 1i32..12, unavailable in 0i32..5, surge in 0i32..5, steps in steps(),
    ) {
        let mut sim = Sim::new(json!({
            "replicas": wanted,
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}},
        }));
        sim.settle();
        let least = wanted - max_unavailable(&sim.deployment);
        let most = wanted + max_surge(&sim.deployment);
        for step in steps {
            match step {
                Step::Pass(writes) => {
                    let before = sim.kept();
                    sim.pass_until(writes);
                    prop_assert!(sim.kept() >= before.min(least), "{} of {before} stay, {least} are needed", sim.kept());
                }
                Step::ReplicaSets => sim.replica_sets(),
                Step::Ready(count) => sim.make_ready(count),
                Step::Image(image) => sim.image(&format!("i{image}")),
                Step::Lose(first) => sim.lose(first),
            }
            prop_assert!(sim.total() <= most, "{} pods wanted, {most} allowed", sim.total());
        }
        sim.image("last");
        sim.settle();
        prop_assert_eq!((sim.available(), replicas(sim.set_of("last"))), (wanted, wanted));
    }
}
