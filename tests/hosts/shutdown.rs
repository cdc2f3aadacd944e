//! Graceful shutdown of a machine.
use super::{Callers, Page, SERVICE, World, condition, ready, web};

#[test]
fn a_machine_that_is_switched_off_hands_over_its_pods_and_drops_no_request() {
    let Some(mut world) = World::of(2) else { return };
    world.found(1);
    world.load_busybox();
    world.apply(&web(4, "v1"));
    world.apply(SERVICE);
    let victim = world.machines[1].name.clone();
    let on = |world: &World, node: &str| ready(world).iter().filter(|pod| pod["spec"]["nodeName"] == *node).count();
    world.wait_for("two pods on each machine", |world| on(world, &victim) == 2 && ready(world).len() == 4);
    let services = world.list("services");
    let service = services.iter().find(|service| service["metadata"]["name"] == "web").expect("a service");
    let address = service["spec"]["clusterIP"].as_str().expect("an address").to_owned();
    world.wait_for("an answer", |world| {
        let answer = world.machines[0].sh(&format!("curl -s -m 3 http://{address}/"));
        String::from_utf8_lossy(&answer.stdout).starts_with("v1 web-")
    });

    let callers = Callers::start(&world, 0, &Page::at(&address));
    let said = world.phalanx(1, &["shutdown"]);
    assert_eq!(said, "2 pods have terminated; the machine can be powered off\n");
    world.wait_for("replaced", |world| ready(world).len() == 4 && on(world, &victim) == 0);
    let (asked, failed) = callers.finish(&world, 20);
    assert!(failed.is_empty(), "{} of {asked} failed: {:?}", failed.len(), &failed[..failed.len().min(5)]);
    world.wait_for("the node says that it is not ready", |world| {
        world.list("nodes").iter().any(|node| node["metadata"]["name"] == *victim && !condition(node, "Ready"))
    });
    let ended: Vec<_> = world.list("pods").into_iter().filter(|pod| pod["status"]["reason"] == "Terminated").collect();
    assert_eq!(ended.len(), 2);
}

#[test]
fn a_shutdown_outlasts_the_exit_of_its_node() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();

    let script = "trap 'touch stopping; until [ -e go ]; do sleep 0.1; done; touch saved; exit' TERM; touch up; sleep 1000 & wait";
    let pod = serde_json::json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"},
        "spec": {
            "terminationGracePeriodSeconds": 600, "volumes": [{"name": "out", "hostPath": {"path": world.dir()}}],
            "containers": [{
                "name": "c", "image": "busybox", "imagePullPolicy": "Never", "workingDir": "/out",
                "volumeMounts": [{"name": "out", "mountPath": "/out"}], "command": ["sh", "-c", script],
            }],
        },
    });
    world.apply(&pod.to_string());
    world.wait_for("the pod", |world| world.dir().join("up").exists());

    std::thread::scope(|scope| {
        let shutdown = scope.spawn(|| world.run(0, &["shutdown"]));
        world.wait_for("the stop signal", |world| world.dir().join("stopping").exists());
        super::faults::signal(&world, 0, nix::sys::signal::Signal::SIGKILL);
        std::fs::write(world.dir().join("go"), "").unwrap();

        let output = shutdown.join().unwrap();
        assert!(output.status.success() && world.dir().join("saved").exists(), "{output:?}");
    });
}

#[test]
fn pods_of_a_stopped_node_get_their_hooks_and_grace_periods_and_do_not_pass_for_completed() {
    let Some(mut world) = World::of(1) else { return };
    world.found_with(1, &["--shutdown-grace", "4"]);
    world.load_busybox();

    let pod = |name: &str, script: &str| {
        serde_json::json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {
                "restartPolicy": "Never", "terminationGracePeriodSeconds": 600,
                "volumes": [{"name": "out", "hostPath": {"path": world.dir()}}],
                "containers": [{
                    "name": "c", "image": "busybox", "imagePullPolicy": "Never", "workingDir": "/out",
                    "volumeMounts": [{"name": "out", "mountPath": "/out"}],
                    "command": ["sh", "-c", format!("{script}; echo up >{name}; sleep 1000 & wait")],
                    "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", format!("echo hook >>{name}")]}}},
                }],
            },
        })
    };
    // The job can end only if its sidecar's hook does not wait for that.
    let mut job = pod("job", "trap 'until grep -q hook side; do sleep 0.1; done; echo saved >>job; exit 0' TERM");
    let mut sidecar = pod("side", "trap exit TERM")["spec"]["containers"][0].take();
    sidecar["name"] = "side".into();
    sidecar["restartPolicy"] = "Always".into();
    job["spec"]["initContainers"] = [sidecar].into();
    world.apply(&format!("{job}\n---\n{}", pod("deaf", "true")));
    let written = |world: &World, name: &str| std::fs::read_to_string(world.dir().join(name)).unwrap_or_default();
    world.wait_for("both pods", |world| ["job", "side", "deaf"].iter().all(|name| written(world, name) == "up\n"));

    super::faults::stop(&mut world, &[0], nix::sys::signal::Signal::SIGTERM);
    let output = world.run(0, &["shutdown"]);
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(warning.contains("killed default/deaf, ") && warning.contains("at most 4 s"), "{output:?}");
    assert_eq!(written(&world, "job"), "up\nhook\nsaved\n");

    world.start(0, "server", None);
    let is_terminated =
        |pod: &serde_json::Value| pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == "Terminated";
    world.wait_for("the final statuses", |world| {
        world.list("pods").iter().filter(|pod| is_terminated(pod)).count() == 2
    });
}

#[test]
fn the_only_node_runs_the_same_pod_after_a_shutdown_although_it_is_cordoned() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();
    world.apply(&web(1, "v1"));
    world.wait_for("the pod", |world| ready(world).len() == 1);
    world.phalanx(0, &["cordon", &world.machines[0].name]);

    world.phalanx(0, &["shutdown"]);
    world.wait_for("its stop", |world| ready(world).is_empty());
    super::faults::stop(&mut world, &[0], nix::sys::signal::Signal::SIGTERM);
    world.start(0, "server", None);

    world.wait_for("the pod again", |world| ready(world).len() == 1);
    assert_eq!(world.list("pods").len(), 1);
}
