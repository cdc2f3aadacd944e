//! Pod events about images and containers, which must match the kubelet's wording.
use serde_json::{Value, json};

use super::{World, condition, ends_at_once};

/// Returns whether the pod has an event with this reason and message prefix.
fn told(world: &World, pod: &str, reason: &str, says: &str) -> bool {
    let is = |event: &Value| {
        event["involvedObject"]["name"] == pod
            && event["reason"] == reason
            && event["message"].as_str().is_some_and(|message| message.starts_with(says))
    };
    world.list("events").iter().any(is)
}

#[test]
fn pod_events_report_image_pulls_and_policy_decisions() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();
    let images = world.node_dir(0).join("images");
    let names = std::fs::read(images.join("names.json")).expect("images were loaded");
    let names: Value = serde_json::from_slice(&names).expect("JSON");
    let digest = names["docker.io/library/busybox:latest"]["manifest"].as_str().expect("it is known").replace(':', "-");
    let report =
        json!({"bomFormat": "CycloneDX", "vulnerabilities": [{"id": "CVE-1", "ratings": [{"severity": "high"}]}]});
    std::fs::create_dir_all(images.join("reports")).expect("made");
    std::fs::write(images.join(format!("reports/{digest}.json")), report.to_string()).expect("written");
    let policy = "rules: [{images: ['docker.io/library/*'], vulnerabilities: {warn: low}}, {images: ['*']}]";
    std::fs::write(images.join("policy.yaml"), policy).expect("written");

    let pod = |name: &str, image: &str| {
        let container = json!({
            "name": "c", "image": image, "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1000"],
            "lifecycle": ends_at_once(),
        });
        let spec = json!({"os": {"name": "linux"}, "terminationGracePeriodSeconds": 1, "containers": [container]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
    };
    world.apply(&pod("here", "busybox"));
    world.apply(&pod("nowhere", "127.0.0.1:1/none:1"));
    let mut no_data: Value = serde_json::from_str(&pod("no-data", "busybox")).expect("JSON");
    no_data["spec"]["volumes"] = json!([{"name": "data", "image": {"reference": "127.0.0.1:1/data:1"}}]);
    no_data["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    world.apply(&no_data.to_string());
    // The shell survives when the kernel kills the other process.
    let mut greedy: Value = serde_json::from_str(&pod("greedy", "busybox")).expect("JSON");
    greedy["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", "dd if=/dev/zero of=/dev/null bs=64M count=1; sleep 1000"]);
    greedy["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "24Mi"}});
    world.apply(&greedy.to_string());
    world.wait_for("it runs", |world| {
        world.list("pods").iter().any(|pod| pod["metadata"]["name"] == "here" && condition(pod, "Ready"))
    });
    world.phalanx(0, &["delete", "pod", "here"]);
    let present = "Container image \"busybox\" already present on machine";
    let warned = "this machine's image policy warns about image \"busybox\": it has CVE-1 (high)";
    for (pod, reason, says) in [
        ("here", "Pulled", present),
        ("here", "PolicyViolation", warned),
        ("here", "Created", "Created container"),
        ("here", "Started", "Started container"),
        ("here", "Killing", "Stopping container c"),
        ("nowhere", "Pulling", "Pulling image \"127.0.0.1:1/none:1\""),
        ("nowhere", "Failed", "Failed to pull image \"127.0.0.1:1/none:1\""),
        ("nowhere", "Failed", "Error: ErrImagePull"),
        ("no-data", "BackOff", "Back-off pulling image \"127.0.0.1:1/data:1\""),
        ("nowhere", "BackOff", "Back-off pulling image \"127.0.0.1:1/none:1\""),
    ] {
        world.wait_for(&format!("told: {says}"), |world| told(world, pod, reason, says));
    }
    // A registry that accepts the connection and never responds must not delay a deletion. (Without an open stdin, `nc`
    // would close its side.)
    let mut silent: Value = serde_json::from_str(&pod("silent", "busybox")).expect("JSON");
    silent["spec"]["hostNetwork"] = true.into();
    silent["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", "sleep 1000 | nc -l -p 5001 & sleep 1000 | nc -l -p 5002"]);
    world.apply(&silent.to_string());
    world.wait_for("it listens", |world| {
        world.list("pods").iter().any(|pod| pod["metadata"]["name"] == "silent" && condition(pod, "Ready"))
    });
    let mut mounts: Value = serde_json::from_str(&pod("mounts", "busybox")).expect("JSON");
    mounts["spec"]["volumes"] = json!([{"name": "model", "image": {"reference": "127.0.0.1:5002/none:1"}}]);
    mounts["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "model", "mountPath": "/model"}]);
    for (name, stuck) in [("stuck", pod("stuck", "127.0.0.1:5001/none:1")), ("mounts", mounts.to_string())] {
        world.apply(&stuck);
        world.wait_for("it is being pulled", |world| told(world, name, "Pulling", "Pulling image"));
        world.phalanx(0, &["delete", "pod", name]);
        world.wait_for("it is gone", |world| world.list("pods").iter().all(|pod| pod["metadata"]["name"] != name));
        assert!(!told(&world, name, "Failed", "Failed to pull image"), "{name}");
    }
    // The agent checks both of these every ten seconds.
    let killed = "Memory cgroup out of memory: the kernel killed a process of container c";
    world.wait_for("told of the killed process", |world| told(world, "greedy", "OOMKilling", killed));
    world.wait_for("the node says which images it has", |world| {
        let nodes = world.list("nodes");
        let mut names =
            nodes[0]["status"]["images"].as_array().into_iter().flatten().flat_map(|of| of["names"].as_array());
        names.any(|names| names.contains(&json!("docker.io/library/busybox:latest")))
    });
}
