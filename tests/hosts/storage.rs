//! Volumes that disappear and return: NFS directories shared by pods on several machines, and a local disk.
//!
//! The NFS server is the kernel's, on the network between the machines. The NFS test is skipped if the kernel lacks the
//! server or the client.
use std::path::Path;

use phalanx_test_support::skip;
use serde_json::{Value, json};

use super::world::is_installed;
use super::{World, condition, ready};

const SERVER: &str = "10.20.0.250";
/// The file systems that the NFS client and server need.
const FILE_SYSTEMS: [&str; 3] = ["nfs", "nfsd", "rpc_pipefs"];
const PROGRAMS: [&str; 3] = ["exportfs", "rpc.nfsd", "rpc.mountd"];

/// Returns whether this machine can mount and serve NFS. If not, logs a skip, or panics if the machine was chosen for
/// this test.
fn has_nfs() -> bool {
    for module in ["nfs", "nfsv4", "nfsd"] {
        let _ = std::process::Command::new("modprobe").arg(module).output();
    }
    let known = std::fs::read_to_string("/proc/filesystems").expect("readable");
    let missing =
        FILE_SYSTEMS.into_iter().find(|name| !known.lines().any(|line| line.split_whitespace().last() == Some(name)));
    let missing = missing.or_else(|| PROGRAMS.into_iter().find(|program| !is_installed(program)));
    let Some(missing) = missing else { return true };
    skip(format_args!("{missing}, which tests/vm/run provides"));
    false
}

/// Exports `/shared` from a directory that is removed with the world.
fn serve(world: &World) {
    let export = world.dir().join("export");
    std::fs::create_dir_all(export.join("shared")).expect("made");
    world.outside(&format!(
        "ip addr add {SERVER}/24 dev br0 && ip link set lo up && mount -t tmpfs tmpfs /var/lib/nfs \
         && mkdir -p /var/lib/nfs/rpc_pipefs /var/lib/nfs/v4recovery && touch /var/lib/nfs/etab /var/lib/nfs/rmtab \
         && mount -t nfsd nfsd /proc/fs/nfsd \
         && exportfs -o rw,no_root_squash,insecure,no_subtree_check,fsid=0 '*:{}' && rpc.mountd -N 3 && {UP}",
        export.display()
    ));
}

const UP: &str = "rpc.nfsd -N 3 --grace-time 10 --lease-time 10 4";
const DOWN: &str = "rpc.nfsd 0";

/// A pod with the shared directory at `/data`.
fn pod(name: &str, node: &str, script: &str, volume: &Value) -> String {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeName": node, "terminationGracePeriodSeconds": 1,
            // Keep the pod on its node even if the agent is slow to return.
            "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
            "containers": [{
                "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script],
                "volumeMounts": [
                    {"name": "shared", "mountPath": "/data"}, {"name": "shared", "mountPath": "/part", "subPath": "part"},
                ],
            }],
            "volumes": [volume],
        },
    })
    .to_string()
}

