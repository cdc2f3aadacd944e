//! An ephemeral container that is added to a running pod for debugging.
use phalanx_test_support::skip;
use serde_json::json;

use super::{World, ready};

#[test]
fn a_debugging_container_sees_the_processes_of_its_target() {
    let Some(mut world) = World::of(1) else { return };
    if world.machines[0].sh("kubectl version --client").status.code() != Some(0) {
        skip("kubectl on the PATH");
        return;
    }
    world.found(1);
    world.load_busybox();
    let container = |name: &str, seconds: &str| {
        let command = ["sleep", seconds];
        json!({"name": name, "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": command})
    };
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container("c", "7001"), container("other", "7002")]},
    });
    world.apply(&pod.to_string());
    world.wait_for("the pod is ready", |world| ready(world).len() == 1);
    let kubeconfig = world.node_dir(0).join("kubeconfig");
    let debug = |name: &str, target: &str| {
        let (config, cache) = (kubeconfig.display(), world.dir().join("cache"));
        world.machines[0].must(&format!(
            "kubectl --kubeconfig {config} --cache-dir {} debug web -c {name} --image=busybox {target} \
             --image-pull-policy=IfNotPresent -- sh -c 'ps; echo seen'",
            cache.display()
        ));
        let mut seen = String::new();
        world.wait_for("it has looked", |world| {
            let said = world.run(0, &["logs", "web", "-c", name]);
            seen = String::from_utf8_lossy(&said.stdout).into_owned();
            seen.ends_with("seen\n")
        });
        seen
    };
    let seen = debug("near", "--target=c");
    assert!(seen.contains("sleep 7001") && !seen.contains("sleep 7002"), "the target's processes alone: {seen}");
    let seen = debug("apart", "");
    assert!(!seen.contains("sleep 7001"), "without a target it sees its own: {seen}");
}
