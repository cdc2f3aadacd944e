//! Compares each step with the recorded behavior of Kubernetes.

use super::*;

const DONE: &str = "6 6 6 6 0 True NewReplicaSetAvailable";

/// One line for the Deployment (revision; total, updated, ready, available and unavailable pods; progress), then one
/// per set (replicas; desired and maximum replicas; revision; revision history).
fn seen(sim: &Sim) -> Vec<String> {
    let status = sim.deployment.status.as_ref().unwrap();
    let counts = [
        status.replicas,
        status.updated_replicas,
        status.ready_replicas,
        status.available_replicas,
        status.unavailable_replicas,
    ];
    let counts = counts.map(|count| count.unwrap_or(0).to_string()).join(" ");
    let (state, reason) = sim.progressing();
    let about_set = |set: &ReplicaSet| {
        let template = set.spec.as_ref().unwrap().template.as_ref().unwrap();
        let image = template.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        let [desired, most, revision, history] =
            ["desired-replicas", "max-replicas", "revision", "revision-history"].map(|key| note(set, key));
        format!("{image}: {} of {desired}/{most}, revision {revision} ({history})", replicas(set))
    };
    let mut sets: Vec<String> = sim.sets.iter().map(about_set).collect();
    sets.sort_unstable();
    sets.insert(0, format!("{}: {counts} {state} {reason}", note_of(&sim.deployment)));
    sets
}

fn note_of(deployment: &Deployment) -> &str {
    annotation(&deployment.metadata, REVISION).unwrap()
}

#[test]
fn a_deployment_matches_the_recorded_kubernetes_result() {
    let mut sim = Sim::new(json!({}));
    sim.settle();
    assert_eq!(seen(&sim), ["1: 4 4 4 4 0 True NewReplicaSetAvailable", "nginx:1: 4 of 4/5, revision 1 ()"]);
    sim.scale(6);
    sim.settle();
    assert_eq!(seen(&sim), [&*format!("1: {DONE}"), "nginx:1: 6 of 6/8, revision 1 ()"]);
    sim.image("nginx:2");
    sim.settle();
    let sets = ["nginx:1: 0 of 6/8, revision 1 ()", "nginx:2: 6 of 6/8, revision 2 ()"];
    assert_eq!(seen(&sim), [&*format!("2: {DONE}"), sets[0], sets[1]]);

    // `kubectl rollout undo`, `pause`, another image, `resume`.
    sim.image("nginx:1");
    sim.settle();
    let sets = ["nginx:1: 6 of 6/8, revision 3 (1)", "nginx:2: 0 of 6/8, revision 2 ()"];
    assert_eq!(seen(&sim), [&*format!("3: {DONE}"), sets[0], sets[1]]);
    sim.change(|spec| spec.paused = Some(true));
    sim.settle();
    assert_eq!(seen(&sim), ["3: 6 6 6 6 0 Unknown DeploymentPaused", sets[0], sets[1]]);
    sim.image("nginx:3");
    sim.settle();
    assert_eq!(seen(&sim), ["3: 6 0 6 6 0 Unknown DeploymentPaused", sets[0], sets[1]]);
    sim.change(|spec| spec.paused = None);
    sim.settle();
    let sets = ["nginx:1: 0 of 6/8, revision 3 (1)", "nginx:2: 0 of 6/8, revision 2 ()"];
    assert_eq!(seen(&sim), [&*format!("4: {DONE}"), sets[0], sets[1], "nginx:3: 6 of 6/8, revision 4 ()"]);

    // A template whose pods cannot be scheduled follows right after another one.
    sim.image("nginx:4");
    sim.pass();
    sim.replica_sets();
    sim.image("stuck");
    sim.stall();
    let late = [
        "6: 8 3 5 5 3 False ProgressDeadlineExceeded",
        sets[0],
        sets[1],
        "nginx:3: 5 of 6/8, revision 4 ()",
        "nginx:4: 0 of 6/8, revision 5 ()",
        "stuck: 3 of 6/8, revision 6 ()",
    ];
    assert_eq!(seen(&sim), late);
    sim.image("nginx:4");
    sim.settle();
    assert_eq!(seen(&sim)[0], format!("7: {DONE}"));
    assert_eq!(seen(&sim)[4], "nginx:4: 6 of 6/8, revision 7 (5)");

    sim.change(|spec| spec.strategy = serde_json::from_value(json!({"type": "Recreate"})).unwrap());
    sim.image("nginx:5");
    sim.settle();
    assert_eq!(seen(&sim)[0], format!("8: {DONE}"));
    assert_eq!(seen(&sim)[4..6], ["nginx:4: 0 of 6/6, revision 7 (5)", "nginx:5: 6 of 6/6, revision 8 ()"]);
}
