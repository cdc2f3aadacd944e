//! In-place resize of a running pod, up and down.
use serde_json::{Value, json};

use super::world::kubectl;
use super::{World, condition, ready};

#[test]
fn limits_change_while_a_container_runs_and_never_below_what_it_uses() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();
    let Some(kubectl) = kubectl(&world) else { return };
    // The container holds 48 MiB until the test makes it release them.
    let hold = "dd if=/dev/zero of=/hold/all bs=1M count=48; trap 'rm /hold/all' USR1; while :; do sleep 0.1; done";
    let resources = |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu, "memory": "16Mi"}, "limits": {"cpu": cpu, "memory": memory}});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "hold", "emptyDir": {"medium": "Memory"}}],
            "containers": [{
                "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", hold],
                "volumeMounts": [{"name": "hold", "mountPath": "/hold"}], "resources": resources("100m", "128Mi"),
            }],
        },
    });
    world.apply(&pod.to_string());
    world.wait_for("the pod is ready", |world| ready(world).len() == 1);
    world.wait_for("it holds its memory", |world| {
        let held = world.run(0, &["exec", "web", "--", "stat", "-c", "%s", "/hold/all"]).stdout;
        held == b"50331648\n"
    });
    let patch = |resources: Value| {
        let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        kubectl(&format!("patch pod web --subresource resize -p '{patch}'"))
    };
    // The cgroup limits of the container and the pod: CPU in microseconds per 100 ms, memory in bytes.
    let limits = |world: &World| {
        let uid = ready(world)[0]["metadata"]["uid"].as_str().expect("a uid").to_owned();
        let read = |names: [&str; 2]| {
            let found = world.machines[0].sh(&format!(
                "find /sys/fs/cgroup -path '*pod{uid}*' \\( -name {} -o -name {} \\) | xargs -r cat",
                names[0], names[1]
            ));
            let text = String::from_utf8_lossy(&found.stdout).into_owned();
            let mut values: Vec<String> =
                text.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect();
            values.sort();
            values.dedup();
            values
        };
        [read(["cpu.cfs_quota_us", "cpu.max"]), read(["memory.limit_in_bytes", "memory.max"])]
    };
    let has = |world: &World, cpu: &str, memory: u64| limits(world) == [vec![cpu.to_owned()], vec![memory.to_string()]];
    assert!(has(&world, "10000", 128 << 20), "{:?}", limits(&world));

    let (patched, said) = patch(resources("200m", "256Mi"));
    assert!(patched, "{said}");
    world.wait_for("it has more", |world| has(world, "20000", 256 << 20));
    let (patched, said) = patch(resources("200m", "20Mi"));
    assert!(patched, "{said}");
    world.wait_for("it cannot have less than it uses", |world| {
        let conditions = ready(world)[0]["status"]["conditions"].clone();
        let told = |of: &Value| of["type"] == "PodResizeInProgress" && of["reason"] == "Error";
        conditions.as_array().expect("a list").iter().any(told)
    });
    assert!(has(&world, "20000", 256 << 20), "{:?}", limits(&world));
    world.phalanx(0, &["exec", "web", "--", "kill", "-USR1", "1"]);
    world.wait_for("it has less", |world| has(world, "20000", 20 << 20));
    world.wait_for("that is told", |world| {
        let pod = &ready(world)[0];
        let status = &pod["status"]["containerStatuses"][0];
        status["resources"]["limits"]["memory"] == "20Mi" && !condition(pod, "PodResizeInProgress")
    });
    assert_eq!(ready(&world)[0]["status"]["containerStatuses"][0]["restartCount"], 0);

    let (patched, said) = patch(json!({"requests": {"cpu": "200m", "memory": "20Mi"}}));
    assert!(!patched && said.contains("Pod QOS Class may not change as a result of resizing"), "{said}");
    let (patched, said) =
        kubectl(r#"patch pod web -p '{"spec":{"containers":[{"name":"c","resources":{"limits":{"cpu":"1"}}}]}}'"#);
    assert!(!patched && said.contains("pod updates may not change fields other than"), "{said}");
}

#[test]
fn a_container_restarts_with_the_new_limit_of_its_pod() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();
    let resources = |memory: &str| json!({"requests": {"memory": "16Mi"}, "limits": {"memory": memory}});
    let read_limit = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes; exec sleep 1000";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "resources": resources("64Mi"),
            "containers": [{
                "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", read_limit],
                "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}],
            }],
        },
    });
    let began_with = |world: &World, bytes: u64| {
        String::from_utf8_lossy(&world.run(0, &["logs", "web"]).stdout).contains(&bytes.to_string())
    };
    world.apply(&pod.to_string());
    world.wait_for("it has the pod's limit", |world| began_with(world, 64 << 20));

    let patch = json!({"spec": {"resources": resources("128Mi")}}).to_string();
    world.phalanx(0, &["patch", "pod", "web", "--subresource", "resize", "-p", &patch]);
    world.wait_for("it has the new limit", |world| began_with(world, 128 << 20));
    world.wait_for("the resize is complete", |world| {
        ready(world).first().is_some_and(|pod| !condition(pod, "PodResizeInProgress"))
    });

    let status = &ready(&world)[0]["status"];
    assert_eq!(status["containerStatuses"][0]["restartCount"], 1);
    assert_eq!(status["resources"], resources("128Mi"));
}