/// Lists the NFS mounts in all mount namespaces of a machine.
fn mounted(world: &World, machine: usize) -> String {
    world.machines[machine].must("cat /proc/[0-9]*/mountinfo 2>/dev/null | grep -e '- nfs' | sort -u; true")
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[test]
#[ignore = "release-check kernel"]
fn nfs_volume_is_shared_across_nodes_and_survives_server_outage() {
    if !has_nfs() {
        return;
    }
    let Some(mut world) = World::of(2) else { return };
    serve(&world);
    world.found(1);
    world.load_busybox();
    let shared = world.dir().join("export/shared");

    // Mount through a ReadWriteMany claim, and read-only through an inline `nfs` volume.
    let modes = ["ReadWriteMany"];
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "shared"}, "spec": {
        "accessModes": modes, "capacity": {"storage": "1Gi"}, "nfs": {"server": SERVER, "path": "/shared"},
        "mountOptions": ["hard,actimeo=1", "timeo=20"],
    }});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "shared"}, "spec": {
        "accessModes": modes, "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}},
    }});
    world.apply(&volume.to_string());
    world.apply(&claim.to_string());
    let claimed = json!({"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}});
    let read_only = json!({"name": "shared", "nfs": {"server": SERVER, "path": "/shared", "readOnly": true}});
    let talk = |own: &str, other: &str| {
        format!(
            "echo {own} > /data/{own}; echo {own} > /part/{own}; until grep -q {other} /part/{other}; do sleep 0.1; done; \
             echo heard {other} > /data/{own}; while :; do date +%s > /data/{own}.now; sleep 0.2; done"
        )
    };
    world.apply(&pod("a", "h1", &talk("a", "b"), &claimed));
    world.apply(&pod("b", "h2", &talk("b", "a"), &claimed));
    world.wait_for("each has read what the other wrote", |_| {
        text(&shared.join("a")) == "heard b\n" && text(&shared.join("b")) == "heard a\n"
    });
    let look =
        "touch /data/new 2>/dev/null && exit 1; touch /part/new 2>/dev/null && exit 1; cat /data/a; exec sleep 7200";
    world.apply(&pod("reader", "h2", look, &read_only));
    world.wait_for("all run", |world| ready(world).len() == 3);
    world.wait_for("the reader reads", |world| world.phalanx(0, &["logs", "reader"]) == "heard b\n");
    assert!(!shared.join("new").exists() && !shared.join("part/new").exists());

    // While the server is down, pods that need it wait and report why. Other pods are unaffected.
    world.outside(DOWN);
    world.apply(&pod("late", "h2", "echo late > /data/late; exec sleep 7200", &claimed));
    let nothing = json!({"name": "shared", "emptyDir": {}});
    world.apply(&pod("neighbour", "h2", "exec sleep 7200", &nothing));
    world.wait_for("the neighbour runs", |world| {
        world.list("pods").iter().any(|pod| pod["metadata"]["name"] == "neighbour" && condition(pod, "Ready"))
    });
    world.wait_for("an event says what is missing", |world| {
        world.list("events").iter().any(|event| {
            let message = event["message"].as_str().unwrap_or_default();
            event["reason"] == "FailedMount"
                && event["involvedObject"]["name"] == "late"
                && message.starts_with("MountVolume.SetUp failed for volume \"shared\" : mount failed: ")
        })
    });
    // Kill the agent during the outage. Its pods keep their mounts.
    let agent = "pkill -KILL -f '[a]gent --name h2'";
    world.machines[1].must(agent);
    let _ = world.running[1].wait();
    world.outside(UP);
    world.start(1, "agent", None);
    world.wait_for("who waited for it runs", |_| text(&shared.join("late")) == "late\n");
    let before = text(&shared.join("b.now"));
    world.wait_for("who had it goes on", |_| text(&shared.join("b.now")) > before);
    let pods = world.list("pods");
    assert!(pods.iter().all(|pod| pod["status"]["containerStatuses"][0]["restartCount"] == 0), "{pods:#?}");

    for machine in 0..2 {
        assert!(!mounted(&world, machine).is_empty());
    }
    for name in ["a", "b", "reader", "late", "neighbour"] {
        world.phalanx(0, &["delete", "pod", name]);
    }
    world.wait_for("nothing mounted", |world| (0..2).all(|machine| mounted(world, machine).is_empty()));
}

#[test]
fn pod_waits_for_missing_local_disk_and_keeps_its_data() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();
    let (disk, away) = (world.dir().join("disk"), world.dir().join("away"));
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disk"},
        "provisioner": "phalanx.dev/local-path", "volumeBindingMode": "WaitForFirstConsumer", "parameters": {"path": disk}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "storageClassName": "disk", "resources": {"requests": {"storage": "1Gi"}},
    }});
    world.apply(&class.to_string());
    world.apply(&claim.to_string());
    let claimed = json!({"name": "shared", "persistentVolumeClaim": {"claimName": "data"}});
    let script = "echo began >> /data/starts; until [ -e /data/end ]; do sleep 0.1; done; rm /data/end";
    let mut db: Value = serde_json::from_str(&pod("db", "h1", script, &claimed)).expect("JSON");
    // The scheduler must choose the node where the volume is created.
    db["spec"].as_object_mut().expect("a map").remove("nodeName");
    let made = |disk: &Path| Some(std::fs::read_dir(disk).ok()?.next()?.expect("readable").path());
    let starts = || made(&disk).map_or_else(String::new, |made| text(&made.join("starts")));
    let waits = |world: &World| {
        for object in ["pod/db", "pvc/data"] {
            world.wait_for("told what is missing", |world| {
                world.phalanx(0, &["why", object]).contains("What would help: mount the disk that has it")
            });
        }
    };
    world.apply(&db.to_string());
    world.wait_for("it has written", |_| starts() == "began\n");

    // A container that is due to restart waits, just like a new pod.
    std::fs::rename(&disk, &away).expect("renamed");
    std::fs::write(made(&away).expect("a volume").join("end"), "").expect("written");
    waits(&world);
    world.phalanx(0, &["delete", "pod", "db"]);
    world.apply(&db.to_string());
    waits(&world);
    assert!(!disk.exists(), "an empty directory would pass for the data");
    std::fs::rename(&away, &disk).expect("renamed");
    world.wait_for("it has its data", |_| starts() == "began\nbegan\n");
    world.phalanx(0, &["delete", "pod", "db"]);
}
