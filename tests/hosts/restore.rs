//! Backups that are tried beside the running cluster, and restored after its loss.

use std::fs;
use std::process::Output;

use serde_json::{Value, json};

use super::addresses::stop;
use super::{World, condition};

const DATABASE: &str = "
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
 spec: {storageClassName: disk, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  nodeSelector: {kubernetes.io/hostname: h2}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
  - name: db
    image: busybox
    imagePullPolicy: Never
    command: [sh, -c, 'echo order >>/data/orders; exec sleep 900']
    volumeMounts: [{name: data, mountPath: /data}]
";

fn error_of(output: Output) -> String {
    assert!(!output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn trying_a_backup_on_a_spare_machine_leaves_the_live_cluster_alone() {
    let Some(mut world) = World::of(3) else { return };
    world.start(0, "server", None);
    let token = world.phalanx(0, &["token", "create"]);
    world.start(1, "agent", Some(token.trim()));
    world.load_busybox();
    world.add_storage_class();
    world.apply(DATABASE);
    let ready_pods = |world: &World| world.list("pods").iter().filter(|pod| condition(pod, "Ready")).count();
    world.wait_for("the database", |world| ready_pods(world) == 1);

    let backup = world.dir().join("backup").display().to_string();
    let key = world.passphrase_flag();
    world.phalanx(0, &["backup", &backup, &key]);
    world.phalanx(0, &["cordon", "h1"]);
    world.phalanx(0, &["run", "newer", "--image=busybox", "--image-pull-policy=Never", "--", "sleep", "900"]);
    world.wait_for("a pod that is not in the backup", |world| ready_pods(world) == 2);

    let contents: Value = serde_json::from_str(&world.phalanx(2, &["rehearse", &backup, &key, "-o", "json"])).unwrap();
    assert_eq!(contents["members"], json!(["h1", "h2"]));
    assert_eq!(contents["claims"], json!(["default/data"]));
    assert_eq!(contents["objects"]["pods"], 1);
    assert_eq!(contents["objects"]["storageclasses.storage.k8s.io"], 3);

    world.phalanx(2, &["restore", &backup, &key]);
    let error = error_of(world.run(2, &["server", "--name", "h1", "--listen", "10.20.0.3", "--api", "10.20.0.3"]));
    assert!(error.contains("the original cluster still works"), "{error}");
    world.wait_for("the attempt in the log", |world| world.log(0).contains("a restored or recovered server"));

    world.phalanx(0, &["exec", "newer", "--", "true"]);
    assert_eq!(world.phalanx(0, &["exec", "db", "--", "cat", "/data/orders"]), "order\n");
}

#[test]
fn an_encrypted_cluster_is_restored_onto_a_disk_that_has_its_key_and_volumes() {
    let Some(mut world) = World::of(2) else { return };
    let dir = world.node_dir(0);
    let shell = |world: &World, script: &str| {
        world.machines[1].must(&format!("set -e; umask 077; cd {}; {script}", world.dir().display()))
    };
    shell(&world, "mkdir -p h1 tmp; for key in key-1 wrong; do head -c 32 /dev/urandom | base64 >$key; done");
    shell(&world, "echo \"keys: [{file: $PWD/h1/key-1}]\" >encryption.yaml; cp key-1 encryption.yaml h1");
    let server = world.launch(0, "server", None, &[]);
    world.wait_for("encryption", |world| {
        let report: Value = serde_json::from_str(&world.phalanx(0, &["encryption", "-o", "json"])).unwrap();
        report["key"].is_string()
    });
    world.phalanx(0, &["create", "secret", "generic", "password", "--from-literal=a=hidden"]);
    let backup = world.dir().join("backup").display().to_string();
    let key = world.passphrase_flag();
    world.phalanx(0, &["backup", &backup, &key]);

    // A rehearsal needs the key, but no network, and leaves no file.
    assert!(error_of(world.run(1, &["rehearse", &backup, &key])).contains("specify --encryption"));
    let rehearse = format!("{} rehearse backup {key} --encryption encryption.yaml", super::world::PHALANX);
    let report = shell(&world, &format!("TMPDIR=$PWD/tmp unshare --net {rehearse}; rmdir tmp"));
    assert!(report.contains(" 1  secrets\n") && report.contains("can be restored"), "{report}");

    assert!(error_of(world.run(0, &["restore", &backup, &key])).contains("it has the state of a node"));
    stop(&world, 0, &dir, server);
    shell(&world, "rm -r h1; mkdir -p h1/lost+found h1/volumes; echo order >h1/volumes/orders; cp wrong h1/key-1");

    let key_file = world.dir().join("encryption.yaml").display().to_string();
    let restore = ["restore", &backup, &key, "--encryption", &key_file];
    assert!(error_of(world.run(0, &restore)).contains("can only be read with the key"));
    assert_eq!(shell(&world, "echo $(ls -A h1)").trim(), "key-1 lost+found volumes");

    shell(&world, "cp key-1 h1; echo 'keys: [{env: OTHER}]' >h1/encryption.yaml");
    assert!(error_of(world.run(0, &restore)).contains("differs from"));
    assert!(fs::read_to_string(dir.join("encryption.yaml")).unwrap().contains("OTHER"));

    shell(&world, "cp encryption.yaml h1");
    world.phalanx(0, &["restore", &backup, &key]);
    world.start(0, "server", None);
    assert_eq!(world.phalanx(0, &["get", "secret", "password", "-o", "jsonpath={.data.a}"]), "aGlkZGVu");
    assert_eq!(fs::read_to_string(dir.join("volumes/orders")).unwrap(), "order\n");
}

#[test]
fn a_restored_server_fetches_a_loaded_image_that_was_in_use() {
    let Some(world) = World::of(1) else { return };
    let dir = world.node_dir(0);
    let bucket = world.dir().join("bucket");
    let key = world.passphrase_flag();
    let schedule = json!({"to": bucket, "passphraseFile": world.dir().join("passphrase"), "by": "h1"}).to_string();
    let files = |pattern: &str| {
        let found = world.machines[0].must(&format!("find {} -name '{pattern}'", bucket.display()));
        Vec::from_iter(found.lines().map(str::to_owned))
    };

    let server = world.launch(0, "server", None, &[]);
    let layout = world.dir().join("busybox").display().to_string();
    world.phalanx(0, &["image", "build-layout", &layout]);
    world.phalanx(0, &["image", "load", &layout, &format!("--kubeconfig={}/kubeconfig", dir.display())]);
    world.phalanx(0, &["create", "deployment", "web", "--image=busybox", "--replicas=0"]);
    for name in ["localhost/notes:used", "localhost/notes:unused"] {
        world.phalanx(0, &["image", "load", &layout, "--name", name]);
    }
    world.phalanx(0, &["create", "deployment", "notes", "--image=localhost/notes:used", "--replicas=0"]);
    stop(&world, 0, &dir, server);

    // Images leave a share of the destination's disk free. A starting server reads the file at once.
    world.machines[0].must(&format!("mkdir {0} && mount -t tmpfs -o size=64m tmpfs {0}", bucket.display()));
    fs::write(dir.join("backup.yaml"), &schedule).unwrap();
    let server = world.launch(0, "server", None, &[]);
    world.wait_for("the manifest, the configuration, the layer and the names", |_| files("*.blob").len() == 4);
    stop(&world, 0, &dir, server);

    world.machines[0].must(&format!("rm -r {}", dir.display()));
    world.phalanx(0, &["restore", &files("*.backup")[0], &key]);
    fs::write(dir.join("backup.yaml"), &schedule).unwrap();
    let server = world.launch(0, "server", None, &[]);
    world.wait_for("the image", |world| {
        let status: Value = serde_json::from_slice(&world.run(0, &["status", "-o", "json"]).stdout).unwrap_or_default();
        status["nodes"][0]["imageCopies"] == 1
    });
    let is_on_node = |name: &str| world.run(0, &["image", "inspect", name]).status.success();
    world.wait_for("the node's own image", |_| is_on_node("localhost/notes:used"));
    assert!(!is_on_node("localhost/notes:unused"));
    stop(&world, 0, &dir, server);
}
