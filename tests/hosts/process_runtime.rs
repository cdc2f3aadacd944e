//! Who can run a plain process on a node that isolates its other pods.

use serde_json::{Value, json};

use super::World;
use super::world::kubectl;

/// A pod that creates a file of its name in the world's directory, which only a plain process can.
fn pod(world: &World, name: &str, mut spec: Value) -> Value {
    spec["restartPolicy"] = "Never".into();
    spec["containers"] = json!([{
        "name": "c", "image": "busybox", "imagePullPolicy": "Never", "command": ["touch", world.dir().join(name)],
    }]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// Waits until a pod's status contains `text`, and checks that it has not run on the machine.
fn is_held_back(world: &World, name: &str, text: &str) {
    let shows = |pod: &Value| pod["metadata"]["name"] == name && pod["status"].to_string().contains(text);
    world.wait_for(&format!("{name} reports {text}"), |world| world.list("pods").iter().any(shows));
    assert!(!world.dir().join(name).exists(), "{name} ran on the machine");
}

#[test]
fn a_plain_process_needs_the_consent_of_its_node_and_its_namespace() {
    let Some(mut world) = World::of(2) else { return };
    world.found_with(1, &["--allow-process-runtime"]);
    let Some(kubectl) = kubectl(&world) else { return };
    let apply = |name: &str, spec: Value| world.apply(&pod(&world, name, spec).to_string());

    let offering = world.phalanx(0, &["get", "nodes", "-l", "runtime.phalanx.dev/process", "-o", "name"]);
    assert_eq!(offering.trim(), "node/h1");
    world.apply("{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: fast}, handler: process}");
    apply("allowed", json!({"runtimeClassName": "fast"}));
    apply("forced", json!({"runtimeClassName": "fast", "nodeName": "h2"}));
    apply("user", json!({"runtimeClassName": "process", "securityContext": {"runAsUser": 1000}}));
    world.wait_for("a plain process", |world| world.dir().join("allowed").exists());
    is_held_back(&world, "forced", "--allow-process-runtime");
    is_held_back(&world, "user", "cannot apply runAsUser");

    for line in [
        "label namespace default pod-security.kubernetes.io/enforce=baseline",
        "create role all --verb='*' --resource='*'",
        "create rolebinding all --role=all --user=dev",
    ] {
        assert!(kubectl(line).0, "{line}");
    }
    let post = |path: &str, object: Value| {
        let file = world.dir().join("object.json");
        std::fs::write(&file, object.to_string()).expect("written");
        kubectl(&format!("--as dev create --raw /api/v1/namespaces/default/{path} -f {}", file.display()))
    };
    let (created, why) = post("pods", pod(&world, "class", json!({"runtimeClassName": "process"})));
    assert!(!created && why.contains("runtime without isolation"), "{why}");

    apply("bound", json!({"schedulerName": "own"}));
    let metadata = json!({"name": "bound", "annotations": {"phalanx.dev/runtime-handler": "process"}});
    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"name": "h1"}});
    assert!(post("pods/bound/binding", binding).0);
    is_held_back(&world, "bound", "ErrImageNeverPull");

    assert!(kubectl("label namespace default pod-security.kubernetes.io/enforce-").0);
    let policy = "rules: [{images: [docker.io/library/busybox]}]";
    std::fs::write(world.node_dir(0).join("images/policy.yaml"), policy).expect("written");
    apply("unchecked", json!({"runtimeClassName": "process"}));
    is_held_back(&world, "unchecked", "image policy");
}
