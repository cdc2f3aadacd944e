//! The memory in which a root node keeps Secret volumes.

use phalanx_test_support::skip;
use serde_json::{Value, json};

use super::{World, condition};

/// A pod that mounts the Secret's value this many times.
fn pod(name: &str, copies: usize) -> String {
    let items: Vec<Value> = (0..copies).map(|copy| json!({"key": "k", "path": copy.to_string()})).collect();
    let container = json!({"name": "c", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "1000"],
        "volumeMounts": [{"name": "s", "mountPath": "/secret"}]});
    let volume = json!({"name": "s", "secret": {"secretName": "s", "items": items}});
    let spec = json!({"containers": [container], "volumes": [volume]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

#[test]
fn secrets_are_not_swapped_and_one_pod_cannot_use_up_their_memory() {
    let Some(mut world) = World::of(1) else { return };
    let agent = world.node_dir(0).join("agent");
    world.found(1);
    let memory = phalanx_node::volumes::memory::directory(&agent);
    if memory.starts_with(&agent) {
        return skip("a temporary directory on a disk");
    }
    let memory = memory.display();
    let machine = &world.machines[0];
    let has_noswap = machine.sh("mount -t tmpfs -o noswap tmpfs /mnt && umount /mnt").status.success();
    machine.must(&format!("mount -o remount,size=4m {memory}"));
    world.load_busybox();

    let data = json!({"k": "x".repeat(100_000)});
    world.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "stringData": data}).to_string(),
    );
    world.apply(&pod("large", 36));
    world.apply(&pod("small", 10));
    world.wait_for("only the small pod running", |world| {
        matches!(&world.list("pods")[..], [large, small]
            if large["status"].to_string().contains("memory for Secrets") && condition(small, "Ready"))
    });
    let mount = world.phalanx(0, &["exec", "small", "--", "grep", " /secret ", "/proc/mounts"]);
    assert_eq!(mount.contains("noswap"), has_noswap, "{mount}");
}
