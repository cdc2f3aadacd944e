//! Pods that fill a machine's small disk.
use serde_json::{Value, json};

use super::{World, condition, ends_at_once, ready};

/// The mount options of the small disk. A node with a few pods uses hundreds of inodes.
const DISK: &str = "size=200m,nr_inodes=6000";

/// Returns a pod, or a workload if `replicas` is set, that writes to `/data` on the machine with the small disk and
/// keeps running.
fn writes(name: &str, replicas: Option<u32>, script: &str, volume: Value) -> String {
    let mut spec = json!({
        "os": {"name": "linux"},
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "lifecycle": ends_at_once(), "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-c", format!("{script}; while :; do sleep 1000; done")],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
        "volumes": [{"name": "data", "emptyDir": volume}],
    });
    let labels = json!({"app": name});
    match replicas {
        None => {
            spec["nodeSelector"] = json!({"kubernetes.io/hostname": "h2"});
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": spec})
        }
        Some(replicas) => {
            // Prefer the machine with the small disk while it accepts pods.
            spec["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{
                "weight": 100,
                "preference": {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["h2"]}]},
            }]}});
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
                "replicas": replicas, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": spec},
            }})
        }
    }
    .to_string()
}

/// Waits for an evicted pod of `app` with this message, and returns it.
fn evicted(world: &World, app: &str, says: &str) -> Value {
    let mut found = None;
    world.wait_for(&format!("evicted: {says}"), |world| {
        let is = |pod: &&Value| {
            let message = pod["status"]["message"].as_str().unwrap_or_default();
            pod["metadata"]["labels"]["app"] == app && pod["status"]["reason"] == "Evicted" && message.starts_with(says)
        };
        found = world.list("pods").iter().find(is).cloned();
        found.is_some()
    });
    found.expect("waited for")
}

#[test]
fn pod_filling_disk_or_inodes_is_evicted_and_others_stay() {
    let Some(mut world) = World::of(2) else { return };
    let dir = world.node_dir(1);
    std::fs::create_dir_all(&dir).expect("made");
    world.machines[1].must(&format!("mount -t tmpfs -o {DISK} tmpfs {}", dir.display()));
    let hard = "nodefs.available<20Mi,nodefs.inodesFree<3000";
    let flags = ["--eviction-hard", hard, "--eviction-pressure-transition-period", "3s"];
    world.flags = flags.map(str::to_owned).into();
    world.found(1);
    world.load_busybox();
    let tainted = |world: &World| {
        let is = |taint: &Value| taint["key"] == "node.kubernetes.io/disk-pressure" && taint["effect"] == "NoSchedule";
        let taints = |node: &Value| node["spec"]["taints"].as_array().is_some_and(|taints| taints.iter().any(is));
        world.list("nodes").iter().any(taints)
    };
    world.apply(&writes("neighbour", None, "while :; do date > /data/now; sleep 0.1; done", json!({})));
    world.wait_for("the neighbour runs", |world| ready(world).len() == 1);

    // Exceeding the volume's own limit affects no other pod.
    let small = json!({"sizeLimit": "5Mi"});
    world.apply(&writes("limited", None, "dd if=/dev/zero of=/data/x bs=1M count=10", small));
    evicted(&world, "limited", "Usage of EmptyDir volume \"data\" exceeds the limit \"5Mi\". ");
    assert!(!tainted(&world));

    // Fill the whole disk faster than the agent polls.
    world.apply(&writes("greedy", Some(1), "dd if=/dev/zero of=/data/x bs=1M count=250", json!({})));
    let greedy = evicted(
        &world,
        "greedy",
        "The node was low on resource: ephemeral-storage. Threshold quantity: 20Mi, available: ",
    );
    assert_eq!(greedy["spec"]["nodeName"], "h2");
    assert!(condition(&greedy, "DisruptionTarget"));
    world.wait_for("replaced on the other machine", |world| {
        ready(world).iter().any(|pod| pod["metadata"]["labels"]["app"] == "greedy" && pod["spec"]["nodeName"] == "h1")
    });
    world.wait_for("the disk has room again, and the node says so", |world| !tainted(world));

    let touch = "i=0; while [ $i -lt 4000 ]; do i=$((i+1)); : > /data/$i; done";
    world.apply(&writes("files", None, touch, json!({})));
    evicted(&world, "files", "The node was low on resource: inodes. Threshold quantity: 3k, available: ");

    let works = "rm -f /data/now; until [ -s /data/now ]; do sleep 0.1; done; echo it works";
    assert_eq!(world.phalanx(0, &["exec", "neighbour", "--", "sh", "-c", works]), "it works\n");
    let pods = world.list("pods");
    let neighbour = pods.iter().find(|pod| pod["metadata"]["name"] == "neighbour").expect("it is there");
    assert!(condition(neighbour, "Ready"), "{neighbour:#}");
    assert_eq!(neighbour["status"]["containerStatuses"][0]["restartCount"], 0);
}
